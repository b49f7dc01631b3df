//! What the monitoring endpoints and the log say about a cluster's JetStream. Placement, scaling and
//! failover are simulated, in `tests/sim/streams/api`.

use ringmesh_test_support::{Cluster, Kind, Layout, Plan, eventually, files_containing};
use serde_json::{Value, json};

const ACCOUNTS: &str = "accounts {
    A { jetstream: enabled, users: [{ user: a, password: p }] }
    SYS { users: [{ user: sys, password: p }] }
}
system_account: SYS
no_auth_user: a";

/// Starts servers `a`, `b`, ... that have formed a JetStream. Each has its name as a tag.
pub(super) fn start(kinds: &[Kind]) -> Cluster {
    start_with(kinds, "jetstream { store_dir: {dir} }")
}

/// Like [`start`], with this `jetstream` block on every server.
pub(super) fn start_with(kinds: &[Kind], jetstream: &str) -> Cluster {
    let routes: Vec<_> = (0..kinds.len()).map(|node| format!("nats://{{{node}}}")).collect();
    let plan = Plan::new(&Layout(kinds.to_vec())).each(|_, node| {
        node.routes.clone_from(&routes);
        node.top = format!("server_tags: [{}]\n", node.name);
    });
    let cluster = plan.top(jetstream).top(ACCOUNTS).start();
    cluster.await_jetstream();
    cluster
}

/// The configuration of a stream `S` with one replica, on the server with this tag.
pub(super) fn stream_on(tag: &str) -> Value {
    json!({ "name": "S", "placement": { "tags": [tag] } })
}

#[test]
fn every_server_reports_the_metadata_group_and_refuses_a_needless_rescue() {
    let cluster = start(&[Kind::DEFAULT; 3]);
    for node in &cluster.nodes {
        let meta = node.monitor("/jsz")["meta_cluster"].take();
        assert!(meta["snapshot"]["pending_entries"].is_u64(), "{meta}");
        eventually("the other servers", || {
            node.monitor("/jsz")["meta_cluster"]["replicas"].as_array().map(Vec::len) == Some(2)
        });
    }
    let mut system = cluster.nodes[1].login("sys", "p");
    assert_eq!(system.js_when_available("STREAM.NAMES", "")["error"]["err_code"], 10039);
    // A valid request would be applied during an election.
    for (body, code) in [("", 10003), ("[]x", 10025), (r#"{"quorum_needed":4}"#, 10224)] {
        let inbox = format!("responses.{code}");
        let sid = system.subscribe(&inbox);
        system.publish_with_reply("$JS.API.META.RESCUE", &inbox, body);
        let mut servers = [(); 3].map(|()| {
            let response = system.message_of(sid).json();
            assert_eq!(response["error"]["err_code"], code, "{response}");
            response["server"].as_str().unwrap().to_owned()
        });
        servers.sort();
        assert_eq!(servers, ["a", "b", "c"]);
    }
}

#[test]
fn monitoring_shows_the_subscriptions_and_the_replication_of_streams() {
    let cluster = start(&[Kind::DEFAULT, Kind::SHARDED]);
    let mut client = cluster.client(0);
    client.js_ok("STREAM.CREATE.S", json!({ "name": "S", "num_replicas": 2 }));
    client.store("S", 1, "x");
    let sum = |path: &str, pointer: &str| -> u64 {
        let reports = cluster.nodes.iter().map(|node| node.monitor(path));
        reports.filter_map(|report| report.pointer(pointer)?.as_u64()).sum()
    };
    eventually("the leader's subscription", || sum("/subsz?subs=true&test=S", "/total") == 1);
    let replicated = cluster.nodes.iter().any(|node| {
        let accounts = node.monitor("/accstatz?unused=true")["account_statz"].take();
        let is_counted =
            |account: &Value| account["acc"] == "A" && account["sent"]["routes"]["msgs"] != 0;
        accounts.as_array().unwrap().iter().any(is_counted)
    });
    assert!(replicated);
}

#[test]
fn a_minority_names_the_streams_that_it_cannot_serve_and_reports_its_rescue() {
    let mut cluster = start(&[Kind::DEFAULT; 3]);
    cluster.client(0).js_ok("STREAM.CREATE.S", json!({ "name": "S", "num_replicas": 3 }));
    eventually("a replica", || cluster.nodes[0].monitor("/jsz")["streams"] == 1);
    (1..3).for_each(|node| cluster.kill(node));
    let survivor = &cluster.nodes[0];
    let health = |query: &str| survivor.monitor(&format!("/healthz{query}"));
    eventually("an unhealthy server", || health("?details=true").to_string().contains("'A > S'"));
    assert_eq!(health("?js-server-only=true")["status"], "ok");

    let state = || survivor.monitor("/raftz")["SYS"]["_meta_"]["state"].take();
    eventually("no leader", || survivor.monitor("/jsz")["meta_cluster"]["leader"].is_null());
    assert_ne!(state(), "LEADER");
    survivor.login("sys", "p").js_ok("META.RESCUE", json!({ "quorum_needed": 1 }));
    eventually("a leader", || state() == "LEADER");
}

#[test]
fn a_consumer_that_is_too_large_for_the_catalog_is_logged_once() {
    let cluster = start(&[Kind::DEFAULT; 3]);
    let mut client = cluster.client(0);
    let mut config = stream_on("a");
    config["storage"] = json!("memory");
    client.js_ok("STREAM.CREATE.S", config);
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
