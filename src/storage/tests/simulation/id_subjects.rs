//! A work queue with a random id in each subject, on a disk that fills up.
//!
//! Each removal changes another part of the subject index, which is several times as large as the
//! reserve. Every removal must commit all the same, reads by subject must work throughout, and the
//! space must return.

#![expect(clippy::unwrap_used, reason = "a panic fails the seed")]

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use ringmesh_storage::{Entry, Health, Message, Partition, PartitionId};

use crate::server::{PowerCut, Server};

pub(crate) struct IdSubjects {
    server: Server,
    shards: usize,
    /// The subjects of the queue's committed messages, by sequence.
    jobs: BTreeMap<u64, String>,
    random: Rng,
}

const QUEUE: PartitionId = PartitionId(0);
const LOG: PartitionId = PartitionId(1);
const BATCH: usize = 100;

impl IdSubjects {
    pub(crate) fn run(seed: u64) {
        let mut random = Rng::with_seed(seed);
        let shards = random.usize(1..3);
        let server = Server::new(random.u64(..));
        let mut world = Self { server, shards, jobs: BTreeMap::new(), random };
        world.server.disk.set_free_space(Some(world.random.u64(1200 << 10..1500 << 10)));
        world.server.start(shards);
        world.fill(if seed.is_multiple_of(2) { 4000 } else { usize::MAX }).unwrap();
        let has_margin = seed % 4 < 2;
        if !has_margin {
            // Another program fills the disk, so only the reserve is left.
            world.server.disk.set_free_space(Some(0));
        }
        while !world.jobs.is_empty() {
            world.work();
        }
        world.server.store(LOG).remove(LOG);
        world.server.rest(Duration::from_secs(2)).unwrap();
        world.server.rest(Duration::from_secs(2)).unwrap();
        let files = world.server.disk.files();
        let index = files.iter().filter(|(path, _)| crate::class_of(path) == Some("index"));
        assert!(index.map(|(_, size)| size).sum::<u64>() < 1000, "{files:?}");
        assert!(world.server.stores.iter().all(|store| store.health() == Health::Ok), "{files:?}");
    }

    /// Queues up to `count` jobs, and lets the log fill what they leave.
    fn fill(&mut self, count: usize) -> Result<(), PowerCut> {
        for id in [QUEUE, LOG] {
            self.server.store(id).create(id);
        }
        // The WAL shrinks when the store rests, which makes space for more.
        for scratch in [2, 4, 6].map(PartitionId) {
            while self.jobs.len() < count && self.has_room(QUEUE)? {
                for _ in 0..BATCH {
                    let subject = format!("jobs.{:032x}", self.random.u128(..));
                    let seq = self.append(QUEUE, &subject, &[1; 4]);
                    self.jobs.insert(seq, subject);
                }
                self.commit(QUEUE)?;
            }
            // The removal of a partition compacts the index, which then has no slack of its own.
            self.server.store(scratch).create(scratch);
            self.server.run_until_idle()?;
            self.server.store(scratch).remove(scratch);
            self.server.rest(Duration::from_secs(2))?;
            while self.has_room(LOG)? {
                self.append(LOG, "log", &[2; 4000]);
                self.commit(LOG)?;
            }
            self.server.rest(Duration::from_secs(1))?;
        }
        Ok(())
    }

    /// Removes the oldest jobs, sometimes loses power, and looks some subjects up.
    fn work(&mut self) {
        let batch: Vec<u64> = self.jobs.keys().take(BATCH).copied().collect();
        let index = self.partition(QUEUE).last_index() + 1;
        if self.random.u8(..15) == 0 {
            self.server.disk.cut_power_after(self.random.u64(..40));
        }
        self.server.advance(Duration::from_millis(self.random.u64(..200)));
        if self.remove(&batch).is_err() {
            self.restart();
        }
        let is_committed = self.partition(QUEUE).last_index() == index;
        let mut removed = None;
        for seq in batch.iter().filter(|_| is_committed) {
            removed = self.jobs.remove(seq);
        }
        while self.check(removed.as_deref()).is_err() {
            self.restart();
        }
        if self.jobs.is_empty() {
            self.server.disk.cut_power_after(u64::MAX);
        }
    }

    fn remove(&mut self, batch: &[u64]) -> Result<(), PowerCut> {
        self.server.run_until("the pause ends", |server| !server.store(QUEUE).must_pause())?;
        let queue = self.partition(QUEUE);
        for seq in batch {
            let is_removed = queue.remove(*seq).is_some();
            self.server.check_power()?;
            assert!(is_removed, "job {seq} is missing");
        }
        self.commit(QUEUE)
    }

    fn check(&mut self, removed: Option<&str>) -> Result<(), PowerCut> {
        let queue = self.partition(QUEUE);
        let kept = self.jobs.iter().nth(self.random.usize(..=self.jobs.len()));
        let kept = kept.map(|(seq, subject)| (&subject[..], Some(*seq)));
        for (subject, seq) in kept.into_iter().chain(removed.map(|subject| (subject, None))) {
            let state = self.server.read(QUEUE, || queue.subject(subject.as_bytes()))?;
            assert_eq!(state.map(|state| state.last), seq, "{subject}");
        }
        if self.random.u8(..8) == 0 {
            assert_eq!(self.server.read(QUEUE, || queue.subject_count())?, self.jobs.len() as u64);
        }
        Ok(())
    }

    fn has_room(&mut self, id: PartitionId) -> Result<bool, PowerCut> {
        let health = |server: &mut Server| server.store(id).health();
        self.server.run_until("congestion ends", |server| health(server) != Health::Congested)?;
        Ok(health(&mut self.server) == Health::Ok)
    }

    fn append(&mut self, id: PartitionId, subject: &str, body: &[u8]) -> u64 {
        let partition = self.partition(id);
        let seq = partition.totals().last_seq + 1;
        let (subject, header_len, expires, flags) = (subject.as_bytes(), 0, 0, 0);
        partition.append(Message { seq, time: seq, subject, header_len, expires, flags, body });
        seq
    }

    fn commit(&mut self, id: PartitionId) -> Result<(), PowerCut> {
        let partition = self.partition(id);
        let index = partition.last_index() + 1;
        let data = partition.take_changes(index).unwrap();
        partition.append_entries(&[Entry { index, term: 1, kind: 0, hash: 0, data }]);
        self.server
            .run_until("a change commits", |_| partition.durable_mark() == partition.log_mark())?;
        partition.commit(index);
        self.server.run_until_idle()
    }

    fn restart(&mut self) {
        self.server.crash(true);
        self.server.start(self.shards);
    }

    fn partition(&mut self, id: PartitionId) -> Partition {
        self.server.store(id).partition(id).expect("the partition exists")
    }
}
