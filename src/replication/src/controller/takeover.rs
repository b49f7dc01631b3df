//! Continues a volatile group without its offline replicas, if that provably loses no commit.
//!
//! For example, a memory stream is on A, B and C. C has restarted and is catching up when A fails.
//! B alone is no quorum. A may be merely cut off, and have acknowledged writes, so `recovery` would
//! wait for it. But since C's restart nothing could commit without B, so B can *take over*.
//!
//! The controller asks the leaderless replicas for their `Evidence`. If that is sufficient, it asks
//! them to *pause*, which means that they take no more entries, and to give their evidence again.
//! The survivor S is the paused replica with the latest log. A voter is *accounted for* if
//!
//! 1. it is paused; or
//! 2. it has announced the end of its log as its server shut down, and S has that entry; or
//! 3. it was wiped, and S has applied the entry that added its replacement.
//!
//! The evidence is sufficient if the other voters are no quorum, neither in the membership that S
//! has applied nor in a later membership in its log.
//!
//! # Proof
//!
//! Suppose that the old epoch commits, at any time, an entry that S lacks. Take the first such
//! commit. Its leader has applied only entries that S has, and is at most one membership behind S.
//! Each membership's old voters are also needed in the membership before it, and those are the
//! voters that we count. So a voter that is accounted for has acknowledged the entry. In case 1, it
//! had the entry when it paused, and then the latest log has it too, as in an election. In case 2,
//! S has that voter's whole log. In case 3, the entry is older than the replacement, and so comes
//! before an entry that S has applied. Each case contradicts the assumption.
//!
//! # The end of a pause
//!
//! A pause and its evidence hold for one revision of the assignment. A replica that stays paused
//! reports that, and the controller raises the revision. The catalog thus orders the two outcomes:
//! no replica resumes while a takeover can still rely on its pause.

use std::collections::BTreeMap;

use super::Controller;
use crate::catalog::{Assignment, Loss, Replica, ServerState, shard_of};
use crate::epoch::Cause;
use crate::group::{Address, Evidence, Member, ReplicaId};
use crate::protocol::Inquiry;

impl Controller<'_> {
    /// Asks for evidence, if the group could need a takeover.
    pub(super) fn begin_takeover(&mut self, assignment: &Assignment) {
        let is_online = |replica: &&Replica| self.peers.is_online(replica.member.node);
        let intact = assignment.replicas.iter().filter(|replica| replica.loss.is_none());
        let (online, offline): (Vec<_>, Vec<_>) = intact.partition(is_online);
        // Without a majority of its servers, the group would acknowledge writes on too few copies
        // for as long as the outage lasts.
        let has_majority =
            2 * assignment.target().filter(is_online).count() > assignment.target().count();
        if !assignment.spec.durable && has_majority && !offline.is_empty() {
            for replica in online {
                self.inquire(assignment, replica.member, Inquiry::Evidence);
            }
        }
    }

    fn inquire(&mut self, assignment: &Assignment, member: Member, inquiry: Inquiry) {
        // The record of a removed server may have been pruned.
        let Some(server) = self.catalog().server(member.node) else { return };
        let to = Address { node: member.node, shard: shard_of(member.partition, server.shards) };
        let inquiries = self.state.inquiries.entry(to).or_default();
        inquiries.push((assignment.group, assignment.revision, inquiry));
    }

    /// Handles evidence that replica `id` has given under the assignment's current revision.
    pub(super) fn on_evidence(&mut self, mut assignment: Assignment, id: ReplicaId, new: Evidence) {
        // The recovery may have ended since the inquiry.
        let Some(known) = self.state.recoveries.evidence(&assignment) else { return };
        // A durable replica would forget its pause in a restart. Only a faulty peer sends this.
        if assignment.spec.durable {
            return;
        }
        let is_paused = new.is_paused;
        known.insert(id, new);
        let mut witnesses = known.clone();
        witnesses.retain(|id, evidence| {
            let is_intact = assignment.replica(*id).is_some_and(|replica| replica.loss.is_none());
            is_intact && (evidence.is_paused || !is_paused)
        });
        let Some(survivor) = self.proven_survivor(&assignment, &witnesses) else { return };
        if is_paused {
            let node = assignment.replica(survivor).expect("it is a witness").member.node;
            tracing::warn!(
                "JetStream stream {assignment} continues without its offline replicas, from server \
                 '{}', which has every acknowledged write. Keep that server running: the stream \
                 serves again once a second replica has caught up",
                self.catalog().server(node).map_or("", |server| &server.profile.name)
            );
            self.force_onto(&mut assignment, survivor, Cause::Takeover);
            self.state.recoveries.cancel(assignment.group);
            self.save(assignment);
        } else {
            for replica in witnesses.keys().filter_map(|id| assignment.replica(*id)) {
                self.inquire(&assignment, replica.member, Inquiry::Pause);
            }
        }
    }

    /// The replica that has every commit once all `witnesses` are paused. `None` if there is no
    /// proof, or if the online voters can elect a leader.
    fn proven_survivor(
        &self,
        assignment: &Assignment,
        witnesses: &BTreeMap<ReplicaId, Evidence>,
    ) -> Option<ReplicaId> {
        let latest = witnesses.values().map(|evidence| evidence.last).max()?;
        let is_online = |id: &ReplicaId| {
            let replica = assignment.replica(*id).filter(|replica| replica.loss.is_none());
            replica.is_some_and(|replica| self.peers.is_online(replica.member.node))
        };
        let is_sufficient = |evidence: &Evidence| {
            let is_unaccounted = |id: &ReplicaId| {
                !witnesses.contains_key(id)
                    && !evidence.retired.contains(id)
                    && !self.is_replaced(assignment, *id, &evidence.members)
            };
            let memberships = || evidence.memberships.iter();
            memberships().all(|voters| !is_majority(voters.old(), is_unaccounted))
                && memberships()
                    .any(|voters| voters.halves().any(|half| !is_majority(half, is_online)))
        };
        let mut candidates = witnesses.iter().filter(|(_, evidence)| evidence.last == latest);
        candidates.find(|(_, evidence)| is_sufficient(evidence)).map(|(id, _)| *id)
    }

    /// Whether replica `id` was wiped before one of `members` was placed. An assignment lists its
    /// replicas in the order of their placement, and a server gets a second replica only when it
    /// has lost the first.
    fn is_replaced(&self, assignment: &Assignment, id: ReplicaId, members: &[ReplicaId]) -> bool {
        let mut later = assignment.replicas.iter().skip_while(|old| old.member.replica != id);
        let Some(old) = later.next().filter(|old| old.loss == Some(Loss::Wiped)) else {
            return false;
        };
        // A server without a volume comes back under another node id.
        let heir = (self.catalog().server(old.member.node))
            .filter(|server| server.state == ServerState::Replaced)
            .and_then(|server| self.catalog().server_named(&server.profile.name));
        let node = heir.map_or(old.member.node, |heir| heir.id);
        later.any(|new| new.member.node == node && members.contains(&new.member.replica))
    }
}

/// Whether a volatile group can lack a quorum although most of its servers are online. That takes a
/// replica that does not vote yet, but no loss: a group may be growing from two voters to three.
pub(super) fn may_need_takeover(assignment: &Assignment) -> bool {
    !assignment.spec.durable && assignment.is_reconfiguring()
}

fn is_majority(voters: &[ReplicaId], counts: impl Fn(&ReplicaId) -> bool) -> bool {
    2 * voters.iter().filter(|id| counts(id)).count() > voters.len()
}
