//! The basic edits of an assignment, which the rest of the controller uses.
//!
//! `retarget` changes an assignment's target without dropping any replica: with replicas on A, B
//! and C, the target A, B, D marks C as leaving, and adds a joining replica on D. `save` gives each
//! new target a higher revision, so that a group's leader can tell a stale target from the current
//! target.

use super::Controller;
use super::takeover::may_need_takeover;
use crate::catalog::{Assignment, Replica, Seed, Stage, StartPermit};
use crate::group::{Member, NodeId, ReplicaId};

impl Controller<'_> {
    /// Makes `nodes` the target. If a replica on one of these servers was leaving, it stays after
    /// all.
    pub(super) fn retarget(&mut self, assignment: &mut Assignment, nodes: &[NodeId]) {
        for replica in &mut assignment.replicas {
            // A replica with a `loss` will never run again. It leaves even if its server is in
            // `nodes`, and the second loop then adds a new replica on that server.
            let stays = replica.loss.is_none() && nodes.contains(&replica.member.node);
            replica.stage = match (stays, replica.stage) {
                (false, _) => Stage::Leaving,
                (true, Stage::Leaving | Stage::Joining) => Stage::Joining,
                (true, Stage::Member) => Stage::Member,
            };
        }
        for node in nodes {
            if assignment.replica_on(*node).is_none() {
                assignment.replicas.push(self.new_replica(*node, Stage::Joining));
            }
        }
    }

    /// Founds the group: replaces all replicas with empty replicas on `nodes`, which become its
    /// first voters.
    pub(super) fn found(&mut self, assignment: &mut Assignment, nodes: &[NodeId]) {
        let replicas = nodes.iter().map(|node| self.new_replica(*node, Stage::Member));
        assignment.replicas = replicas.collect();
        assignment.seed =
            Seed::Founders(assignment.replicas.iter().map(|replica| replica.member).collect());
        assignment.is_formed = false;
    }

    /// Writes an assignment, with a new revision if its target or its removed replicas differ.
    pub(super) fn save(&mut self, mut assignment: Assignment) {
        let members = |assignment: &Assignment| {
            let target: Vec<_> = assignment.target().map(|replica| replica.member).collect();
            (target, assignment.removed_replicas().collect::<Vec<_>>())
        };
        let old = self.catalog().get(assignment.group);
        if old.is_none_or(|old| members(old) != members(&assignment)) {
            assignment.revision = self.next_version(assignment.revision);
        }
        if may_need_takeover(&assignment) && !self.state.recoveries.is_scheduled(assignment.group) {
            self.track_recovery(&assignment);
        }
        self.table.put_assignment(assignment);
    }

    /// The value that follows `version` in one of an assignment's counters, such as its revision.
    ///
    /// A rescue continues the catalog from a replica that may lag. That replica may have revision 5
    /// although the group has seen 7, and the group would take 6 for stale. Each rescue therefore
    /// raises the catalog's epoch, and all counters continue above `epoch << VERSION_BITS`.
    pub(super) fn next_version(&self, version: u64) -> u64 {
        version.max(self.catalog().header().epoch << VERSION_BITS).saturating_add(1)
    }

    /// A new id for a group, a replica, or a partition. `slot` becomes the id's low 16 bits, which
    /// select a partition's shard.
    ///
    /// Each metadata leader counts in its own series. A catalog that was rolled back therefore does
    /// not issue an id twice.
    pub(super) fn allocate(&mut self, slot: u16) -> u64 {
        let mut header = self.catalog().header().clone();
        let has_series = std::mem::replace(&mut self.state.has_series, true);
        let next = if has_series { header.ids.allocate(slot) } else { None };
        // If this leader has no series yet, or has used it up, start a new series. The ids of the
        // existing partitions tell `start_series` which old series it must remember.
        let id = next.unwrap_or_else(|| {
            let assignments = self.table.catalog().assignments();
            let members = assignments.flat_map(|assignment| assignment.members());
            header.ids.start_series(&mut self.state.rng, members.map(|member| member.partition));
            header.ids.allocate(slot).expect("a new series has ids")
        });
        self.table.put_header(header);
        id
    }

    /// The start permit for a new replica on `node`: it may start empty during the server's current
    /// boot, or must wait for a permit if the server is offline.
    ///
    /// Without a permit, a server does not create a missing replica, because that replica may have
    /// run before and forgotten its votes.
    pub(super) fn permit_on(&self, node: NodeId) -> StartPermit {
        match self.catalog().server(node) {
            Some(server) if self.peers.is_online(node) => StartPermit::Boot(server.boot),
            _ => StartPermit::Deferred,
        }
    }

    fn new_replica(&mut self, node: NodeId, stage: Stage) -> Replica {
        // The slot selects the shard. Counting it up spreads a server's replicas over its shards.
        let first = u16::try_from(self.catalog().load(node).replicas & 0xffff).expect("16 bits");
        let next = self.state.slots.entry(node).or_insert(first);
        let slot = std::mem::replace(next, next.wrapping_add(1));
        let partition = self.allocate(slot);
        let permit = self.permit_on(node);
        let member = Member { replica: ReplicaId(partition), node, partition };
        Replica { member, stage, loss: None, permit }
    }
}

/// The servers of the target.
pub(super) fn target_nodes(assignment: &Assignment) -> Vec<NodeId> {
    assignment.target().map(|replica| replica.member.node).collect()
}

/// A version's low bits, which count changes. The bits above them hold the catalog's epoch, which
/// each rescue raises.
const VERSION_BITS: u32 = 24;
