//! Partitions: the replicated state machines that hold streams.
//!
//! The leader mutates its partition directly, so that the next request sees the result. The
//! partition records the effect of each mutation, and the effects of one turn become one log entry.
//! Until that entry commits, the leader's state is ahead of what would survive a crash. A
//! [`ChangeId`] tells the caller when a mutation has committed and may be revealed.
//!
//! For example, a turn appends messages 41 and 42, which take the change ids 7 and 8. At the end of
//! the turn, `take_changes` returns both as entry 5. When a quorum has stored entry 5, `commit(5)`
//! raises the committed change id to 8, and both PubAcks can be sent. If the leader is deposed
//! first, `rollback` undoes both appends.
//!
//! Followers and recovery apply only committed entries, and checkpoints and snapshots hold only
//! committed state.

mod changes;
mod checkpoint;
mod chunks;
mod codec;
mod direct;
mod durable;
mod effect;
mod history;
mod log;
mod messages;
mod offload;
mod pin;
mod read;
mod receive_snapshot;
mod replicate;
mod send_snapshot;
mod signals;
mod state;
mod table;
#[cfg(test)]
mod tests;
mod transfer;
mod volatile;
mod write;

use std::cell::{Ref, RefCell, RefMut};
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;

pub(crate) use self::checkpoint::{annotation_data, segments_state};
pub(crate) use self::direct::{reference_of, resolve_entry};
use self::messages::Messages;
pub use self::offload::Offloaded;
pub use self::pin::Pin;
pub use self::receive_snapshot::{Growth, InstallProgress, SnapshotReceiver};
pub use self::send_snapshot::{SendProgress, SnapshotSender};
use self::signals::Items;
pub(crate) use self::signals::{Signals, take_all};
use self::state::PartitionData;
use crate::types::PartitionId;

/// A handle to a partition. A callback that is passed to one of its methods must not use the
/// partition, which is still borrowed.
#[derive(Clone)]
pub struct Partition(Rc<RefCell<PartitionData>>);

impl Partition {
    /// An empty, unreplicated partition in memory. Pass it to
    /// [`Store::attach`](crate::Store::attach) so that
    /// [`Store::take_dirty`](crate::Store::take_dirty) reports its changes.
    pub fn volatile(id: PartitionId) -> Self {
        Self(Rc::new(RefCell::new(PartitionData::new(id, Messages::Volatile(Box::default())))))
    }

    /// The identity of this replica.
    pub fn id(&self) -> PartitionId {
        self.state().id
    }

    /// Whether the partition is stored on disk.
    pub fn is_durable(&self) -> bool {
        self.state().messages.is_durable()
    }

    /// Drops a collection over the next turns of the partition's shard, 1,024 items in each, even if
    /// the partition is gone by then. Dropping a million items at once would stall the shard.
    ///
    /// Each item must be cheap to drop, so flatten nested collections. No item may own a partition.
    pub fn discard(&self, items: impl IntoIterator<IntoIter: 'static>) {
        self.state().signals.discard(Items(items.into_iter()));
    }

    /// Connects the partition to a shard, which from now on learns of its changes and frees its
    /// discarded memory.
    pub(crate) fn attach(&self, signals: &Signals) {
        let state = &mut *self.state_mut();
        if !state.changes.is_empty() {
            signals.mark_dirty(state.id);
        }
        state.signals = signals.clone();
    }

    #[inline]
    fn state(&self) -> Ref<'_, PartitionData> {
        self.0.borrow()
    }

    #[inline]
    fn state_mut(&self) -> RefMut<'_, PartitionData> {
        self.0.borrow_mut()
    }
}

impl fmt::Debug for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Partition").field(&self.0.try_borrow().map(|state| state.id.0)).finish()
    }
}

/// A position in a partition's history of mutations; see [`Partition::change_id`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeId(pub u64);

/// How a durable partition stores its messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Compress new batches.
    pub compress: bool,
    /// About how many bytes the partition will hold at most. The size of its segments is derived
    /// from this.
    pub retained_bytes_hint: Option<u64>,
    /// Messages are mostly read one at a time and in no order, and replaced by subject. New batches
    /// are small, and the subject index keeps [message sizes](crate::Footprint), so that a message
    /// can be removed without reading it.
    pub has_random_reads: bool,
    /// The stream has `persist_mode: async`, so nothing waits for a commit. If it is not
    /// replicated, its log entries are delayed by up to 10 ms, so that several share one write.
    pub is_async: bool,
}

impl Settings {
    const COMPRESS: u8 = 1;
    const RANDOM_READS: u8 = 2;
    const ASYNC: u8 = 4;

    /// The boolean settings, as log entries and checkpoints store them.
    pub(crate) fn flags(self) -> u8 {
        (u8::from(self.compress) * Self::COMPRESS)
            | (u8::from(self.has_random_reads) * Self::RANDOM_READS)
            | (u8::from(self.is_async) * Self::ASYNC)
    }

    pub(crate) const fn from_stored(flags: u8, retained_bytes_hint: Option<u64>) -> Self {
        Self {
            compress: flags & Self::COMPRESS != 0,
            retained_bytes_hint,
            has_random_reads: flags & Self::RANDOM_READS != 0,
            is_async: flags & Self::ASYNC != 0,
        }
    }
}

/// What replication stores with checkpoints and snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Annotation {
    /// The index from which the annotation is in force, until the next annotation.
    pub index: u64,
    /// The term of the entries from `index` on.
    pub term: u64,
    /// The group's membership, which this crate does not interpret.
    pub data: Bytes,
}

/// The progress of [`Partition::apply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The entry is applied and committed.
    Done,
    /// The budget is spent. Call again with the same entry.
    More,
    /// The entry must wait, for example for a disk read. Call again with the same entry when the
    /// partition is ready.
    Pending,
}

/// An entry, a request or a chunk is malformed or contradicts the partition's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid replication data: {0}")]
pub struct InvalidEntry(pub &'static str);
