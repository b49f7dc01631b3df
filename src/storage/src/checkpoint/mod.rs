//! Checkpoints: the protocol between the store and its partitions.
//!
//! A checkpoint starts with a *capture* of each partition: its state at one log index.
//!
//! 1. On the shard, the store takes a [`Capture`] of each dirty partition.
//! 2. The partition syncs its segments. The store holds the capture until that is done, the
//!    capture's log index has committed and the WAL is durable. A capture that waits for a quorum
//!    delays no other capture.
//! 3. A worker thread writes the subject index, and appends that index's new root and the captures'
//!    [`Edit`]s to the manifest.
//! 4. On the shard, [`Participant::end_checkpoint`] reports the outcome.
//!
//! A capture that has reached the manifest is *published*. A partition has at most one capture at a
//! time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::subjects::Frozen;

/// What the manifest holds for a partition: the result of all its edits. By convention the first
/// byte of a key names the module that owns it.
pub(crate) type Image = BTreeMap<Vec<u8>, Vec<u8>>;

/// A change to an [`Image`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Edit {
    Put(Vec<u8>, Vec<u8>),
    /// Appends to a value, creating it.
    Extend(Vec<u8>, Vec<u8>),
    Delete(Vec<u8>),
    DeletePrefix(Vec<u8>),
}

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

impl Edit {
    /// The bytes of its key and value.
    pub(crate) const fn size(&self) -> usize {
        match self {
            Self::Put(key, value) | Self::Extend(key, value) => key.len() + value.len(),
            Self::Delete(key) | Self::DeletePrefix(key) => key.len(),
        }
    }

    pub(crate) fn apply(self, image: &mut Image) {
        match self {
            Self::Put(key, value) => drop(image.insert(key, value)),
            Self::Extend(key, bytes) => image.entry(key).or_default().extend(bytes),
            Self::Delete(key) => drop(image.remove(&key)),
            Self::DeletePrefix(prefix) => image.retain(|key, _| !key.starts_with(&prefix)),
        }
    }
}
