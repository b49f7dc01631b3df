//! Checks whether a follower or a voter has a different history than this replica.
//!
//! That can happen after a disk was restored from a backup, and Raft does not notice it. Replicas
//! therefore exchange positions.
//!
//! A follower checks its leader's positions itself, in [`Consensus`](crate::group::consensus), but
//! it can do so only for an entry that both logs have. The checks here cover the other cases. For
//! example, a follower that has committed index 500 asks for a snapshot, and the leader's log
//! starts at 900. The leader no longer has the hash of entry 500. It does still know which leader
//! appended that entry, from the `Lineage` in its partition, and compares that.
//!
//! The partition's `Lineage` lists the latest leaders whose entries it has applied, each with a
//! random id that is also part of the hashes.

use super::Replica;
use crate::group::Member;
use crate::group::consensus::{Kind, Message, RaftRole};
use crate::group::history::{Lineage, Position};
use crate::group::shard::Shard;
use crate::group::wire::Body;

impl Replica {
    /// The latest committed position of which this replica holds data. It may be from a partly
    /// installed snapshot.
    pub(super) fn committed_position(&self) -> Option<Position> {
        self.position_up_to(self.committed())
    }

    /// Like [`committed_position`](Self::committed_position), for the log up to `index`.
    pub(super) fn position_up_to(&self, index: u64) -> Option<Position> {
        let positions = [self.consensus.position(index), self.hard.snapshot_position];
        positions.into_iter().flatten().max_by_key(|position| position.index)
    }

    /// Whether `position` is certainly not part of this replica's log.
    pub(super) fn lacks(&self, position: Position) -> bool {
        if let Some(own) = self.consensus.position(position.index) {
            return own != position;
        }
        // We have no hash for this index. Either the index is beyond the end of our log, or the
        // entry has been dropped from the log's start. The lineage can answer only for a committed
        // entry.
        if position.index > self.partition.committed() {
            return position.index > self.last_index();
        }
        Lineage::of_annotation(&self.partition.annotation().data).contradicts(position)
    }

    /// Whether `position` is too old to tell if it is part of this replica's history: its entry has
    /// left the log, and its leader has left the lineage.
    pub(super) fn has_forgotten(&self, position: Position) -> bool {
        let lineage = || Lineage::of_annotation(&self.partition.annotation().data);
        self.consensus.position(position.index).is_none() && lineage().has_forgotten(position.index)
    }

    /// Whether a vote or an acknowledgement comes from a replica with another history, and must not
    /// be counted. A leader also tells the sender that it has diverged.
    pub(super) fn is_foreign(
        &mut self,
        from: &Member,
        message: &Message,
        shard: &mut Shard,
    ) -> bool {
        // Only the responses that this role counts towards a quorum need the check.
        let is_awaited = match self.consensus.role() {
            RaftRole::Leader => {
                message.kind == Kind::AppendResponse && message.term == self.consensus.term()
            }
            RaftRole::PreCandidate => message.kind == Kind::PreVoteResponse,
            RaftRole::Candidate => message.kind == Kind::VoteResponse,
            RaftRole::Follower => false,
        };
        if !is_awaited || !message.position.is_some_and(|position| self.lacks(position)) {
            return false;
        }
        if self.is_leader() {
            self.send(from, Body::Diverged, shard);
        } else if self.election.note_foreign_vote() {
            // If we won with this vote, we would overwrite entries that the voter knows to be
            // committed.
            tracing::warn!(
                "Raft group {:016x} cannot be led from here: another replica has committed \
                 entries that this one lacks. If no leader appears, start the absent servers",
                self.group().0
            );
        }
        true
    }
}
