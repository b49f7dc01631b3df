//! One simulated server with a single shard.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use ringmesh_ring::Time;
use ringmesh_storage::{ChangeId, Directory, Health, Options, Partition, Store};

use crate::group::{Address, Config, DiskHealth, GroupId, Groups, Limits, NodeId};
use crate::sim::Drive;

pub(super) struct Server {
    pub(super) drive: Drive,
    pub(super) process: Option<Process>,
    /// The process does not run before this time.
    pub(super) paused_until: Time,
    /// The process runs, but its frames are held up until this time.
    pub(super) deaf_until: Time,
    /// Overrides the store's health.
    pub(super) health: Option<DiskHealth>,
    /// Until the next crash.
    pub(super) has_disk_errors: bool,
    /// Applies from the next boot.
    pub(super) sync_interval: Option<std::time::Duration>,
}

pub(super) struct Process {
    pub(super) store: Store,
    pub(super) groups: Groups,
    pub(super) inbox: Vec<Bytes>,
    pub(super) partitions: BTreeMap<GroupId, Partition>,
    pub(super) services: BTreeMap<GroupId, Service>,
    /// Unconfirmed follower reads: their number, and the writes acknowledged before they began.
    pub(super) follower_reads: Vec<(GroupId, u64, usize)>,
    /// The test has called it since its last turn.
    pub(super) is_touched: bool,
}

/// The host's state of a group that it serves.
#[derive(Default)]
pub(super) struct Service {
    pub(super) is_draining: bool,
    /// Unacknowledged writes, with their versions.
    pub(super) writes: VecDeque<(ChangeId, usize)>,
    /// Unconfirmed reads: their number, and whether they saw every acknowledged write.
    pub(super) reads: VecDeque<(u64, bool)>,
}

impl Server {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            drive: Drive::new(seed),
            process: None,
            paused_until: Time::ZERO,
            deaf_until: Time::ZERO,
            health: None,
            has_disk_errors: false,
            sync_interval: None,
        }
    }

    pub(super) fn boot(
        &mut self,
        node: NodeId,
        limits: Limits,
        is_tiny: bool,
        seed: u64,
        now: Time,
    ) {
        let options = if is_tiny { Options::tiny } else { Options::new }("/store".into(), seed);
        let options = Options { sync_interval: self.sync_interval, ..options };
        let directory = Directory::open(Arc::new(self.drive.disk.clone()), options, 1).unwrap();
        let address = Address { node, shard: 0 };
        self.process = Some(Process {
            store: Store::open(&directory, 0, now).unwrap(),
            groups: Groups::new(Config { address, shards: 1, boot_id: seed, seed, limits }, now),
            inbox: Vec::new(),
            partitions: BTreeMap::new(),
            services: BTreeMap::new(),
            follower_reads: Vec::new(),
            is_touched: true,
        });
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let process = self.process.as_ref()?;
        let frames = (!process.inbox.is_empty()).then_some(self.deaf_until);
        let input = process.is_touched.then_some(Time::ZERO).or(frames);
        let timers = [process.groups.next_deadline(), process.store.next_deadline()];
        let deadline =
            [input, self.drive.next_deadline()].into_iter().chain(timers).flatten().min();
        deadline.map(|deadline| deadline.max(self.paused_until))
    }

    pub(super) fn begin_turn(&mut self, now: Time) {
        let process = self.process.as_mut().unwrap();
        process.is_touched = false;
        if now >= self.deaf_until {
            for frame in process.inbox.drain(..) {
                process.groups.handle_frame(now, frame);
            }
        }
        while let Some((_, token, outcome)) = self.drive.complete(now) {
            process.store.complete(token, outcome);
        }
        for partition in process.store.take_ready() {
            process.groups.on_loaded(partition);
        }
        let health = match process.store.health() {
            Health::Ok | Health::Congested if process.store.is_stalled() => DiskHealth::Stalled,
            Health::Ok => DiskHealth::Ok,
            Health::Congested => DiskHealth::Congested,
            Health::Full => DiskHealth::Full,
            Health::Failed(_) => DiskHealth::Failed,
        };
        process.groups.set_disk_health(self.health.unwrap_or(health));
        process.groups.poll(now);
    }

    pub(super) fn propose(&mut self, now: Time) {
        let process = self.process.as_mut().unwrap();
        for partition in process.store.take_dirty() {
            process.groups.on_dirty(partition);
        }
        process.groups.end_turn(now);
    }

    pub(super) fn end_turn(&mut self, now: Time) -> Vec<(Address, Bytes)> {
        let process = self.process.as_mut().unwrap();
        let mut ops = Vec::new();
        let mut frames = Vec::new();
        process.groups.end_store_turn(&mut process.store, now);
        process.store.take_ops(now, &mut ops);
        for (token, op) in ops {
            self.drive.submit(now, 0, token, op);
        }
        for partition in process.store.take_ready() {
            process.groups.on_loaded(partition);
        }
        process.groups.take_frames(&mut frames);
        frames.into_iter().map(|(to, frame)| (to, frame.to_vec().into())).collect()
    }
}
