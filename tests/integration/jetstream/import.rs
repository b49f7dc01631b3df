//! The import of nats-server's stores: runs `tests/python/test_import.py`.

use std::os::unix::fs::chown;
use std::path::Path;
use std::process::Command;

use ringmesh_test_support::{Broker, Kind, nats_cli, nats_server, run_nats_py, skipped};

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
#[ignore = "slow"]
fn imports_resume_choose_replicas_and_refuse_what_they_cannot_read() {
    run("Procedures");
}

#[test]
#[ignore = "slow"]
fn an_import_serves_what_a_restart_of_nats_server_does() {
    let peer = nats_server();
    let is_full = if ringmesh_test_support::is_full() { "1" } else { "" };
    let more = [("PEER", peer.as_os_str()), ("FULL", is_full.as_ref())];
    run_nats_py(Kind::DEFAULT, &["test_import_comparison.Comparison"], &more);
}

#[test]
#[ignore = "needs Go"]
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

#[test]
fn root_imports_a_store_for_the_owner_of_the_store_dir() {
    const USER: u32 = 4321;
    let mut original = Broker::with_config(Kind::NatsServer, "jetstream { store_dir: {dir} }");
    original.client().js_ok("STREAM.CREATE.S", r#"{"name":"S"}"#);
    original.client().store("S", 1, "kept");
    original.stop();
    let dir = tempfile::tempdir().unwrap();
    // The directory of the service's user, the `store_dir`, and what that user must own afterwards.
    for (owned, store_dir, result) in [
        ("a", "a", "a"),
        ("b", "b/not/yet", "b"),
        ("volume/jetstream", "volume", "volume/jetstream/$G/ringmesh"),
    ] {
        std::fs::create_dir_all(dir.path().join(owned)).unwrap();
        if chown(dir.path().join(owned), Some(USER), Some(USER)).is_err() {
            return skipped("an import by root: this user is not root");
        }
        let args = ["store", "import", "--into", store_dir, original.dir().to_str().unwrap()];
        let ended = ringmesh_test_support::run(&Kind::DEFAULT.binary(), &args, dir.path());
        assert!(ended.status.success(), "{store_dir}: {ended:?}");
        assert_eq!(not_owned_by(USER, &dir.path().join(result)), "", "{store_dir}");
    }
}

/// The paths in and below `path` that belong to another user or group, one on each line.
fn not_owned_by(id: u32, path: &Path) -> String {
    let id = id.to_string();
    let mut find = Command::new("find");
    let found = find.arg(path).args(["!", "-uid", &id, "-o", "!", "-gid", &id]).output().unwrap();
    assert!(found.status.success(), "{found:?}");
    String::from_utf8(found.stdout).unwrap()
}
