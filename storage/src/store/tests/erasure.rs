//! Continuous erasure: its progress, and its cost for the rest of the shard.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::{A, B, Server, append, propose};
use crate::Options;

const STEP: Duration = Duration::from_millis(2);

fn marker(seq: u64) -> Vec<u8> {
    format!("secret {seq};").into_bytes()
}

#[test]
fn an_erasure_completes_while_later_ones_arrive() {
    let mut server = Server::new();
    let partition = server.create(A);
    (1..=600).for_each(|seq| server.publish(&partition, &marker(seq).repeat(4)));
    let (mut pending, mut ops) = (VecDeque::new(), Vec::new());
    // The last segment first, and then always the earliest ones.
    for (turn, seq) in std::iter::once(600).chain(1..500).enumerate() {
        partition.erase(seq);
        pending.push_back((seq, partition.erasure_mark()));
        propose(&partition);
        // One turn per erasure, so that the store never catches up.
        server.now = server.now + STEP;
        let store = &mut server.stores[0];
        store.end_turn(server.now);
        store.take_ops(server.now, &mut ops);
        for (token, op) in ops.drain(..) {
            let ring::Op::File(op) = op else { unreachable!() };
            store.complete(token, ring::file::Disk::run(&server.disk, op));
        }
        store.take_ready();
        partition.commit(partition.last_index());
        while let Some((seq, _)) = pending.front().filter(|(_, mark)| partition.is_erased(*mark)) {
            assert_eq!(server.find(&marker(*seq)), None, "{seq}");
            pending.pop_front();
        }
        assert!(partition.has_pending_erasure() && pending.len() < 100, "turn {turn}");
    }
}

#[test]
fn erasures_renew_a_busy_wal_at_a_bounded_rate() {
    let mut server = Server::with(Options::new("/store".into(), 1), 1);
    let (eraser, busy) = (server.create(A), server.create(B));
    let (mut completions, start) = (BTreeSet::new(), server.now);
    let mut marks = Vec::new();
    for seq in 1..=1000 {
        append(&eraser, &marker(seq));
        eraser.erase(seq);
        marks.push(eraser.erasure_mark());
        server.commit(&eraser);
        server.publish(&busy, &[1; 8000]);
        server.wait(STEP);
        completions.insert(marks.partition_point(|mark| eraser.is_erased(*mark)));
    }
    assert_eq!(server.now.since(start), Duration::from_secs(2));
    assert!(completions.len() <= 4, "{completions:?}");
    assert!(server.stores[0].stats().checkpoints < 30, "{:?}", server.stores[0]);
    server.wait(Duration::from_secs(2));
    assert!(!eraser.has_pending_erasure() && server.find(b"secret").is_none());
}
