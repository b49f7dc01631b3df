//! Stream features across leader changes and restarts.

use serde_json::{Value, json};

use super::{
    APP, Cluster, FAILOVER, Login, Message, Response, SECOND, SYSTEM, api, error_code, on, replicas,
};

const HOUR: u64 = 3_600_000_000_000;

/// Pulls `count` messages of the consumer `C` of the stream `S`.
#[track_caller]
fn fetch(cluster: &mut Cluster, login: Login, count: usize) -> Vec<Response> {
    let pull = cluster.send(login, &api("CONSUMER.MSG.NEXT.S.C", &json!(count)));
    (0..count).map(|_| cluster.next(pull)).collect()
}

/// Sends an acknowledgement, and waits for the response, which follows its commit.
#[track_caller]
fn acknowledge(cluster: &mut Cluster, login: Login, delivery: &Response, body: &str) {
    let ack = Message::new(delivery.reply.as_deref().expect("a delivery"), body);
    assert_eq!(cluster.request(login, &ack).status, None);
}

/// Tests of real processes have to allow for an election at any time, so they cannot show this.
#[test]
#[ignore = "slow"]
fn a_healthy_cluster_holds_no_election_whether_it_is_busy_or_idle() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", replicas(3));
    let of_streams = cluster.subscribe(APP, "$JS.EVENT.ADVISORY.*.LEADER_ELECTED.>");
    let of_metadata = cluster.subscribe(SYSTEM, "$JS.EVENT.ADVISORY.DOMAIN.LEADER_ELECTED");
    for seq in 1..=3 {
        cluster.put_durable("S", &format!("C{seq}"), json!({}));
        (0..100).for_each(|_| cluster.publish(APP, "", &Message::new("S", "x")));
        cluster.store("S", seq * 101, "x");
        cluster.run_for(10 * SECOND);
    }
    let is_election = |found: &&Response| {
        // The creation of a consumer announces its first leader.
        !found.subject.contains(".CONSUMER.")
    };
    assert_eq!(cluster.received.iter().find(is_election).map(Response::text), None);

    // The subscriptions would have shown one.
    cluster.received.clear();
    cluster.step_down("S");
    cluster.ok_as(SYSTEM, "META.LEADER.STEPDOWN", &Value::Null);
    cluster.next(of_streams);
    cluster.next(of_metadata);
}

#[test]
fn a_retry_with_an_expected_sequence_is_a_duplicate() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", replicas(3));
    let publish = |cluster: &mut Cluster, id: u64| {
        let headers = format!("Nats-Msg-Id: {id}\r\nNats-Expected-Last-Sequence: 0\r\n");
        cluster.request(APP, &Message { headers, ..Message::new("S", "x") }).json()
    };
    assert_eq!(publish(&mut cluster, 1)["seq"], 1);
    cluster.step_down("S");
    assert_eq!(publish(&mut cluster, 1), json!({ "stream": "S", "seq": 1, "duplicate": true }));
    assert_eq!(error_code(&publish(&mut cluster, 2)), Some(10071));
}

#[test]
fn memory_consumers_survive_a_leader_change() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", replicas(3));
    cluster.put_durable("S", "C", json!({ "mem_storage": true }));
    cluster.store("S", 1, "x");
    let delivery = fetch(&mut cluster, APP, 1).remove(0);
    acknowledge(&mut cluster, APP, &delivery, "+ACK");
    cluster.step_down("S");
    let after = cluster.consumer_info("S", "C");
    assert_eq!(after["config"]["mem_storage"], true, "{after}");
    assert_eq!(after["ack_floor"]["stream_seq"], 1, "{after}");
}

#[test]
fn an_idle_leader_hands_over_the_progress_of_an_ordered_consumer() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", replicas(3));
    cluster.store("S", 1, "first");
    cluster.store("S", 2, "second");
    let config = json!({ "mem_storage": true, "num_replicas": 1, "ack_policy": "none" });
    cluster.put_consumer("S", "C", &config);
    let pull = api("CONSUMER.MSG.NEXT.S.C", &json!(1));
    assert_eq!(cluster.request(APP, &pull).text(), "first");
    cluster.step_down("S");
    assert_eq!(cluster.request(APP, &pull).text(), "second");
}

#[test]
fn an_ordered_consumer_that_becomes_replicated_survives_a_leader_change() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", replicas(3));
    for count in [1, 3] {
        let config = json!({
            "name": "C",
            "mem_storage": true,
            "num_replicas": count,
            "ack_policy": "explicit",
            "inactive_threshold": HOUR,
        });
        assert_eq!(error_code(&cluster.put_consumer("S", "C", &config)), None);
    }
    cluster.step_down("S");
    assert_eq!(cluster.consumer_info("S", "C")["config"]["num_replicas"], 3);
}

#[test]
#[ignore = "slow"]
fn a_memory_stream_that_restarts_empty_keeps_its_durable_consumers() {
    let mut cluster = Cluster::start(3, "");
    let mut config = on("c");
    config["storage"] = json!("memory");
    config["retention"] = json!("interest");
    cluster.create("S", config.clone());
    let version = |number: u64| json!({ "description": format!("version {number}") });
    let created = cluster.put_durable("S", "kept", version(1))["created"].take();
    cluster.put_durable("S", "deleted", version(1));
    cluster.ok("CONSUMER.DELETE.S.deleted", &Value::Null);
    cluster.put_durable("S", "kept", version(2));
    // The catalog gets its copy of the consumers in the background.
    cluster.run_for(3 * SECOND);
    config["description"] = json!("An update of the stream keeps them.");
    cluster.update("S", config);
    cluster.store("S", 1, "x");

    cluster.kill(2);
    cluster.restart(2);
    assert_eq!(cluster.messages("S"), 0);
    assert_eq!(cluster.ok("CONSUMER.NAMES.S", &Value::Null)["consumers"], json!(["kept"]));
    cluster.store("S", 1, "x");
    let info = cluster.consumer_info("S", "kept");
    assert_eq!(info["config"]["description"], "version 2");
    assert_eq!([&info["created"], &info["num_pending"]], [&created, &json!(1)]);
}

#[test]
#[ignore = "slow"]
fn a_failover_keeps_the_order_of_keys_and_stores_each_dead_letter_once() {
    const KEYS: u64 = 40;
    let mut cluster = Cluster::start(3, "");
    let queue = json!({
        "num_replicas": 3, "subjects": ["s.>"], "retention": "workqueue",
        "metadata": { "ringmesh.dead_letter_prefix": "dead" },
    });
    cluster.create("S", queue);
    cluster.create("DEAD", json!({ "num_replicas": 3, "subjects": ["dead.>"] }));
    let metadata = json!({ "ringmesh.order_by": "subject", "ringmesh.dead_letter": "true" });
    cluster.put_durable("S", "C", json!({ "ack_wait": HOUR, "metadata": metadata }));
    for seq in 1..=3 * KEYS {
        cluster.store(&format!("s.{}", seq % KEYS), seq, &seq.to_string());
    }
    while cluster.leader("S") == 0 {
        cluster.step_down("S");
    }
    let leader = cluster.leader("S");
    for delivery in fetch(&mut cluster, APP, 40) {
        acknowledge(&mut cluster, APP, &delivery, "+TERM");
    }
    cluster.kill(leader);
    cluster.run_for(FAILOVER);
    cluster.eventually("the copies", |cluster| cluster.messages("S") == 2 * KEYS);
    assert_eq!(cluster.info("DEAD")["state"]["last_seq"], KEYS);
    let delivered: Vec<_> = fetch(&mut cluster, APP, 40).iter().map(Response::text).collect();
    assert_eq!(delivered, Vec::from_iter((KEYS + 1..=2 * KEYS).map(|seq| seq.to_string())));
    let next = cluster.request(APP, &api("CONSUMER.MSG.NEXT.S.C", &json!({ "no_wait": true })));
    assert_eq!(next.status, Some(404));
}

#[test]
#[ignore = "slow"]
fn a_deletion_is_no_success_while_the_stream_may_still_accept_messages() {
    let mut cluster = Cluster::start(3, "");
    // More than the requests that a server forwards for an account at a time.
    let paused: Vec<_> = (0..130).map(|number| format!("PAUSED{number}")).collect();
    paused.iter().for_each(|stream| cluster.create(stream, on("c")));
    cluster.create("STOPPED", on("c"));
    cluster.create("REPLICATED", replicas(3));
    cluster.world.pause(2);
    cluster.run_for(FAILOVER);
    assert_eq!(cluster.call("STREAM.DELETE.REPLICATED", &Value::Null)["success"], true);

    let responses = cluster.subscribe(APP, "responses");
    for stream in &paused {
        cluster.publish(APP, "responses", &api(&format!("STREAM.DELETE.{stream}"), &Value::Null));
    }
    cluster.publish(APP, "responses", &api("STREAM.INFO.OTHER", &Value::Null));
    let first = cluster.next(responses).json();
    assert_eq!(error_code(&first), Some(10059), "deletions held back another request: {first}");
    // An error would be as false as a success, because the streams are deleted.
    cluster.run_for(20 * SECOND);
    assert_eq!(cluster.received.iter().map(Response::text).next(), None);
    cluster.kill(2);
    assert_eq!(cluster.call("STREAM.DELETE.STOPPED", &Value::Null)["success"], true);
    assert_eq!(cluster.call("STREAM.NAMES", &Value::Null)["total"], 0);
}

#[test]
#[ignore = "slow"]
fn a_memory_stream_outlasts_a_crash_after_another_server_has_shut_down() {
    for shards in [1, 3] {
        let mut cluster = Cluster::with_shards(vec![1, shards, 1], "");
        // The streams are on different shards, of which only one has the route.
        let streams = ["S", "T", "U"];
        for stream in streams {
            cluster.create(stream, json!({ "num_replicas": 3, "storage": "memory" }));
            cluster.store(stream, 1, "");
        }
        cluster.world.machines[1].process.as_mut().unwrap().shut_down();
        cluster.run_for(FAILOVER);
        cluster.kill(2);
        cluster.world.machines[2].start_with_shards(&mut cluster.world.sim, 1);
        // A takeover needs a metadata leader, and an election that is overdue by 5 s.
        cluster.run_for(5 * FAILOVER);
        for stream in streams {
            cluster.store(stream, 2, "");
        }
    }
}
