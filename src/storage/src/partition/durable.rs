//! The messages of a durable partition: its segments, and the subject index over them.
//!
//! The index maps each subject to its sequences, and is derived from the segments. Every append and
//! removal here changes both. Two things can make them disagree, and this module mends both:
//!
//! - The segments find corruption and drop a range of messages. `absorb_losses` removes that range
//!   from the index, and runs before every read of the index.
//! - The index loses its database. `rebuild_some` then feeds it all messages again, in steps.
//!
//! Changes first become entries of the partition's Raft log, which is stored in the write-ahead log
//! (WAL). A checkpoint later saves the state of the segments and of the index.

use std::cell::Cell;
use std::ops::Bound;

use bytes::Bytes;

use super::checkpoint::Captured;
use crate::segments::Segments;
use crate::subjects::{DurableIndex, SubjectStore};
use crate::types::{
    Footprint, Message, Meta, Pending, Scan, SubjectState, Visit, blocking, is_blocking,
};
use crate::wal::Log;

/// Messages indexed per step of a rebuild.
const REBUILD_STEP: usize = 2048;

pub(super) struct Durable {
    pub(super) log: Log,
    pub(super) segments: Segments,
    pub(super) subjects: DurableIndex,
    pub(super) subject_store: SubjectStore,
    /// The number of corrupt ranges dropped since the partition was opened.
    pub(super) losses: Cell<u64>,
    /// An upper bound on the log index of the latest direct write.
    pub(super) last_reference: Cell<u64>,
    /// The checkpoint in progress.
    pub(super) captured: Option<Captured>,
    /// Set while a rollback of uncommitted changes waits for the checkpoint in progress to end. The
    /// partition's state must not be used until then.
    pub(super) is_reopening: bool,
}

impl Durable {
    #[inline]
    pub(super) fn append(&self, message: &Message<'_>, buffer: Option<&Bytes>) {
        self.segments.append_from(message, buffer);
        self.subjects.insert(message.subject, message.seq);
        if self.keeps_footprints() {
            self.subjects.note_footprint(message.seq, message.footprint());
        }
    }

    /// Whether the index stores each message's footprint (its length and whether it has headers),
    /// so that the message can be removed without being read.
    ///
    /// That pays only if the stream has a limit per subject, where a publish removes the subject's
    /// oldest message. `has_random_reads` is set for exactly those streams.
    fn keeps_footprints(&self) -> bool {
        self.segments.settings().has_random_reads
    }

    /// The sequence and the footprint of a subject's oldest message, which the caller needs for
    /// `remove_known`. `Pending` means that the caller must try again later.
    pub(super) fn oldest_of(&self, subject: &[u8]) -> Result<Option<(u64, Footprint)>, Pending> {
        let Some((seq, known)) = self.read_subjects(|index| index.oldest(subject))? else {
            return Ok(None);
        };
        let footprint = match known {
            // `contains` also loads the bitmap of the segment's live sequences, so that the
            // caller's `remove_known` does not block.
            Some(footprint) => self.segments.contains(seq)?.then_some(footprint),
            None => self.segments.get(seq)?.as_ref().map(Meta::footprint),
        };
        Ok(footprint.map(|footprint| (seq, footprint)))
    }

    /// Removes a message without reading it. Returns whether it existed.
    pub(super) fn remove_known(&self, seq: u64, subject: &[u8], footprint: Footprint) -> bool {
        let is_removed = self.segments.remove_known(seq, subject, footprint);
        if is_removed {
            self.subjects.remove(subject, seq);
        }
        is_removed
    }

    /// Removes a message. With `is_erasure`, its bytes are also destroyed wherever they are on
    /// disk, the WAL included.
    pub(super) fn remove(&self, seq: u64, is_erasure: bool) -> Option<Meta> {
        if is_erasure {
            let meta = self.segments.erase(seq)?;
            self.subjects.erase(&meta.subject, seq);
            self.log.erase();
            return Some(meta);
        }
        self.segments.remove(seq).inspect(|meta| self.subjects.remove(&meta.subject, seq))
    }

    /// Stores messages that were dropped as corrupt and have been fetched again. Their sequences
    /// must ascend.
    ///
    /// A message that is no longer in a lost range was removed while it was being fetched, and is
    /// skipped.
    pub(super) fn restore(&self, mut messages: Vec<Message<'_>>) {
        self.absorb_losses();
        let lost = self.segments.lost();
        messages.retain(|message| {
            let range = lost.get(lost.partition_point(|range| range.last < message.seq));
            range.is_some_and(|range| range.first <= message.seq)
        });
        if messages.is_empty() {
            return;
        }
        self.segments.insert(&messages);
        self.log.on_restored();
        // Inserting reads the stored messages around the new messages, and may find more
        // corruption. The range that is then dropped can include new messages, so we check which
        // remain. The index must also drop that range before we add the messages, or it would drop
        // them with the range.
        messages.retain(|message| blocking(|| self.segments.contains(message.seq)));
        self.absorb_losses();
        for message in &messages {
            self.segments.clear_lost(message.seq, message.seq);
            self.subjects.insert(message.subject, message.seq);
        }
    }

    /// Removes from the subject index what the segments have dropped as corrupt.
    pub(super) fn absorb_losses(&self) {
        for lost in self.segments.take_losses() {
            self.subjects.drop_range(lost.first, lost.last);
            self.losses.update(|count| count + 1);
            self.log.mark_changed();
        }
    }

    /// Reads the subject index. `Pending` means that the caller must try again later.
    ///
    /// Inside `blocking`, reads wait for the disk instead. This then first completes any rebuild,
    /// including a rebuild that the read itself has started by finding corruption.
    pub(super) fn read_subjects<T>(
        &self,
        mut read: impl FnMut(&DurableIndex) -> Result<T, Pending>,
    ) -> Result<T, Pending> {
        loop {
            self.absorb_losses();
            let result = read(&self.subjects);
            if result.is_ok() || !is_blocking() || self.subjects.rebuild_from().is_none() {
                return result;
            }
            while self.rebuild_some() {}
        }
    }

    pub(super) fn visit_subjects(
        &self,
        from: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], SubjectState) -> Visit,
    ) -> Result<(), Pending> {
        if !is_blocking() {
            return self.read_subjects(|index| index.subjects(from, visit));
        }
        // A rebuild may interrupt the visit, so track the position: no subject may be visited
        // twice.
        let mut from = from.map(<[u8]>::to_vec);
        self.read_subjects(|index| {
            index.subjects(from.clone().as_ref().map(Vec::as_slice), &mut |subject, state| {
                let next = visit(subject, state);
                from = match &next {
                    Visit::Seek(to) if **to > *subject => Bound::Included(to.clone()),
                    Visit::Seek(_) | Visit::Next | Visit::Stop => Bound::Excluded(subject.to_vec()),
                };
                next
            })
        })
    }

    /// Does a bounded amount of background work. Returns whether more can be done at once.
    pub(super) fn poll(&self) -> bool {
        self.absorb_losses();
        // The log entry of a direct write goes to the WAL only once its segment is synced.
        self.log.open_gates();
        self.subjects.poll();
        // A rebuild collects index changes in memory, so it pauses while too many changes wait for
        // a checkpoint.
        let is_paused = self.subject_store.is_congested();
        if is_paused && self.subjects.rebuild_from().is_some() {
            self.subject_store.on_paused(self.log.id());
        }
        let has_more = !is_paused && self.rebuild_some();
        // Background work, such as a compaction or a rebuild, changes the state without a log
        // entry, so nothing else adds the partition to the next checkpoint. While a checkpoint is
        // in progress we leave that for later: `poll` runs again when the checkpoint ends.
        let has_changed = self.segments.needs_checkpoint()
            || self.subjects.has_changes()
            || self.subjects.rebuild_from().is_some();
        if has_changed && self.captured.is_none() {
            self.log.mark_changed();
            // A secure erasure advances only through checkpoints, so ask for an early checkpoint.
            if self.segments.has_pending_erasure() && self.segments.needs_checkpoint() {
                self.log.request_erasure_checkpoint();
            }
        }
        has_more
    }

    /// Indexes the next messages of a rebuild, if one is in progress. Returns whether the next step
    /// can follow at once, without waiting for the disk.
    fn rebuild_some(&self) -> bool {
        self.absorb_losses();
        let Some(from) = self.subjects.rebuild_from() else { return false };
        let keeps_footprints = self.keeps_footprints();
        let scan = self.segments.scan_with_footprints(from, REBUILD_STEP, |seq, subject, known| {
            self.subjects.rebuild(subject, seq);
            if keeps_footprints {
                self.subjects.note_footprint(seq, known);
            }
            // The scan would stop at the first message for which this returns true.
            false
        });
        if scan == Scan::End {
            self.subjects.finish_rebuild();
        }
        matches!(scan, Scan::Paused(_))
    }
}

impl std::fmt::Debug for Durable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Durable").finish_non_exhaustive()
    }
}
