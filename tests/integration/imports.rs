//! Imports in combination with JetStream, leaf nodes, clusters and reloads.

use ringmesh_test_support::client::{Event, new_inbox};
use ringmesh_test_support::{
    Broker, Client, Cluster, Kind, await_interest, credentials, eventually,
};
use ringmesh_test_support::{on_each_kind, poll};
use serde_json::{Value, json};

on_each_kind! {
    a_stream_stores_what_its_account_imports
    a_republished_message_passes_a_service_import
    a_pull_through_an_import_ends_with_its_subscription
    a_pull_in_an_acknowledgement_ends_with_its_subscription
    jetstream_features_pass_a_service_import
    an_import_on_the_hub_connects_two_accounts_of_one_leaf_node
}

const PULL: &str = "$JS.API.CONSUMER.MSG.NEXT.S.C";

/// Account `A` exports everything, and `B` has these imports.
fn config(imports: &Value) -> String {
    let exports = json!([{"stream": ">"}, {"service": ">", "response": "stream"}]);
    format!(
        "jetstream {{ store_dir: {{dir}}, domain: hub }}
        accounts {{
            A {{ jetstream: enabled, users: [{{ user: a, password: p }}], exports: {exports} }}
            B {{ jetstream: enabled, users: [{{ user: b, password: p }}], imports: {imports} }}
        }}"
    )
}

fn with_leaf_port(imports: &Value) -> String {
    config(imports) + "\nleafnodes { listen: {leaf} }"
}

fn stream_import(subject: &str) -> Value {
    json!({"stream": {"account": "A", "subject": subject}, "prefix": "in"})
}

fn service_import(subject: &str) -> Value {
    json!({"service": {"account": "A", "subject": subject}})
}

/// Repeats an idempotent API request until a leader has executed it.
#[track_caller]
fn api(client: &mut Client, endpoint: &str, body: &Value) -> Value {
    let response = poll(|| {
        let response = client.request(&format!("$JS.API.{endpoint}"), &body.to_string());
        let response = (!response.is_no_responders()).then(|| response.json());
        response.filter(|reply| reply["error"]["code"] != 503)
    });
    let response = response.expect("a response");
    assert!(response.get("error").is_none(), "{endpoint}: {response}");
    response
}

fn create_stream(client: &mut Client, name: &str, subject: &str, options: &Value) {
    let mut config = json!({"name": name, "subjects": [subject], "storage": "memory"});
    ringmesh_test_support::jwt::merge(&mut config, options);
    api(client, &format!("STREAM.CREATE.{name}"), &config);
}

#[track_caller]
fn await_stored(client: &mut Client, stream: &str, count: u64) {
    eventually(&format!("{count} messages in {stream}"), || {
        api(client, &format!("STREAM.INFO.{stream}"), &json!({}))["state"]["messages"] == count
    });
}

fn create_consumer(client: &mut Client) {
    create_stream(client, "S", "s", &json!({}));
    let config = json!({"durable_name": "C", "ack_policy": "none"});
    api(client, "CONSUMER.CREATE.S.C", &json!({"stream_name": "S", "config": config}));
}

#[track_caller]
fn await_waiting(client: &mut Client, count: u64) {
    eventually(&format!("{count} waiting pulls"), || {
        api(client, "CONSUMER.INFO.S.C", &json!({}))["num_waiting"] == count
    });
}

fn a_stream_stores_what_its_account_imports(kind: Kind) {
    let subjects = ["news.*", "again.*", "$JS.EVENT.ADVISORY.STREAM.CREATED.*"];
    let broker = Broker::with_config(kind, &config(&json!(subjects.map(stream_import))));
    let mut b = broker.login("b", "p");
    create_stream(&mut b, "IN", "in.>", &json!({}));
    // Consecutive clients are on different shards.
    let mut publishers = [(); 2].map(|()| broker.login("a", "p"));
    let republish = json!({"republish": {"src": "s.*", "dest": "again.$1"}});
    create_stream(&mut publishers[0], "S", "s.*", &republish);
    for a in &mut publishers {
        (0..3).for_each(|_| a.publish("news.1", "x"));
        a.request("s.1", "y");
    }
    await_stored(&mut b, "IN", 9);
    let last = b.js_ok("STREAM.MSG.GET.IN", json!({"last_by_subj": "in.again.1"}));
    assert_eq!(last["message"]["data"], "eQ==");
}

fn a_republished_message_passes_a_service_import(kind: Kind) {
    let broker = Broker::with_config(kind, &config(&json!([service_import("audit.>")])));
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    create_stream(&mut a, "AUDIT", "audit.>", &json!({}));
    create_stream(&mut b, "S", "s.>", &json!({"republish": {"src": "s.>", "dest": "audit.>"}}));
    (1..=3).for_each(|seq| b.store("s.order", seq, "x"));
    await_stored(&mut a, "AUDIT", 3);
}

#[test]
fn a_republished_message_reaches_no_more_than_the_imported_subjects() {
    let mut purge = service_import("$JS.API.STREAM.PURGE.AUDIT");
    purge["to"] = "$KV.audit.purge".into();
    let broker = Broker::new(&config(&json!([purge, service_import("$KV.audit.b")])));
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    create_stream(&mut a, "AUDIT", "$KV.audit.>", &json!({"allow_rollup_hdrs": true}));
    a.store("$KV.audit.a", 1, "kept");
    let republish = json!({"src": "s.>", "dest": "$KV.audit.>"});
    create_stream(&mut b, "S", "s.>", &json!({"republish": republish, "allow_rollup_hdrs": true}));
    b.store("s.purge", 1, "");
    broker.await_log("Refused \"$KV.audit.purge\" from a stream of \"B\"");
    b.publish_with_headers("s.b", &["Nats-Rollup: all"], "");
    b.store("s.b", 3, "");
    broker.await_log("Refused \"$KV.audit.b\" from a stream of \"B\"");
    await_stored(&mut a, "AUDIT", 2);
    a.js_ok("STREAM.MSG.GET.AUDIT", json!({"seq": 1}));
}

#[test]
fn a_stream_follows_the_imports_through_reloads_and_restarts() {
    let mut broker = Broker::sharded(&config(&json!([])));
    create_stream(&mut broker.login("b", "p"), "IN", "in.>", &json!({"storage": "file"}));
    let publish = |broker: &Broker, subject: &str, stored: u64| {
        let mut a = broker.login("a", "p");
        // Retried only while the stream's interest has not reached this client's shard.
        eventually("interest", || !a.has_no_responders(subject));
        await_stored(&mut broker.login("b", "p"), "IN", stored);
    };
    broker.reload(&config(&json!([stream_import("one")])));
    publish(&broker, "one", 1);
    broker.reload(&config(&json!([stream_import("two")])));
    publish(&broker, "two", 2);
    assert!(broker.login("a", "p").request("one", "").is_no_responders());
    broker.stop();
    broker.restart();
    publish(&broker, "two", 3);
}

#[test]
fn imported_messages_and_the_end_of_a_pull_cross_routes() {
    let imports = json!([stream_import("news.*"), service_import(PULL)]);
    let cluster = Cluster::new(2, &config(&imports).replace(", domain: hub", ""));
    let login = |user| [0, 1].map(|node| cluster.nodes[node].login(user, "p"));
    // One of each pair is not on the leader.
    let (mut publishers, mut pullers) = (login("a"), login("b"));
    create_stream(&mut pullers[0], "IN", "in.>", &json!({}));
    create_consumer(&mut publishers[0]);
    eventually("messages from both servers", || {
        for (node, a) in publishers.iter_mut().enumerate() {
            a.publish(&format!("news.{node}"), "");
        }
        api(&mut pullers[0], "STREAM.INFO.IN", &json!({}))["state"]["num_subjects"] == 2
    });
    let inboxes = [new_inbox(), new_inbox()];
    for (b, inbox) in pullers.iter_mut().zip(&inboxes) {
        b.subscribe(inbox);
        eventually("a message through the import", || {
            publishers[0].publish("s", "job");
            b.publish_with_reply(PULL, inbox, "1000000");
            b.flush();
            b.take_all().iter().any(|message| message.text() == "job")
        });
    }
    drop(pullers);
    await_waiting(&mut publishers[0], 0);
}

fn a_pull_through_an_import_ends_with_its_subscription(kind: Kind) {
    let broker = Broker::with_config(kind, &config(&json!([service_import(PULL)])));
    let mut a = broker.login("a", "p");
    create_consumer(&mut a);
    for filter in ["inbox.1", "inbox.*"] {
        let mut b = broker.login("b", "p");
        let sid = b.subscribe(filter);
        b.publish_with_reply(PULL, "inbox.1", "5");
        a.request("s", "first");
        assert_eq!(b.message().text(), "first");
        b.unsubscribe(sid);
        b.flush();
        // Without acknowledgements, a delivery to the abandoned pull would be lost.
        a.request("s", "second");
        assert_eq!(a.request(PULL, "1").text(), "second");
    }
}

fn a_pull_in_an_acknowledgement_ends_with_its_subscription(kind: Kind) {
    let imports = json!([PULL, "$JS.ACK.>"].map(service_import));
    let broker = Broker::with_config(kind, &config(&imports));
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    create_stream(&mut a, "S", "s", &json!({}));
    let config = json!({"durable_name": "C", "ack_policy": "explicit"});
    api(&mut a, "CONSUMER.CREATE.S.C", &json!({"stream_name": "S", "config": config}));
    let sid = b.subscribe("inbox");
    b.publish_with_reply(PULL, "inbox", "1");
    for _ in 0..3 {
        a.request("s", "job");
        let ack = b.message().reply.unwrap();
        b.publish_with_reply(&ack, "inbox", "+NXT");
    }
    await_waiting(&mut a, 1);
    b.unsubscribe(sid);
    b.flush();
    await_waiting(&mut a, 0);
}

#[test]
fn repeated_pulls_share_a_reply_subject_and_survive_empty_messages() {
    let broker = Broker::sharded(&config(&json!([service_import(PULL)])));
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    create_consumer(&mut a);
    let requests = a.subscribe(PULL);
    a.flush();
    b.subscribe("inbox");
    (0..2).for_each(|_| b.publish_with_reply(PULL, "inbox", "2"));
    assert_eq!(a.message_of(requests).reply, a.message_of(requests).reply);
    for payload in ["", "second", "", "fourth"] {
        a.request("s", payload);
        assert_eq!(b.message().text(), payload);
    }
}

#[test]
fn a_pull_through_an_import_ends_when_its_responses_time_out() {
    let config = config(&json!([service_import(PULL)]));
    let broker = Broker::sharded(&config.replace(r#""response":"stream""#, r#""threshold":"1ms""#));
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    create_consumer(&mut a);
    let requests = a.subscribe(PULL);
    a.flush();
    b.subscribe("inbox");
    b.publish_with_reply(PULL, "inbox", "5");
    a.message_of(requests);
    b.flush();
    await_waiting(&mut a, 0);
}

fn jetstream_features_pass_a_service_import(kind: Kind) {
    let advisories =
        json!({"service": {"account": "A", "subject": "audit.>"}, "to": "$JS.EVENT.ADVISORY.>"});
    let imports = json!([service_import(PULL), service_import("s"), advisories]);
    let broker = Broker::with_config(kind, &config(&imports));
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    create_consumer(&mut a);
    let update =
        json!({"name": "S", "subjects": ["s"], "storage": "memory", "allow_batched": true});
    a.js_ok("STREAM.UPDATE.S", update);

    b.subscribe("inbox.>");
    b.publish_with_reply("s", "inbox.id.10.fail.1.2.$FI", "batched");
    let ack = b.message().json();
    assert_eq!((&ack["batch"], &ack["count"]), (&json!("id"), &json!(1)), "{ack}");

    b.publish_with_reply("$JS.hub.API.CONSUMER.MSG.NEXT.S.C", "inbox.pull", "1");
    while b.message().text() != "batched" {}

    a.subscribe("audit.STREAM.CREATED.*");
    a.flush();
    create_stream(&mut b, "OWN", "own", &json!({}));
    assert_eq!(a.message().json()["stream"], "OWN");
}

/// The control lines of the messages that a leaf node gets before one on `in.end`.
fn lines_until_end(leaf: &mut Client) -> Vec<String> {
    let text = leaf.read_until("LMSG in.end 0\r\n\r\n");
    let lines = text.lines().filter(|line| line.starts_with("LMSG") && !line.contains("in.end"));
    lines.map(str::to_owned).collect()
}

#[test]
fn a_leaf_node_gets_an_imported_message_once() {
    let broker = Broker::sharded(&with_leaf_port(&json!([stream_import(">")])));
    let mut leaf = broker.leaf(&credentials("b", "p"));
    let mut publishers = [(); 2].map(|()| broker.login("a", "p"));
    let mut check = |changes: &str, expected: &[&str]| {
        leaf.send_lines(changes);
        leaf.flush();
        for a in &mut publishers {
            a.publish("news.1", "x");
            a.publish("end", "");
            assert_eq!(lines_until_end(&mut leaf), expected, "{changes}");
        }
    };
    check("LS+ in.end\nLS+ in.news.*\nLS+ in.*.1", &["LMSG in.news.1 1"]);
    check("LS+ in.news.1 q 2", &["LMSG in.news.1 | q 1"]);
    check("LS- in.news.*\nLS- in.*.1\nLS+ in.news.1 q 1", &["LMSG in.news.1 | q 1"]);
    check("LS- in.news.1 q", &[]);
    drop(leaf);
    eventually("the interest ends", || publishers[0].has_no_responders("end"));
}

#[test]
fn imported_messages_reach_leaf_nodes_across_routes_and_reloads() {
    let mut cluster = Cluster::new(2, &with_leaf_port(&json!([])));
    let mut leaf = cluster.nodes[0].leaf(&credentials("b", "p"));
    leaf.queue_subscribe("in.news", "q");
    leaf.flush();
    cluster.reload(0, |node| node.top = with_leaf_port(&json!([stream_import("news")])));
    let mut a = cluster.nodes[1].login("a", "p");
    eventually("interest", || !a.has_no_responders("news"));
    assert_eq!(leaf.message().subject, "in.news");
}

#[test]
fn a_hub_gets_what_the_account_of_a_remote_imports() {
    let hub = Broker::sharded("leafnodes { listen: {leaf} }");
    let url = hub.address(ringmesh_test_support::Listener::Leaf);
    let remote = format!("\nleafnodes {{ remotes: [{{ url: \"nats://{url}\", account: B }}] }}");
    let edge = Broker::sharded(&(config(&json!([stream_import("news")])) + &remote));
    let (mut subscriber, mut a) = (hub.client(), edge.login("a", "p"));
    subscriber.subscribe("in.news");
    await_interest(&mut edge.login("b", "p"), &mut subscriber);
    eventually("interest", || !a.has_no_responders("news"));
    assert_eq!(subscriber.message().subject, "in.news");
}

/// A leaf node that connects both of its accounts to a hub. `a` holds further options of `A`.
fn edge_of(hub: &Broker, kind: Kind, a: &str) -> Broker {
    let address = hub.address(ringmesh_test_support::Listener::Leaf);
    let config = format!(
        r#"accounts {{
            A {{ users: [{{ user: a, password: p }}]
                 {a} }}
            B {{ users: [{{ user: b, password: p }}], exports: [{{ stream: ">" }}] }}
        }}
        leafnodes {{ remotes: [
            {{ url: "nats://a:p@{address}", account: A }}
            {{ url: "nats://b:p@{address}", account: B }}
        ] }}"#
    );
    Broker::with_config(kind, &config)
}

/// Publishes until interest has propagated and a message arrives.
#[track_caller]
fn await_delivery(publisher: &mut Client, subject: &str, subscriber: &mut Client) {
    eventually(&format!("a message on {subject}"), || {
        publisher.publish(subject, "probe");
        publisher.flush();
        subscriber.flush();
        !subscriber.take_all().is_empty()
    });
}

fn an_import_on_the_hub_connects_two_accounts_of_one_leaf_node(kind: Kind) {
    let hub = Broker::with_config(kind, &with_leaf_port(&json!([stream_import(">")])));
    let edge = edge_of(&hub, kind, "");
    let [mut a, mut plain, mut worker] = ["a", "b", "b"].map(|user| edge.login(user, "p"));
    plain.subscribe("in.news");
    await_delivery(&mut a, "news", &mut plain);
    worker.queue_subscribe("in.jobs", "q");
    await_delivery(&mut a, "jobs", &mut worker);
}

#[test]
fn a_cycle_of_imports_on_a_hub_and_its_leaf_node_does_not_loop() {
    let hub = Broker::sharded(&with_leaf_port(&json!([stream_import("news")])));
    let back = r#"imports: [{ stream: { account: B, subject: "in.news" }, to: news }]"#;
    let edge = edge_of(&hub, Kind::SHARDED, back);
    let [mut a, mut b] = ["a", "b"].map(|user| edge.login(user, "p"));
    b.subscribe("in.news");
    await_delivery(&mut a, "news", &mut b);
    // A looping message would arrive again before the last of these.
    let mut received = Vec::new();
    for text in ["1", "2", "3"] {
        a.publish("news", text);
        while received.last().is_none_or(|last| last != text) {
            received.push(b.message().text().to_owned());
        }
    }
    received.retain(|text| text != "probe");
    assert_eq!(received, ["1", "2", "3"]);
}

#[test]
fn an_exporter_rolls_up_only_its_own_subjects() {
    let broker = Broker::sharded(&config(&json!([stream_import("*")])));
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    let options = json!({"subjects": ["in.*", "own"], "allow_rollup_hdrs": true});
    create_stream(&mut b, "IN", "in.*", &options);
    b.request("own", "kept");
    eventually("interest", || !a.has_no_responders("state"));
    a.publish_with_headers("state", &["Nats-Rollup: sub"], "replaces the probe");
    a.publish_with_headers("all", &["Nats-Rollup: all"], "");
    a.publish_with_headers("all", &["Nats-Rollup: ALL", "Nats-Rollup: sub"], "");
    a.flush();
    let info = b.js_ok("STREAM.INFO.IN", json!({"subjects_filter": ">"}));
    assert_eq!(info["state"]["subjects"], json!({"own": 1, "in.state": 1, "in.all": 2}));
}

#[test]
fn an_exporter_has_no_authority_in_the_importing_account() {
    let everything = |subject| json!({"stream": {"account": "A", "subject": subject}});
    let imports = json!([everything("v.public"), everything("$JS.>")]);
    let broker = Broker::sharded(&with_leaf_port(&imports));
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    let options = json!({"allow_msg_schedules": true, "allow_rollup_hdrs": true});
    create_stream(&mut b, "V", "v.*", &options);
    b.subscribe("victim");
    b.flush();
    let mut leaf = broker.leaf(&credentials("b", "p"));
    leaf.send_lines("LS+ $JS.edge.API.>\nLS+ v.public");
    leaf.flush();

    a.publish("$JS.API.STREAM.DELETE.V", "");
    a.publish("$JS.edge.API.STREAM.DELETE.V", "");
    a.publish_message("v.public", "victim", &["Nats-Trace-Dest: victim"], b"no PubAck");
    let schedule = ["Nats-Schedule: @at 2099-01-01T00:00:00Z", "Nats-Schedule-Target: v.private"];
    a.publish_with_headers("v.public", &schedule, "not stored");
    a.publish_with_headers("v.public", &["Nats-Trace-Dest: t", "Nats-Trace-Only: true"], "");
    a.publish("v.public", "last");
    a.flush();

    let last = b.js_ok("STREAM.MSG.GET.V", json!({"last_by_subj": "v.public"}));
    assert_eq!(
        (&last["message"]["seq"], &last["message"]["data"]),
        (&json!(2), &json!("bGFzdA=="))
    );
    assert_eq!(b.take_all(), []);
    let first = loop {
        if let Event::Message(message) = leaf.next_event() {
            break message;
        }
    };
    assert_eq!(first.subject, "v.public");
    assert_eq!(first.header("Nats-Trace-Dest"), Some("trace disabled"));
}

#[test]
fn a_cycle_of_service_imports_on_a_hub_and_its_leaf_node_does_not_loop() {
    const ACCOUNTS: &str = "accounts {
        ONE { users: [{ user: ONE, password: p }], exports: [{ service: job }] }
        TWO { users: [{ user: TWO, password: p }], imports: [{ service: { account: ONE, subject: job } }] }
    }";
    for cluster in ["", "cluster { name: H, listen: {route} }"] {
        let of_hub = ACCOUNTS.replace("ONE", "a").replace("TWO", "b");
        let hub =
            Broker::sharded(&format!("{of_hub}\n{cluster}\nleafnodes {{ listen: {{leaf}} }}"));
        let address = hub.address(ringmesh_test_support::Listener::Leaf);
        let remotes = ["a", "b"]
            .map(|user| format!(r#"{{ url: "nats://{user}:p@{address}", account: {user} }}"#));
        let of_edge = ACCOUNTS.replace("ONE", "b").replace("TWO", "a");
        let config = format!("{of_edge}\nleafnodes {{ remotes: [{}] }}", remotes.join(", "));
        let edge = Broker::with_config(Kind::SHARDED, &config);
        let (mut publisher, mut worker) = (hub.login("a", "p"), edge.login("b", "p"));
        await_interest(&mut worker, &mut hub.login("b", "p"));
        worker.subscribe("job");
        await_delivery(&mut publisher, "job", &mut worker);
        // A looping message would arrive again before the last of these.
        let (texts, mut received) = (["1", "2", "3", "4", "5"], Vec::new());
        for text in texts {
            publisher.publish("job", text);
            while received.last().is_none_or(|last| last != text) {
                received.push(worker.message().text());
            }
        }
        received.retain(|text| text != "probe");
        assert_eq!(received, texts);
    }
}

#[test]
fn a_service_import_connects_hubs_of_different_clusters() {
    let hubs = ["X", "Y"].map(|name| {
        Broker::sharded(&format!(
            "cluster {{ name: {name}, listen: {{route}} }}\nleafnodes {{ listen: {{leaf}} }}"
        ))
    });
    let [x, y] = hubs.each_ref().map(|hub| hub.address(ringmesh_test_support::Listener::Leaf));
    let _edge = Broker::sharded(&format!(
        r#"accounts {{
            A {{ imports: [{{ service: {{ account: B, subject: job }} }}] }}
            B {{ exports: [{{ service: job }}] }}
        }}
        leafnodes {{ remotes: [
            {{ url: "nats://{x}", account: A }}, {{ url: "nats://{y}", account: B }}
        ] }}"#
    ));
    let mut worker = hubs[1].client();
    worker.subscribe("job");
    await_delivery(&mut hubs[0].client(), "job", &mut worker);
}

#[test]
fn an_account_that_imports_its_own_service_gets_other_requests_once() {
    let broker = Broker::sharded(
        "accounts {
            A { users: [{ user: a, password: p }], exports: [{ service: job }]
                imports: [{ service: { account: A, subject: job } }] }
            B { users: [{ user: b, password: p }], imports: [{ service: { account: A, subject: job } }] }
        }",
    );
    let [mut worker, mut client] = ["a", "b"].map(|user| broker.login(user, "p"));
    worker.subscribe("job");
    worker.flush();
    client.publish_with_reply("job", "reply", "");
    client.flush();
    worker.flush();
    assert_eq!(worker.take_all().len(), 1);
}

#[test]
fn subsz_lists_the_subscriptions_of_imports() {
    let broker = Broker::sharded(
        "http: 127.0.0.1:-1
         no_auth_user: b
         accounts {
           A { exports: [{stream: news}, {service: time}] }
           B {
             users: [{user: b}]
             imports: [{stream: {account: A, subject: news}, prefix: a}, {service: {account: A, subject: time}}]
           }
         }",
    );
    let mut client = broker.client();
    client.subscribe("a.news");
    client.flush();
    for query in ["acc=A&test=news", "acc=B&test=time"] {
        assert_eq!(broker.monitor(&format!("/subsz?subs=1&{query}"))["total"], 1, "{query}");
    }
    let connections = broker.monitor("/connz?subs=1");
    assert_eq!(connections["connections"][0]["subscriptions_list"], serde_json::json!(["a.news"]));
}
