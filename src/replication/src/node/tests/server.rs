//! One simulated server, and the host's side of its nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ringmesh_ring::Time;
use ringmesh_storage::{ChangeId, Directory, Message, Store};

use super::model::Model;
use crate::sim::Drive;
use crate::{Destination, Event, Frame, GroupId, Limits, Node, OpenError, Options, Profile};

pub(super) struct Server {
    pub(super) profile: Profile,
    pub(super) shard_count: u32,
    /// The servers that it is configured to connect to; `None` if it is standalone.
    pub(super) routes: Option<Vec<usize>>,
    /// The server is a leaf node, whose frames reach other clusters only while it is an observer.
    pub(super) is_leaf: bool,
    pub(super) limits: Limits,
    /// Applies from the next boot.
    pub(super) sync_interval: Option<Duration>,
    pub(super) drive: Drive,
    /// The process gets no turns, and its frames wait.
    pub(super) is_paused: bool,
    /// Empty while it is down.
    pub(super) shards: Vec<Host>,
    /// The servers that this process has been connected to.
    pub(super) discovered: BTreeSet<usize>,
    /// How the catalog mutations submitted here have ended: committed or not.
    pub(super) outcomes: BTreeMap<u64, bool>,
}

pub(super) struct Host {
    pub(super) node: Node,
    pub(super) inbox: Vec<Bytes>,
    pub(super) is_touched: bool,
    /// The unacknowledged writes of each serving group: change id, sequence and value.
    pub(super) serving: BTreeMap<GroupId, VecDeque<(ChangeId, u64, u64)>>,
    draining: BTreeSet<GroupId>,
    pub(super) mutations: Vec<(ChangeId, u64)>,
    /// An index that is kept from `AssignmentChanged` alone.
    pub(super) versions: BTreeMap<GroupId, u64>,
}

impl Server {
    pub(super) fn new(index: usize, routes: Option<Vec<usize>>, seed: u64) -> Self {
        let profile = Profile {
            name: format!("n{index}"),
            cluster: "east".into(),
            tags: vec![format!("n{index}")],
            store_bytes_max: 1 << 30,
            memory_bytes_max: 1 << 30,
            format_level: 1,
            ..Profile::default()
        };
        let shard_count = 1 + u32::try_from(seed % 3).unwrap();
        let is_leaf = false;
        let drive = Drive::new(seed);
        Self {
            profile,
            shard_count,
            routes,
            is_leaf,
            limits: Limits::default(),
            sync_interval: None,
            drive,
            is_paused: false,
            shards: Default::default(),
            discovered: Default::default(),
            outcomes: Default::default(),
        }
    }

    pub(super) fn is_up(&self) -> bool {
        !self.shards.is_empty()
    }

    pub(super) fn directory(&self, seed: u64) -> Directory {
        let options = ringmesh_storage::Options::tiny("/store".into(), seed);
        let options = ringmesh_storage::Options { sync_interval: self.sync_interval, ..options };
        let disk = Arc::new(self.drive.disk.clone());
        Directory::open(disk, options, self.shard_count as usize).unwrap()
    }

    pub(super) fn boot(&mut self, seed: u64, now: Time) -> Result<(), OpenError> {
        let directory = self.directory(seed);
        let clustered = self.routes.is_some();
        let cluster = if clustered { self.profile.cluster.clone() } else { String::new() };
        for shard in 0..self.shard_count {
            let options = Options {
                shard,
                shards: self.shard_count,
                boot_id: seed,
                seed: seed.rotate_left(17) ^ u64::from(shard),
                secret: 0,
                clustered,
                may_observe: self.is_leaf,
                profile: Profile { cluster: cluster.clone(), ..self.profile.clone() },
                limits: self.limits.clone(),
            };
            let store = Store::open(&directory, shard as usize, now).unwrap();
            let node = Node::open(options, store, now)?;
            self.shards.push(Host {
                node,
                inbox: Default::default(),
                is_touched: true,
                serving: Default::default(),
                draining: Default::default(),
                mutations: Default::default(),
                versions: Default::default(),
            });
        }
        Ok(())
    }

    pub(super) fn crash(&mut self, loses_power: bool) {
        let pending = self.shards.drain(..).flat_map(|host| host.mutations);
        self.outcomes.extend(pending.map(|(_, id)| (id, false)));
        self.discovered.clear();
        self.drive.crash(loses_power);
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let shards = self.shards.iter().filter_map(Host::next_deadline);
        shards.chain(self.drive.next_deadline()).min().filter(|_| !self.is_paused)
    }

    /// Gives every shard that needs one a turn. Returns the frames for other servers.
    pub(super) fn turn(&mut self, now: Time, model: &mut Model) -> Vec<Frame> {
        while let Some((shard, token, outcome)) = self.drive.complete(now) {
            self.shards[shard as usize].node.store().complete(token, outcome);
            self.shards[shard as usize].is_touched = true;
        }
        let mut frames = Vec::new();
        let mut ops = Vec::new();
        for (shard, host) in (0..).zip(&mut self.shards) {
            if host.next_deadline().is_some_and(|due| due <= now) {
                host.turn(now, model, &mut self.outcomes);
                host.node.take_frames(&mut frames);
                host.node.store().take_ops(now, &mut ops);
                ops.drain(..).for_each(|(token, op)| self.drive.submit(now, shard, token, op));
            }
        }
        frames.retain(|frame| {
            let Destination::Local(shard) = frame.to else { return true };
            self.shards[shard as usize].inbox.push(frame.to_bytes());
            false
        });
        frames
    }
}

impl Host {
    /// Appends a message if this shard serves the group.
    pub(super) fn write(&mut self, group: GroupId, model: &mut Model) {
        if self.draining.contains(&group) {
            return;
        }
        let Some(writes) = self.serving.get_mut(&group) else { return };
        let partition = self.node.partition(group).unwrap();
        model.next_value += 1;
        let seq = partition.totals().last_seq + 1;
        let body = &model.next_value.to_le_bytes();
        partition.append(Message {
            seq,
            time: seq,
            subject: b"s",
            header_len: 0,
            expires: 0,
            flags: 0,
            body,
        });
        writes.push_back((partition.change_id(), seq, model.next_value));
        self.is_touched = true;
        // An unreplicated volatile partition commits at once.
        self.acknowledge(group, model);
    }

    fn next_deadline(&self) -> Option<Time> {
        let has_input = self.is_touched || !self.inbox.is_empty();
        if has_input { Some(Time::ZERO) } else { self.node.next_deadline() }
    }

    fn turn(&mut self, now: Time, model: &mut Model, outcomes: &mut BTreeMap<u64, bool>) {
        self.is_touched = false;
        for frame in self.inbox.drain(..) {
            self.node.handle_frame(now, frame);
        }
        for step in [Node::poll, Node::end_turn] {
            step(&mut self.node, now);
            while let Some(event) = self.node.poll_event() {
                self.handle_event(&event, model, outcomes);
            }
        }
    }

    fn handle_event(
        &mut self,
        event: &Event,
        model: &mut Model,
        outcomes: &mut BTreeMap<u64, bool>,
    ) {
        match *event {
            Event::Serving(group) => {
                assert!(self.serving.insert(group, VecDeque::new()).is_none());
                let hosted = self.node.hosted(group);
                if hosted.is_some_and(|assignment| assignment.given_up_voters().count() > 0) {
                    let last_seq = self.node.partition(group).unwrap().totals().last_seq;
                    model.on_voter_given_up(group, last_seq);
                }
            }
            Event::Draining(group) => _ = self.draining.insert(group),
            Event::Stopped(group, _) => {
                self.draining.remove(&group);
                self.serving.remove(&group).unwrap();
            }
            Event::Committed(group) => self.acknowledge(group, model),
            Event::CatalogCommitted(committed) => {
                let done = self.mutations.extract_if(.., |(change_id, _)| *change_id <= committed);
                outcomes.extend(done.map(|(_, id)| (id, true)));
            }
            Event::MetadataStopped => {
                outcomes.extend(self.mutations.drain(..).map(|(_, id)| (id, false)))
            }
            Event::AssignmentChanged(group) => match self.node.catalog().get(group) {
                Some(assignment) => _ = self.versions.insert(group, assignment.version),
                None => _ = self.versions.remove(&group),
            },
            _ => {}
        }
    }

    fn acknowledge(&mut self, group: GroupId, model: &mut Model) {
        let (Some(partition), Some(status)) = (self.node.partition(group), self.node.status(group))
        else {
            return;
        };
        let writes = self.serving.get_mut(&group).unwrap();
        let count =
            writes.partition_point(|(change_id, ..)| *change_id <= partition.committed_change_id());
        for (_, seq, value) in writes.drain(..count) {
            model.on_acknowledged(group, status.identity.epoch, seq, value);
        }
    }
}
