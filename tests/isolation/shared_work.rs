//! An account's limits also hold for the work that other shards and servers do for it.

use ringmesh_test_support::{Broker, Client, Cluster, Kind, Layout, Plan};
use serde_json::json;

use crate::quotas::config;

const LIMIT: u64 = 3_000_000;

/// Three servers, and a client of an account whose memory streams may hold [`LIMIT`] bytes.
fn limited_cluster() -> (Cluster, Client) {
    let config = config("", &format!("{{ max_mem: {LIMIT} }}"));
    let cluster = Plan::new(&Layout(vec![Kind::SHARDED; 3])).top(&config).start();
    cluster.await_jetstream();
    let client = cluster.nodes[0].login("a", "p");
    (cluster, client)
}

fn stream(name: &str, replicas: u64) -> serde_json::Value {
    json!({"name": name, "storage": "memory", "num_replicas": replicas})
}

#[test]
#[ignore = "slow"]
fn bursts_and_step_downs_keep_to_the_storage_limit() {
    let (_cluster, mut client) = limited_cluster();
    let streams = [("A", 1), ("B", 1), ("C", 1), ("D", 3), ("E", 3)];
    for (name, replicas) in streams {
        client.js_ok(&format!("STREAM.CREATE.{name}"), stream(name, replicas));
    }
    let payload = "x".repeat(10_000);
    let mut stored = 0;
    for _ in 0..3 {
        for (name, _) in streams.iter().cycle().take(1000) {
            client.publish(name, &payload);
        }
        stored = 0;
        for (name, replicas) in streams {
            let info = client.js_ok(&format!("STREAM.INFO.{name}"), "");
            stored += replicas * info["state"]["bytes"].as_u64().unwrap();
        }
        assert!(stored <= LIMIT + LIMIT / 4, "{stored} bytes");
        client.js_when_available("STREAM.LEADER.STEPDOWN.D", "");
        client.js_when_available("STREAM.LEADER.STEPDOWN.E", "");
    }
    assert!(stored > LIMIT / 2, "{stored} bytes");
}

#[test]
fn more_replicas_must_fit_the_storage_limit() {
    let (_cluster, mut client) = limited_cluster();
    client.js_ok("STREAM.CREATE.S", stream("S", 1));
    // Each message is larger than a shard's share of the limit.
    (1..=4).for_each(|seq| client.store("S", seq, &"x".repeat(300_000)));
    let refusal = client.js_when_available("STREAM.UPDATE.S", stream("S", 3));
    assert_eq!(refusal["error"]["err_code"], 10028, "{refusal}");
    client.js_ok("STREAM.UPDATE.S", stream("S", 2));
}

#[test]
#[ignore = "slow"]
fn a_burst_of_lists_waits_instead_of_taking_memory() {
    const REQUESTS: usize = 16;
    let broker = Broker::sharded(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    // Each character takes six bytes in a response, so the infos add up to 29 MB.
    let metadata = json!({"key": "<".repeat(120_000)});
    for number in 0..40 {
        let name = format!("S{number}");
        let stream = json!({"name": name, "storage": "memory", "metadata": metadata});
        client.js_ok(&format!("STREAM.CREATE.{name}"), stream);
    }
    let before = broker.peak_rss();
    // Only the last response has a subscriber, so that none waits in a connection's queue.
    for _ in 1..REQUESTS {
        client.publish_with_reply("$JS.API.STREAM.LIST", "nobody", "");
    }
    let page = client.js("STREAM.LIST", "");
    assert_eq!([&page["total"], &page["limit"]], [40, 6]);
    let growth = broker.peak_rss().saturating_sub(before);
    assert!(growth < 200 << 20, "{growth} bytes");
}
