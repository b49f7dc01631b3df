//! Brings a partition up to date without starting a replica, so that an offline tool can read it.
//!
//! After a restart, a partition's state is as old as its last checkpoint, and later changes are
//! only in the log. A running server applies them through Raft. A tool that examines a stopped
//! server's store applies them here.

use bytes::Bytes;
use ringmesh_storage::{Applied, Partition, blocking};

use super::consensus::KIND_CHANGES;

/// Applies a partition's log with blocking reads, up to the first entry that cannot be applied.
///
/// That includes entries that have not committed, so the store must write nothing afterwards.
pub(crate) fn apply_log(partition: &Partition) {
    for index in partition.applied() + 1..=partition.last_index() {
        let is_applied = blocking(|| {
            let entries = partition.entries(index..index + 1, u64::MAX).unwrap_or_default();
            let Some(entry) = entries.into_iter().next() else { return Ok(false) };
            // A membership entry changes no data, so it is applied as an empty entry.
            let data = if entry.kind == KIND_CHANGES { entry.data } else { Bytes::new() };
            let mut budget = u64::MAX;
            Ok(matches!(partition.apply(index, &data, &mut budget), Ok(Applied::Done)))
        });
        if !is_applied {
            return;
        }
    }
}
