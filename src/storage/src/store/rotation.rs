//! Detects when a previous encryption key is no longer needed.
//!
//! After a change of key, other modules rewrite the WAL, the subject index and the segments in the
//! background. This module only watches them. When no file in use has the old key, the last
//! checkpoint in the manifest may still name the files that were replaced, and a crash would bring
//! those back. So the rotation is done only after one more complete checkpoint.

use std::time::Duration;

use ringmesh_ring::Time;

use super::durable::Durable;

/// How often the segments are checked while they are being rewritten.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rotation {
    /// Some files may be unencrypted or have an old key. They are checked again at this time.
    Rewriting(Time),
    /// No file in use has an old key, but the manifest may name some until this many checkpoints
    /// have completed.
    Publishing(u64),
    Done,
}

impl Durable {
    pub(super) fn advance_rotation(&mut self) {
        let now = self.io.now();
        let completed = self.schedule.checkpoints;
        self.rotation = match self.rotation {
            Rotation::Rewriting(due) if due <= now && self.has_outdated_files() => {
                Rotation::Rewriting(now + CHECK_INTERVAL)
            }
            Rotation::Rewriting(due) if due <= now => {
                // A running checkpoint may have captured the old files, so it does not count.
                Rotation::Publishing(completed + 1 + u64::from(self.checkpointer.is_running()))
            }
            Rotation::Publishing(needed) if completed >= needed => Rotation::Done,
            unchanged => unchanged,
        };
        if matches!(self.rotation, Rotation::Publishing(_)) && !self.checkpointer.is_running() {
            self.wal.set_checkpoint_requested(true);
        }
    }

    /// Whether a file in use may lack the current key. The WAL's files may lack it until the scrub
    /// has ended.
    ///
    /// Only a checkpoint rewrites the subject index, so this also requests a checkpoint if the
    /// index needs one.
    pub(super) fn has_outdated_files(&self) -> bool {
        if self.subjects.is_outdated() && !self.checkpointer.is_running() {
            self.wal.set_checkpoint_requested(true);
        }
        self.erasures.is_scrubbing() || self.subjects.is_outdated() || self.segments.is_outdated()
    }

    pub(super) const fn rotation_deadline(&self) -> Option<Time> {
        if let Rotation::Rewriting(due) = self.rotation { Some(due) } else { None }
    }
}
