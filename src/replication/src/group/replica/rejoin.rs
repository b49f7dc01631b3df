//! How a replica follows its group into a new epoch, and keeps its messages.
//!
//! When a group is forced onto a survivor, another replica may have all the messages too, or 9 GB
//! of 10. If it started again from nothing, the survivor would have the only copy for a whole
//! transfer, and one more restart would empty a memory stream.
//!
//! So the replica *rejoins*. It takes a new id, forgets its vote and the membership, and asks for a
//! snapshot like any new member. As in every transfer, it gets only the messages that it lacks.
//!
//! That is correct only if all its data is from the survivor's history. A request for a snapshot
//! names the latest committed position of which the replica has data, and the leader refuses a
//! position that is not in its own history. For example, the replica has chunks from a leader that
//! had committed entry 105, and the survivor's log ended at 100. The new epoch has another entry
//! 105, so the replica is *superseded*: it stops, and an empty replica replaces it.
//!
//! The survivor may fail before the snapshot is complete. A volatile replica therefore has a
//! *fallback*: the log and the state that it had before the snapshot. It can be forced with those.

use super::Replica;
use crate::group::hard_state::HardState;
use crate::group::membership::Membership;
use crate::group::shard::Shard;
use crate::group::{Failure, Identity, LAST_RESORT, ReplicaId};

impl Replica {
    pub(in crate::group) fn rejoin(&mut self, replica: ReplicaId, epoch: u64, shard: &mut Shard) {
        if epoch <= self.hard.identity.epoch || replica.0 == 0 || self.failure.is_some() {
            return;
        }
        self.consensus.step_down();
        self.observe_role(shard);
        self.persist(shard);
        let position = self.committed_position();
        let index = position.map_or(0, |position| position.index);
        // The leader checks only the position, so the position must cover all our data. If we kept
        // a removal from a later entry, we could lack a message that the other replicas have.
        let has_later_chunks =
            self.partition.has_partial_snapshot() && self.hard.snapshot_index_min > index;
        if has_later_chunks || self.partition.removals_index() > index {
            return self.fail(Failure::Superseded, shard);
        }
        let identity = Identity { replica, epoch, ..self.hard.identity };
        self.membership = Membership::default();
        self.hard = HardState {
            commit: self.committed(),
            snapshot_index_min: index,
            snapshot_position: position,
            ..HardState::new(identity, Membership::default())
        };
        self.has_rejoined = true;
        self.enter_epoch(shard);
        assert!(self.needs_snapshot(), "the replica must not vote before a leader has checked it");
    }

    /// Reacts to a leader whose history lacks our position.
    pub(super) fn handle_mismatch(&mut self, shard: &mut Shard) {
        if !self.has_rejoined || self.hard.has_joined {
            return self.fail(Failure::Diverged, shard);
        }
        // The position may be from the chunks of a survivor that has failed since. The state from
        // before those chunks can still be this leader's history, so we ask again with that state.
        let can_revert = self.has_fallback()
            && self.partition.has_partial_snapshot()
            && !self.has_snapshot_removals()
            && self.partition.removals_index() <= self.committed();
        if !can_revert {
            return self.fail(Failure::Superseded, shard);
        }
        self.partition.revert_snapshot();
        self.hard.snapshot_position = None;
        self.hard.snapshot_index_min = self.committed();
        self.incoming = None;
    }

    /// Whether a partial snapshot may have removed messages. Reverting does not bring them back:
    /// keeping them meanwhile could take twice the stream's memory.
    fn has_snapshot_removals(&self) -> bool {
        self.partition.has_partial_snapshot()
            && self.removed_count() != self.removed_before_snapshot
    }

    /// Whether the replica can be forced although it needs a snapshot.
    pub(super) fn has_fallback(&self) -> bool {
        !self.partition.is_durable() && self.last_index() > 0
    }

    /// See [`Groups::fallback`](crate::group::Groups::fallback).
    pub(in crate::group) fn fallback(&self) -> Option<(u64, u64)> {
        self.has_fallback().then(|| match self.hard.has_joined {
            _ if self.has_snapshot_removals() => LAST_RESORT,
            true => (self.consensus.last_term(), self.last_index()),
            false => (0, self.committed()),
        })
    }
}
