//! Persistence of file streams: journal records, recovery and compaction.

pub(super) mod compaction;
#[cfg(test)]
pub(super) mod crash_tests;
pub(super) mod format;
pub(super) mod losses;
pub(super) mod records;
