//! Servers that start without their volumes, and the `store` commands for abandoned replicas.

use std::path::Path;

use ringmesh_test_support::{Cluster, Kind, eventually, files_containing};
use serde_json::{Value, json};

use super::metadata::{start, stream_on};

/// The volume is that of `c`, whose store has a part for each shard.
const KINDS: [Kind; 3] = [Kind::DEFAULT, Kind::DEFAULT, Kind::SHARDED];

/// Stops `c`, moves its store to `away`, and starts it on the one in `back`, or on none.
fn swap_store(cluster: &mut Cluster, away: &str, back: Option<&str>) {
    cluster.stop(2);
    let dir = cluster.nodes[2].dir();
    std::fs::rename(dir.join("jetstream"), dir.join(away)).unwrap();
    if let Some(back) = back {
        std::fs::rename(dir.join(back), dir.join("jetstream")).unwrap();
    }
    cluster.restart(2);
}

#[track_caller]
fn await_health(cluster: &Cluster, text: &str) {
    eventually(text, || {
        let health = cluster.nodes[2].try_monitor("/healthz");
        health.is_some_and(|health| health.to_string().contains(text))
    });
}

fn state(cluster: &Cluster) -> Value {
    cluster.client(0).js_when_available("STREAM.INFO.S", "")["state"].take()
}

/// Runs `ringmesh store` on the store of `c`. Returns its standard output, or its error.
fn store(cluster: &Cluster, command: &str, id: Option<&str>) -> Result<String, String> {
    let dir = cluster.nodes[2].dir();
    let args: Vec<_> = ["store", command, dir.to_str().unwrap()].into_iter().chain(id).collect();
    let output = ringmesh_test_support::run(&Kind::DEFAULT.binary(), &args, dir);
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

const HEALTHY: &str = r#""status":"ok""#;

#[test]
fn a_stream_restarts_with_its_consumers_and_its_volume_wins_when_it_returns() {
    let mut cluster = start(&KINDS);
    let mut client = cluster.client(0);
    let mut config = stream_on("c");
    config["retention"] = json!("interest");
    client.js_ok("STREAM.CREATE.S", config);
    let add_consumer = |cluster: &Cluster, name: &str| {
        let config = json!({ "durable_name": name, "ack_policy": "explicit" });
        let request = json!({ "stream_name": "S", "config": config });
        cluster.client(0).js_ok(&format!("CONSUMER.CREATE.S.{name}"), request);
        eventually("a catalog with the consumer", || {
            !files_containing(cluster.nodes[0].dir(), name.as_bytes()).is_empty()
        });
    };
    add_consumer(&cluster, "created-before");
    (1..=3).for_each(|seq| client.store("S", seq, "old"));

    swap_store(&mut cluster, "original", None);
    await_health(&cluster, HEALTHY);
    let empty = state(&cluster);
    assert_eq!([&empty["messages"], &empty["consumer_count"]], [0, 1]);
    add_consumer(&cluster, "created-meanwhile");

    swap_store(&mut cluster, "interim", Some("original"));
    await_health(&cluster, HEALTHY);
    assert_eq!(state(&cluster)["messages"], 3);
    for name in ["created-before", "created-meanwhile"] {
        let info = client.js_ok(&format!("CONSUMER.INFO.S.{name}"), "");
        assert_eq!(info["num_pending"], 3, "{info}");
    }
    eventually("health", || cluster.nodes[2].monitor("/healthz?account=A")["status"] == "ok");
}

#[test]
fn two_histories_are_reported_and_either_can_be_served() {
    let mut cluster = start(&KINDS);
    let mut client = cluster.client(0);
    client.js_ok("STREAM.CREATE.S", stream_on("c"));
    (1..=3).for_each(|seq| client.store("S", seq, "old"));
    swap_store(&mut cluster, "original", None);
    await_health(&cluster, HEALTHY);
    assert_eq!(state(&cluster)["messages"], 0);
    client.store("S", 1, "new");

    swap_store(&mut cluster, "interim", Some("original"));
    await_health(&cluster, "has two histories");
    cluster.nodes[2].await_log("ringmesh store restore");
    assert_eq!(state(&cluster)["messages"], 3);
    assert!(store(&cluster, "list", None).unwrap_err().contains("stop its server first"));
    client.js_ok("STREAM.PEER.REMOVE.S", json!({ "peer": "c" }));
    await_health(&cluster, HEALTHY);
    assert_eq!(state(&cluster)["messages"], 3);

    // The operator has a change of mind. The kill leaves the catalog in the log.
    swap_store(&mut cluster, "original", Some("interim"));
    await_health(&cluster, HEALTHY);
    cluster.kill(2);
    let list = store(&cluster, "list", None).unwrap();
    let id_of = |text: &str| {
        let line = list.lines().find(|line| line.contains(text));
        line.unwrap_or_else(|| panic!("no {text} in {list}")).split(' ').next()
    };
    let new = id_of("'A > S'  1 messages, last sequence 1; given up by an operator");
    let old = id_of("'A > S'  in another store of server 'c'");
    assert!(store(&cluster, "restore", old).unwrap_err().contains("in another store"));
    assert!(store(&cluster, "discard", Some("1")).unwrap_err().contains("no abandoned replica"));
    store(&cluster, "restore", new).unwrap();
    store(&cluster, "discard", old).unwrap();
    cluster.restart(2);
    eventually("the restored history", || state(&cluster)["messages"] == 1);
    await_health(&cluster, HEALTHY);
    client.store("S", 2, "new");
    cluster.stop(2);
    let list = store(&cluster, "list", None).unwrap();
    assert!(!list.contains(old.unwrap()) && !list.contains(new.unwrap()), "{list}");
}

#[test]
fn a_member_starts_without_its_segments_only_if_other_replicas_have_them() {
    let mut cluster = start(&KINDS);
    let root = cluster.nodes[2].dir().join("jetstream/store");
    let fill_and_lose_segments = |cluster: &mut Cluster, name: &str| {
        let mut client = cluster.client(0);
        (1..=3).for_each(|seq| client.store(name, seq, &"x".repeat(20_000)));
        eventually("all messages on c", || {
            let report = cluster.nodes[2].monitor("/jsz");
            report["streams"] == 1 && report["messages"] == 3
        });
        cluster.stop(2);
        std::fs::remove_dir_all(root.join("segments")).unwrap();
    };

    cluster.client(0).js_ok("STREAM.CREATE.R", json!({ "name": "R", "num_replicas": 3 }));
    fill_and_lose_segments(&mut cluster, "R");
    cluster.restart(2);
    await_health(&cluster, HEALTHY);
    cluster.client(0).js_ok("STREAM.DELETE.R", "");

    cluster.client(0).js_ok("STREAM.CREATE.S", stream_on("c"));
    fill_and_lose_segments(&mut cluster, "S");
    let consent = root.join("accept-missing-data");
    eventually("the refusal", || {
        cluster.nodes[2].spawn();
        // The ports of the previous process may still be in use.
        cluster.nodes[2].await_ready().unwrap_err().contains(consent.to_str().unwrap())
    });
    std::fs::write(consent, "").unwrap();
    cluster.restart(2);
    assert_eq!(state(&cluster)["lost"]["msgs"], json!([1, 2, 3]));
}

#[test]
fn a_store_without_its_layout_file_is_set_aside_and_can_be_completed() {
    let mut cluster = start(&KINDS);
    let mut client = cluster.client(0);
    client.js_ok("STREAM.CREATE.S", stream_on("c"));
    (1..=3).for_each(|seq| client.store("S", seq, "old"));
    let root = cluster.nodes[2].dir().join("jetstream");
    let find = |directory: &Path, prefix: &str| {
        let mut names =
            std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name());
        names.find(|name| name.to_string_lossy().starts_with(prefix)).unwrap()
    };

    cluster.stop(2);
    let layout = find(&root.join("store"), "layout-");
    std::fs::remove_file(root.join("store").join(&layout)).unwrap();
    cluster.restart(2);
    await_health(&cluster, HEALTHY);
    assert_eq!(state(&cluster)["messages"], 0);

    cluster.stop(2);
    std::fs::remove_dir_all(root.join("store")).unwrap();
    std::fs::rename(root.join(find(&root, "damaged-")), root.join("store")).unwrap();
    std::fs::write(root.join("store").join(layout), "").unwrap();
    cluster.restart(2);
    await_health(&cluster, HEALTHY);
    assert_eq!(state(&cluster)["messages"], 3);
}
