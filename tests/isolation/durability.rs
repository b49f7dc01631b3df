//! Acknowledged messages are never lost silently.

use std::fs;

use ringmesh_test_support::{Broker, Client, Cluster, eventually};
use serde_json::json;

const STANDALONE: &str = "jetstream { store_dir: {dir} }";

/// Creates stream `S` with three replicas, once the cluster has three voters.
fn create_replicated(client: &mut Client, api: &str) {
    let config = r#"{"name":"S","subjects":["s"],"num_replicas":3}"#;
    eventually("three replicas", || {
        client.request(&format!("{api}.STREAM.CREATE.S"), config).text().contains("\"created\"")
    });
}

fn publish(client: &mut Client, seq: u64) {
    client.store("s", seq, &"x".repeat(10_000));
}

fn await_messages(broker: &Broker, count: u64) {
    eventually("a complete replica", || broker.monitor("/jsz")["messages"] == count);
}

#[test]
fn members_of_one_domain_form_one_jetstream() {
    let cluster = Cluster::new(3, "jetstream { store_dir: {dir}, domain: hub }");
    let mut clients = cluster.clients();
    create_replicated(&mut clients[0], "$JS.hub.API");
    for (seq, client) in (1..).zip(&mut clients) {
        publish(client, seq);
        assert_eq!(client.js_ok("STREAM.INFO.S", "")["state"]["messages"], seq);
    }
    cluster.nodes.iter().for_each(|node| await_messages(node, 3));
}

#[test]
#[ignore = "slow"]
fn another_domain_in_the_cluster_is_a_separate_jetstream() {
    let mut cluster = Cluster::new(2, STANDALONE);
    let [edge, _] = ["edge1", "edge2"].map(|name| {
        let mut plan = cluster.nodes[0].plan.clone();
        plan.name = name.into();
        plan.routes = vec!["nats://{0}".into()];
        plan.top = "jetstream { store_dir: {dir}, domain: edge }\n".into();
        cluster.join(plan)
    });
    cluster.await_full_mesh();
    let mut client = cluster.client(edge);
    for info in ["$JS.edge.API.INFO", "$JS.API.INFO"] {
        eventually(info, || client.request(info, "").text().contains("\"limits\""));
    }
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    assert_eq!(client.request_when_available("$JS.edge.API.INFO", "")["streams"], 0);
    assert_eq!(client.js_ok("INFO", "")["streams"], 1);
}

#[test]
fn a_cluster_member_refuses_a_nats_server_store_and_leaves_it_untouched() {
    for data in ["$G/streams/ORDERS", "$SYS/_js_/_meta_"] {
        let root = tempfile::tempdir().unwrap();
        let store = root.path().join("jetstream");
        fs::create_dir_all(store.join(data)).unwrap();
        fs::write(store.join(data).join("meta.inf"), "{}").unwrap();
        let config = format!(
            "server_name: a\ncluster {{ name: c, listen: {{route}} }}\n\
             jetstream {{ store_dir: {:?} }}",
            root.path()
        );
        let Err(output) = Broker::try_new(&config) else { panic!("started on {data}") };
        assert!(output.contains("ringmesh store import"), "{output}");
        assert_eq!(fs::read_dir(store).unwrap().count(), 1);
    }
}

#[test]
#[ignore = "slow"]
fn a_truncated_replica_is_unhealthy_until_it_is_repaired() {
    let mut cluster = Cluster::new(3, STANDALONE);
    let mut client = cluster.client(0);
    create_replicated(&mut client, "$JS.API");
    (1..=20).for_each(|seq| publish(&mut client, seq));
    cluster.nodes.iter().for_each(|node| await_messages(node, 20));
    let stores: Vec<String> = (0..3)
        .map(|node| cluster.nodes[node].monitor("/jsz"))
        .map(|jsz| jsz["config"]["store_dir"].as_str().unwrap().to_owned())
        .collect();
    (0..3).for_each(|node| cluster.stop(node));

    // The two damaged servers are a quorum, but only the third has the messages.
    for (node, store) in stores.iter().enumerate().take(2) {
        let files = ringmesh_test_support::files_containing(
            format!("{store}/store/segments").as_ref(),
            b"x\r\n",
        );
        assert!(!files.is_empty(), "a segment has the messages");
        for (path, at) in files {
            fs::File::options().write(true).open(path).unwrap().set_len(at as u64).unwrap();
        }
        cluster.restart(node);
    }
    // The scrubber finds the damage.
    cluster.nodes[0].await_log("messages are lost");
    eventually("an unhealthy replica with a leader", || {
        cluster.nodes[0].monitor("/healthz").to_string().contains("the replica is catching up")
    });
    cluster.restart(2);
    eventually("a healthy server", || cluster.nodes[0].monitor("/healthz")["status"] == "ok");
    let mut client = cluster.client(0);
    eventually("the damaged server leads", || {
        let step_down =
            client.js("STREAM.LEADER.STEPDOWN.S", json!({"placement": {"preferred": "a"}}));
        step_down.to_string().contains("already leader")
    });
    for seq in 1..=20 {
        eventually("a repaired message", || {
            client.js("STREAM.MSG.GET.S", json!({"seq": seq}))["message"]["seq"] == seq
        });
    }
}
