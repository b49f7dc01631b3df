//! Checkpoints: the protocol between the store and its partitions.
//!
//! A checkpoint starts with a *capture* of each partition: its state at one log index.
//!
//! 1. On the shard, the store takes a [`Capture`] of each dirty partition.
//! 2. The partition syncs its segments. The store holds the capture until that is done, the
//!    capture's log index has committed and the WAL is durable. A capture that waits for a quorum
//!    delays no other capture.
//! 3. A worker thread writes the subject index, and appends that index's new root and the captures'
//!    [`Edit`]s to the manifest. It finds the edits of a partition's table by comparing the
//!    captured table with the manifest's.
//! 4. On the shard, [`Participant::end_checkpoint`] reports the outcome.
//!
//! A capture that has reached the manifest is *published*. A partition has at most one capture at a
//! time.

mod image;

pub(crate) use self::image::{Edit, Image};
use crate::cow_map::CowMap;
use crate::subjects::Frozen;

/// A durable partition, as the store sees it.
pub(crate) trait Participant {
    /// Captures the changes since the last published checkpoint, without copying messages. Returns
    /// `None` while the state matches no log index, for example while an entry is partly applied.
    /// The store then tries again later.
    fn capture(&self) -> Option<Capture>;

    /// What the capture waits for.
    fn capture_status(&self) -> CaptureStatus;

    /// Further edits of a ready capture, which were unknown until its index committed: the Raft
    /// term and membership at that index.
    fn late_edits(&self) -> Vec<Edit>;

    /// The table of a ready capture. The partition keeps it until then, because only the partition
    /// can free the table of an abandoned capture in steps.
    fn captured_table(&self) -> CowMap;

    /// Reports the outcome of the capture. It is not called for a capture that
    /// `Log::cancel_capture` has dropped. If the capture was not published, the next capture must
    /// include its changes again.
    fn end_checkpoint(&self, is_published: bool);

    /// Does a bounded amount of background work. The store calls it when something that the
    /// partition may have waited for, such as a disk read, has completed.
    fn poll(&self);

    /// The partition's removal is durable: delete its files and index rows.
    fn destroy(&self);
}

/// The state of a partition at one index.
#[derive(Default)]
pub(crate) struct Capture {
    pub(crate) index: u64,
    pub(crate) edits: Vec<Edit>,
    /// The changes to the subject index, set aside so that the worker thread can write them.
    pub(crate) subjects: Option<Frozen>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CaptureStatus {
    /// The capture's index has not committed.
    Uncommitted,
    /// The capture's index has committed, and its segments are being synced.
    Syncing,
    Ready,
}
