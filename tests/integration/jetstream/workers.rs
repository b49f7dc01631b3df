//! Ordering by key, dead letters and redrive: across shards, servers, crashes and imports.

use ringmesh_test_support::client::{Message, await_interest, new_inbox};
use ringmesh_test_support::{Broker, Client, Cluster, Listener, credentials, eventually, http};
use serde_json::{Value, json};

const CONFIG: &str = "jetstream { store_dir: {dir} }";
const HOUR: u64 = 3_600_000_000_000;

/// The dead letters of `DEAD` go to `S`, and all others to `DEAD`.
fn add_stream(client: &mut Client, name: &str, mut config: Value) {
    let prefix = if name == "DEAD" { "s" } else { "dead" };
    config["metadata"] = json!({"ringmesh.dead_letter_prefix": prefix});
    config["name"] = json!(name);
    config["subjects"] = json!([format!("{}.>", name.to_lowercase())]);
    client.js_ok(&format!("STREAM.CREATE.{name}"), config);
}

/// The request for the consumer `C` of the stream `S`, with both options.
fn consumer() -> Value {
    let metadata = json!({"ringmesh.order_by": "subject", "ringmesh.dead_letter": "true"});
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
fn a_dead_letter_waits_for_its_stream_across_a_crash_and_is_reported() {
    let mut broker = Broker::sharded(CONFIG);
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
    let row = |topic: &str| {
        broker.monitor(&format!("/ui/data?topic={topic}"))["servers"][0]["data"]["rows"][0].take()
    };
    eventually("the dashboard knows", || {
        row("streams")["faults"]["blocked_letters"] == json!({"count": 1, "consumer": "C"})
            && row("consumers")["blocked"] == 1
    });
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
    let broker = Broker::sharded(&format!(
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

/// A work queue `S` whose consumer `C` has one message in progress at most.
fn narrow_queue(client: &mut Client) {
    add_stream(client, "S", json!({"retention": "workqueue"}));
    let mut request = consumer();
    request["config"]["max_ack_pending"] = json!(1);
    client.js_ok("CONSUMER.CREATE.S.C", request);
}

fn terminate_next(client: &mut Client) {
    let message = fetch(client, "$JS.API", 1).remove(0);
    ack(client, &message, "+TERM");
}

#[test]
fn a_dead_letter_that_is_too_large_blocks_no_other_and_is_reported() {
    let broker = Broker::sharded(CONFIG);
    let mut client = broker.client();
    add_stream(&mut client, "DEAD", json!({"max_msg_size": 100_000}));
    narrow_queue(&mut client);
    client.store("s.a", 1, &"x".repeat(100_000));
    client.request_with_headers("s.a", &[&format!("A: {}", "x".repeat(65_500))], "");
    client.store(&format!("s{}", ".a".repeat(511)), 3, "");
    client.store("s.a", 4, "small");
    (0..4).for_each(|_| terminate_next(&mut client));
    eventually("the small copy", || state(&mut client, "S")["messages"] == 3);
    assert_eq!(state(&mut client, "DEAD")["messages"], 1);
    broker.await_log("leaves the message in its stream for a redrive: message 1: message size");
    let page = http::text(broker.dial(Listener::Monitor), "/metrics").unwrap();
    let series = r#"letters_oversized_total{account="$G",stream_name="S",consumer_name="C"} 3"#;
    assert!(String::from_utf8(page).unwrap().contains(series));
}

/// What a forger sends to confirm a dead letter.
const PUB_ACK: &str = r#"{"stream":"DEAD","seq":1}"#;

#[test]
fn only_a_stream_confirms_a_dead_letter() {
    let cluster = Cluster::new(3, CONFIG);
    let mut client = cluster.client(0);
    narrow_queue(&mut client);
    add_stream(&mut client, "OTHER", json!({}));
    let mut forgers = cluster.clients();
    let sids: Vec<_> = forgers.iter_mut().map(|forger| forger.subscribe("dead.>")).collect();
    forgers.iter_mut().for_each(Client::flush);
    client.store("s.a", 1, "job");
    terminate_next(&mut client);
    for (forger, sid) in forgers.iter_mut().zip(sids) {
        let reply = forger.message_of(sid).reply.unwrap();
        forger.publish(&reply, PUB_ACK);
        forger.publish_with_reply("other.a", &reply, "");
        assert_eq!(forger.errors().len(), 2);
    }
    let republish = json!({"src": "relay.>", "dest": "$JS.DEAD.>"});
    let relay = json!({"name": "RELAY", "subjects": ["relay.>"], "republish": republish});
    client.js_ok("STREAM.CREATE.RELAY", relay);
    let reply = forgers[0].message().reply.unwrap();
    client.store(&reply.replace("$JS.DEAD", "relay"), 1, PUB_ACK);
    add_stream(&mut client, "DEAD", json!({}));
    eventually("the copy", || state(&mut client, "DEAD")["messages"] == 1);
    eventually("its PubAck", || state(&mut client, "S")["messages"] == 0);
}

#[test]
fn dead_letters_cross_a_leaf_node_connection_in_both_directions() {
    let config = |domain: &str| format!("jetstream {{ store_dir: {{dir}}, domain: {domain} }}\n");
    for is_to_hub in [true, false] {
        let hub = Broker::new(&(config("hub") + "leafnodes { listen: {leaf} }"));
        let url = format!("nats://{}", hub.address(Listener::Leaf));
        let remotes = format!("leafnodes {{ remotes: [{{ url: {url:?} }}] }}");
        let leaf = Broker::new(&(config("edge") + &remotes));
        let (source, target) = if is_to_hub { (&leaf, &hub) } else { (&hub, &leaf) };
        let (mut source, mut target) = (source.client(), target.client());
        add_stream(&mut target, "DEAD", json!({}));
        narrow_queue(&mut source);
        await_interest(&mut source, &mut target);
        // The second job is delivered only once the copy of the first is confirmed.
        for seq in [1, 2] {
            source.store("s.a", seq, "job");
            terminate_next(&mut source);
        }
        eventually("the confirmations", || state(&mut source, "S")["messages"] == 0);
        assert_eq!(state(&mut target, "DEAD")["messages"], 2);
    }
}

/// With this field of CONNECT, a leaf node claims to run Ringmesh.
const RINGMESH: &str = r#","ringmesh":true"#;

/// A hub with the unrestricted user `app`, and the user `edge` with `permissions`.
fn hub(permissions: &str) -> Broker {
    Broker::new(&format!(
        "{CONFIG}
        leafnodes {{ listen: {{leaf}} }}
        accounts {{ A {{ jetstream: enabled, users: [
          {{ user: app, password: p }}
          {{ user: edge, password: p, permissions: {permissions} }}
        ] }} }}"
    ))
}

#[test]
fn a_leaf_node_confirms_a_dead_letter_only_if_it_is_trusted_to() {
    for (permissions, claim, is_trusted) in [
        ("{}", "", false),
        (r#"{ publish { deny: "$JS.ACK.>" } }"#, RINGMESH, false),
        ("{}", RINGMESH, true),
        (r#"{ publish { allow: [">", "$JS.DEAD.>"] } }"#, "", true),
    ] {
        let broker = hub(permissions);
        let mut client = broker.login("app", "p");
        narrow_queue(&mut client);
        add_stream(&mut client, "OTHER", json!({}));
        let observer = client.subscribe("dead.>");
        client.store("s.a", 1, "job");
        terminate_next(&mut client);
        let reply = client.message_of(observer).reply.unwrap();
        let mut leaf = broker.leaf(&(credentials("edge", "p") + claim));
        // Another stream's PubAck would confirm the copy as well as a forged one.
        leaf.publish_with_reply("other.a", &reply, "");
        leaf.publish(&reply, PUB_ACK);
        leaf.flush();
        let left = [state(&mut client, "OTHER"), state(&mut client, "S")];
        let left = left.map(|state| state["messages"].clone());
        assert_eq!(left, if is_trusted { [1, 0] } else { [0, 1] }, "{permissions} {claim}");
    }
}

#[test]
fn the_right_to_respond_is_no_right_to_confirm_a_dead_letter() {
    let broker = hub("{ allow_responses: true }");
    let mut client = broker.login("app", "p");
    narrow_queue(&mut client);
    let mut leaf = broker.leaf(&(credentials("edge", "p") + RINGMESH));
    leaf.subscribe("dead.>");
    leaf.flush();
    client.store("s.a", 1, "job");
    terminate_next(&mut client);
    let reply = leaf.message().reply.unwrap();
    leaf.publish(&reply, PUB_ACK);
    leaf.flush();
    assert_eq!(state(&mut client, "S")["messages"], 1);
    broker.await_log("dead letters cross only to and from unrestricted Ringmesh leaf nodes");
}

#[test]
fn a_cycle_ends_after_eight_hops_whatever_the_publisher_claims() {
    let cluster = Cluster::new(3, CONFIG);
    let mut client = cluster.client(0);
    for stream in ["S", "DEAD"] {
        add_stream(&mut client, stream, json!({"retention": "workqueue"}));
        let mut request = consumer();
        request["stream_name"] = json!(stream);
        client.js_ok(&format!("CONSUMER.CREATE.{stream}.C"), request);
    }
    client.request_with_headers("s.a", &["Ringmesh-Dead-Hops: 8"], "job");
    for (hops, stream) in (0..=8).zip(["S", "DEAD"].into_iter().cycle()) {
        let message = client.request(&format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.C"), "1");
        assert_eq!(message.header("Ringmesh-Dead-Hops").unwrap_or("0"), hops.to_string());
        ack(&mut client, &message, "+TERM");
    }
    eventually("the end", || state(&mut client, "S")["messages"] == 0);
    assert_eq!(state(&mut client, "DEAD")["last_seq"], 4);
}
