//! Clustered JetStream: every member serves clients.

use serde_json::{Value, json};

use ringmesh_test_support::layout::{Layout, layouts, on_each, ringmesh};
use ringmesh_test_support::{Client, Cluster, Plan};
use ringmesh_test_support::{Kind, poll, scaled};

fn plan(layout: &Layout) -> Plan {
    Plan::new(layout).top("jetstream { store_dir: {dir} }")
}

/// Three JetStream nodes with routes to each other: nats-server requires configured routes, and any
/// node may be killed.
fn linked_plan(layout: &Layout) -> Plan {
    let routes = ["nats://{0}", "nats://{1}", "nats://{2}"].map(str::to_owned);
    plan(layout).each(|_, node| node.routes = routes.to_vec())
}

/// Repeats a request until the response contains `text`. Never use it to publish: retries would
/// refill a lost tail of the stream.
#[track_caller]
fn request_until(client: &mut Client, subject: &str, payload: &str, text: &str) -> String {
    let mut last = String::new();
    let found = poll(|| {
        last = client.request_idempotent(subject, &[], payload).text();
        last.contains(text).then_some(())
    });
    assert!(found.is_some(), "{subject}: no {text} in {last:?}");
    last
}

#[track_caller]
fn publish(client: &mut Client, seq: u64) {
    client.store("s.a", seq, &format!("message {seq}"));
}

/// Checks the payloads of messages 1 to `last`.
#[track_caller]
fn assert_stored(client: &mut Client, last: u64) {
    for seq in 1..=last {
        let data = data_encoding::BASE64.encode(format!("message {seq}").as_bytes());
        let request = json!({ "seq": seq }).to_string();
        request_until(
            client,
            "$JS.API.STREAM.MSG.GET.S",
            &request,
            &format!("\"data\":\"{data}\""),
        );
    }
}

/// Waits until `observer` reports a stream leader other than `before`.
#[track_caller]
fn leader(cluster: &Cluster, observer: usize, before: Option<usize>) -> usize {
    let found = poll(|| {
        let streams = cluster.nodes[observer].try_monitor("/jsz?streams=true")?;
        let leader = &streams["account_details"][0]["stream_detail"][0]["cluster"]["leader"];
        let is_it = |node: &usize| *leader == *cluster.nodes[*node].plan.name;
        (0..cluster.nodes.len()).find(is_it).filter(|leader| Some(*leader) != before)
    });
    found.expect("a leader")
}

/// Waits until a node has caught up and has a leader.
#[track_caller]
fn await_health(cluster: &Cluster, node: usize) {
    let health =
        || cluster.nodes[node].try_monitor("/healthz").filter(|health| health["status"] == "ok");
    assert!(poll(health).is_some(), "node {node} is not healthy");
}

const REPLICATED: &str = r#"{"name":"S","subjects":["s.>"],"num_replicas":3}"#;

#[test]
#[ignore = "slow"]
fn replicas_return_the_memory_of_a_burst() {
    let cluster = linked_plan(&Layout(vec![Kind::DEFAULT; 3])).start();
    let mut client = cluster.client(0);
    let config = json!({"name": "S", "subjects": ["s.>"], "num_replicas": 3, "max_msgs": 10});
    client.js_ok("STREAM.CREATE.S", config);
    (1..=20).for_each(|seq| publish(&mut client, seq));
    let before: Vec<_> = cluster.nodes.iter().map(|node| node.rss()).collect();
    // The allocator keeps pages for each size class, so the sizes vary.
    for seq in 21..=220_u16 {
        client.store("s.a", seq.into(), &"x".repeat(usize::from(seq) * 2300));
    }
    for (node, before) in cluster.nodes.iter().zip(before) {
        let is_returned = poll(|| (node.rss() < before + (30 << 20)).then_some(()));
        assert!(is_returned.is_some(), "{before} bytes grew to {}", node.rss());
    }
}

#[test]
fn clients_of_every_member_use_the_same_streams() {
    on_each(&[Layout((0..3).map(ringmesh).collect())], |layout| {
        let cluster = plan(layout).start();
        let mut clients = cluster.clients();
        let config = r#"{"name":"S","subjects":["s.>"]}"#;
        request_until(&mut clients[1], "$JS.API.STREAM.CREATE.S", config, "\"name\":\"S\"");
        for (seq, client) in (1..).zip(&mut clients) {
            publish(client, seq);
            request_until(client, "$JS.API.STREAM.INFO.S", "", &format!("\"messages\":{seq}"));
        }

        // With a subscriber, repeated requests would qualify for the fast path, which skips
        // imports.
        let client = &mut clients[2];
        client.subscribe("$JS.API.STREAM.INFO.S");
        let responses = client.subscribe("info");
        client.send("PUB $JS.API.STREAM.INFO.S info 0\r\n\r\n".repeat(5));
        (0..5).for_each(|_| drop(client.message_of(responses).json()));
    });
}

#[test]
fn replicated_streams_fail_over() {
    // Ringmesh disables JetStream in a mixed cluster.
    let is_homogeneous = |layout: &Layout| {
        layout.0.iter().all(|kind| (*kind == Kind::NatsServer) == (layout.0[0] == Kind::NatsServer))
    };
    let layouts: Vec<_> = layouts(3).into_iter().filter(is_homogeneous).collect();
    on_each(&layouts, |layout| {
        let mut cluster = linked_plan(layout).start();
        // Requests may get no response before a leader is elected.
        (0..3).for_each(|node| await_health(&cluster, node));
        let mut client = cluster.client(0);
        request_until(&mut client, "$JS.API.STREAM.CREATE.S", REPLICATED, "\"num_replicas\":3");
        let consumer =
            r#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit"}}"#;
        request_until(
            &mut client,
            "$JS.API.CONSUMER.DURABLE.CREATE.S.C",
            consumer,
            "\"name\":\"C\"",
        );
        for seq in 1..=20 {
            publish(&mut client, seq);
        }
        // Kill the current leader three times.
        for seq in 21..=23 {
            let lost = leader(&cluster, 0, None);
            cluster.kill(lost);
            let other = (lost + 1) % 3;
            leader(&cluster, other, Some(lost));
            client = cluster.client(other);
            publish(&mut client, seq);
            assert_stored(&mut client, seq);
            cluster.restart(lost);
            await_health(&cluster, lost);
            // nats-server elects a leader for the consumer, too.
            let info =
                request_until(&mut client, "$JS.API.CONSUMER.INFO.S.C", "", "\"num_pending\"");
            assert!(info.contains(&format!("\"num_pending\":{seq}")), "{info}");
        }
        // A transfer to a stalled server is abandoned, so success does not imply a new leader.
        let successor = &cluster.nodes[(leader(&cluster, 0, None) + 1) % 3].plan.name;
        let request = json!({"placement": {"preferred": successor}}).to_string();
        request_until(&mut client, "$JS.API.STREAM.LEADER.STEPDOWN.S", &request, "already leader");
        assert_stored(&mut client, 23);
    });
}

/// Removes server and Raft group names, which vary between runs.
fn without_names(mut info: Value) -> Value {
    let cluster = &mut info["cluster"];
    for name in ["leader", "raft_group", "leader_since"] {
        assert!(cluster[name].take().is_string(), "no {name} in {info}");
    }
    cluster["replicas"] = json!(cluster["replicas"].as_array().map(Vec::len));
    json!([cluster, info["alternates"]])
}

#[test]
fn stream_info_reports_replicas_and_mirrors() {
    // nats-server alone only validates the test.
    let layouts = [ringmesh(0), Kind::NatsServer].map(|kind| Layout(vec![kind; 3]));
    on_each(&layouts[..scaled(1, 2)], |layout| {
        let cluster = linked_plan(layout).start();
        (0..3).for_each(|node| await_health(&cluster, node));
        let mut client = cluster.client(0);
        request_until(&mut client, "$JS.API.STREAM.CREATE.S", REPLICATED, "\"num_replicas\":3");
        let mirror = r#"{"name":"M","mirror":{"name":"S"}}"#;
        request_until(&mut client, "$JS.API.STREAM.CREATE.M", mirror, "\"name\":\"M\"");
        // The leader of S may apply the assignment of M after M's leader has responded.
        let info = request_until(&mut client, "$JS.API.STREAM.INFO.S", "", "\"alternates\":[");
        let mut info = without_names(serde_json::from_str(&info).unwrap());
        // Alternates are unordered.
        info[1].as_array_mut().unwrap().sort_by_key(|entry| entry["name"].to_string());
        let name = &info[0]["name"];
        let cluster = json!({
            "name": name, "leader": null, "raft_group": null, "leader_since": null,
            "system_account": true, "traffic_account": "$SYS", "replicas": 2,
        });
        let same = ["M", "S"].map(|stream| json!({ "name": stream, "cluster": name }));
        assert_eq!(info, json!([cluster, same]));
        let info = request_until(&mut client, "$JS.API.STREAM.INFO.M", "", "\"name\":\"M\"");
        assert!(!info.contains("alternates"), "{info}");
    });
}

#[test]
fn streams_are_left_to_nats_server_members() {
    on_each(
        &[Layout(vec![ringmesh(0), Kind::NatsServer, Kind::NatsServer, Kind::NatsServer])],
        |layout| {
            let cluster = plan(layout).start();
            cluster.nodes[0].await_log("JetStream is off here");
            // nats-server does not respond until it has a metadata leader.
            (1..4).for_each(|node| cluster.nodes[node].await_log("metadata leader"));
            let mut client = cluster.client(0);
            let config = r#"{"name":"S","num_replicas":3}"#;
            request_until(&mut client, "$JS.API.STREAM.CREATE.S", config, "\"num_replicas\":3");
        },
    );
}

#[test]
fn a_server_without_jetstream_does_not_let_an_empty_one_found_a_cluster() {
    on_each(&[Layout(vec![ringmesh(0), ringmesh(1)])], |layout| {
        let mut plan = plan(layout);
        plan.nodes[1].top.clear();
        let cluster = plan.start();
        cluster.nodes[0].await_log("only with a second JetStream server");
        let response = cluster.client(0).request("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#);
        assert_eq!(response.json()["error"]["err_code"], 10008);
    });
}

#[test]
fn a_cluster_without_streams_resumes_when_a_stray_nats_server_has_left() {
    on_each(&[Layout(vec![ringmesh(0), ringmesh(1), Kind::NatsServer])], |layout| {
        let mut plan = plan(layout);
        let stray = plan.nodes.pop().unwrap();
        let mut cluster = plan.start();
        request_until(&mut cluster.client(0), "$JS.API.STREAM.NAMES", "", "\"total\":0");
        cluster.join(stray);
        cluster.nodes[0].await_log("JetStream is off here");
        cluster.kill(2);
        let config = r#"{"name":"S"}"#;
        request_until(&mut cluster.client(0), "$JS.API.STREAM.CREATE.S", config, "\"created\"");
    });
}

#[test]
fn a_stray_nats_server_does_not_switch_existing_streams_off() {
    on_each(&[Layout(vec![ringmesh(0), ringmesh(1), Kind::NatsServer])], |layout| {
        let mut plan = plan(layout);
        let stray = plan.nodes.pop().unwrap();
        let mut cluster = plan.start();
        let mut client = cluster.client(0);
        let config = r#"{"name":"S","subjects":["s.>"]}"#;
        request_until(&mut client, "$JS.API.STREAM.CREATE.S", config, "\"created\"");
        cluster.join(stray);
        cluster.nodes[0].await_log("is a nats-server with JetStream");
        publish(&mut client, 1);
        assert_eq!(client.js_ok("STREAM.NAMES", "")["total"], 1);
    });
}
