//! A restart finds its streams if `store_dir` names the directory that the log has shown.

use std::path::Path;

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
fn an_imported_store_beside_the_originals_stays_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let inner = dir.path().join("jetstream");
    assert_eq!(append(Kind::NatsServer, dir.path()), 1);
    assert_eq!(append(Kind::DEFAULT, dir.path()), 2);
    std::fs::rename(inner.join("$G/ringmesh"), dir.path().join("jetstream-ringmesh")).unwrap();
    assert_eq!(append(Kind::DEFAULT, dir.path()), 3);
    assert_eq!(append(Kind::DEFAULT, &inner), 4);
}

#[cfg(feature = "migrate")]
#[test]
fn files_that_contain_their_imported_store_are_not_imported_again() {
    let dir = tempfile::tempdir().unwrap();
    let inner = dir.path().join("jetstream");
    assert_eq!(append(Kind::NatsServer, dir.path()), 1);
    assert_eq!(append(Kind::DEFAULT, &inner), 2);
    std::fs::rename(inner.join("$G/ringmesh"), inner.join("jetstream-ringmesh")).unwrap();
    start(Kind::DEFAULT, &inner).await_log("jetstream-ringmesh', which is Ringmesh's store");
    let args = ["-js", "-sd", dir.path().to_str().unwrap()];
    let log = Broker::try_with_args(Kind::DEFAULT, "", &args).err().unwrap();
    assert!(log.contains("have been imported before"), "{log}");
    assert_eq!(append(Kind::DEFAULT, &inner), 3);
}
