//! Tiered JetStream account limits, by replica count.

use nkeys::KeyPairType;
use serde_json::{Value, json};

use super::operator::greet;
use super::operator_options::login;
use ringmesh_test_support::Broker;
use ringmesh_test_support::client::Client;
use ringmesh_test_support::jwt::{Operator, jwt, key};
use ringmesh_test_support::{Cluster, Kind, eventually};

const REQUESTS: [(&str, &str); 14] = [
    ("INFO", ""),
    ("STREAM.CREATE.A", r#"{"name":"A"}"#),
    ("STREAM.CREATE.A", r#"{"name":"A","max_bytes":801}"#),
    ("STREAM.CREATE.A", r#"{"name":"A","max_bytes":700}"#),
    ("STREAM.CREATE.B", r#"{"name":"B","max_bytes":400}"#),
    ("STREAM.CREATE.B", r#"{"name":"B","max_bytes":100,"storage":"memory"}"#),
    ("STREAM.CREATE.B", r#"{"name":"B","max_bytes":300}"#),
    ("STREAM.CREATE.C", r#"{"name":"C","max_bytes":10}"#),
    ("STREAM.CREATE.C", r#"{"name":"C","max_bytes":10,"num_replicas":3}"#),
    ("CONSUMER.CREATE.A.X", r#"{"stream_name":"A","config":{"name":"X","ack_policy":"explicit"}}"#),
    (
        "CONSUMER.CREATE.A.Y",
        r#"{"stream_name":"A","config":{"name":"Y","ack_policy":"explicit","max_ack_pending":9}}"#,
    ),
    ("CONSUMER.CREATE.A.Z", r#"{"stream_name":"A","config":{"name":"Z","ack_policy":"none"}}"#),
    ("STREAM.PURGE.A", ""),
    ("INFO", ""),
];

/// The responses to all requests, without timestamps.
fn responses(kind: Kind) -> Vec<Value> {
    let tree = Operator::new();
    let one = json!({
        "mem_storage": 0, "disk_storage": 1000, "streams": 2, "consumer": 2, "max_ack_pending": 8,
        "mem_max_stream_bytes": 0, "disk_max_stream_bytes": 800, "max_bytes_required": true,
    });
    let limits = json!({"limits": {"tiered_limits": {"R1": one}}});
    let account = key(KeyPairType::Account, 9);
    let store = tempfile::tempdir().unwrap();
    let config = tree.config(&[(&account, tree.account_jwt(&account, "T", &limits))])
        + &format!("server_name: one\njetstream {{ store_dir: {:?} }}\n", store.path());
    let server = Broker::with_config(kind, &config);
    let rights = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
    let user = jwt(&account, &tree.user, "ann", &json!({}), &rights);
    let (mut client, connect) = greet(&server, &user, Some(&tree.user));
    client.send_lines(&connect);
    client.send_lines("SUB in 1");
    client.ping();
    REQUESTS.iter().map(|(call, body)| request(&mut client, call, body)).collect()
}

fn request(client: &mut Client, call: &str, body: &str) -> Value {
    client.send_lines(&format!("PUB $JS.API.{call} in {}\n{body}", body.len()));
    client.read_until("MSG in 1 ");
    client.read_until("\r\n");
    let mut response: Value = serde_json::from_str(&client.read_until("\r\n")).unwrap();
    for time in ["created", "ts"] {
        response.as_object_mut().unwrap().remove(time);
    }
    response.pointer_mut("/config/metadata/_nats.ver").map(Value::take);
    response
}

#[test]
fn tiered_limits_match_nats_server() {
    let (reference, ours) = (responses(Kind::NatsServer), responses(Kind::Ringmesh { shards: 1 }));
    for ((request, reference), ours) in REQUESTS.iter().zip(reference).zip(ours) {
        assert_eq!(ours, reference, "{request:?}");
    }
}

#[test]
fn consumers_count_towards_the_tier_of_their_own_replicas() {
    let tree = Operator::new();
    let tier = |consumers: u32| json!({"disk_storage": 1000, "streams": 1, "consumer": consumers});
    let limits = json!({"limits": {"tiered_limits": {"R1": tier(2), "R2": tier(1)}}});
    let account = key(KeyPairType::Account, 9);
    let config = tree.config(&[(&account, tree.account_jwt(&account, "T", &limits))]);
    let cluster = Cluster::new(2, &(config + "jetstream { store_dir: {dir} }"));
    let rights = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1,
        "bearer_token": true});
    let user = jwt(&account, &tree.user, "ann", &json!({}), &rights);
    let mut client = cluster.client_with(0, &format!(r#""jwt":"{user}""#));
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "num_replicas": 2}));
    for (name, replicas, fits) in
        [("A", 1, true), ("B", 0, true), ("C", 2, false), ("D", 1, true), ("E", 1, false)]
    {
        let config = json!({"durable_name": name, "num_replicas": replicas});
        let request = json!({"stream_name": "S", "config": config});
        let response = client.js_when_available(&format!("CONSUMER.CREATE.S.{name}"), request);
        assert_eq!(response["error"].is_null(), fits, "{name}: {response}");
    }
    eventually("the usage of both tiers", || {
        let tiers = client.js_ok("INFO", "")["tiers"].take();
        assert_eq!(tiers["R1"]["limits"]["max_ack_pending"], -1);
        tiers["R1"]["consumers"] == 2 && tiers["R2"]["consumers"] == 1
    });
}

#[test]
fn jsz_names_an_account_as_its_jwt_does() {
    let tree = Operator::new();
    let account = key(KeyPairType::Account, 9);
    let token = tree.account_jwt(&account, "shop", &json!({"limits": {"disk_storage": 1000}}));
    let config = tree.config(&[(&account, token)]) + "jetstream { store_dir: {dir} }";
    let server = Broker::new(&config);
    let detail = server.monitor("/jsz?accounts=1")["account_details"][0].take();
    assert_eq!([&detail["id"], &detail["name"]], [&account.public_key(), "shop"]);
}

#[test]
fn a_standalone_server_refuses_account_limits_above_its_own() {
    let (tree, home) = (Operator::new(), tempfile::tempdir().unwrap());
    let jetstream = "jetstream { store_dir: {dir}, max_memory_store: 1MB, max_file_store: 1MB }";
    let broker = Broker::new(&(tree.with_directory(home.path(), "1h") + jetstream));
    let mut system = login(&broker, &tree.system, &json!({})).unwrap();
    let mut push = |limits: Value| {
        let pushed = tree.account_jwt(&tree.account, "A", &json!({ "limits": limits }));
        let response = system.request("$SYS.REQ.CLAIMS.UPDATE", &pushed).json();
        assert_eq!(response["data"]["code"], 200, "{response}");
    };
    push(json!({ "mem_storage": 2 << 20 }));
    let mut client = login(&broker, &tree.account, &json!({})).unwrap();
    assert!(client.has_no_responders("$JS.API.INFO"));
    broker.await_log("exceed max_memory_store: it is disabled");

    push(json!({ "disk_storage": 1000 }));
    eventually("JetStream is enabled", || !client.has_no_responders("$JS.API.INFO"));
    let tier = json!({ "disk_storage": 600_000 });
    for limits in
        [json!({ "disk_storage": 2 << 20 }), json!({ "tiered_limits": { "R1": tier, "R3": tier } })]
    {
        push(limits);
        assert_eq!(client.js_ok("INFO", "")["limits"]["max_storage"], 1000);
    }
}
