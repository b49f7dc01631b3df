//! A cluster of server processes. Nodes keep their ports across restarts.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::client::Client;
use crate::layout::Layout;
use crate::node::{Node, NodePlan, Ports};
use crate::{Kind, eventually, poll};

/// Start attempts when another process has taken a port.
const STARTS_MAX: usize = 5;

/// A cluster builder.
#[derive(Clone)]
pub struct Plan {
    pub nodes: Vec<NodePlan>,
}

impl Plan {
    /// Nodes `a`, `b`, ... of the cluster `mesh`, with the first one as the seed.
    pub fn new(layout: &Layout) -> Self {
        let plan = |(index, kind): (usize, &Kind)| NodePlan {
            kind: *kind,
            binary: None,
            is_monitored: true,
            name: char::from(b'a' + u8::try_from(index).unwrap()).to_string(),
            cluster_name: Some("mesh".to_owned()),
            routes: if index == 0 { Vec::new() } else { vec!["nats://{0}".to_owned()] },
            pool_size: None,
            accounts: Vec::new(),
            cluster: String::new(),
            top: String::new(),
            home: None,
        };
        Self { nodes: layout.0.iter().enumerate().map(plan).collect() }
    }

    /// Changes each node's plan.
    pub fn each(mut self, mut change: impl FnMut(usize, &mut NodePlan)) -> Self {
        self.nodes.iter_mut().enumerate().for_each(|(index, node)| change(index, node));
        self
    }

    /// Adds lines to every node's `cluster {}`.
    pub fn cluster(self, lines: &str) -> Self {
        self.each(|_, node| append(&mut node.cluster, lines))
    }

    /// Adds lines to the top level of every node.
    pub fn top(self, lines: &str) -> Self {
        self.each(|_, node| append(&mut node.top, lines))
    }

    /// Turns off the resumable sessions of the Ringmesh nodes.
    pub fn without_sessions(self) -> Self {
        self.each(|_, node| {
            if node.kind != Kind::NatsServer {
                append(&mut node.top, "resume: false");
            }
        })
    }

    /// Starts the nodes and waits for the full mesh.
    #[track_caller]
    pub fn start(self) -> Cluster {
        let cluster = self.launch();
        cluster.await_full_mesh();
        cluster
    }

    /// Starts the seed, then the other nodes. Does not wait for routes.
    #[track_caller]
    pub fn launch(self) -> Cluster {
        for _ in 1..STARTS_MAX {
            match self.try_launch() {
                Ok(cluster) => return cluster,
                Err(log) if log.contains("address already in use") => {}
                Err(log) => panic!("a node does not start:\n{log}"),
            }
        }
        self.try_launch().unwrap_or_else(|log| panic!("a node finds no port:\n{log}"))
    }

    fn try_launch(&self) -> Result<Cluster, String> {
        let ports: Vec<_> = self.nodes.iter().map(|_| Ports::reserve()).collect();
        let address = |(plan, ports): (&NodePlan, &Ports)| {
            format!("{}:{}", plan.host(), ports.cluster.number)
        };
        let addresses: Vec<_> = self.nodes.iter().zip(&ports).map(address).collect();
        let plans = self.nodes.iter().zip(ports);
        let nodes = plans.map(|(plan, ports)| Node::new(plan.clone(), ports, &addresses)).collect();
        let mut cluster = Cluster { nodes, addresses };
        let (first, others) = cluster.nodes.split_at_mut(1);
        for batch in [first, others] {
            batch.iter_mut().for_each(Node::spawn);
            batch.iter_mut().try_for_each(Node::await_ready)?;
        }
        Ok(cluster)
    }
}

fn append(text: &mut String, lines: &str) {
    text.push_str(lines);
    text.push('\n');
}

/// A running cluster. Dropping it kills the nodes.
pub struct Cluster {
    pub nodes: Vec<Node>,
    addresses: Vec<String>,
}

impl Cluster {
    /// Starts Ringmesh nodes `a`, `b`, ... and waits for the full mesh. `config` is each node's
    /// top-level configuration, with the placeholders of [`crate::Broker::new`].
    #[track_caller]
    pub fn new(nodes: usize, config: &str) -> Self {
        Plan::new(&Layout(vec![Kind::unspecified(); nodes])).top(config).start()
    }

    /// An anonymous client of a node.
    #[track_caller]
    pub fn client(&self, node: usize) -> Client {
        self.client_with(node, "")
    }

    /// A client with additional CONNECT fields, such as `"user":"a","pass":"b"`.
    #[track_caller]
    pub fn client_with(&self, node: usize, fields: &str) -> Client {
        let node = &self.nodes[node];
        let stream = node.dial_port(node.ports.client.number).expect("a node takes clients");
        Client::login(stream, fields)
    }

    /// A client of each node.
    #[track_caller]
    pub fn clients(&self) -> Vec<Client> {
        (0..self.nodes.len()).map(|node| self.client(node)).collect()
    }

    /// The `host:port` that a node advertises to clients.
    pub fn client_address(&self, node: usize) -> String {
        let node = &self.nodes[node];
        format!("{}:{}", node.plan.host(), node.ports.client.number)
    }

    /// A node's address for routes.
    pub fn route_address(&self, node: usize) -> &str {
        &self.addresses[node]
    }

    /// Simulates a crash with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].kill();
    }

    /// Shuts a node down gracefully.
    #[track_caller]
    pub fn stop(&mut self, node: usize) {
        self.nodes[node].signal("TERM");
        self.nodes[node].wait_exit();
    }

    /// Restarts a node on the same ports and waits until it is ready.
    #[track_caller]
    pub fn restart(&mut self, node: usize) {
        // A port may be refused for a moment while the old process's connections end.
        let served = poll(|| {
            self.nodes[node].spawn();
            match self.nodes[node].await_ready() {
                Ok(()) => Some(()),
                Err(log) if log.contains("address already in use") => None,
                Err(log) => panic!("a node does not start again:\n{log}"),
            }
        });
        assert!(served.is_some(), "a node's ports do not come back");
    }

    /// Adds a node, waits until it is ready and returns its index.
    #[track_caller]
    pub fn join(&mut self, plan: NodePlan) -> usize {
        let ports = Ports::reserve();
        self.addresses.push(format!("{}:{}", plan.host(), ports.cluster.number));
        let mut node = Node::new(plan, ports, &self.addresses);
        node.spawn();
        let ready = node.await_ready();
        self.nodes.push(node);
        ready.unwrap_or_else(|log| panic!("the new node does not start:\n{log}"));
        self.nodes.len() - 1
    }

    /// Changes a node's configuration and sends SIGHUP. Does not wait for the reload.
    pub fn reload(&mut self, node: usize, change: impl FnOnce(&mut NodePlan)) {
        let mut plan = self.nodes[node].plan.clone();
        change(&mut plan);
        self.nodes[node].rewrite(plan, &self.addresses);
        self.nodes[node].signal("HUP");
    }

    /// A node's `/routez`.
    #[track_caller]
    pub fn routez(&self, node: usize) -> Value {
        self.nodes[node].try_monitor("/routez").expect("/routez responds")
    }

    /// A node's `/varz`.
    #[track_caller]
    pub fn varz(&self, node: usize) -> Value {
        self.nodes[node].try_monitor("/varz").expect("/varz responds")
    }

    /// The connection ids of a node's routes. A reconnect changes the id.
    #[track_caller]
    pub fn route_ids(&self, node: usize) -> BTreeSet<u64> {
        let routez = self.routez(node);
        let routes = routez["routes"].as_array().into_iter().flatten();
        routes.map(|route| route["rid"].as_u64().unwrap()).collect()
    }

    /// The number of route connections of a node, by remote server name.
    pub fn links(&self, node: usize) -> BTreeMap<String, usize> {
        let mut links = BTreeMap::new();
        let routez = self.nodes[node].try_monitor("/routez").unwrap_or_default();
        for route in routez["routes"].as_array().into_iter().flatten() {
            *links.entry(route["remote_name"].as_str().unwrap_or("?").to_owned()).or_default() += 1;
        }
        links
    }

    /// Waits until every pair of running nodes has exactly the expected route connections.
    #[track_caller]
    pub fn await_full_mesh(&self) {
        let running: Vec<_> =
            (0..self.nodes.len()).filter(|node| self.nodes[*node].is_running()).collect();
        let expected = |one: usize| -> BTreeMap<String, usize> {
            let others = running.iter().filter(|other| **other != one);
            let links = |other: &usize| {
                (self.nodes[*other].plan.name.clone(), self.expected_links(one, *other))
            };
            others.map(links).collect()
        };
        self.await_links(&running.iter().map(|one| (*one, expected(*one))).collect::<Vec<_>>());
    }

    /// Waits until every node is healthy and counts all nodes as members of its JetStream.
    #[track_caller]
    pub fn await_jetstream(&self) {
        for node in &self.nodes {
            eventually("a formed JetStream", || {
                node.try_monitor("/healthz").is_some_and(|health| health["status"] == "ok")
                    && node.monitor("/jsz")["meta_cluster"]["cluster_size"] == self.nodes.len()
            });
        }
    }

    /// Waits until these nodes have exactly these connections.
    #[track_caller]
    pub fn await_links(&self, wanted: &[(usize, BTreeMap<String, usize>)]) {
        let linked = poll(|| {
            let fits = |(node, links): &(usize, _)| self.links(*node) == *links;
            wanted.iter().all(fits).then_some(())
        });
        if linked.is_none() {
            let found: Vec<_> = wanted.iter().map(|(node, _)| (node, self.links(*node))).collect();
            panic!("the mesh is incomplete: wanted {wanted:?}, found {found:?}");
        }
    }

    /// The larger of the two pools, plus a dedicated route for the system account and for each
    /// account that both nodes pin.
    pub fn expected_links(&self, one: usize, other: usize) -> usize {
        let (one, other) = (&self.nodes[one].plan, &self.nodes[other].plan);
        let (Some(pool), Some(other_pool)) = (one.pool(), other.pool()) else { return 1 };
        let shared = one.accounts.iter().filter(|account| other.accounts.contains(account));
        pool.max(other_pool) + 1 + shared.count()
    }
}
