//! The record of lost ranges, and the insertion of their messages from another replica.
//!
//! When a batch turns out to be corrupt, its messages are dropped, and their sequences are recorded
//! as [`Lost`]. That tells them from messages that were deleted on purpose. The replica later gets
//! the messages from another replica, and has to put them back in the middle of its segments.
//!
//! Segment files are only ever appended to, so that a crash cannot harm what they hold. The
//! restored messages go to the end of the file as new batches. Readers find batches through the
//! segment's directory, which is sorted by sequence, and there they take their proper place:
//!
//! ```text
//! file       [1-40] [41-80, corrupt] [81-120] [41-80, restored]
//! directory   1-40,  41-80 (the restored batch),  81-120
//! ```
//!
//! The entries of a directory must not overlap. If a message falls within the range of a batch, the
//! live messages of that batch are written again together with it.
//!
//! A function that returns `Err(Miss)` needs a part of a segment that must first be read from disk.

use std::sync::Arc;

use roaring::RoaringTreemap;

use super::batch::{Batch, Usage};
use super::directory::position;
use super::load::{Miss, Need};
use super::segment::{Part, Phase};
use super::state::SegmentList;
use crate::{Lost, Message};

/// The segment that takes a restored message, by its index in the list.
#[derive(Clone, Copy)]
enum Place {
    Existing(usize),
    New(usize),
}

impl SegmentList {
    /// Records a loss, merging it with the ranges that it touches. The bytes of a loss that is
    /// reported a second time count once.
    pub(super) fn mark_lost(&mut self, mut lost: Lost) {
        let start = self.lost.partition_point(|other| other.last + 1 < lost.first);
        let end = self.lost.partition_point(|other| other.first <= lost.last + 1);
        for other in self.lost.drain(start..end) {
            let is_repeated = other.first <= lost.first && lost.last <= other.last;
            lost.bytes = other.bytes.saturating_add(if is_repeated { 0 } else { lost.bytes });
            lost.first = lost.first.min(other.first);
            lost.last = lost.last.max(other.last);
        }
        self.lost.insert(start, lost);
        self.needs_checkpoint = true;
    }

    /// Forgets the losses within a range, whose messages were restored or deleted. A loss that this
    /// splits keeps its bytes with the first part, since we do not know how they were distributed.
    pub(super) fn clear_lost(&mut self, first: u64, last: u64) {
        let at = self.lost.partition_point(|lost| lost.last < first);
        if self.lost.get(at).is_none_or(|lost| lost.first > last) {
            return;
        }
        for lost in std::mem::take(&mut self.lost) {
            let below = Lost { last: lost.last.min(first.saturating_sub(1)), ..lost };
            let bytes = if below.first <= below.last { 0 } else { lost.bytes };
            let above = Lost { first: lost.first.max(last.saturating_add(1)), bytes, ..lost };
            self.lost.extend([below, above].into_iter().filter(|part| part.first <= part.last));
        }
        self.needs_checkpoint = true;
    }

    /// Inserts the first of `messages`, which must ascend, and as many of the following messages as
    /// belong in the same place. Returns how many it has consumed. [`finish_insert`] must follow
    /// the last call.
    ///
    /// [`finish_insert`]: Self::finish_insert
    pub(super) fn insert_some(&mut self, messages: &[Message<'_>]) -> Result<usize, Miss> {
        let seq = messages[0].seq;
        assert!(seq <= self.last_seq, "only appends extend a partition");
        if self.locate(seq)?.is_some() {
            // The message is already there.
            return Ok(1);
        }
        let place = self.insertion_point(seq);
        let next = match place {
            Place::Existing(index) => self.segments.get(index + 1),
            Place::New(index) => self.segments.get(index),
        };
        let end = next.map_or(u64::MAX, |segment| segment.summary.first);
        let messages = &messages[..messages.partition_point(|message| message.seq < end)];
        match place {
            Place::Existing(index) => self.insert_into(index, messages),
            Place::New(index) => {
                let segment = self.new_segment(seq, Phase::Sealed);
                self.segments.insert(index, segment);
                self.splice(index, 0..0, messages.iter().copied(), RoaringTreemap::new());
                Ok(messages.len())
            }
        }
    }

    /// Writes the changed directories to their files, and asks for a checkpoint that names them.
    pub(super) fn finish_insert(&mut self) {
        (0..self.segments.len()).for_each(|index| self.write_footer(index));
        self.compaction.invalidate();
        // A WAL entry may point to messages in a segment file instead of containing them, but only
        // to messages above `retired_seq`. Batches have moved, so rule that out for all messages
        // stored so far.
        self.retired_seq = self.last_seq;
        self.needs_checkpoint = true;
    }

    /// The segment for `seq`.
    ///
    /// Segments must not overlap, so a segment whose range covers `seq` takes it, however full that
    /// segment is. A sequence between two segments joins the earlier segment if that segment has
    /// room and uses the current encryption key.
    fn insertion_point(&mut self, seq: u64) -> Place {
        let next = self.segments.partition_point(|segment| segment.summary.first <= seq);
        let Some(index) = next.checked_sub(1) else { return Place::New(0) };
        self.seal(index);
        let segment = &self.segments[index];
        let has_capacity = segment.summary.fingerprint == self.shared.files.codec.fingerprint()
            && segment.phase == Phase::Sealed
            && segment.summary.len < self.segment_target();
        if seq <= segment.summary.last || has_capacity {
            Place::Existing(index)
        } else {
            Place::New(next)
        }
    }

    /// Inserts the messages that belong in one batch, or between two.
    fn insert_into(&mut self, index: usize, messages: &[Message<'_>]) -> Result<usize, Miss> {
        let live = self.live_set(index)?;
        let directory = self.directory(index)?;
        let seq = messages[0].seq;
        let at = position(&directory, messages[0].seq);
        let covering = directory.get(at).filter(|entry| entry.first <= seq);
        let old = covering.map(|_| self.batch(index, seq, Need::Bodies)).transpose()?;
        let following = directory.get(at).map_or(u64::MAX, |entry| entry.first);
        let end = covering.map_or(following, |entry| entry.last + 1);
        let messages = &messages[..messages.partition_point(|message| message.seq < end)];
        self.end_recovery(index);
        let mut merged: Vec<_> =
            messages.iter().filter(|message| !live.contains(message.seq)).copied().collect();
        if let Some((records, Some(bodies))) = &old {
            merged.extend(records.messages(bodies).filter(|message| live.contains(message.seq)));
            merged.sort_by_key(|message| message.seq);
        }
        let replaced = at..at + usize::from(old.is_some());
        self.segments[index].directory = Part::Resident(Arc::clone(&directory));
        self.splice(index, replaced, merged.into_iter(), live.to_bitmap());
        Ok(messages.len())
    }

    /// Makes a *recovered* segment writable. That is the segment that was taking appends at the
    /// checkpoint from which we restarted.
    ///
    /// Its file can be longer than the checkpoint says, and WAL entries may point to messages in
    /// that excess. Appending at the recorded length would overwrite them, so we continue at the
    /// file's end, and leave the unused bytes to the next compaction.
    fn end_recovery(&mut self, index: usize) {
        let segment = &mut self.segments[index];
        if matches!(segment.phase, Phase::Recovered { .. }) {
            let size = self.writer.reader(&segment.summary).size();
            let size_max = self.shared.options.segment_bytes + OVERSHOOT_BYTES_MAX;
            segment.summary.len = segment.summary.len.max(size.unwrap_or(size_max));
            segment.phase = Phase::Sealed;
            segment.summary.needs_rewrite = true;
        }
    }

    /// Writes `messages` as new batches, and puts them in place of the `replaced` entries of the
    /// segment's directory, which must be in memory. `live` has the segment's live sequences so
    /// far. Messages that are among them are only being moved, and do not add to the segment's
    /// usage.
    pub(super) fn splice<'a>(
        &mut self,
        index: usize,
        replaced: std::ops::Range<usize>,
        messages: impl Iterator<Item = Message<'a>>,
        mut live: RoaringTreemap,
    ) {
        let limit = self.batch_limit();
        let compress = self.settings.compress;
        let segment = &mut self.segments[index];
        let mut messages = messages.peekable();
        let mut entries = Vec::new();
        let mut added = Usage::default();
        while messages.peek().is_some() {
            let mut batch = Batch::default();
            while let Some(message) = messages.next_if(|next| batch.has_capacity(next, limit)) {
                let usage = batch.push(&message);
                added += if live.insert(message.seq) { usage } else { Usage::default() };
            }
            entries.push(
                self.writer
                    .append(&mut segment.summary, |appender| appender.batch(&batch, compress)),
            );
        }
        if let Some(entry) = entries.last().filter(|entry| entry.last > segment.summary.last) {
            segment.summary.last = entry.last;
            segment.summary.last_time = entry.last_time;
        }
        segment.directory_mut().splice(replaced, entries);
        // The batch that was read last may be a replaced batch. An erasure in place would write its
        // messages back over the new batch, and so lose the messages that only the new batch has.
        self.shared.caches.borrow_mut().recent = None;
        segment.summary.usage += added;
        segment.set_live(live);
        self.usage += added;
        // Bring the next checkpoint forward, as if these messages had been written to the WAL.
        self.add_debt(added.weight());
    }
}

/// How far a segment's batches can extend beyond its size limit: by one message of the largest
/// size.
const OVERSHOOT_BYTES_MAX: u64 = 65 << 20;
