//! Edits of an assignment's membership.

use super::Controller;
use crate::catalog::{Assignment, Replica, Seed, Stage, StartPermit};
use crate::group::{Member, NodeId, ReplicaId};

impl Controller<'_> {
    /// Makes `nodes` the target. A replica that is leaving one of them stays after all.
    pub(super) fn retarget(&mut self, assignment: &mut Assignment, nodes: &[NodeId]) {
        for replica in &mut assignment.replicas {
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

    /// Replaces all replicas by empty ones on `nodes`.
    pub(super) fn found(&mut self, assignment: &mut Assignment, nodes: &[NodeId]) {
        let replicas = nodes.iter().map(|node| self.new_replica(*node, Stage::Member));
        assignment.replicas = replicas.collect();
        assignment.seed =
            Seed::Founders(assignment.replicas.iter().map(|replica| replica.member).collect());
        assignment.is_formed = false;
    }

    /// Writes an assignment, with a new revision if its target has changed.
    pub(super) fn save(&mut self, mut assignment: Assignment) {
        let members = |assignment: &Assignment| {
            assignment.target().map(|replica| replica.member).collect::<Vec<_>>()
        };
        let old = self.catalog().get(assignment.group);
        if old.is_none_or(|old| members(old) != members(&assignment)) {
            assignment.revision = self.next_version(assignment.revision);
        }
        self.table.put_assignment(assignment);
    }

    /// The successor of a revision or an epoch. A rescued catalog may have forgotten some that the
    /// group has seen, so they continue above a floor that each rescue raises.
    pub(super) fn next_version(&self, version: u64) -> u64 {
        version.max(self.catalog().header().epoch << VERSION_BITS).saturating_add(1)
    }

    /// A new id, from a series that this leader has started.
    pub(super) fn allocate(&mut self, slot: u16) -> u64 {
        let mut header = self.catalog().header().clone();
        let has_series = std::mem::replace(&mut self.state.has_series, true);
        let next = if has_series { header.ids.allocate(slot) } else { None };
        let id = next.unwrap_or_else(|| {
            let assignments = self.table.catalog().assignments();
            let members = assignments.flat_map(|assignment| assignment.members());
            header.ids.start_series(&mut self.state.rng, members.map(|member| member.partition));
            header.ids.allocate(slot).expect("a new series has ids")
        });
        self.table.put_header(header);
        id
    }

    /// The permit for a replica on `node` that has not run.
    pub(super) fn permit_on(&self, node: NodeId) -> StartPermit {
        match self.catalog().server(node) {
            Some(server) if self.peers.is_online(node) => StartPermit::Boot(server.boot),
            _ => StartPermit::Deferred,
        }
    }

    fn new_replica(&mut self, node: NodeId, stage: Stage) -> Replica {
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

/// The bits of a version below the metadata epoch.
const VERSION_BITS: u32 = 24;
