//! Tells a server's own problems from the problems of its streams.
//!
//! Kubernetes sends no client to a pod that has not passed its startup probe. Suppose that A, B and
//! C crash, and C stays away. A stream may then wait for C. If A and B failed their probes for
//! that, core messages would stop too, and nobody could send the command that removes C.
//!
//! So a server fails for a replica only while that replica has something to catch up on, or has
//! lost its data. A rolling restart relies on that before it stops the next server. What depends on
//! another server is a [`Wait`](super::Wait), and counts against the group alone.

use super::{Node, Unhealthy, WaitCause};
use crate::catalog::{Assignment, Loss, Replica, Stage};
use crate::group::{GroupId, Role};

impl Node {
    /// The condition of this server's replica of a group, whatever the other servers do.
    ///
    /// # Errors
    /// If the replica is starting or catching up, or has lost its data.
    pub fn replica_health(&self, group: GroupId) -> Result<(), Unhealthy> {
        let (assignment, status) = self.replicas.running(&self.shard, group)?;
        let id = status.identity.replica;
        // A new replica is ready only once it counts toward the quorum.
        let votes = status.voters.incoming.contains(&id) && status.voters.outgoing.is_empty();
        let is_ready = match (assignment.replica(id).map(|replica| replica.stage), status.leader) {
            (Some(Stage::Leaving), _) => true,
            (_, None) if status.role == Role::Joining => {
                if self.must_stop_rollout(assignment) {
                    return Err(Unhealthy::Lost);
                }
                self.wait(group).is_some()
            }
            // After a restart, the replica first needs time to find its leader.
            (_, None) => status.keeps_up || status.has_lost_quorum,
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

    /// Whether this server has lost its copy of a group, and the next restart could cost more data.
    ///
    /// A server that is back without its files may have a wrong volume, and so may the next server.
    /// A copy in memory is lost in every restart, so that loss matters only while another server
    /// still has a copy. That server has not restarted, and so still takes clients.
    fn must_stop_rollout(&self, assignment: &Assignment) -> bool {
        let view = &self.shard.view;
        // A server that is back with an empty store has a new node id, but its old name.
        let is_own_loss = |replica: &Replica| {
            matches!(replica.loss, Some(Loss::Wiped | Loss::Damaged))
                && self.server_name(replica.member.node) == self.server_name(view.node)
        };
        let is_present_copy = |replica: &Replica| {
            replica.loss.is_none()
                && replica.stage != Stage::Joining
                && !view.absent.contains(&replica.member.node)
        };
        assignment.replicas.iter().any(is_own_loss)
            && (assignment.spec.durable || assignment.replicas.iter().any(is_present_copy))
    }
}
