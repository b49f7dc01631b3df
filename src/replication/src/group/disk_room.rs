//! Keeps followers from using the space that their disk needs for removals.
//!
//! A leader stops sending when it learns that a follower's disk is full, but by then it may have
//! tens of megabytes in flight. And if the quorum later needs that follower, the follower may lack
//! gigabytes. The store's margin, which a purge needs, may be only 1 MiB. So each follower decides
//! for itself:
//!
//! - It refuses messages that do not fit, and has its store report the disk as full.
//! - On a full disk, it accepts messages only until the disk would become tight. That lets a
//!   follower that lacks a few messages stay in the quorum.
//! - It accepts entries without messages even then, because they hold the removals and the
//!   consumers' progress. It takes them no faster than checkpoints recycle the WAL.

use ringmesh_storage::{Entry, Growth, Partition, Store};

use super::consensus::KIND_CHANGES;

/// What the followers of a shard may still accept in this turn.
pub(super) struct DiskRoom {
    /// The room for anything.
    bytes: u64,
    /// Further room for changes other than messages.
    margin_bytes: u64,
    /// The largest entry, message or table growth that did not fit in this turn.
    refused_bytes: Option<u64>,
}

impl DiskRoom {
    pub(super) const fn unlimited() -> Self {
        Self { bytes: u64::MAX, margin_bytes: 0, refused_bytes: None }
    }

    /// Takes room for a part of a snapshot or repair. Returns false if it does not fit.
    pub(super) fn admit_growth(&mut self, growth: Growth) -> bool {
        match growth {
            Growth::Table(bytes) if bytes <= self.margin_bytes => {
                self.margin_bytes -= bytes;
                true
            }
            Growth::Table(bytes) | Growth::Message(bytes) => self.admit(bytes),
        }
    }

    /// Takes room for an entry. Returns false if it does not fit.
    pub(super) fn admit_entry(&mut self, entry: &Entry) -> bool {
        let bytes = entry.data.len() as u64;
        // The entry may exceed `margin_bytes`, or a purge that lists 100,000 messages could never
        // commit.
        if bytes > self.bytes && self.margin_bytes > 0 && !has_messages(entry) {
            self.margin_bytes = self.margin_bytes.saturating_sub(bytes);
            return true;
        }
        self.admit(bytes)
    }

    fn admit(&mut self, bytes: u64) -> bool {
        let fits = bytes <= self.bytes;
        if fits {
            self.bytes -= bytes;
        } else {
            self.refused_bytes = self.refused_bytes.max(Some(bytes));
        }
        fits
    }

    /// Reports what was refused to the store, and starts the next turn.
    pub(super) fn renew(&mut self, store: &mut Store) {
        self.bytes = store.room_for_entries();
        if let Some(bytes) = self.refused_bytes.take() {
            store.await_room(bytes);
        }
        self.margin_bytes = store.bytes_until_pause();
    }
}

pub(super) fn has_messages(entry: &Entry) -> bool {
    entry.kind == KIND_CHANGES && Partition::has_messages(&entry.data)
}
