//! Notices that the WAL has no room for its records, and when it has room again.
//!
//! The margin and the reserve keep the WAL going on a disk that streams have filled. But another
//! program can take every block that becomes free. Nothing then commits, and every response would
//! wait behind the changes that are stuck. The store therefore reports that it is *read-only*, so
//! that its caller can return to the committed state, and serve that.

use std::time::Duration;

use ringmesh_ring::Time;

use super::durable::Durable;

/// How long the WAL must have been out of space. Deleting the reserve or recycling a file takes
/// less, and clients would rather wait for that.
const PATIENCE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum WalRoom {
    #[default]
    Available,
    /// The WAL has written nothing after the record `written` since it ran out of space.
    Exhausted { since: Time, written: u64 },
    /// The store is read-only until the WAL has written the record `awaited`.
    ReadOnly { awaited: u64 },
}

impl Durable {
    pub(super) const fn is_read_only(&self) -> bool {
        self.failure.is_none() && matches!(self.wal_room, WalRoom::ReadOnly { .. })
    }

    /// The WAL's retries schedule the turns for this.
    pub(super) fn track_wal_room(&mut self) {
        let now = self.io.now();
        let is_out_of_space = self.wal.is_out_of_space();
        let read_only = WalRoom::ReadOnly { awaited: self.wal.next_record() - 1 };
        self.wal_room = match self.wal_room {
            WalRoom::Available if is_out_of_space => {
                WalRoom::Exhausted { since: now, written: self.wal.written_record() }
            }
            WalRoom::Exhausted { written, .. } if written < self.wal.written_record() => {
                WalRoom::Available
            }
            WalRoom::Exhausted { since, .. } if is_out_of_space && self.is_hopeless(since) => {
                tracing::warn!("Storage serves only reads until its disk has room for its log");
                read_only
            }
            WalRoom::ReadOnly { .. } if is_out_of_space => read_only,
            WalRoom::ReadOnly { awaited } if awaited <= self.wal.written_record() => {
                tracing::info!("Storage has room for its log again");
                WalRoom::Available
            }
            unchanged @ (WalRoom::Available
            | WalRoom::Exhausted { .. }
            | WalRoom::ReadOnly { .. }) => unchanged,
        };
    }

    fn is_hopeless(&self, since: Time) -> bool {
        // A WAL that has written nothing since the start has no clients that wait for a commit.
        self.wal.progress() == 0 || (since + PATIENCE <= self.io.now() && !self.may_release_files())
    }
}
