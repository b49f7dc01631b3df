//! `sync_interval`, on a real disk.

use ringmesh_test_support::{Broker, Cluster, Listener, eventually, http};
use serde_json::json;

const MESSAGES: u64 = 200;

fn fsyncs(broker: &Broker) -> u64 {
    let body = http::text(broker.dial(Listener::Monitor), "/metrics").unwrap();
    let body = String::from_utf8(body).unwrap();
    let counts =
        body.lines().filter(|line| line.starts_with("ringmesh_fsync_latency_seconds_count"));
    counts.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[test]
fn a_sync_interval_saves_fsyncs_and_a_killed_server_loses_nothing() {
    let config =
        |interval| format!("jetstream {{ store_dir: {{dir}}, sync_interval: {interval} }}");
    for (interval, always_syncs) in [("always", true), ("\"1m\"", false)] {
        let mut broker = Broker::new(&config(interval));
        let mut client = broker.client();
        client.js_ok("STREAM.CREATE.S", json!({"name": "S", "subjects": ["s"]}));
        for seq in 1..=MESSAGES {
            assert_eq!(client.request("s", "hello").json()["seq"], seq);
        }
        assert_eq!(broker.monitor("/jsz")["config"]["sync_always"] == true, always_syncs);
        let count = fsyncs(&broker);
        assert_eq!(count >= MESSAGES, always_syncs, "{count} fsyncs with {interval}");
        assert_eq!(client.request("s", "hello").json()["seq"], MESSAGES + 1);
        broker.kill();
        broker.restart();
        let info = broker.client().js_ok("STREAM.INFO.S", json!({}));
        assert_eq!(info["state"]["messages"], MESSAGES + 1);
        let error = broker.try_reload(&config("\"5s\"")).unwrap_err();
        assert!(error.contains("sync_interval needs a restart"), "{error}");
    }
}

#[test]
#[ignore = "slow"]
fn a_sync_interval_saves_the_fsyncs_of_three_replicas_and_crashes_lose_nothing() {
    let mut cluster = Cluster::new(3, "jetstream { store_dir: {dir}, sync_interval: \"1m\" }");
    cluster.await_jetstream();
    let mut client = cluster.client(0);
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "subjects": ["s"], "num_replicas": 3}));
    (1..=MESSAGES).for_each(|seq| client.store("s", seq, "hello"));
    let counts: Vec<_> = cluster.nodes.iter().map(|node| fsyncs(node)).collect();
    assert!(counts.iter().all(|count| *count < MESSAGES), "{counts:?} fsyncs");

    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.restart(node));
    cluster.client(0).store("s", MESSAGES + 1, "hello");
    cluster.await_jetstream();

    // A server that has stopped cleanly has forgotten nothing, so two of them need no third.
    cluster.nodes.iter_mut().for_each(|node| node.signal("TERM"));
    cluster.nodes.iter_mut().for_each(|node| node.wait_exit());
    (0..2).for_each(|node| cluster.restart(node));
    cluster.client(0).store("s", MESSAGES + 2, "hello");
    let reason = r#""sync_reason":"server 'c' is unreachable""#;
    eventually("the reason for the fsyncs", || {
        cluster.nodes[0].monitor("/raftz?acc=$G").to_string().contains(reason)
    });
}
