//! `ringmesh migrate`: runs `tests/python/test_migrate.py`.

use std::path::Path;

use ringmesh_test_support::{Kind, nats_server, oldest_nats_server, run_nats_py};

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
    run_nats_py(Kind::DEFAULT, &[class], &more);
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
