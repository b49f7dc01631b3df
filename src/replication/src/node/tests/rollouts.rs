//! Restarts, removes and adds servers while transfers are running, and leaves a minority of them
//! away for good.
//!
//! The network is so slow that a transfer outlasts several operations. Three things are checked:
//!
//! - A new epoch has every write that was committed on a server which has neither restarted nor
//!   been removed since. That includes the servers that are away.
//! - In the end each stream serves and has only healthy replicas, or reports a wait for a server
//!   that could have a write which the others lack. A stream that is growing from one replica, or
//!   has had a new epoch, may report only one copy, if it names absent servers for all others.
//! - Once the operator has removed those servers, all streams serve, and their replicas are equal.

#![expect(clippy::print_stdout, reason = "the test harness shows it after a failure")]

use std::collections::BTreeMap;
use std::time::Duration;

use super::cluster::Cluster;
use super::transfers::{BALLAST, body};
use super::{durable, seconds, volatile};
use crate::catalog::StartPermit;
use crate::sim::for_each_seed;
use crate::{GroupId, NodeId, Role, Spec, Unhealthy, Wait, WaitCause};

#[test]
#[ignore = "slow"]
fn operations_during_transfers_strand_no_stream() {
    for_each_seed(4, |seed| {
        let mut rollout = Rollout::new(seed);
        for _ in 0..8 {
            rollout.operate();
            rollout.pause();
        }
        rollout.check_service();
        rollout.remove_absent_servers();
    });
}

struct Rollout {
    cluster: Cluster,
    groups: Vec<GroupId>,
    /// The members that are running and connected.
    present: Vec<usize>,
    /// The members that are down or cut off for good.
    away: Vec<usize>,
    /// The node id of every server that has ever run.
    ids: Vec<NodeId>,
    /// The last committed message of each complete copy, by group and server.
    commits: BTreeMap<(GroupId, usize), Commit>,
}

struct Commit {
    epoch: u64,
    seq: u64,
    body: Option<Vec<u8>>,
}

impl Rollout {
    fn new(seed: u64) -> Self {
        let count = if seed.is_multiple_of(2) { 3 } else { 5 };
        let mut cluster = Cluster::for_transfers(seed, count);
        let replicas = cluster.rng.usize(1..=count);
        let other = if cluster.rng.u8(..3) == 0 { volatile(replicas) } else { durable(replicas) };
        let groups =
            vec![cluster.create_large("M", &volatile(count)), cluster.create_large("S", &other)];
        // Within an epoch the model allows no loss. `observe` checks the step to the next epoch.
        for group in &groups[..if other.durable { 1 } else { 2 }] {
            cluster.model.allow_loss(*group);
        }
        cluster.slow_down();
        let present = cluster.up();
        let ids = present.iter().map(|server| cluster.id(*server)).collect();
        let commits = BTreeMap::new();
        let mut rollout = Self { cluster, groups, present, away: Vec::new(), ids, commits };
        rollout.observe();
        rollout
    }

    fn operate(&mut self) {
        self.cluster.rng.shuffle(&mut self.present);
        let server = self.present[0];
        match self.cluster.rng.u8(..12) {
            0..=2 if self.can_spare_a_server() => self.leave(server),
            3 | 4 => {
                self.add();
                self.remove(server);
            }
            5 if self.present.len() < 5 => {
                self.add();
                self.resize();
            }
            6 => self.resize(),
            7 => self.restart(self.present.len() / 2 + 1),
            _ => self.restart(1),
        }
    }

    fn can_spare_a_server(&self) -> bool {
        self.present.len() - 1 > self.away.len() + 1
    }

    fn restart(&mut self, count: usize) {
        let servers = self.present[..count].to_vec();
        servers.iter().for_each(|server| self.end(*server));
        for server in servers {
            self.note("starts", server);
            self.forget(server);
            self.cluster.start(server);
        }
    }

    fn leave(&mut self, server: usize) {
        self.present.retain(|other| *other != server);
        self.away.push(server);
        if self.cluster.rng.bool() {
            self.note("is cut off", server);
            self.cluster.partition(&[server]);
        } else {
            self.end(server);
        }
    }

    fn end(&mut self, server: usize) {
        if self.cluster.rng.bool() {
            self.note("crashes", server);
            self.cluster.kill(server);
        } else {
            self.note("shuts down", server);
            self.cluster.stop(server);
        }
    }

    fn add(&mut self) {
        let server = self.cluster.add(Some(&self.present));
        self.note("is added", server);
        self.cluster.configure_transfers(server);
        self.away.iter().for_each(|away| self.cluster.partition(&[*away]));
        self.cluster.start(server);
        self.ids.push(self.cluster.id(server));
        self.present.push(server);
        self.await_metadata_voters();
    }

    /// Removes and stops a server, in either order.
    fn remove(&mut self, server: usize) {
        let stops_first = self.can_spare_a_server() && self.cluster.rng.bool();
        self.present.retain(|other| *other != server);
        if stops_first {
            self.end(server);
        }
        self.request_removal(server);
        self.await_metadata_voters();
        if !stops_first {
            self.end(server);
        }
    }

    fn request_removal(&mut self, server: usize) {
        self.note("is removed", server);
        self.forget(server);
        self.groups.iter().for_each(|group| self.cluster.model.allow_loss(*group));
        // A repetition finds the server removed already.
        let _ = self.cluster.mutate(|node| node.remove_server(self.ids[server]));
    }

    /// Waits until the metadata group has followed a change of the members, and so can bear the
    /// loss of any minority of them.
    fn await_metadata_voters(&mut self) {
        let members = self.present.len() + self.away.len();
        self.cluster.wait(|cluster| {
            let has_followed = self.present.iter().all(|server| {
                cluster.node(*server).metadata_status().is_some_and(|status| {
                    status.voters.outgoing.is_empty()
                        && status.voters.incoming.contains(&status.identity.replica)
                        && status.voters.incoming.len() <= members
                })
            });
            has_followed.then_some(()).ok_or_else(|| "the metadata voters are changing".into())
        });
    }

    fn resize(&mut self) {
        let group = self.groups[self.cluster.rng.usize(..self.groups.len())];
        let replicas = self.cluster.rng.usize(2..=5).min(self.present.len() + self.away.len());
        println!("{:?} {group:x?} gets {replicas} replicas", self.cluster.now);
        self.cluster.wait(|cluster| cluster.metadata_leader().ok_or_else(|| "no leader".into()));
        let spec = Spec { replicas, ..self.cluster.assignment(group).spec.clone() };
        // Placement may find too few servers.
        let _ = self.cluster.update(group, &spec);
    }

    /// Writes and removes messages for up to 6 s.
    fn pause(&mut self) {
        for _ in 0..self.cluster.rng.u8(..24) {
            for group in self.groups.iter().copied() {
                let seq = self.cluster.rng.u64(1..BALLAST * 8);
                if let Some(leader) = self.cluster.leader(group) {
                    let copy = self.cluster.copy(leader, group).unwrap();
                    if body(copy, seq).is_some_and(|body| body.len() > size_of::<u64>()) {
                        copy.remove(seq);
                    }
                }
                self.cluster.write(group);
            }
            // The next operation sometimes meets a write that is in flight.
            let micros = if self.cluster.rng.u8(..8) == 0 { 2_000 } else { 500_000 };
            let pause = Duration::from_micros(self.cluster.rng.u64(..micros));
            self.cluster.run_for(pause);
            self.observe();
        }
    }

    /// Checks the leaders against the commits of earlier epochs, and records the current commits.
    fn observe(&mut self) {
        let cluster = &self.cluster;
        let Some(controller) = cluster.metadata_leader() else { return };
        let replicas =
            |group| cluster.node(controller).catalog().get(group).unwrap().replicas.iter();
        for group in self.groups.iter().copied() {
            for server in self.present.iter().chain(&self.away).copied() {
                let status = cluster.status(server, group);
                let Some(status) = status.filter(|status| status.role != Role::Joining) else {
                    continue;
                };
                let copy = cluster.copy(server, group).unwrap();
                let epoch = status.identity.epoch;
                for ((_, holder), commit) in self.commits.range((group, 0)..(group, usize::MAX)) {
                    let is_owed = status.serving && commit.epoch < epoch;
                    assert!(
                        !is_owed || body(copy, commit.seq) == commit.body,
                        "{group:x?} has lost sequence {}, which server {holder} had",
                        commit.seq
                    );
                }
                // A replica that replays its log may end in ballast, which can be removed later.
                let seq = copy.committed_seq();
                let body = body(copy, seq).filter(|body| body.len() == size_of::<u64>());
                // A server that is cut off still has its copy after a scale-down has dropped it.
                // A later scale-up may choose that server again, but for a new replica.
                let is_assigned =
                    replicas(group).any(|it| it.member.replica == status.identity.replica);
                if is_assigned && copy.is_consistent() && body.is_some() {
                    self.commits.insert((group, server), Commit { epoch, seq, body });
                }
            }
        }
        self.commits.retain(|(group, server), _| {
            replicas(*group).any(|it| it.member.node == self.ids[*server])
        });
    }

    fn forget(&mut self, server: usize) {
        self.commits.retain(|(_, holder), _| *holder != server);
    }

    fn check_service(&mut self) {
        self.cluster.network.bytes_per_second = 1 << 30;
        for _ in 0..20 {
            self.cluster.run_for(seconds(1));
            self.observe();
            if self.groups.iter().all(|group| self.service(*group).is_ok()) {
                return;
            }
        }
        for group in self.groups.iter().copied() {
            if let Err(outage) = self.service(group)
                && let Err(objection) = self.justify_wait(group)
            {
                let assignment = self.cluster.assignment(group);
                panic!("{outage}, and {objection}: {assignment:x?}\n{}", self.cluster.describe());
            }
        }
    }

    fn service(&self, group: GroupId) -> Result<(), String> {
        let hosts = || self.present.iter().flat_map(|server| &self.cluster.servers[*server].shards);
        let leader = hosts().find(|host| host.serving.contains_key(&group)).ok_or("no leader")?;
        if leader.node.partition(group).unwrap().has_uncommitted() {
            return Err("nothing commits".into());
        }
        hosts().filter(|host| host.node.hosted(group).is_some()).try_for_each(|host| {
            match host.node.group_health(group) {
                Err(Unhealthy::Waits(wait)) if self.awaits_all_others(&wait, group) => Ok(()),
                health => health.map_err(|why| why.to_string()),
            }
        })
    }

    /// Whether the group has a reason to have one copy, and `wait` says that each missing copy
    /// waits for a server that really is away. An offline server keeps its replicas, so no present
    /// server can get a copy in its place.
    fn awaits_all_others(&self, wait: &Wait, group: GroupId) -> bool {
        let assignment = self.cluster.assignment(group);
        let has_grown = assignment.origin.as_ref().is_some_and(|origin| origin.spec.replicas == 1);
        let away = self.away.iter().map(|server| &self.cluster.servers[*server].profile.name);
        let awaited = away.filter(|name| wait.servers.contains(name)).count();
        matches!(wait.cause, WaitCause::OnlyCopy(_))
            && (has_grown || assignment.epoch > 0)
            && awaited + 1 == assignment.spec.replicas
    }

    fn justify_wait(&self, group: GroupId) -> Result<(), &'static str> {
        let assignment = self.cluster.assignment(group);
        let server = |node| self.ids.iter().position(|id| *id == node).unwrap();
        let statuses = self.present.iter().filter_map(|server| self.cluster.status(*server, group));
        let complete: Vec<_> = statuses.filter(|status| status.role != Role::Joining).collect();
        let target = || assignment.target().map(|replica| server(replica.member.node));
        let present = target().filter(|server| self.present.contains(server)).count();
        let has_majority = 2 * present > target().count();
        let hosts = self.present.iter().flat_map(|server| &self.cluster.servers[*server].shards);
        let waits: Vec<_> = hosts.filter_map(|host| host.node.wait(group)).collect();
        // The sole survivor of a memory stream has every commit, but may wait for a second copy.
        // That wait cannot end if the rest of the target is away, which leaves no quorum anyway.
        let lacks_second_copy = present == 1
            && !has_majority
            && waits.iter().any(|wait| wait.cause == WaitCause::SecondCopy);
        if let Some(latest) = complete.iter().max_by_key(|status| status.applied)
            && !lacks_second_copy
        {
            // Half of the voters have every commit between them, which suffices for a memory
            // stream. The log's unapplied entries may have changed the voters, though.
            let half_suffices =
                !assignment.spec.durable && has_majority && latest.applied == latest.last_index;
            let suffices = |half: &[_]| {
                let voters =
                    complete.iter().filter(|status| half.contains(&status.identity.replica));
                2 * voters.count() + usize::from(half_suffices) > half.len()
            };
            if latest.voters.halves().all(suffices) {
                return Err("the present replicas have every commit");
            }
        }
        let awaited: Vec<_> = waits.into_iter().flat_map(|wait| wait.servers).collect();
        let is_justified = assignment.replicas.iter().any(|replica| {
            let server = server(replica.member.node);
            !self.present.contains(&server)
                && (replica.permit != StartPermit::Deferred || !has_majority)
                && awaited.contains(&self.cluster.servers[server].profile.name)
        });
        is_justified.then_some(()).ok_or("no server that could have a write is reported")
    }

    fn remove_absent_servers(&mut self) {
        self.away.drain(..).for_each(|server| self.cluster.kill(server));
        for server in 0..self.ids.len() {
            if !self.present.contains(&server) {
                self.request_removal(server);
            }
        }
        self.cluster.converge();
        self.observe();
        self.groups.iter().for_each(|group| self.cluster.fill(*group));
        self.cluster.converge();
        self.groups.iter().for_each(|group| self.cluster.compare(&self.present, *group));
    }

    fn note(&self, event: &str, server: usize) {
        println!("{:?} server {server} {event}", self.cluster.now);
    }
}
