//! Per-account JetStream limits: a tenant at its limit gets an error or back-pressure, and other
//! tenants are not affected.

use ringmesh_test_support::client::encode_pub;
use ringmesh_test_support::{Broker, Client, Cluster, credentials, eventually, mqtt};
use serde_json::{Value, json};

/// Accounts A, with the given JetStream `limits`, and B. `options` go in the `jetstream` block.
pub(crate) fn config(options: &str, limits: &str) -> String {
    format!(
        "jetstream {{ store_dir: {{dir}}\n {options} }}
         accounts {{
           A {{ jetstream: {limits}, users: [{{user: a, password: p}}] }}
           B {{ jetstream: enabled, users: [{{user: b, password: p}}] }}
         }}\n"
    )
}

fn create(client: &mut Client, mut stream: Value) {
    stream["name"] = "S".into();
    client.js_ok("STREAM.CREATE.S", stream);
}

fn stored(client: &mut Client) -> u64 {
    client.js_ok("STREAM.INFO.S", "")["state"]["messages"].as_u64().unwrap()
}

fn stalls(broker: &Broker) -> u64 {
    broker.monitor("/varz")["stalled_clients"].as_u64().unwrap_or(0)
}

#[test]
#[ignore = "slow"]
fn a_backlog_pauses_publishers_on_every_shard_and_loses_nothing() {
    let listeners = "leafnodes { listen: {leaf} }";
    let broker = Broker::sharded(&(config("max_buffered_msgs: 8", "enabled") + listeners));
    // Consecutive connections go to different shards.
    let mut publishers = vec![broker.login("a", "p"), broker.login("a", "p")];
    publishers.push(broker.leaf(&credentials("a", "p")));
    let mut owner = broker.login("a", "p");
    create(&mut owner, json!({"subjects": ["s.*.*"], "storage": "memory"}));
    let mut sent = 5000;
    (0..sent).for_each(|number| owner.publish(&format!("s.{number}.x"), ""));
    assert_eq!(stored(&mut owner), sent);
    for publisher in &mut publishers {
        let before = stalls(&broker);
        eventually("the publisher is paused", || {
            for _ in 0..50 {
                // Checking this condition scans all subjects.
                let condition = [
                    "Nats-Expected-Last-Subject-Sequence: 0",
                    "Nats-Expected-Last-Subject-Sequence-Subject: *.*.y",
                ];
                publisher.publish_with_headers("s.0.x", &condition, "");
            }
            publisher.flush();
            publisher.publish("s.0.x", "");
            publisher.flush();
            sent += 51;
            stalls(&broker) > before
        });
        assert_eq!(stored(&mut owner), sent);
    }
}

#[test]
fn a_backlog_pauses_mqtt_publishers() {
    let listeners = "server_name: n\n mqtt { listen: {mqtt} }";
    let broker = Broker::sharded(&(config("max_buffered_size: 1", "enabled") + listeners));
    let options = mqtt::Options { login: Some(("a", "p")), ..mqtt::Options::new("device") };
    let mut device = mqtt::Client::connect(&broker, &options);
    let before = stalls(&broker);
    let mut sent = 0;
    // A backlog on another shard may have drained before the publisher's shard learns of it.
    eventually("the publisher is paused", || {
        // Retained messages of QoS 0 are stored without an acknowledgement that would pace them.
        for number in sent..sent + 20 {
            device.send(&mqtt::packet(0x31, format!("\0\x08{number:08}x").as_bytes()));
        }
        sent += 20;
        device.expect_nothing();
        stalls(&broker) > before
    });
    let mut client = broker.login("a", "p");
    eventually("all messages are stored", || {
        client.js_ok("STREAM.INFO.$MQTT_rmsgs", "")["state"]["messages"] == sent
    });
}

#[test]
fn a_full_queue_rejects_no_message_from_a_route() {
    let cluster = Cluster::new(3, &config("max_buffered_msgs: 2", "enabled"));
    let mut clients: Vec<_> = cluster.nodes.iter().map(|node| node.login("a", "p")).collect();
    eventually("a leader", || {
        let response = clients[0].request("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#);
        !response.is_no_responders() && response.json()["error"].is_null()
    });
    ringmesh_test_support::client::await_interest_all(&mut clients);
    for (number, client) in clients.iter_mut().enumerate() {
        client.subscribe(&format!("ack.{number}"));
        client.flush();
        client.send(format!("PUB S ack.{number} 0\r\n\r\n").repeat(200));
        for response in client.messages(200) {
            assert!(response.json()["error"].is_null(), "{}", response.text());
        }
    }
    assert_eq!(stored(&mut clients[0]), 600);
}

/// The stream is on one server, in the publishers' account or in one that imports their messages.
#[test]
#[ignore = "slow"]
fn a_backlog_slows_publishers_behind_a_route_or_an_import_and_loses_nothing() {
    const BURST: u64 = 2_000;
    let config = "jetstream { store_dir: {dir}, max_buffered_msgs: 8 }
        accounts {
          A { jetstream: enabled, users: [{user: a, password: p}]
              imports: [{ stream { account: B, subject: S } }] }
          B { users: [{user: b, password: p}], exports: [{ stream: S }] }
        }";
    let cluster = Cluster::new(3, config);
    let mut owner = cluster.nodes[0].login("a", "p");
    create(&mut owner, json!({}));
    let mut sent = 0;
    for (node, user) in cluster.nodes.iter().flat_map(|node| [(node, "a"), (node, "b")]) {
        let mut publisher = node.login(user, "p");
        eventually("the stream's interest", || {
            publisher.publish("S", "probe");
            publisher.flush();
            stored(&mut owner) > sent
        });
        owner.js_ok("STREAM.PURGE.S", "");
        let before = stalls(node);
        let mut bursts = 0;
        eventually("the publisher is paused", || {
            publisher.send(encode_pub("S", "", &[b'x'; 500]).repeat(BURST.try_into().unwrap()));
            publisher.flush();
            bursts += 1;
            stalls(node) > before
        });
        // A late probe may be among them.
        eventually("all messages are stored", || stored(&mut owner) >= bursts * BURST);
        sent = stored(&mut owner);
    }
    assert!(cluster.nodes.iter().all(|node| !node.log().contains("rejecting")));
}

#[test]
fn streams_are_suspended_while_their_account_has_no_jetstream() {
    let mut broker = Broker::sharded(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    create(&mut client, json!({"allow_direct": true}));
    assert_eq!(client.request("S", "kept").json()["seq"], 1);
    broker.reload(&config("", "disabled"));
    for _ in 0..2 {
        let mut client = broker.login("a", "p");
        eventually("the reload", || client.js("INFO", "")["error"]["err_code"] == 10039);
        // The stream's shard applies the reload independently.
        eventually("the suspension", || client.has_no_responders("$JS.API.DIRECT.GET.S"));
        assert!(client.request("S", "refused").is_no_responders());
        broker.restart();
    }
    broker.reload(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    eventually("the reload", || client.js("INFO", "")["error"].is_null());
    client.store("S", 2, "resumed");
}

#[test]
fn a_removed_account_loses_jetstream() {
    let both = config("", "enabled");
    let broker = Broker::sharded(&both);
    create(&mut broker.login("a", "p"), json!({}));
    let only_b: Vec<_> = both.lines().filter(|line| !line.contains("user: a")).collect();
    broker.reload(&only_b.join("\n"));
    eventually("one account has JetStream", || broker.monitor("/jsz")["accounts"] == 1);
}

#[test]
fn no_consumer_option_lifts_a_limit() {
    let limits = "{max_consumers: 1, max_ack_pending: 10}";
    let broker = Broker::sharded(&config("limits { max_request_batch: 5 }", limits));
    let mut client = broker.login("a", "p");
    create(&mut client, json!({"consumer_limits": {"inactive_threshold": 600_000_000_000_u64}}));
    let mut add = |config: Value| {
        client.js("CONSUMER.CREATE.S", json!({"stream_name": "S", "config": config}))
    };
    let unlimited = add(json!({"ack_policy": "explicit", "max_ack_pending": -1, "max_batch": -1}));
    assert_eq!(unlimited["config"]["max_ack_pending"], 10);
    assert_eq!(unlimited["config"]["max_batch"], 5);
    assert_eq!(add(json!({"sourcing": true}))["error"]["err_code"], 10026);
    assert_eq!(add(json!({"direct": true, "deliver_subject": "d"}))["error"]["err_code"], 10026);
    let like_a_mirror = json!({
        "direct": true, "deliver_subject": "d", "flow_control": true, "idle_heartbeat": 1_000_000_000
    });
    assert_eq!(add(like_a_mirror)["error"]["err_code"], 10026);
    client.request("S", "mirrored");
    client.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": {"name": "S"}}));
    eventually("a real mirror works", || client.js("STREAM.INFO.M", "")["state"]["messages"] == 1);
}

#[test]
fn open_batches_of_one_account_leave_capacity_for_another() {
    let broker = Broker::sharded(&config("", "enabled"));
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    let atomic = |name: &str| json!({"name": name, "allow_atomic": true, "storage": "memory"});
    create(&mut b, atomic("S"));
    for name in (0..20).map(|number| format!("S{number}")) {
        a.js_ok(&format!("STREAM.CREATE.{name}"), atomic(&name));
        for id in (0..50).map(|id| format!("Nats-Batch-Id: {id}")) {
            a.publish_with_headers(&name, &[&id, "Nats-Batch-Sequence: 1"], "");
        }
    }
    a.js_ok("INFO", "");
    let batch = ["Nats-Batch-Id: x", "Nats-Batch-Sequence: 1", "Nats-Batch-Commit: 1"];
    assert_eq!(b.request_with_headers("S", &batch, "").json()["seq"], 1);
}

#[test]
#[ignore = "slow"]
fn long_message_ids_are_deduplicated_without_being_retained() {
    let broker = Broker::sharded(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    create(&mut client, json!({"storage": "memory", "max_msgs": 1}));
    let (before, prefix) = (broker.rss(), "x".repeat(60_000));
    let mut publish = |id: usize| {
        client.request_with_headers("S", &[&format!("Nats-Msg-Id: {prefix}{id}")], "").json()
    };
    (1..=600).for_each(|id| assert_eq!(publish(id)["seq"], id));
    assert_eq!(publish(7)["seq"], 7);
    assert!(broker.rss() < before + (24 << 20));
}

#[test]
fn sources_that_share_a_deliver_subject_do_not_multiply_a_message() {
    let broker = Broker::sharded(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    client.subscribe("far.>");
    let consumer = json!({"name": "C", "deliver_subject": "shared"});
    let source =
        |n| json!({"name": format!("O{n}"), "external": {"api": "far"}, "consumer": consumer});
    create(&mut client, json!({"sources": (0..500).map(source).collect::<Vec<_>>()}));
    client.message();
    client.publish("shared", vec![0; 1_000_000]);
    assert_eq!(stored(&mut client), 0);
    assert!(broker.peak_rss() < 250 << 20, "{} bytes", broker.peak_rss());
}

#[test]
fn headers_that_the_server_adds_count_towards_the_limit() {
    let broker = Broker::sharded(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    create(&mut client, json!({"subjects": ["s.*"], "allow_msg_schedules": true}));
    let schedule = "Nats-Schedule: @every 1h\r\nNats-Schedule-Target: s.t\r\nPadding: ";
    let padding = "x".repeat(65_535 - "NATS/1.0\r\n\r\n\r\n".len() - schedule.len());
    let response = client.request_with_headers("s.a", &[&format!("{schedule}{padding}")], "");
    assert_eq!(response.json()["error"]["err_code"], 10097);
}
