//! Requests from a client of another shard, whose thread serves them if they cannot block.

use ringmesh_base::report::ReportRequest;
use serde_json::{Value, json};

use super::{APP, Cluster, MILLISECOND, Message, SECOND, api};

const SHARDS: usize = 2;

fn start() -> Cluster {
    Cluster::with_shards(vec![SHARDS, 1], "")
}

/// Creates a stream on the first server, with a consumer `C` and `count` messages.
fn fill(cluster: &mut Cluster, stream: &str, mut config: Value, count: u64) {
    config["placement"] = json!({ "tags": ["a"] });
    config["allow_direct"] = json!(true);
    cluster.create(stream, config);
    cluster.put_durable(stream, "C", json!({}));
    (1..=count).for_each(|seq| cluster.store(stream, seq, &"x".repeat(500)));
}

fn doorbells(cluster: &mut Cluster) -> u64 {
    doorbells_of(cluster, 0)
}

fn doorbells_of(cluster: &mut Cluster, server: usize) -> u64 {
    let process = cluster.world.machines[server].process.as_ref().unwrap();
    let reports = process.reports(&mut cluster.world.sim, &ReportRequest::default(), 10_000);
    reports.iter().map(|report| report.counters.doorbells).sum()
}

fn fetch_and_ack(cluster: &mut Cluster, stream: &str) {
    let delivery = cluster.request(APP, &api(&format!("CONSUMER.MSG.NEXT.{stream}.C"), &json!(1)));
    cluster.request(APP, &Message::new(delivery.reply.unwrap(), "+ACK"));
}

#[test]
fn cached_gets_and_memory_streams_need_no_wake_up() {
    const ROUNDS: u64 = 30;
    let mut cluster = start();
    fill(&mut cluster, "FILE", json!({}), 1);
    fill(&mut cluster, "MEMORY", json!({ "storage": "memory" }), 0);
    // A server's consecutive connections are on different shards.
    for shard in 0..SHARDS as u64 {
        cluster.clients.remove(&APP);
        cluster.direct_get("FILE", 1);
        let before = doorbells(&mut cluster);
        for round in 1..=ROUNDS {
            assert_eq!(cluster.direct_get("FILE", 1).status, None);
            cluster.store("MEMORY", shard * ROUNDS + round, "x");
            fetch_and_ack(&mut cluster, "MEMORY");
        }
        // Heartbeats and new timers ring too. A wake-up for any of the four requests would add one
        // doorbell in each round.
        let rung = doorbells(&mut cluster) - before;
        assert!(rung < ROUNDS, "{rung} doorbells");
    }
}

#[test]
fn the_progress_of_a_consumer_is_written_at_once_only_if_a_client_waits() {
    const ROUNDS: u64 = 30;
    let mut cluster = start();
    fill(&mut cluster, "FILE", json!({}), SHARDS as u64 * (ROUNDS + 1));
    cluster.put_durable("FILE", "COUNTED", json!({ "max_deliver": 2 }));
    let fetch = |consumer| api(&format!("CONSUMER.MSG.NEXT.FILE.{consumer}"), &json!(1));
    for _ in 0..SHARDS {
        cluster.clients.remove(&APP);
        cluster.request(APP, &fetch("C"));
        let before = doorbells(&mut cluster);
        for _ in 0..ROUNDS {
            cluster.request(APP, &fetch("C"));
        }
        // The delayed writes and the timers ring about 20 times. A write for each fetch would add
        // one doorbell in each round.
        let rung = doorbells(&mut cluster) - before;
        assert!(rung < ROUNDS, "{rung} doorbells");
    }
    // A delayed write would take 10 ms.
    let request_promptly = |cluster: &mut Cluster, message: &Message| {
        let start = cluster.world.now();
        let response = cluster.request(APP, message);
        assert!(cluster.world.now() <= start + 8 * MILLISECOND);
        response
    };
    cluster.run_for(SECOND);
    let delivery = request_promptly(&mut cluster, &fetch("COUNTED"));
    request_promptly(&mut cluster, &Message::new(delivery.reply.unwrap(), "+ACK"));
}

#[test]
fn a_get_at_a_follower_wakes_only_the_shards_of_its_connections() {
    const ROUNDS: u64 = 60;
    let mut cluster = Cluster::with_shards(vec![SHARDS; 2], "");
    // A server's consecutive streams are on different shards, so one is not on its route's shard.
    for stream in ["A", "B"] {
        cluster.create(stream, json!({ "num_replicas": 2, "allow_direct": true, "max_msgs": 1 }));
        let follower = ("app", 1 - cluster.leader(stream));
        let get = |seq: u64| api(&format!("DIRECT.GET.{stream}"), &json!({ "seq": seq }));
        // These gets find the follower with an entry to apply, which removes a message.
        for seq in 1..=2 {
            cluster.store(stream, seq, "x");
            assert_eq!(cluster.request(follower, &get(seq)).status, None);
            cluster.run_for(2 * SECOND);
        }
        let before = doorbells_of(&mut cluster, 0) + doorbells_of(&mut cluster, 1);
        for _ in 0..ROUNDS {
            assert_eq!(cluster.request(follower, &get(2)).status, None);
        }
        let rung = doorbells_of(&mut cluster, 0) + doorbells_of(&mut cluster, 1) - before;
        assert!(rung < ROUNDS / 2, "{rung} doorbells for {stream}");
    }
}

/// The store asserts that an inline turn makes no blocking read.
#[test]
fn requests_for_cold_streams_block_no_other_shard() {
    const MESSAGES: u64 = 60;
    let mut cluster = start();
    fill(&mut cluster, "FULL", json!({ "max_msgs": MESSAGES }), MESSAGES);
    fill(&mut cluster, "QUEUE", json!({ "retention": "workqueue" }), MESSAGES);
    let middle = cluster.ok("STREAM.MSG.GET.FULL", &json!({ "seq": 20 }));
    let by_time =
        json!({ "deliver_policy": "by_start_time", "opt_start_time": middle["message"]["time"] });
    cluster.put_durable("FULL", "TIME", by_time);
    for shard in 0..SHARDS {
        cluster.run_for(SECOND);
        cluster.kill(0);
        cluster.restart(0);
        for _ in 0..=shard {
            cluster.clients.remove(&APP);
            cluster.subscribe(APP, "unused");
        }
        cluster.ok("CONSUMER.RESET.FULL.TIME", &json!({ "seq": 25 }));
        assert_eq!(cluster.direct_get("FULL", 40).status, None);
        cluster.store("FULL", MESSAGES + 1 + shard as u64, "x");
        fetch_and_ack(&mut cluster, "FULL");
        fetch_and_ack(&mut cluster, "QUEUE");
    }
}
