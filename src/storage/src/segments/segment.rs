//! An entry of a partition's segment list: all that is kept in memory about every segment.
//!
//! A checkpoint saves the list, and recovery applies the later log entries to it.
//!
//! A segment's directory and its bitmap are each either in memory or in the file, from where they
//! are loaded into a cache on demand.

use std::ops::Range;
use std::sync::Arc;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::batch::Usage;
use super::directory::{Directory, Entry};
use super::format::Extent;
use super::live::LiveSet;

/// A segment. It has at least one live message, and its range overlaps no other segment's.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    /// Identifies the segment in the caches. Unlike the file number, the key changes in a rollback.
    pub(super) key: u64,
    pub(super) summary: Summary,
    pub(super) phase: Phase,
    pub(super) directory: Part<Directory>,
    /// `None` if every sequence in the range is live.
    pub(super) bitmap: Option<Part<RoaringTreemap>>,
    /// A checkpoint or a log entry may name the file, so recovery may need it. If the segment is
    /// dropped, its file must stay until a later checkpoint has finished.
    pub(super) is_referenced: bool,
    /// A read failed. Reads and removals wait until a worker thread has checked the whole file, and
    /// the corrupt messages have been dropped.
    pub(super) is_damaged: bool,
    /// The erased messages that the file may still hold, oldest first. If there are any, the file
    /// must be overwritten before it is deleted.
    pub(super) erasures: Vec<Erasure>,
    /// The ranges of the file that excisions have overwritten since the segment was opened.
    pub(super) wiped: Vec<Range<u64>>,
}

/// A message that was removed, and whose bytes must also be destroyed.
///
/// A checkpoint stores only `Summary::needs_wipe`. After a restart, a segment with that flag gets a
/// single default `Erasure`, which stands for all its earlier erasures.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Erasure {
    /// The erasure's serial number in its partition.
    pub(super) number: u64,
    /// The message's sequence. `None` after a restart, or if the message was lost to corruption.
    pub(super) seq: Option<u64>,
    /// The segment was sealed already when the message was erased.
    pub(super) was_sealed: bool,
}

/// The counters of a segment, as a checkpoint stores them.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) file: u64,
    /// The valid length of the file, including queued writes. With 0 there is no file.
    pub(super) len: u64,
    /// The lowest live sequence.
    pub(super) first: u64,
    /// The highest sequence stored, which may have been removed.
    pub(super) last: u64,
    /// The timestamp of message `last`.
    pub(super) last_time: u64,
    /// The live messages.
    pub(super) usage: Usage,
    /// The [weight](Usage::weight) of all messages in the file, removed ones included.
    pub(super) stored_weight: u64,
    /// The bytes that the batches of all messages, removed ones included, take in the file.
    pub(super) stored_bytes: u64,
    /// The fingerprint of the encryption key. With 0, no frame of the file is encrypted.
    pub(super) fingerprint: u64,
    /// The file has corrupt or unused bytes, so compaction must rewrite it even if most of it is
    /// live.
    pub(super) needs_rewrite: bool,
    /// The file holds an erased message, and must be overwritten before it is unlinked.
    pub(super) needs_wipe: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The last segment, which takes appends. Its range includes the newest messages, which are
    /// still collecting in memory.
    Active,
    /// The segment was active in the checkpoint that the partition was opened from.
    ///
    /// Say the checkpoint has a length of 1 MiB. Messages may have been written behind that before
    /// the restart, and log entries that are yet to be applied may refer to them. An append at 1
    /// MiB would destroy them. So nothing is written to the file until a new checkpoint has
    /// finished. `epoch` is the number of checkpoints that had begun before.
    Recovered { epoch: u64 },
    /// The segment takes no more messages.
    Sealed,
}

/// A directory or a bitmap.
#[derive(Clone, Debug)]
pub(super) enum Part<T> {
    /// The value is not in the file, or has changed since it was written.
    Resident(Arc<T>),
    Stored(Extent),
}

impl Segment {
    /// The length that the file needs for the batches, the footer and the bitmap.
    pub(super) fn required_len(&self) -> u64 {
        let end = |extent: &Extent| extent.offset + u64::from(extent.len);
        let batches = match &self.directory {
            Part::Resident(directory) => directory.iter().map(Entry::end).max().unwrap_or(0),
            Part::Stored(footer) => end(footer),
        };
        match &self.bitmap {
            Some(Part::Stored(bitmap)) => batches.max(end(bitmap)),
            Some(Part::Resident(_)) | None => batches,
        }
    }

    /// An empty segment, which must get a message at once.
    pub(super) fn new(key: u64, summary: Summary, phase: Phase) -> Self {
        let directory = Part::Resident(Arc::default());
        Self {
            key,
            summary,
            phase,
            directory,
            bitmap: None,
            is_referenced: false,
            is_damaged: false,
            erasures: Vec::new(),
            wiped: Vec::new(),
        }
    }

    pub(super) fn on_erase(&mut self, erasure: Erasure) {
        self.erasures.push(erasure);
        self.summary.needs_wipe = true;
    }

    /// The number of the first erasure that cannot complete while this file exists as it is.
    pub(super) fn blocked_erasure(&self) -> Option<u64> {
        // The bytes beyond the valid length of a recovered segment may hold a copy of any erased
        // message. So 0 blocks all erasures.
        if matches!(self.phase, Phase::Recovered { .. }) {
            return Some(0);
        }
        self.erasures.first().map(|erasure| erasure.number)
    }

    pub(super) const fn live_set(&self, bitmap: Option<Arc<RoaringTreemap>>) -> LiveSet {
        LiveSet { first: self.summary.first, last: self.summary.last, bitmap }
    }

    /// Replaces the live sequences, after the summary's `usage` and `last` have been updated.
    pub(super) fn set_live(&mut self, bitmap: RoaringTreemap) {
        debug_assert_eq!(bitmap.len(), self.summary.usage.messages);
        self.summary.first = bitmap.min().expect("a segment has a live message");
        self.bitmap = (!self.summary.is_dense()).then(|| Part::Resident(Arc::new(bitmap)));
    }

    /// The directory, which must be in memory.
    pub(super) fn directory_mut(&mut self) -> &mut Directory {
        let Part::Resident(directory) = &mut self.directory else {
            unreachable!("the directory is resident")
        };
        Arc::make_mut(directory)
    }
}

impl Summary {
    /// Whether every sequence from `first` to `last` is live, so that no bitmap is needed.
    pub(super) const fn is_dense(&self) -> bool {
        self.usage.messages == self.last - self.first + 1
    }

    /// An estimate of the file's length after compaction.
    pub(super) fn live_bytes(&self) -> u64 {
        let live = u128::from(self.usage.weight().min(self.stored_weight));
        let bytes = u128::from(self.stored_bytes) * live / u128::from(self.stored_weight.max(1));
        u64::try_from(bytes).expect("at most the stored bytes")
    }
}
