//! A restart finds its streams if `store_dir` names the directory that the log has shown. A store
//! is closed to other users, and an incomplete one is refused.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use ringmesh_test_support::{Broker, Kind};
use serde_json::json;

fn start(kind: Kind, store_dir: &Path) -> Broker {
    Broker::start(kind, &["-js", "-sd", store_dir.to_str().unwrap()])
}

/// Starts a server, publishes to the stream `S`, and returns the message's sequence.
fn append(kind: Kind, store_dir: &Path) -> u64 {
    let mut broker = start(kind, store_dir);
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let seq = client.request("S", "x").json()["seq"].as_u64().unwrap();
    assert!(broker.stop().success());
    seq
}

/// `path` and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten();
    entries.flat_map(|entry| tree(&entry.unwrap().path())).chain([path.into()]).collect()
}

#[test]
fn a_new_or_existing_store_is_closed_to_other_users() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("data/jetstream");
    for seq in [1, 2] {
        assert_eq!(append(Kind::DEFAULT, &dir.path().join("data")), seq);
        for path in tree(&home) {
            let mode = path.metadata().unwrap().permissions().mode() & 0o777;
            assert_eq!(mode, if path.is_dir() { 0o700 } else { 0o600 }, "{path:?}");
            if path.is_dir() {
                fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
            }
        }
    }
}

#[test]
fn a_store_without_one_of_its_segments_is_refused_until_the_operator_accepts_the_loss() {
    let mut broker = Broker::new("jetstream { store_dir: {dir} }");
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    (1..=3).for_each(|seq| client.store("S", seq, &"x".repeat(20_000)));
    assert!(broker.stop().success());
    let store = broker.dir().join("jetstream/store");
    fs::remove_dir_all(store.join("segments")).unwrap();

    let consent = store.join("accept-missing-data");
    let error = broker.try_restart().unwrap_err();
    assert!(error.contains(&format!("create the empty file {}", consent.display())), "{error}");

    fs::write(&consent, "").unwrap();
    for _ in 0..2 {
        broker.restart();
        let state = broker.client().js_ok("STREAM.INFO.S", "")["state"].take();
        assert_eq!((&state["messages"], &state["lost"]["msgs"]), (&json!(0), &json!([1, 2, 3])));
        assert!(broker.stop().success() && !consent.exists());
    }
}

#[test]
fn a_store_is_found_by_its_own_directory() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(append(Kind::DEFAULT, dir.path()), 1);
    assert_eq!(append(Kind::DEFAULT, &dir.path().join("jetstream/")), 2);
    assert_eq!(append(Kind::DEFAULT, dir.path()), 3);
}

#[test]
fn a_store_below_a_store_dir_named_jetstream_takes_precedence() {
    let dir = tempfile::tempdir().unwrap();
    let inner = dir.path().join("jetstream");
    assert_eq!(append(Kind::DEFAULT, &inner), 1);
    assert_eq!(append(Kind::DEFAULT, &inner), 2);
    assert_eq!(append(Kind::DEFAULT, dir.path()), 1);
    assert_eq!(append(Kind::DEFAULT, &inner), 3);
    start(Kind::DEFAULT, &inner).await_log(&format!("There is another store in {inner:?}"));
}

#[cfg(feature = "migrate")]
#[test]
fn a_store_of_nats_server_is_found_before_and_after_its_import() {
    for first in ["", "jetstream"] {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(append(Kind::NatsServer, dir.path()), 1);
        assert_eq!(append(Kind::DEFAULT, &dir.path().join(first)), 2);
        assert_eq!(append(Kind::DEFAULT, &dir.path().join("jetstream")), 3);
        assert_eq!(append(Kind::DEFAULT, dir.path()), 4);
        assert_eq!(append(Kind::NatsServer, &dir.path().join(first)), 2);
    }
}

#[cfg(feature = "migrate")]
#[test]
fn the_imported_store_of_a_development_build_is_refused_until_it_is_moved() {
    let dir = tempfile::tempdir().unwrap();
    let inner = dir.path().join("jetstream");
    let home = inner.join("$G/ringmesh");
    assert_eq!(append(Kind::NatsServer, dir.path()), 1);
    assert_eq!(append(Kind::DEFAULT, dir.path()), 2);
    let assert_refused = |parent: &Path| {
        let misplaced = parent.join("jetstream-ringmesh");
        fs::rename(&home, &misplaced).unwrap();
        for store_dir in [dir.path(), &inner].map(|path| path.to_str().unwrap()) {
            let server = Broker::try_with_args(Kind::DEFAULT, "", &["-js", "-sd", store_dir]);
            let import = Kind::DEFAULT.run(&["store", "import", store_dir], dir.path());
            for error in [server.err().unwrap(), String::from_utf8(import.stderr).unwrap()] {
                assert!(error.contains(&format!("'{}' is where", misplaced.display())), "{error}");
            }
        }
        fs::rename(&misplaced, &home).unwrap();
    };
    assert_refused(dir.path());
    assert_refused(&inner);
    // Without the originals, a server that overlooked the store would start empty.
    fs::remove_dir_all(inner.join("$G/streams")).unwrap();
    assert_refused(dir.path());
    assert_eq!(append(Kind::DEFAULT, dir.path()), 3);
}
