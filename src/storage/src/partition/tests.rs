//! What the simulation does not cover: hostile input, entry sizes and bounded work.

use super::*;
use crate::types::Message;

fn replicated() -> Partition {
    let partition = Partition::volatile(PartitionId(1));
    partition.set_replicated(true);
    partition
}

fn append(partition: &Partition, body: &[u8]) {
    let seq = partition.totals().last_seq + 1;
    let subject = b"a.b";
    partition.append(Message {
        seq,
        time: seq,
        subject,
        header_len: 0,
        expires: 0,
        flags: 0,
        body,
    });
}

fn chunks(sending: &mut SnapshotSender, max_bytes: usize) -> Vec<Bytes> {
    let next = || match sending.poll(max_bytes) {
        SendProgress::Chunk(chunk) | SendProgress::Last(chunk) => Some(chunk),
        SendProgress::Pending | SendProgress::Aborted => None,
    };
    std::iter::from_fn(next).collect()
}

fn install(
    receiving: &mut SnapshotReceiver,
    chunks: &[Bytes],
) -> Result<InstallProgress, InvalidEntry> {
    chunks.iter().try_fold(InstallProgress::Chunk, |_, chunk| {
        receiving.apply(chunk, &mut { u64::MAX }, &mut |_| true)
    })
}

/// Returns the bytes sent.
fn transfer(sender: &Partition, receiver: &Partition) -> usize {
    let mut receiving = receiver.begin_snapshot();
    let chunks = chunks(&mut sender.send_snapshot(&receiving.request()).unwrap(), 1000);
    assert_eq!(install(&mut receiving, &chunks), Ok(InstallProgress::Complete));
    assert_eq!(receiver.totals(), sender.totals());
    chunks.iter().map(Bytes::len).sum()
}

#[test]
fn a_sole_member_records_nothing_and_can_gain_a_replica_at_any_time() {
    let leader = Partition::volatile(PartitionId(1));
    let follower = replicated();
    for index in [1, 2] {
        append(&leader, b"alone");
        assert_eq!(
            (leader.has_changes(), leader.committed_change_id()),
            (false, leader.change_id())
        );
        leader.set_replicated(true);
        transfer(&leader, &follower);
        append(&leader, b"together");
        assert!(leader.committed_change_id() < leader.change_id());
        let entry = leader.take_changes(index).unwrap();
        assert_eq!(follower.apply(index, &entry, &mut 1000), Ok(Applied::Done));
        leader.set_replicated(false);
        assert_eq!((leader.committed_seq(), follower.committed_seq()), (2 * index, 2 * index));
    }
}

#[test]
fn removals_between_appends_become_one_range_that_applies_in_steps() {
    let leader = replicated();
    let follower = replicated();
    (0..1000).for_each(|_| append(&leader, b""));
    let appends = leader.take_changes(1).unwrap();
    for seq in 1..=1000 {
        append(&leader, b"");
        leader.remove(seq);
    }
    let both = leader.take_changes(2).unwrap();
    assert!(both.len() < appends.len() + 10);
    for (index, entry) in [(1, appends), (2, both)] {
        let calls = (1..).find(|_| follower.apply(index, &entry, &mut 0) == Ok(Applied::Done));
        assert!(calls >= Some(1000 * index - 1));
    }
    assert_eq!(follower.totals(), leader.totals());
}

#[test]
fn an_interrupted_snapshot_resumes_and_large_messages_span_chunks() {
    let leader = Partition::volatile(PartitionId(1));
    let follower = replicated();
    (0..10).for_each(|_| append(&leader, &[7; 10_000]));
    let mut receiving = follower.begin_snapshot();
    let chunks = chunks(&mut leader.send_snapshot(&receiving.request()).unwrap(), 1000);
    assert!(chunks.iter().all(|chunk| chunk.len() <= 1010));
    assert_eq!(install(&mut receiving, &chunks[..chunks.len() - 5]), Ok(InstallProgress::Chunk));
    assert!(follower.has_partial_snapshot() && install(&mut receiving, &chunks[..1]).is_err());
    assert!(transfer(&leader, &follower) < 11_000);
    assert!(transfer(&leader, &follower) < 100);
}

#[test]
fn a_snapshot_does_not_make_its_receiver_wait_for_an_entry_that_may_never_commit() {
    let [leader, follower] = [(); 2].map(|()| replicated());
    (0..10).for_each(|_| append(&leader, b""));
    leader.take_changes(1);
    leader.commit(1);
    leader.remove(3);
    let removal = leader.take_changes(2).unwrap();
    append(&leader, b"never committed");
    leader.take_changes(3);
    let mut receiving = follower.begin_snapshot();
    let mut sending = leader.send_snapshot(&receiving.request()).unwrap();
    assert_eq!(sending.poll(1000), SendProgress::Pending);
    leader.commit(2);
    assert_eq!(install(&mut receiving, &chunks(&mut sending, 1000)), Ok(InstallProgress::Complete));
    assert!(!follower.is_consistent());
    follower.apply(2, &removal, &mut { u64::MAX }).unwrap();
    assert!(follower.is_consistent());
}

#[test]
fn a_repeated_snapshot_skips_runs_of_messages_and_finds_the_gaps() {
    let leader = Partition::volatile(PartitionId(1));
    let follower = replicated();
    (0..100_000).for_each(|_| append(&leader, b""));
    transfer(&leader, &follower);
    [1, 256, 511, 70_000].into_iter().for_each(|seq| drop(leader.remove(seq)));
    let mut sending = leader.send_snapshot(&follower.begin_snapshot().request()).unwrap();
    assert_eq!(chunks(&mut sending, 1000).len(), 1);
    transfer(&leader, &follower);
}

#[test]
fn watched_keys_are_reported_after_apply_snapshot_and_rollback() {
    let leader = replicated();
    let follower = replicated();
    let changed = |partition: &Partition| partition.take_changed_keys().concat();
    [&leader, &follower].iter().for_each(|partition| partition.watch(b"a"));
    [b"a1", b"b1"].iter().for_each(|key| leader.put(*key, b"x"));
    follower.apply(1, &leader.take_changes(1).unwrap(), &mut 1000).unwrap();
    assert_eq!(changed(&follower), b"a1");
    leader.extend(b"a2", b"y");
    leader.take_changes(2);
    leader.commit(2);
    leader.delete(b"a1");
    transfer(&leader, &follower);
    assert_eq!((changed(&follower), changed(&leader)), (b"a2".to_vec(), vec![]));
    assert_eq!((leader.rollback(), changed(&leader)), (2, b"a1".to_vec()));
}

#[test]
fn a_large_partition_is_freed_over_many_turns() {
    for release in [drop, |partition: Partition| partition.clear()] {
        let partition = Partition::volatile(PartitionId(1));
        let signals = Signals::default();
        partition.attach(&signals);
        (0..50_000).for_each(|_| append(&partition, b""));
        release(partition);
        assert!((1..).find(|_| !signals.free_some()) > Some(10));
    }
}

#[test]
fn mutated_entries_requests_and_chunks_never_panic() {
    let leader = replicated();
    (0..5).for_each(|_| append(&leader, b"body"));
    leader.clear();
    (0..5).for_each(|_| append(&leader, b"body"));
    assert!(leader.remove(7).is_some() && leader.erase(9).is_some());
    leader.skip_to(u64::MAX);
    leader.extend(b"key", b"value");
    leader.configure(Settings::from_stored(u8::MAX, Some(1)));
    let entry = leader.take_changes(1).unwrap();
    leader.commit(1);
    let request = replicated().begin_snapshot().request();
    let chunk = chunks(&mut leader.send_snapshot(&request).unwrap(), 1 << 20).remove(0);
    let mut random = fastrand::Rng::with_seed(1);
    let mut mutate = |bytes: &Bytes| {
        let mut bytes = bytes.to_vec();
        for _ in 0..random.usize(1..4) {
            let at = random.usize(..bytes.len());
            let byte = [0xff, random.u8(..12), random.u8(..)][random.usize(..3)];
            let count = [1, 9][random.usize(..2)];
            bytes.splice(at..at + random.usize(..2), std::iter::repeat_n(byte, count));
        }
        Bytes::from(bytes)
    };
    for _ in 0..20_000 {
        let follower = replicated();
        follower.apply(1, &mutate(&entry), &mut { u64::MAX }).ok();
        install(&mut follower.begin_snapshot(), &[mutate(&chunk)]).ok();
        leader.send_snapshot(&mutate(&request)).map(|mut sending| chunks(&mut sending, 100)).ok();
    }
}
