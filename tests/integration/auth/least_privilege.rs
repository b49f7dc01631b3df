//! Narrow permissions and limits under which programs work on nats-server, and so must work here.

use ringmesh_test_support::{
    Broker, Client, Kind, Listener, await_interest, eventually, mqtt, on_each_kind,
};
use serde_json::{Value, json};

on_each_kind! {
    a_reply_subject_needs_no_permission
    a_final_star_neither_allows_nor_denies_a_full_wildcard
    default_permissions_need_a_user_list
    jetstream_permissions_apply_to_the_subject_as_written
    a_restricted_leaf_node_uses_and_feeds_the_jetstream_of_its_hub
    mqtt_works_at_a_restricted_leaf_node
    a_nats_client_stores_a_qos_message
    leaf_nodes_do_not_count_towards_max_connections
    unknown_fields_are_ignored_unless_strict
}

const HUB: &str = "server_name: hub
    jetstream { store_dir: {dir}, domain: hub }
    leafnodes { listen: {leaf} }";

/// A server with the unrestricted user `a` and the user `limited`.
fn start(kind: Kind, features: &str, permissions: &Value) -> Broker {
    let users = json!([
        {"user": "a", "password": "p"},
        {"user": "limited", "password": "p", "permissions": permissions},
    ]);
    Broker::with_config(kind, &format!("{features}\nauthorization {{ users: {users} }}"))
}

fn leaf_of(kind: Kind, hub: &Broker, features: &str) -> Broker {
    let url = format!("nats://limited:p@{}", hub.address(Listener::Leaf));
    let remote = format!("leafnodes {{ remotes: [{{ url: {url:?} }}] }}");
    let leaf = Broker::with_config(kind, &format!("server_name: edge\n{remote}\n{features}"));
    await_interest(&mut leaf.client(), &mut hub.login("a", "p"));
    leaf
}

fn subscriber(broker: &Broker, user: &str, filter: &str) -> Client {
    let mut client = broker.login(user, "p");
    client.subscribe(filter);
    assert_eq!(client.errors(), [""; 0]);
    client
}

fn a_reply_subject_needs_no_permission(kind: Kind) {
    let agent = json!({"publish": "agent", "subscribe": "agent", "allow_responses": true});
    let broker = start(kind, "", &agent);
    let mut backend = subscriber(&broker, "a", "agent");
    let mut agent = broker.login("limited", "p");
    agent.publish_with_reply("agent", "agent-hello", "");
    assert_eq!(backend.message().reply.unwrap(), "agent-hello");
}

fn a_final_star_neither_allows_nor_denies_a_full_wildcard(kind: Kind) {
    if !kind.is_at_least("2.15.4") {
        return;
    }
    let broker = start(kind, "", &json!({"subscribe": {"allow": ["a.>", "b.*"], "deny": "a.*"}}));
    let mut client = subscriber(&broker, "limited", "a.>");
    client.subscribe("b.>");
    assert!(client.errors()[0].contains("Permissions Violation for Subscription"));
    if kind != Kind::NatsServer {
        broker.await_log("a subscription needs an allow entry that covers its whole filter");
    }
    let mut publisher = broker.login("a", "p");
    publisher.publish("a.b", "");
    publisher.publish("b.b.c", "");
    publisher.publish("a.b.c", "");
    assert_eq!(client.message().subject, "a.b.c");
}

fn default_permissions_need_a_user_list(kind: Kind) {
    let config = "authorization { user: a, password: p, default_permissions { subscribe: x } }";
    subscriber(&Broker::with_config(kind, config), "a", "y");
}

fn jetstream_permissions_apply_to_the_subject_as_written(kind: Kind) {
    let allow = ["$JS.API.CONSUMER.CREATE.S.*.s.*", "s.own"];
    let permissions = json!({"publish": {"allow": allow, "deny": ["own.>", "$JS.*.API.>"]}});
    let broker = start(kind, HUB, &permissions);
    let stream = json!({"name": "S", "subjects": ["s.>"], "allow_msg_schedules": true, "allow_rollup_hdrs": true});
    broker.login("a", "p").js_ok("STREAM.CREATE.S", stream);
    let mut client = subscriber(&broker, "limited", "own.inbox");
    let watch = json!({"stream_name": "S", "config": {"name": "C", "filter_subject": "s.>"}});
    client.publish_with_reply(
        "$JS.hub.API.CONSUMER.CREATE.S.C.s.>",
        "own.inbox",
        watch.to_string(),
    );
    assert_eq!(client.message().json()["name"], "C");
    let schedule = ["Nats-Schedule: @at 2100-01-01T00:00:00Z", "Nats-Schedule-Target: s.other"];
    assert_eq!(client.request_with_headers("s.own", &schedule, "").json()["seq"], 1);
    assert_eq!(client.request_with_headers("s.own", &["Nats-Rollup: ALL"], "").json()["seq"], 2);
}

fn a_restricted_leaf_node_uses_and_feeds_the_jetstream_of_its_hub(kind: Kind) {
    let hub = start(kind, HUB, &json!({"publish": {"deny": ["events.>", "$JS.API.>"]}}));
    let leaf = leaf_of(kind, &hub, "jetstream { store_dir: {dir}, domain: edge }");
    let mut there = leaf.client();
    let mut here = hub.login("a", "p");
    there.js_ok("STREAM.CREATE.E", json!({"name": "E", "subjects": ["events.>"]}));
    there.request("events.a", "");
    await_interest(&mut here, &mut there);
    assert_eq!(there.request("$JS.hub.API.INFO", "").json()["domain"], "hub");
    let source = json!({"name": "E", "external": {"api": "$JS.edge.API"}});
    here.js_ok("STREAM.CREATE.COPY", json!({"name": "COPY", "sources": [source]}));
    eventually("the copy", || here.js_ok("STREAM.INFO.COPY", "")["state"]["messages"] == 1);
}

fn mqtt_works_at_a_restricted_leaf_node(kind: Kind) {
    let lists = json!({"allow": ["$JS.>", "$MQTT.>", "_INBOX.>"], "deny": "local"});
    let hub = start(kind, HUB, &json!({"publish": lists, "subscribe": lists}));
    let leaf = leaf_of(kind, &hub, "mqtt { listen: {mqtt}, js_domain: hub }");
    let mut reader = mqtt::Client::connect(&leaf, &mqtt::Options::persistent("reader"));
    reader.subscribe("local", 1);
    await_interest(&mut leaf.client(), &mut hub.login("a", "p"));
    let mut writer = mqtt::Client::connect(&leaf, &mqtt::Options::new("writer"));
    writer.publish("local", "x", (1, 1));
    writer.expect("PUBACK 1");
    reader.expect("PUBLISH local x qos 1 id 1");
}

fn a_nats_client_stores_a_qos_message(kind: Kind) {
    let broker = Broker::with_config(kind, &format!("{HUB}\nmqtt {{ listen: {{mqtt}} }}"));
    let mut device = mqtt::Client::connect(&broker, &mqtt::Options::new("device"));
    device.subscribe("t", 1);
    broker.client().request_with_headers("$MQTT.msgs.t", &["Nmqtt-Pub:1"], "x");
    device.expect("PUBLISH t x qos 1 id 1");
}

fn leaf_nodes_do_not_count_towards_max_connections(kind: Kind) {
    let config =
        |max| format!("max_connections: {max}\nleafnodes {{ listen: {{leaf}}, compression: off }}");
    let hub = Broker::with_config(kind, &config(2));
    let mut leafs =
        ["A", "B", "C"].map(|name| hub.leaf(&format!(r#""name":"{name}","cluster":"{name}""#)));
    let mut client = hub.client();
    hub.reload(&config(1));
    client.flush();
    leafs.iter_mut().for_each(Client::flush);
}

fn unknown_fields_are_ignored_unless_strict(kind: Kind) {
    let broker = Broker::with_config(kind, "jetstream { store_dir: {dir}, strict: false }");
    let mut client = broker.client();
    let stream =
        json!({"name": "S", "storage": "memory", "old": 1, "consumer_limits": {"name": 1}});
    assert_eq!(client.js_ok("STREAM.CREATE.S", stream)["config"]["storage"], "memory");
    let consumer = json!({"stream_name": "S", "old": 1, "config": {"name": "C", "old": [1]}});
    client.js_ok("CONSUMER.CREATE.S.C", consumer);
    (1..=3).for_each(|seq| client.store("S", seq, "x"));
    let mut call = |call: &str, mut request: Value| {
        request["old"] = 1.into();
        client.js_ok(call, request)
    };
    // The known fields still take effect.
    let info = call("STREAM.INFO.S", json!({"total": 0, "limit": 0, "subjects_filter": ">"}));
    assert_eq!(info["state"]["subjects"]["S"], 3);
    for list in ["STREAM.NAMES", "STREAM.LIST", "CONSUMER.NAMES.S", "CONSUMER.LIST.S"] {
        assert_eq!(call(list, json!({"limit": 0}))["total"], 1, "{list}");
    }
    let pause = json!({"pause_until": "2200-01-01T00:00:00Z"});
    assert_eq!(call("CONSUMER.PAUSE.S.C", pause)["paused"], true);
    assert_eq!(call("STREAM.MSG.GET.S", json!({"seq": 2}))["message"]["seq"], 2);
    call("STREAM.MSG.DELETE.S", json!({"seq": 1}));
    assert_eq!(call("STREAM.PURGE.S", json!({"keep": 1}))["purged"], 1);
    call("STREAM.CREATE.F", json!({"name": "F"}));
    call("STREAM.SNAPSHOT.F", json!({"deliver_subject": "chunks"}));
    call("STREAM.RESTORE.R", json!({"config": {"name": "R", "old": 1}, "state": {}}));
}
