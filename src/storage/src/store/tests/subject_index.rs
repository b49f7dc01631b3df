//! A partition with an id in each subject, whose index is much larger than the memory budget.

use std::ops::RangeInclusive;

use super::*;
use crate::{InstallProgress, SendProgress};

const COUNT: u64 = 3000;

fn subject(seq: u64) -> Vec<u8> {
    // Every tenth message shares a subject, whose posting list has pages.
    let id = if seq.is_multiple_of(10) { 0 } else { fastrand::Rng::with_seed(seq).u128(..) };
    format!("orders.{id:032x}").into_bytes()
}

fn append_orders(partition: &Partition, seqs: impl IntoIterator<Item = u64>) {
    for seq in seqs {
        let (subject, header_len, expires, flags) = (&subject(seq)[..], 0, 0, 0);
        partition.append(Message { seq, time: 0, subject, header_len, expires, flags, body: b"x" });
    }
}

fn load(server: &mut Server, partition: &Partition, seqs: RangeInclusive<u64>) {
    for first in seqs.step_by(100) {
        append_orders(partition, first..first + 100);
        assert!(server.commit(partition));
    }
}

/// A leader in memory, and a follower on disk that has applied all of its messages.
fn leader_and_follower() -> (Partition, Server, Partition) {
    let leader = Partition::volatile(B);
    leader.set_replicated(true);
    let mut server = Server::new();
    let follower = server.create(A);
    for first in (1..=COUNT).step_by(100) {
        append_orders(&leader, first..first + 100);
        apply(&follower, &replicate(&leader, &follower));
        server.run();
    }
    (leader, server, follower)
}

/// Logs the leader's changes on the follower.
fn replicate(leader: &Partition, follower: &Partition) -> Entry {
    let index = leader.applied() + 1;
    let entry =
        Entry { index, term: 1, kind: 0, hash: 0, data: leader.take_changes(index).unwrap() };
    leader.commit(index);
    follower.append_entries(std::slice::from_ref(&entry));
    entry
}

/// Repeats `step` until it returns true. The store runs only when a step has to wait.
fn within_budget(server: &mut Server, mut step: impl FnMut() -> bool) {
    for _ in 0..10_000 {
        let is_done = step();
        let bytes = server.stores[0].stats().overlay_bytes;
        assert!(bytes < server.options.subject_overlay_bytes, "the overlays take {bytes} bytes");
        if is_done {
            return;
        }
        server.run();
    }
    panic!("the removal never ends");
}

/// Checks that the index needs no rebuild, and has exactly these messages.
fn assert_indexes(partition: &Partition, seqs: &[u64]) {
    assert!(!partition.is_rebuilding_index());
    let (shared, unique): (Vec<u64>, Vec<u64>) =
        seqs.iter().partition(|seq| seq.is_multiple_of(10));
    let state = |seq| blocking(|| partition.subject(&subject(seq))).map(|it| (it.first, it.count));
    assert_eq!(state(0), Some((shared[0], shared.len() as u64)));
    unique.iter().for_each(|seq| assert_eq!(state(*seq), Some((*seq, 1))));
    assert_eq!(blocking(|| partition.subject_count()), unique.len() as u64 + 1);
}

#[test]
fn a_follower_and_a_replay_apply_a_purge_within_the_budget() {
    for crashes in [false, true] {
        let (leader, mut server, mut follower) = leader_and_follower();
        server.wait(Duration::from_secs(3));
        for first in (1..=COUNT - 50).step_by(50) {
            (first..first + 50).for_each(|seq| drop(leader.remove(seq)));
            replicate(&leader, &follower);
        }
        server.run();
        if crashes {
            server.lose_power();
            server.open(1).unwrap();
            follower = server.partition(A);
        }
        for entry in entries(&follower, follower.applied() + 1) {
            let apply = || follower.apply(entry.index, &entry.data, &mut { u64::MAX });
            within_budget(&mut server, || apply() == Ok(Applied::Done));
        }
        assert_indexes(&follower, &Vec::from_iter(COUNT - 49..=COUNT));
    }
}

#[test]
fn a_snapshot_installs_a_purge_within_the_budget() {
    let (leader, mut server, follower) = leader_and_follower();
    (1..=COUNT - 50).for_each(|seq| drop(leader.remove(seq)));
    let index = leader.applied() + 1;
    leader.take_changes(index);
    leader.commit(index);
    let mut receiving = follower.begin_snapshot();
    let mut sending = leader.send_snapshot(&receiving.request()).unwrap();
    while follower.applied() < index {
        let (SendProgress::Chunk(chunk) | SendProgress::Last(chunk)) = sending.poll(4096) else {
            panic!("the leader is in memory");
        };
        let mut install = || receiving.apply(&chunk, &mut { u64::MAX }, &mut |_| true).unwrap();
        within_budget(&mut server, || install() != InstallProgress::Pending);
    }
    assert_indexes(&follower, &Vec::from_iter(COUNT - 49..=COUNT));
}

#[test]
fn a_purge_that_cannot_commit_leaves_memory_to_the_removals_of_others() {
    let mut server = Server::new();
    let [stuck, other] = [A, B].map(|id| server.create(id));
    load(&mut server, &stuck, 1..=1000);
    load(&mut server, &other, 1..=1000);
    server.wait(Duration::from_secs(3));
    (1..).take_while(|_| stuck.may_remove() == Ok(true)).for_each(|seq| drop(stuck.remove(seq)));
    propose(&stuck);
    for _ in 0..40 {
        while other.may_remove() == Ok(true) && other.remove(other.totals().first_seq).is_some() {}
        assert_eq!(server.stores[0].health(), crate::Health::Ok);
        assert!(!other.has_changes() || server.commit(&other));
        server.wait(Duration::from_millis(400));
    }
    assert_eq!(other.totals().messages, 0);
}

#[test]
fn changes_that_had_no_room_in_the_index_need_no_rebuild_after_a_restart() {
    let mut server = Server::new();
    let partition = server.create(A);
    load(&mut server, &partition, 1..=COUNT);
    server.wait(Duration::from_secs(3));
    let is_kept = |seq: &u64| *seq > 300 && !(1500..1520).contains(seq) && *seq != COUNT;
    (1..=COUNT).filter(|seq| !is_kept(seq)).for_each(|seq| drop(partition.remove(seq)));
    append_orders(&partition, COUNT + 1..=COUNT + 50);
    // The next checkpoint has room for the manifest and the segments, but not for a run.
    server.disk.set_free_space(Some(24 << 10));
    assert!(server.commit(&partition));
    server.wait(Duration::from_secs(3));
    assert!(server.stores[0].durable.as_ref().unwrap().subjects.has_unsaved());

    let kept = Vec::from_iter((1..=COUNT + 50).filter(is_kept));
    for _ in 0..2 {
        server.lose_power();
        server.disk.set_free_space(Some(0));
        server.open(1).unwrap();
        server.apply_all();
        assert_indexes(&server.partition(A), &kept);
        server.wait(Duration::from_secs(3));
        assert_indexes(&server.partition(A), &kept);
    }
    server.disk.set_free_space(None);
    server.wait(Duration::from_secs(3));
    assert!(!server.stores[0].durable.as_ref().unwrap().subjects.has_unsaved());
    server.restart();
    assert_indexes(&server.partition(A), &kept);
}

#[test]
fn a_follower_that_crashed_in_a_purge_keeps_to_the_budget_in_a_read_only_store() {
    let (leader, mut server, follower) = leader_and_follower();
    server.wait(Duration::from_secs(3));
    for first in (1..=COUNT - 50).step_by(50) {
        (first..first + 50).for_each(|seq| drop(leader.remove(seq)));
        replicate(&leader, &follower);
    }
    server.run();
    server.lose_power();
    server.open(1).unwrap();
    let filler = server.create(B);
    while !server.stores[0].is_read_only() {
        assert!(filler.totals().messages < 1000, "the WAL never runs out of room");
        server.disk.set_free_space(Some(0));
        append(&filler, &[0; 4096]);
        server.commit(&filler);
        server.wait(Duration::from_millis(50));
    }
    let follower = server.partition(A);
    follower.set_replicated(true);
    for entry in entries(&follower, follower.applied() + 1) {
        let apply = || follower.apply(entry.index, &entry.data, &mut { u64::MAX });
        let is_applied = (0..100).any(|_| {
            server.disk.set_free_space(Some(0));
            server.run();
            apply() == Ok(Applied::Done)
        });
        if !is_applied {
            break;
        }
    }
    assert!(follower.totals().messages < COUNT);
    // Without room for a checkpoint, removals get two thirds of four budgets.
    let bytes = server.stores[0].stats().overlay_bytes;
    assert!(bytes < 3 * server.options.subject_overlay_bytes, "the overlays take {bytes} bytes");
}

#[test]
#[ignore = "slow"]
fn the_memory_of_a_recovery_does_not_grow_with_the_partitions() {
    let memory_after_restart = |count: u64| {
        let mut server = Server::new();
        let partitions = Vec::from_iter((1..=count).map(|id| server.create(PartitionId(id))));
        partitions.iter().for_each(|partition| load(&mut server, partition, 1..=1000));
        server.wait(Duration::from_secs(3));
        for partition in &partitions {
            (1..=10).for_each(|seq| drop(partition.remove(seq)));
            server.disk.set_free_space(Some(24 << 10));
            assert!(server.commit(partition));
            server.wait(Duration::from_secs(3));
        }
        assert!(server.stores[0].durable.as_ref().unwrap().subjects.has_unsaved());
        server.lose_power();
        server.disk.set_free_space(Some(0));
        server.open(1).unwrap();
        let bytes = server.stores[0].durable.as_ref().unwrap().subjects.memory_bytes();
        server.apply_all();
        for id in 1..=count {
            assert_indexes(&server.partition(PartitionId(id)), &Vec::from_iter(11..=1000));
        }
        bytes
    };
    let [few, many] = [4, 16].map(memory_after_restart);
    assert!(many < 2 * few, "{few} bytes for 4 partitions, {many} for 16");
}
