//! Tests of the durable index on a simulated disk.

mod costs;
mod full_disk;
mod model;

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use ringmesh_ring::file::Disk;
use ringmesh_ring::sim::SimDisk;

use super::{DurableIndex, SubjectStore};
use crate::frame::Codec;
use crate::io::Io;
use crate::types::{Footprint, PartitionId, Pending, SubjectState, Visit, blocking};
use crate::{Encryption, Options};

/// A shard with the part of its manifest that matters here.
struct Shard {
    io: Io,
    store: SubjectStore,
    options: Options,
    root: Vec<u8>,
}

impl Shard {
    fn open(disk: Arc<dyn Disk>, options: Options, root: Vec<u8>) -> Self {
        let io = Io::new(disk);
        let codec = Codec::new(options.encryption.as_ref());
        io.fs().replace(&options.directory.join("manifest"), Vec::new()).unwrap();
        let store = SubjectStore::open(&io, &codec, &options, &options.directory, &root);
        Self { io, store, options, root }
    }

    fn new(disk: &SimDisk) -> Self {
        Self::open(Arc::new(disk.clone()), Options::new("/store".into(), 1), Vec::new())
    }

    /// A shard whose cache and overlays have small budgets.
    fn small(disk: &SimDisk) -> Self {
        let options = Options::new("/store".into(), 1).with_memory(|bytes| bytes / 512);
        Self::open(Arc::new(disk.clone()), options, Vec::new())
    }

    /// Applies `change` to each of `seqs`, with a checkpoint whenever the store wants one and at the
    /// end. Returns the last stamp.
    fn change(
        &mut self,
        index: &DurableIndex,
        seqs: impl Iterator<Item = u64>,
        change: impl Fn(&DurableIndex, &[u8], u64),
    ) -> u64 {
        for seq in seqs {
            change(index, &job(seq), seq);
            if self.store.wants_checkpoint() {
                self.checkpoint(&[index]);
            }
        }
        self.checkpoint(&[index])[0]
    }

    fn run_count(&self) -> usize {
        self.store.loader().snapshot.borrow().runs.len()
    }

    fn reopen(self) -> Self {
        let Self { io, store, options, root } = self;
        let disk = io.fs().disk().clone();
        drop((store, io));
        Self::open(disk, options, root)
    }

    fn index(&self, stamp: u64) -> DurableIndex {
        self.store.index(PartitionId(1), stamp)
    }

    /// Returns the stamps.
    fn checkpoint(&mut self, indexes: &[&DurableIndex]) -> Vec<u64> {
        let frozen: Vec<_> = indexes.iter().map(|index| index.freeze()).collect();
        let stamps = frozen.iter().map(super::Frozen::stamp).collect();
        let written = self.store.begin_checkpoint(frozen).run(self.io.fs()).unwrap();
        self.root = written.root().to_vec();
        self.store.finish_checkpoint(written);
        while self.io.run_queued() {}
        stamps
    }

    /// Retries a read, which must have been promised a wakeup.
    fn wait<T>(&self, mut read: impl FnMut() -> Result<T, Pending>) -> T {
        loop {
            if let Ok(value) = read() {
                return value;
            }
            while self.io.take_ready().is_empty() {
                assert!(self.io.run_queued(), "a pending read is never made ready");
            }
        }
    }

    fn list(&self, index: &DurableIndex) -> Vec<Vec<u8>> {
        let mut all: Vec<Vec<u8>> = Vec::new();
        self.wait(|| {
            let last = all.last().cloned();
            index.subjects(
                last.as_deref().map_or(Bound::Unbounded, Bound::Excluded),
                &mut |subject, _| {
                    all.push(subject.to_vec());
                    Visit::Next
                },
            )
        });
        all
    }
}

fn key(number: u64) -> Vec<u8> {
    format!("$KV.B.g{}.k{number}", number % 100).into_bytes()
}

/// A subject with a random id.
fn job(number: u64) -> Vec<u8> {
    format!("jobs.{:032x}", fastrand::Rng::with_seed(number).u128(..)).into_bytes()
}

fn fill(index: &DurableIndex, count: u64) {
    (1..=count).for_each(|seq| index.insert(&key(seq), seq));
}

const fn only(seq: u64) -> Option<SubjectState> {
    Some(SubjectState { count: 1, first: seq, last: seq })
}

fn footprint(seq: u64) -> Footprint {
    Footprint { body_len: u32::try_from(seq % 70_000).unwrap(), has_headers: seq.is_multiple_of(3) }
}

fn disk_use(disk: &SimDisk) -> u64 {
    disk.files().iter().map(|(_, size)| size).sum()
}

fn is_on_disk(disk: &SimDisk, text: &[u8]) -> bool {
    let has = |path: &Path| disk.content(path).windows(text.len()).any(|window| window == text);
    disk.files().iter().any(|(path, _)| has(path))
}

#[test]
fn a_start_and_a_cold_lookup_read_a_few_pages() {
    let disk = SimDisk::new(1);
    let mut shard = Shard::new(&disk);
    let index = shard.index(0);
    fill(&index, 50_000);
    let stamp = shard.checkpoint(&[&index])[0];
    drop(index);
    let shard = shard.reopen();
    let index = shard.index(stamp);
    let before = disk.counts();
    assert_eq!(index.subject_count(), Ok(50_000));
    index.insert(b"blind", 50_001);
    index.remove(&key(7), 7);
    assert!(!shard.io.run_queued(), "mutations do not read");
    assert_eq!(shard.wait(|| index.subject(&key(31_234))), only(31_234));
    assert!(disk.counts().read_bytes - before.read_bytes < 16 << 10);
    assert_eq!(disk.counts().mutations, before.mutations);
    assert_eq!(shard.wait(|| index.subject_count()), 50_000);
    assert_eq!(shard.io.blocking_reads(), 0);
}

#[test]
fn an_awaited_count_advances_without_its_caller() {
    let mut shard = Shard::new(&SimDisk::new(1));
    let index = shard.index(0);
    fill(&index, 100);
    shard.checkpoint(&[&index]);
    (101..=5000).for_each(|seq| index.insert(&key(seq), seq));
    assert!(index.subject_count().is_err());
    while !shard.io.take_ready().is_empty() || shard.io.run_queued() {
        index.poll();
    }
    assert_eq!(index.subject_count(), Ok(5000));
}

#[test]
fn the_lookups_of_a_turn_share_one_job() {
    let disk = SimDisk::new(1);
    disk.set_cached_rate(0);
    let mut shard = Shard::new(&disk);
    let index = shard.index(0);
    fill(&index, 20_000);
    shard.checkpoint(&[&index]);
    (1..500).for_each(|seq| assert_eq!(index.subject(&key(seq * 37)), Err(Pending::UNSPECIFIED)));
    let mut ops = Vec::new();
    shard.io.take_ops(&mut ops);
    let Ok([(token, ringmesh_ring::Op::File(op))]) = <[_; 1]>::try_from(ops) else {
        panic!("one job")
    };
    shard.io.complete(token, shard.io.fs().disk().run(op));
    (1..500).for_each(|seq| assert_eq!(index.subject(&key(seq * 37)), Ok(only(seq * 37))));
}

#[test]
fn footprints_survive_checkpoints_that_succeed_or_are_abandoned() {
    for history in [1, 5, 64] {
        let mut shard = Shard::new(&SimDisk::new(1));
        let index = shard.index(0);
        for seq in 1..=600 {
            let subject = key(seq % 3);
            index.insert(&subject, seq);
            index.note_footprint(seq, footprint(seq));
            if let Some(old) = seq.checked_sub(3 * history).filter(|old| *old > 0) {
                let oldest = shard.wait(|| index.oldest(&subject));
                assert_eq!(oldest, Some((old, Some(footprint(old)))), "{history}");
                index.remove(&subject, old);
            }
            if seq % 100 == 0 {
                shard.checkpoint(&[&index]);
            } else if seq % 29 == 0 {
                drop(index.freeze());
            }
        }
    }
}

#[test]
fn the_footprints_of_removed_messages_do_not_pile_up() {
    let mut shard = Shard::new(&SimDisk::new(1));
    let index = shard.index(0);
    for seq in 1..=1000 {
        index.insert(b"job", seq);
        index.note_footprint(seq, footprint(seq));
        index.remove(b"job", seq);
    }
    shard.checkpoint(&[&index]);
    assert_eq!(shard.store.memory_bytes(), 0);
}

#[test]
fn the_file_follows_the_data() {
    let disk = SimDisk::new(1);
    let mut shard = Shard::new(&disk);
    let small = shard.index(0);
    let large = shard.store.index(PartitionId(2), 0);
    shard.checkpoint(&[&small, &large]);
    assert_eq!(disk_use(&disk), 0);
    fill(&small, 10);
    fill(&large, 50_000);
    shard.checkpoint(&[&small, &large]);
    assert!((400 << 10..1 << 20).contains(&disk_use(&disk)), "{}", disk_use(&disk));

    let before = disk.counts().written_bytes;
    small.insert(&key(1), 11);
    shard.checkpoint(&[&small, &large]);
    assert!(disk.counts().written_bytes - before < 64 << 10);

    large.destroy();
    assert!(shard.store.has_garbage());
    shard.checkpoint(&[]);
    assert!(disk_use(&disk) < 128 << 10, "{}", disk_use(&disk));
    assert_eq!(shard.list(&small).len(), 10);
    small.clear();
    assert_eq!(shard.checkpoint(&[&small]), [0]);
    assert_eq!((disk_use(&disk), shard.store.memory_bytes()), (0, 0));
}

#[test]
fn an_index_of_another_format_is_removed_and_rebuilt() {
    let disk = SimDisk::new(1);
    let mut shard = Shard::new(&disk);
    shard.io.fs().replace(Path::new("/store/subjects-1.idx"), [7; 4096]).unwrap();
    shard.root = vec![1, 9, 140, 32, 0, 1, 1, 0, 0, 0, 0];
    let shard = shard.reopen();
    assert_eq!(shard.index(77).rebuild_from(), Some(0));
    assert_eq!((disk_use(&disk), shard.store.failures()), (0, 0));
}

#[test]
fn a_release_with_a_b_tree_cannot_mistake_the_root_for_its_own() {
    let mut shard = Shard::new(&SimDisk::new(1));
    let index = shard.index(0);
    fill(&index, 10);
    shard.checkpoint(&[&index]);
    // Its root begins with the number of its file.
    assert!(postcard::take_from_bytes::<u64>(&shard.root).is_err());
}

#[test]
fn a_subject_that_is_erased_during_a_merge_leaves_the_files() {
    let disk = SimDisk::new(1);
    let mut shard = Shard::small(&disk);
    let index = shard.index(0);
    index.insert(b"a.patient", 1);
    let mut seq = 1;
    while !shard.store.can_catch_up() {
        shard.change(&index, seq + 1..=seq + 100, DurableIndex::insert);
        seq += 100;
    }
    index.erase(b"a.patient", 1);
    shard.checkpoint(&[&index]);
    assert!(!is_on_disk(&disk, b"a.patient"));
    assert_eq!(shard.list(&index).len() as u64, seq - 1);
}

#[test]
fn an_erased_subject_leaves_the_file() {
    let disk = SimDisk::new(1);
    let mut shard = Shard::new(&disk);
    let index = shard.index(0);
    fill(&index, 5000);
    index.insert(b"patient.4711", 5001);
    shard.checkpoint(&[&index]);
    assert!(is_on_disk(&disk, b"patient.4711"));
    index.erase(b"patient.4711", 5001);
    shard.checkpoint(&[&index]);
    assert!(!is_on_disk(&disk, b"patient.4711"));
    assert_eq!(shard.list(&index).len(), 5000);
}

#[test]
fn a_new_key_encrypts_the_index_without_a_rebuild() {
    let disk = SimDisk::new(1);
    let mut shard = Shard::new(&disk);
    let index = shard.index(0);
    fill(&index, 1000);
    let stamp = shard.checkpoint(&[&index])[0];
    drop(index);
    assert!(is_on_disk(&disk, b"$KV.B"));
    for (new, previous) in [("one", None), ("two", Some("one")), ("two", None)] {
        let key = new.into();
        let previous = previous.map(Into::into);
        shard.options.encryption = Some(Encryption { key, previous, ..Encryption::default() });
        shard = shard.reopen();
        let index = shard.index(stamp);
        shard.checkpoint(&[]);
        assert!(!is_on_disk(&disk, b"$KV.B"));
        assert_eq!(shard.list(&index).len(), 1000);
    }
}

#[test]
fn a_root_whose_runs_have_been_merged_is_refused() {
    let mut shard = Shard::new(&SimDisk::new(1));
    let index = shard.index(0);
    fill(&index, 100);
    let stamp = shard.checkpoint(&[&index])[0];
    let root = shard.root.clone();
    for seq in 1001..1003 {
        index.insert(b"more", seq);
        shard.checkpoint(&[&index]);
    }
    drop(index);
    shard.root = root;
    assert_eq!(shard.reopen().index(stamp).rebuild_from(), Some(0));
}

#[test]
#[ignore = "slow"]
fn a_scan_crosses_many_emptied_subjects_in_steps_with_a_tiny_cache() {
    let options = Options::tiny("/store".into(), 1);
    let mut shard = Shard::open(Arc::new(SimDisk::new(1)), options, Vec::new());
    let index = shard.index(0);
    fill(&index, 30_000);
    shard.checkpoint(&[&index]);
    (1..=30_000).filter(|seq| *seq != 999).for_each(|seq| index.remove(&key(seq), seq));
    assert_eq!(shard.list(&index), [key(999)]);
    index.insert(&key(50), 30_001);
    assert_eq!(shard.list(&index), [key(50), key(999)]);
    assert_eq!(shard.wait(|| index.subject_count()), 2);
}

#[test]
fn failed_checkpoints_do_not_pile_up_layers() {
    let disk = SimDisk::new(1);
    let mut shard = Shard::new(&disk);
    let index = shard.index(0);
    fill(&index, 1000);
    shard.checkpoint(&[&index]);
    for seq in 1..=50 {
        index.remove(&key(seq), seq);
        drop(shard.store.begin_checkpoint(vec![index.freeze()]).run(shard.io.fs()));
        assert_eq!(shard.wait(|| index.subject_count()), 1000 - seq);
    }
    assert_eq!(index.state.borrow().frozen.len(), 1);
    shard.checkpoint(&[&index]);
    assert_eq!(shard.list(&index).len(), 950);
}

#[test]
fn a_checkpoint_survives_power_loss_only_with_its_syncs() {
    for unsynced in [None, Some("/store"), Some("/store/subjects-1.idx")] {
        let is_intact = |seed| {
            let disk = SimDisk::new(seed);
            let mut shard = Shard::new(&disk);
            disk.ignore_syncs(move |path| Some(path) == unsynced.map(Path::new));
            let index = shard.index(0);
            fill(&index, 100);
            let stamp = shard.checkpoint(&[&index])[0];
            let options = shard.options.clone();
            let root = shard.root.clone();
            drop((index, shard));
            disk.lose_power();
            let index = Shard::open(Arc::new(disk), options, root).index(stamp);
            blocking(|| Ok(index.subject(&key(7)))) == Ok(only(7))
        };
        assert_eq!((0..10).all(is_intact), unsynced.is_none(), "{unsynced:?}");
    }
}
