//! The controller, which runs on the metadata leader and makes all changes to the catalog.
//!
//! The controller keeps the registry up to date from the servers' heartbeats, and moves every
//! assignment toward its specification. It works on three kinds of input:
//!
//! - Commands from users, such as creating a stream.
//! - Reports from the shards of all servers, such as "this replica is lost".
//! - Changes of the registry. Each starts a *scan*, which *reviews* all assignments, 256 per turn,
//!   and replaces the replicas that cannot stay.
//!
//! For example, a server comes back with an empty disk. The registry marks its old identity as
//! replaced, and the scan gives each of its streams a new replica. Each stream's leader reports
//! when that replica has joined, and the controller then drops the old replica from the assignment.
//!
//! The controller has no state that a successor would need. Whatever is in progress is recorded in
//! the catalog, and a new leader finds it with one scan.

mod abandoned;
mod commands;
mod departed;
mod plan;
mod recovery;
mod registry;
mod review;
mod takeover;
mod upgrade;

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_ring::Time;

use crate::catalog::{Assignment, Catalog, Spec, Stage, Standing, Table};
use crate::group::{Address, GroupId, NodeId, ReplicaId};
use crate::peers::Peers;
use crate::placement::Placement;
use crate::protocol::{Inquiry, Report};
use recovery::Recoveries;
pub(crate) use registry::VOTERS_MAX;

/// The volatile state of one term as metadata leader.
#[derive(Debug)]
pub(crate) struct LeaderTerm {
    is_clustered: bool,
    /// Whether new memory streams start only at the server's next boot, for a tool that prepares a
    /// store. See [`Node::defer_volatile_groups`](crate::Node::defer_volatile_groups).
    pub(crate) defers_volatile: bool,
    rng: fastrand::Rng,
    /// Whether this leader has started its own series of ids. Each leader does, so that a catalog
    /// that was rolled back never issues an id twice.
    has_series: bool,
    /// The last group that the running scan of all assignments has reviewed.
    scan: Option<GroupId>,
    /// Whether something has changed since the running scan began, so that another scan must
    /// follow.
    needs_scan: bool,
    /// `Peers` is what the heartbeats say about the servers. This is its version when the registry
    /// was last compared with it.
    peers_version: Option<u64>,
    /// The servers that could take replicas as of `peers_version`.
    writable: Vec<NodeId>,
    /// The departed servers as of `peers_version` that still had replicas.
    departed: Vec<NodeId>,
    next_tick: Time,
    /// For each server, the low 16 bits of its next partition id. They select the shard, so
    /// counting up spreads the server's replicas over its shards.
    slots: BTreeMap<NodeId, u16>,
    recoveries: Recoveries,
    /// By shard, the replicas that have yet to be asked how much of their log they have, because
    /// their groups have lost other replicas.
    probes: BTreeMap<Address, Vec<(GroupId, ReplicaId)>>,
    /// By shard, the inquiries to send, each with its group and the assignment's revision.
    inquiries: BTreeMap<Address, Vec<(GroupId, u64, Inquiry)>>,
}

impl LeaderTerm {
    pub(crate) fn new(is_clustered: bool, seed: u64, now: Time) -> Self {
        Self {
            is_clustered,
            defers_volatile: false,
            rng: fastrand::Rng::with_seed(seed),
            has_series: false,
            scan: None,
            needs_scan: true,
            peers_version: None,
            writable: Vec::new(),
            departed: Vec::new(),
            next_tick: now,
            slots: BTreeMap::new(),
            recoveries: Recoveries::default(),
            probes: BTreeMap::new(),
            inquiries: BTreeMap::new(),
        }
    }

    pub(crate) fn is_scanning(&self) -> bool {
        self.needs_scan || self.scan.is_some()
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let scan = (self.is_scanning() || self.peers_version.is_none()).then_some(Time::ZERO);
        let tick = self.is_clustered.then_some(self.next_tick);
        let inquiries = (!self.inquiries.is_empty()).then_some(Time::ZERO);
        [scan, tick, inquiries, self.recoveries.next_deadline()].into_iter().flatten().min()
    }

    pub(crate) fn take_inquiries(&mut self) -> BTreeMap<Address, Vec<(GroupId, u64, Inquiry)>> {
        std::mem::take(&mut self.inquiries)
    }

    pub(crate) fn take_probes(&mut self) -> BTreeMap<Address, Vec<(GroupId, ReplicaId)>> {
        std::mem::take(&mut self.probes)
    }
}

/// The controller with everything that it acts on, for the duration of one call.
pub(crate) struct Controller<'a> {
    pub(crate) state: &'a mut LeaderTerm,
    pub(crate) table: &'a mut Table,
    pub(crate) peers: &'a Peers,
    /// The voters of the metadata group.
    pub(crate) voters: &'a [ReplicaId],
    pub(crate) now: Time,
}

impl Controller<'_> {
    /// Does a bounded amount of work. Returns whether the membership that the metadata group should
    /// have may have changed.
    pub(crate) fn poll(&mut self) -> bool {
        let version = Some(self.peers.version());
        let is_tick = self.state.is_clustered && self.now >= self.state.next_tick;
        let is_due =
            std::mem::replace(&mut self.state.peers_version, version) != version || is_tick;
        if is_due {
            self.update_registry();
            self.state.next_tick = self.now + if self.is_ready() { TICK } else { FORMING_TICK };
        }
        self.scan();
        self.poll_recoveries();
        is_due
    }

    pub(crate) fn handle_report(&mut self, group: GroupId, report: Report) {
        if let Report::Decided(decision) = report {
            return self.handle_decision(decision);
        }
        let Some(current) = self.catalog().get(group) else { return };
        let mut assignment = Assignment::clone(current);
        match report {
            Report::Reached { epoch, revision, has_lost_messages } => {
                // Ignore a report about an earlier target. The revision grows when the target
                // changes, and the epoch when the group is forced onto a survivor or restarted
                // empty.
                let is_latest = (epoch, revision) == (assignment.epoch, assignment.revision);
                if !is_latest || assignment.target().next().is_none() {
                    return;
                }
                if has_lost_messages {
                    // The leader has lost messages to corruption. A replica that the group has
                    // continued without may still have them. Such a replica is deleted if its
                    // standing is `Copied`, so change the standing to keep it.
                    assignment.change_standing(Standing::Copied, Standing::GivenUp);
                }
                complete(&mut assignment);
            }
            Report::Lost(id, loss) => {
                let mut intact =
                    assignment.replicas.iter_mut().filter(|replica| replica.loss.is_none());
                let Some(replica) = intact.find(|replica| replica.member.replica == id) else {
                    return;
                };
                replica.loss = Some(loss);
                // If an operator has agreed that the group may continue without a majority, that
                // consent covered only the losses known at the time.
                assignment.may_force = false;
            }
            // The group's leader lists the replicas that have never acknowledged an entry. While
            // the group is being founded, only those keep a permit to start empty after any restart
            // of their server.
            Report::Unheard { epoch, .. } if epoch != assignment.epoch => return,
            Report::Unheard { replicas, .. } => assignment.update_permits(&replicas),
            Report::Evidence { revision, .. } | Report::Paused { revision }
                if revision != assignment.revision =>
            {
                return;
            }
            Report::Evidence { replica, evidence, .. } => {
                return self.on_evidence(assignment, replica, evidence);
            }
            Report::Paused { revision } => assignment.revision = self.next_version(revision),
            Report::Written { epoch } => abandoned::on_written(&mut assignment, epoch),
            Report::Found { partition, epoch, finding } => {
                abandoned::on_finding(&mut assignment, partition, epoch, finding);
            }
            Report::Decided(_) => {
                unreachable!("a decision needs no assignment, and was handled above")
            }
            Report::Diverged(id) => {
                if !self.abandon_divergent(&mut assignment, id) {
                    return;
                }
            }
            Report::Position { replica, position, is_unsure } => {
                self.state.recoveries.set_unsure(group, replica, is_unsure);
                return self.on_position(&assignment, replica, position);
            }
        }
        self.review(assignment);
    }

    fn scan(&mut self) {
        if self.state.scan.is_none() && std::mem::take(&mut self.state.needs_scan) {
            self.state.scan = Some(GroupId(0));
        }
        let Some(cursor) = self.state.scan else { return };
        let batch: Vec<_> = self.catalog().after(cursor).take(SCAN_PER_TURN).cloned().collect();
        // A batch that is not full is the last, and ends the scan.
        self.state.scan = batch.get(SCAN_PER_TURN - 1).map(|last| last.group);
        for assignment in batch {
            if self.needs_review(&assignment) {
                self.review(Assignment::clone(&assignment));
            }
        }
        if !self.state.is_scanning() {
            self.on_scan_complete();
        }
    }

    fn catalog(&self) -> &Catalog {
        self.table.catalog()
    }

    fn placement<'a>(&'a self, spec: &'a Spec, excluded: &'a [NodeId]) -> Placement<'a> {
        Placement { catalog: self.catalog(), peers: self.peers, spec, excluded }
    }

    fn offline_servers(&self) -> impl Iterator<Item = NodeId> {
        self.catalog().servers().map(|server| server.id).filter(|node| !self.peers.is_online(*node))
    }
}

/// Records that the group's membership has reached the target. The replicas that have left can then
/// delete their data.
fn complete(assignment: &mut Assignment) {
    assignment.replicas.retain(|replica| replica.stage != Stage::Leaving);
    for replica in &mut assignment.replicas {
        replica.stage = Stage::Member;
    }
    assignment.origin = None;
    assignment.is_formed = true;
}

const SCAN_PER_TURN: usize = 256;
/// The interval between periodic updates of the registry.
const TICK: Duration = Duration::from_millis(500);
/// Replaces `TICK` until the catalog accepts assignments.
const FORMING_TICK: Duration = Duration::from_millis(25);
