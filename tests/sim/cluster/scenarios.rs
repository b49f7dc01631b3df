//! The cluster workload, fault injection and final checks.

use std::collections::BTreeSet;
use std::time::Duration;

use ringmesh_ring::Time;
use ringmesh_ring::sim::{Faults, Rng, SimOptions};

use super::client::Client;
use super::harness::Cluster;
use super::history::History;
use super::plan::{Plan, Stats};

const SECOND: Duration = Duration::from_secs(1);
/// The interval between client reads, short enough to respond to PINGs.
const SLICE: Duration = Duration::from_millis(100);
/// The deadline for delivery in the absence of faults.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The deadline for mesh recovery: twice the maximum backoff, plus half-open connection detection.
const MESH_TIMEOUT: Duration = Duration::from_secs(120);
/// A mesh that is complete for this long is stable: simultaneous dials have been resolved.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// The deadline for detecting a stale client.
const STALE_TIMEOUT: Duration = Duration::from_secs(40);

const SUBJECTS: [&str; 6] = ["a.b", "a.c", "a.b.c", "x", "x.y.z", "nobody.is.here"];
const FILTERS: [&str; 10] =
    ["a.b", "a.c", "a.b.c", "x", "a.*", "a.>", "*.b", "x.*.z", "x.y.z", "*.*.*.never"];
const GROUPS: [(&str, &str); 7] = [
    ("a.b", "q1"),
    ("a.*", "q1"),
    ("a.*", "q2"),
    ("x.>", "q2"),
    ("x", "q3"),
    (">", "q4"),
    ("a.b.c", "q1"),
];

struct Scenario {
    cluster: Cluster,
    clients: Vec<Client>,
    history: History,
    rng: Rng,
    calm: Faults,
    found: Stats,
}

/// Runs a plan to completion.
pub fn play(plan: &Plan) -> Stats {
    let mut scenario = Scenario::new(plan);
    for node in 0..plan.shape.nodes {
        scenario.cluster.start(node);
        if scenario.rng.below(3) == 0 {
            let pause = scenario.rng.below(2_000) as u64;
            scenario.advance(Duration::from_millis(pause));
        }
    }
    scenario.found.formation_time = scenario.await_full_mesh();
    scenario.cluster.check_effort();
    for at in 0..plan.clients * plan.shape.nodes {
        scenario.add_client(at % plan.shape.nodes);
    }
    scenario.await_propagation();
    for _ in 0..plan.rounds {
        scenario.round();
    }
    if plan.fault_count > 0 {
        scenario.history.has_faults = true;
        for _ in 0..plan.fault_count {
            scenario.inject_fault();
        }
        scenario.heal_all();
        scenario.history.has_faults = false;
        scenario.probe();
        scenario.round();
    }
    scenario.check_interest();
    scenario.finish()
}

impl Scenario {
    fn new(plan: &Plan) -> Self {
        let mut rng = Rng::new(plan.seed).fork("scene");
        let is_perfect = rng.below(3) == 0;
        let calm = if is_perfect { Faults::NONE } else { Faults::lossless(plan.seed) };
        let world = SimOptions {
            seed: plan.seed,
            faults: calm.clone(),
            window: [2 << 10, 16 << 10, 64 << 10][rng.below(3)],
            connect_timeout: 5 * SECOND,
            give_up: 20 * SECOND,
            ..SimOptions::default()
        };
        let cluster = Cluster::new(plan.shape.clone(), world);
        let found = Stats { runs: 1, servers: plan.shape.nodes as u64, ..Stats::default() };
        let (clients, history) = (Vec::new(), History::default());
        Self { cluster, clients, history, rng, calm, found }
    }

    /// Advances time while clients read.
    fn advance(&mut self, span: Duration) {
        let mut left = span;
        while !left.is_zero() {
            let now = left.min(SLICE);
            self.cluster.run_for(now);
            self.read();
            left -= now;
        }
    }

    fn read(&mut self) {
        for client in &mut self.clients {
            client.read(&mut self.history);
        }
    }

    fn since(&self, start: Time) -> Duration {
        self.cluster.now() - start
    }

    /// Advances time until the mesh is complete and stable, and returns the duration. Simultaneous
    /// dials can establish both connections and then close both.
    fn await_full_mesh(&mut self) -> Duration {
        let start = self.cluster.now();
        let mut complete_since = None;
        loop {
            match self.cluster.defect() {
                Some(defect) => {
                    let took = self.since(start);
                    assert!(
                        took < MESH_TIMEOUT,
                        "mesh incomplete after {MESH_TIMEOUT:?}: {defect}"
                    );
                    complete_since = None;
                }
                None => {
                    let now = self.cluster.now();
                    let since = *complete_since.get_or_insert(now);
                    if self.since(since) >= STABLE_AFTER {
                        return since - start;
                    }
                }
            }
            self.advance(SLICE);
        }
    }

    /// Connects a client and subscribes.
    fn add_client(&mut self, node: usize) {
        let peer = self.cluster.sim.world().dial(self.cluster.client_address(node));
        let id = self.clients.len();
        self.clients.push(Client::new(id, node, peer, self.cluster.shape.barrier));
        for _ in 0..self.rng.below(4) {
            self.subscribe(id);
        }
        self.clients[id].ping();
    }

    fn subscribe(&mut self, client: usize) {
        let client = &mut self.clients[client];
        if self.rng.below(3) == 0 {
            let (filter, queue) = GROUPS[self.rng.below(GROUPS.len())];
            client.subscribe(&mut self.history, filter, Some(queue));
        } else {
            let filter = FILTERS[self.rng.below(FILTERS.len())];
            client.subscribe(&mut self.history, filter, None);
        }
    }

    /// Performs a random operation on a connected client.
    fn act(&mut self) {
        let present: Vec<_> = self.clients.iter().filter(|client| !client.is_closed).collect();
        if present.is_empty() {
            return;
        }
        let id = present[self.rng.below(present.len())].id;
        match self.rng.below(8) {
            0 => self.subscribe(id),
            1 => {
                let at = self.rng.below(16);
                self.clients[id].unsubscribe(&mut self.history, at);
            }
            2 => self.clients[id].ping(),
            _ => {
                let subject = SUBJECTS[self.rng.below(SUBJECTS.len())];
                for _ in 0..self.rng.between(1, 5) {
                    let padding = [0, 10, 100, 3_000, 20_000][self.rng.below(5)];
                    self.clients[id].publish(&mut self.history, subject, padding);
                }
            }
        }
    }

    /// Waits until all subscription changes have propagated.
    fn await_propagation(&mut self) {
        self.clients.iter_mut().filter(|client| !client.is_closed).for_each(Client::ping);
        self.wait("answers", |scenario| {
            let client = scenario.clients.iter().find(|client| !client.is_flushed());
            client.map(|client| format!("client {}: a PING got no PONG", client.id))
        });
        self.advance(2 * SECOND);
        self.history.all_live();
    }

    fn wait(&mut self, what: &str, lacks: impl Fn(&Self) -> Option<String>) {
        let (mut start, mut received) = (self.cluster.now(), self.history.deliveries);
        while let Some(lack) = lacks(self) {
            // Large messages are slow with small socket buffers and high latency.
            if std::mem::replace(&mut received, self.history.deliveries) != self.history.deliveries
            {
                start = self.cluster.now();
            }
            assert!(self.since(start) < DELIVERY_TIMEOUT, "waited in vain for {what}: {lack}");
            self.advance(SLICE);
        }
    }

    /// A fault-free round, in which every message must arrive.
    fn round(&mut self) {
        self.history.begin_round();
        for _ in 0..self.rng.between(10, 60) {
            self.act();
            if self.rng.below(4) == 0 {
                let pause = self.rng.below(20_000) as u64;
                self.advance(Duration::from_micros(pause));
            }
        }
        self.complete();
    }

    fn complete(&mut self) {
        let gone = self.gone();
        self.wait("messages", |scenario| scenario.history.missing());
        self.await_propagation();
        assert_eq!(self.gone(), gone, "a client lost its connection");
        assert_eq!(self.cluster.defect(), None);
    }

    fn gone(&self) -> usize {
        self.clients.iter().filter(|client| client.is_closed).count()
    }

    /// Injects or repairs a fault while the workload continues.
    fn inject_fault(&mut self) {
        let nodes = self.cluster.shape.nodes;
        let (one, other) = (self.rng.below(nodes), self.rng.below(nodes));
        match self.rng.below(10) {
            0 => self.kill(one),
            1 | 2 if !self.cluster.is_up(one) => self.cluster.start(one),
            3 | 4 if one != other => {
                self.cluster.partition(one, other);
                self.found.partitions += 1;
            }
            5 => self.cluster.heal(one, other),
            6 => self.split(one),
            7 => self.worsen(),
            8 => self.cluster.step_clock(one, if other % 2 == 0 { 3_600_000 } else { -3_600_000 }),
            _ => {}
        }
        for _ in 0..self.rng.between(1, 10) {
            self.act();
        }
        if self.cluster.is_up(one) && self.rng.below(2) == 0 {
            self.add_client(one);
        }
        let most = [100, 1_000, 4_000][self.rng.below(3)];
        let pause = self.rng.below(most) as u64;
        self.advance(Duration::from_millis(pause));
    }

    /// Kills a server and disconnects its clients.
    fn kill(&mut self, node: usize) {
        let silently = self.rng.below(2) == 0;
        self.found.kills += u64::from(self.cluster.is_up(node));
        self.cluster.kill(node, silently);
        self.read();
        for client in self.clients.iter_mut().filter(|client| client.node == node) {
            client.leave(&mut self.history);
        }
    }

    /// Partitions the servers up to `border` from the rest.
    fn split(&mut self, border: usize) {
        for one in 0..=border {
            for other in border + 1..self.cluster.shape.nodes {
                self.cluster.partition(one, other);
                self.found.partitions += 1;
            }
        }
    }

    fn worsen(&mut self) {
        let mut faults = Faults::chaos(self.rng.any());
        if self.rng.below(2) == 0 {
            faults.latency_max = Duration::from_millis(self.rng.between(20, 800) as u64);
        }
        self.cluster.sim.world().set_faults(faults);
    }

    /// Repairs all faults and waits for a stable mesh.
    fn heal_all(&mut self) {
        self.cluster.sim.world().set_faults(self.calm.clone());
        self.cluster.sim.world().heal_all();
        for node in 0..self.cluster.shape.nodes {
            if !self.cluster.is_up(node) {
                self.cluster.start(node);
            }
        }
        self.found.recovery_time = self.await_full_mesh();
        self.clients.iter_mut().filter(|client| !client.is_closed).for_each(Client::ping);
        self.advance(STALE_TIMEOUT);
        // A half-open client gets no PONG, and its server drops it.
        for client in self.clients.iter_mut().filter(|client| !client.is_flushed()) {
            client.leave(&mut self.history);
        }
        self.found.clients_lost += self.gone() as u64;
        assert_eq!(self.cluster.defect(), None, "whole no more");
        self.history.all_live();
        self.check_interest();
    }

    /// Publishes on every subject from every server and checks delivery.
    fn probe(&mut self) {
        self.history.begin_round();
        for node in 0..self.cluster.shape.nodes {
            let id = self.clients.len();
            let peer = self.cluster.sim.world().dial(self.cluster.client_address(node));
            self.clients.push(Client::new(id, node, peer, self.cluster.shape.barrier));
            for subject in SUBJECTS.repeat(2) {
                self.clients[id].publish(&mut self.history, subject, 0);
            }
        }
        self.complete();
    }

    /// Checks that each server's remote interest equals the other servers' subscriptions.
    fn check_interest(&mut self) {
        let nodes = self.cluster.shape.nodes;
        let mut wanted = vec![BTreeSet::new(); nodes];
        for sub in self.history.subs.iter().filter(|sub| sub.ended_at.is_none()) {
            let node = self.clients[sub.client].node;
            wanted[node].insert((sub.filter.clone(), sub.queue.clone()));
        }
        let all: usize = wanted.iter().map(BTreeSet::len).sum();
        for (node, own) in wanted.iter().enumerate() {
            let reports = self.cluster.reports(node);
            let known: u64 = reports.iter().map(|report| report.subscriptions_routed).sum();
            assert_eq!(known, (all - own.len()) as u64, "interest known to server {node}");
            let routes: u64 = reports.iter().map(|report| report.routes_open).sum();
            let links = self.cluster.control(node).mesh.links();
            let conns: usize = links.iter().map(|link| link.conns.len()).sum();
            assert_eq!(routes, conns as u64, "routes of server {node}");
            let urls = self.cluster.control(node).client_urls.len();
            assert_eq!(urls, nodes, "URLs advertised to clients of server {node}");
        }
    }

    fn finish(mut self) -> Stats {
        self.cluster.end();
        self.found.messages = self.history.messages.len() as u64;
        self.found.deliveries = self.history.deliveries;
        self.found.dials = self.cluster.dials;
        self.found.trace = self.cluster.sim.world().trace_hash();
        self.found
    }
}
