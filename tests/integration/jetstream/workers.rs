//! Ordering by key, dead letters and redrive: across shards, crashes, leader changes and imports.

use serde_json::{Value, json};
use support::client::{Message, new_inbox};
use support::{Broker, Client, Cluster, Listener, eventually, http};

const CONFIG: &str = "jetstream { store_dir: {dir} }";
const HOUR: u64 = 3_600_000_000_000;

fn add_stream(client: &mut Client, name: &str, mut config: Value) {
    config["name"] = json!(name);
    config["subjects"] = json!([format!("{}.>", name.to_lowercase())]);
    client.js_ok(&format!("STREAM.CREATE.{name}"), config);
}

/// The request for the consumer `C` of the stream `S`, with both options.
fn consumer() -> Value {
    let metadata = json!({"ringmesh.order_by": "subject", "ringmesh.dead_letter": "dead"});
    let config = json!({"durable_name": "C", "ack_policy": "explicit", "ack_wait": HOUR, "metadata": metadata});
    json!({"stream_name": "S", "config": config})
}

/// Pulls `count` messages that are about to become available, through the API prefix `api`.
fn fetch(client: &mut Client, api: &str, count: usize) -> Vec<Message> {
    let inbox = new_inbox();
    let sid = client.subscribe(&inbox);
    let mut messages = Vec::new();
    eventually("deliveries", || {
        let body = json!({"batch": count - messages.len(), "no_wait": true}).to_string();
        client.publish_with_reply(&format!("{api}.CONSUMER.MSG.NEXT.S.C"), &inbox, body);
        while messages.len() < count {
            let message = client.message_of(sid);
            if message.status().is_some() {
                return false;
            }
            messages.push(message);
        }
        true
    });
    client.unsubscribe(sid);
    messages
}

fn texts(messages: &[Message]) -> Vec<String> {
    messages.iter().map(Message::text).collect()
}

fn ack(client: &mut Client, message: &Message, body: &str) {
    client.request_idempotent(message.reply.as_ref().unwrap(), &[], body);
}

fn state(client: &mut Client, stream: &str) -> Value {
    client.js_ok(&format!("STREAM.INFO.{stream}"), "")["state"].take()
}

#[test]
fn a_failover_keeps_the_order_and_stores_each_dead_letter_once() {
    const KEYS: u64 = 40;
    let mut cluster = Cluster::new(3, CONFIG);
    let mut client = cluster.client(0);
    add_stream(&mut client, "S", json!({"retention": "workqueue", "num_replicas": 3}));
    add_stream(&mut client, "DEAD", json!({"num_replicas": 3}));
    client.js_ok("CONSUMER.CREATE.S.C", consumer());
    for seq in 1..=3 * KEYS {
        client.store(&format!("s.{}", seq % KEYS), seq, &seq.to_string());
    }
    let name = client.js_ok("STREAM.INFO.S", "")["cluster"]["leader"].take();
    let leader = (0..3).find(|node| cluster.varz(*node)["server_name"] == name).unwrap();
    let mut client = cluster.client((leader + 1) % 3);
    client.expect_elections();
    for message in fetch(&mut client, "$JS.API", 40) {
        ack(&mut client, &message, "+TERM");
    }
    cluster.kill(leader);
    eventually("the copies", || state(&mut client, "S")["messages"] == 2 * KEYS);
    assert_eq!(state(&mut client, "DEAD")["last_seq"], KEYS);
    let seconds: Vec<_> = (KEYS + 1..=2 * KEYS).map(|seq| seq.to_string()).collect();
    assert_eq!(texts(&fetch(&mut client, "$JS.API", 40)), seconds);
    let next = client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", r#"{"no_wait":true}"#);
    assert_eq!(next.status(), Some(404));
}

#[test]
fn a_dead_letter_waits_for_its_stream_across_a_crash_and_is_reported() {
    let mut broker = Broker::new(CONFIG);
    let has_metric = |broker: &Broker, name: &str, value: u64| {
        let labels = r#"{account="$G",stream_name="S",consumer_name="C"}"#;
        let page = http::text(broker.dial(Listener::Monitor), "/metrics").unwrap();
        let line = format!("\nringmesh_dead_letters_{name}{labels} {value}\n");
        String::from_utf8(page).unwrap().contains(&line)
    };
    let mut client = broker.client();
    add_stream(&mut client, "S", json!({"retention": "interest"}));
    client.js_ok("CONSUMER.CREATE.S.C", consumer());
    client.store("s.a", 1, "first");
    client.store("s.a", 2, "second");
    let first = fetch(&mut client, "$JS.API", 1).remove(0);
    ack(&mut client, &first, "+TERM");
    broker.await_log("'$G > S > C' cannot store a dead letter under 'dead.>'");
    assert!(has_metric(&broker, "blocked", 1));
    broker.kill();
    broker.restart();
    let mut client = broker.client();
    assert_eq!(state(&mut client, "S")["messages"], 2);
    add_stream(&mut client, "DEAD", json!({}));
    assert_eq!(texts(&fetch(&mut client, "$JS.API", 1)), ["second"]);
    assert_eq!(
        [&state(&mut client, "S")["messages"], &state(&mut client, "DEAD")["messages"]],
        [1, 1]
    );
    assert!(has_metric(&broker, "blocked", 0) && has_metric(&broker, "total", 1));
}

#[test]
fn an_importer_works_in_order_and_its_dead_letters_stay_with_the_exporter() {
    let broker = Broker::new(&format!(
        r#"{CONFIG}
        accounts {{
          A {{ jetstream: enabled, users: [ {{ user: a, password: p }} ], imports: [
            {{ service: {{ account: B, subject: "$JS.API.CONSUMER.>" }}, to: "b.CONSUMER.>" }}
            {{ service: {{ account: B, subject: "$JS.ACK.S.>" }} }}
          ] }}
          B {{ jetstream: enabled, users: [ {{ user: b, password: p }} ], exports: [
            {{ service: "$JS.API.CONSUMER.>", response_type: stream }}
            {{ service: "$JS.ACK.S.>" }}
          ] }}
        }}"#
    ));
    let mut importer = broker.login("a", "p");
    let mut exporter = broker.login("b", "p");
    add_stream(&mut exporter, "S", json!({}));
    add_stream(&mut exporter, "DEAD", json!({}));
    add_stream(&mut importer, "DEAD", json!({}));
    for (seq, subject) in (1..).zip(["s.a", "s.a", "s.b"]) {
        exporter.store(subject, seq, &seq.to_string());
    }
    let info = importer.request("b.CONSUMER.CREATE.S.C", &consumer().to_string()).json();
    assert_eq!(info["config"]["metadata"]["_nats.ringmesh"], "dead_letter,order_by");
    let heads = fetch(&mut importer, "b", 2);
    assert_eq!(texts(&heads), ["1", "3"]);
    ack(&mut importer, &heads[0], "+TERM");
    let second = fetch(&mut importer, "b", 1).remove(0);
    assert_eq!(second.text(), "2");
    assert_eq!(state(&mut exporter, "DEAD")["messages"], 1);
    assert_eq!(state(&mut importer, "DEAD")["messages"], 0);
    let redrive = |client: &mut Client| {
        client.request("b.CONSUMER.REDRIVE.S.C", r#"{"seqs":[1]}"#).json()["redriven"].take()
    };
    assert_eq!(redrive(&mut importer), 0, "the key is busy");
    ack(&mut importer, &second, "+ACK");
    assert_eq!(redrive(&mut importer), 1);
    assert_eq!(texts(&fetch(&mut importer, "b", 1)), ["1"]);
}
