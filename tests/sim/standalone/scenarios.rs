//! Hand-written scenarios for rare interleavings.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_base::ids::ShardId;
use ringmesh_base::report::Stage;
use ringmesh_ring::Ring;
use ringmesh_ring::sim::{Faults, SimOptions};
use ringmesh_routing::mailbox::BarrierGuard;
use ringmesh_shard::ShardCommand;

use super::client::{Behaviour, Client, ConnectOptions};
use super::oracle::History;
use crate::server::{Config, Server};

/// A server, its clients and their history.
pub(super) struct Scenario {
    pub(super) server: Server,
    pub(super) history: History,
    pub(super) clients: Vec<Client>,
}

impl Scenario {
    /// Starts a server with authenticated clients, assigned to shards round-robin.
    pub(super) fn new(config: &Config, clients: usize) -> Self {
        let mut scenario = Self {
            server: Server::start(config),
            history: History::default(),
            clients: Vec::new(),
        };
        for _ in 0..clients {
            let connect_options = ConnectOptions::default();
            let mut client = Client::dial(
                &scenario.server,
                &mut scenario.history,
                Behaviour::Stays,
                connect_options,
            );
            client.connect(None);
            scenario.clients.push(client);
            scenario.flush(scenario.clients.len() - 1);
        }
        scenario
    }

    /// PING and PONG.
    #[track_caller]
    fn flush(&mut self, at: usize) {
        self.clients[at].ping(&mut self.history);
        self.wait("a PONG", |scenario| scenario.clients[at].is_flushed());
    }

    #[track_caller]
    pub(super) fn wait(&mut self, what: &str, is_done: impl Fn(&mut Self) -> bool) {
        for _ in 0..crate::server::STEPS_MAX {
            if is_done(self) {
                return;
            }
            let goes_on = self.server.step();
            for client in &mut self.clients {
                client.read(&mut self.history);
            }
            assert!(goes_on || is_done(self), "nothing will ever happen, but not yet: {what}");
        }
        panic!("no end in sight: {what}");
    }

    /// Advances time, then lets the clients read.
    pub(super) fn run_for(&mut self, span: Duration) {
        self.server.run_for(span);
        for client in &mut self.clients {
            client.read(&mut self.history);
        }
    }

    pub(super) fn subscribe(&mut self, at: usize, filter: &str) -> usize {
        let sub = self.clients[at].subscribe(&mut self.history, filter, None, 0, None);
        self.flush(at);
        sub
    }

    /// Runs only one shard while time advances.
    fn turn_only(&mut self, shard: usize, times: usize) {
        for _ in 0..times {
            self.server.sim.world().advance(Duration::from_millis(10));
            self.server.turn_only(shard);
        }
    }

    /// Runs only one shard until it has drained its input and sleeps.
    fn turn_to_sleep(&mut self, shard: usize) {
        self.turn_only(shard, 20);
        let node = self.server.shard(shard);
        let before = node.ring_mut().counters().sleeps;
        while node.ring_mut().counters().sleeps == before {
            node.turn(Duration::MAX).unwrap();
        }
    }

    pub(super) fn publish(&mut self, at: usize, subject: &str, len: usize) {
        self.clients[at].publish(&mut self.history, subject, None, None, len);
    }

    /// The number of messages that a subscription has received.
    pub(super) fn got(&self, sub: usize) -> usize {
        self.history.subs[sub].got.values().map(Vec::len).sum()
    }

    fn subscriptions(&mut self) -> u64 {
        self.server.reports().iter().map(|report| report.subscriptions_open).sum()
    }

    fn reasons(&mut self) -> Vec<&'static str> {
        self.server.closed().iter().filter_map(|report| Some(report.end.as_ref()?.reason)).collect()
    }
}

#[test]
fn final_send_completion_frees_the_connection() {
    let faults = Faults { zero_copy_late: 10_000, ..Faults::NONE };
    let world = SimOptions { faults, ..SimOptions::default() };
    let mut scenario =
        Scenario::new(&Config { world, max_pending: 256 << 10, ..Config::default() }, 2);
    scenario.subscribe(0, "big");
    scenario.clients[0].peer.stop_reading();
    for _ in 0..4 {
        scenario.publish(1, "big", 100_000);
    }
    scenario.flush(1);
    scenario.server.run_for(Duration::from_secs(1));
    assert_eq!(scenario.reasons(), ["Slow Consumer (Pending Bytes)"]);
    scenario.server.end();
}

/// A successful send wakes the ring only on request, and no other event wakes it here.
#[test]
fn output_larger_than_a_batch_is_flushed_on_an_idle_server() {
    let faults = Faults { zero_copy_copied: 10_000, ..Faults::NONE };
    let (buffer_bytes, window) = (64 << 10, 64 << 20);
    let world = SimOptions { faults, buffer_bytes, window, ..SimOptions::default() };
    let mut scenario =
        Scenario::new(&Config { world, max_pending: 64 << 20, ..Config::default() }, 2);
    let sub = scenario.subscribe(0, "much");
    // From now on it is copied.
    scenario.publish(1, "much", 100_000);
    scenario.flush(1);
    for _ in 0..40 {
        scenario.publish(1, "much", 100_000);
    }
    scenario.run_for(Duration::from_secs(1));
    assert_eq!(scenario.got(sub), 41);
    scenario.server.end();
}

#[test]
fn request_during_an_in_flight_send_gets_an_immediate_response() {
    let mut scenario = Scenario::new(&Config { barrier: true, ..Config::default() }, 1);
    let before = scenario.clients[0].pongs;
    for filter in ["a", "b", "c"] {
        scenario.clients[0].subscribe(&mut scenario.history, filter, None, 0, None);
        scenario.clients[0].ping(&mut scenario.history);
    }
    scenario.run_for(Duration::from_millis(500));
    assert_eq!(scenario.clients[0].pongs - before, 3);
    scenario.server.end();
}

#[test]
fn rejected_client_gets_an_error_and_is_closed_on_an_idle_server() {
    let mut scenario = Scenario::new(&Config::default(), 1);
    scenario.clients[0].peer.send(b"HELLO\r\n");
    scenario.run_for(Duration::from_millis(500));
    assert!(scenario.clients[0].peer.ended().is_some());
    assert_eq!(scenario.clients[0].errors, ["Unknown Protocol Operation"]);
    scenario.server.end();
}

#[test]
fn mailbox_backlog_carries_over_to_the_next_turn() {
    let mut scenario = Scenario::new(&Config { shards: 2, ..Config::default() }, 2);
    let began = scenario.server.sim.world().now();
    for number in 0..3_000 {
        let filter = format!("s.{number}");
        scenario.clients[0].subscribe(&mut scenario.history, &filter, Some("q"), 0, None);
    }
    scenario.flush(0);
    let spent = scenario.server.sim.world().now() - began;
    assert!(spent < Duration::from_secs(1), "{spent:?}");
    scenario.publish(1, "s.2999", 16);
    scenario.flush(1);
    scenario.flush(0);
    scenario.server.end();
}

#[test]
fn deferred_mailbox_messages_wake_the_receiver() {
    let mut scenario = Scenario::new(&Config { shards: 2, ..Config::default() }, 1);
    for number in 0..1_100 {
        let filter = format!("s.{number}");
        scenario.clients[0].subscribe(&mut scenario.history, &filter, Some("q"), 0, None);
    }
    scenario.clients[0].ping(&mut scenario.history);
    // Overfill the mailbox, drain it, then post the remainder.
    scenario.turn_only(0, 20);
    scenario.turn_to_sleep(1);
    scenario.turn_only(0, 20);
    scenario.run_for(Duration::from_millis(500));
    assert!(scenario.clients[0].is_flushed());
    scenario.server.end();
}

#[test]
fn a_barrier_of_the_control_thread_waits_for_a_long_mailbox() {
    let mut scenario = Scenario::new(&Config { shards: 2, ..Config::default() }, 2);
    let sub = scenario.subscribe(1, "last");
    // Shard 1 needs several turns for these changes of interest, and the message is behind them.
    for number in 0..900 {
        let filter = format!("s.{number}");
        scenario.clients[0].subscribe(&mut scenario.history, &filter, Some("q"), 0, None);
    }
    scenario.publish(0, "last", 16);
    scenario.turn_only(0, 20);
    let guard: BarrierGuard = Arc::new(());
    scenario.server.broadcast(|| ShardCommand::Barrier(Arc::clone(&guard)));
    scenario.server.run_until("the barrier", || Arc::strong_count(&guard) == 1);
    scenario.server.broadcast(|| ShardCommand::End);
    scenario.run_for(Duration::from_millis(500));
    assert_eq!(scenario.got(sub), 1);
    scenario.server.end();
}

#[test]
fn new_connection_does_not_block_shutdown() {
    for shards in [1, 2, 4] {
        for steps in 0..20 {
            let mut server = Server::start(&Config { shards, ..Config::default() });
            let world = server.sim.world().clone();
            let _peers: Vec<_> = (0..8).map(|_| world.dial(server.address)).collect();
            for _ in 0..steps {
                server.step();
            }
            server.end();
        }
    }
}

#[test]
fn write_deadline_applies_to_a_fully_blocked_send() {
    let config = Config { write_deadline: Duration::from_secs(2), ..Config::default() };
    let mut scenario = Scenario::new(&config, 2);
    scenario.subscribe(0, "big");
    scenario.clients[0].peer.stop_reading();
    // Fill the socket buffer exactly.
    let line = "MSG big 1 65517\r\n\r\n".len();
    scenario.publish(1, "big", config.world.window - line);
    scenario.flush(1);
    scenario.server.run_for(Duration::from_millis(500));
    scenario.publish(1, "big", 100_000);
    scenario.flush(1);
    scenario.server.run_for(Duration::from_secs(5));
    assert_eq!(scenario.reasons(), ["Slow Consumer (Write Deadline)"]);
    scenario.server.end();
}

#[test]
fn a_reserved_subject_stays_reserved_when_it_is_repeated() {
    let mut scenario = Scenario::new(&Config::default(), 2);
    scenario.subscribe(0, ">");
    for line in ["PUB $GR.x 2\r\nhi\r\n", "PUB a $JS.ACK.x 2\r\nhi\r\n"] {
        scenario.clients[1].peer.send(line.repeat(3).as_bytes());
        scenario.flush(1);
    }
    scenario.flush(0);
    assert_eq!(scenario.clients[1].errors.len(), 6);
    scenario.server.end();
}

/// Large socket buffers, so that one turn receives a lot of input.
fn large_buffers() -> SimOptions {
    SimOptions { buffers: 4096, buffer_bytes: 64 << 10, window: 1 << 20, ..SimOptions::default() }
}

#[test]
#[ignore = "slow"]
fn full_mailbox_stalls_publishers_until_drained() {
    let mut scenario =
        Scenario::new(&Config { shards: 2, world: large_buffers(), ..Config::default() }, 34);
    let sub = scenario.subscribe(1, "s");
    let publishers: Vec<usize> = (0..34).step_by(2).collect();
    for at in &publishers {
        (0..40).for_each(|_| scenario.publish(*at, "s", 100_000));
    }
    // The other shard has no turn for two seconds.
    for _ in 0..200 {
        scenario.server.shard(0).turn(Duration::ZERO).unwrap();
        scenario.server.sim.world().advance(Duration::from_millis(10));
    }
    let unsent: usize = publishers.iter().map(|at| scenario.clients[*at].peer.unsent()).sum();
    assert!(unsent > 25 << 20, "only {unsent} bytes of 68 MB wait at the publishers");
    let all = publishers.len() * 40;
    scenario.wait("all messages", |scenario| scenario.got(sub) == all);
    assert!(scenario.server.counters().stalled_clients > 0);
    scenario.server.end();
}

#[test]
fn slow_consumer_on_another_shard_does_not_stall_unrelated_publishers() {
    let config =
        Config { shards: 2, world: large_buffers(), max_pending: 2 << 20, ..Config::default() };
    let mut scenario = Scenario::new(&config, 4);
    scenario.subscribe(1, "slow");
    let fast = scenario.subscribe(3, "fast");
    scenario.clients[1].peer.stop_reading();
    (0..180).for_each(|_| scenario.publish(0, "slow", 10_000));
    scenario.flush(0);
    for _ in 0..20 {
        scenario.publish(0, "fast", 16);
        // A trickle, so that it is slow and not stalled.
        scenario.clients[1].peer.read(100);
        scenario.server.run_for(Duration::from_millis(10));
    }
    scenario.clients[3].read(&mut scenario.history);
    assert!(scenario.got(fast) >= 19, "{} of 20", scenario.got(fast));
    scenario.server.end();
}

#[test]
#[ignore = "slow"]
fn on_request_a_slow_consumer_does_not_delay_other_subscribers() {
    for shards in [1, 2, 4] {
        let config =
            Config { shards, world: large_buffers(), max_pending: 2 << 20, ..Config::default() };
        let config = Config { stall_for_slow: false, ..config };
        let mut scenario = Scenario::new(&config, 5);
        scenario.subscribe(1, "s");
        let fast = scenario.subscribe(2, "s");
        scenario.clients[1].peer.stop_reading();
        for number in 1..400 {
            scenario.publish(0, "s", 10_000);
            scenario.clients[1].peer.read(100);
            scenario.server.run_for(Duration::from_micros(100));
            scenario.clients[2].read(&mut scenario.history);
            assert_eq!(scenario.got(fast), number, "{shards} shards");
        }
        assert_eq!(scenario.server.counters().stalled_clients, 0, "{shards} shards");
        assert_eq!(scenario.reasons(), ["Slow Consumer (Pending Bytes)"]);
        scenario.server.end();
    }
}

/// nats-server slows the publisher to 6.4 MB/s, or to a message in 2 ms, while the last quarter of
/// the queue fills. Here that quarter is as large as by default.
#[test]
#[ignore = "slow"]
fn a_subscriber_that_stops_or_crawls_delays_others_no_longer_than_on_nats_server() {
    for (shards, size, crawl, millis_max) in
        [(1, 4_000, 0, 2_700), (2, 100_000, 0, 350), (2, 4_000, 1_000, 2_700)]
    {
        let world = SimOptions { window: 256 << 10, ..large_buffers() };
        let mut scenario = Scenario::new(&Config { shards, world, ..Config::default() }, 3);
        scenario.subscribe(1, "s");
        let healthy = scenario.subscribe(2, "tick");
        scenario.clients[1].peer.stop_reading();
        scenario.publish(0, "tick", 16);
        (0..(70 << 20) / size).for_each(|_| scenario.publish(0, "s", size));
        scenario.publish(0, "tick", 16);
        for _ in 0..millis_max / 10 {
            scenario.clients[1].peer.read(crawl);
            scenario.run_for(Duration::from_millis(10));
        }
        assert_eq!(scenario.got(healthy), 2, "{shards} shards, {size} bytes");
        assert!(scenario.server.counters().stalled_clients > 0);
        assert_eq!(scenario.reasons(), ["Slow Consumer (Pending Bytes)"]);
        scenario.server.end();
    }
}

#[test]
#[ignore = "slow"]
fn a_subscriber_that_pauses_loses_nothing_that_nats_server_would_deliver() {
    for shards in [1, 2] {
        let config =
            Config { shards, world: large_buffers(), max_pending: 16 << 20, ..Config::default() };
        let mut scenario = Scenario::new(&config, 3);
        let subs = [1, 2].map(|at| scenario.subscribe(at, "s"));
        scenario.clients[1].peer.stop_reading();
        (0..2_500).for_each(|_| scenario.publish(0, "s", 8_000));
        scenario.run_for(Duration::from_millis(800));
        scenario.clients[1].peer.resume();
        scenario.run_for(Duration::from_secs(1));
        assert_eq!(subs.map(|sub| scenario.got(sub)), [2_500; 2], "{shards} shards");
        scenario.server.end();
    }
}

#[test]
#[ignore = "slow"]
fn publisher_resumes_when_its_subscriber_catches_up() {
    for size in [1_000, 10_000, 100_000] {
        let config = Config { world: large_buffers(), max_pending: 2 << 20, ..Config::default() };
        let mut scenario = Scenario::new(&config, 2);
        let sub = scenario.subscribe(1, "s");
        scenario.clients[1].peer.stop_reading();
        let count = (4 << 20) / size;
        (0..count).for_each(|_| scenario.publish(0, "s", size));
        scenario.server.run_for(Duration::from_millis(30));
        assert_eq!(scenario.server.counters().stalled_clients, 1);
        // The blocked bytes are sent first, then the rest, with no other event to trigger it.
        scenario.clients[1].peer.resume();
        scenario.server.run_for(Duration::from_millis(1));
        scenario.clients[1].read(&mut scenario.history);
        assert_eq!(scenario.got(sub), count, "{size} bytes each");
        scenario.server.end();
    }
}

#[test]
fn a_burst_within_the_allowance_does_not_pause_its_publisher() {
    for shards in [1, 2] {
        let mut scenario =
            Scenario::new(&Config { shards, max_pending: 2 << 20, ..Config::default() }, 2);
        scenario.subscribe(1, "s");
        scenario.clients[1].peer.stop_reading();
        (0..100).for_each(|_| scenario.publish(0, "s", 10_000));
        scenario.flush(0);
        assert_eq!(scenario.server.counters().stalled_clients, 0);
        scenario.server.end();
    }
}

#[test]
fn the_largest_backlog_pays_for_the_memory_limit() {
    for shards in [1, 2] {
        let config = Config { shards, max_pending_total: 1 << 20, ..Config::default() };
        let mut scenario = Scenario::new(&config, 4);
        let small = scenario.subscribe(0, "small");
        scenario.subscribe(1, "large");
        let healthy = scenario.subscribe(2, "*");
        (0..2).for_each(|at| scenario.clients[at].peer.stop_reading());
        // The smaller backlog is the one that crosses the limit.
        for (subject, count) in [("large", 200), ("small", 120)] {
            for _ in 0..count {
                scenario.publish(3, subject, 4_000);
                scenario.run_for(Duration::from_millis(1));
            }
        }
        assert_eq!(scenario.got(healthy), 320);
        assert_eq!(scenario.reasons(), ["Slow Consumer (Pending Bytes)"]);
        scenario.clients[0].peer.resume();
        scenario.wait("the smaller backlog", |scenario| scenario.got(small) == 120);
        assert_eq!(scenario.server.counters().stalled_clients, 0);
        scenario.server.end();
    }
}

/// The reset is noticed by the receive, or by the send of a message to the publisher.
#[test]
fn received_input_is_executed_after_a_reset() {
    for (window, is_written_to) in [(4 << 10, false), (4 << 10, true), (256 << 10, true)] {
        let world = SimOptions { window, ..SimOptions::default() };
        let config = Config { world, max_pending: 1 << 20, ..Config::default() };
        let mut scenario = Scenario::new(&config, 3);
        let sub = scenario.subscribe(0, "s");
        scenario.subscribe(1, "publisher");
        scenario.clients[0].peer.stop_reading();
        let mut count = 0;
        let mut after_pause = 3;
        while after_pause > 0 {
            scenario.publish(1, "s", 1_000);
            scenario.run_for(Duration::from_micros(100));
            count += 1;
            after_pause -= scenario.server.counters().stalled_clients;
        }
        if window > 64 << 10 {
            // More than the shard buffers for a paused connection, so some stays in the socket.
            (0..200).for_each(|_| scenario.publish(1, "s", 1_000));
            scenario.run_for(Duration::from_micros(100));
            count += 200;
        }
        scenario.clients[1].peer.reset();
        if is_written_to {
            scenario.publish(2, "publisher", 16);
        }
        scenario.run_for(Duration::from_millis(1));
        scenario.clients[0].peer.resume();
        scenario.run_for(Duration::from_millis(10));
        assert_eq!(scenario.got(sub), count);
        assert!(matches!(scenario.reasons()[..], ["Read Error" | "Write Error"]));
        scenario.server.end();
    }
}

#[test]
#[ignore = "slow"]
fn publishers_stalled_on_one_subscriber_resume_together() {
    const PUBLISHERS: usize = 100;
    for shards in [1, 2] {
        let config =
            Config { shards, world: large_buffers(), max_pending: 2 << 20, ..Config::default() };
        let mut scenario = Scenario::new(&config, PUBLISHERS + 1);
        let sub = scenario.subscribe(0, "s");
        scenario.clients[0].peer.stop_reading();
        for _ in 0..6 {
            (1..=PUBLISHERS).for_each(|at| scenario.publish(at, "s", 5_000));
            scenario.server.run_for(Duration::from_millis(10));
        }
        let held = scenario.server.counters().stalled_clients;
        assert!(held > 20, "{held}, {shards} shards");
        scenario.clients[0].peer.resume();
        scenario.server.run_for(Duration::from_millis(2));
        scenario.clients[0].read(&mut scenario.history);
        assert_eq!(scenario.got(sub), 6 * PUBLISHERS, "{shards} shards");
        scenario.server.end();
    }
}

#[test]
#[ignore = "slow"]
fn bulk_publishers_share_a_bursty_subscriber() {
    const PUBLISHERS: usize = 100;
    const MESSAGES: usize = 200;
    // The subscriber's socket holds several chunks, so sends rarely block.
    let world = SimOptions { window: 4 << 20, ..large_buffers() };
    let config = Config { world, max_pending: 32 << 20, ..Config::default() };
    let mut scenario = Scenario::new(&config, PUBLISHERS + 1);
    let sub = scenario.subscribe(0, "s");
    scenario.clients[0].peer.stop_reading();
    for at in 1..=PUBLISHERS {
        (0..MESSAGES).for_each(|_| scenario.publish(at, "s", 10_000));
    }
    scenario.server.run_for(Duration::from_millis(10));
    assert_eq!(scenario.server.counters().stalled_clients, PUBLISHERS as u64);
    let mut bursts = 0;
    while bursts < 1000 && scenario.got(sub) < PUBLISHERS * MESSAGES {
        scenario.clients[0].peer.read(8 << 20);
        scenario.server.run_for(Duration::from_micros(200));
        scenario.clients[0].read(&mut scenario.history);
        bursts += 1;
    }
    // The subscriber reads 4 MB per burst, and progress never depends on a timer.
    assert!(bursts < 60, "{bursts} bursts for 200 MB");
    scenario.server.end();
}

#[test]
#[ignore = "slow"]
fn queue_message_for_a_departed_member_is_redirected_without_duplicates() {
    for shards in [1, 2, 4] {
        for seed in 0..10 {
            let world = SimOptions { seed, window: 4 << 20, ..large_buffers() };
            let mut scenario = Scenario::new(&Config { shards, world, ..Config::default() }, 6);
            let Scenario { clients, history, .. } = &mut scenario;
            let leaver = clients[1].subscribe(history, "s", Some("q"), 0, None);
            clients[1].subscribe(history, "bulk", None, 0, None);
            clients[2].subscribe(history, "s", Some("q"), 0, None);
            clients[2].subscribe(history, "s", None, 0, None);
            clients[4].subscribe(history, "s", None, 0, None);
            (0..5).for_each(|at| scenario.flush(at));
            // Queue more than the other shard reads in one turn, so that its member leaves first.
            (0..15).for_each(|_| scenario.publish(0, "bulk", 135_000));
            (0..100).for_each(|_| scenario.publish(0, "s", 16));
            scenario.history.end_sub(leaver);
            scenario.clients[1].peer.send(b"UNSUB 1\r\n");
            scenario.flush(0);
            scenario.server.run_for(Duration::from_secs(1));
            (0..5).for_each(|at| scenario.flush(at));
            assert_eq!(scenario.history.check_groups(|_| false), 100, "{shards} shards");
            scenario.server.end();
        }
    }
}

#[test]
#[ignore = "slow"]
fn pong_covers_a_queue_message_forwarded_to_a_third_shard() {
    let mut redirected = 0;
    for seed in 0..10 {
        let world = SimOptions { seed, window: 4 << 20, ..large_buffers() };
        let mut scenario = Scenario::new(&Config { shards: 3, world, ..Config::default() }, 3);
        let Scenario { clients, history, .. } = &mut scenario;
        let leaver = clients[1].subscribe(history, "s", Some("q"), 0, None);
        clients[1].subscribe(history, "bulk", None, 0, None);
        let stayer = clients[2].subscribe(history, "s", Some("q"), 0, None);
        (0..3).for_each(|at| scenario.flush(at));
        // Queue more than the second shard reads in one turn, so that its member leaves first. The
        // third shard does not run.
        (0..15).for_each(|_| scenario.publish(0, "bulk", 135_000));
        scenario.publish(0, "s", 16);
        let Scenario { clients, history, .. } = &mut scenario;
        clients[0].ping(history);
        scenario.turn_only(0, 20);
        scenario.history.end_sub(leaver);
        scenario.clients[1].peer.send(b"UNSUB 1\r\n");
        scenario.turn_only(1, 20);
        scenario.turn_only(0, 20);
        let Scenario { clients, history, .. } = &mut scenario;
        clients[0].read(history);
        assert!(!clients[0].is_flushed(), "seed {seed}: a PONG before the third shard's turn");
        (0..3).for_each(|at| scenario.flush(at));
        assert_eq!((scenario.got(leaver), scenario.got(stayer)), (0, 1));
        redirected += scenario.server.counters().mailbox_in_msgs - 16;
        scenario.server.end();
    }
    assert!(redirected > 0, "no message was passed on");
}

#[test]
fn a_queue_message_does_not_come_back_to_a_publisher_without_echo() {
    let connect_options =
        ConnectOptions { no_echo: true, headers: false, ..ConnectOptions::default() };
    let world = SimOptions { window: 4 << 20, ..large_buffers() };
    for (shards, own) in [(1, 0), (2, 2), (4, 4)] {
        let mut scenario = Scenario::new(
            &Config { shards, world: world.clone(), ..Config::default() },
            own.max(2),
        );
        let Scenario { server, clients, history } = &mut scenario;
        let mut quiet = Client::dial(server, history, Behaviour::Stays, connect_options);
        quiet.connect(None);
        clients.push(quiet);
        let quiet = clients.len() - 1;
        clients[quiet].subscribe(history, "s", Some("q"), 0, None);
        let leaver = clients[1].subscribe(history, "s", Some("q"), 0, None);
        clients[1].subscribe(history, "bulk", None, 0, None);
        scenario.flush(1);
        scenario.flush(quiet);
        (0..15).for_each(|_| scenario.publish(quiet, "bulk", 135_000));
        (0..100).for_each(|_| scenario.publish(quiet, "s", 16));
        scenario.history.end_sub(leaver);
        scenario.clients[1].peer.send(b"UNSUB 1\r\n");
        scenario.flush(quiet);
        scenario.flush(1);
        scenario.flush(quiet);
        scenario.server.end();
    }
}

#[test]
fn every_stage_of_a_message_between_shards_is_measured() {
    let mut scenario = Scenario::new(&Config { shards: 2, ..Config::default() }, 2);
    let sub = scenario.subscribe(0, "far");
    scenario.publish(1, "far", 16);
    scenario.wait("the message", |scenario| scenario.got(sub) == 1);
    // A shard that sleeps between its sends times only every 17th.
    for _ in 0..17 {
        (0..2).for_each(|client| scenario.flush(client));
    }
    let reports = scenario.server.reports();
    let counted = |shard: ShardId, stage: Stage| -> u64 {
        let latencies = reports.iter().filter(|report| report.shard == shard);
        let hists = latencies.flat_map(|report| &report.latency);
        hists.filter(|(of, _)| *of == stage).map(|(_, hist)| hist.count()).sum()
    };
    for stage in [Stage::Delivery, Stage::Processing, Stage::Send, Stage::Turn] {
        assert!(
            counted(ShardId(0), stage) > 0 && counted(ShardId(1), stage) > 0,
            "{}",
            stage.name()
        );
    }
    assert_eq!((counted(ShardId(0), Stage::Mailbox), counted(ShardId(1), Stage::Mailbox)), (1, 0));
    scenario.server.end();
}

#[test]
fn large_payloads_use_the_fixed_buffer_if_there_is_one() {
    for (shards, pool_bytes, refuses_pool) in
        [(1, 1 << 20, false), (3, 1 << 20, false), (1, 0, false), (1, 1 << 20, true)]
    {
        let world = SimOptions { pool_bytes, refuses_pool, window: 1 << 20, ..Default::default() };
        let mut scenario = Scenario::new(&Config { shards, world, ..Config::default() }, 3);
        let subs = [0, 1].map(|at| scenario.subscribe(at, "big"));
        for count in 1..=3 {
            scenario.publish(2, "big", 100_000);
            scenario
                .wait("the message", |scenario| subs.iter().all(|sub| scenario.got(*sub) == count));
        }
        let counters = scenario.server.counters();
        let expected = if pool_bytes == 0 || refuses_pool { (0, 6) } else { (6, 0) };
        assert_eq!((counters.fixed_buffer_sends, counters.fallback_sends), expected);
        scenario.server.end();
    }
}

#[test]
fn slow_connections_do_not_keep_the_registered_pool() {
    const LEN: usize = 100_000;
    for is_publisher in [false, true] {
        let world = SimOptions { pool_bytes: 5 * LEN, ..SimOptions::default() };
        let mut scenario = Scenario::new(&Config { world, ..Config::default() }, 6);
        let fast = scenario.subscribe(0, "fast");
        let slow = [2, 3].map(|at| scenario.subscribe(at, "slow"));
        // Four payloads fill the pool.
        for at in 2..6 {
            if is_publisher {
                scenario.clients[at].peer.send(format!("PUB nobody {LEN}\r\nstart").as_bytes());
            } else {
                scenario.clients[at].peer.stop_reading();
                scenario.publish(1, "slow", LEN);
            }
            scenario.run_for(Duration::from_millis(100));
        }
        assert!(scenario.server.reports()[0].registered_pool.used > 4 * LEN);
        let mut fixed_sends = Vec::new();
        for count in 1..=2 {
            let before = scenario.server.counters().fixed_buffer_sends;
            scenario.publish(1, "fast", LEN);
            scenario.wait("the message", |scenario| scenario.got(fast) == count);
            fixed_sends.push(scenario.server.counters().fixed_buffer_sends - before);
        }
        // The first message finds the pool exhausted. A payload in flight is not evicted, and one
        // with two recipients is copied once.
        let counters = scenario.server.counters();
        assert_eq!((fixed_sends, counters.registered_pool_misses), (vec![0, 1], 1));
        assert_eq!(counters.registered_pool_evictions, if is_publisher { 4 } else { 3 });
        if is_publisher {
            scenario.clients[2].peer.send(format!("{}\r\n", "x".repeat(LEN - 5)).as_bytes());
            scenario.flush(2);
        } else {
            (2..6).for_each(|at| scenario.clients[at].peer.resume());
            scenario.wait("the backlog", |scenario| slow.iter().all(|sub| scenario.got(*sub) == 4));
        }
        scenario.server.end();
    }
}

#[test]
fn zero_copy_is_disabled_when_the_kernel_copies() {
    for copied in [0, 10_000] {
        let faults = Faults { zero_copy_copied: copied, ..Faults::NONE };
        let world = SimOptions { faults, ..SimOptions::default() };
        let mut scenario = Scenario::new(&Config { world, ..Config::default() }, 2);
        let sub = scenario.subscribe(0, "big");
        for count in 1..=5 {
            scenario.publish(1, "big", 100_000);
            scenario.wait("the message", |scenario| scenario.got(sub) == count);
        }
        let counters = scenario.server.counters();
        let (tried, reported) = (counters.zero_copy_sends, counters.zero_copy_copied);
        assert!(if copied == 0 {
            tried >= 5 && reported == 0
        } else {
            tried == 1 && reported == 1
        });
        scenario.server.end();
    }
}

#[test]
fn no_message_waits_for_the_release_of_a_zero_copy_send() {
    let one_way = Duration::from_millis(100);
    let (buffer_bytes, window) = (64 << 10, 64 << 20);
    let world = SimOptions { buffer_bytes, window, ..SimOptions::default() };
    let mut scenario = Scenario::new(&Config { world, ..Config::default() }, 2);
    let sub = scenario.subscribe(0, "far");
    let distant = Faults { latency_min: one_way, latency_max: one_way, ..Faults::NONE };
    scenario.server.sim.world().set_faults(distant);
    // The sends of the second round overlap, and the simulated kernel reports copies for some.
    for (round, zero_copy_sends) in [(1, 1), (2, 11)] {
        for len in [100_000, 100].repeat(10) {
            scenario.publish(1, "far", len);
            scenario.run_for(Duration::from_millis(1));
        }
        scenario.run_for(2 * one_way);
        assert_eq!(scenario.got(sub), 20 * round);
        let counters = scenario.server.counters();
        assert_eq!((counters.zero_copy_sends, counters.zero_copy_copied), (zero_copy_sends, 0));
        assert!(scenario.server.pending_bytes() >= 100_000, "unreleased memory counts");
        scenario.run_for(2 * one_way);
        assert_eq!(scenario.server.pending_bytes(), 0);
    }
    scenario.server.end();
}

#[test]
#[ignore = "slow"]
fn unreleased_sends_stay_within_the_limits_and_close_no_client() {
    const LIMIT: usize = 2 << 20;
    for (max_pending, max_pending_total) in [(LIMIT / 2, 1 << 30), (64 << 20, LIMIT)] {
        // The socket takes everything, and the peer acknowledges nothing.
        let world = SimOptions { window: 64 << 20, ..SimOptions::default() };
        let config = Config { world, max_pending, max_pending_total, ..Config::default() };
        let mut scenario = Scenario::new(&config, 2);
        scenario.subscribe(0, "big");
        for number in 0..60 {
            if number == 1 {
                scenario.clients[0].peer.vanish();
            }
            scenario.publish(1, "big", 100_000);
            scenario.run_for(Duration::from_millis(1));
            assert!(scenario.server.pending_bytes() < LIMIT);
        }
        assert!(scenario.server.counters().zero_copy_sends > 2);
        assert!(scenario.reasons().is_empty());
        scenario.server.end();
    }
}

#[test]
fn client_that_only_sends_pongs_is_pinged_every_interval() {
    let ping_interval = Duration::from_millis(500);
    let mut scenario = Scenario::new(&Config { ping_interval, ..Config::default() }, 1);
    let mut ping_count = 0;
    // The first PING follows CONNECT by two seconds, and the tenth is nine intervals later.
    for _ in 0..130 {
        scenario.server.run_for(Duration::from_millis(50));
        let pings =
            scenario.clients[0].peer.take().windows(6).filter(|at| at == b"PING\r\n").count();
        for _ in 0..pings {
            scenario.clients[0].peer.send(b"PONG\r\n");
        }
        ping_count += pings;
    }
    assert!(ping_count >= 9, "pinged {ping_count} times");
    assert_eq!(scenario.reasons(), [""; 0]);
    scenario.server.end();
}

#[test]
fn client_draining_the_backlog_before_a_ping_is_not_stale() {
    let ping_interval = Duration::from_millis(500);
    let mut scenario = Scenario::new(&Config { ping_interval, ..Config::default() }, 2);
    let sub = scenario.subscribe(0, "bulk");
    scenario.clients[0].peer.stop_reading();
    (0..20).for_each(|_| scenario.publish(1, "bulk", 100_000));
    scenario.flush(1);
    let goes_on = |scenario: &mut Scenario, bytes| {
        scenario.clients[0].peer.read(bytes);
        scenario.server.run_for(Duration::from_millis(100));
        scenario.clients[1].read(&mut scenario.history);
    };
    // After ten intervals the PING is still queued behind part of the backlog.
    (0..50).for_each(|_| goes_on(&mut scenario, 20_000));
    assert!(scenario.got(sub) < 20);
    assert_eq!(scenario.reasons(), [""; 0]);
    // Without read progress, the client becomes stale.
    (0..50).for_each(|_| goes_on(&mut scenario, 0));
    assert_eq!(scenario.reasons(), ["Stale Connection"]);
    scenario.server.end();
}

/// Other clients are served while one pipelines a thousand SUBs and disconnects.
#[test]
fn subscription_churn_does_not_block_other_clients() {
    const MANY: u64 = 1_000;
    let world = SimOptions { buffer_bytes: 64 << 10, window: 64 << 20, ..SimOptions::default() };
    let config = Config { world, work_per_turn: 16_000, ..Config::default() };
    let mut scenario = Scenario::new(&config, 3);
    let sub = scenario.subscribe(1, "beside");
    for at in 0..MANY {
        let filter = format!("many.{at}");
        scenario.clients[0].subscribe(&mut scenario.history, &filter, None, 0, None);
    }
    scenario.clients[0].ping(&mut scenario.history);
    scenario.publish(2, "beside", 16);
    scenario.wait("a message", |scenario| scenario.got(sub) == 1);
    assert!(!scenario.clients[0].is_flushed(), "all SUBs were carried out before");
    scenario.wait("a PONG", |scenario| scenario.clients[0].is_flushed());
    assert_eq!(scenario.subscriptions(), MANY + 1);

    scenario.clients[0].peer.reset();
    scenario.wait("the end of a client", |scenario| !scenario.reasons().is_empty());
    scenario.publish(2, "beside", 16);
    scenario.wait("another message", |scenario| scenario.got(sub) == 2);
    assert!(scenario.subscriptions() > MANY / 2, "all were taken out before");
    scenario.wait("the end of its subscriptions", |scenario| scenario.subscriptions() == 1);
    scenario.server.end();
}

/// One client sends many small messages that are costly to route, and another one a single message.
#[test]
#[ignore = "slow"]
fn client_is_read_after_bounded_work_for_other_clients() {
    const OWN: usize = 2_000;
    const BULK: usize = 3_000;
    for seed in 0..8 {
        let world =
            SimOptions { seed, buffer_bytes: 64 << 10, window: 1 << 20, ..SimOptions::default() };
        let mut scenario = Scenario::new(&Config { world, ..Config::default() }, 3);
        let sub = scenario.subscribe(1, "quiet");
        // Each message matches all of these and is delivered to none.
        let own: String = (0..OWN).map(|at| format!("SUB own {at}\r\n")).collect();
        let connect = r#"CONNECT {"verbose":false,"pedantic":false,"echo":false}"#;
        scenario.clients[0].peer.send(format!("{connect}\r\n{own}").as_bytes());
        scenario.wait("subscriptions", |scenario| scenario.subscriptions() == OWN as u64 + 1);
        let before = scenario.server.counters().in_msgs;
        // Alternating sizes avoid the fast path, which would match only once.
        let pair = "PUB own 0\r\n\r\nPUB own 1\r\nx\r\n";
        scenario.clients[0].peer.send(pair.repeat(BULK / 2).as_bytes());
        scenario.publish(2, "quiet", 16);
        scenario.wait("the message", |scenario| scenario.got(sub) == 1);
        let meanwhile = scenario.server.counters().in_msgs - before;
        assert!(
            meanwhile < BULK as u64 / 4,
            "seed {seed}: {meanwhile} messages of another client first"
        );
        scenario.wait("the rest", |scenario| {
            scenario.server.counters().in_msgs == before + BULK as u64 + 1
        });
        scenario.server.end();
    }
}

/// A small message received in the same turn as bulk input is sent before the bulk is processed.
#[test]
fn small_message_is_sent_before_concurrent_bulk_output() {
    const BULK: usize = 500;
    let world = SimOptions { buffer_bytes: 64 << 10, window: 1 << 20, ..SimOptions::default() };
    let mut scenario = Scenario::new(&Config { world, ..Config::default() }, 3);
    let sub = scenario.subscribe(1, "quiet");
    let send_bulk = |scenario: &mut Scenario| {
        let message = format!("PUB nobody 100\r\n{}\r\n", "x".repeat(100));
        scenario.clients[0].peer.send(message.repeat(BULK).as_bytes());
    };
    // From now on its input arrives one chunk at a time.
    let start = scenario.server.counters().in_msgs;
    send_bulk(&mut scenario);
    scenario.wait("the first bulk", |scenario| {
        scenario.server.counters().in_msgs == start + BULK as u64
    });
    send_bulk(&mut scenario);
    scenario.publish(2, "quiet", 16);
    scenario.turn_only(0, 1);
    assert_eq!(
        scenario.server.counters().in_msgs,
        start + BULK as u64 + 1,
        "bulk was handled first"
    );
    scenario.wait("the message", |scenario| scenario.got(sub) == 1);
    scenario.wait("the rest", |scenario| {
        scenario.server.counters().in_msgs == start + 2 * BULK as u64 + 1
    });
    scenario.server.end();
}
