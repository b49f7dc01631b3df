//! The status of a Raft replica: its role, its log positions and what it knows of the other
//! members. Monitoring reports the status, and the node reads it to decide on recovery.
//!
//! A replica is *current* if it knows a leader, has applied the recently committed entries, and is
//! neither waiting for a snapshot nor repairing lost messages.

use super::Replica;
use crate::group::consensus::RaftRole;
use crate::group::shard::Shard;
use crate::group::{Member, MemberStatus, Role, Status, Voters};

impl Replica {
    pub(in crate::group) fn status(&self, shard: &Shard) -> Status {
        // A new leader has all earlier committed entries applied once it has applied an entry of
        // its own term.
        let has_caught_up = if self.is_leader() {
            self.consensus.has_applied_current_term()
        } else {
            self.leader().is_some() && self.election.is_caught_up(self.applied)
        };
        let is_complete = !self.consensus.is_unsure()
            && !self.needs_snapshot()
            && self.repair.is_none()
            && self.partition.is_consistent();
        let current = is_complete && has_caught_up;
        let members = self.membership.members();
        // A replica that still waits for its snapshot reports neither half of a joint
        // configuration.
        let voters =
            if self.needs_snapshot() { Voters::default() } else { self.membership.halves() };
        Status {
            last_term: self.consensus.last_term(),
            persisted: (self.consensus.persisted_term(), self.consensus.persisted()),
            voters,
            identity: self.hard.identity,
            role: self.role(),
            leader: self.leader(),
            serving: self.is_serving(),
            current,
            keeps_up: is_complete && (has_caught_up || self.election.was_caught_up()),
            has_lost_quorum: self.election.has_lost_quorum(),
            reaches_quorum: self.reaches_quorum(shard),
            unsure: self.consensus.is_unsure(),
            synced: self.has_synced_log(),
            sync_reason: self.reason_to_sync(shard),
            hibernating: !self.needs_ticks(),
            term: self.consensus.term(),
            commit: self.committed(),
            applied: self.applied,
            first_index: self.consensus.first_index(),
            last_index: self.last_index(),
            members: members.map(|member| self.member_status(member, current, shard)).collect(),
        }
    }

    fn role(&self) -> Role {
        match (self.failure, self.consensus.role()) {
            (Some(failure), _) => Role::Failed(failure),
            _ if self.needs_snapshot() => Role::Joining,
            _ if !self.membership.is_voter(self.id()) => Role::Learner,
            (_, RaftRole::Follower) => Role::Follower,
            (_, RaftRole::PreCandidate | RaftRole::Candidate) => Role::Candidate,
            (_, RaftRole::Leader) => Role::Leader,
        }
    }

    /// What this replica knows of `member`, which may be this replica itself. `is_current` is this
    /// replica's own state. Only a leader tracks the logs of other members, so a follower reports
    /// them as not current, with nothing matched.
    fn member_status(&self, member: &Member, is_current: bool, shard: &Shard) -> MemberStatus {
        let (matched, current, last_contact) = if member.replica.0 == self.id() {
            (self.last_index(), is_current, Some(shard.now))
        } else {
            let progress = if self.is_leader() { self.progress(member) } else { None };
            let current = self.is_leader() && self.is_current(member, shard);
            (
                progress.map_or(0, |progress| progress.matched),
                current,
                shard.links.peer(member).last_contact,
            )
        };
        let voter = self.membership.is_voter(member.replica.0);
        let silence = last_contact.map(|at| shard.now.since(at));
        MemberStatus { member: *member, voter, matched, current, silence }
    }
}
