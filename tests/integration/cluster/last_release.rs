//! Clusters in which this build runs beside the last release, as during a rolling upgrade.
//!
//! Servers of one format level must understand each other. A message that the older server drops
//! shows only in a mixed cluster, and often only after a crash. `.ci/nightly upgrade` builds the
//! release, and names it in `RINGMESH_RELEASE_BIN`.

use std::path::PathBuf;

use ringmesh_test_support::{Cluster, Kind, Layout, Plan, eventually, skipped};
use serde_json::json;

const NODES: usize = 3;
const CONFIGS: [&str; 2] =
    ["jetstream { store_dir: {dir} }", r#"jetstream { store_dir: {dir}, sync_interval: "2m" }"#];
const STREAM: &str = "S";

/// A cluster with a replicated stream and a consumer, which a test writes to between its steps.
struct Deployment {
    cluster: Cluster,
    release: PathBuf,
    stored: u64,
}

#[derive(Clone, Copy, Debug)]
enum Build {
    Release,
    Current,
}

impl Deployment {
    /// Starts the release on every node. `None` if there is no release to test with.
    fn start(config: &str) -> Option<Self> {
        let Some(release) = std::env::var_os("RINGMESH_RELEASE_BIN").map(PathBuf::from) else {
            skipped("last release: run .ci/nightly upgrade");
            return None;
        };
        let routes: Vec<_> = (0..NODES).map(|node| format!("nats://{{{node}}}")).collect();
        let plan = Plan::new(&Layout(vec![Kind::DEFAULT; NODES])).each(|_, node| {
            node.routes.clone_from(&routes);
            node.binary = Some(release.clone());
        });
        let cluster = plan.top(config).start();
        cluster.await_jetstream();
        let mut client = cluster.client(0);
        let subjects = ["jobs.>"];
        let stream = json!({ "name": STREAM, "subjects": subjects, "num_replicas": NODES });
        client.js_ok("STREAM.CREATE.S", stream);
        let config = json!({ "durable_name": "C", "ack_policy": "explicit" });
        client.js_ok("CONSUMER.CREATE.S.C", json!({ "stream_name": STREAM, "config": config }));
        let mut deployment = Self { cluster, release, stored: 0 };
        deployment.write(0);
        Some(deployment)
    }

    /// Stores some messages through `node`, each on a subject of its own.
    fn write(&mut self, node: usize) {
        let mut client = self.cluster.client(node);
        for _ in 0..20 {
            self.stored += 1;
            let seq = self.stored;
            client.store(&format!("jobs.{seq}"), seq, &seq.to_string());
        }
    }

    /// Starts a node that is down, and waits until it is healthy and has every message.
    fn bring_back(&mut self, node: usize, build: Build) {
        self.cluster.nodes[node].plan.binary = match build {
            Build::Release => Some(self.release.clone()),
            Build::Current => None,
        };
        self.cluster.restart(node);
        self.cluster.await_jetstream();
        eventually("a replica that has caught up", || {
            self.cluster.nodes[node].monitor("/jsz")["messages"] == self.stored
        });
    }

    /// Moves the stream's leader to `node`.
    fn lead(&self, node: usize) {
        let name = &self.cluster.nodes[node].plan.name;
        let mut client = self.cluster.client(node);
        eventually("the chosen leader", || {
            let is_leader = client.js_ok("STREAM.INFO.S", "")["cluster"]["leader"] == **name;
            if !is_leader {
                let body = json!({ "placement": { "preferred": name } });
                client.js_when_available("STREAM.LEADER.STEPDOWN.S", body);
            }
            is_leader
        });
    }

    /// Checks that the replica of `node` has every message and the consumer.
    #[track_caller]
    fn check(&self, node: usize) {
        self.lead(node);
        let mut client = self.cluster.client(node);
        for seq in 1..=self.stored {
            let request = json!({ "last_by_subj": format!("jobs.{seq}") });
            let message = client.js_ok("STREAM.MSG.GET.S", request)["message"].take();
            assert_eq!(message["seq"], seq);
            assert_eq!(message["data"], data_encoding::BASE64.encode(seq.to_string().as_bytes()));
        }
        assert_eq!(client.js_ok("CONSUMER.INFO.S.C", "")["num_pending"], self.stored);
    }
}

#[test]
#[ignore = "needs the last release"]
fn nightly_a_rolling_upgrade_and_its_way_back_lose_nothing() {
    for config in CONFIGS {
        let Some(mut deployment) = Deployment::start(config) else { return };
        for build in [Build::Current, Build::Release] {
            for node in 0..NODES {
                deployment.cluster.stop(node);
                deployment.write((node + 1) % NODES);
                deployment.bring_back(node, build);
                deployment.check(node);
            }
        }
    }
}

#[test]
#[ignore = "needs the last release"]
fn nightly_a_crashed_follower_catches_up_under_a_leader_of_the_other_build() {
    const FOLLOWER: usize = 2;
    let pairs = [(Build::Release, Build::Current), (Build::Current, Build::Release)];
    for (config, (leader, follower)) in CONFIGS.iter().flat_map(|it| pairs.map(|pair| (it, pair))) {
        let Some(mut deployment) = Deployment::start(config) else { return };
        for node in 0..FOLLOWER {
            deployment.cluster.stop(node);
            deployment.bring_back(node, leader);
        }
        // The first crash leaves a store of the release, and the second one of the follower's
        // own build.
        for _ in 0..2 {
            deployment.lead(0);
            deployment.write(0);
            deployment.cluster.kill(FOLLOWER);
            deployment.write(0);
            deployment.bring_back(FOLLOWER, follower);
        }
        // Without the leader, a write commits only if the follower counts towards the quorum.
        deployment.cluster.kill(0);
        deployment.write(FOLLOWER);
        deployment.bring_back(0, leader);
        deployment.check(FOLLOWER);
    }
}
