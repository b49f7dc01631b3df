//! The length of turns, and runs of messages across shards. The tests count work, not time.

use std::fmt::Write;
use std::time::Duration;

use ringmesh_auth::AuthMethod;
use ringmesh_base::memory::ProcessMemory;
use ringmesh_base::report::ShardReport;
use ringmesh_ring::sim::{Peer, SimOptions};

use crate::server::{Config, Server};

const OPTIONS: &str =
    r#"{"verbose":false,"pedantic":false,"echo":false,"headers":true,"no_responders":true}"#;
/// Longer than a connection counts as active.
const LULL: Duration = Duration::from_millis(200);
/// More messages than a short turn handles without the fast path, and fewer than a long one.
const SHORT_TURN_MESSAGES: u64 = 1_000;

/// A server with bare clients, assigned to shards round-robin.
struct Bench {
    server: Server,
    peers: Vec<Peer>,
}

impl Bench {
    fn new(shards: u16, clients: usize) -> Self {
        let world = SimOptions { buffer_bytes: 64 << 10, window: 1 << 20, ..SimOptions::default() };
        let server = Server::start(&Config { shards, world, ..Config::default() });
        let mut bench = Self { server, peers: Vec::new() };
        for at in 0..clients {
            bench.peers.push(bench.server.sim.world().dial(bench.server.address));
            bench.send(at, &format!("CONNECT {OPTIONS}\r\n"));
        }
        bench
    }

    /// Sends operations and PING. Returns what the client receives before the PONG.
    fn send(&mut self, at: usize, operations: &str) -> String {
        self.peers[at].send(format!("{operations}PING\r\n").as_bytes());
        self.await_pong(at)
    }

    fn await_pong(&mut self, at: usize) -> String {
        let mut received = Vec::new();
        let deadline = self.server.sim.world().now() + LULL;
        while !received.ends_with(b"PONG\r\n") {
            assert!(self.server.sim.world().now() < deadline, "no PONG");
            // A single step could skip ahead to the next timer.
            self.server.run_for(Duration::from_micros(100));
            received.append(&mut self.peers[at].take());
        }
        received.truncate(received.len() - "PONG\r\n".len());
        String::from_utf8(received).unwrap()
    }

    /// A counter of one shard.
    fn count(&mut self, shard: usize, of: fn(&ShardReport) -> u64) -> u64 {
        of(self.server.reports().iter().find(|report| report.shard.index() == shard).unwrap())
    }

    /// Lets client 0 publish to changing subjects. Returns the mean messages per turn of a shard.
    fn flood(&mut self, shard: usize) -> u64 {
        const PAIRS: usize = 15_000;
        let before = self.count(shard, |report| report.counters.turns);
        self.send(0, &"PUB bulk.a 4\r\nbulk\r\nPUB bulk.b 4\r\nbulk\r\n".repeat(PAIRS));
        2 * PAIRS as u64 / (self.count(shard, |report| report.counters.turns) - before)
    }

    /// Runs only one shard, without advancing time.
    fn turn_only(&mut self, shard: usize, times: usize) {
        for _ in 0..times {
            self.server.turn_only(shard);
        }
    }
}

/// Publishes or deliveries with the same control line, and numbered payloads.
fn numbered(line: &str, numbers: std::ops::Range<usize>) -> String {
    numbers.fold(String::new(), |mut all, number| {
        write!(all, "{line} 6\r\n{number:06}\r\n").unwrap();
        all
    })
}

#[test]
#[ignore = "slow"]
fn turns_are_short_only_while_a_low_rate_connection_is_active() {
    // With two shards, the bulk traffic reaches the quiet client's shard through the mailbox.
    for shards in [1, 2] {
        let (mut bench, shard) = (Bench::new(shards, 4), usize::from(shards) - 1);
        bench.send(1, "SUB bulk.* 1\r\n");
        bench.server.run_for(LULL);
        let alone = bench.flood(shard);
        bench.send(3, "PUB quiet 0\r\n\r\n");
        let beside = bench.flood(shard);
        bench.server.run_for(LULL);
        let after = bench.flood(shard);
        let lengths = format!("{shards} shards: {alone}, {beside} and {after} messages per turn");
        assert!(alone.min(after) > SHORT_TURN_MESSAGES, "{lengths}");
        assert!((SHORT_TURN_MESSAGES / 4..SHORT_TURN_MESSAGES).contains(&beside), "{lengths}");
        bench.server.end();
    }
}

#[test]
fn small_reads_of_a_bulk_publisher_do_not_shorten_turns() {
    let mut bench = Bench::new(1, 2);
    bench.send(1, "SUB bulk.* 1\r\n");
    bench.server.run_for(LULL);
    bench.flood(0);
    (0..3).for_each(|_| drop(bench.send(0, "PUB bulk.a 0\r\n\r\n")));
    assert!(bench.flood(0) > SHORT_TURN_MESSAGES);
    bench.server.end();
}

#[test]
#[ignore = "slow"]
fn wide_fan_out_keeps_its_batches_beside_a_low_rate_connection() {
    const SUBSCRIBERS: usize = 24;
    let [alone, beside] = [false, true].map(|is_beside| {
        let mut bench = Bench::new(1, SUBSCRIBERS + 1);
        (1..=SUBSCRIBERS).for_each(|at| drop(bench.send(at, "SUB wide 1\r\n")));
        bench.server.run_for(LULL);
        if is_beside {
            bench.send(1, "PUB quiet 0\r\n\r\n");
        }
        bench.send(0, &numbered("PUB wide", 0..60_000));
        bench.server.counters().sends
    });
    assert!(beside < alone * 3 / 2, "{alone} sends alone, {beside} beside");
}

#[test]
fn subscriptions_are_removed_in_short_turns_beside_a_low_rate_connection() {
    const MANY: u64 = 4_000;
    let mut bench = Bench::new(1, 2);
    bench.send(0, &(0..MANY).map(|at| format!("SUB s.{at} {at}\r\n")).collect::<String>());
    bench.send(1, "PUB quiet 0\r\n\r\n");
    let before = bench.server.counters().turns;
    bench.peers[0].reset();
    bench.server.run_for(LULL);
    assert_eq!(bench.count(0, |report| report.subscriptions_open), 0);
    assert!(bench.server.counters().turns - before > MANY / 50);
    bench.server.end();
}

#[test]
fn expensive_matches_leave_idle_time_only_for_low_rate_connections() {
    const TOKENS: usize = 12;
    const MESSAGES: u64 = 40;
    let mut bench = Bench::new(1, 2);
    let filter = |bits: usize| (0..TOKENS).map(move |at| ["a.", "*."][bits >> at & 1]);
    let subscribe = |bits| format!("SUB {}z {bits}\r\n", filter(bits).collect::<String>());
    bench.send(0, &(0..1 << TOKENS).map(subscribe).collect::<String>());
    let padding = "x".repeat(400);
    let publish = |at| format!("PUB {}y{at} 400\r\n{padding}\r\n", "a.".repeat(TOKENS));
    let near_matches: String = (0..MESSAGES).map(publish).collect();
    let [alone, beside] = [false, true].map(|is_beside| {
        bench.server.run_for(LULL);
        if is_beside {
            bench.send(1, "PUB quiet 0\r\n\r\n");
        }
        let before = bench.server.counters();
        bench.send(0, &near_matches);
        let after = bench.server.counters();
        assert_eq!(after.in_msgs - before.in_msgs, MESSAGES);
        after.sleeps - before.sleeps
    });
    assert!(beside > alone + MESSAGES / 8, "{alone} sleeps alone, {beside} beside");
    bench.server.end();
}

#[test]
fn repeated_messages_without_recipients_are_matched_once() {
    let mut bench = Bench::new(1, 1);
    bench.send(0, "SUB own 1\r\n");
    assert_eq!(bench.send(0, &numbered("PUB own", 0..1_000)), "");
    assert!(bench.count(0, |report| report.sublist.matches) < 10);
    assert_eq!(bench.server.counters().unrouted_msgs, 1_000);
    bench.server.end();
}

#[test]
fn runs_cross_shards_without_matching_each_message() {
    const MESSAGES: usize = 30_000;
    let mut bench = Bench::new(3, 5);
    (1..5).for_each(|at| drop(bench.send(at, "SUB run 1\r\n")));
    bench.send(0, &numbered("PUB run", 0..MESSAGES));
    for at in 1..5 {
        assert!(bench.send(at, "") == numbered("MSG run 1", 0..MESSAGES), "client {at}");
    }
    for shard in 0..3 {
        let matches = bench.count(shard, |report| report.sublist.matches);
        assert!(matches < MESSAGES as u64 / 100, "{matches} matches on shard {shard}");
    }
    let (counters, messages) = (bench.server.counters(), MESSAGES as u64);
    assert_eq!((counters.mailbox_out_msgs, counters.mailbox_in_msgs), (messages, 2 * messages));
    assert_eq!((counters.out_msgs, counters.unrouted_msgs), (4 * messages, 0));
    bench.server.end();
}

#[test]
fn pong_waits_for_runs_on_other_shards() {
    let mut bench = Bench::new(2, 2);
    bench.send(1, "SUB run 1\r\n");
    bench.send(0, &numbered("PUB run", 0..10));
    bench.peers[0].send(format!("{}PING\r\n", numbered("PUB run", 10..20)).as_bytes());
    bench.turn_only(0, 10);
    assert_eq!(bench.peers[0].received(), b"");
    bench.await_pong(0);
    bench.server.end();
}

#[test]
fn runs_follow_changes_of_interest_on_the_receiving_shard() {
    let mut bench = Bench::new(2, 4);
    bench.send(1, "SUB run 1\r\n");
    bench.send(0, &numbered("PUB run", 0..100));
    bench.send(3, "SUB run 2\r\nUNSUB 2 30\r\n");
    bench.send(0, &numbered("PUB run", 100..200));
    assert_eq!(bench.send(3, "SUB run q 3\r\n"), numbered("MSG run 2", 100..130));
    bench.send(0, &numbered("PUB run", 200..300));
    assert_eq!(bench.send(3, ""), numbered("MSG run 3", 200..300));
    assert_eq!(bench.send(1, ""), numbered("MSG run 1", 0..300));
    bench.server.end();
}

#[test]
fn repeated_requests_get_status_503_from_other_shards() {
    let mut bench = Bench::new(2, 2);
    bench.send(0, "SUB inbox 1\r\n");
    bench.send(1, "SUB service 1\r\n");
    // The interest is still known when the requests are posted.
    bench.peers[0].send(format!("{}PING\r\n", numbered("PUB service inbox", 0..20)).as_bytes());
    bench.peers[1].send(b"UNSUB 1\r\n");
    bench.turn_only(1, 5);
    assert_eq!(bench.await_pong(0).matches("NATS/1.0 503").count(), 20);
    bench.server.end();
}

#[test]
#[ignore = "slow"]
fn mailbox_limit_counts_each_message_of_a_run_and_draining_resumes_the_publisher() {
    // 2 bytes in a run, but over 400 on delivery.
    let subject = "s".repeat(400);
    let mut bench = Bench::new(2, 2);
    bench.send(1, &format!("SUB {subject} 1\r\n"));
    let messages = format!("PUB {subject} 0\r\n\r\n").repeat(30_000);
    bench.peers[0].send(format!("{messages}PING\r\n").as_bytes());
    bench.turn_only(0, 1_000);
    let unsent = bench.peers[0].unsent();
    assert!(unsent > 0, "the mailbox took everything");
    // No time passes, so only a notification can resume the publisher.
    bench.turn_only(1, 100);
    bench.turn_only(0, 100);
    assert!(bench.peers[0].unsent() < unsent, "the publisher is still paused");
    bench.await_pong(0);
    bench.server.end();
}

#[test]
#[ignore = "slow"]
fn subscription_churn_is_paused_before_it_fills_a_mailbox() {
    let mut bench = Bench::new(2, 5);
    [1, 4].into_iter().for_each(|at| drop(bench.send(at, "SUB news 1\r\n")));
    let churn = format!("SUB {} q 1\r\nUNSUB 1\r\n", "s".repeat(400)).repeat(5_000);
    bench.peers[0].send(format!("{churn}PING\r\n").as_bytes());
    bench.turn_only(0, 1_000);
    assert!(bench.peers[0].unsent() > 0, "the mailbox took everything");
    bench.peers[2].send(numbered("PUB news", 0..3).as_bytes());
    bench.turn_only(0, 10);
    assert_eq!(bench.peers[4].take(), numbered("MSG news 1", 0..3).as_bytes());
    // No time passes, so the connection must resume without polling.
    for _ in 0..1_000 {
        (0..2).for_each(|shard| bench.turn_only(shard, 1));
    }
    assert_eq!(bench.peers[0].take(), b"PONG\r\n");
    bench.server.end();
}

/// Each login succeeds as soon as it is parsed, so only the waiting logins can exceed the bound.
#[test]
fn long_logins_that_wait_for_their_turn_are_bounded() {
    let mut server = Server::start(&Config {
        world: SimOptions { buffer_bytes: 64 << 10, window: 1 << 20, ..SimOptions::default() },
        auth: AuthMethod::Token("t".into()),
        work_per_turn: 16_000,
        memory: Some(ProcessMemory(32 * 12_000)),
        ..Config::default()
    });
    let peers: Vec<_> = (0..40).map(|_| server.sim.world().dial(server.address)).collect();
    server.run_for(LULL);
    let login = format!("CONNECT {{\"auth_token\":\"t\"}}\r\n{}", "PING\r\n".repeat(800));
    for peer in &peers {
        peer.send(login.as_bytes());
    }
    server.run_for(LULL);
    let closed = server.closed();
    assert!((1..peers.len()).contains(&closed.len()), "{} are closed", closed.len());
    for report in closed {
        assert_eq!(report.end.unwrap().reason, "Authentication Timeout");
    }
}

#[test]
fn paused_connections_resume_in_rotation() {
    let mut bench = Bench::new(2, 3);
    let churn = |pairs| format!("{}PUB done 0\r\n\r\n", "SUB s q 1\r\nUNSUB 1\r\n".repeat(pairs));
    bench.send(1, "SUB done 1\r\n");
    bench.server.run_for(LULL);
    bench.peers[0].send(churn(10_000).as_bytes());
    bench.turn_only(0, 100);
    bench.peers[2].send(churn(500).as_bytes());
    // The second connection finishes long before the first could.
    for _ in 0..30 {
        bench.turn_only(1, 1);
        bench.turn_only(0, 5);
    }
    assert_eq!(bench.peers[1].take(), b"MSG done 1 0\r\n\r\n");
    bench.server.end();
}

/// The new filter is too long for the index, and waits in the mailbox behind queue subscriptions.
#[test]
fn an_unsubscription_does_not_overtake_its_replacement() {
    let mut bench = Bench::new(2, 3);
    let long = ["a"; 20].join(".");
    bench.send(2, "SUB c 1\r\n");
    bench.send(0, "SUB a.> 1\r\n");
    let queued =
        (100..500).map(|sid| format!("SUB b.{sid} q {sid}\r\n")).collect::<Vec<_>>().concat();
    bench.peers[0].send(format!("{queued}SUB {long} 2\r\nUNSUB 1\r\n").as_bytes());
    bench.turn_only(0, 100);
    // A neighbour's removal is deferred too, so its PONG must wait.
    bench.peers[2].send(b"UNSUB 1\r\nPING\r\n");
    bench.turn_only(0, 10);
    assert_eq!(bench.peers[2].take(), b"");
    bench.send(1, &format!("PUB {long} 0\r\n\r\n"));
    bench.await_pong(2);
    assert_eq!(bench.send(0, ""), format!("MSG {long} 2 0\r\n\r\n"));
    bench.send(1, "PUB a.b 0\r\n\r\n");
    assert_eq!(bench.count(1, |report| report.counters.mailbox_out_msgs), 1);
    bench.server.end();
}
