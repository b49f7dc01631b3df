//! Tells a server's own problems from the problems of its streams.
//!
//! Kubernetes sends no client to a pod that has not passed its startup probe. Suppose that A, B and
//! C crash, and C stays away. A stream may then wait for C. If A and B failed their probes for
//! that, core messages would stop too, and nobody could send the command that removes C.
//!
//! So a server fails for a replica only while that replica has something to catch up on, or has
//! lost its data. A rolling restart relies on that before it stops the next server. What depends on
//! another server is a [`Wait`](super::Wait), and counts against the group alone.
//!
//! A server also fails while it has the last copy of a replicated group in memory, because its own
//! restart would empty that group. A server that is starting has no such copy.

use super::{Node, Unhealthy, WaitCause};
use crate::catalog::{Assignment, Loss, Replica, Stage};
use crate::group::{GroupId, Role, Status};
use crate::peers::ABSENT_AFTER;

impl Node {
    /// The condition of this server's replica of a group, whatever the other servers do.
    ///
    /// # Errors
    /// If the replica is starting or catching up, has lost its data, or is the last copy in memory.
    pub fn replica_health(&self, group: GroupId) -> Result<(), Unhealthy> {
        let (assignment, status) = self.replicas.running(&self.shard, group)?;
        if self.is_last_copy_in_memory(assignment, &status) {
            return Err(Unhealthy::LastCopy);
        }
        let id = status.identity.replica;
        // A new replica is ready only once it counts toward the quorum.
        let votes = status.voters.incoming.contains(&id) && status.voters.outgoing.is_empty();
        // A server can run for a while before its routes connect, as with slow DNS. Silence in that
        // time says nothing about the other servers, so it counts only once this server has joined.
        let has_listened =
            self.replicas.synced_at().is_some_and(|at| self.shard.now.since(at) >= ABSENT_AFTER);
        let is_ready = match (assignment.replica(id).map(|replica| replica.stage), status.leader) {
            (Some(Stage::Leaving), _) => true,
            (_, None) if status.role == Role::Joining => {
                if self.must_stop_rollout(assignment) {
                    return Err(Unhealthy::Lost);
                }
                has_listened && self.wait(group).is_some()
            }
            (_, None) => status.keeps_up || (has_listened && status.has_lost_quorum),
            (Some(Stage::Joining), Some(_)) => status.keeps_up && votes,
            (Some(Stage::Member) | None, Some(_)) => status.keeps_up,
        };
        is_ready.then_some(()).ok_or(Unhealthy::Behind)
    }

    /// The condition of a hosted group, as far as this server knows it.
    ///
    /// # Errors
    /// If the group has no leader, waits for a server or has only one copy, and as for
    /// [`replica_health`](Self::replica_health).
    pub fn group_health(&self, group: GroupId) -> Result<(), Unhealthy> {
        // A group that is only waiting to grow serves, and has several copies.
        if let Some(wait) = self.wait(group).filter(|wait| wait.cause != WaitCause::Joining) {
            return Err(Unhealthy::Waits(wait));
        }
        let (assignment, status) = self.replicas.running(&self.shard, group)?;
        // A group that has just been created is still electing its first leader.
        let is_new = status.commit == 0 && status.keeps_up && !status.has_lost_quorum;
        let stays =
            assignment.target().any(|replica| replica.member.replica == status.identity.replica);
        if status.leader.is_none() && stays && !is_new {
            return Err(Unhealthy::NoLeader);
        }
        self.replica_health(group)
    }

    /// Whether a group should have several copies in memory, and no other server is known to have
    /// one. A group that has never had a message has nothing to lose.
    fn is_last_copy_in_memory(&self, assignment: &Assignment, status: &Status) -> bool {
        let view = &self.shard.view;
        let has_copy = |replica: &Replica| {
            // A new replica may be complete long before the reconfiguration ends.
            let has_caught_up = || {
                let mut members = status.members.iter();
                members
                    .any(|other| other.member == replica.member && (other.voter || other.current))
            };
            replica.member.node != view.node
                && replica.loss.is_none()
                && !view.absent.contains(&replica.member.node)
                && (replica.stage != Stage::Joining || has_caught_up())
        };
        !assignment.spec.durable
            && assignment.spec.replicas > 1
            && status.role != Role::Joining
            && !assignment.replicas.iter().any(has_copy)
            && self.partition(assignment.group).is_some_and(|copy| copy.committed_seq() > 0)
    }

    /// Whether the next restart could cost data, while this server's replica has no complete copy.
    ///
    /// A server that is back without its files may have a wrong volume, and so may the next server.
    /// A group in memory may have its last copy on the next server, even if that server is silent.
    /// But once most of the group's servers have restarted together, they cannot all stay out of
    /// service for a silent server. They do so only for a copy on a server that takes clients.
    fn must_stop_rollout(&self, assignment: &Assignment) -> bool {
        let view = &self.shard.view;
        if assignment.spec.durable {
            // A server that is back with an empty store has a new node id, but its old name.
            return assignment.replicas.iter().any(|replica| {
                matches!(replica.loss, Some(Loss::Wiped | Loss::Damaged))
                    && self.server_name(replica.member.node) == self.server_name(view.node)
            });
        }
        // A new epoch erases the records of losses, so their absence alone proves nothing.
        let is_leaving = |replica: &Replica| replica.stage == Stage::Leaving;
        let is_moving = !assignment.has_losses()
            && (assignment.origin.is_some() || assignment.replicas.iter().any(is_leaving));
        let (empty, copies): (Vec<_>, Vec<_>) = (assignment.replicas.iter())
            .filter(|replica| replica.loss.is_none() && !view.absent.contains(&replica.member.node))
            .partition(|replica| replica.stage == Stage::Joining);
        let has_majority_restarted = 2 * empty.len() > assignment.target().count();
        !(is_moving || (has_majority_restarted && copies.is_empty()))
    }
}
