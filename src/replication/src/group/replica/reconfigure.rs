//! How a leader moves its group to a target membership. Every change takes the same steps:
//!
//! 1. Add the new replicas as learners.
//! 2. Wait until they have caught up.
//! 3. Enter a joint configuration, in which both the old and the new voters need a majority.
//! 4. If the leader itself is being removed, transfer the leadership.
//! 5. Leave the joint configuration.
//!
//! The next step follows from the committed membership and the target alone. If the leader fails
//! halfway, its successor therefore continues without knowing what happened before.

use super::Replica;
use crate::group::consensus::KIND_MEMBERSHIP;
use crate::group::membership::Membership;
use crate::group::shard::Shard;
use crate::group::{Event, Member, Target};

impl Replica {
    pub(super) fn advance_membership(&mut self, shard: &mut Shard) {
        if self.leadership.has_reached_target
            || self.consensus.has_pending_membership()
            // Until it has applied an entry of its own term, a new leader may not know the latest
            // committed membership.
            || !self.consensus.has_applied_current_term()
            || self.is_transferring_leadership()
            // The leader's log may have lost entries to corruption.
            || self.partition.is_damaged()
            // While lost messages await repair, a change could remove their last intact copy.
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
        // `next` returns `None` if the target is reached. The outer `None` means that there is no
        // target.
        match target.map(|target| self.membership.next(target)) {
            Some(Some(next)) if self.is_ready_for(&next, shard) => {
                self.propose_membership(&next, shard);
            }
            // Some replica has not caught up. A smaller step may be possible without it.
            Some(Some(_)) => {
                let partial = target.and_then(|target| self.partial_promotion(target, shard));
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

    /// The target, unless the group has already acted on a newer target. That can happen on a new
    /// leader whose host is behind.
    pub(super) fn current_target(&self) -> Option<&Target> {
        self.target.as_ref().filter(|target| target.version >= self.membership.version)
    }

    /// The step that promotes the learners that have caught up, without the other learners. Each
    /// replaces one *defunct* voter, if there is any: a voter that the target removes, and whose
    /// server is unreachable or has a new replica. All other voters stay, so a write never needs
    /// fewer acknowledgements than before.
    ///
    /// For example, a memory stream has five replicas, and E dies while it catches up. D then
    /// restarts. If D's new replica had to wait for E, it would never vote, and one more restart
    /// would cost the quorum.
    ///
    /// Without a defunct voter, the step is taken only if another learner is unavailable. A group
    /// that grows from 1 to 3 replicas would otherwise have two voters for a while, and need both.
    ///
    /// The sole voter of a volatile group does not wait, though. It acknowledges writes that no
    /// learner has yet, and the next restart of a rollout would lose them.
    fn partial_promotion(&self, target: &Target, shard: &Shard) -> Option<Membership> {
        let (promoted, waiting): (Vec<Member>, Vec<Member>) = (target.voters.iter())
            .filter(|member| !self.membership.is_voter(member.replica.0))
            .partition(|learner| self.is_current(learner, shard));
        let shares_server =
            |voter: &Member, members: &[Member]| members.iter().any(|new| new.node == voter.node);
        let (mut defunct, mut voters): (Vec<Member>, Vec<Member>) =
            self.membership.voters().partition(|voter| {
                !target.voters.contains(voter)
                    && (shares_server(voter, &target.voters) || self.peer(voter, shard).is_down)
            });
        let is_exposed = !self.partition.is_durable() && self.is_sole_voter();
        if defunct.is_empty()
            && !is_exposed
            && !waiting.iter().any(|learner| self.is_unavailable(learner, shard))
        {
            return None;
        }
        // A learner replaces its own predecessor first, so that no server has two votes.
        defunct.sort_by_key(|voter| !shares_server(voter, &promoted));
        voters.extend(defunct.into_iter().skip(promoted.len()));
        voters.extend(promoted);
        let learners = [waiting, target.learners.clone()].concat();
        self.membership.next(&Target { version: target.version, voters, learners })
    }

    pub(in crate::group) fn has_reached_target(&self) -> bool {
        self.is_leader() && self.leadership.has_reached_target
    }

    /// Whether the group would stay available under `next`. Entering a joint configuration requires
    /// that the new voters have caught up, and so has a quorum. Other steps need not wait.
    fn is_ready_for(&self, next: &Membership, shard: &Shard) -> bool {
        let is_current =
            |voter: &Member| voter.replica.0 == self.id() || self.is_current(voter, shard);
        let mut promoted = next.voters().filter(|voter| !self.membership.is_voter(voter.replica.0));
        next.is_valid()
            && (!next.is_joint() || (promoted.all(is_current) && next.has_quorum(is_current)))
    }

    /// Whether a quorum has persisted the fact that the current membership is committed. Until
    /// then, replicas could fall back to the previous membership in a restart, and need the votes
    /// of the removed replicas. Those must therefore not be deleted yet.
    fn is_membership_commit_durable(&self) -> bool {
        let index = self.membership.index;
        self.membership.has_quorum(|member| {
            if member.replica.0 == self.id() {
                return self.is_persisted(self.hard_state_mark);
            }
            self.progress(member).is_some_and(|progress| progress.committed >= index)
        })
    }

    fn propose_membership(&mut self, next: &Membership, shard: &mut Shard) {
        // Until our repaired messages are durable, a member that `next` removes may have their only
        // copy on disk. Other steps go on, so that a stream can still move off a full disk.
        let keeps_all = self.others().all(|member| next.members().any(|kept| kept == member));
        if !keeps_all && !self.partition.is_repair_durable() {
            return;
        }
        if self.partition.has_changes() {
            self.propose(shard);
        }
        // While a group has one member, an entry may point to messages in that member's own files
        // instead of containing them. From now on, entries must contain their messages, so that
        // other replicas can use them. A new replica gets the earlier data from a snapshot.
        self.partition.set_replicated(true);
        self.append(KIND_MEMBERSHIP, next.encode(), shard);
    }

    /// If this replica is the only member and all its entries have committed, marks its partition
    /// as unreplicated. Later entries may then refer to local files.
    pub(super) fn relax_if_alone(&self) {
        if self.is_alone() && self.applied == self.last_index() && !self.partition.has_uncommitted()
        {
            self.partition.set_replicated(false);
        }
    }
}
