//! The log explains each rule that nats-server lacks, when it drops a message or refuses a login.

use ringmesh_test_support::jwt::{Operator, jwt};
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::websocket::WebSocket;
use ringmesh_test_support::{Broker, Client, Listener, await_interest, mqtt};
use serde_json::json;

#[test]
fn withheld_deliveries_are_explained() {
    let broker = Broker::new(
        r#"server_name: S, jetstream { store_dir: {dir} }, mqtt { listen: {mqtt} }
        no_auth_user: a
        accounts { A { jetstream: on, users: [
          { user: a, password: p }
          { user: b, password: p, permissions { subscribe { deny: "to.secret" } } }
        ] } }"#,
    );
    let mut client = broker.client();
    let mut restricted = broker.login("b", "p");
    restricted.subscribe("to.*");
    restricted.flush();
    client.subscribe("to.secret");
    let republish = json!({"src": "S", "dest": "$SYS.REQ.X"});
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "republish": republish}));
    client.store("S", 1, "");
    broker.await_log("Withheld \"$SYS.REQ.X\" in account \"A\": responses, deliveries");

    let consumer = json!({"stream_name": "S", "config": {"deliver_subject": "to.secret"}});
    client.js_ok("CONSUMER.CREATE.S", consumer);
    broker.await_log("Withheld \"to.secret\" in account \"A\": a subscriber's deny list");

    let mut device = mqtt::Client::connect(&broker, &mqtt::Options::new("device"));
    device.subscribe("room/#", 0);
    client.publish("room.a/b", "");
    broker.await_log("Withheld \"room.a/b\" in account \"A\": MQTT clients get only");

    client.queue_subscribe("jobs", "_js_api_");
    broker.await_log("Refused \"jobs\": the subject or queue group is reserved for servers");
}

#[test]
fn a_message_that_is_too_large_for_the_hub_is_explained_at_a_limited_rate() {
    let hub = Broker::new("max_payload: 100, leafnodes { listen: {leaf} }");
    let url = format!("nats://{}", hub.address(Listener::Leaf));
    let edge = Broker::new(&format!("leafnodes {{ remotes: [{{ url: {url:?} }}] }}"));
    let [mut near, mut far] = [&edge, &hub].map(Broker::client);
    far.subscribe("large");
    await_interest(&mut near, &mut far);
    (0..100).for_each(|_| near.publish("large", [0; 101]));
    near.flush();
    let text = "Withheld \"large\" in account \"$G\": the message exceeds the max_payload of a hub";
    edge.await_log(text);
    assert!(edge.log().matches(text).count() < 10);
}

#[test]
fn refused_logins_by_websocket_are_explained() {
    let authority = Authority::new();
    for (websocket, leafnodes, text) in [
        ("authorization { token: t }", String::new(), "MQTT clients and leaf nodes that connect"),
        ("", authority.block("verify: true"), "the listener's verify, ca_file and pinned_certs"),
    ] {
        let broker = Broker::new(&format!(
            "websocket {{ listen: {{websocket}}, no_tls: true\n{websocket} }}
             leafnodes {{ listen: {{leaf}}\n{leafnodes} }}"
        ));
        let socket = WebSocket::connect_at(broker.dial(Listener::WebSocket), "/leafnode", "");
        assert!(Client::new(socket).read_info().leaf_handshake("").is_err());
        broker.await_log(&format!("Refused the login: {text}"));
    }
}

#[test]
fn a_claim_that_cannot_be_enforced_is_explained() {
    let tree = Operator::new();
    let broker = Broker::new(&tree.config(&[(&tree.account, tree.usual_account(&json!({})))]));
    let user = tree.user_jwt(&tree.account, &json!({}), &json!({"proxy_required": true}));
    assert!(broker.connect(Listener::Client).jwt_handshake(&user, &tree.user).is_err());
    broker.await_log("Refused the login: the user's JWT has proxy_required");
}

#[test]
fn a_dropped_allow_entry_is_explained() {
    let tree = Operator::new();
    let broker = Broker::new(&tree.config(&[(&tree.account, tree.usual_account(&json!({})))]));
    let account = tree.account.public_key();
    let nats = json!({"type": "user", "version": 2, "issuer_account": account, "tags": ["team:*"]});
    let user = jwt(&tree.scope, &tree.user, "ann", &json!({}), &nats);
    assert!(broker.connect(Listener::Client).jwt_handshake(&user, &tree.user).is_ok());
    broker.await_log("a permission template allows nothing");
}

#[test]
fn an_import_that_renames_beyond_the_bounds_is_explained() {
    for (sender, receiver) in [
        (
            r#"exports: [{ stream: "a.>" }]"#,
            r#"imports: [{ stream: { account: A, subject: "a.>" }, prefix: b }]"#,
        ),
        (
            r#"imports: [{ service: { account: B, subject: "b.a.>" }, to: "a.>" }]"#,
            r#"exports: [{ service: "b.a.>" }]"#,
        ),
    ] {
        let broker = Broker::new(&format!(
            "accounts {{
               A {{ users: [{{ user: a, password: p }}], {sender} }}
               B {{ users: [{{ user: b, password: p }}], {receiver} }}
             }}"
        ));
        let [mut sender, mut receiver] = ["a", "b"].map(|user| broker.login(user, "p"));
        receiver.subscribe("b.>");
        receiver.flush();
        sender.publish(&["a"; 512].join("."), "");
        broker.await_log("the result of its mapping or import is out of bounds");
    }
}

#[test]
fn an_oversized_subscription_of_a_leaf_node_is_explained() {
    let hub = Broker::new("leafnodes { listen: {leaf} }");
    let mut leaf = hub.connect(Listener::Leaf).leaf_handshake("").unwrap();
    leaf.subscribe(&("a.".repeat(1024) + "a"));
    hub.await_log("another server's subscription is ignored");
}

#[test]
fn a_stream_does_not_republish_to_the_subjects_of_jetstream() {
    for dest in ["$JS.EVENT.forged", "$JS.hub.API.$KV.B.key"] {
        let broker = Broker::new("jetstream { store_dir: {dir} }");
        let mut client = broker.client();
        client.subscribe(dest);
        let republish = json!({"src": "S", "dest": dest});
        client.js_ok("STREAM.CREATE.S", json!({"name": "S", "republish": republish}));
        client.store("S", 1, "");
        broker.await_log("not republished: the subject is reserved for servers");
        client.flush();
        assert_eq!(client.take_all(), []);
    }
}
