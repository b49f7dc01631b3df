//! The import of nats-server's stores: runs `tests/data/python/test_import.py`.

use support::{Kind, nats_server, run_nats_py};

fn run(class: &str) {
    let (peer, seeds) = (nats_server(), if support::is_full() { "5" } else { "1" });
    let more = [("PEER", peer.as_os_str()), ("SEEDS", seeds.as_ref())];
    run_nats_py(Kind::Ringmesh { shards: 2 }, &[&format!("test_import.{class}")], &more);
}

#[test]
fn random_workloads_are_imported() {
    run("Workloads");
}

#[test]
fn imports_resume_choose_replicas_and_refuse_what_they_cannot_read() {
    run("Procedures");
}
