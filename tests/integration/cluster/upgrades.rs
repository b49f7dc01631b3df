//! Upgrades and their way back, and the stores of earlier versions.

use std::path::{Path, PathBuf};

use ringmesh_test_support::layout::ringmesh;
use ringmesh_test_support::{Broker, Client, Cluster, Kind, eventually, root};
use serde_json::json;

use super::metadata::{start, start_with};

const FINALIZE: &str = "META.UPGRADE.FINALIZE";
const DEFAULTS: &str = "jetstream { store_dir: {dir} }";
const ENCRYPTED: &str = "jetstream { store_dir: {dir}, key: fixture }";
/// With an interval, writes share the pages of the WAL, and Raft's state records that they do.
const DEFERRED: &str = r#"jetstream { store_dir: {dir}, sync_interval: "2m" }"#;

/// How a server ended before its store was copied into a fixture.
enum End {
    /// Leaves a checkpoint.
    Stop,
    /// Leaves writes in the WAL.
    Kill,
}

/// The single servers of a fixture, each with the name of its store and its configuration.
const SERVERS: [(&str, &str, End); 3] = [
    ("standalone", DEFAULTS, End::Stop),
    ("encrypted", ENCRYPTED, End::Stop),
    ("deferred", DEFERRED, End::Kill),
];
/// The clusters of a fixture, all of which were killed: the names of the stores, and their
/// configuration.
const CLUSTERS: [([&str; 3], &str); 2] =
    [(["a", "b", "c"], DEFAULTS), (["deferred-a", "deferred-b", "deferred-c"], DEFERRED)];

/// The level that a server uses, and the highest that it supports.
fn levels(server: &Broker) -> [u64; 2] {
    let format = server.monitor("/jsz")["format"].take();
    ["level", "supported_level"].map(|key| format[key].as_u64().unwrap())
}

/// Stops a server, and makes its next process pose as a version that supports `level`.
fn install(cluster: &mut Cluster, node: usize, level: u64) {
    cluster.stop(node);
    cluster.nodes[node].environment = vec![("RINGMESH_TEST_FORMAT_LEVEL", level.to_string())];
}

#[test]
fn an_upgrade_can_be_undone_until_it_is_finalized() {
    if !cfg!(debug_assertions) {
        return ringmesh_test_support::skipped(
            "upgrades: only a debug build poses as another version",
        );
    }
    let mut cluster = start(&[Kind::DEFAULT; 2]);
    let [old, supported] = levels(&cluster.nodes[0]);
    assert_eq!(old, supported, "a new cluster has the newest level");
    let new = old + 1;
    cluster.client(0).js_ok("STREAM.CREATE.S", json!({ "name": "S", "num_replicas": 2 }));
    let finalize =
        |cluster: &Cluster| cluster.nodes[0].login("sys", "p").js_when_available(FINALIZE, "");
    for (seq, (node, level)) in (1..).zip([(0, new), (1, new), (1, old), (1, new)]) {
        install(&mut cluster, node, level);
        cluster.restart(node);
        cluster.await_jetstream();
        cluster.client(0).store("S", seq, "x");
        assert_eq!(levels(&cluster.nodes[node]), [old, level]);
        if level == old {
            let refusal = finalize(&cluster)["error"].to_string();
            assert!(refusal.contains("server 'b'"), "{refusal}");
        }
    }
    eventually("a finalized upgrade", || finalize(&cluster)["level"] == new);
    for node in &cluster.nodes {
        eventually("the new level", || levels(node) == [new, new]);
    }
    install(&mut cluster, 1, old);
    cluster.nodes[1].spawn();
    let log = cluster.nodes[1].await_ready().unwrap_err();
    assert!(log.contains(&format!("the store has format level {new}")), "{log}");
}

#[test]
fn a_single_server_takes_the_same_command() {
    let accounts = "accounts { SYS { users: [{ user: sys, password: p }] } }, system_account: SYS";
    let broker = Broker::new(&format!("{DEFAULTS}\n{accounts}"));
    let mut system = broker.login("sys", "p");
    let [level, supported] = levels(&broker);
    assert_eq!([&system.js_ok(FINALIZE, "")["level"], &json!(level)], [supported; 2]);
    assert!(system.js(FINALIZE, json!({ "dry_run": true }))["error"].is_object());
}

#[test]
fn any_client_may_finalize_unless_accounts_are_configured() {
    let cluster = Cluster::new(2, DEFAULTS);
    for node in 0..2 {
        assert_eq!(cluster.client(node).js_when_available(FINALIZE, "")["success"], true);
    }
    let users = "authorization { users: [{ user: app, password: p }] }";
    let accounts = "accounts { $SYS { users: [{ user: sys, password: p }] } }";
    let broker = Broker::new(&format!("{DEFAULTS}\n{users}\n{accounts}"));
    let refusal = broker.login("app", "p").js(FINALIZE, "")["error"].to_string();
    assert!(refusal.contains("a user of the system account"), "{refusal}");
}

/// Creates what every fixture holds: a stream with a gap and message ids, a consumer with a pending
/// acknowledgement, and a key-value bucket.
fn fill(client: &mut Client, replicas: u64) {
    let window = 100 * 365 * 24 * 3600 * 1_000_000_000_u64;
    let stream = json!({ "name": "S", "num_replicas": replicas, "duplicate_window": window });
    client.js_ok("STREAM.CREATE.S", stream);
    (1..=5).for_each(|seq| client.store("S", seq, &format!("message {seq}")));
    client.js_ok("STREAM.MSG.DELETE.S", json!({ "seq": 4, "no_erase": true }));
    let config = json!({ "durable_name": "C", "ack_policy": "explicit", "ack_wait": window });
    client.js_ok("CONSUMER.CREATE.S.C", json!({ "stream_name": "S", "config": config }));
    for seq in 1..=3 {
        let message = client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", "1");
        if seq != 2 {
            client.request(message.reply.as_deref().unwrap(), "+ACK");
        }
    }
    let bucket = json!({
        "name": "KV_B",
        "subjects": ["$KV.B.>"],
        "num_replicas": replicas,
        "max_msgs_per_subject": 1,
        "allow_direct": true,
    });
    client.js_ok("STREAM.CREATE.KV_B", bucket);
    client.store("$KV.B.key", 1, "old");
    client.store("$KV.B.key", 2, "new");
}

/// Checks what [`fill`] has created, and that it takes new messages.
#[track_caller]
fn check(client: &mut Client) {
    let state = client.js_ok("STREAM.INFO.S", "")["state"].take();
    assert_eq!([&state["messages"], &state["last_seq"]], [4, 5]);
    let info = client.js_ok("CONSUMER.INFO.S.C", "");
    let progress =
        [&info["ack_floor"]["stream_seq"], &info["num_ack_pending"], &info["num_pending"]];
    assert_eq!(progress, [1, 1, 1], "{info}");
    // An election can drop a delivery, and this consumer waits a century for its acknowledgement.
    if client.info["cluster"].is_null() {
        assert_eq!(client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", "1").text(), "message 5");
    }
    let stored = client.js_ok("STREAM.MSG.GET.S", json!({ "seq": 5 }))["message"]["data"].take();
    assert_eq!(stored, data_encoding::BASE64.encode(b"message 5"));
    let repeated = client.request_idempotent("S", &["Nats-Msg-Id: 2"], "again").json();
    assert_eq!([&repeated["duplicate"], &repeated["seq"]], [&json!(true), &json!(2)]);
    client.store("S", 6, "message 6");
    let value = client.request_idempotent("$JS.API.DIRECT.GET.KV_B.$KV.B.key", &[], "");
    assert_eq!(value.text(), "new");
}

fn fixtures() -> PathBuf {
    root().join("tests/data/formats")
}

#[track_caller]
fn run(program: &str, args: &[&str], dir: &Path) {
    let output = ringmesh_test_support::run(Path::new(program), args, dir);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Moves the store `name` of the fixture in `from` into the directory of a stopped server.
fn mount(from: &Path, name: &str, dir: &Path) {
    std::fs::remove_dir_all(dir.join("jetstream")).unwrap();
    run("cp", &["-r", name, dir.join("jetstream").to_str().unwrap()], from);
}

#[test]
fn the_stores_of_every_supported_level_open() {
    if std::env::var_os("WRITE_FIXTURE").is_some() {
        write_fixture();
    }
    let mut has_newest = false;
    for entry in std::fs::read_dir(fixtures()).unwrap() {
        let unpacked = tempfile::tempdir().unwrap();
        run("tar", &["-xf", entry.unwrap().path().to_str().unwrap()], unpacked.path());
        for (name, config, _) in SERVERS {
            let mut broker = Broker::new(config);
            broker.stop();
            mount(unpacked.path(), name, broker.dir());
            broker.restart();
            check(&mut broker.client());
            let [level, supported] = levels(&broker);
            has_newest |= level == supported;
        }
        for (names, config) in CLUSTERS {
            let mut cluster = start_with(&[0, 1, 2].map(ringmesh), config);
            (0..3).for_each(|node| cluster.kill(node));
            for (node, name) in names.into_iter().enumerate() {
                mount(unpacked.path(), name, cluster.nodes[node].dir());
                cluster.restart(node);
            }
            cluster.await_jetstream();
            check(&mut cluster.client(0));
        }
    }
    assert!(has_newest, "the newest level has no fixture: see docs/internals/replication.md");
}

/// Writes the fixture of this version's format level.
fn write_fixture() {
    let stores = tempfile::tempdir().unwrap();
    let save = |dir: &Path, name| {
        run("cp", &["-r", dir.join("jetstream").to_str().unwrap(), name], stores.path());
    };
    for (name, config, end) in SERVERS {
        let mut broker = Broker::sharded(config);
        fill(&mut broker.client(), 1);
        match end {
            End::Stop => assert!(broker.stop().success()),
            End::Kill => broker.kill(),
        }
        save(broker.dir(), name);
    }
    for (names, config) in CLUSTERS {
        let mut cluster = start_with(&[0, 1, 2].map(ringmesh), config);
        fill(&mut cluster.client(0), 3);
        for node in &cluster.nodes {
            eventually("the replica's messages", || node.monitor("/jsz")["messages"] == 5);
        }
        (0..3).for_each(|node| cluster.kill(node));
        cluster.nodes.iter().zip(names).for_each(|(node, name)| save(node.dir(), name));
    }
    // A new store has the highest level that its server supports.
    let [_, level] = levels(&Broker::new(DEFAULTS));
    std::fs::create_dir_all(fixtures()).unwrap();
    let archive = fixtures().join(format!("level-{level}.tar.xz"));
    assert!(
        !archive.exists(),
        "level {level} has a fixture, which is frozen: see docs/internals/releasing.md"
    );
    let anonymous = ["--owner=0", "--group=0", "--numeric-owner"];
    run(
        "tar",
        &[&anonymous[..], &["-cJf", archive.to_str().unwrap(), "."]].concat(),
        stores.path(),
    );
}
