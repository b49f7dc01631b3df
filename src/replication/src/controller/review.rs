//! The review of one assignment: compares it with the registry of servers, and replaces the
//! replicas that cannot stay.
//!
//! While a server is offline, the permits of its replicas are deferred until it is back.
//! `may_force` is an operator's consent to continue the group without a quorum.
//!
//! A review first marks replicas as lost: their server was wiped or removed, or they were in memory
//! and their server has restarted. It then chooses the target. It keeps the servers that may stay,
//! and adds others until the group has its specified size.
//!
//! For example, a memory stream is on A, B and C, and C restarts. The review marks C's replica as
//! lost and leaving, and adds a new, joining replica on C. The group's leader does the rest. A
//! server that is merely offline keeps its replicas.
//!
//! If too many replicas are lost for Raft to go on, `recovery` takes over.

use super::Controller;
use super::takeover::may_need_takeover;
use crate::catalog::{Assignment, Loss, Record, Replica, ServerState, Stage, StartPermit};
use crate::group::NodeId;

impl Controller<'_> {
    /// A fast check that lets a scan skip most assignments.
    pub(super) fn needs_review(&self, assignment: &Assignment) -> bool {
        let is_healthy = |replica: &Replica| {
            let server = self.catalog().server(replica.member.node);
            replica.loss.or_else(|| self.loss_of(assignment, replica)).is_none()
                && (replica.permit != StartPermit::Deferred
                    || self.permit_on(replica.member.node) == StartPermit::Deferred)
                && server.is_some_and(|server| {
                    server.state.takes_replicas() && server.profile.cluster == assignment.cluster
                })
        };
        assignment.target().count() < assignment.spec.replicas
            || !assignment.replicas.iter().all(is_healthy)
            || self.has_returned(assignment)
            || may_need_takeover(assignment)
    }

    /// Brings an assignment in line with the registry, and saves it.
    pub(super) fn review(&mut self, mut assignment: Assignment) {
        // A tool that prepares a store must not start memory streams, or the server's first start
        // would report their replicas as lost.
        if self.state.defers_volatile && !assignment.spec.durable {
            return;
        }
        for replica in &mut assignment.replicas {
            if replica.permit == StartPermit::Deferred {
                replica.permit = self.permit_on(replica.member.node);
            }
        }
        let mut has_removal = false;
        for at in 0..assignment.replicas.len() {
            let loss = self.loss_of(&assignment, &assignment.replicas[at]);
            let old = std::mem::replace(&mut assignment.replicas[at].loss, loss);
            if old.is_none() && loss.is_some() {
                // If an operator has agreed to force the group, that consent covered only the
                // losses known at the time.
                assignment.may_force = false;
                has_removal |= loss == Some(Loss::Removed);
            }
            // A group was blocked for a particular set of losses, which no longer applies if a
            // replica has been lost or has returned since.
            assignment.is_blocked &= old == loss;
        }
        let has_losses = assignment.has_losses();
        // A cluster without file storage lets clients create a file stream, as nats-server does.
        // Such a stream has never held a message, so there is no loss to consent to.
        let is_always_empty =
            assignment.spec.durable && !self.catalog().header().has_had_file_storage;
        // An operator who removes an offline replica or its server thereby gives consent. Any
        // consent ends when no replica is lost any more.
        assignment.may_force =
            has_removal || (has_losses && (assignment.may_force || is_always_empty));
        assignment.is_blocked &= has_losses;
        let is_empty = !assignment.replicas.iter().any(Replica::may_have_data);
        // The memory streams of a standalone server do not outlive the process.
        if is_empty && !assignment.spec.durable && self.is_standalone() {
            return self.table.write(Record::Assignment(assignment.group, None));
        }
        let must_restart = is_empty && assignment.may_restart_empty();
        // If the server of an abandoned replica is back and that discards no message, the group
        // continues from that replica.
        let is_restored = self.review_abandoned(&mut assignment, must_restart);
        let nodes = self.choose_target(&mut assignment);
        if must_restart && !is_restored && !nodes.is_empty() {
            self.restart_empty(&mut assignment, &nodes);
        } else {
            self.retarget(&mut assignment, &nodes);
        }
        self.track_recovery(&assignment);
        self.save(assignment);
    }

    /// Why a replica will never run again, given the current record of its server. `None` if it is
    /// intact, which includes a lost replica whose data has come back.
    fn loss_of(&self, assignment: &Assignment, replica: &Replica) -> Option<Loss> {
        let node = replica.member.node;
        let Some(server) = self.catalog().server(node) else {
            return replica.loss.or(Some(Loss::Removed));
        };
        // A replica that was removed while offline is valid again if its server returns.
        let has_returned = match replica.loss {
            Some(Loss::Removed) => self.peers.is_online(node),
            // A server that seemed wiped has registered again with its old store, so its volume was
            // only unmounted. `is_provisioned` is false from a registration until all assignments
            // have been reviewed. If the replica is missing after all, the server will report that
            // again.
            Some(Loss::Wiped) => !server.is_provisioned,
            Some(Loss::Damaged) | None => false,
        };
        // The returned server still has the data only if the replica was on disk. The replica also
        // stays lost if the server's replicas were given up (`is_gone`), if the group may have
        // continued without its writes, or if the group has an intact replica on that server by
        // now.
        let is_back = has_returned
            && assignment.spec.durable
            && !server.is_gone
            && !assignment.has_abandoned(replica)
            && assignment.replica_on(node).is_none();
        match replica.loss {
            // A loss stands until the replica is back. But a damaged replica still has data, which
            // is out of reach once its server is gone, so the next two arms then change the loss.
            Some(loss) if !is_back && (loss != Loss::Damaged || !server.is_gone) => Some(loss),
            Some(_) | None if server.state == ServerState::Replaced => Some(Loss::Wiped),
            Some(_) | None if server.is_gone => Some(Loss::Removed),
            Some(_) | None => {
                let has_restarted =
                    matches!(replica.permit, StartPermit::Boot(boot) if boot != server.boot);
                (!assignment.spec.durable && has_restarted).then_some(Loss::Wiped)
            }
        }
    }

    /// Chooses the servers of the target: those that may stay, and as many more as the
    /// specification wants and placement allows.
    fn choose_target(&self, assignment: &mut Assignment) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        let mut leaving = Vec::new();
        for node in assignment.target().filter_map(|replica| self.successor(replica)) {
            let state = self.catalog().server(node).map(|server| server.state);
            let list = if state.is_some_and(ServerState::takes_replicas) {
                &mut nodes
            } else {
                &mut leaving
            };
            if !list.contains(&node) {
                list.push(node);
            }
        }
        // The assignment follows its servers if their cluster was renamed, or if a standalone
        // server has joined a cluster.
        if let Some(server) = nodes.first().and_then(|node| self.catalog().server(*node)) {
            assignment.cluster.clone_from(&server.profile.cluster);
        }
        self.fill(assignment, &mut nodes);
        // A server that is being evacuated should hand its replicas to other servers, but keeps
        // this replica if no other server can take it. A removed server keeps it only if it is the
        // group's last replica.
        for node in leaving {
            let is_member =
                self.catalog().server(node).is_some_and(|server| server.state.is_member());
            if nodes.is_empty() || (is_member && nodes.len() < assignment.spec.replicas) {
                nodes.push(node);
            }
        }
        // No server qualifies, so keep every intact replica, even one that was meant to leave.
        if nodes.is_empty() {
            let intact = assignment.replicas.iter().filter(|replica| replica.loss.is_none());
            nodes.extend(intact.map(|replica| replica.member.node));
        }
        nodes
    }

    /// Adds online servers to `nodes` until the group has its specified size, or no server fits.
    fn fill(&self, assignment: &Assignment, nodes: &mut Vec<NodeId>) {
        let is_leaving =
            |replica: &&Replica| replica.loss.is_none() && replica.stage == Stage::Leaving;
        let leaving =
            assignment.replicas.iter().filter(is_leaving).map(|replica| replica.member.node);
        let excluded: Vec<_> = leaving.chain(self.offline_servers()).collect();
        let placement = self.placement(&assignment.spec, &excluded);
        while nodes.len() < assignment.spec.replicas {
            match placement.select(&assignment.cluster, nodes, nodes.len() + 1) {
                Ok(more) => *nodes = more,
                Err(_) => return,
            }
        }
    }

    /// The server that should have this replica, or a replacement for it: the replica's own server,
    /// or the server that has taken over that server's name.
    fn successor(&self, replica: &Replica) -> Option<NodeId> {
        let server = self.catalog().server(replica.member.node)?;
        match (server.state, replica.loss) {
            (_, Some(Loss::Removed)) | (ServerState::Removed, Some(_)) => None,
            (ServerState::Replaced, _) => {
                self.catalog().server_named(&server.profile.name).map(|server| server.id)
            }
            (
                ServerState::Active
                | ServerState::Evacuating
                | ServerState::Evacuated
                | ServerState::Removed,
                _,
            ) => Some(server.id),
        }
    }
}
