//! Requests that another shard or server serves than the one that has received them.

use serde_json::{Value, json};

use super::{
    APP, Cluster, FAILOVER, Login, MILLISECOND, Message, NO_RESPONDERS, PROPAGATION, SYSTEM, api,
    named, on, replicas,
};

#[test]
fn the_response_to_a_creation_precedes_the_first_delivery() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", on("b"));
    cluster.store("S", 1, "x");
    // A server's consecutive connections are on different shards.
    for (round, server) in [0, 1, 1, 2, 2, 2].into_iter().enumerate() {
        let login = ("app", server);
        cluster.clients.remove(&login);
        let both = cluster.subscribe(login, &format!("{round}.*"));
        let config = json!({ "deliver_subject": format!("{round}.deliver"), "ack_policy": "none" });
        let request = json!({ "stream_name": "S", "config": config });
        // A push consumer needs a subscription to its very subject.
        let deliveries = cluster.subscribe(login, &format!("{round}.deliver"));
        cluster.publish(login, &format!("{round}.reply"), &api("CONSUMER.CREATE.S", &request));
        assert_eq!(cluster.next(both).json()["stream_name"], "S");
        assert_eq!([both, deliveries].map(|number| cluster.next(number).text()), ["x", "x"]);
    }
}

#[test]
#[ignore = "slow"]
fn a_consumer_waits_for_other_servers_only_after_a_subscription_or_a_delivery() {
    let mut cluster = Cluster::with_shards(vec![1; 3], "");
    for stream in ["S", "T"] {
        cluster.create(stream, on("b"));
    }
    cluster.put_durable("S", "FIRST", json!({}));
    let waits_for_c = |cluster: &mut Cluster, stream: &str, name: &str| {
        let (from, to) = (cluster.world.machines[2].ip, cluster.world.machines[1].ip);
        cluster.world.sim.world().partition_one_way(from, to);
        let mut config = json!({ "durable_name": name, "ack_policy": "explicit" });
        if name == "PUSH" {
            config["deliver_subject"] = json!("deliver");
        }
        let body = json!({ "stream_name": stream, "config": config });
        let began = cluster.world.now();
        let response =
            cluster.request(APP, &api(&format!("CONSUMER.CREATE.{stream}.{name}"), &body));
        assert_eq!(response.json()["name"], name);
        let has_waited = cluster.world.now() > began + PROPAGATION;
        cluster.world.sim.world().heal(from, to);
        cluster.run_for(FAILOVER);
        has_waited
    };
    assert!(!waits_for_c(&mut cluster, "S", "SECOND"));
    assert!(!waits_for_c(&mut cluster, "S", "FIRST"));
    assert!(waits_for_c(&mut cluster, "T", "FIRST"));
    cluster.put_durable("T", "PUSH", json!({ "deliver_subject": "deliver" }));
    assert!(!waits_for_c(&mut cluster, "T", "PUSH"));
    // The subscriber may be a client that has just left `c`.
    cluster.subscribe(("app", 2), "deliver");
    cluster.run_for(PROPAGATION);
    assert!(waits_for_c(&mut cluster, "T", "PUSH"));
    cluster.store("S", 1, "x");
    cluster.request(APP, &api("CONSUMER.MSG.NEXT.S.FIRST", &json!(1)));
    assert!(waits_for_c(&mut cluster, "S", "FIRST"));
}

#[test]
fn a_get_with_a_domain_prefix_is_told_that_no_replica_serves_it() {
    let mut cluster = Cluster::start(3, "domain: hub");
    cluster.create("S", json!({ "num_replicas": 3, "allow_direct": true }));
    cluster.create("INDIRECT", on("a"));
    cluster.store("S", 1, "x");
    let get = |cluster: &mut Cluster, stream: &str| {
        let request = Message::new(format!("$JS.hub.API.DIRECT.GET.{stream}"), r#"{"seq":1}"#);
        cluster.request(APP, &request)
    };
    assert_eq!(get(&mut cluster, "S").text(), "x");
    for stream in ["INDIRECT", "ABSENT"] {
        assert_eq!(get(&mut cluster, stream).status, NO_RESPONDERS, "{stream}");
    }
    (1..3).for_each(|server| cluster.kill(server));
    cluster.run_for(FAILOVER);
    assert_eq!(get(&mut cluster, "S").status, NO_RESPONDERS);
}

#[test]
#[ignore = "slow"]
fn a_server_with_a_stalled_disk_creates_and_manages_streams() {
    let mut cluster = Cluster::start(3, "");
    let stalled = (cluster.metadata_leader() + 1) % 3;
    cluster.world.machines[stalled].disk.set_stalled(true);
    let login = ("app", stalled);
    // The first stream is created before any server has noticed the stall.
    for (stream, replicas) in [("R3", 3), ("R1", 1)] {
        let config = named(stream, json!({ "num_replicas": replicas }));
        cluster.ok_as(login, &format!("STREAM.CREATE.{stream}"), &config);
        cluster.store_as(login, stream, 1, "x");
        let info = cluster.ok_as(login, &format!("STREAM.INFO.{stream}"), &Value::Null);
        assert_eq!(info["state"]["messages"], 1);
        cluster.run_for(FAILOVER);
    }
}

#[test]
#[ignore = "slow"]
fn no_request_goes_to_a_frozen_leader_that_is_about_to_be_replaced() {
    for (options, millis) in [("", 400), ("", 1000), (r#"failure_timeout: "300ms""#, 200)] {
        // One of the four servers has no replica, and hears nothing of the election.
        let mut cluster = Cluster::with_shards(vec![1, 2, 1, 2], options);
        cluster.create("S", replicas(3));
        let frozen = cluster.leader("S");
        let others = || (0..4).filter(|server| *server != frozen);
        for server in others() {
            cluster.ok_as(("app", server), "STREAM.INFO.S", &Value::Null);
        }
        cluster.world.pause(frozen);
        cluster.run_for(millis * MILLISECOND);
        let create = api("CONSUMER.CREATE.S", &json!({ "stream_name": "S", "config": {} }));
        let requests: Vec<_> =
            others().map(|server| cluster.send(("app", server), &create)).collect();
        for request in requests {
            let response = cluster.next(request).json();
            assert_eq!(response["stream_name"], "S", "after {millis} ms: {response}");
        }
    }
}

#[test]
fn requests_reach_a_stream_that_has_yet_to_leave_a_removed_server() {
    let mut cluster = Cluster::with_shards(vec![1; 3], "");
    cluster.create("S", on("c"));
    cluster.ok_as(SYSTEM, "SERVER.REMOVE", &json!({ "peer": "c" }));
    assert_eq!(cluster.leader("S"), 2);
}

/// Two servers, of which `b` has the streams `S` of two accounts. Each shard schedules its own
/// traffic, so only streams of the same shard compete.
fn start_with_remote_streams() -> Cluster {
    let mut cluster = Cluster::with_shards(vec![1, 1], "");
    for login in [APP, ("other", 0)] {
        cluster.ok_as(login, "STREAM.CREATE.S", &named("S", on("b")));
        // Until its leader is known, the requests about a stream are forwarded one at a time.
        cluster.ok_as(login, "STREAM.INFO.S", &Value::Null);
    }
    cluster
}

/// Holds what `b` sends to `a` during `meanwhile`.
fn hold_responses(cluster: &mut Cluster, meanwhile: impl FnOnce(&mut Cluster)) {
    let (from, to) = (cluster.world.machines[1].ip, cluster.world.machines[0].ip);
    cluster.world.sim.world().partition_one_way(from, to);
    meanwhile(cluster);
    cluster.world.sim.world().heal(from, to);
}

/// Asks `count` times for the last message of `S`, and lets `b` serve what reaches it.
fn request_messages(cluster: &mut Cluster, count: usize) {
    let request = api("STREAM.MSG.GET.S", &json!({ "last_by_subj": "S" }));
    (0..count).for_each(|_| cluster.publish(APP, "shared.own", &request));
    cluster.run_for(PROPAGATION);
}

/// Heartbeats and log entries take the same route, so whatever bounds the bytes ahead of a response
/// bounds those ahead of them too.
#[test]
fn a_response_overtakes_the_backlog_of_another_account_on_a_slow_link() {
    // The permits of the account cover all of them at once.
    const REQUESTS: usize = 16;
    const VICTIM: Login = ("other", 0);
    let mut cluster = start_with_remote_streams();
    cluster.store("S", 1, &"x".repeat(100_000));
    // Through its import, one connection sees the order of the responses to both accounts.
    let responses = cluster.subscribe(APP, "shared.*");
    hold_responses(&mut cluster, |cluster| {
        request_messages(cluster, REQUESTS);
        cluster.publish(VICTIM, "shared.victim", &api("STREAM.INFO.S", &Value::Null));
        cluster.run_for(PROPAGATION);
    });
    let ahead = (0..=REQUESTS).position(|_| cluster.next(responses).subject == "shared.victim");
    assert!(ahead.unwrap() < REQUESTS / 2, "{ahead:?} responses precede that to the victim");
}

#[test]
fn responses_for_a_slow_link_are_built_only_with_a_permit() {
    const REQUESTS: usize = 64;
    // The near server cannot know that the message is small. This is `max_payload` in Base64.
    const POSSIBLE_BYTES: usize = (1 << 20) / 3 * 4;
    // What the responses to an account's forwarded requests may hold, as in
    // docs/reference/limits.md.
    const RESPONSE_BYTES_MAX: usize = 64 << 20;
    let mut cluster = start_with_remote_streams();
    cluster.store("S", 1, "");
    let responses = cluster.subscribe(APP, "shared.*");
    hold_responses(&mut cluster, |cluster| {
        request_messages(cluster, REQUESTS);
        // Only the responses that the far server holds by now have the first message.
        cluster.store_as(("app", 1), "S", 2, "");
    });
    let sequences = (0..REQUESTS).map(|_| cluster.next(responses).json()["message"]["seq"].take());
    let held = sequences.filter(|seq| seq == 1).count();
    assert!(held > 0 && held * POSSIBLE_BYTES <= RESPONSE_BYTES_MAX, "{held} responses at once");
}
