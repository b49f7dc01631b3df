//! One server: the stores of its shards on a simulated disk, with operations in random order.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use ringmesh_ring::file::Disk;
use ringmesh_ring::sim::SimDisk;
use ringmesh_ring::{FileOp, FileOutcome, Op, Time, Token};
use ringmesh_storage::{Applied, Directory, Health, Options, PartitionId, Pending, Store, Totals};

use crate::synced_pages::SyncedPages;

/// The power failed in the middle of a step.
#[derive(Debug)]
pub(crate) struct PowerCut;

pub(crate) struct Server {
    pub(crate) disk: SimDisk,
    pub(crate) options: Options,
    pub(crate) stores: Vec<Store>,
    /// A recovery has reported damage.
    pub(crate) has_found_damage: bool,
    submitted: Vec<(usize, Token, FileOp)>,
    finished: Vec<(usize, Token, FileOutcome)>,
    synced_pages: SyncedPages,
    ready: BTreeSet<PartitionId>,
    now: Time,
    random: Rng,
}

/// Steps after which a wait counts as a hang.
const STEPS_MAX: usize = 100_000;

impl Server {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            disk: SimDisk::new(seed),
            options: Options::tiny(PathBuf::from("/store"), seed),
            stores: Vec::new(),
            has_found_damage: false,
            submitted: Vec::new(),
            finished: Vec::new(),
            synced_pages: SyncedPages::default(),
            ready: BTreeSet::new(),
            // A real clock starts long after the origin. At the origin, a new store would not probe
            // the disk at its first write, and could fill the disk before it has a reserve.
            now: Time::ZERO + Duration::from_secs(100_000_000),
            random: Rng::with_seed(seed),
        }
    }

    pub(crate) fn open(&mut self, shards: usize) -> Result<(), PowerCut> {
        self.options.seed = self.random.u64(..);
        let stores = Directory::open(Arc::new(self.disk.clone()), self.options.clone(), shards)
            .and_then(|directory| {
                (0..shards).map(|shard| Store::open(&directory, shard, self.now)).collect()
            });
        self.check_power()?;
        self.stores = stores.expect("recovery succeeds");
        self.has_found_damage |= self.stores.iter().any(|store| !store.damage().is_empty());
        Ok(())
    }

    /// Opens the stores of a server without replicas, and applies their logs.
    pub(crate) fn start(&mut self, shards: usize) {
        self.open(shards).expect("the power is on");
        for partition in self.stores.iter().flat_map(Store::partitions).collect::<Vec<_>>() {
            for index in partition.applied() + 1..=partition.last_index() {
                let read = || partition.entries(index..index + 1, 1);
                let entries = self.read(partition.id(), read).expect("the power is on");
                let apply = || Ok(partition.apply(index, &entries[0].data, &mut { u64::MAX }));
                assert_eq!(ringmesh_storage::blocking(apply), Ok(Applied::Done));
            }
        }
    }

    pub(crate) fn store(&mut self, id: PartitionId) -> &mut Store {
        let shard = id.shard(self.stores.len());
        &mut self.stores[shard]
    }

    /// Ends the process, with or without the page cache. Operations in flight happen in part.
    pub(crate) fn crash(&mut self, loses_power: bool) {
        let loses_power = loses_power || self.disk.is_off();
        for (.., op) in std::mem::take(&mut self.submitted) {
            self.disk.interrupt(op);
        }
        if loses_power {
            self.disk.cut_power_after(0);
        }
        self.finished.clear();
        self.synced_pages = SyncedPages::default();
        self.stores.clear();
        if loses_power || self.disk.is_off() {
            self.disk.lose_power();
        } else {
            self.disk.crash();
        }
    }

    pub(crate) fn check_power(&self) -> Result<(), PowerCut> {
        if self.disk.is_off() { Err(PowerCut) } else { Ok(()) }
    }

    pub(crate) fn advance(&mut self, duration: Duration) {
        self.now = self.now + duration;
    }

    /// Ends a turn on every shard, then runs or completes one operation, if there is any.
    pub(crate) fn step(&mut self) -> Result<bool, PowerCut> {
        self.end_turn()?;
        if !self.finished.is_empty() && (self.submitted.is_empty() || self.random.bool()) {
            let (shard, token, outcome) = self.finished.remove(0);
            self.stores[shard].complete(token, outcome);
        } else if !self.submitted.is_empty() {
            let chosen = self.choose();
            let (shard, token, op) = self.submitted.remove(chosen);
            self.synced_pages.on_run(&op);
            self.finished.push((shard, token, self.disk.run(op)));
        } else {
            return Ok(false);
        }
        self.check_power().map(|()| true)
    }

    fn end_turn(&mut self) -> Result<(), PowerCut> {
        let mut ops = Vec::new();
        for (shard, store) in self.stores.iter_mut().enumerate() {
            store.end_turn(self.now);
            store.take_ops(self.now, &mut ops);
            self.ready.extend(store.take_ready());
            for (token, op) in ops.drain(..) {
                let Op::File(op) = op else { panic!("a store submits only file operations") };
                self.synced_pages.on_submitted(&op);
                self.submitted.push((shard, token, op));
            }
            if let (Health::Failed(error), false) = (store.health(), self.disk.is_off()) {
                panic!("the store failed: {error}");
            }
        }
        self.check_power()
    }

    /// Any operation, except that the jobs of one queue run in order.
    fn choose(&mut self) -> usize {
        let queue = |(shard, _, op): &(usize, Token, FileOp)| match op {
            FileOp::Job { queue, .. } => Some((*shard, *queue)),
            _ => None,
        };
        let chosen = self.random.usize(..self.submitted.len());
        let first = queue(&self.submitted[chosen]).and_then(|wanted| {
            self.submitted.iter().position(|other| queue(other) == Some(wanted))
        });
        first.unwrap_or(chosen)
    }

    /// Like a shard that has nothing else to do: it sleeps until an operation or timer is due.
    pub(crate) fn run_until(
        &mut self,
        what: &str,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> Result<(), PowerCut> {
        for _ in 0..STEPS_MAX {
            if is_done(self) {
                return Ok(());
            }
            if !self.step()? && !is_done(self) {
                let deadline = self.stores.iter().filter_map(Store::next_deadline).min();
                self.now = self.now.max(deadline.unwrap_or_else(|| panic!("deadlock: {what}")));
            }
        }
        panic!("livelock: {what}");
    }

    /// Waits until `Store::take_ready` names the partition.
    pub(crate) fn wait_ready(&mut self, id: PartitionId) -> Result<(), PowerCut> {
        self.ready.remove(&id);
        self.run_until("a pending partition becomes ready", |server| server.ready.contains(&id))
    }

    /// Repeats a non-blocking read, but only when the partition has been reported as ready.
    pub(crate) fn read<T>(
        &mut self,
        id: PartitionId,
        mut read: impl FnMut() -> Result<T, Pending>,
    ) -> Result<T, PowerCut> {
        for _ in 0..STEPS_MAX / 10 {
            match read() {
                Ok(value) => return self.check_power().map(|()| value),
                Err(Pending { .. }) => self.wait_ready(id)?,
            }
        }
        panic!("a read never finishes");
    }

    /// Runs until nothing is left to do for now.
    pub(crate) fn run_until_idle(&mut self) -> Result<(), PowerCut> {
        for _ in 0..STEPS_MAX {
            if !self.step()? {
                return Ok(());
            }
        }
        panic!("the store never becomes idle");
    }

    /// Lets the idle timers expire.
    pub(crate) fn rest(&mut self, timeout: Duration) -> Result<(), PowerCut> {
        for _ in 0..3 {
            self.run_until_idle()?;
            self.advance(timeout);
        }
        self.run_until_idle()
    }

    /// At rest, memory and files must follow the budgets and the live data.
    pub(crate) fn check_budgets(&mut self) -> Result<(), PowerCut> {
        self.rest(2 * self.options.checkpoint_interval)?;
        let mut segment_bytes_max = BTreeMap::new();
        for store in &self.stores {
            let stats = store.stats();
            assert!(stats.cache_bytes <= 3 * self.options.cache_bytes, "{stats:?}");
            assert!(stats.wal_replay_bytes <= self.options.wal_file_bytes_min, "{stats:?}");
            for partition in store.partitions() {
                let Totals { bytes, messages, .. } = partition.totals();
                let bytes_max = 3 * (bytes + 64 * messages) + 4 * self.options.segment_bytes;
                segment_bytes_max.insert(format!("{:016x}", partition.id().0), bytes_max);
            }
        }
        for (path, size) in self.disk.files() {
            let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".seg"));
            let Some((partition, _)) = name.and_then(|name| name.split_once('-')) else { continue };
            let left = segment_bytes_max.entry(partition.to_owned()).or_default();
            *left = left.checked_sub(size).unwrap_or_else(|| panic!("{path:?} is garbage"));
        }
        Ok(())
    }

    pub(crate) fn shut_down(&mut self) -> Result<(), PowerCut> {
        self.stores.iter_mut().for_each(Store::shut_down);
        self.run_until("the shutdown ends", |server| server.stores.iter().all(Store::is_idle))
    }
}
