//! Stream features across leader changes and restarts.

use std::time::Duration;

use ringmesh_test_support::client::new_inbox;
use ringmesh_test_support::{Client, eventually, files_containing};
use serde_json::{Value, json};

use super::placement::{await_messages, call, configure, on, start, step_down};

fn message_count(client: &mut Client, stream: &str) -> Value {
    call(client, &format!("STREAM.INFO.{stream}"), &Value::Null)["state"]["messages"].take()
}

/// The payload of a message; `None` if the response is a status or takes more than a second.
fn direct_get(client: &mut Client, stream: &str, seq: u64) -> Option<String> {
    let (subject, inbox) = (format!("$JS.API.DIRECT.GET.{stream}"), new_inbox());
    let sid = client.subscribe(&inbox);
    client.publish_with_reply(&subject, &inbox, json!({ "seq": seq }).to_string());
    let response = client.message_within(sid, Duration::from_secs(1));
    response.filter(|message| message.status().is_none()).map(|message| message.text())
}

#[test]
fn a_retry_with_an_expected_sequence_is_a_duplicate() {
    let cluster = start(3, "");
    let mut client = cluster.client(0);
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 3 })), None);
    let publish = |client: &mut Client, id| {
        client.request_idempotent("S", &[id, "Nats-Expected-Last-Sequence: 0"], "x").json()
    };
    assert_eq!(publish(&mut client, "Nats-Msg-Id: 1")["seq"], 1);
    step_down(&mut client, "S");
    let retried = publish(&mut client, "Nats-Msg-Id: 1");
    assert_eq!(retried, json!({ "stream": "S", "seq": 1, "duplicate": true }));
    assert_eq!(publish(&mut client, "Nats-Msg-Id: 2")["error"]["err_code"], 10071);
}

#[test]
fn a_source_keeps_its_consumer_when_another_of_the_same_origin_is_added() {
    let cluster = start(3, "");
    let mut client = cluster.client(0);
    let queue = json!({ "subjects": ["w.*"], "retention": "workqueue" });
    assert_eq!(configure(&mut client, "CREATE", "W", queue), None);
    let mut sources = Vec::new();
    for (seq, (action, subject)) in (1..).zip([("CREATE", "w.a"), ("UPDATE", "w.b")]) {
        sources.push(json!({ "name": "W", "filter_subject": subject }));
        let config = json!({ "num_replicas": 3, "sources": sources });
        assert_eq!(configure(&mut client, action, "S", config), None);
        client.store(subject, seq, "x");
        eventually("a copy", || message_count(&mut client, "S") == seq);
    }
    step_down(&mut client, "S");
    client.store("w.a", 3, "x");
    eventually("a copy", || message_count(&mut client, "S") == 3);
    assert_eq!(client.js_ok("STREAM.INFO.W", "")["state"]["consumer_count"], 2);
    eventually("an empty queue", || message_count(&mut client, "W") == 0);
}

#[test]
fn a_new_leader_of_a_mirror_serves_the_gets_of_its_offline_origin() {
    let mut cluster = start(4, "");
    let mut client = cluster.client(0);
    let mut origin = on("d");
    origin["allow_direct"] = json!(true);
    assert_eq!(configure(&mut client, "CREATE", "O", origin), None);
    let mirror = json!({
        "num_replicas": 3,
        "placement": { "tags": ["!d"] },
        "mirror": { "name": "O" },
        "mirror_direct": true,
    });
    assert_eq!(configure(&mut client, "CREATE", "M", mirror), None);
    client.store("O", 1, "x");
    await_messages(&cluster, &[1, 1, 1, 1]);
    cluster.kill(3);
    step_down(&mut client, "M");
    eventually("a direct get", || direct_get(&mut client, "O", 1).as_deref() == Some("x"));
}

#[test]
fn a_memory_stream_that_restarts_empty_keeps_its_durable_consumers() {
    let mut cluster = start(3, "");
    let mut client = cluster.client(0);
    let mut config = on("c");
    (config["storage"], config["retention"]) = (json!("memory"), json!("interest"));
    assert_eq!(configure(&mut client, "CREATE", "S", config.clone()), None);
    let consumer = |client: &mut Client, name: &str, description: &str| {
        let config =
            json!({ "durable_name": name, "ack_policy": "explicit", "description": description });
        let request = json!({ "stream_name": "S", "config": config });
        client.js_ok(&format!("CONSUMER.CREATE.S.{name}"), request)
    };
    let created = consumer(&mut client, "kept", "first version")["created"].take();
    consumer(&mut client, "deleted", "first version");
    client.js_ok("CONSUMER.DELETE.S.deleted", "");
    consumer(&mut client, "kept", "second version");
    eventually("a catalog with the last change", || {
        cluster.nodes.iter().all(|node| !files_containing(node.dir(), b"second version").is_empty())
    });
    config["description"] = json!("An update of the stream keeps them.");
    assert_eq!(configure(&mut client, "UPDATE", "S", config), None);
    client.store("S", 1, "x");
    client.expect_elections();
    cluster.kill(2);
    cluster.restart(2);
    eventually("an empty stream", || message_count(&mut client, "S") == 0);
    assert_eq!(client.js_ok("CONSUMER.NAMES.S", "")["consumers"], json!(["kept"]));
    client.store("S", 1, "x");
    let info = client.js_ok("CONSUMER.INFO.S.kept", "");
    assert_eq!(info["config"]["description"], "second version");
    assert_eq!([&info["created"], &info["num_pending"]], [&created, &json!(1)]);
}

#[test]
fn an_ordered_consumer_that_becomes_replicated_survives_a_leader_change() {
    let cluster = start(3, "");
    let mut client = cluster.client(0);
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 3 })), None);
    for replicas in [1, 3] {
        let config = json!({
            "name": "C",
            "mem_storage": true,
            "num_replicas": replicas,
            "ack_policy": "explicit",
            "inactive_threshold": 3_600_000_000_000_u64,
        });
        client.js_ok("CONSUMER.CREATE.S.C", json!({ "stream_name": "S", "config": config }));
    }
    step_down(&mut client, "S");
    assert_eq!(client.js_ok("CONSUMER.INFO.S.C", "")["config"]["num_replicas"], 3);
}

#[test]
fn a_mirror_that_cannot_store_a_message_stops_serving_the_gets_of_its_origin() {
    let cluster = start(3, "");
    let mut client = cluster.client(0);
    // On one server, each of the two gets half of the requests.
    let (mut origin, mut mirror) = (on("a"), on("a"));
    origin["allow_direct"] = json!(true);
    (mirror["mirror"], mirror["max_msg_size"]) = (json!({ "name": "O" }), json!(1000));
    assert_eq!(configure(&mut client, "CREATE", "O", origin), None);
    assert_eq!(configure(&mut client, "CREATE", "M", mirror), None);
    client.store("O", 1, "x");
    eventually("a copy", || message_count(&mut client, "M") == 1);
    (2..=20).for_each(|seq| client.store("O", seq, &"x".repeat(2000)));
    eventually("only the origin", || (0..40).all(|_| direct_get(&mut client, "O", 20).is_some()));
}

#[test]
fn a_consumer_that_is_too_large_for_the_catalog_is_logged_once() {
    let cluster = start(3, "");
    let mut client = cluster.client(0);
    let mut config = on("a");
    config["storage"] = json!("memory");
    assert_eq!(configure(&mut client, "CREATE", "S", config), None);
    for name in ["a", "b", "c", "d", "e", "f", "small"] {
        let text = if name == "small" { "fits after all".into() } else { "x".repeat(120_000) };
        let config = json!({ "durable_name": name, "metadata": { "text": text } });
        let request = json!({ "stream_name": "S", "config": config });
        client.js_ok(&format!("CONSUMER.CREATE.S.{name}"), request);
    }
    let node = &cluster.nodes[0];
    eventually("the last backup", || !files_containing(node.dir(), b"fits after all").is_empty());
    eventually("a warning", || node.log().contains("too large durable consumers"));
    assert_eq!(node.log().matches("too large durable consumers").count(), 1);
}

#[test]
fn a_deletion_is_no_success_while_the_stream_may_still_accept_messages() {
    let mut cluster = start(3, "");
    let mut client = cluster.client(0);
    // More than the requests that a server forwards for an account at a time.
    let paused: Vec<_> = (0..130).map(|number| format!("PAUSED{number}")).collect();
    for stream in &paused {
        assert_eq!(configure(&mut client, "CREATE", stream, on("c")), None);
    }
    assert_eq!(configure(&mut client, "CREATE", "STOPPED", on("c")), None);
    assert_eq!(configure(&mut client, "CREATE", "REPLICATED", json!({ "num_replicas": 3 })), None);
    client.expect_elections();
    cluster.nodes[2].signal("STOP");
    eventually("a metadata leader that finds c offline", || {
        let meta = |node: usize| cluster.nodes[node].monitor("/jsz")["meta_cluster"].take();
        let replicas = |node| meta(node)["replicas"].as_array().cloned().unwrap_or_default();
        (0..2).flat_map(replicas).any(|peer| peer["name"] == "c" && peer["offline"] == true)
    });
    assert_eq!(client.js("STREAM.DELETE.REPLICATED", "")["success"], true);

    let inbox = new_inbox();
    let sid = client.subscribe(&inbox);
    for stream in &paused {
        client.publish_with_reply(&format!("$JS.API.STREAM.DELETE.{stream}"), &inbox, "");
    }
    client.publish_with_reply("$JS.API.STREAM.INFO.OTHER", &inbox, "");
    let first = client.message_of(sid).json();
    assert_eq!(first["error"]["err_code"], 10059, "deletions held back another request: {first}");
    for _ in &paused {
        let refused = client.message_of(sid).json()["error"].take();
        assert_eq!(refused["err_code"], 10008, "{refused}");
        assert!(refused["description"].as_str().unwrap().ends_with(": c"), "{refused}");
    }
    cluster.kill(2);
    assert_eq!(client.js("STREAM.DELETE.STOPPED", "")["success"], true);
    assert_eq!(client.js("STREAM.NAMES", "")["total"], 0);
}
