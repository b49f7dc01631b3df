//! The measurements of `docs/decisions.md`, on the real file system:
//!
//! ```sh
//! KEYS=20000000 cargo test --release -p ringmesh-storage measure -- --ignored --nocapture
//! ```

#![expect(clippy::print_stdout, reason = "the figures are the result")]

use std::hint::black_box;
use std::io::Write as _;
use std::ops::Bound;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use ring::file::LocalDisk;

use super::Shard;
use crate::Options;
use crate::subjects::{DurableIndex, VolatileIndex};
use crate::types::Visit;

struct Bench {
    shard: Shard,
    index: DurableIndex,
    stamp: u64,
    last_seq: u64,
    /// CPU time that workers would take, in nanoseconds.
    lookups: u64,
    checkpoints: u64,
    directory: tempfile::TempDir,
}

/// The publishes of a turn.
const BATCH: u64 = 1000;

#[test]
#[ignore = "a measurement"]
fn measure() {
    let keys = std::env::var("KEYS").map_or(2_000_000, |it| it.parse().unwrap());
    let mut random = fastrand::Rng::with_seed(1);
    let mut bench = Bench::new();
    bench.report("append to 100 subjects", 20_000_000, |it| it.append(100, 20_000_000));
    let mut bench = Bench::new();
    bench.report("put new keys", keys, |it| it.put(keys, |number| number));
    bench.report("overwrite 1,000 keys", 2_000_000, |it| it.put(2_000_000, |_| random.u64(..1000)));
    bench.report("overwrite at random", 1_000_000, |it| it.put(1_000_000, |_| random.u64(..keys)));
    bench.report("list", keys, |it| assert_eq!(it.list(), keys));
    let Bench { shard, index, stamp, directory: _directory, .. } = bench;
    drop(index);
    let before = proc("io", "rchar:");
    let shard = shard.reopen();
    assert_eq!(shard.index(stamp).subject_count(), Ok(keys));
    println!("start: {} KiB read", (proc("io", "rchar:") - before) >> 10);
    println!("peak memory: {} MiB", proc("status", "VmHWM:") >> 10);

    let mut bench = Bench::new();
    bench.put(100_000, |number| number);
    bench.checkpoint();
    bench.report("overwrite 100,000", 2_000_000, |it| it.put(2_000_000, |_| random.u64(..100_000)));
    for keys in [1000, 100_000, 2_000_000] {
        measure_volatile(keys, &mut random);
    }
}

fn measure_volatile(keys: u64, random: &mut fastrand::Rng) {
    let (mut index, mut subject) = (VolatileIndex::default(), Vec::new());
    let start = cpu();
    for number in 0..keys {
        black_box(index.subject(key(&mut subject, number)));
        index.insert(&subject, number);
    }
    println!("volatile, put {keys}: {} ns", (cpu() - start) / keys);
    let start = cpu();
    for seq in keys..keys + 1_000_000 {
        let subject = key(&mut subject, random.u64(..keys));
        let old = index.subject(subject).unwrap();
        index.insert(subject, seq);
        index.remove(subject, old.first);
    }
    println!("volatile, overwrite {keys}: {} ns", (cpu() - start) / 1_000_000);
}

impl Bench {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::new(directory.path().into(), 1);
        let shard = Shard::open(Arc::new(LocalDisk), options, Vec::new());
        let index = shard.index(0);
        Self { shard, index, stamp: 0, last_seq: 0, lookups: 0, checkpoints: 0, directory }
    }

    fn report(&mut self, name: &str, count: u64, run: impl FnOnce(&mut Self)) {
        let (start, written) = (cpu(), proc("io", "\nwrite_bytes:"));
        (self.lookups, self.checkpoints) = (0, 0);
        run(self);
        self.checkpoint();
        let files = std::fs::read_dir(self.directory.path()).unwrap();
        println!(
            "{name}: shard {} ns, lookups {} ns, checkpoints {} ns, {} B written; file {} MiB",
            (cpu() - start - self.lookups - self.checkpoints) / count,
            self.lookups / count,
            self.checkpoints / count,
            (proc("io", "\nwrite_bytes:") - written) / count,
            files.map(|it| it.unwrap().metadata().unwrap().blocks() * 512).sum::<u64>() >> 20,
        );
    }

    fn append(&mut self, subjects: u64, count: u64) {
        let subjects: Vec<_> = (0..subjects).map(|number| format!("S.{number}")).collect();
        for (seq, subject) in (1..=count).zip(subjects.iter().cycle()) {
            self.index.insert(subject.as_bytes(), seq);
            self.checkpoint_if_due(seq);
        }
    }

    /// A lookup, an insert and a removal, as with `max_msgs_per_subject: 1`.
    fn put(&mut self, count: u64, mut number: impl FnMut(u64) -> u64) {
        let mut subject = Vec::new();
        for first in (0..count).step_by(BATCH.try_into().unwrap()) {
            let numbers: Vec<u64> = (first..first + BATCH).map(&mut number).collect();
            for (at, number) in numbers.iter().enumerate() {
                let old = loop {
                    if let Ok(old) = self.index.subject(key(&mut subject, *number)) {
                        break old;
                    }
                    for queued in &numbers[at..] {
                        let _ = self.index.subject(key(&mut subject, *queued));
                    }
                    self.run_lookups();
                };
                self.last_seq += 1;
                self.index.insert(&subject, self.last_seq);
                old.inspect(|old| self.index.remove(&subject, old.first));
                self.checkpoint_if_due(self.last_seq);
            }
        }
    }

    fn list(&mut self) -> u64 {
        let (mut count, mut last) = (0, Vec::new());
        loop {
            let from = last.clone();
            let result = self.index.subjects(Bound::Excluded(&from), &mut |subject, state| {
                count += black_box(state).count;
                subject.clone_into(&mut last);
                Visit::Next
            });
            if result.is_ok() {
                return count;
            }
            self.run_lookups();
        }
    }

    fn run_lookups(&mut self) {
        let start = cpu();
        self.shard.io.run_queued();
        self.shard.io.take_ready();
        self.lookups += cpu() - start;
    }

    /// The WAL asks for a checkpoint about that often with messages of 128 bytes.
    fn checkpoint_if_due(&mut self, seq: u64) {
        if seq.is_multiple_of(400_000) || self.shard.store.wants_checkpoint() {
            self.checkpoint();
        }
    }

    fn checkpoint(&mut self) {
        let start = cpu();
        self.stamp = self.shard.checkpoint(&[&self.index])[0];
        self.checkpoints += cpu() - start;
    }
}

fn key(buffer: &mut Vec<u8>, number: u64) -> &[u8] {
    buffer.clear();
    write!(buffer, "$KV.B.g{}.k{number}", number % 100).unwrap();
    buffer
}

/// The thread's CPU time in nanoseconds. The yield makes the kernel update it.
fn cpu() -> u64 {
    std::thread::yield_now();
    proc("schedstat", "")
}

fn proc(file: &str, label: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/thread-self/{file}")).unwrap();
    text.split_once(label).unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}
