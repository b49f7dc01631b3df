//! Resumable routes: resets and short silences lose, repeat and reorder nothing, and nobody waits
//! for a peer that is gone.

use std::collections::BTreeSet;
use std::time::Duration;

use ringmesh_base::stats::Counters;
use ringmesh_ring::sim::{Faults, Rng, SimOptions, chosen_seeds};
use ringmesh_transport::Mode;

use super::harness::Cluster;
use super::plan::{Plan, Shape};
use super::replay_hint;
use crate::client::Connection;
use crate::wire::ServerOp;

const SECOND: Duration = Duration::from_secs(1);
const SLICE: Duration = Duration::from_millis(50);
const MAX_PENDING: usize = 4 << 20;

/// A client that subscribes to the messages of all others, and checks each as it arrives.
struct Client {
    connection: Connection,
    published: usize,
    /// By client, the messages received from it.
    received: Vec<usize>,
}

/// The payload of a message, from which a single wrong byte stands out.
fn payload(client: usize, number: usize, len: usize) -> Vec<u8> {
    let mut payload = format!("{client} {number} ").into_bytes();
    payload.extend((0..len).map(|at| b'a' + u8::try_from((at / 3 + number) % 23).unwrap()));
    payload
}

impl Client {
    fn read(&mut self) {
        for op in self.connection.receive().ops() {
            match op {
                ServerOp::Info(_) | ServerOp::Ok | ServerOp::Ping | ServerOp::Pong => {}
                ServerOp::Error(text) => panic!("a client received: {text}"),
                ServerOp::Message(message) => {
                    let words: Vec<_> =
                        str::from_utf8(message.payload).unwrap().split(' ').collect();
                    let [from, number] = [0, 1].map(|at| words[at].parse::<usize>().unwrap());
                    assert_eq!(number, self.received[from], "the next message of client {from}");
                    assert!(message.payload == payload(from, number, words[2].len()), "damaged");
                    self.received[from] += 1;
                }
            }
        }
    }
}

struct World {
    cluster: Cluster,
    /// One for each shard, so that some share the shard of a route and some do not.
    clients: Vec<Client>,
    /// The most memory that a server has held for output.
    peak_bytes: usize,
}

impl World {
    /// Starts a cluster. `windows` has the `failover_after` of each server in seconds, or 0 for
    /// `resume: false`.
    fn start(shape: Shape, options: SimOptions, windows: &[u64]) -> Self {
        let mut cluster = Cluster::new(shape, options);
        cluster.max_pending = MAX_PENDING;
        cluster.route_max_pending = MAX_PENDING;
        for (node, window) in windows.iter().enumerate() {
            cluster.is_resumable = *window > 0;
            cluster.failover_after = Duration::from_secs(*window);
            cluster.start(node);
        }
        let mut world = Self { cluster, clients: Vec::new(), peak_bytes: 0 };
        for _ in 0..2 {
            world.run_until("a full mesh", |world| world.cluster.defect().is_none());
            world.run_for(3 * SECOND);
        }
        let shards = usize::from(world.cluster.shape.shards);
        let count = windows.len() * shards;
        for client in 0..count {
            let connection = world.connect(client / shards, r#""verbose":false,"pedantic":false"#);
            connection.subscribe("data", 1);
            world.clients.push(Client { connection, published: 0, received: vec![0; count] });
        }
        world.run_for(2 * SECOND);
        world
    }

    /// Two servers with one route, which the second has dialled.
    fn pair(windows: [u64; 2]) -> Self {
        let shape = Shape {
            nodes: 2,
            shards: 2,
            pool_size: Some(1),
            dedicated: false,
            named: true,
            seeds: 1,
            ping_interval: 30 * SECOND,
            compressions: vec![Mode::Off],
            work_per_turn: 1_000_000,
            ..Plan::fault_free(1).shape
        };
        Self::start(shape, SimOptions { window: 1 << 20, ..SimOptions::default() }, &windows)
    }

    fn connect(&self, node: usize, options: &str) -> Connection {
        let connection =
            Connection::dial(self.cluster.sim.world(), self.cluster.client_address(node));
        connection.connect(options);
        connection
    }

    fn publish(&mut self, client: usize, len: usize) {
        let Client { connection, published, .. } = &mut self.clients[client];
        connection.publish("data", None, None, &payload(client, *published, len));
        *published += 1;
    }

    fn run_for(&mut self, mut span: Duration) {
        while !span.is_zero() {
            let slice = span.min(SLICE);
            self.cluster.run_for(slice);
            self.clients.iter_mut().for_each(Client::read);
            let held = (0..self.cluster.shape.nodes).map(|node| self.cluster.pending_bytes(node));
            self.peak_bytes = held.fold(self.peak_bytes, usize::max);
            span -= slice;
        }
    }

    #[track_caller]
    fn run_until(&mut self, what: &str, is_done: impl Fn(&mut Self) -> bool) {
        let start = self.cluster.now();
        while !is_done(self) {
            assert!(self.cluster.now() - start < 120 * SECOND, "waited in vain for {what}");
            self.run_for(SLICE);
        }
    }

    fn has_delivered_all(&mut self) -> bool {
        let published: Vec<_> = self.clients.iter().map(|client| client.published).collect();
        self.clients.iter().all(|client| client.received == published)
    }

    /// The ids of a server's routes, which only a resumption preserves.
    fn routes(&mut self, node: usize) -> BTreeSet<u64> {
        let reports = self.cluster.reports(node);
        reports.iter().flat_map(|report| &report.routes).map(|route| route.rid).collect()
    }

    fn all_routes(&mut self) -> Vec<BTreeSet<u64>> {
        (0..self.cluster.shape.nodes).map(|node| self.routes(node)).collect()
    }

    fn is_resuming(&mut self) -> bool {
        let mut reports = (0..self.cluster.shape.nodes).flat_map(|node| self.cluster.reports(node));
        reports.any(|report| !report.suspected.is_empty())
    }

    fn counters(&mut self, node: usize) -> Counters {
        let mut sum = Counters::default();
        self.cluster.reports(node).iter().for_each(|report| sum.merge(&report.counters));
        sum
    }

    /// Resets every route of a pair, and lets no new connection through.
    fn cut(&mut self) {
        let world = self.cluster.sim.world().clone();
        world.set_faults(Faults {
            reset: 10_000,
            resets_both_ends: true,
            spares_peers: true,
            ..Faults::NONE
        });
        self.publish(0, 0);
        self.run_for(SLICE);
        self.cluster.partition(0, 1);
        world.set_faults(Faults::NONE);
    }
}

/// Runs a cluster through several faults under traffic. Returns the number of resumptions.
fn outlast_faults(seed: u64) -> u64 {
    let _log = std::env::var_os("SIM_LOG").map(|_| crate::streams::log::print());
    let mut rng = Rng::new(seed).fork("resumption");
    let shape = Shape {
        nodes: [2, 2, 3][rng.below(3)],
        shards: [1, 2, 3][rng.below(3)],
        seeds: 2,
        ping_interval: [5, 10, 30][rng.below(3)] * SECOND,
        ..Plan::fault_free(2 * seed + 1).shape
    };
    let nodes = shape.nodes;
    // A lost SYN is a fault too, which would prolong those below beyond their limits. So is a
    // reset of which the dialling side does not learn.
    let calm = Faults {
        connect_silent: 0,
        resets_both_ends: true,
        spares_peers: true,
        ..Faults::lossless(seed)
    };
    let options = SimOptions {
        seed,
        faults: calm.clone(),
        window: [16 << 10, 64 << 10, 1 << 20][rng.below(3)],

        ..SimOptions::default()
    };
    let mut world = World::start(shape, options, &vec![30; nodes]);
    let network = world.cluster.sim.world().clone();
    let routes = world.all_routes();
    for _ in 0..4 {
        let mut faults = calm.clone();
        let [one, other] = [0, rng.between(1, nodes - 1)].map(|node| world.cluster.nodes[node].ip);
        let kind = rng.below(6);
        // Resets hit the new connections too, so they must end within the second that a session
        // has. Silence must end before the write deadline of five seconds.
        let millis = rng.between(100, if kind < 3 { 500 } else { 4_000 });
        match kind {
            0 | 1 => faults.reset = [30, 200, 1_000][rng.below(3)],
            2 => faults.vanish = 100,
            3 => network.partition_one_way(one, other),
            4 => network.partition_one_way(other, one),
            _ => network.partition(one, other),
        }
        network.set_faults(faults);
        const BURSTS: u32 = 12;
        for _ in 0..BURSTS {
            let client = rng.below(world.clients.len());
            // The last kind of burst makes zero-copy sends overlap.
            let bursts = [(1, 0), (30, 10), (5, 700), (3, 3_000), (1, 70_000), (3, 70_000)];
            let (count, len) = bursts[rng.below(bursts.len())];
            (0..count).for_each(|_| world.publish(client, len));
            world.run_for(Duration::from_millis(millis as u64) / BURSTS);
        }
        network.set_faults(calm.clone());
        network.heal_all();
        world.run_until("every message", World::has_delivered_all);
        // Long enough to notice a route that has vanished without any traffic.
        world.run_for(4 * SECOND);
        world.run_until("every route", |world| !world.is_resuming());
        assert_eq!(world.all_routes(), routes, "a route was closed");
    }
    // The limit counts a payload of 70,000 bytes as that, and the peak counts its block of 128 KiB.
    assert!(world.peak_bytes <= (nodes - 1) * 2 * MAX_PENDING, "{} bytes", world.peak_bytes);
    world.run_until("every acknowledgement", |world| {
        (0..nodes).all(|node| world.cluster.pending_bytes(node) < 1 << 10)
    });
    let counters: Vec<_> = (0..nodes).map(|node| world.counters(node)).collect();
    assert!(counters.iter().all(|counters| counters.sessions_abandoned == 0));
    world.cluster.end();
    counters.iter().map(|counters| counters.sessions_resumed).sum()
}

fn run_seeds(usual: std::ops::Range<u64>) {
    let chosen = chosen_seeds();
    let run = |seed| {
        let _hint = replay_hint("short_faults_lose_nothing", seed);
        outlast_faults(seed)
    };
    let resumptions: u64 = chosen.clone().unwrap_or(usual).map(run).sum();
    eprintln!("{resumptions} resumptions");
    assert!(resumptions > 0 || chosen.is_some());
}

#[test]
fn one_seed() {
    outlast_faults(0);
}

#[test]
#[ignore = "slow"]
fn short_faults_lose_nothing() {
    run_seeds(0..12);
}

#[test]
#[ignore = "takes minutes; the same checks on more seeds"]
fn nightly_more_seeds() {
    run_seeds(12..312);
}

#[test]
fn a_killed_peer_is_given_up_soon_after_its_port_refuses() {
    // Server 0 has accepted the route, so it leaves its peer the time for a handshake.
    for (killed, other, slices) in [(0, 1, 1), (1, 0, 3)] {
        let mut world = World::pair([30, 30]);
        world.cluster.kill(killed, false);
        world.run_for(SLICE * slices);
        assert_eq!(world.routes(other), BTreeSet::new(), "{killed}");
        assert_eq!(world.counters(other).sessions_abandoned, 1);
    }
}

#[test]
fn a_peer_that_shuts_down_ends_the_session_itself() {
    for (stopped, other) in [(0, 1), (1, 0)] {
        let mut world = World::pair([30, 30]);
        world.cluster.stop(stopped);
        world.run_for(SLICE);
        assert_eq!(world.routes(other), BTreeSet::new());
        assert_eq!(world.counters(other).sessions_abandoned, 0);
    }
}

#[test]
fn a_failed_route_closes_after_a_second_whatever_the_window() {
    for windows in [[10, 60], [60, 10]] {
        let mut world = World::pair(windows);
        world.cut();
        world.publish(0, 1_000);
        world.run_for(SECOND * 3 / 4);
        assert!(world.is_resuming() && world.all_routes().iter().all(|routes| routes.len() == 1));
        world.run_for(SECOND / 2);
        assert_eq!(world.all_routes(), [BTreeSet::new(), BTreeSet::new()]);
        let counters = world.counters(0);
        assert!(counters.sessions_abandoned == 1 && counters.session_bytes_abandoned > 1_000);
        world.cluster.heal(0, 1);
        world.run_until("a full mesh", |world| world.cluster.defect().is_none());
        world.cluster.end();
    }
}

#[test]
fn a_window_of_zero_on_either_side_turns_sessions_off() {
    for windows in [[0, 30], [30, 0]] {
        let mut world = World::pair(windows);
        let before = world.routes(0);
        world.cluster.sim.world().set_faults(Faults {
            reset: 10_000,
            spares_peers: true,
            ..Faults::NONE
        });
        world.publish(0, 0);
        world.run_for(SLICE);
        assert!(world.routes(0).is_disjoint(&before) && !world.is_resuming());
    }
}

#[test]
fn silence_closes_a_quiet_route_only_at_its_ping_limit() {
    let mut world = World::pair([5, 5]);
    let routes = world.all_routes();
    world.cluster.partition(0, 1);
    world.publish(0, 1_000);
    world.run_for(55 * SECOND);
    world.cluster.heal(0, 1);
    world.run_until("every message", World::has_delivered_all);
    assert_eq!(world.all_routes(), routes);
    world.cluster.partition(0, 1);
    world.run_for(91 * SECOND);
    assert_eq!(world.all_routes(), [BTreeSet::new(), BTreeSet::new()]);
}

#[test]
fn a_route_at_its_limit_survives_a_pause_of_less_than_two_write_deadlines() {
    for windows in [[30, 30], [0, 0]] {
        let mut world = World::pair(windows);
        let routes = world.all_routes();
        world.cluster.partition(0, 1);
        for _ in 0..3 * MAX_PENDING / 500_000 {
            world.publish(0, 500_000);
            world.run_for(SLICE);
        }
        world.run_for(7 * SECOND);
        world.cluster.heal(0, 1);
        world.run_until("every message", World::has_delivered_all);
        assert_eq!(world.all_routes(), routes);
    }
}

#[test]
fn publishers_wait_two_write_deadlines_for_a_silent_peer() {
    let mut world = World::pair([30, 30]);
    world.cluster.partition(0, 1);
    for _ in 0..3 * MAX_PENDING / 500_000 {
        world.publish(0, 500_000);
        world.run_for(SLICE);
    }
    world.run_for(10 * SECOND);
    assert_eq!(world.clients[1].received[0], world.clients[0].published);
    assert_eq!(world.routes(0), BTreeSet::new());
    assert!(world.counters(0).session_bytes_abandoned >= MAX_PENDING as u64 / 2);
    assert!(world.peak_bytes < MAX_PENDING * 3 / 2, "{} bytes", world.peak_bytes);
    // The other side learns from the refusal of its claim that the session has ended.
    let before = world.routes(1);
    world.cluster.heal(0, 1);
    world.run_for(3 * SECOND);
    assert!(world.routes(1).is_disjoint(&before));
    world.run_until("a full mesh", |world| world.cluster.defect().is_none());
    world.cluster.end();
}
