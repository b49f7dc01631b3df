//! The removal of a subject's oldest message reads no segment, on any replica.

use std::ops::Bound;

use super::*;
use crate::{Settings, Visit};

const KEYS: u64 = 300;

/// Stores a message in place of its key's previous one.
fn put(partition: &Partition, key: u64) {
    let seq = partition.totals().last_seq + 1;
    let subject = format!("key.{key}").into_bytes();
    let body = vec![b'x'; 100 + usize::try_from(seq % 50).unwrap()];
    let header_len = u32::from(seq.is_multiple_of(3));
    let subject = &subject[..];
    partition.append(Message {
        seq,
        time: 0,
        subject,
        header_len,
        expires: 0,
        flags: 0,
        body: &body,
    });
    if blocking(|| partition.subject(subject)).is_some_and(|state| state.count > 1) {
        assert!(partition.remove_oldest_of(subject).is_some());
    }
}

fn replicate(leader: &Partition, follower: &Partition) {
    let index = leader.applied() + 1;
    let data = leader.take_changes(index).unwrap();
    let entry = Entry { index, term: 1, kind: 0, hash: 0, data };
    for partition in [leader, follower] {
        partition.append_entries(std::slice::from_ref(&entry));
    }
    leader.commit(index);
    apply(follower, &entry);
}

#[test]
fn an_overwrite_reads_no_message_on_any_replica_also_after_a_rebuild_of_the_index() {
    for shards in [1, 2] {
        let mut servers = [(); 2].map(|()| Server::with(Options::new("/store".into(), 1), 1));
        let [leader, follower] = servers.each_mut().map(|server| server.create(A));
        leader.configure(Settings { has_random_reads: true, ..Settings::default() });
        (0..KEYS).for_each(|key| put(&leader, key));
        replicate(&leader, &follower);
        drop((leader, follower));
        let [leader, follower] = servers.each_mut().map(|server| {
            server.wait(server.options.checkpoint_interval);
            // Another number of shards rebuilds the index.
            for shards in [shards, 1] {
                server.lose_power();
                server.open(shards).unwrap();
                let partition = server.partition(A);
                assert_eq!(blocking(|| partition.subject_count()), KEYS);
                server.wait(server.options.checkpoint_interval);
            }
            server.restart();
            let partition = server.partition(A);
            partition.set_replicated(true);
            partition
        });
        // Only the leader needs the rows of the index.
        blocking(|| leader.subjects(Bound::Unbounded, &mut |_, _| Visit::Next));
        let read_bytes = || servers.each_ref().map(|server| server.disk.counts().read_bytes);
        let before = read_bytes();
        (0..KEYS / 2).for_each(|key| put(&leader, key * 7 % KEYS));
        replicate(&leader, &follower);
        assert_eq!(read_bytes(), before, "{shards} shards");
        assert_eq!(leader.totals(), follower.totals());
        assert_eq!(blocking(|| follower.subject_count()), KEYS);
        let metas = (1..=2 * KEYS).filter_map(|seq| blocking(|| follower.get(seq)));
        let bytes = metas.map(|meta| meta.subject.len() as u64 + u64::from(meta.body_len));
        assert_eq!(bytes.sum::<u64>(), follower.totals().bytes);
    }
}
