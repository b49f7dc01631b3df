//! Slow routes under each `write_timeout` policy.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_conn::watermarks::WritePolicy;
use ringmesh_ring::sim::{Faults, SimOptions};
use ringmesh_transport::Mode;

use super::client::Client;
use super::harness::Cluster;
use super::history::History;
use super::plan::Shape;

const LATENCY: Duration = Duration::from_millis(10);
/// The socket buffer size, much smaller than a batch.
const WINDOW: usize = 4 << 10;
const MESSAGES: usize = 8;
const MESSAGE_LEN: usize = 4_000;
/// The servers' `write_deadline` is five seconds.
const LONGER_THAN_THE_DEADLINE: Duration = Duration::from_secs(7);
const SHORTER_THAN_THE_DEADLINE: Duration = Duration::from_secs(2);
/// A ping interval too long to make any route stale.
const RARELY: Duration = Duration::from_secs(60);

/// Two servers with a client each: one publishes, one subscribes.
struct Pair {
    cluster: Cluster,
    history: History,
    publisher: Client,
    subscriber: Client,
}

impl Pair {
    /// Only the write deadline closes routes, unless `ping_interval` is short.
    fn new(write_policy: WritePolicy, ping_interval: Duration) -> Self {
        let shape = Shape {
            nodes: 2,
            shards: 1,
            pool_size: Some(1),
            dedicated: false,
            named: true,
            seeds: 2,
            barrier: true,
            ping_interval,
            write_policy,
            compressions: vec![Mode::Off],
            work_per_turn: 1_000_000,
        };
        let faults = Faults { latency_min: LATENCY, latency_max: LATENCY, ..Faults::NONE };
        let world = SimOptions {
            seed: 7,
            faults,
            window: WINDOW,
            connect_timeout: Duration::from_secs(5),
            ..SimOptions::default()
        };
        let mut cluster = Cluster::new(shape, world);
        // As with a nats-server. A session would replace the stalled connection.
        cluster.is_resumable = false;
        (0..2).for_each(|node| cluster.start(node));
        let client = |cluster: &Cluster, node| {
            let peer = cluster.sim.world().dial(cluster.client_address(node));
            Client::new(node, node, peer, true)
        };
        let (publisher, subscriber) = (client(&cluster, 0), client(&cluster, 1));
        let mut pair = Self { cluster, history: History::default(), publisher, subscriber };
        pair.advance_until("a mesh", |pair| pair.cluster.defect().is_none());
        pair.subscriber.subscribe(&mut pair.history, "a.b", None);
        pair.subscriber.ping();
        pair.advance_until("interest", |pair| pair.subscriber.is_flushed());
        // Both have dialled.
        (0..2).for_each(|node| pair.cluster.control(node).ended.clear());
        pair
    }

    fn advance(&mut self, span: Duration) {
        self.cluster.run_for(span);
        self.publisher.read(&mut self.history);
        self.subscriber.read(&mut self.history);
    }

    fn advance_until(&mut self, what: &str, is_so: impl Fn(&mut Self) -> bool) {
        let timeout = self.cluster.now() + Duration::from_secs(60);
        while !is_so(self) {
            assert!(self.cluster.now() < timeout, "waited in vain for {what}");
            self.advance(Duration::from_millis(100));
        }
    }

    /// Publishes more than the socket buffers hold.
    fn flood(&mut self) {
        self.history.begin_round();
        for _ in 0..MESSAGES {
            self.publisher.publish(&mut self.history, "a.b", MESSAGE_LEN);
        }
    }

    /// Lets one socket buffer of data through per `pause`.
    fn trickle(&mut self, pause: Duration) {
        self.cluster.partition(0, 1);
        self.advance(pause);
        self.cluster.heal(0, 1);
        self.advance(LATENCY.mul_f64(1.5));
    }

    /// The route close reasons on the publisher's server.
    fn ended(&mut self) -> &[CloseReason] {
        &self.cluster.control(0).ended
    }

    /// Checks that the routes survive until all messages arrive, which must take more than `pauses`
    /// pauses.
    fn gets_everything(&mut self, pauses: usize) {
        let mut times = 0;
        while !self.has_everything() {
            self.trickle(SHORTER_THAN_THE_DEADLINE);
            times += 1;
            assert!(times < 4 * pauses, "waited in vain for the messages");
        }
        assert!(times > pauses, "the route was not slow");
        assert_eq!(self.ended(), []);
        assert_eq!(self.cluster.control(1).ended, []);
    }

    fn has_everything(&self) -> bool {
        self.history.missing().is_none()
    }
}

#[test]
fn stalled_route_is_closed_at_the_write_deadline_and_redialled() {
    for write_policy in [WritePolicy::Default, WritePolicy::Close] {
        let mut pair = Pair::new(write_policy, RARELY);
        pair.cluster.partition(0, 1);
        pair.flood();
        pair.advance(LONGER_THAN_THE_DEADLINE);
        if write_policy == WritePolicy::Default {
            assert_eq!(pair.ended(), [], "the route stops no publisher");
            pair.advance(LONGER_THAN_THE_DEADLINE);
        }
        assert_eq!(pair.ended(), [CloseReason::SlowConsumerWriteDeadline]);
        pair.cluster.heal(0, 1);
        pair.advance_until("a mesh", |pair| pair.cluster.defect().is_none());
        pair.advance(Duration::from_secs(2));
        pair.history.begin_round();
        pair.publisher.publish(&mut pair.history, "a.b", 0);
        pair.advance_until("a message", |pair| pair.has_everything());
    }
}

#[test]
fn route_whose_peer_sends_but_does_not_read_is_closed_at_the_third_deadline() {
    let mut pair = Pair::new(WritePolicy::Default, RARELY);
    pair.publisher.subscribe(&mut pair.history, "a.c", None);
    pair.advance(SHORTER_THAN_THE_DEADLINE);
    let [from, to] = [0, 1].map(|node| pair.cluster.nodes[node].ip);
    pair.cluster.sim.world().partition_one_way(from, to);
    pair.flood();
    for _ in 0..8 {
        assert_eq!(pair.ended(), []);
        pair.subscriber.publish(&mut pair.history, "a.c", 0);
        pair.advance(SHORTER_THAN_THE_DEADLINE);
    }
    assert_eq!(pair.ended(), [CloseReason::SlowConsumerWriteDeadline]);
    assert_eq!(pair.cluster.reports(0)[0].counters.slow_consumers_routes, 3);
}

#[test]
fn route_loses_nothing_in_pauses_of_two_write_deadlines_under_the_retry_policy() {
    let mut pair = Pair::new(WritePolicy::Retry, RARELY);
    pair.flood();
    (0..2).for_each(|_| pair.trickle(2 * LONGER_THAN_THE_DEADLINE));
    pair.advance_until("the messages", |pair| pair.has_everything());
    assert_eq!(pair.ended(), []);
    assert_eq!(pair.cluster.reports(0)[0].counters.slow_consumers_routes, 4);
}

#[test]
fn slow_route_is_closed_under_the_close_policy() {
    let mut pair = Pair::new(WritePolicy::Close, RARELY);
    pair.flood();
    let mut times = 0;
    while pair.ended().is_empty() && times < 6 {
        pair.trickle(SHORTER_THAN_THE_DEADLINE);
        times += 1;
    }
    assert_eq!(pair.ended(), [CloseReason::SlowConsumerWriteDeadline]);
}

#[test]
fn slow_route_survives_under_the_default_policy() {
    let mut pair = Pair::new(WritePolicy::Default, RARELY);
    pair.flood();
    pair.gets_everything(3);
}

#[test]
fn route_is_not_stale_while_the_backlog_before_its_ping_drains() {
    let interval = SHORTER_THAN_THE_DEADLINE.mul_f64(1.5);
    let mut pair = Pair::new(WritePolicy::Default, interval);
    pair.flood();
    // Two PINGs may be outstanding; a third would normally make the route stale.
    pair.gets_everything(4);
}
