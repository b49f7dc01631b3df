//! One server whose disk fills up and stays full, while consumers go on changing its tables.
//!
//! The tables range from nothing to 8 times the reserve. Whatever their size, every change must
//! commit, the tables must survive power failures, and removing the partitions must empty the disk.

#![expect(clippy::unwrap_used, reason = "a panic fails the seed")]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use fastrand::Rng;
use ringmesh_ring::file::Disk;
use ringmesh_storage::{Entry, Health, Message, Partition, PartitionId};

use crate::server::{PowerCut, Server};

pub(crate) struct FullDisk {
    server: Server,
    shards: usize,
    /// The committed table of each partition, by id. Its keys are numbered from 0.
    tables: Vec<BTreeMap<u32, u8>>,
    random: Rng,
}

const VALUE_BYTES: usize = 500;
/// With the tiny options, this many rounds write about 10 times the reserve.
const ROUNDS: usize = 150;

impl FullDisk {
    pub(crate) fn run(seed: u64) {
        let mut random = Rng::with_seed(seed);
        let tables = vec![BTreeMap::new(); random.usize(1..4)];
        let shards = random.usize(1..4);
        let mut world = Self { server: Server::new(random.u64(..)), shards, tables, random };
        let keys = [0, 40, 300, 1000][usize::try_from(seed % 4).unwrap()];
        let volume = (1 << 20) + 5 * u64::from(keys) * VALUE_BYTES as u64;
        world.server.disk.set_free_space(Some(volume));
        world.server.start(shards);
        world.fill(keys).unwrap();
        // Seeds 0 to 3 alternate, and seeds 4 to 7 give each size the other case.
        let has_margin = (seed + seed / 4).is_multiple_of(2);
        // With neither margin nor reserve, no change could commit.
        let has_reserves =
            (0..world.tables.len()).all(|at| world.has_reserve(id(at).shard(shards)));
        if !has_margin && has_reserves {
            // Another program fills the disk, so only the reserve is left.
            world.server.disk.set_free_space(Some(0));
        }
        for _ in 0..ROUNDS {
            world.consume();
        }
        world.restart();
        if has_margin {
            let has_sufficed = (0..shards).any(|shard| world.has_reserve(shard));
            assert!(has_sufficed, "the margin has not sufficed");
        }
        world.empty().unwrap();
    }

    /// Gives the first partition `keys` keys and the others a few, and then appends messages until
    /// the store refuses them.
    fn fill(&mut self, keys: u32) -> Result<(), PowerCut> {
        for at in 0..self.tables.len() {
            self.server.store(id(at)).create(id(at));
            let count = if at == 0 { keys } else { keys.min(20) };
            for first in (0..count).step_by(20) {
                let changes: Vec<_> = (first..first + 20).map(|key| (key, 0)).collect();
                self.commit(at, &changes)?;
                self.tables[at].extend(changes);
            }
        }
        let subjects = [1, 8, 1000][self.random.usize(..3)];
        // The WAL shrinks when the store rests, which makes space for more.
        for _ in 0..3 {
            loop {
                let at = self.random.usize(..self.tables.len());
                let health = |server: &mut Server| server.store(id(at)).health();
                self.server.run_until("congestion ends", |it| health(it) != Health::Congested)?;
                if health(&mut self.server) == Health::Full {
                    break;
                }
                for _ in 0..8 {
                    let partition = self.partition(at);
                    let seq = partition.totals().last_seq + 1;
                    let subject = format!("s.{}", self.random.u32(..subjects));
                    let (subject, body) = (subject.as_bytes(), &[1; 500][..]);
                    let (header_len, expires, flags) = (0, 0, 0);
                    partition.append(Message {
                        seq,
                        time: seq,
                        subject,
                        header_len,
                        expires,
                        flags,
                        body,
                    });
                }
                self.commit(at, &[])?;
            }
            self.server.rest(Duration::from_secs(1))?;
        }
        Ok(())
    }

    /// Overwrites some keys, adds one if the store allows that, and sometimes loses power.
    fn consume(&mut self) {
        let at = self.random.usize(..self.tables.len());
        let len = u32::try_from(self.tables[at].len()).unwrap();
        let mut changes: Vec<_> =
            (0..len.min(8)).map(|_| (self.random.u32(..len), self.random.u8(..))).collect();
        let store = self.server.store(id(at));
        if store.health() == Health::Full && !store.is_tight() {
            changes.push((len, 0));
        }
        let index = self.partition(at).last_index() + 1;
        if self.random.u8(..40) == 0 {
            self.server.disk.cut_power_after(self.random.u64(..40));
        }
        self.server.advance(Duration::from_millis(5));
        if self.commit(at, &changes).is_err() {
            self.server.crash(true);
            self.server.start(self.shards);
            if self.partition(at).last_index() < index {
                changes.clear();
            }
            self.tables[at].extend(changes);
            return self.check();
        }
        self.tables[at].extend(changes);
    }

    fn empty(&mut self) -> Result<(), PowerCut> {
        for at in 0..self.tables.len() {
            self.server.store(id(at)).remove(id(at));
        }
        self.server.rest(Duration::from_secs(2))?;
        self.server.rest(Duration::from_secs(2))?;
        let files = self.server.disk.files();
        let is_empty = |(path, size): &(_, u64)| match crate::class_of(Path::new(path)) {
            Some("segment") => false,
            Some("manifest") => (1..=self.server.options.manifest_bytes_min).contains(size),
            Some(_) | None => true,
        };
        assert!(files.iter().all(is_empty), "{files:?}");
        let free = self.server.disk.free_space(Path::new("/"));
        assert!(self.server.stores.iter().all(|store| store.health() == Health::Ok), "{free:?}");
        Ok(())
    }

    /// Commits `changes` to a partition's table, together with its appended messages.
    fn commit(&mut self, at: usize, changes: &[(u32, u8)]) -> Result<(), PowerCut> {
        self.server.run_until("the pause ends", |server| !server.store(id(at)).must_pause())?;
        let partition = self.partition(at);
        for (key, value) in changes {
            partition.put(&key.to_be_bytes(), &[*value; VALUE_BYTES]);
        }
        let index = partition.last_index() + 1;
        let Some(data) = partition.take_changes(index) else { return Ok(()) };
        partition.append_entries(&[Entry { index, term: 1, kind: 0, hash: 0, data }]);
        self.server
            .run_until("a change commits", |_| partition.durable_mark() == partition.log_mark())?;
        partition.commit(index);
        self.server.run_until_idle()
    }

    fn restart(&mut self) {
        self.server.crash(true);
        self.server.start(self.shards);
        self.check();
    }

    fn check(&mut self) {
        for at in 0..self.tables.len() {
            let mut found = BTreeMap::new();
            self.partition(at).for_each(&[], &mut |key, value| {
                found.insert(u32::from_be_bytes(key.try_into().unwrap()), value[0]);
            });
            assert!(found == self.tables[at], "the table of partition {at} differs");
        }
    }

    fn has_reserve(&self, shard: usize) -> bool {
        let reserve = format!("1-{shard}/reserve");
        self.server.disk.files().iter().any(|(path, _)| path.ends_with(&reserve))
    }

    fn partition(&mut self, at: usize) -> Partition {
        self.server.store(id(at)).partition(id(at)).expect("the partition exists")
    }
}

const fn id(at: usize) -> PartitionId {
    PartitionId(at as u64)
}
