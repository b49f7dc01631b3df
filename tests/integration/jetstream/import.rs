//! The import of nats-server's stores: runs `tests/python/test_import.py`.

use ringmesh_test_support::{Kind, nats_cli, nats_server, run_nats_py};

fn run(class: &str) {
    let (peer, seeds) = (nats_server(), if ringmesh_test_support::is_full() { "5" } else { "1" });
    let more = [("PEER", peer.as_os_str()), ("SEEDS", seeds.as_ref())];
    run_nats_py(Kind::DEFAULT, &[&format!("test_import.{class}")], &more);
}

#[test]
fn random_workloads_are_imported() {
    run("Workloads");
}

#[test]
fn imports_resume_choose_replicas_and_refuse_what_they_cannot_read() {
    run("Procedures");
}

#[test]
fn an_import_serves_what_a_restart_of_nats_server_does() {
    let peer = nats_server();
    let is_full = if ringmesh_test_support::is_full() { "1" } else { "" };
    let more = [("PEER", peer.as_os_str()), ("FULL", is_full.as_ref())];
    run_nats_py(Kind::DEFAULT, &["test_import_comparison.Comparison"], &more);
}

#[test]
fn the_commands_of_the_migration_guide_work() {
    let Some(cli) = nats_cli() else { return };
    let (peer, is_clustered) =
        (nats_server(), if ringmesh_test_support::is_full() { "1" } else { "" });
    let more = [
        ("PEER", peer.as_os_str()),
        ("CLI", cli.as_os_str()),
        ("CLUSTERED", is_clustered.as_ref()),
    ];
    run_nats_py(Kind::DEFAULT, &["test_migration_guide.Guide"], &more);
}
