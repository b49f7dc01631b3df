//! A rollout that replaces the members of a nats-server JetStream cluster, one at a time.

use ringmesh_test_support::layout::Layout;
use ringmesh_test_support::{Cluster, Kind, Plan, eventually};
use serde_json::json;

/// The Helm chart's probes of startup, readiness and liveness, and one more.
const PROBES: [&str; 4] =
    ["", "?js-server-only=true", "?js-enabled-only=true", "?js-meta-only=true"];

#[track_caller]
fn await_probes(cluster: &Cluster, node: usize, text: &str) {
    for probe in PROBES {
        eventually(&format!("{text} in /healthz{probe} of node {node}"), || {
            let health = cluster.nodes[node].try_monitor(&format!("/healthz{probe}"));
            health.is_some_and(|health| health.to_string().contains(text))
        });
    }
}

#[test]
fn a_member_whose_jetstream_is_off_is_unhealthy_and_the_last_one_completes_a_cluster() {
    const HEALTHY: &str = r#""status":"ok""#;
    let routes = ["nats://{0}", "nats://{1}", "nats://{2}"].map(str::to_owned);
    let plan = Plan::new(&Layout(vec![Kind::NatsServer; 3])).top("jetstream { store_dir: {dir} }");
    let mut cluster = plan.each(|_, node| node.routes = routes.to_vec()).start();
    let addresses: Vec<_> = (0..3).map(|node| cluster.route_address(node).to_owned()).collect();
    for node in 0..3 {
        cluster.stop(node);
        let mut plan = cluster.nodes[node].plan.clone();
        plan.kind = Kind::DEFAULT;
        std::fs::remove_dir_all(cluster.nodes[node].dir().join("jetstream")).unwrap();
        cluster.nodes[node].rewrite(plan, &addresses);
        cluster.restart(node);
        if node < 2 {
            await_probes(&cluster, node, "JetStream is off here");
        }
        if node == 0 {
            cluster.reload(node, |plan| {
                plan.top = "jetstream { store_dir: {dir}, defer_to_nats_server: true }".into();
            });
            await_probes(&cluster, node, HEALTHY);
        }
    }
    (0..3).for_each(|node| await_probes(&cluster, node, HEALTHY));
    cluster.client(0).js_ok("STREAM.CREATE.S", json!({"name": "S", "num_replicas": 3}));
}
