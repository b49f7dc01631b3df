//! Tests of the WAL, the manifest and checkpoints, through the store.

mod ancestors;
mod background_io;
mod copies;
mod crashes;
mod damage;
mod descriptors;
mod direct_io;
mod encryption;
mod erasure;
mod overwrites;
mod resources;
mod stalls;
mod subject_index;
mod sync_interval;
mod syncs;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ringmesh_ring::Time;
use ringmesh_ring::file::Access;
use ringmesh_ring::sim::SimDisk;

use crate::{
    Algorithm, Applied, Directory, Encryption, Entry, Error, Message, Options, Partition,
    PartitionId, Store, blocking,
};

const A: PartitionId = PartitionId(1);
const B: PartitionId = PartitionId(2);

/// A server whose file operations complete at once.
struct Server {
    disk: SimDisk,
    options: Options,
    stores: Vec<Store>,
    now: Time,
}

impl Server {
    fn new() -> Self {
        Self::with(Options::tiny("/store".into(), 1), 1)
    }

    fn with(options: Options, shards: usize) -> Self {
        let mut server =
            Self { disk: SimDisk::new(options.seed), options, stores: Vec::new(), now: Time::ZERO };
        server.open(shards).unwrap();
        server
    }

    fn open(&mut self, shards: usize) -> Result<(), Error> {
        let directory = Directory::open(Arc::new(self.disk.clone()), self.options.clone(), shards)?;
        self.stores = (0..shards)
            .map(|shard| Store::open(&directory, shard, self.now))
            .collect::<Result<_, _>>()?;
        Ok(())
    }

    fn lose_power(&mut self) {
        self.disk.cut_power_after(0);
        self.stores.clear();
        self.disk.lose_power();
    }

    /// Restarts after a power failure, and applies all entries.
    fn restart(&mut self) {
        let shards = self.stores.len().max(1);
        self.lose_power();
        self.open(shards).unwrap();
        self.apply_all();
    }

    fn apply_all(&self) {
        for partition in self.stores.iter().flat_map(Store::partitions) {
            for entry in entries(&partition, partition.applied() + 1) {
                apply(&partition, &entry);
            }
        }
    }

    fn store(&mut self, id: PartitionId) -> &mut Store {
        let shard = id.shard(self.stores.len());
        &mut self.stores[shard]
    }

    fn create(&mut self, id: PartitionId) -> Partition {
        let partition = self.store(id).create(id);
        partition.set_replicated(true);
        partition
    }

    fn partition(&mut self, id: PartitionId) -> Partition {
        self.store(id).partition(id).unwrap()
    }

    fn run(&mut self) {
        for store in &mut self.stores {
            store.run_blocking(self.now);
            store.take_ready();
        }
    }

    /// Lets time pass, with a turn at each deadline.
    fn wait(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.run();
            let deadline = self.stores.iter().filter_map(Store::next_deadline).min();
            self.now = deadline.unwrap_or(end).clamp(self.now, end);
        }
        self.run();
    }

    /// Logs the partition's changes, and commits them if that made them durable.
    fn commit(&mut self, partition: &Partition) -> bool {
        let index = propose(partition);
        self.run();
        let is_durable = partition.durable_mark() == partition.log_mark();
        if is_durable {
            partition.commit(index);
        }
        self.run();
        is_durable
    }

    fn publish(&mut self, partition: &Partition, body: &[u8]) {
        append(partition, body);
        assert!(self.commit(partition));
    }

    fn shut_down(&mut self) {
        self.stores.iter_mut().for_each(Store::shut_down);
        self.run();
        assert!(self.stores.iter().all(Store::is_idle));
    }

    fn files(&self, part: &str) -> Vec<(PathBuf, u64)> {
        let mut files = self.disk.files();
        files.retain(|(path, _)| path.to_string_lossy().contains(part));
        files
    }

    fn bytes(&self, part: &str) -> u64 {
        self.files(part).iter().map(|(_, size)| size).sum()
    }

    /// The first file that contains `marker`, and the offset.
    fn find(&self, marker: &[u8]) -> Option<(PathBuf, usize)> {
        let find = |path: &Path| memchr::memmem::find(&self.disk.content(path), marker);
        self.files("").into_iter().find_map(|(path, _)| find(&path).map(|at| (path, at)))
    }
}

fn append(partition: &Partition, body: &[u8]) {
    let seq = partition.totals().last_seq + 1;
    partition.append(Message {
        seq,
        time: seq,
        subject: b"s",
        header_len: 0,
        expires: 0,
        flags: 0,
        body,
    });
}

fn propose(partition: &Partition) -> u64 {
    let index = partition.last_index() + 1;
    let data = partition.take_changes(index).unwrap();
    partition.append_entries(&[Entry { index, term: 1, kind: 0, hash: 0, data }]);
    index
}

fn apply(partition: &Partition, entry: &Entry) {
    let apply = || partition.apply(entry.index, &entry.data, &mut { u64::MAX });
    assert_eq!(blocking(|| Ok(apply())), Ok(Applied::Done));
}

fn entries(partition: &Partition, from: u64) -> Vec<Entry> {
    let mut entries = Vec::new();
    let end = partition.last_index() + 1;
    while let next = from + entries.len() as u64
        && next < end
    {
        let read = blocking(|| partition.entries(next..end, u64::MAX));
        assert!(!read.is_empty(), "entry {next} is retained");
        entries.extend(read);
    }
    entries
}

fn encryption(key: &str, previous: Option<&str>) -> Encryption {
    Encryption {
        algorithm: Algorithm::Aes256Gcm,
        key: key.into(),
        previous: previous.map(Into::into),
    }
}

#[test]
fn one_turn_of_many_partitions_shares_one_fsync() {
    let mut server = Server::with(Options::new("/store".into(), 1), 1);
    let partitions: Vec<_> = (0..500).map(|id| server.create(PartitionId(id))).collect();
    server.run();
    let before = server.disk.counts().syncs;
    for partition in &partitions {
        append(partition, b"body");
        partition.commit(propose(partition));
    }
    server.run();
    assert!(partitions.iter().all(|partition| partition.durable_mark() == partition.log_mark()));
    assert_eq!(server.disk.counts().syncs - before, 1);
    server.shut_down();
    assert!(server.disk.counts().syncs - before < 30, "a checkpoint does not sync each of them");
}

#[test]
fn an_entry_larger_than_a_file_is_read_back_and_recovered() {
    let mut server = Server::new();
    let partition = server.create(A);
    let data: Bytes = (0..100_000_u32).flat_map(u32::to_le_bytes).collect();
    let expected = [Entry { index: 1, term: 3, kind: 7, hash: u64::MAX, data }];
    partition.append_entries(&expected);
    server.run();
    assert!(partition.entries(1..2, 1).is_err(), "it exceeds the cache");
    server.store(A).run_blocking(Time::ZERO);
    assert!(server.store(A).take_ready().contains(&A));
    assert_eq!(partition.entries(1..2, 1).unwrap(), expected);
    server.lose_power();
    server.open(1).unwrap();
    assert_eq!(entries(&server.partition(A), 1), expected);
}

#[test]
fn a_removed_partition_stays_removed_and_frees_its_files() {
    let mut server = Server::new();
    let partition = server.create(A);
    for _ in 0..50 {
        server.publish(&partition, &[7; 2000]);
    }
    assert!(server.bytes("segments/") > 0);
    server.store(A).remove(A);
    server.run();
    assert_eq!(server.bytes("segments/"), 0);
    server.restart();
    assert!(server.stores[0].partitions().is_empty());
}

#[test]
#[ignore = "slow"]
fn a_changed_shard_count_keeps_everything_at_every_crash_point() {
    for cut in (0..).step_by(3) {
        let mut server = Server::with(Options::tiny("/store".into(), cut), 4);
        for id in 0..6 {
            let partition = server.create(PartitionId(id));
            partition.set_hard_state(vec![id.to_le_bytes()[0]].into());
            server.publish(&partition, &[1; 5000]);
            server.wait(Duration::from_secs(2 * (id % 2)));
            server.publish(&partition, b"in the WAL");
        }
        server.lose_power();
        server.disk.cut_power_after(cut);
        let is_complete = server.open(1).is_ok() && !server.disk.is_off();
        server.lose_power();
        server.open(2).unwrap();
        server.apply_all();
        for id in 0..6 {
            let partition = server.partition(PartitionId(id));
            assert_eq!(partition.hard_state(), id.to_le_bytes()[..1], "cut {cut}");
            assert_eq!(blocking(|| partition.subject(b"s")).map(|state| state.count), Some(2));
            assert!(!partition.is_damaged());
        }
        assert_eq!(server.files("manifest").len(), 4);
        if is_complete {
            return;
        }
    }
}

#[test]
fn erasure_destroys_the_copies_in_the_wal_and_the_manifest() {
    for (filler, has_stuck_neighbour) in [(0, false), (200, false), (200, true)] {
        let mut server = Server::new();
        let partition = server.create(A);
        let neighbour = server.create(B);
        server.publish(&partition, b"a secret body");
        if has_stuck_neighbour {
            append(&neighbour, b"uncommitted");
            propose(&neighbour);
        }
        server.wait(Duration::from_secs(2));
        for _ in 0..filler {
            server.publish(&partition, b"filler");
        }
        server.publish(&partition, b"a secret body");
        partition.erase(1);
        partition.erase(filler + 2);
        assert!(partition.has_pending_erasure() && server.find(b"a secret body").is_some());
        server.commit(&partition);
        server.wait(Duration::from_secs(1));
        assert!(!partition.has_pending_erasure());
        server.lose_power();
        assert_eq!(server.find(b"a secret body"), None);
        server.restart();
        assert_eq!(server.partition(B).last_index(), u64::from(has_stuck_neighbour));
    }
}

#[test]
fn keys_are_required_and_can_be_rotated() {
    let options =
        Options { encryption: Some(encryption("one", None)), ..Options::tiny("/store".into(), 1) };
    let mut server = Server::with(options, 1);
    let partition = server.create(A);
    partition.put(b"a secret key", b"value");
    server.publish(&partition, b"a secret body");
    assert_eq!(server.find(b"a secret"), None);
    server.lose_power();
    for key in [None, Some(encryption("two", None))] {
        server.options.encryption = key.clone();
        assert!(
            matches!(server.open(1), Err(Error::WrongKey { has_key, .. }) if has_key == key.is_some())
        );
    }
    for previous in [Some("one"), None] {
        server.options.encryption = Some(encryption("two", previous));
        server.restart();
        server.wait(Duration::from_secs(2));
        assert_eq!(server.partition(A).totals().messages, 1);
        assert_eq!(server.find(b"a secret"), None);
    }
}

#[test]
fn a_real_disk_works_with_direct_and_buffered_writes() {
    let home = tempfile::tempdir().unwrap();
    let mut options = Options::tiny(home.path().join("a/b"), 1);
    for (round, access) in (0..).zip([Access::Direct, Access::Cached, Access::Direct]) {
        options.wal_access = access;
        let directory =
            Directory::open(Arc::new(ringmesh_ring::file::LocalDisk), options.clone(), 1).unwrap();
        let mut store = Store::open(&directory, 0, Time::ZERO).unwrap();
        let partition = store.partition(A).unwrap_or_else(|| store.create(A));
        let entry =
            |index| Entry { index, term: 1, kind: 0, hash: 0, data: vec![9; 50_000].into() };
        partition.append_entries(&[entry(round + 1)]);
        store.run_blocking(Time::ZERO);
        assert_eq!(entries(&partition, 1), (1..=round + 1).map(entry).collect::<Vec<_>>());
    }
}
