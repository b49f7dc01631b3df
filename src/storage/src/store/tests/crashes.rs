//! Logs of Raft followers through crashes, against a model.

use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use ringmesh_ring::file::{Access, Disk};
use ringmesh_ring::{FileOp, Op, Token};

use super::{Server, apply, encryption, entries};
use crate::{Entry, Health, LogMark, Options, Partition, PartitionId, Settings};

const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// A log as of one write.
#[derive(Clone, Debug, Default, PartialEq)]
struct Version {
    entries: Vec<Entry>,
    hard_state: Bytes,
}

#[derive(Default)]
struct Model {
    /// The last durable version and all later ones. Recovery must find one of them.
    versions: Vec<(LogMark, Version)>,
    /// The mark that a crash of the process alone must not lose.
    persisted: LogMark,
    is_created: bool,
    committed: usize,
}

struct World {
    server: Server,
    models: BTreeMap<PartitionId, Model>,
    in_flight: Vec<(usize, Token, FileOp)>,
    rng: Rng,
    term: u64,
    has_errors: bool,
    has_lost_power: bool,
}

#[test]
fn one_seed() {
    assert!(!fails(0, |_| false));
}

#[test]
#[ignore = "slow"]
fn durable_writes_survive_crashes() {
    let seeds = ringmesh_ring::sim::seeds(0..60);
    let failed: Vec<_> = seeds.filter(|seed| fails(*seed, |_| false)).take(3).collect();
    assert!(failed.is_empty(), "{failed:?}");
}

#[test]
#[ignore = "slow"]
fn every_class_of_fsync_is_needed() {
    fn name(path: &Path) -> &str {
        path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }
    let classes: [fn(&Path) -> bool; 8] = [
        |path| path.extension().is_some_and(|extension| extension == "wal"),
        |path| name(path) == "new",
        |path| name(path).starts_with("wal-"),
        |path| ["manifest-a", "manifest-b"].contains(&name(path)),
        |path| name(path) == "manifest-new",
        |path| path.parent().is_some_and(|parent| name(parent) == "shards"),
        |path| name(path) == "shards",
        |path| name(path) == "store",
    ];
    for (class, is_ignored) in classes.into_iter().enumerate() {
        assert!((0..100).any(|seed| fails(seed, is_ignored)), "class {class}");
    }
}

fn fails(seed: u64, is_ignored: fn(&Path) -> bool) -> bool {
    catch_unwind(|| {
        let encryption = seed.is_multiple_of(4).then(|| encryption("key", None));
        let sync_interval = (seed % 2 == 1).then_some(SYNC_INTERVAL);
        let options = Options { encryption, sync_interval, ..Options::tiny("/store".into(), seed) };
        let server = Server::with(options, 1);
        server.disk.ignore_syncs(is_ignored);
        let models = BTreeMap::new();
        let rng = Rng::with_seed(seed);
        let mut world = World {
            server,
            models,
            in_flight: Vec::new(),
            rng,
            term: 1,
            has_errors: false,
            has_lost_power: false,
        };
        for _ in 0..1500 {
            world.step();
        }
        world.restart();
    })
    .is_err()
}

impl World {
    fn step(&mut self) {
        let id = PartitionId(self.rng.u64(..3));
        let partition = self.server.store(id).partition(id).unwrap_or_else(|| {
            let partition = self.server.create(id);
            let versions = vec![(partition.log_mark(), Version::default())];
            self.models.insert(id, Model { versions, ..Model::default() });
            partition
        });
        match self.rng.u32(..1000) {
            0..200 => self.append(&partition),
            200..230 => self.set_hard_state(&partition),
            // One partition rarely has a quorum.
            230..330 if id.0 > 0 || self.rng.u32(..20) == 0 => self.commit(&partition),
            330..345 => {
                self.server.now = self.server.now + Duration::from_millis(self.rng.u64(..1500))
            }
            345..355 => self.server.store(id).request_checkpoint(),
            355..365 => self.server.disk.cut_power_after(self.rng.u64(..60)),
            365..369 => self.restart(),
            369 => {
                self.server.disk.set_error_rate(300);
                self.has_errors = true;
            }
            370..373 => self.server.disk.set_free_space(Some(self.rng.u64(..100_000))),
            373..385 => self.server.disk.set_free_space(None),
            _ => self.turn(),
        }
        let has_failed =
            self.server.stores.iter().any(|store| matches!(store.health(), Health::Failed(_)));
        assert!(!has_failed || self.has_errors || self.server.disk.is_off());
        if has_failed || self.server.disk.is_off() {
            self.restart();
        }
    }

    fn write(&mut self, partition: &Partition, change: impl FnOnce(&mut Version)) {
        let model = self.models.get_mut(&partition.id()).unwrap();
        let (_, mut version) = model.versions.last().unwrap().clone();
        change(&mut version);
        model.versions.push((partition.log_mark(), version));
    }

    fn append(&mut self, partition: &Partition) {
        let mut index = partition.last_index() + 1;
        if self.rng.u32(..10) == 0 {
            self.term += 1;
            index = self.rng.u64(self.models[&partition.id()].committed as u64 + 1..=index);
        }
        let source = Partition::volatile(partition.id());
        source.set_replicated(true);
        let len = if self.rng.u32(..20) == 0 { 20_000 } else { 200 };
        source.put(&[self.rng.u8(..4)], &vec![self.rng.u8(..); self.rng.usize(..len)]);
        // The hint makes the settings differ from the source's, so that the entry has them.
        source.configure(Settings::from_stored(self.rng.u8(..), Some(1 << 20)));
        let entry = Entry {
            index,
            term: self.term,
            kind: self.rng.u8(..),
            hash: self.term << 32 | index,
            data: source.take_changes(1).unwrap(),
        };
        if self.rng.u32(..8) == 0 {
            partition.append_entries(std::slice::from_ref(&entry));
        } else {
            partition.append_unreplicated(std::slice::from_ref(&entry));
        }
        self.write(partition, |version| {
            version.entries.retain(|entry| entry.index < index);
            version.entries.push(entry);
        });
    }

    fn set_hard_state(&mut self, partition: &Partition) {
        let state = Bytes::from(self.rng.u64(..).to_string());
        partition.set_hard_state(state.clone());
        self.write(partition, |version| version.hard_state = state);
    }

    /// Applies entries, including some that only other replicas have made durable.
    fn commit(&mut self, partition: &Partition) {
        let applied = partition.applied();
        let Ok(read) = partition.entries(applied + 1..partition.last_index() + 1, 30_000) else {
            return;
        };
        let model = self.models.get_mut(&partition.id()).unwrap();
        for entry in read {
            let position = usize::try_from(entry.index).unwrap();
            let (_, latest) = model.versions.last().unwrap();
            assert_eq!(entry, latest.entries[position - 1]);
            apply(partition, &entry);
            model.committed = model.committed.max(position);
        }
    }

    /// Ends a turn, and completes a few operations in any order.
    fn turn(&mut self) {
        let mut ops = Vec::new();
        for (shard, store) in self.server.stores.iter_mut().enumerate() {
            store.end_turn(self.server.now);
            store.take_ops(self.server.now, &mut ops);
            for (token, op) in ops.drain(..) {
                let Op::File(op) = op else { unreachable!() };
                self.in_flight.push((shard, token, op));
            }
        }
        let queue = |(shard, _, op): &(usize, Token, FileOp)| {
            if let FileOp::Job { queue, .. } = op { Some((*shard, *queue)) } else { None }
        };
        for _ in 0..self.rng.usize(..=self.in_flight.len()) {
            let any = self.rng.usize(..self.in_flight.len());
            let first = queue(&self.in_flight[any])
                .and_then(|wanted| self.in_flight.iter().position(|op| queue(op) == Some(wanted)));
            let (shard, token, op) = self.in_flight.remove(first.unwrap_or(any));
            self.server.stores[shard].complete(token, self.server.disk.run(op));
        }
        for (id, model) in &mut self.models {
            let mark = self.server.partition(*id).durable_mark();
            model.persisted = self.server.partition(*id).persisted_mark();
            let count = model.versions.partition_point(|(other, _)| *other <= mark);
            model.is_created |= count > 0;
            model.versions.drain(..count.saturating_sub(1));
        }
    }

    fn restart(&mut self) {
        let disk = self.server.disk.clone();
        let mut shards = self.server.stores.len();
        let mut queues = Vec::new();
        for (shard, _, op) in std::mem::take(&mut self.in_flight) {
            let queue =
                if let FileOp::Job { queue, .. } = op { Some((shard, queue)) } else { None };
            if queue.is_none() || !queues.contains(&queue) {
                queues.push(queue);
                disk.interrupt(op);
            }
        }
        disk.set_error_rate(0);
        // A failed fsync may lose what a power failure would.
        self.has_lost_power = std::mem::take(&mut self.has_errors);
        if self.rng.u32(..5) == 0 {
            shards = self.rng.usize(1..4);
            disk.set_free_space(None);
        }
        loop {
            self.server.stores.clear();
            if self.rng.bool() || disk.is_off() {
                self.has_lost_power = true;
                disk.lose_power()
            } else {
                disk.crash()
            }
            if self.rng.u32(..4) == 0 {
                disk.cut_power_after(self.rng.u64(..40));
            }
            self.server.options.wal_access =
                if self.rng.bool() { Access::Direct } else { Access::Cached };
            if self.rng.u32(..4) == 0 {
                self.server.options.sync_interval = self.rng.bool().then_some(SYNC_INTERVAL);
            }
            let opened = self.server.open(shards);
            if !disk.is_off() {
                opened.unwrap();
                return self.check();
            }
        }
    }

    fn check(&mut self) {
        assert!(self.server.stores.iter().all(|store| store.damage().is_empty()));
        for (id, model) in std::mem::take(&mut self.models) {
            let Some(partition) = self.server.store(id).partition(id) else {
                assert!(!model.is_created, "{id:?} is lost");
                continue;
            };
            let applied = usize::try_from(partition.applied()).unwrap();
            assert!(applied <= model.committed && !partition.is_damaged());
            let tail = entries(&partition, partition.applied() + 1);
            let is_match = |version: &Version| {
                version.entries.get(applied..) == Some(&tail)
                    && version.hard_state == partition.hard_state()
            };
            let found = model.versions.into_iter().rfind(|(_, version)| is_match(version));
            let (mark, version) = found.expect("a recent version");
            assert!(self.has_lost_power || mark >= model.persisted, "a written entry is lost");
            let expected = Partition::volatile(id);
            for entry in &version.entries[..applied] {
                apply(&expected, entry);
            }
            assert!((0..4).all(|key| partition.value(&[key]) == expected.value(&[key])));
            let versions = vec![(partition.log_mark(), version)];
            let model =
                Model { versions, is_created: true, committed: applied, ..Model::default() };
            self.models.insert(id, model);
        }
    }
}
