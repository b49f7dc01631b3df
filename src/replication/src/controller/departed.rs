//! Lets a group continue without a *departed* server: a server that an operator has removed while
//! it was online, and that has become [absent](crate::peers::Peers::is_absent) before its replicas
//! had moved.
//!
//! For example, a stream is on A, D and E. The operator removes D and E, and stops them a second
//! later. A alone is no quorum, so the move can never end. Had the operator stopped D and E first,
//! the removal would have given up their replicas, and the stream would have continued from A. The
//! order must not matter, so the controller gives those replicas up now, and `recovery` does the
//! rest.
//!
//! But an operator who removes a running server expects its data to move, and has not agreed to an
//! empty stream. The catalog does not know which replicas are complete, so the controller probes
//! them, and acts only when a survivor has responded. A stream without a survivor waits until the
//! server returns, or until the operator removes the server again.

use super::Controller;
use super::commands::give_up;
use crate::catalog::{Assignment, Loss, Replica, Server, StartPermit};
use crate::group::{NodeId, ReplicaId};
use crate::protocol::Position;

impl Controller<'_> {
    /// Has all assignments reviewed if a server has departed, or a departed server is back.
    pub(super) fn track_departures(&mut self) {
        let leaving = self.catalog().leaving_servers().map(|server| server.id);
        let departed: Vec<_> = leaving.filter(|node| self.has_departed(*node)).collect();
        self.state.needs_scan |= departed != self.state.departed;
        self.state.departed = departed;
    }

    /// Whether a departed server has a replica that the group has not given up.
    pub(super) fn awaits_departed(&self, assignment: &Assignment) -> bool {
        let mut replicas = assignment.replicas.iter();
        replicas.any(|replica| replica.may_have_data() && self.has_departed(replica.member.node))
    }

    /// Gives up the replicas on departed servers, if the `position` that replica `id` has reported
    /// shows that it is a survivor. Returns whether the assignment has changed.
    pub(super) fn give_up_departed(
        &mut self,
        current: &Assignment,
        id: ReplicaId,
        position: Option<&Position>,
    ) -> bool {
        let remains = |replica: &&Replica| !self.has_departed(replica.member.node);
        // The destination of a move may lack any number of writes until the move has ended. So in
        // a joint configuration only the outgoing voters count, which are the last half.
        let voters = position.and_then(|position| position.voters.halves().last());
        let is_survivor = voters.is_some_and(|voters| voters.contains(&id))
            && current.replica(id).filter(remains).is_some_and(|replica| replica.loss.is_none());
        // A removal is no consent to the loss of another disk, which may have come later, and may
        // be a volume that is just not mounted.
        let mut losses = current.replicas.iter().filter(remains).filter_map(|replica| replica.loss);
        let has_consent =
            !current.spec.durable || current.may_force || losses.all(|loss| loss == Loss::Removed);
        // While another replica is offline, the recovery would wait for that replica anyway. The
        // departed server may return first, but a copy in memory that was given up stays lost.
        let awaits_others = current.replicas.iter().filter(remains).any(|replica| {
            replica.may_have_data()
                && replica.permit != StartPermit::Deferred
                && !self.peers.is_online(replica.member.node)
        });
        if !is_survivor || !has_consent || awaits_others || !self.awaits_departed(current) {
            return false;
        }
        let departed =
            current.replicas.iter().filter(|replica| replica.may_have_data() && !remains(replica));
        for server in departed.filter_map(|replica| self.catalog().server(replica.member.node)) {
            tracing::warn!(
                "JetStream stream {current} gives up its replica on server '{}', which was \
                 removed and is offline",
                server.profile.name
            );
        }
        let mut assignment = current.clone();
        give_up(&mut assignment, |node| self.has_departed(node));
        assignment.may_force = true;
        self.review(assignment);
        true
    }

    fn has_departed(&self, node: NodeId) -> bool {
        self.catalog().server(node).is_some_and(Server::is_leaving)
            && self.peers.is_absent(node, self.now)
    }
}
