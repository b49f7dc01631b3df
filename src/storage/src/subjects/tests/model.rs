//! Random operations and faults against a model. `SEEDS=0..500` runs more of them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use ringmesh_ring::sim::SimDisk;

use super::Shard;
use super::footprint;
use crate::subjects::{DurableIndex, VolatileIndex};
use crate::types::{PartitionId, Pending, SubjectState, Visit, blocking};
use crate::{Encryption, Options};

/// The subject of each live sequence.
type Messages = BTreeMap<u64, Vec<u8>>;

struct Replica {
    index: DurableIndex,
    messages: Messages,
    last_seq: u64,
    /// What a repair may bring back.
    lost: Messages,
    published: Published,
}

/// What the last checkpoint holds.
#[derive(Default)]
struct Published {
    stamp: u64,
    messages: Messages,
}

struct Simulation {
    random: fastrand::Rng,
    disk: SimDisk,
    shard: Shard,
    replicas: Vec<Replica>,
    /// Only then may the database be discarded. Outgrowing a full disk counts too.
    has_damage: bool,
}

#[test]
fn one_seed() {
    Simulation::new(0).run();
}

#[test]
#[ignore = "slow"]
fn the_index_agrees_with_a_model_under_faults() {
    for seed in ringmesh_ring::sim::seeds(0..6) {
        let result = std::panic::catch_unwind(|| Simulation::new(seed).run());
        assert!(result.is_ok(), "seed {seed}");
    }
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let disk = SimDisk::new(seed);
        let mut options = Options::tiny("/store".into(), seed);
        options.encryption =
            (seed % 4 == 3).then(|| Encryption { key: "key".into(), ..Encryption::default() });
        // With the smaller budget, merges take several checkpoints.
        options.subject_overlay_bytes <<= seed % 2 * 6;
        let shard = Shard::open(Arc::new(disk.clone()), options, Vec::new());
        let replica = |id| Replica {
            index: shard.store.index(PartitionId(id), 0),
            messages: Messages::new(),
            last_seq: 0,
            lost: Messages::new(),
            published: Published::default(),
        };
        let replicas = (0..2).map(replica).collect();
        let random = fastrand::Rng::with_seed(seed);
        Self { random, disk, shard, replicas, has_damage: seed % 3 == 2 }
    }

    fn run(mut self) {
        for _ in 0..60 {
            self.work();
            match self.random.u8(..12) {
                0..6 => self.checkpoint(),
                6 => {
                    self.disk.cut_power_after(self.random.u64(..40));
                    self.write(false);
                    self = self.restart();
                }
                7 => {
                    let replica = &mut self.replicas[self.random.usize(..2)];
                    replica.index.rollback();
                    replica.revert(replica.published.messages.clone());
                }
                8 if self.has_damage => self.damage(),
                _ => {}
            }
        }
    }

    fn work(&mut self) {
        for id in 0..self.replicas.len() {
            for _ in 0..self.random.u8(..4) {
                self.replicas[id].mutate(&mut self.random);
            }
            if self.random.bool() {
                self.check(id);
            } else {
                self.replicas[id].step(self.random.usize(..500));
            }
        }
    }

    fn checkpoint(&mut self) {
        match self.random.u8(..10) {
            0 | 2 | 3 => self.disk.set_free_space(Some(self.random.u64(..40_000))),
            1 if self.has_damage => self.disk.set_error_rate(300),
            _ => {}
        }
        self.write(true);
        self.disk.set_free_space(None);
        self.disk.set_error_rate(0);
    }

    /// Takes a checkpoint, with changes and reads between its stages if `is_busy`.
    fn write(&mut self, is_busy: bool) {
        let mut ids = vec![0, 1];
        ids.retain(|_| self.random.u8(..5) > 0);
        let frozen: Vec<_> = ids.iter().map(|id| self.replicas[*id].index.freeze()).collect();
        let captured = |(id, frozen): (&usize, &crate::subjects::Frozen)| {
            (
                *id,
                Published { stamp: frozen.stamp(), messages: self.replicas[*id].messages.clone() },
            )
        };
        let states: Vec<_> = ids.iter().zip(&frozen).map(captured).collect();
        let interleave = |this: &mut Self| {
            if is_busy && this.random.u8(..3) == 0 {
                this.work();
            }
        };
        interleave(self);
        let writer = self.shard.store.begin_checkpoint(frozen);
        interleave(self);
        let Ok(written) = writer.run(self.shard.io.fs()) else { return };
        interleave(self);
        if self.random.u8(..6) == 0 || self.disk.is_off() {
            return;
        }
        self.has_damage |= written.failure.as_ref().is_some_and(|error| error.is_disk_full());
        self.shard.root = written.root().to_vec();
        self.shard.store.finish_checkpoint(written);
        states.into_iter().for_each(|(id, state)| self.replicas[id].published = state);
    }

    fn restart(self) -> Self {
        let Self { mut random, disk, shard, replicas, has_damage } = self;
        let kept: Vec<_> =
            replicas.into_iter().map(|replica| (replica.published, replica.last_seq)).collect();
        let options = shard.options.clone();
        let root = shard.root.clone();
        drop(shard);
        if random.bool() {
            disk.lose_power();
        } else {
            disk.cut_power_after(u64::MAX);
            disk.crash();
        }
        let shard = Shard::open(Arc::new(disk.clone()), options, root);
        let replica = |(id, (published, last_seq)): (u64, (Published, u64))| Replica {
            index: shard.store.index(PartitionId(id), published.stamp),
            messages: published.messages.clone(),
            last_seq,
            lost: Messages::new(),
            published,
        };
        let replicas = (0..).zip(kept).map(replica).collect();
        assert!(has_damage || shard.store.failures() == 0);
        Self { random, disk, shard, replicas, has_damage }
    }

    fn damage(&mut self) {
        for (path, size) in self.disk.files().into_iter().filter(|(_, size)| *size > 0) {
            for _ in 0..3 {
                self.disk.damage(&path, self.random.usize(..usize::try_from(size).unwrap()));
            }
        }
    }

    /// Compares the durable index, and a volatile one, with the model.
    fn check(&mut self, id: usize) {
        let mut model = BTreeMap::new();
        let mut volatile = VolatileIndex::default();
        for (seq, subject) in &self.replicas[id].messages {
            model.entry(&subject[..]).or_insert_with(BTreeSet::new).insert(*seq);
            volatile.insert(subject, *seq);
        }
        let replica = &self.replicas[id];
        let mut random = self.random.fork();
        let index = &replica.index;
        let none = BTreeSet::new();
        for _ in 0..40 {
            let subject = subject(&mut random);
            let seq = replica.some_seq(&mut random);
            let seqs = model.get(&subject[..]).unwrap_or(&none);
            let mode = random.u8(..8) == 0;
            let found = (
                self.read(id, mode, || index.subject(&subject)),
                self.read(id, mode, || index.subject_next(&subject, seq)),
                self.read(id, mode, || index.subject_prev(&subject, seq)),
                self.read(id, mode, || index.subject_count_from(&subject, seq)),
            );
            let next = seqs.range(seq..).next();
            let prev = seqs.range(..=seq).next_back();
            let count = seqs.range(seq..).count() as u64;
            assert_eq!(found, (state(seqs), next.copied(), prev.copied(), count));
            let oldest = self.read(id, mode, || index.oldest(&subject));
            assert_eq!(oldest.map(|(seq, _)| seq), seqs.first().copied());
            assert!(oldest.is_none_or(|(seq, known)| known.is_none_or(|it| it == footprint(seq))));
            assert_eq!(volatile.subject_count_from(&subject, seq), count);
        }
        if random.bool() {
            let count = self.read(id, random.bool(), || index.subject_count());
            assert_eq!((count, volatile.subject_count()), (model.len() as u64, count));
        }
        self.check_scan(id, &model, &volatile, random.bool());
        assert!(
            self.has_damage || self.shard.store.loader().epoch.get() == 0,
            "the index was given up"
        );
    }

    fn check_scan(
        &self,
        id: usize,
        model: &BTreeMap<&[u8], BTreeSet<u64>>,
        volatile: &VolatileIndex,
        seeks: bool,
    ) {
        let after = |subject: &[u8]| match subject.last().filter(|byte| seeks && *byte % 8 == 0) {
            Some(_) => [&subject[..subject.len().min(4)], b"~"].concat(),
            None => [subject, &[0]].concat(),
        };
        let mut expected = Vec::new();
        let mut from = Vec::new();
        for (subject, seqs) in model {
            if **subject >= *from {
                expected.push((subject.to_vec(), state(seqs).unwrap()));
                from = after(subject);
            }
        }
        let visit = |found: &mut Vec<_>, subject: &[u8], state| {
            found.push((subject.to_vec(), state));
            if seeks { Visit::Seek(after(subject)) } else { Visit::Next }
        };
        let mut found: Vec<(Vec<u8>, _)> = Vec::new();
        let mut in_memory = Vec::new();
        self.read(id, false, || {
            let from = found.last().map(|(last, _)| after(last)).unwrap_or_default();
            let index = &self.replicas[id].index;
            index.subjects(Bound::Included(&from), &mut |subject, state| {
                visit(&mut found, subject, state)
            })
        });
        volatile.subjects(Bound::Unbounded, &mut |subject, state| {
            visit(&mut in_memory, subject, state)
        });
        assert!(found == expected && in_memory == expected);
    }

    fn read<T>(
        &self,
        id: usize,
        is_blocking: bool,
        mut read: impl FnMut() -> Result<T, Pending>,
    ) -> T {
        let replica = &self.replicas[id];
        self.shard.wait(|| {
            replica.step(usize::MAX);
            if !is_blocking {
                return read();
            }
            let result = blocking(|| Ok(read()));
            assert!(result.is_ok() || replica.index.rebuild_from().is_some());
            result
        })
    }
}

impl Replica {
    fn mutate(&mut self, random: &mut fastrand::Rng) {
        let from = self.some_seq(random);
        let count = random.usize(..1200);
        match random.u8(..40) {
            0..20 => (0..count).for_each(|_| self.append(random)),
            20..25 => self.remove(0, count / 2, |_| true),
            25..30 => self.remove(from, count, |_| random.u8(..4) == 0),
            30..33 => self.remove(from, count, |subject| subject == b"hot.0"),
            33 => self.remove(from, 4 * count, |subject| subject.starts_with(b"k")),
            34 => {
                self.index.clear();
                self.revert(Messages::new());
            }
            35 | 36 => {
                let last =
                    self.messages.range(from..).take(count).last().map_or(from, |(seq, _)| *seq);
                self.index.drop_range(from, last);
                let mut lost = self.messages.split_off(&from);
                self.messages.append(&mut lost.split_off(&(last + 1)));
                self.lost.append(&mut lost);
            }
            _ => {
                for (seq, subject) in std::mem::take(&mut self.lost) {
                    self.index.insert(&subject, seq);
                    self.messages.insert(seq, subject);
                }
            }
        }
    }

    fn append(&mut self, random: &mut fastrand::Rng) {
        // Wide gaps make pages short.
        self.last_seq += if random.u8(..) == 0 { 1 << 48 } else { 1 };
        let subject = subject(random);
        self.index.insert(&subject, self.last_seq);
        if !self.last_seq.is_multiple_of(50) {
            self.index.note_footprint(self.last_seq, footprint(self.last_seq));
        }
        self.messages.insert(self.last_seq, subject);
    }

    fn remove(&mut self, from: u64, count: usize, mut matches: impl FnMut(&[u8]) -> bool) {
        let range = self.messages.range(from..).take(count);
        let seqs: Vec<u64> =
            range.filter(|(_, subject)| matches(subject)).map(|(seq, _)| *seq).collect();
        for seq in seqs {
            let subject = self.messages.remove(&seq).unwrap();
            if seq % 1000 == 0 {
                self.index.erase(&subject, seq);
            } else {
                self.index.remove(&subject, seq);
            }
            if seq % 7 == 0 {
                self.lost.insert(seq, subject);
            }
        }
    }

    fn revert(&mut self, messages: Messages) {
        self.messages = messages;
        self.lost = Messages::new();
    }

    /// What a partition does when it is ready.
    fn step(&self, rebuilt_max: usize) {
        if let Some(from) = self.index.rebuild_from() {
            let mut rest = self.messages.range(from..);
            rest.by_ref()
                .take(rebuilt_max)
                .for_each(|(seq, subject)| self.index.rebuild(subject, *seq));
            if rest.next().is_none() {
                self.index.finish_rebuild();
            }
        }
        self.index.poll();
    }

    fn some_seq(&self, random: &mut fastrand::Rng) -> u64 {
        let near = self.messages.range(random.u64(..=self.last_seq)..).nth(random.usize(..200));
        near.map_or(self.last_seq, |(seq, _)| *seq) + random.u64(..2)
    }
}

fn subject(random: &mut fastrand::Rng) -> Vec<u8> {
    let text = match random.u16(..1000) {
        0..450 => "hot.0".to_owned(),
        450..600 => format!("hot.{}", random.u8(1..5)),
        600..900 => format!("k.{}", random.u16(..3000)),
        900..999 => format!("k.{}.{}", random.u16(..400), "x".repeat(100)),
        _ => format!("l.{}.{}", "y".repeat(5000), random.u8(..4)),
    };
    text.into_bytes()
}

fn state(seqs: &BTreeSet<u64>) -> Option<SubjectState> {
    Some(SubjectState { count: seqs.len() as u64, first: *seqs.first()?, last: *seqs.last()? })
}
