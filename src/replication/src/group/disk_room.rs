//! Keeps the entries and snapshots that followers accept out of the margin of their disk.
//!
//! A leader stops sending when it learns that a follower's disk is full, but by then it may have
//! tens of megabytes in flight. The store's margin, which a deletion needs, may be only 1 MiB. So a
//! follower drops an append or a chunk that does not fit, and has its store report the disk as
//! full. Whatever is in flight behind it leaves a gap, and is rejected. The leader then knows of
//! the full disk, and sends more only if the group could not commit removals otherwise.

use ringmesh_storage::Store;

use super::DiskHealth;

/// What the followers of a shard may still accept in this turn.
pub(super) struct DiskRoom {
    bytes: u64,
    /// The largest append or chunk that did not fit in this turn.
    dropped_bytes: Option<u64>,
    /// How often the disk has become full.
    fills: u64,
}

/// A leader's appends to one follower, or the chunks of one transfer.
#[derive(Clone, Copy, Default)]
pub(super) struct Pipeline {
    /// The value of [`DiskRoom::fills`] that the sender is known to have taken into account.
    known_fills: u64,
}

impl DiskRoom {
    pub(super) const fn unlimited() -> Self {
        Self { bytes: u64::MAX, dropped_bytes: None, fills: 0 }
    }

    pub(super) const fn on_full(&mut self) {
        self.fills += 1;
    }

    /// A pipeline that begins with a request of ours, which tells the sender the disk's health.
    pub(super) const fn new_pipeline(&self) -> Pipeline {
        Pipeline { known_fills: self.fills }
    }

    /// Whether a follower may accept the next `bytes` of a pipeline.
    ///
    /// The disk may also have been filled by someone else. So the first data after that is always
    /// dropped, even if it is the purge that the leader has sent on purpose. That purge is repeated
    /// after a heartbeat.
    pub(super) fn admit(
        &mut self,
        bytes: u64,
        health: DiskHealth,
        pipeline: &mut Pipeline,
    ) -> bool {
        if bytes == 0 {
            true
        } else if health == DiskHealth::Full {
            std::mem::replace(&mut pipeline.known_fills, self.fills) == self.fills
        } else if bytes > self.bytes {
            self.dropped_bytes = self.dropped_bytes.max(Some(bytes));
            false
        } else {
            self.bytes -= bytes;
            true
        }
    }

    /// Reports what was dropped to the store, and starts the next turn. `unapplied_bytes` of
    /// entries are in the WAL, and have yet to take their space in segments.
    pub(super) fn renew(&mut self, store: &mut Store, unapplied_bytes: u64) {
        if let Some(bytes) = self.dropped_bytes.take() {
            store.await_room(bytes);
        }
        // The available bytes allow for two copies of each byte.
        self.bytes = store.available_bytes().saturating_sub(unapplied_bytes / 2);
    }
}
