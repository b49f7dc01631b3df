//! Servers, a network, clients, and an omniscient stand-in for the controller.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_ring::Time;
use ringmesh_storage::{Partition, PartitionId};

use super::forgetting::Forgetting;
use super::model::Model;
use super::server::{Process, Server, Service};
use crate::group::{
    Event, Failure, GroupId, Limits, Member, NodeId, ReplicaConfig, ReplicaId, Status, Target,
};
use crate::sim::Network;

pub(super) struct Cluster {
    pub(super) now: Time,
    pub(super) rng: fastrand::Rng,
    pub(super) network: Network,
    pub(super) servers: Vec<Server>,
    pub(super) groups: Vec<Group>,
    /// All events but commits and read confirmations, with their servers.
    pub(super) events: Vec<(usize, Event)>,
    pub(super) messages_max: usize,
    pub(super) confirmed_reads: usize,
    /// Whether a divergent replica is left to the test, rather than failing it.
    pub(super) expects_divergence: bool,
    /// The limits of servers that boot from now on.
    pub(super) limits: Limits,
    is_tiny: bool,
    last_id: u64,
}

pub(super) struct Group {
    pub(super) is_durable: bool,
    pub(super) model: Model,
    /// By server.
    pub(super) members: BTreeMap<usize, Member>,
    pub(super) target: Target,
    /// The target is reached.
    pub(super) is_stable: bool,
    pub(super) forgetting: Forgetting,
    /// The server that has served in each epoch and term.
    leaders: BTreeMap<(u64, u64), usize>,
    founders: Vec<Member>,
    epoch: u64,
}

impl Cluster {
    /// With `is_tiny`, every cache, file and frame is small enough to overflow all the time.
    pub(super) fn new(seed: u64, servers: usize, is_tiny: bool) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let tiny = Limits {
            cache_bytes: 32 << 10,
            backlog_bytes: 128 << 10,
            apply_bytes: 4 << 10,
            catchup_bytes: 8 << 10,
            chunk_bytes: 1 << 10,
            transfers: 2,
            frame_bytes: 2 << 10,
            ..Limits::default()
        };
        let mut cluster = Self {
            now: Time::ZERO + Duration::from_secs(1),
            network: Network::new(rng.u64(..)),
            servers: (0..servers).map(|_| Server::new(rng.u64(..))).collect(),
            rng,
            groups: Vec::new(),
            events: Vec::new(),
            messages_max: 24,
            confirmed_reads: 0,
            expects_divergence: false,
            limits: if is_tiny { tiny } else { Limits::default() },
            is_tiny,
            last_id: 0,
        };
        (0..servers).for_each(|server| cluster.boot(server));
        cluster
    }

    /// Creates a group whose first server is the preferred leader.
    pub(super) fn create(&mut self, servers: &[usize], is_durable: bool) -> usize {
        let founders: Vec<Member> = servers.iter().map(|server| self.new_member(*server)).collect();
        self.groups.push(Group {
            is_durable,
            model: Model::default(),
            members: servers.iter().copied().zip(founders.iter().copied()).collect(),
            target: Target { version: 0, voters: founders.clone(), learners: Vec::new() },
            is_stable: false,
            forgetting: Forgetting::default(),
            leaders: BTreeMap::new(),
            founders,
            epoch: 0,
        });
        let group = self.groups.len() - 1;
        self.reconcile(group);
        group
    }

    fn new_member(&mut self, server: usize) -> Member {
        self.last_id += 1;
        Member { replica: ReplicaId(self.last_id), node: node(server), partition: self.last_id }
    }

    /// Sets a new target.
    pub(super) fn assign(&mut self, group: usize, voters: &[usize], learners: &[usize]) {
        let mut member = |server: &usize| {
            let new = self.new_member(*server);
            *self.groups[group].members.entry(*server).or_insert(new)
        };
        let voters = voters.iter().map(&mut member).collect();
        let learners = learners.iter().map(&mut member).collect();
        let state = &mut self.groups[group];
        state.target = Target { version: state.target.version + 1, voters, learners };
        state.is_stable = false;
        self.reconcile(group);
    }

    /// Gives a replica a new id, and a new partition unless it `keeps_data`.
    pub(super) fn replace(&mut self, group: usize, server: usize, keeps_data: bool) {
        let mut member = self.new_member(server);
        let old = self.groups[group].members[&server];
        if keeps_data {
            member.partition = old.partition;
        }
        self.groups[group].members.insert(server, member);
        self.reassign(group);
    }

    /// Makes a running replica the only member, then grows the group back.
    pub(super) fn force(&mut self, group: usize, survivor: usize) {
        let state = &mut self.groups[group];
        state.epoch += 1;
        state.model.forget_history();
        state.members.retain(|server, _| *server == survivor);
        let member = state.members[&survivor];
        let epoch = state.epoch;
        self.process(survivor).groups.force(id(group), member.replica, epoch);
        self.process(survivor).services.remove(&id(group));
        self.reassign(group);
    }

    fn reassign(&mut self, group: usize) {
        let servers = |members: &[Member]| members.iter().map(server_of).collect::<Vec<_>>();
        let target = &self.groups[group].target;
        self.assign(group, &servers(&target.voters), &servers(&target.learners));
    }

    /// Starts and removes the replicas of a group on all running servers.
    fn reconcile(&mut self, group: usize) {
        let state = &self.groups[group];
        for (server, process) in self.servers.iter_mut().enumerate() {
            let Some(process) = &mut process.process else { continue };
            let member = state.members.get(&server);
            let running = process.groups.status(id(group)).map(|status| status.identity.replica);
            if running != member.map(|member| member.replica) {
                restart_replica(process, id(group), state, member);
            }
            process.groups.set_target(id(group), state.target.clone());
            process.is_touched = true;
        }
    }

    pub(super) fn boot(&mut self, server: usize) {
        let limits = self.limits.clone();
        let seed = self.rng.u64(..);
        self.servers[server].boot(node(server), limits, self.is_tiny, seed, self.now);
        self.groups.iter_mut().for_each(|group| group.forgetting.on_boot(server));
        (0..self.groups.len()).for_each(|group| self.reconcile(group));
    }

    pub(super) fn crash(&mut self, server: usize, loses_power: bool) {
        // A failed fsync drops pages too.
        self.note_crash(server, loses_power || self.servers[server].has_disk_errors);
        self.servers[server].process = None;
        let server = &mut self.servers[server];
        server.drive.disk.set_error_rate(0);
        server.drive.disk.set_free_space(None);
        server.has_disk_errors = false;
        server.drive.crash(loses_power);
    }

    /// Reports to the other servers that their connections to `server` have closed.
    pub(super) fn disconnect(&mut self, server: usize) {
        for process in self.servers.iter_mut().filter_map(|server| server.process.as_mut()) {
            process.groups.on_disconnect(node(server));
        }
    }

    pub(super) fn isolate(&mut self, server: usize) {
        for other in 0..self.servers.len() {
            self.network.cut(node(server), node(other));
            self.network.cut(node(other), node(server));
        }
    }

    pub(super) fn process(&mut self, server: usize) -> &mut Process {
        let process = self.servers[server].process.as_mut().unwrap();
        process.is_touched = true;
        process
    }

    pub(super) fn status(&self, server: usize, group: usize) -> Option<Status> {
        self.servers[server].process.as_ref()?.groups.status(id(group))
    }

    pub(super) fn partition(&self, server: usize, group: usize) -> &Partition {
        &self.servers[server].process.as_ref().unwrap().partitions[&id(group)]
    }

    /// The servers that believe that they serve a group.
    pub(super) fn serving(&self, group: usize) -> Vec<usize> {
        let serves = |server: &usize| {
            let process = self.servers[*server].process.as_ref();
            process
                .and_then(|process| process.services.get(&id(group)))
                .is_some_and(|service| !service.is_draining)
        };
        (0..self.servers.len()).filter(serves).collect()
    }

    /// Writes to every server that serves the group and is not congested.
    pub(super) fn write(&mut self, group: usize, bytes: usize) {
        for server in self.serving(group) {
            let process = self.servers[server].process.as_mut().unwrap();
            if process.groups.is_congested(id(group)) {
                continue;
            }
            let partition = &process.partitions[&id(group)];
            let version = self.groups[group].model.write(partition, bytes, self.messages_max);
            let service = process.services.get_mut(&id(group)).unwrap();
            service.writes.push_back((partition.change_id(), version));
            process.groups.on_dirty(partition.id());
        }
    }

    pub(super) fn read(&mut self, group: usize) {
        for server in self.serving(group) {
            let process = self.servers[server].process.as_mut().unwrap();
            let model = &self.groups[group].model;
            let is_fresh = model.depth(&process.partitions[&id(group)]) >= model.acknowledged;
            match process.groups.read_index(id(group)) {
                Some(0) => assert!(is_fresh, "a sole voter has served a stale read"),
                Some(number) => {
                    process
                        .services
                        .get_mut(&id(group))
                        .unwrap()
                        .reads
                        .push_back((number, is_fresh));
                }
                None => {}
            }
        }
    }

    /// Begins a read on a replica that does not lead. The model checks its confirmation.
    pub(super) fn follower_read(&mut self, server: usize, group: usize) {
        let acknowledged = self.groups[group].model.acknowledged;
        let Some(process) = &mut self.servers[server].process else { return };
        let number = process.groups.follower_read(id(group));
        process.follower_reads.extend(number.map(|number| (id(group), number, acknowledged)));
    }

    fn confirm_follower_reads(&mut self, server: usize, group: GroupId, confirmed: u64) {
        let process = self.servers[server].process.as_mut().unwrap();
        let model = &self.groups[index(group)].model;
        let reads = process
            .follower_reads
            .extract_if(.., |(of, number, _)| *of == group && *number <= confirmed);
        for (.., acknowledged) in reads {
            // A forced reconfiguration makes the model forget what was acknowledged.
            let expected = acknowledged.min(model.acknowledged);
            assert!(
                model.depth(&process.partitions[&group]) >= expected,
                "a follower's read is stale"
            );
            self.confirmed_reads += 1;
        }
    }

    pub(super) fn run(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        while self.step(end) {}
    }

    /// Returns the simulated time that it took, in milliseconds.
    #[track_caller]
    pub(super) fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> u128 {
        let start = self.now;
        let end = self.now + Duration::from_secs(60);
        while !is_done(self) {
            assert!(self.step(end), "timed out:\n{}", self.describe());
        }
        (self.now - start).as_millis()
    }

    pub(super) fn describe(&self) -> String {
        let mut lines = Vec::new();
        for (group, state) in self.groups.iter().enumerate().take(8) {
            lines.push(format!("group {group}: stable {}, {:?}", state.is_stable, state.target));
            for server in 0..self.servers.len() {
                lines.extend(
                    self.status(server, group).map(|status| format!("  {server}: {status:?}")),
                );
            }
        }
        lines.join("\n")
    }

    /// Runs the next turns. Returns false if nothing is due before `end`.
    fn step(&mut self, end: Time) -> bool {
        let servers = self.servers.iter().filter_map(Server::next_deadline);
        let next = servers.chain(self.network.next_deadline()).min().unwrap_or(Time::MAX);
        self.now = next.max(self.now + TURN).min(end).max(self.now);
        while let Some((_, to, frame)) = self.network.receive(self.now) {
            let server =
                usize::try_from(to.node.0).ok().and_then(|index| self.servers.get_mut(index));
            if let Some(process) = server.and_then(|server| server.process.as_mut()) {
                process.inbox.push(frame);
            }
        }
        for server in 0..self.servers.len() {
            if self.servers[server].next_deadline().is_some_and(|at| at <= self.now) {
                self.turn(server);
            }
        }
        self.now < end
    }

    pub(super) fn turn(&mut self, server: usize) {
        for other in 0..self.servers.len() {
            let is_backlogged = self.network.is_backlogged(self.now, node(server), node(other));
            let credit = if is_backlogged { 0 } else { usize::MAX };
            self.process(server).groups.set_credit(node(other), credit);
        }
        self.servers[server].begin_turn(self.now);
        self.handle_events(server);
        self.servers[server].propose(self.now);
        self.handle_events(server);
        for (to, frame) in self.servers[server].end_turn(self.now) {
            assert!(frame.len() <= self.limits.frame_bytes);
            self.network.send(self.now, node(server), to, frame);
        }
    }

    fn handle_events(&mut self, server: usize) {
        loop {
            let process = self.servers[server].process.as_mut().unwrap();
            match process.groups.poll_event() {
                None => return,
                Some(Event::Committed(group)) => self.acknowledge(server, group),
                Some(Event::ReadConfirmed(group, number)) => {
                    let Some(service) = process.services.get_mut(&group) else { continue };
                    let count = service.reads.partition_point(|(barrier, ..)| *barrier <= number);
                    for (_, is_fresh) in service.reads.drain(..count) {
                        assert!(is_fresh, "a stale read was confirmed");
                        self.confirmed_reads += 1;
                    }
                }
                Some(Event::FollowerReadConfirmed(group, number)) => {
                    self.confirm_follower_reads(server, group, number);
                }
                Some(event) => self.handle_event(server, event),
            }
        }
    }

    fn acknowledge(&mut self, server: usize, group: GroupId) {
        let process = self.servers[server].process.as_mut().unwrap();
        let Some(service) = process.services.get_mut(&group) else { return };
        let committed = process.partitions[&group].committed_change_id();
        let count = service.writes.partition_point(|(change_id, ..)| *change_id <= committed);
        for (_, version) in service.writes.drain(..count) {
            self.groups[index(group)].model.acknowledge(version);
        }
    }

    fn handle_event(&mut self, server: usize, event: Event) {
        let has_disk_errors = self.servers[server].has_disk_errors;
        let process = self.servers[server].process.as_mut().unwrap();
        match event {
            Event::Serving(group) if process.partitions.contains_key(&group) => {
                assert!(process.services.insert(group, Service::default()).is_none());
                let status = process.groups.status(group).unwrap();
                let state = &mut self.groups[index(group)];
                let leader = state.leaders.entry((status.identity.epoch, status.term));
                assert!(!status.serving || *leader.or_insert(server) == server, "two leaders");
                if state.forgetting.take_excuse(status.term) {
                    state.model.continue_from(&process.partitions[&group]);
                    let processes = self.servers.iter_mut().flat_map(|server| &mut server.process);
                    processes
                        .for_each(|process| process.follower_reads.retain(|read| read.0 != group));
                }
            }
            Event::Stopped(group) => drop(process.services.remove(&group)),
            Event::Draining(group) => {
                process.services.entry(group).and_modify(|service| service.is_draining = true);
            }
            Event::TargetReached(group) => {
                let state = &mut self.groups[index(group)];
                let Target { voters, learners, .. } = &state.target;
                state
                    .members
                    .retain(|_, member| voters.contains(member) || learners.contains(member));
                state.is_stable = true;
                self.reconcile(index(group));
            }
            Event::Failed(group, Failure::LogLost) if process.partitions[&group].is_damaged() => {
                let group = index(group);
                if self.groups[group].members.len() == 1 {
                    self.force(group, server);
                } else {
                    self.replace(group, server, true);
                }
            }
            Event::Failed(_, Failure::Diverged) => {
                assert!(self.expects_divergence, "{server} has diverged:\n{}", self.describe());
            }
            Event::Failed(..) if has_disk_errors => {}
            Event::Failed(..) => panic!("{event:?} on {server}:\n{}", self.describe()),
            _ => {}
        }
        self.events.push((server, event));
    }

    /// Compares every replica that is at rest with the model.
    pub(super) fn check(&mut self, group: usize) {
        for server in 0..self.servers.len() {
            if self.servers[server].has_disk_errors {
                continue;
            }
            let Some(status) = self.status(server, group) else { continue };
            let partition = self.partition(server, group).clone();
            let is_at_rest = status.applied == status.commit && !partition.has_uncommitted();
            if is_at_rest && status.current {
                let state = &mut self.groups[group];
                // The only member of a volatile group changes without entries.
                let has_index = (state.is_durable || status.members.len() > 1)
                    && !state.forgetting.has_excuse();
                state.model.check_version(&partition, has_index.then_some(status.applied));
                state.model.check_messages(&partition);
            }
        }
    }

    /// Waits until the target is reached and every replica has all acknowledged writes.
    #[track_caller]
    pub(super) fn converge(&mut self, group: usize) -> usize {
        self.run_until(|cluster| cluster.has_converged(group));
        self.check(group);
        self.serving(group)[0]
    }

    fn has_converged(&self, group: usize) -> bool {
        let state = &self.groups[group];
        let serving = self.serving(group);
        let &[leader] = &serving[..] else { return false };
        let Some(last) = self.status(leader, group).map(|status| status.last_index) else {
            return false;
        };
        let is_complete = |server: &usize| {
            self.status(*server, group).is_none_or(|status| {
                let partition = self.partition(*server, group);
                status.current
                    && status.applied == last
                    && !partition.has_uncommitted()
                    && state.model.depth(partition) >= state.model.acknowledged
            })
        };
        state.is_stable && state.members.keys().all(is_complete)
    }
}

fn restart_replica(process: &mut Process, group: GroupId, state: &Group, member: Option<&Member>) {
    let id = member.map(|member| PartitionId(member.partition));
    process.services.remove(&group);
    process.follower_reads.retain(|(of, ..)| *of != group);
    let old = process.partitions.remove(&group);
    if let Some(old) = old.as_ref().filter(|old| Some(old.id()) != id) {
        process.groups.remove(group);
        if old.is_durable() {
            process.store.remove(old.id());
        }
    }
    let (Some(member), Some(id)) = (member, id) else { return };
    let partition = if state.is_durable {
        process.store.partition(id).unwrap_or_else(|| process.store.create(id))
    } else {
        let partition = old.filter(|old| old.id() == id).unwrap_or_else(|| Partition::volatile(id));
        process.store.attach(&partition);
        partition
    };
    let founders =
        if state.founders.contains(member) { state.founders.clone() } else { Vec::new() };
    // Whoever forces a group may record the new epoch only once the survivor has persisted it.
    let stored = crate::group::Groups::identity(&partition).map(|identity| identity.epoch);
    let epoch = stored.unwrap_or(state.epoch);
    let config = ReplicaConfig { group, replica: member.replica, epoch, founders };
    process.groups.start(config, partition.clone()).unwrap();
    process.groups.force(group, member.replica, state.epoch);
    process.partitions.insert(group, partition);
}

pub(super) const fn node(server: usize) -> NodeId {
    NodeId(server as u64)
}

pub(super) fn server_of(member: &Member) -> usize {
    usize::try_from(member.node.0).unwrap()
}

pub(super) const fn id(group: usize) -> GroupId {
    GroupId(group as u64)
}

fn index(group: GroupId) -> usize {
    usize::try_from(group.0).unwrap()
}

/// The least time between two turns.
const TURN: Duration = Duration::from_micros(20);
