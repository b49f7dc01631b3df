//! Lets the voters of a group acknowledge entries before their fsync, if the store has a
//! [sync interval](ringmesh_storage::Options::sync_interval).
//!
//! Raft assumes that a replica keeps what it has acknowledged. Suppose that A and B acknowledge
//! entry 12, and C lags. B loses power and forgets the entry, and A is cut off. If B and C could
//! elect a leader, entry 12 would be overwritten, although only one server has failed.
//!
//! So **a replica that may have forgotten counts in an election only if every voter takes part**,
//! except the voters that an operator has given up:
//!
//! 1. A replica *defers* its syncs only while its hard state says so. It syncs that flag before it
//!    acknowledges an unsynced entry, and clearing the flag syncs all earlier entries. Terms,
//!    votes, memberships and the first entry of a term are always synced.
//! 2. A replica that starts with the flag set is *unsure*. Any unclean exit counts, because a
//!    failed fsync or a detached volume loses pages without a reboot. The replica is sure again
//!    when it has an entry of a later term, or the whole log that its term's leader had after the
//!    restart.
//! 3. A candidate needs the votes of a majority of sure voters, or of all voters that an operator
//!    has not given up. Until then it holds back the votes that it has received, which to the
//!    library is only a delay. The library still needs a majority of all voters.
//! 4. A replica defers only while its group has a leader, is not changing, and has all its voters
//!    within reach. After one failure, the others therefore stay sure through a second.
//!
//! A follower's return causes no election, which would cost the publishes in flight. Suppose that B
//! has acknowledged entry 12, and restarts with 9. It tells the leader that it is unsure. The
//! leader forgets B's acknowledgements, and responds that its log ends at 15. B is sure once it has
//! entry 15.
//!
//! # Safety argument
//!
//! A sure replica has every entry that it has acknowledged, unless a later leader has replaced it.
//! Terms are synced, so a replica that crashes in term 5 has acknowledged nothing in a later term.
//! If it now has an entry of term 6, it has the log of a leader that had all earlier commits. And
//! the leader of term 5 has had all that the replica has acknowledged in term 5, ever since the
//! crash: its log only grows, and if it crashes itself, it never leads that term again. A majority
//! of sure voters thus shares a member with the quorum of each commit, and that member has the
//! entry, as in Raft. That also holds if a leader counts an acknowledgement after its sender has
//! forgotten the entry.
//!
//! A candidate that all voters accept has the latest log that exists. That log has each commit
//! which any replica still has, because a later term's leader had the commit too. So a commit is
//! lost only if all replicas that had it, a majority, have lost power before their syncs. A WAL
//! loses only its end, so the group then continues from a prefix of its history.
//!
//! No replica knows of a commit beyond that prefix. A voter saves its commit index behind the
//! entries. Learners and the receivers of transfers may have data that is in no log of theirs, so a
//! group with a learner does not defer, and neither does the sender of a transfer.
//!
//! # A voter that an operator has given up
//!
//! Suppose that B is unsure, and that the operator has given up C. A and B then elect the later of
//! their logs, which has each commit that either of them still has. So a commit is lost only if it
//! is on C alone, and those are the messages that the operator has given up.
//!
//! C may only be cut off, and may still lead its term. But it can neither commit nor be elected
//! without a majority, which includes a voter of the new leader. That voter has synced the new
//! term, so the two sides never both acknowledge writes. C may know of commits that the new leader
//! lacks. It never counts again, though: the controller has recorded it as abandoned before the
//! election, so its server stops it, and keeps its data.

use std::collections::BTreeMap;

use ringmesh_storage::{Entry, LogMark};

use super::Replica;
use crate::group::consensus::{Durability, Flow, KIND_CHANGES, Kind, Message, RaftRole};
use crate::group::shard::Shard;
use crate::group::wire::Body;
use crate::group::{DiskHealth, Event, Failure, Member, ReplicaId, SyncReason};

/// The volatile state of deferred syncs. The flag and the unsure term are in the hard state.
#[derive(Default)]
pub(super) struct Deferral {
    /// The log mark of the write that last cleared the flag.
    cleared_at: LogMark,
    /// The votes of the present campaign that the library has not seen yet, by voter.
    votes: BTreeMap<u64, Message>,
    /// The term and the index of the entry with which an unsure replica becomes sure, once its
    /// leader has named that entry.
    log_end: Option<(u64, u64)>,
    /// The voters that an election does not wait for.
    pub(super) given_up: Vec<ReplicaId>,
}

impl Deferral {
    pub(super) fn forget_votes(&mut self) {
        self.votes.clear();
    }

    /// The first response is enough. A busy leader's later responses would move the goal.
    pub(super) fn on_log_end(&mut self, term: u64, index: u64) {
        self.log_end.get_or_insert((term, index));
    }
}

impl Replica {
    /// Responds to a heartbeat with [`Body::Unsure`], if the leader may count forgotten entries.
    ///
    /// The replica repeats that until it is sure. A message may be lost, and an acknowledgement
    /// from before the crash may reach the leader late.
    pub(super) fn report_if_unsure(&self, shard: &mut Shard) {
        if self.consensus.is_in_unsure_term()
            && let Some(leader) = self.leader()
        {
            self.send(&leader, Body::Unsure { commit: self.committed() }, shard);
        }
    }

    /// Handles [`Body::Unsure`] from the process `boot_id` of a follower.
    pub(super) fn handle_unsure_follower(
        &mut self,
        from: &Member,
        boot_id: u64,
        commit: u64,
        shard: &mut Shard,
    ) {
        // The group may have removed the sender.
        if self.progress(from).is_none() {
            return;
        }
        self.wake();
        // Entry 1 begins a term, so it was synced. A follower with no acknowledgement at all would
        // count as one that has never run, and that may therefore start on an empty disk.
        self.consensus.forget_acknowledgements(from.replica.0, commit.max(1));
        self.send(from, Body::LogEnd { boot_id, index: self.last_index() }, shard);
    }

    /// Makes the replica sure once the log that its leader has named is durable here.
    pub(super) fn update_sureness(&mut self) {
        let Some(log_end) = self.deferral.log_end else { return };
        let persisted = (self.consensus.persisted_term(), self.consensus.persisted());
        // An installed snapshot is in the log before it is durable.
        if persisted < log_end || self.needs_snapshot() {
            return;
        }
        self.deferral.log_end = None;
        if self.consensus.is_unsure() {
            self.consensus.become_sure();
            self.hard.syncs.sure_from_term = 0;
            self.save();
        }
    }

    /// Sets or clears the flag, to match the state of the group.
    pub(in crate::group) fn update_deferral(&mut self, shard: &Shard) {
        let defers = self.partition.has_sync_interval()
            && !self.is_alone()
            && self.reason_to_sync(shard).is_none();
        if defers == self.hard.syncs.is_deferring || self.failure.is_some() {
            return;
        }
        self.hard.syncs.is_deferring = defers;
        self.hard.commit = self.hard.commit.max(self.applied);
        self.save();
        if !defers {
            self.deferral.cleared_at = self.hard_state_mark;
        }
    }

    /// Why the replica syncs before it acknowledges, if its store has a sync interval.
    pub(super) fn reason_to_sync(&self, shard: &Shard) -> Option<SyncReason> {
        if !self.partition.has_sync_interval() {
            None
        } else if self.is_watched {
            Some(SyncReason::Metadata)
        } else if shard.is_shutting_down {
            Some(SyncReason::ShuttingDown)
        } else if self.leader().is_none() {
            Some(SyncReason::NoLeader)
        } else if self.consensus.is_unsure() {
            Some(SyncReason::Unsure)
        } else if self.needs_snapshot() || !self.outgoing.is_empty() {
            Some(SyncReason::Transfer)
        } else if self.membership_index_max > self.hard.commit.min(self.applied)
            || self.membership.is_joint()
        {
            Some(SyncReason::Changing)
        } else {
            self.membership.members().find_map(|member| self.unsteadiness_of(member, shard))
        }
    }

    /// Why `member`, which may be this replica, keeps the group from deferring its syncs.
    fn unsteadiness_of(&self, member: &Member, shard: &Shard) -> Option<SyncReason> {
        let peer = self.peer(member, shard);
        let stays = self.target.as_ref().is_none_or(|target| target.voters.contains(member));
        let progress = if self.is_leader() { self.progress(member) } else { None };
        if peer.is_down {
            Some(SyncReason::Unreachable(member.node))
        } else if peer.health >= DiskHealth::Full {
            Some(SyncReason::Unwritable(member.node))
        } else if !stays || !self.membership.is_voter(member.replica.0) {
            Some(SyncReason::Changing)
        } else if progress.is_some_and(|progress| progress.flow == Flow::Snapshot) {
            Some(SyncReason::Transfer)
        } else {
            None
        }
    }

    /// Whether the replica has an fsync behind all that it has applied, and so may pass it on in a
    /// transfer.
    pub(super) fn has_synced_log(&self) -> bool {
        !self.hard.syncs.is_deferring && self.is_persisted(self.deferral.cleared_at)
    }

    /// What must have happened to these entries before the replica acknowledges them.
    ///
    /// The only member of a group needs no flag, since no other replica can have an entry that it
    /// forgets. That ends when a membership change is proposed, and that entry's fsync covers all
    /// earlier entries. The first entry of a term is the only entry without data.
    pub(super) fn durability_of(&self, entries: &[Entry]) -> Durability {
        let is_ordinary = !self.is_watched
            && self.membership_index_max <= self.applied
            && entries.iter().all(|entry| entry.kind == KIND_CHANGES && !entry.data.is_empty());
        let stays_alone =
            self.is_alone() && self.target.as_ref().is_none_or(|target| target.voters.len() == 1);
        if is_ordinary && stays_alone {
            Durability::Unreplicated
        } else if is_ordinary && self.hard.syncs.is_deferring {
            Durability::Written
        } else {
            Durability::Synced
        }
    }

    /// Whether `message` is a vote or a pre-vote for this replica's present campaign.
    pub(super) fn is_vote_for_us(&self, message: &Message) -> bool {
        let term = self.consensus.term();
        !message.reject
            && match self.consensus.role() {
                RaftRole::PreCandidate => {
                    message.kind == Kind::PreVoteResponse && message.term > term
                }
                RaftRole::Candidate => message.kind == Kind::VoteResponse && message.term == term,
                RaftRole::Follower | RaftRole::Leader => false,
            }
    }

    /// Holds a vote back until the campaign has a majority of sure voters, or all voters that are
    /// not given up.
    pub(super) fn handle_vote(&mut self, vote: Message, shard: &mut Shard) -> Result<(), Failure> {
        let kind = vote.kind;
        // A sender that is no voter would take memory, and never count.
        if self.membership.is_voter(vote.from) {
            self.deferral.votes.insert(vote.from, vote);
        }
        // `None` for a voter whose vote we lack.
        let is_unsure = |voter: &Member| match voter.replica.0 {
            id if id == self.id() => Some(self.consensus.is_unsure()),
            id => self.deferral.votes.get(&id).map(|vote| vote.is_unsure),
        };
        let has_sure_quorum = self.membership.has_quorum(|voter| is_unsure(voter) == Some(false));
        let is_awaited = |voter: &Member| {
            is_unsure(voter).is_none() && !self.deferral.given_up.contains(&voter.replica)
        };
        if !has_sure_quorum && self.membership.voters().any(is_awaited) {
            return Ok(());
        }
        if kind == Kind::VoteResponse
            && self.membership.has_quorum(|voter| is_unsure(voter) == Some(true))
        {
            shard.events.push_back(Event::MayHaveForgotten(self.group()));
        }
        let votes = std::mem::take(&mut self.deferral.votes);
        votes.into_values().try_for_each(|vote| self.consensus.step(vote))
    }
}
