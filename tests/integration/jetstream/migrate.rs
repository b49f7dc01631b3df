//! `ringmesh migrate`: how it connects, and the tests in `tests/python/test_migrate*.py`.

use std::path::Path;
use std::process::Command;

use ringmesh_test_support::jwt::Operator;
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Kind, Listener, nats_server, oldest_nats_server, run_nats_py};
use serde_json::json;

/// Runs the tests with the current nats-server, or those that move from an `older` one.
fn run(older: Option<&Path>, megabytes: &str, servers: &str, kills: &str) {
    let peer = nats_server();
    let mut more = vec![
        ("PEER", peer.as_os_str()),
        ("MIGRATE_MB", megabytes.as_ref()),
        ("MIGRATE_SERVERS", servers.as_ref()),
        ("MIGRATE_KILLS", kills.as_ref()),
    ];
    more.extend(older.map(|path| ("OLDER", path.as_os_str())));
    let class = if older.is_some() { "test_migrate.FromOlder" } else { "test_migrate.Migrate" };
    run_nats_py(Kind::DEFAULT, &[class, "test_migrate_links"], &more);
}

/// Asserts that a dry run with these options reaches the origin.
#[track_caller]
fn assert_connects(destination: &Broker, options: &[&str]) {
    let mut command = Command::new(Kind::DEFAULT.binary());
    command.args(["migrate", "--dry-run", "--to", &destination.url()]);
    let output = command.args(options).output().unwrap();
    assert!(output.status.success(), "{options:?}: {output:?}");
}

const JETSTREAM: &str = "jetstream { store_dir: {dir} }";

#[test]
fn the_tool_connects_over_tls_and_websocket() {
    let (ca, new) = (Authority::new(), Broker::new(JETSTREAM));
    ca.sign("ann", Vec::new());
    let [authority, certificate, key] =
        ["ca.pem", "ann.pem", "ann.key"].map(|name| ca.path(name).to_str().unwrap().to_owned());
    for file in [&authority, &certificate, &key] {
        let marked = format!("\u{feff}{}", std::fs::read_to_string(file).unwrap());
        std::fs::write(file, marked).unwrap();
    }
    let files = ["--from-tlsca", &authority, "--from-tlscert", &certificate, "--from-tlskey", &key];
    for is_first in [false, true] {
        let old = Broker::new(&format!(
            "{JETSTREAM}\nauthorization {{ token: secret }}\n{}\
             websocket {{ listen: \"127.0.0.1:-1\"\n{} }}",
            ca.block(&format!("verify: true, handshake_first: {is_first}")),
            ca.block("verify: true"),
        ));
        for (scheme, listener) in [("tls", Listener::Client), ("wss", Listener::WebSocket)] {
            // Nothing listens on port 0, so the tool goes on to the second URL.
            let urls = format!("127.0.0.1:0,{scheme}://secret@{}", old.address(listener));
            let mut options = [&["--from", &urls], &files[..]].concat();
            options.extend(is_first.then_some("--from-tlsfirst"));
            assert_connects(&new, &options);
        }
    }
}

#[test]
fn the_tool_logs_in_with_credentials_or_an_nkey() {
    let (operator, new) = (Operator::new(), Broker::new(JETSTREAM));
    let (account, seed) = (&operator.account, operator.user.seed().unwrap());
    let limits = json!({"limits": {"disk_storage": -1, "mem_storage": -1, "streams": -1}});
    let accounts = [(account, operator.account_jwt(account, "A", &limits))];
    let jwt = operator.user_jwt(account, &json!({}), &json!({}));
    let credentials = format!(
        "-----BEGIN NATS USER JWT-----\n{jwt}\n------END NATS USER JWT------\n\n\
         -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------"
    );
    let users = format!("authorization {{ users: [{{ nkey: {} }}] }}", operator.user.public_key());
    for (config, option, text) in
        [(operator.config(&accounts), "--from-creds", credentials), (users, "--from-nkey", seed)]
    {
        let old = Broker::new(&format!("{JETSTREAM}\n{config}"));
        let file = old.dir().join("login");
        // As Windows saves it: with a byte order mark and CR LF, in UTF-8 or UTF-16.
        let marked = format!("\u{feff}{}", text.replace('\n', " \r\n"));
        let wide = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.into_bytes(), marked.into_bytes(), wide] {
            std::fs::write(&file, bytes).unwrap();
            assert_connects(&new, &["--from", &old.url(), option, file.to_str().unwrap()]);
        }
    }
}

#[test]
fn a_live_copy_catches_up() {
    let peer = nats_server();
    let more = [("PEER", peer.as_os_str())];
    run_nats_py(Kind::DEFAULT, &["test_migrate.Migrate.test_catching_up"], &more);
}

#[test]
#[ignore = "slow"]
fn an_account_moves_in_and_back_under_load() {
    run(None, "1", "1", "0");
}

#[test]
#[ignore = "needs Go"]
fn an_account_moves_in_from_the_oldest_nats_server() {
    let Some(oldest) = oldest_nats_server() else { return };
    run(Some(&oldest), "1", "1", "0");
}

#[test]
#[ignore = "slow: moves 50 MB twice, and starts over after each kill"]
fn nightly_a_cluster_moves_in_and_back_although_the_tool_is_killed() {
    run(None, "50", "3", "3");
}

#[test]
#[ignore = "slow: starts ten clusters"]
fn nightly_a_cluster_moves_in_from_the_oldest_nats_server() {
    let Some(oldest) = oldest_nats_server() else { return };
    run(Some(&oldest), "1", "3", "0");
}
