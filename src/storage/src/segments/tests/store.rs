//! Direct writes and the offline check, through a whole store.

use std::path::PathBuf;
use std::sync::Arc;

use ringmesh_ring::Time;
use ringmesh_ring::sim::SimDisk;

use super::{ID, body, message};
use crate::{Applied, Directory, Entry, Options, Partition, Store, Verification, blocking};

const LEN: usize = 1024;

/// A store with one unreplicated partition.
struct Server {
    disk: SimDisk,
    options: Options,
    store: Store,
    partition: Partition,
}

impl Server {
    fn new(seed: u64) -> Self {
        let options = Options { checkpoint_bytes: 8 << 20, ..Options::tiny("/store".into(), seed) };
        Self::open(SimDisk::new(seed), options)
    }

    /// Recovers without applying the log.
    fn open(disk: SimDisk, options: Options) -> Self {
        let directory = Directory::open(Arc::new(disk.clone()), options.clone(), 1).unwrap();
        let mut store = Store::open(&directory, 0, Time::ZERO).unwrap();
        let partition = store.partition(ID).unwrap_or_else(|| store.create(ID));
        store.run_blocking(Time::ZERO);
        Self { disk, options, store, partition }
    }

    fn lose_power(self) -> Self {
        let disk = self.disk.clone();
        let options = self.options.clone();
        drop(self);
        disk.lose_power();
        Self::open(disk, options)
    }

    fn replay(self) -> Self {
        for index in self.partition.applied() + 1..=self.partition.last_index() {
            let entry = blocking(|| self.partition.entries(index..index + 1, 0)).remove(0);
            let apply = || blocking(|| Ok(self.partition.apply(index, &entry.data, &mut 2000)));
            while apply().unwrap() != Applied::Done {}
        }
        self
    }

    /// Logs one entry with so many messages, and returns whether it became durable.
    fn publish(&mut self, count: u64) -> bool {
        let first = self.partition.totals().last_seq + 1;
        let index = self.partition.applied() + 1;
        (first..first + count).for_each(|seq| self.partition.append(message(seq, &body(seq, LEN))));
        let data = self.partition.take_changes(index).unwrap();
        self.partition.append_entries(&[Entry { index, term: 1, kind: 0, hash: 0, data }]);
        self.store.run_blocking(Time::ZERO);
        let is_durable = self.partition.durable_mark() == self.partition.log_mark();
        self.partition.commit(index - u64::from(!is_durable));
        is_durable
    }

    fn checkpoint(&mut self) {
        self.partition.set_annotation(0, 1, Default::default());
        self.store.request_checkpoint();
        self.store.run_blocking(Time::ZERO);
    }

    fn has(&self, seq: u64) -> bool {
        let mut found = Vec::new();
        let is_found = blocking(|| self.partition.read_body(seq, &mut found));
        assert!(!is_found || found == body(seq, LEN));
        is_found
    }

    /// The files that hold the body of `seq`, with its offset.
    fn copies(&self, seq: u64) -> Vec<(PathBuf, usize)> {
        let body = body(seq, LEN);
        let find = |(path, _): (PathBuf, u64)| {
            let at =
                self.disk.content(&path).windows(64).position(|window| window == &body[..64])?;
            Some((path, at))
        };
        self.disk.files().into_iter().filter_map(find).collect()
    }

    fn verify(&self) -> Verification {
        let before = self.disk.counts().mutations;
        let mut progress = (1, 0);
        let on_progress = &mut |done, total| progress = (done, total);
        let result =
            crate::verify(Arc::new(self.disk.clone()), &self.options, on_progress).unwrap();
        assert_eq!(progress, (result.segment_bytes, result.segment_bytes));
        assert_eq!(self.disk.counts().mutations, before);
        result
    }
}

#[test]
fn bulk_data_bypasses_the_wal_only_if_unreplicated() {
    for (is_replicated, count, is_logged) in [(false, 8, false), (false, 1, true), (true, 8, true)]
    {
        let mut server = Server::new(1);
        server.partition.set_replicated(is_replicated);
        assert!(server.publish(count));
        let is_wal = |(path, _): &(PathBuf, usize)| path.extension().unwrap() == "wal";
        assert_eq!(server.copies(1).iter().any(is_wal), is_logged);
        assert!(server.lose_power().replay().has(count));
    }
}

#[test]
#[ignore = "slow"]
fn power_loss_during_direct_writes_loses_nothing_acknowledged() {
    for mutations in 0..120 {
        let mut server = Server::new(mutations);
        let mut acknowledged = 0;
        server.disk.cut_power_after(mutations);
        for count in [8, 1, 3, 20, 1, 1, 5].into_iter().cycle() {
            if !server.publish(count) {
                break;
            }
            acknowledged += count;
            if count == 3 {
                server.checkpoint();
            }
        }
        let server = server.lose_power().replay();
        let totals = server.partition.totals();
        assert!(totals.last_seq >= acknowledged, "after {mutations} changes");
        assert!((1..=totals.last_seq).all(|seq| server.has(seq)), "after {mutations} changes");
        assert_eq!(server.partition.lost(), []);
    }
}

#[test]
fn checkpoint_before_the_replay_keeps_referenced_files() {
    let mut server = Server::new(1);
    server.publish(5);
    server.checkpoint();
    server.publish(30);
    server.partition.clear();
    server.publish(30);
    let mut server = server.lose_power();
    server.checkpoint();
    let mut server = server.lose_power().replay();
    assert!((36..=65).all(|seq| server.has(seq)) && !server.has(35));
    assert_eq!(server.partition.lost(), []);
    server.checkpoint();
    assert_eq!((server.copies(20), server.copies(50).len()), (vec![], 1));
}

#[test]
fn corruption_of_the_last_direct_write_is_a_loss_and_no_torn_tail() {
    let mut server = Server::new(1);
    server.publish(8);
    let (path, at) = server.copies(8).remove(0);
    server.disk.damage(&path, at);
    let verified = server.verify();
    let server = server.lose_power().replay();
    assert!(server.has(7) && !server.has(8));
    let lost = server.partition.lost();
    assert_eq!((lost[0].first, lost[0].last, server.partition.totals().last_seq), (8, 8, 8));
    assert_eq!((verified.errors.len(), verified.lost), (1, vec![(ID, lost[0])]));
}

#[test]
fn verify_reports_corruption_in_every_kind_of_file() {
    for (name, loses_messages) in
        [(".seg", true), ("manifest-b", false), (".idx", false), (".wal", false)]
    {
        let mut server = Server::new(1);
        server.publish(50);
        server.checkpoint();
        (0..4).for_each(|_| assert!(server.publish(1)));
        let intact = server.verify();
        assert_eq!((intact.partitions, intact.errors, intact.lost), (1, vec![], vec![]));
        let has_name = |path: &PathBuf| path.to_str().unwrap().ends_with(name);
        let mut copies = server.copies(7).into_iter().chain(server.copies(51));
        let file = || {
            server
                .disk
                .files()
                .into_iter()
                .find(|(path, _)| has_name(path))
                .map(|(path, _)| (path, 3))
        };
        let (path, at) = copies.find(|(path, _)| has_name(path)).or_else(file).unwrap();
        server.disk.damage(&path, at);
        let verified = server.verify();
        assert_eq!(verified.errors.len(), 1, "{name}: {verified:?}");
        assert_eq!(!verified.lost.is_empty(), loses_messages, "{name}");
        assert_eq!(!verified.damaged_logs.is_empty(), name == ".wal", "{name}");
    }
}
