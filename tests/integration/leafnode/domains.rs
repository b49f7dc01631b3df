//! Leaf nodes that use their hub's JetStream without naming its domain.

use std::io::Write as _;

use serde_json::json;

use super::hubs::HUBS;
use ringmesh_test_support::mqtt::{Client as Device, Options};
use ringmesh_test_support::{Broker, Kind, Listener, await_interest, eventually, on_each_kind};

on_each_kind! {
    default_js_domain_leads_requests_to_the_hub
    an_empty_default_js_domain_shares_the_api
    an_empty_default_js_domain_on_the_leaf_node_reaches_the_api
    an_account_without_jetstream_leaves_a_shared_api_to_the_leaf_node
    an_account_without_jetstream_leaves_its_default_domain_to_the_leaf_node
    mqtt_keeps_its_state_in_js_domain
    mqtt_follows_a_mapping_of_the_api
    mqtt_follows_an_empty_default_js_domain
    a_domain_on_both_sides_is_served_locally
}

fn hub(kind: Kind, domain: &str, more: &str) -> Broker {
    let jetstream = format!("jetstream {{ store_dir: {{dir}}, domain: {domain:?} }}");
    let config = format!("server_name: H\n{jetstream}\nleafnodes {{ listen: {{leaf}} }}\n{more}");
    Broker::with_config(kind, &config)
}

/// Returns once the hub's API is reachable at `probe`.
fn leaf(kind: Kind, hub: &Broker, more: &str, probe: &str) -> Broker {
    let url = format!("nats-leaf://{}", hub.address(Listener::Leaf));
    let config = format!("server_name: L\nleafnodes {{ remotes: [ {{ url: {url:?} }} ] }}\n{more}");
    let leaf = Broker::with_config(kind, &config);
    await_interest(&mut leaf.client(), &mut hub.client());
    let mut client = leaf.client();
    eventually("the API is reachable", || !client.has_no_responders(probe));
    leaf
}

fn store_a_key(hub: &Broker, leaf: &Broker) {
    let mut client = leaf.client();
    let config = json!({"name": "KV_b", "subjects": ["$KV.b.>"]});
    assert!(client.js_ok("STREAM.CREATE.KV_b", config)["domain"].is_null());
    eventually("the key is stored", || !client.request("$KV.b.key", "v").is_no_responders());
    assert_eq!(hub.client().js_ok("STREAM.INFO.KV_b", "")["state"]["messages"], 1);
}

fn default_js_domain_leads_requests_to_the_hub(kind: Kind) {
    for of_hub in HUBS {
        let hub = hub(of_hub, "hub", "");
        let more = "default_js_domain { \"$G\": hub }";
        store_a_key(&hub, &leaf(kind, &hub, more, "$JS.hub.API.INFO"));
    }
}

fn an_empty_default_js_domain_shares_the_api(kind: Kind) {
    const SHARED: &str = "default_js_domain { \"$G\": \"\" }";
    for of_hub in HUBS {
        let hub = hub(of_hub, "", SHARED);
        store_a_key(&hub, &leaf(kind, &hub, SHARED, "$JS.API.INFO"));
    }
}

fn an_empty_default_js_domain_on_the_leaf_node_reaches_the_api(kind: Kind) {
    for of_hub in HUBS {
        let hub = hub(of_hub, "", "");
        let leaf = leaf(kind, &hub, "default_js_domain { \"$G\": \"\" }", "$JS.API.INFO");
        let mut client = leaf.client();
        client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
        let consumer = json!({"stream_name": "S", "config": {"durable_name": "C"}});
        client.js_ok("CONSUMER.CREATE.S.C", consumer);
        hub.client().store("S", 1, "job");
        assert_eq!(client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", "").text(), "job");
    }
}

#[test]
fn permissions_keep_a_leaf_node_from_the_api() {
    let user =
        r#"{ user: a, password: p, permissions { publish { deny: "$JS.API.*.DELETE.*" } } }"#;
    let hub = hub(Kind::DEFAULT, "", &format!("authorization {{ users: [{user}] }}"));
    let mut client = hub.login("a", "p");
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let mut leaf = hub.leaf(&ringmesh_test_support::credentials("a", "p"));
    leaf.publish_with_reply("$JS.API.STREAM.DELETE.S", "reply", "");
    hub.await_log("Publish Violation");
    client.js_ok("STREAM.INFO.S", "");
}

fn an_account_without_jetstream_leaves_a_shared_api_to_the_leaf_node(kind: Kind) {
    let account = "accounts { A { users: [{ user: a, password: p }] } }\nno_auth_user: a";
    let hub = hub(kind, "", &format!("{account}\ndefault_js_domain {{ A: \"\" }}"));
    let more = "jetstream { store_dir: {dir} }\ndefault_js_domain { \"$G\": \"\" }";
    let _leaf = leaf(kind, &hub, more, "$JS.API.INFO");
    let mut client = hub.client();
    eventually("the API is reachable", || !client.has_no_responders("$JS.API.INFO"));
    assert_eq!(client.js_ok("STREAM.CREATE.S", json!({"name": "S"}))["config"]["name"], "S");
}

fn an_account_without_jetstream_leaves_its_default_domain_to_the_leaf_node(kind: Kind) {
    let account = "accounts { A { users: [{ user: a, password: p }] } }\nno_auth_user: a";
    let hub = hub(kind, "same", &format!("{account}\ndefault_js_domain {{ A: same }}"));
    let leaf = leaf(kind, &hub, "jetstream { store_dir: {dir}, domain: same }", "$JS.API.INFO");
    let mut client = hub.client();
    eventually("the API is reachable", || !client.has_no_responders("$JS.API.INFO"));
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    assert_eq!(leaf.client().js_ok("STREAM.NAMES", "")["streams"], json!(["S"]));
}

/// The leaf node has JetStream, but not for the device's account.
fn mqtt_follows_an_empty_default_js_domain(kind: Kind) {
    for (of_hub, domain) in HUBS.into_iter().zip(["site", ""]) {
        let hub = hub(of_hub, "", "");
        let more = format!(
            "jetstream {{ store_dir: {{dir}}, domain: {domain:?} }}, mqtt {{ listen: {{mqtt}} }}
             accounts {{ SITE {{ jetstream: on }} }}, default_js_domain {{ \"$G\": \"\" }}"
        );
        let leaf = leaf(kind, &hub, &more, "$JS.API.INFO");
        let _device = Device::connect(&leaf, &Options::persistent("meter"));
        assert_eq!(hub.client().js_ok("STREAM.INFO.$MQTT_sess", "")["state"]["messages"], 1);
    }
}

fn mqtt_keeps_its_state_in_js_domain(kind: Kind) {
    const LOCAL: &str = "jetstream { store_dir: {dir}, domain: edge }";
    // A nats-server with JetStream does not tell its hub that it stores no sessions.
    let cases = if kind == Kind::NatsServer { &[""][..] } else { &["", LOCAL] };
    for (of_hub, local) in HUBS.into_iter().flat_map(|hub| cases.iter().map(move |js| (hub, js))) {
        let hub = hub(of_hub, "hub", "mqtt { listen: {mqtt} }");
        let more = format!("mqtt {{ listen: {{mqtt}}, js_domain: hub }}\n{local}");
        let leaf = leaf(kind, &hub, &more, "$JS.hub.API.INFO");
        let mut device = Device::connect(&leaf, &Options::persistent("roaming"));
        device.subscribe("news", 1);
        device.disconnect();
        let mut publisher = Device::connect(&leaf, &Options::new("publisher"));
        publisher.publish("news", "x", (1, 1));
        publisher.expect("PUBACK 1");
        let (mut device, is_present) = Device::resume(&hub, &Options::persistent("roaming"));
        assert!(is_present, "{of_hub} {local}");
        assert!(device.receive().starts_with("PUBLISH news x qos 1"));
    }
}

fn mqtt_follows_a_mapping_of_the_api(kind: Kind) {
    const ACCOUNT: &str = r#"mqtt { listen: {mqtt} }, no_auth_user: a
        accounts { A { users: [{user: a, password: p}], mappings { "$JS.API.>": "$JS.hub.API.>" } } }"#;
    let locals = ["", "jetstream { store_dir: {dir}, domain: edge }"];
    for (of_hub, local) in HUBS.into_iter().flat_map(|hub| locals.map(|local| (hub, local))) {
        let hub = hub(of_hub, "hub", "");
        let url = format!("nats-leaf://{}", hub.address(Listener::Leaf));
        let remotes = format!("leafnodes {{ remotes: [ {{ url: {url:?}, account: A }} ] }}");
        let leaf =
            Broker::with_config(kind, &format!("server_name: L\n{remotes}\n{ACCOUNT}\n{local}"));
        let mut client = leaf.client();
        eventually("the API is reachable", || !client.has_no_responders("$JS.API.INFO"));
        let mut device = Device::connect(&leaf, &Options::persistent("sensor"));
        device.subscribe("news", 1);
        device.disconnect();
        let mut publisher = Device::connect(&leaf, &Options::new("publisher"));
        publisher.publish("news", "x", (1, 1));
        publisher.expect("PUBACK 1");
        assert_eq!(hub.client().js_ok("STREAM.INFO.$MQTT_msgs", "")["state"]["messages"], 1);
        let (mut device, is_present) = Device::resume(&leaf, &Options::persistent("sensor"));
        assert!(is_present, "{of_hub} {local}");
        assert!(device.receive().starts_with("PUBLISH news x qos 1"));
    }
}

#[test]
fn a_mapping_does_not_lend_mqtt_the_rights_of_the_system_account() {
    let broker = Broker::new(
        r#"server_name: one, cluster { name: C, listen: "127.0.0.1:-1" }, mqtt { listen: {mqtt} }
        no_auth_user: a, system_account: SYS
        accounts {
          SYS { users: [{user: sys, password: p}] }
          A { users: [{user: a, password: p}], mappings { "$JS.API.STREAM.*.*": "$JS.API.ACCOUNT.PURGE.B" } }
        }"#,
    );
    let (mut tenant, mut system) = (broker.client(), broker.login("sys", "p"));
    for client in [&mut tenant, &mut system] {
        client.subscribe("$JS.API.ACCOUNT.PURGE.B");
        client.flush();
    }
    let mut device = broker.dial(Listener::Mqtt);
    device.write_all(&Options::new("sensor").packet()).unwrap();
    tenant.message();
    system.flush();
    assert!(system.take_all().is_empty());
}

fn a_domain_on_both_sides_is_served_locally(kind: Kind) {
    let hub = hub(kind, "same", "");
    let more = "jetstream { store_dir: {dir}, domain: same }";
    let leaf = leaf(kind, &hub, more, "$JS.same.API.INFO");
    for (server, name) in [(&leaf, "L"), (&hub, "H")] {
        let subject = format!("$JS.same.API.STREAM.CREATE.{name}");
        let response = server.client().request(&subject, &json!({"name": name}).to_string());
        assert!(response.json()["error"].is_null(), "{}", response.text());
    }
    // Anything that has crossed is ahead of these messages.
    await_interest(&mut leaf.client(), &mut hub.client());
    await_interest(&mut hub.client(), &mut leaf.client());
    for (server, name) in [(&leaf, "L"), (&hub, "H")] {
        assert_eq!(server.client().js_ok("STREAM.NAMES", "")["streams"], json!([name]));
    }
}

#[test]
fn default_js_domain_is_validated() {
    for (entry, expected) in [
        ("B: hub", "references non existing account \"B\""),
        ("A: hub", "account name \"A\" with enabled JetStream"),
        ("\"$SYS\": hub", "can not be in default_js_domain"),
        ("\"$G\": \"a.*\"", "invalid domain name"),
        ("\"$G\": FC", "invalid domain name"),
    ] {
        let config =
            format!("accounts {{ A {{ jetstream: on }} }}\ndefault_js_domain {{ {entry} }}");
        let log = Broker::try_new(&config).err().expect(entry);
        assert!(log.contains(expected), "{log}");
    }
}
