//! Limits what JetStream writes while the disk is full.
//!
//! Removing a message also takes a write, so a completely full disk could never be emptied. The
//! store therefore reports the disk as full while its margin is still free. From then on
//! new messages are rejected, but clients can still acknowledge, purge and create consumers,
//! because that is how they drain the disk.
//!
//! Three limits keep those writes from using up the margin. Stream and consumer definitions may
//! grow by 64 KiB in all, and an account pauses whenever it has 128 KiB of uncommitted changes.
//! Once unacknowledged messages have taken their part of the margin, the disk is *tight*, and each
//! consumer keeps to the default `max_ack_pending`, or to the pending messages that it has by then.
//! A lower limit would stop a worker that acknowledges in batches, and with it the draining.

use std::cell::Cell;

use ringmesh_storage::Health;

use super::error::{ApiError, STORAGE_MAX};
use super::stream::log::MessageLog;

/// How much the definitions of a shard may grow while its disk is full, in bytes.
const GROWTH_BYTES_MAX: usize = 64 << 10;
/// On a full disk, an account pauses once it has this many bytes of uncommitted changes.
const UNCOMMITTED_BYTES_MAX: usize = 128 << 10;

/// What has been taken from the margin of a shard's disk.
#[derive(Debug, Default)]
pub(crate) struct Margin {
    is_full: bool,
    /// No account may make a change until the store has written a checkpoint.
    pub(crate) must_pause: bool,
    /// See [`Store::is_tight`](ringmesh_storage::Store::is_tight).
    pub(crate) is_tight: bool,
    growth_bytes: Cell<usize>,
}

impl Margin {
    pub(crate) fn set_health(&mut self, health: &Health) {
        self.is_full = *health == Health::Full;
        self.growth_bytes.set(0);
    }

    /// Whether a stream's consumers are stored on a tight disk. We do not know how much is left of
    /// another server's margin, so for a replicated stream a full disk counts as tight.
    pub(crate) fn is_tight_for(&self, log: &MessageLog) -> bool {
        (self.is_tight || (log.commits.is_full && log.config.num_replicas > 1))
            && log.messages.is_durable()
    }

    /// Whether an account that has `uncommitted_bytes` must wait before it makes another change.
    pub(crate) const fn blocks(&self, uncommitted_bytes: usize) -> bool {
        self.must_pause || (self.is_full && uncommitted_bytes >= UNCOMMITTED_BYTES_MAX)
    }

    /// Admits a change in the size of a persisted definition. Shrinking always succeeds.
    ///
    /// # Errors
    /// `STORAGE_MAX` if the definitions would have grown by more than `GROWTH_BYTES_MAX` since the
    /// disk became full.
    pub(crate) fn resize(&self, old_bytes: usize, new_bytes: usize) -> Result<(), ApiError> {
        if self.is_full {
            let growth = (self.growth_bytes.get() + new_bytes).saturating_sub(old_bytes);
            if growth > GROWTH_BYTES_MAX {
                return Err(STORAGE_MAX);
            }
            self.growth_bytes.set(growth);
        }
        Ok(())
    }
}
