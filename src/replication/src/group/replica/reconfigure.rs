//! The one procedure for all membership changes.
//!
//! Each step follows from the committed membership and the target alone, so any leader resumes it:
//! add learners, wait until they are current, enter a joint configuration, transfer leadership if
//! the leader is on its way out, and leave the joint configuration.

use super::Replica;
use crate::group::consensus::KIND_MEMBERSHIP;
use crate::group::membership::Membership;
use crate::group::shard::Shard;
use crate::group::{Event, Member, Target};

impl Replica {
    pub(super) fn advance_membership(&mut self, shard: &mut Shard) {
        if self.leadership.has_reached_target
            || self.consensus.has_pending_membership()
            || !self.consensus.has_applied_current_term()
            || self.is_transferring_leadership()
            || self.partition.is_damaged()
            || self.awaits_repair()
        {
            return;
        }
        if self.membership.is_joint() {
            // A leader that is being removed waits until `advance_leader_transfer` has found a
            // successor.
            if self.membership.remains_voter(self.id()) {
                self.propose_membership(&self.membership.leave_joint(), shard);
            }
            return;
        }
        let target = self.current_target();
        match target.map(|target| self.membership.next(target)) {
            Some(Some(next)) if self.is_ready_for(&next, shard) => {
                self.propose_membership(&next, shard);
            }
            Some(Some(_)) => {
                let partial = target.and_then(|target| self.partial_growth(target, shard));
                if let Some(next) = partial.filter(|next| self.is_ready_for(next, shard)) {
                    self.propose_membership(&next, shard);
                }
            }
            Some(None) if self.is_membership_commit_durable() => {
                self.leadership.has_reached_target = true;
                shard.events.push_back(Event::TargetReached(self.group()));
            }
            Some(None) | None => {}
        }
    }

    /// The target, unless it is older than the membership, as it may be on a new leader.
    pub(super) fn current_target(&self) -> Option<&Target> {
        self.target.as_ref().filter(|target| target.version >= self.membership.version)
    }

    /// The step that promotes the current learners of a growing group while another one is absent.
    /// Until then, writes would be acknowledged by fewer replicas than are available.
    fn partial_growth(&self, target: &Target, shard: &Shard) -> Option<Membership> {
        let (voters, waiting): (Vec<Member>, Vec<Member>) =
            (target.voters.iter()).partition(|voter| {
                self.membership.is_voter(voter.replica.0) || self.is_current(voter, shard)
            });
        let removes_none = self.membership.voters().all(|voter| voters.contains(voter));
        if !removes_none || !waiting.iter().any(|voter| self.is_absent(voter, shard)) {
            return None;
        }
        let learners = [waiting, target.learners.clone()].concat();
        self.membership.next(&Target { version: target.version, voters, learners })
    }

    pub(in crate::group) fn has_reached_target(&self) -> bool {
        self.is_leader() && self.leadership.has_reached_target
    }

    /// Whether the group stays available under `next`.
    fn is_ready_for(&self, next: &Membership, shard: &Shard) -> bool {
        let is_current =
            |voter: &Member| voter.replica.0 == self.id() || self.is_current(voter, shard);
        let mut promoted = next.voters().filter(|voter| !self.membership.is_voter(voter.replica.0));
        next.is_valid()
            && (!next.is_joint() || (promoted.all(is_current) && next.has_quorum(is_current)))
    }

    /// Whether a quorum has persisted that the membership is committed. Until then an election may
    /// still need the votes of removed replicas, so they must not be deleted.
    fn is_membership_commit_durable(&self) -> bool {
        let index = self.membership.index;
        self.membership.has_quorum(|member| {
            if member.replica.0 == self.id() {
                return self.is_durable(self.hard_state_mark);
            }
            self.progress(member).is_some_and(|progress| progress.committed >= index)
        })
    }

    fn propose_membership(&mut self, next: &Membership, shard: &mut Shard) {
        if self.partition.has_changes() {
            self.propose(shard);
        }
        // Earlier entries may depend on local files. New replicas start from a later snapshot.
        self.partition.set_replicated(true);
        self.append(KIND_MEMBERSHIP, next.encode(), shard);
    }

    /// Lets the only member take shortcuts, once nothing recorded for others is left to commit.
    pub(super) fn relax_if_alone(&self) {
        if self.is_alone() && self.applied == self.last_index() && !self.partition.has_uncommitted()
        {
            self.partition.set_replicated(false);
        }
    }
}
