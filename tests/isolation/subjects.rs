//! Each boundary rejects an invalid subject or name with an error.

use std::net::TcpListener;

use ringmesh_test_support::client::CLOSED;
use ringmesh_test_support::{Broker, Client, Cluster, await_interest, mqtt};
use serde_json::json;

const JETSTREAM: &str = "jetstream { store_dir: {dir} }";

#[test]
fn a_raised_control_line_does_not_raise_the_bounds_of_subjects() {
    let broker = Broker::new("max_control_line: 1MB");
    for subject in ["x".repeat(8192), "x.".repeat(511) + "x"] {
        let mut client = broker.client();
        client.subscribe(&subject);
        client.publish_with_reply(&subject, &subject, "");
        assert_eq!(client.message().subject, subject);
        client.subscribe(&format!("{subject}.x"));
        client.queue_subscribe("x", &"q".repeat(4097));
        assert_eq!(client.errors(), ["-ERR 'Invalid Subject'"; 2]);
        client.publish(&format!("{subject}.x"), "");
        assert_eq!(client.errors(), ["-ERR 'Invalid Publish Subject'", CLOSED]);
    }
}

#[test]
fn queue_groups_beyond_one_route_line_each_receive_the_message_once() {
    let cluster = Cluster::new(2, "");
    let (mut publisher, mut subscriber) = (cluster.client(0), cluster.client(1));
    let mut expected = vec![subscriber.subscribe("work")];
    expected.extend(
        (0..40).map(|number| subscriber.queue_subscribe("work", &format!("{number:04000}"))),
    );
    await_interest(&mut publisher, &mut subscriber);
    publisher.publish("work", "");
    await_interest(&mut publisher, &mut subscriber);
    let mut sids: Vec<_> = subscriber.take_all().iter().map(|message| message.sid).collect();
    sids.sort_unstable();
    assert_eq!(sids, expected);
}

#[test]
fn invalid_subjects_in_a_stream_configuration_are_rejected() {
    let broker = Broker::new(JETSTREAM);
    let (mut client, long) = (broker.client(), "x".repeat(5000));
    for (field, value, code) in [
        ("subjects", json!([long.repeat(2)]), 10052),
        ("sources", json!([{"name": "O", "filter_subject": "a\r\nb"}]), 10145),
        ("sources", json!([{"name": long}]), 10141),
        ("mirror", json!({"name": "O", "filter_subject": "a b"}), 10151),
        ("mirror", json!({"name": "a\r\nb", "external": {"api": "far"}}), 10142),
        ("mirror", json!({"name": "O", "filter_subject": long, "external": {"api": long}}), 10052),
        ("subject_transform", json!({"src": "*", "dest": "$1.".repeat(600) + "x"}), 10156),
        ("subject_transform", json!({"src": "*", "dest": "{{\r\nwildcard(1)}}"}), 10156),
    ] {
        let response = client.js("STREAM.CREATE.S", json!({"name": "S", field: value}));
        assert_eq!(response["error"]["err_code"], code, "{field}: {response}");
    }
}

#[test]
fn the_result_of_a_transform_is_bounded() {
    let broker = Broker::new(&format!("{JETSTREAM}\nmappings {{ 'm.*': 't.$1.$1.$1' }}"));
    let (mut client, token) = (broker.client(), "x".repeat(3000));
    let transform = json!({"src": "s.*", "dest": "$1.$1.$1"});
    let config = json!({"name": "S", "subjects": ["s.*"], "subject_transform": transform});
    client.js_ok("STREAM.CREATE.S", config);
    assert_eq!(client.request(&format!("s.{token}"), "").json()["error"]["err_code"], 10003);
    assert_eq!(client.request("s.x", "").json()["seq"], 1);
    client.subscribe(">");
    client.publish(&format!("m.{token}"), "");
    assert_eq!(client.errors(), ["-ERR 'Invalid Publish Subject'"]);
    assert_eq!(client.take_all(), []);
}

#[test]
fn a_source_cannot_inject_headers_through_its_identity() {
    let broker = Broker::new(JETSTREAM);
    let mut client = broker.client();
    client.subscribe("far.>");
    let source = json!({"name": "O", "external": {"api": "far"}});
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "sources": [source]}));
    let request = client.message();
    let deliver = request.json()["config"]["deliver_subject"].as_str().unwrap().to_owned();
    let identity = ["Nats-Stream-Identity: i\nForged: 1"];
    let created = br#"{"name":"C","config":{}}"#;
    client.publish_message(&request.reply.unwrap(), "", &identity, created);
    // A heartbeat that reveals a gap makes the stream repeat its request, with the identity.
    let heartbeat = "NATS/1.0 100\r\nNats-Last-Consumer: 9\r\n\r\n";
    client.send(format!("HPUB {deliver} {0} {0}\r\n{heartbeat}\r\n", heartbeat.len()));
    let request = client.message();
    assert!(request.header("Nats-Stream-Identity").unwrap().starts_with('i'));
    assert_eq!(request.header("Forged"), None);
}

#[test]
fn mqtt_filters_are_bounded() {
    let broker = Broker::new(&format!("{JETSTREAM}\nserver_name: a\nmqtt {{ listen: {{mqtt}} }}"));
    let mut client = mqtt::Client::connect(&broker, &mqtt::Options::new("id"));
    for filter in ["/".repeat(127), "x".repeat(4096)] {
        client.subscribe(&filter, 1);
        let filter = mqtt::text(&format!("{filter}/"));
        client.send(&mqtt::packet(0x82, &[b"\0\x01", &filter[..], b"\0"].concat()));
        let response = client.receive();
        assert!(response.starts_with("SUBACK") && response.contains("128"), "{response}");
    }
}

#[test]
fn a_hub_with_a_deep_permission_is_rejected() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("nats://{}", listener.local_addr().unwrap());
    let broker = Broker::new(&format!("leafnodes {{ remotes: [{{url: {url:?}}}] }}"));
    let mut hub = Client::new(listener.accept().unwrap().0);
    let mut info = json!({"server_id": "hub", "client_id": 1, "info_on_connect": true});
    hub.send(format!("INFO {info}\r\n"));
    hub.await_text("CONNECT");
    info["connect_info"] = true.into();
    info["import"] = json!({"allow": ["a.".repeat(30_000) + "a"]});
    assert!(hub.exchange(&format!("INFO {info}")).ends_with(CLOSED));
    broker.await_log("Invalid subject in the permissions");
    broker.client().flush();
}

#[test]
fn a_deny_rule_with_a_non_ascii_space_is_one_subject() {
    let user = "{user: a, password: p, permissions: {publish: {deny: 'a\u{2003}b'}}}";
    let broker = Broker::new(&format!("authorization {{ users: [{user}] }}"));
    let mut client = broker.login("a", "p");
    client.publish("a\u{2003}b", "");
    assert!(client.errors().concat().contains("Permissions Violation"));
}

#[test]
fn an_account_name_with_a_space_is_a_configuration_error() {
    let error = Broker::try_new("accounts { 'B x': {} }").err().unwrap();
    assert!(error.contains("contains whitespace or a control character: rename it"), "{error}");
}
