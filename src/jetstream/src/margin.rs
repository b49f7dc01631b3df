//! Rations the margin of a full disk, without which no removal could commit.
//!
//! Messages are rejected then, but consumers and definitions still change, so that the disk can be
//! drained.

use std::cell::Cell;

use ringmesh_storage::Health;

use super::error::{ApiError, STORAGE_MAX};

/// How much the definitions of a shard may grow while its disk is full, in bytes.
const GROWTH_BYTES_MAX: usize = 64 << 10;
/// The uncommitted changes at which an account pauses on a full disk, in bytes.
const UNCOMMITTED_BYTES_MAX: usize = 128 << 10;

/// What has been taken from the margin of a shard's disk.
#[derive(Debug, Default)]
pub(crate) struct Margin {
    is_full: bool,
    /// All accounts wait for a checkpoint.
    pub(crate) must_pause: bool,
    growth_bytes: Cell<usize>,
}

impl Margin {
    pub(crate) fn set_health(&mut self, health: &Health) {
        self.is_full = *health == Health::Full;
        self.growth_bytes.set(0);
    }

    /// Whether an account with so many uncommitted bytes must make no further change yet.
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
