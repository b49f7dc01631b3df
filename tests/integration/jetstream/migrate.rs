//! `ringmesh migrate`: runs `tests/data/python/test_migrate.py`.

use ringmesh_test_support::{Kind, nats_server, run_nats_py};

fn run(megabytes: &str, servers: &str, kills: &str) {
    let peer = nats_server();
    let more = [
        ("PEER", peer.as_os_str()),
        ("MIGRATE_MB", megabytes.as_ref()),
        ("MIGRATE_SERVERS", servers.as_ref()),
        ("MIGRATE_KILLS", kills.as_ref()),
    ];
    run_nats_py(Kind::DEFAULT, &["test_migrate"], &more);
}

#[test]
fn an_account_moves_in_and_back_under_load() {
    run("1", "1", "0");
}

#[test]
#[ignore = "slow: moves 50 MB twice, and starts over after each kill"]
fn a_cluster_moves_in_and_back_although_the_tool_is_killed() {
    run("50", "3", "3");
}
