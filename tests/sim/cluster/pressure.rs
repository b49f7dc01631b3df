//! Backpressure with random rates and topologies, where the operator has set `max_pending`. A fast
//! subscriber on the producer's server loses nothing, and neither does a producer that fills a
//! route. Without `stall_for_slow_consumers`, a recipient that keeps up never waits for a slow
//! client, and a producer whose recipients are all slower still loses nothing.

use std::ops::Range;
use std::time::Duration;

use ringmesh_base::stats::Counters;
use ringmesh_conn::watermarks::WritePolicy;
use ringmesh_ring::Time;
use ringmesh_ring::sim::{Rng, SimOptions, chosen_seeds, seeds};
use ringmesh_transport::Mode;

use super::harness::Cluster;
use super::plan::Shape;
use super::replay_hint;
use crate::client::Connection;
use crate::wire::ServerOp;

const MAX_PENDING: usize = 512 << 10;
const ROUTE_MAX_PENDING: usize = 2 << 20;
/// Publishers write and subscribers read once per step. Rates are in bytes per step.
const STEP: Duration = Duration::from_millis(1);
const DELAY_MAX: Duration = Duration::from_millis(3);

/// A subscriber of one subject.
struct Reader {
    peer: Connection,
    /// `None` if it reads at once.
    rate: Option<usize>,
    received: usize,
    longest_delay: Duration,
}

struct World {
    cluster: Cluster,
    rng: Rng,
    readers: Vec<Reader>,
}

impl World {
    fn new(seed: u64, memory_limits: &[usize]) -> Self {
        Self::with(seed, memory_limits, |_| {})
    }

    fn isolating(seed: u64, memory_limits: &[usize]) -> Self {
        Self::with(seed, memory_limits, |cluster| cluster.stall_for_slow = false)
    }

    fn with(seed: u64, memory_limits: &[usize], adjust: fn(&mut Cluster)) -> Self {
        let options = SimOptions { seed, window: 16 << 10, ..SimOptions::default() };
        let mut rng = ringmesh_ring::sim::SimWorld::new(seed).rng("pressure");
        let shape = Shape {
            nodes: 2 + rng.below(2),
            shards: [1, 2, 3][rng.below(3)],
            pool_size: Some(1),
            dedicated: false,
            named: true,
            seeds: 1,
            barrier: false,
            ping_interval: Duration::from_secs(60),
            write_policy: WritePolicy::Default,
            compressions: vec![Mode::Off],
            work_per_turn: 1_000_000,
        };
        let mut cluster = Cluster::new(shape, options);
        cluster.max_pending = MAX_PENDING;
        cluster.route_max_pending = ROUTE_MAX_PENDING;
        cluster.max_pending_total = memory_limits[rng.below(memory_limits.len())];
        adjust(&mut cluster);
        (0..cluster.shape.nodes).for_each(|node| cluster.start(node));
        while cluster.defect().is_some() {
            cluster.run_for(Duration::from_millis(500));
        }
        Self { cluster, rng, readers: Vec::new() }
    }

    /// Connects to a random shard of one of the first `nodes` servers.
    fn connect(&mut self, nodes: usize) -> Connection {
        let node = self.rng.below(nodes);
        self.connect_to(node)
    }

    fn connect_to(&mut self, node: usize) -> Connection {
        let address = self.cluster.client_address(node);
        for _ in 0..self.rng.below(3) {
            self.cluster.sim.world().dial(address).finish();
        }
        let peer = Connection::dial(self.cluster.sim.world(), address);
        peer.connect(r#""verbose":false"#);
        peer
    }

    /// Adds a subscriber, and returns its index. `interest` may include a queue group.
    fn subscribe(&mut self, nodes: usize, interest: &str, rate: Option<usize>) -> usize {
        let node = self.rng.below(nodes);
        self.subscribe_at(node, interest, rate)
    }

    fn subscribe_at(&mut self, node: usize, interest: &str, rate: Option<usize>) -> usize {
        let peer = self.connect_to(node);
        peer.subscribe(interest, 1);
        self.cluster.run_for(STEP);
        self.readers.push(Reader { peer, rate, received: 0, longest_delay: Duration::ZERO });
        self.readers.len() - 1
    }

    /// Publishes a message that says when it was written.
    fn publish(&self, publisher: &Connection, subject: &str, len: usize) {
        let mut payload = self.cluster.now().nanos().to_le_bytes().to_vec();
        payload.resize(len, 0);
        publisher.publish(subject, None, None, &payload);
    }

    fn step(&mut self) {
        for Reader { peer, rate, .. } in &self.readers {
            rate.iter().for_each(|rate| peer.read(*rate));
        }
        self.cluster.run_for(STEP);
        let now = self.cluster.now();
        for reader in &mut self.readers {
            reader.peer.receive().ops().for_each(|op| {
                if let ServerOp::Message(message) = op {
                    let sent = u64::from_le_bytes(*message.payload.first_chunk().unwrap());
                    reader.longest_delay = reader.longest_delay.max(now - Time::from_nanos(sent));
                    reader.received += 1;
                }
            });
        }
    }

    fn counters(&mut self) -> Counters {
        let mut sum = Counters::default();
        for node in 0..self.cluster.shape.nodes {
            self.cluster.reports(node).iter().for_each(|report| sum.merge(&report.counters));
        }
        sum
    }
}

/// A publisher of bulk data for slow subscribers.
struct Source {
    peer: Connection,
    len: usize,
    per_step: usize,
    /// A subscriber that keeps up, and the steps between its ticks; `None` if it gets the bulk
    /// data. The publisher may have no such subscriber at all.
    healthy: Option<(usize, Option<usize>)>,
    /// The messages for that subscriber.
    sent: usize,
}

fn run_beside_slow_recipients(seed: u64) -> Counters {
    let mut world = World::isolating(seed, &[1 << 30, MAX_PENDING]);
    let nodes = world.cluster.shape.nodes;
    let mut sources = Vec::new();
    for number in 0..=world.rng.below(2) {
        let len = [200, 1_500, 9_000][world.rng.below(3)];
        let per_step = (4_000 + world.rng.below(8_000)) / len + 1;
        for _ in 0..=world.rng.below(2) {
            let rate = len * per_step * world.rng.below(7) / 10;
            let group = ["", " workers"][world.rng.below(2)];
            world.subscribe(nodes, &format!("bulk.{number}{group}"), Some(rate));
        }
        let healthy = match world.rng.below(4) {
            0 => None,
            1 => Some((world.subscribe(nodes, &format!("bulk.{number}"), None), None)),
            _ => {
                let interval = 1 + world.rng.below(150);
                Some((world.subscribe(nodes, &format!("tick.{number}"), None), Some(interval)))
            }
        };
        sources.push(Source { peer: world.connect(nodes), len, per_step, healthy, sent: 0 });
    }
    // A quiet client starts late. It also writes to the slow subscribers, before its first tick.
    let quiet = world.connect(nodes);
    let listener = world.subscribe(nodes, "quiet", None);
    let quiet_from = 50 + world.rng.below(100);
    let steps = 200;
    for step in 0..steps {
        for (number, source) in sources.iter_mut().enumerate() {
            match source.healthy {
                Some((_, None)) => source.sent += source.per_step,
                Some((_, Some(interval))) if step % interval == 0 => {
                    world.publish(&source.peer, &format!("tick.{number}"), 8);
                    source.sent += 1;
                }
                Some(_) | None => {}
            }
            for _ in 0..source.per_step {
                world.publish(&source.peer, &format!("bulk.{number}"), source.len);
            }
        }
        if step >= quiet_from {
            world.publish(&quiet, if step < quiet_from + 3 { "bulk.0" } else { "quiet" }, 8);
        }
        world.step();
    }
    (0..3).for_each(|_| world.step());
    let healthy = sources.iter().filter_map(|source| Some((source.healthy?.0, source.sent)));
    for (reader, sent) in healthy.chain([(listener, steps - quiet_from - 3)]) {
        let Reader { received, longest_delay, .. } = world.readers[reader];
        assert!(longest_delay <= DELAY_MAX, "reader {reader} has waited for {longest_delay:?}");
        assert!(received >= sent, "reader {reader} has {received} of {sent} messages");
    }
    let counters = world.counters();
    world.cluster.end();
    counters
}

#[test]
fn one_seed() {
    run_beside_slow_recipients(0);
    run_with_a_cut_route(0);
}

#[test]
#[ignore = "slow"]
fn a_recipient_that_keeps_up_does_not_wait_for_one_that_lags() {
    let chosen = chosen_seeds();
    let mut sum = Counters::default();
    for seed in seeds(0..30) {
        let _hint = replay_hint("a_recipient_that_keeps_up_does_not_wait_for_one_that_lags", seed);
        sum.merge(&run_beside_slow_recipients(seed));
    }
    let outcomes = [sum.stalled_clients, sum.slow_consumers_clients];
    assert!(chosen.is_some() || !outcomes.contains(&0), "paused, closed: {outcomes:?}");
}

#[test]
#[ignore = "slow"]
fn a_producer_whose_recipients_are_all_slower_loses_nothing() {
    run_with_only_slow_recipients(seeds(0..10));
}

#[test]
#[ignore = "slow"]
fn a_fast_subscriber_gets_a_local_burst_beside_a_faster_one() {
    for seed in seeds(0..6) {
        let name = "a_fast_subscriber_gets_a_local_burst_beside_a_faster_one";
        let _hint = replay_hint(name, seed);
        let mut world = World::new(seed, &[1 << 30]);
        for node in 0..world.cluster.shape.nodes {
            world.subscribe_at(node, "bulk", None);
        }
        run_without_losses(world, 1, 20_000);
    }
}

#[test]
#[ignore = "slow"]
fn a_full_link_slows_only_the_publishers_that_fill_it() {
    for seed in seeds(0..10) {
        let _hint = replay_hint("a_full_link_slows_only_the_publishers_that_fill_it", seed);
        run_with_a_cut_route(seed);
    }
}

/// The routes to the last server carry nothing for a while. A publisher of bulk data and one of
/// small messages both feed a subscriber behind them, and one of their own that keeps up.
fn run_with_a_cut_route(seed: u64) {
    const STEPS: usize = 600;
    let mut world = World::new(seed, &[4 * ROUTE_MAX_PENDING]);
    let far = world.cluster.shape.nodes - 1;
    let remote = world.subscribe_at(far, "far.*", None);
    let [status, local] = ["status", "local"].map(|subject| world.subscribe_at(0, subject, None));
    let [heavy, light] = [(); 2].map(|()| world.connect(1));
    world.cluster.run_for(STEP);
    world.cluster.partition(0, far);
    let len = [500, 9_000, 40_000][world.rng.below(3)];
    let mut bulk = 0;
    for step in 0..STEPS {
        // Unless it is slowed, this is more than the memory limit.
        for _ in 0..40_000 / len {
            if heavy.unsent() < 100_000 {
                world.publish(&heavy, "far.bulk", len);
                bulk += 1;
            }
        }
        if step % 100 == 0 {
            world.publish(&heavy, "status", 8);
            world.publish(&light, "far.small", 8);
        }
        // What a client sends elsewhere does not count against it.
        world.publish(&light, "local", 8_000);
        world.step();
    }
    let Reader { received, longest_delay, .. } = world.readers[local];
    assert!(received == STEPS && longest_delay <= DELAY_MAX, "{received}, {longest_delay:?}");
    assert!(bulk * len > ROUTE_MAX_PENDING, "the publisher was stopped before the limit");
    assert!(bulk * len < 2 * ROUTE_MAX_PENDING, "{bulk} messages of {len} bytes");
    world.cluster.heal(0, far);
    (0..200).for_each(|_| world.step());
    assert_eq!(world.readers[remote].received, bulk + STEPS / 100);
    assert_eq!(world.readers[status].received, STEPS / 100);
    assert_eq!(world.counters().slow_consumers(), 0);
    world.cluster.end();
}

/// The route is far from its own limit, and is cut for too short a time to count as silent.
#[test]
fn publishers_stop_for_a_link_before_memory_runs_out() {
    const TOTAL: usize = 2 << 20;
    const LEN: usize = 20_000;
    for seed in seeds(0..4) {
        let _hint = replay_hint("publishers_stop_for_a_link_before_memory_runs_out", seed);
        let mut world = World::with(seed, &[TOTAL], |cluster| cluster.route_max_pending = 1 << 30);
        let far = world.cluster.shape.nodes - 1;
        // The local subscriber keeps up, so only the link can hold a publisher.
        let [local, remote] = [0, far].map(|node| world.subscribe_at(node, "feed", None));
        let [heavy, light] = [(); 2].map(|()| world.connect_to(0));
        world.cluster.run_for(STEP);
        world.cluster.partition(0, far);
        let mut sent = 0;
        let mut publish = |world: &mut World, publisher: &Connection, len| {
            let before = world.readers[local].received;
            world.publish(publisher, "feed", len);
            sent += 1;
            (0..4).for_each(|_| world.step());
            world.readers[local].received > before
        };
        (0..2 * TOTAL / LEN).for_each(|_| _ = publish(&mut world, &heavy, LEN));
        let used = world.cluster.pending_bytes(0);
        assert!((TOTAL / 4 * 3..TOTAL / 8 * 7).contains(&used), "{used} bytes");
        assert!((0..3).all(|_| publish(&mut world, &light, 8)), "a trickle goes on");

        // Pausing does not help against publishers that send one message each.
        let mut publishers = Vec::new();
        while world.cluster.pending_bytes(0) <= TOTAL / 8 * 7 + LEN {
            let publisher = world.connect_to(0);
            assert!(publish(&mut world, &publisher, LEN));
            publishers.push(publisher);
        }
        assert!(!(0..3).all(|_| publish(&mut world, &light, 8)), "even a trickle stops");

        world.cluster.heal(0, far);
        (0..500).for_each(|_| world.step());
        assert_eq!([local, remote].map(|reader| world.readers[reader].received), [sent; 2]);
        assert_eq!(world.counters().slow_consumers(), 0);
        world.cluster.end();
    }
}

#[test]
#[ignore = "takes minutes; the same checks on more seeds"]
fn nightly_more_seeds() {
    for seed in 30..400 {
        let _hint = replay_hint("a_recipient_that_keeps_up_does_not_wait_for_one_that_lags", seed);
        run_beside_slow_recipients(seed);
    }
    run_with_only_slow_recipients(10..200);
}

fn run_with_only_slow_recipients(seeds: Range<u64>) {
    for seed in seeds {
        let _hint = replay_hint("a_producer_whose_recipients_are_all_slower_loses_nothing", seed);
        for start in [World::new, World::isolating] {
            let world = start(seed, &[1 << 30]);
            let nodes = world.cluster.shape.nodes;
            run_without_losses(world, nodes, 7_000);
        }
    }
}

/// Adds slower subscribers and a fast producer to the first `nodes` servers, and checks that every
/// subscriber gets everything.
fn run_without_losses(mut world: World, nodes: usize, rate_min: usize) {
    for _ in 0..=world.rng.below(4) {
        let rate = rate_min + world.rng.below(11_000);
        world.subscribe(nodes, "bulk", Some(rate));
    }
    let producer = world.connect(nodes);
    let len = [500, 3_000, 9_000][world.rng.below(3)];
    let count = 6 * MAX_PENDING / len;
    let mut sent = 0;
    for _ in 0..1_000 {
        // The producer is ten times as fast as its subscribers, unless its socket is full.
        while sent < count && producer.unsent() < 150_000 {
            world.publish(&producer, "bulk", len);
            sent += 1;
        }
        world.step();
        if world.readers.iter().all(|reader| reader.received == count) {
            break;
        }
    }
    for Reader { received, rate, .. } in &world.readers {
        assert_eq!(*received, count, "the subscriber with the rate {rate:?}");
    }
    assert!(world.counters().stalled_clients > 0);
    world.cluster.end();
}
