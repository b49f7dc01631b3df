//! Encryption at rest and key rotation.

use std::path::Path;

use ringmesh_test_support::client::Client;
use ringmesh_test_support::{Broker, Kind};

const RINGMESH: Kind = Kind::Ringmesh { shards: 1 };
const SECRET: &str = "the password of the vault";
/// Logged once previous keys are no longer needed.
const DONE: &str = "everything stored is encrypted with the current key now";
const MESSAGES: usize = 50;

/// Writes a configuration with these JetStream options and returns the server's arguments.
fn configure(home: &Path, lines: &str) -> [String; 2] {
    let path = home.join("server.conf");
    let store = home.join("store");
    std::fs::write(&path, format!("jetstream {{\nstore_dir: {store:?}\n{lines}\n}}")).unwrap();
    ["-c".to_owned(), path.to_str().unwrap().to_owned()]
}

fn connect(broker: &Broker) -> Client {
    broker.client()
}

fn store_messages(broker: &Broker) {
    let mut client = connect(broker);
    client.request("$JS.API.STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
    for _ in 0..MESSAGES {
        assert!(client.request("s", SECRET).text().contains("\"seq\":"));
    }
}

#[track_caller]
fn check_messages(broker: &Broker) {
    let mut client = connect(broker);
    let info = client.request("$JS.API.STREAM.INFO.S", "").text();
    assert!(info.contains(&format!("\"messages\":{MESSAGES},")), "{info}");
    let last = client.request("$JS.API.STREAM.MSG.GET.S", &format!("{{\"seq\":{MESSAGES}}}"));
    let body = data_encoding::BASE64.encode(SECRET.as_bytes());
    assert!(last.text().contains(&body), "{}", last.text());
}

/// Whether any store file contains a plaintext message.
fn is_readable(home: &Path) -> bool {
    !ringmesh_test_support::files_containing(&home.join("store"), SECRET.as_bytes()).is_empty()
}

#[test]
fn messages_are_readable_only_with_their_key() {
    for cipher in ["aes", "chachapoly"] {
        let home = tempfile::tempdir().unwrap();
        let start = |lines: &str| Broker::start(RINGMESH, &configure(home.path(), lines));
        let lines = format!("key: one\ncipher: {cipher}");
        let mut broker = start(&lines);
        store_messages(&broker);
        broker.kill();
        assert!(!is_readable(home.path()), "{cipher}");
        for (lines, reason) in [("key: wrong-key-4f9c", "another key"), ("", "give its `key`")] {
            let args = configure(home.path(), lines);
            let output = RINGMESH.run(&[&args[0], &args[1], "-p", "-1"], home.path());
            let printed = String::from_utf8_lossy(&output.stderr).into_owned();
            assert!(!output.status.success() && printed.contains(reason), "{printed}");
            assert!(!printed.contains("wrong-key-4f9c"), "keys are not logged: {printed}");
        }
        check_messages(&start(&lines));
    }
}

#[test]
fn key_rotation_reencrypts_stored_messages() {
    let home = tempfile::tempdir().unwrap();
    let start = |lines: &str| Broker::start(RINGMESH, &configure(home.path(), lines));
    let mut broker = start("");
    store_messages(&broker);
    broker.kill();
    assert!(is_readable(home.path()), "the check finds what is not encrypted");
    for lines in ["key: one", "key: two\nprev_key: one", "key: two\nprev_key: one\ncipher: aes"] {
        let mut broker = start(lines);
        broker.await_log(DONE);
        check_messages(&broker);
        broker.signal("TERM");
        broker.wait_exit();
        assert!(!is_readable(home.path()), "{lines}");
    }
    check_messages(&start("key: two\ncipher: aes"));
}

/// A stream with 70 MB of messages.
fn fill(client: &mut Client, name: &str) {
    let config = format!("{{\"name\":\"{name}\",\"subjects\":[\"{name}\"]}}");
    client.request(&format!("$JS.API.STREAM.CREATE.{name}"), &config);
    let payload = "x".repeat(1 << 20);
    for _ in 0..70 {
        assert!(client.request(name, &payload[..1_000_000]).text().contains("\"seq\":"));
    }
}

/// Re-encryption must skip deleted segments, even on an idle server.
#[test]
#[ignore = "slow"]
fn purged_messages_do_not_block_reencryption() {
    let home = tempfile::tempdir().unwrap();
    let start = |lines: &str| Broker::start(RINGMESH, &configure(home.path(), lines));
    let mut broker = start("key: one");
    let mut client = connect(&broker);
    fill(&mut client, "A");
    fill(&mut client, "B");
    assert!(client.request("$JS.API.STREAM.PURGE.B", "").text().contains("\"success\":true"));
    broker.signal("TERM");
    broker.wait_exit();
    start("key: two\nprev_key: one").await_log(DONE);
}
