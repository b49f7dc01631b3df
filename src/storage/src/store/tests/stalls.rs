//! Disks that hang, and disks that are merely slow.

use ringmesh_ring::file::Disk;
use ringmesh_ring::{FileOp, Op, Token};

use super::*;

const STEP: Duration = Duration::from_millis(50);

/// Two stores, of which only that of `B` runs. Its operations complete after a delay.
struct SlowServer {
    server: Server,
    partition: Partition,
    in_flight: Vec<(Time, Token, FileOp)>,
}

impl SlowServer {
    fn new() -> Self {
        let mut server = Server::with(Options::new("/store".into(), 1), 2);
        let partition = server.create(B);
        server.publish(&partition, b"first");
        server.wait(Duration::from_secs(5));
        Self { server, partition, in_flight: Vec::new() }
    }

    /// Runs with a write in every step or in none, and returns the states that the store has had.
    fn run(&mut self, seconds: u32, latency_millis: u64, writes: bool) -> Vec<bool> {
        let latency = Duration::from_millis(latency_millis);
        let mut states = Vec::new();
        for _ in 0..seconds * 20 {
            self.server.now = self.server.now + STEP;
            let Server { disk, stores, now, .. } = &mut self.server;
            for (_, token, op) in self.in_flight.extract_if(.., |(at, ..)| *at + latency <= *now) {
                stores[0].complete(token, disk.run(op));
            }
            if writes {
                append(&self.partition, b"x");
                propose(&self.partition);
            }
            stores[0].take_ready();
            stores[0].end_turn(*now);
            let mut ops = Vec::new();
            stores[0].take_ops(*now, &mut ops);
            for (token, op) in ops {
                let Op::File(op) = op else { panic!("a store submits only file operations") };
                self.in_flight.push((*now, token, op));
            }
            assert_eq!(stores[0].is_stalled(), stores[1].is_stalled());
            states.push(stores[0].is_stalled());
        }
        states.dedup();
        states
    }
}

const HUNG: u64 = 1_000_000;

#[test]
fn a_hung_disk_stalls_all_stores_until_it_returns() {
    let mut slow = SlowServer::new();
    assert_eq!(slow.run(2, HUNG, true), [false]);
    assert_eq!(slow.run(2, HUNG, false), [false, true]);
    assert!(slow.server.stores[0].next_deadline().is_some());
    assert_eq!(slow.run(3, 0, false), [true, false]);
    slow.run(1, 0, true);
    slow.run(1, 0, false);
    let last_seq = slow.partition.totals().last_seq;
    slow.server.restart();
    assert_eq!(slow.server.stores[0].damage(), []);
    assert_eq!(slow.server.partition(B).totals().last_seq, last_seq, "replay passes the probes");
}

#[test]
fn a_hung_checkpoint_is_noticed_without_a_write() {
    let mut slow = SlowServer::new();
    slow.server.publish(&slow.partition, b"second");
    slow.server.wait(Duration::from_millis(500));
    slow.server.stores[0].request_checkpoint();
    assert_eq!(slow.run(6, HUNG, false), [false, true]);
}

#[test]
fn the_state_of_a_slow_disk_does_not_flap() {
    assert_eq!(SlowServer::new().run(20, 2_500, true), [false]);
    let mut slow = SlowServer::new();
    assert_eq!(slow.run(5, 4_000, true), [false, true]);
    assert_eq!(slow.run(60, 4_000, false), [true]);
}

#[test]
fn a_pause_of_the_process_is_no_stall() {
    let mut slow = SlowServer::new();
    slow.run(1, HUNG, true);
    slow.server.now = slow.server.now + Duration::from_secs(60);
    assert_eq!(slow.run(1, HUNG, false), [false]);
}

#[test]
fn a_pinned_partition_applies_nothing() {
    let mut server = Server::new();
    let leader = server.create(A);
    let follower = server.create(B);
    append(&leader, b"x");
    let data = leader.take_changes(1).unwrap();
    let pin = follower.pin();
    assert_eq!(follower.apply(1, &data, &mut 1000), Ok(Applied::Pending));
    server.run();
    drop(pin);
    assert_eq!(server.stores[0].take_ready(), [B]);
    assert_eq!(follower.apply(1, &data, &mut 1000), Ok(Applied::Done));
    assert!(follower.is_readable() && !leader.is_readable());
}
