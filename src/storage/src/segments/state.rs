//! A partition's list of segments, and how appends and removals change the list.
//!
//! An append goes to the *open batch* in memory. When that batch is full, by default at 16 KiB, it
//! is *closed*: queued for writing to the last segment, which is the *active* segment. When the
//! active segment is large enough it is sealed. The next append starts a new segment.
//!
//! A removal never changes a batch. Removing a segment's oldest message just raises the segment's
//! first sequence. Removing any other message clears a bit in the segment's bitmap of live
//! sequences. When the last live message is gone, the segment leaves the list, and its file is
//! deleted as soon as no checkpoint refers to it. A checkpoint saves the list in the manifest.
//!
//! An erasure takes a rewrite and a checkpoint. Erasures are numbered, and each file knows the
//! first erasure whose message it may still hold. If the lowest such number is 5, erasures 1 to 4
//! are complete.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use roaring::RoaringTreemap;

use super::batch::{Batch, Records, Usage};
use super::checkpoint::Obsolete;
use super::compaction::Compaction;
use super::excision::Excision;
use super::live::{self, LiveSet};
use super::load::{Loads, Miss, Need};
use super::salvage::Salvage;
use super::segment::{Erasure, Part, Phase, Segment, Summary};
use super::store::Shared;
use super::writer::{Removal, Writer};
use crate::io::Io;
use crate::{Lost, Message, Meta, PartitionId, Settings, Totals};

/// A partition's segments, with the open batch and the work in progress on their files.
pub(super) struct SegmentList {
    pub(super) shared: Rc<Shared>,
    pub(super) io: Io,
    pub(super) id: PartitionId,
    pub(super) settings: Settings,
    /// In ascending order of sequence.
    pub(super) segments: VecDeque<Segment>,
    /// The last result of [`position`](Self::position), which the next is likely to repeat.
    last_position: Cell<usize>,
    /// The newest messages of the active segment.
    pub(super) open: Batch,
    /// How many more bytes of newly written bodies may be cached. Reading a body renews the credit.
    /// A partition that nobody reads thus soon stops caching, and does not evict the data of
    /// partitions that are read.
    pub(super) cache_credit: u64,
    pub(super) usage: Usage,
    pub(super) last_seq: u64,
    pub(super) last_time: u64,
    /// The ranges of messages that were dropped as corrupt. They are disjoint and ascending.
    pub(super) lost: Vec<Lost>,
    /// Lost ranges that have not yet been reported to the partition.
    pub(super) new_losses: Vec<Lost>,
    /// The highest sequence in any segment that was dropped or rewritten. An entry of the
    /// write-ahead log (WAL) may point to messages in segment files instead of holding them, but
    /// only to messages above this sequence.
    pub(super) retired_seq: u64,
    /// The number of the last erasure.
    pub(super) erasures: u64,
    /// The erasures up to this number are complete: no file holds their messages.
    pub(super) erased: u64,
    /// The number of checkpoints that have begun.
    pub(super) epoch: u64,
    /// Files that only checkpoints or log entries still need.
    pub(super) obsolete: Vec<Obsolete>,
    /// Something changed since the last checkpoint that no log entry accounts for.
    pub(super) needs_checkpoint: bool,
    /// This partition's share of [`Shared::checkpoint_debt`]: bytes that bring the next checkpoint
    /// forward as if the WAL had grown by them.
    pub(super) debt: u64,
    pub(super) is_destroyed: bool,
    pub(super) writer: Writer,
    pub(super) loads: Loads,
    pub(super) compaction: Compaction,
    pub(super) excision: Excision,
    pub(super) salvage: Salvage,
}

impl SegmentList {
    pub(super) fn new(shared: Rc<Shared>, id: PartitionId) -> Self {
        Self {
            io: shared.io.for_partition(id),
            writer: Writer::new(shared.clone(), id),
            cache_credit: shared.options.cache_bytes.min(CACHE_CREDIT_INITIAL),
            shared,
            id,
            settings: Settings::default(),
            segments: VecDeque::new(),
            last_position: Cell::new(0),
            open: Batch::default(),
            usage: Usage::default(),
            last_seq: 0,
            last_time: 0,
            lost: Vec::new(),
            new_losses: Vec::new(),
            retired_seq: 0,
            erasures: 0,
            erased: 0,
            epoch: 0,
            obsolete: Vec::new(),
            needs_checkpoint: false,
            debt: 0,
            is_destroyed: false,
            loads: Loads::default(),
            compaction: Compaction::default(),
            excision: Excision::default(),
            salvage: Salvage::default(),
        }
    }

    #[inline]
    pub(super) fn totals(&self) -> Totals {
        let Usage { messages, bytes, with_headers } = self.usage;
        let first_seq = self.segments.front().map_or(0, |segment| segment.summary.first);
        let Self { last_seq, last_time, .. } = *self;
        Totals { messages, bytes, with_headers, first_seq, last_seq, last_time }
    }

    /// Appends a message. If its body lies in `buffer`, a long body is not copied.
    pub(super) fn append(&mut self, message: &Message<'_>, buffer: Option<&Bytes>) {
        assert!(message.seq > self.last_seq, "sequences ascend");
        let limit = self.batch_limit();
        if !self.open.has_capacity(message, limit) {
            let next = self.open.successor();
            self.close_batch(next);
        }
        if !self.has_active() {
            let segment = self.new_segment(message.seq, Phase::Active);
            self.segments.push_back(segment);
        }
        let buffer = buffer.filter(|_| message.body.len() >= self.writer.shared_bytes_min());
        let usage =
            if buffer.is_some() { self.open.push_record(message) } else { self.open.push(message) };
        let segment = self.segments.back_mut().expect("there is an active segment");
        // A segment needs no bitmap while every sequence in its range is live. This message leaves
        // a gap, so create the bitmap now.
        if segment.bitmap.is_none() && message.seq > segment.summary.last + 1 {
            segment.bitmap = Some(Part::Resident(Arc::new(segment.live_set(None).to_bitmap())));
        }
        if let Some(Part::Resident(bitmap)) = &mut segment.bitmap {
            Arc::make_mut(bitmap).insert(message.seq);
        }
        segment.summary.last = message.seq;
        segment.summary.last_time = message.time;
        segment.summary.usage += usage;
        self.usage += usage;
        self.last_seq = message.seq;
        self.last_time = message.time;
        if let Some(buffer) = buffer {
            let Batch { records, .. } = std::mem::take(&mut self.open);
            self.write_batch(records, buffer.slice_ref(message.body));
        } else if self.open.len() >= limit {
            self.close_batch(Batch::default());
        }
    }

    /// Removes a message, and returns its metadata, or `None` if it does not exist. A `Miss` means
    /// that a part of the segment must first be loaded from disk or repaired.
    pub(super) fn remove(&mut self, seq: u64, is_erasure: bool) -> Result<Option<Meta>, Miss> {
        let Some((index, live)) = self.locate(seq)? else { return Ok(None) };
        let (meta, usage) = self.with_record(index, seq, Need::Records, |record, records, _| {
            (records.meta(record), record.usage())
        })?;
        self.remove_located((index, live), seq, usage, is_erasure);
        Ok(Some(meta))
    }

    /// Removes a message without reading it. Returns whether it existed.
    pub(super) fn remove_known(&mut self, seq: u64, usage: Usage) -> Result<bool, Miss> {
        let Some(location) = self.locate(seq)? else { return Ok(false) };
        self.remove_located(location, seq, usage, false);
        Ok(true)
    }

    fn remove_located(
        &mut self,
        (index, live): (usize, LiveSet),
        seq: u64,
        usage: Usage,
        is_erasure: bool,
    ) {
        // This is the segment's last live message, so the segment must end up empty, even if its
        // counters from the manifest say that there is more.
        let is_only = seq == live.first && live.next(seq + 1).is_none();
        let usage = if is_only { self.segments[index].summary.usage } else { usage };
        self.usage -= usage;
        self.segments[index].summary.usage -= usage;
        if is_erasure {
            self.on_erase(&[index], Some(seq), self.segments[index].phase == Phase::Sealed);
        }
        if self.segments[index].summary.usage.messages == 0 {
            self.drop_segment(index);
        } else {
            self.remove_live(index, live, seq);
            if self.shared.is_disk_full.get() && self.is_sparse(index) {
                self.shared.can_free_space.set(true);
            }
            if is_erasure {
                self.seal(index);
            }
        }
    }

    pub(super) fn clear(&mut self) {
        self.open = Batch::default();
        self.usage = Usage::default();
        for segment in std::mem::take(&mut self.segments) {
            self.retire(&segment);
        }
    }

    /// Advances the background work: disk reads, checks of damaged files (salvage), compactions,
    /// erasures in place (excision) and writes. Returns whether work remains.
    pub(super) fn poll(&mut self) -> bool {
        self.poll_loads();
        let is_salvaging = self.poll_salvage();
        let is_compacting = self.poll_compaction();
        let is_excising = self.poll_excision();
        let is_writing = self.writer.poll();
        if self.is_erasing() {
            self.complete_erasures();
        }
        is_salvaging || is_compacting || is_excising || is_writing || !self.loads.is_empty()
    }

    /// Writes the open batch, and continues with `next`.
    pub(super) fn close_batch(&mut self, next: Batch) {
        let batch = std::mem::replace(&mut self.open, next);
        if !batch.is_empty() {
            self.write_batch(batch.records, batch.bodies.into());
        }
    }

    fn write_batch(&mut self, records: Arc<Records>, bodies: Bytes) {
        debug_assert_eq!(records.bodies_len(), bodies.len());
        let index = self.segments.len() - 1;
        let target = self.segment_target();
        let is_worth_caching = self.is_worth_caching();
        let segment = &mut self.segments[index];
        let compress = self.settings.compress;
        let entry = self.writer.append_batch(&mut segment.summary, &records, &bodies, compress);
        let key = (segment.key, entry.offset);
        if is_worth_caching && self.cache_credit > 0 {
            self.cache_credit = self.cache_credit.saturating_sub(bodies.len() as u64);
            // This copies shared bodies. They may be part of a much larger buffer, which the cache
            // would keep alive without counting it.
            let batch = (records, Some(Arc::new(Vec::from(bodies).into())));
            self.shared.caches.borrow_mut().offer_batch(key, batch);
        } else if !self.settings.has_random_reads {
            // A removal must read the message's record, so we cache the records at least. A
            // partition with `has_random_reads` skips this, because its subject index has the sizes
            // that a removal needs.
            self.shared.caches.borrow_mut().offer_batch(key, (records, None));
        }
        segment.directory_mut().push(entry);
        if segment.summary.len >= target || segment.directory_mut().len() >= BATCHES_MAX {
            self.seal(index);
        }
    }

    /// Ends the appends to a segment, if it is the active segment.
    pub(super) fn seal(&mut self, index: usize) {
        if self.segments[index].phase == Phase::Active {
            self.close_batch(Batch::default());
            self.segments[index].phase = Phase::Sealed;
            self.write_footer(index);
        }
    }

    /// Moves the directory of a sealed segment to its file, if the directory is still in memory.
    pub(super) fn write_footer(&mut self, index: usize) {
        let segment = &mut self.segments[index];
        let (Phase::Sealed, Part::Resident(directory)) = (segment.phase, &segment.directory) else {
            return;
        };
        let extent = self
            .writer
            .append_to_sealed(&mut segment.summary, |appender| appender.footer(directory));
        let mut caches = self.shared.caches.borrow_mut();
        caches.directories.offer((segment.key, extent.offset), directory.clone());
        segment.directory = Part::Stored(extent);
    }

    /// An empty segment whose first message will be `seq`.
    pub(super) fn new_segment(&self, seq: u64, phase: Phase) -> Segment {
        let file = self.shared.next_number();
        let fingerprint = self.shared.files.codec.fingerprint();
        let summary =
            Summary { file, first: seq, last: seq - 1, fingerprint, ..Summary::default() };
        Segment::new(self.shared.next_number(), summary, phase)
    }

    pub(super) fn drop_segment(&mut self, index: usize) {
        let segment = self.segments.remove(index).expect("the index is valid");
        if segment.phase == Phase::Active {
            self.open.clear();
        }
        self.shared.caches.borrow_mut().forget(&segment);
        self.retire(&segment);
    }

    /// Disposes of the file of a segment that has left the list.
    pub(super) fn retire(&mut self, segment: &Segment) {
        let Summary { file, len, last, needs_wipe, .. } = segment.summary;
        self.retired_seq = self.retired_seq.max(last);
        // Nothing was written, so there is no file.
        if len == 0 {
            return;
        }
        self.writer.cancel(file);
        // Until the file is deleted, it keeps erasures from completing: from the first whose
        // message it may hold, or else, to be safe, the latest.
        let blocked_erasure =
            self.is_erasing().then(|| segment.blocked_erasure().unwrap_or(self.erasures));
        let removal = Removal { file, needs_wipe, blocked_erasure };
        // Recovery may still need a file that a checkpoint or a WAL entry names. Such a file is
        // deleted only after a later checkpoint.
        if segment.is_referenced {
            self.obsolete.push(Obsolete { removal, len, epoch: self.epoch });
            self.needs_checkpoint = true;
            self.shared.can_free_space.set(true);
            self.shared.obsolete_bytes.update(|bytes| bytes + len);
        } else {
            self.writer.remove(removal);
        }
    }

    pub(super) fn has_active(&self) -> bool {
        self.segments.back().is_some_and(|segment| segment.phase == Phase::Active)
    }

    /// The index of the first segment that ends at or after `seq`.
    pub(super) fn position(&self, seq: u64) -> usize {
        let is_before = |segment: &Segment| segment.summary.last < seq;
        let last = self.last_position.get();
        let is_same = self.segments.get(last).is_some_and(|segment| !is_before(segment))
            && (last == 0 || is_before(&self.segments[last - 1]));
        if !is_same {
            self.last_position.set(self.segments.partition_point(is_before));
        }
        self.last_position.get()
    }

    pub(super) fn position_of(&self, key: u64) -> Option<usize> {
        self.segments.iter().position(|segment| segment.key == key)
    }

    /// The size at which a batch is closed. Compression works better on larger batches, and they
    /// are still short to read. Random reads are faster with smaller batches, but those make the
    /// directories larger. Small batches pay only while the directories fit into the cache, because
    /// loading a directory costs more than loading a large batch.
    pub(super) fn batch_limit(&self) -> usize {
        let options = &self.shared.options;
        let is_small = self.settings.has_random_reads
            && self.usage.weight() < options.cache_bytes * SMALL_BATCHES_CACHES_MAX;
        let bytes = options.batch_bytes * if self.settings.compress { 4 } else { 1 };
        if is_small { bytes / 4 } else { bytes }
    }

    /// The size at which the active segment is sealed. Messages that are removed from the front
    /// take space until their whole segment is dead, so a segment should be only a fraction of the
    /// partition.
    pub(super) fn segment_target(&self) -> u64 {
        let max = self.shared.options.segment_bytes;
        let target = (self.usage.weight() / 4).clamp(max / 16, max);
        self.settings
            .retained_bytes_hint
            .map_or(target, |hint| target.min((hint / 4).max(max / 128)))
    }

    /// Brings the next checkpoint forward, as if the WAL had grown by `bytes`.
    pub(super) fn add_debt(&mut self, bytes: u64) {
        self.debt += bytes;
        self.shared.checkpoint_debt.update(|debt| debt + bytes);
    }

    /// Removes `seq` from the live set of a segment, whose usage excludes it already.
    fn remove_live(&mut self, index: usize, live: LiveSet, seq: u64) {
        let segment = &mut self.segments[index];
        if seq == live.first {
            segment.summary.first = live.next(seq + 1).expect("a live message remains");
            if segment.summary.is_dense() {
                segment.bitmap = None;
            }
        } else if let Some(Part::Resident(bitmap)) = &mut segment.bitmap {
            // `live` shares the bitmap, so `make_mut` would copy it.
            drop(live);
            Arc::make_mut(bitmap).remove(seq);
            self.add_debt(BITMAP_DEBT * 2);
        } else {
            let mut bitmap: RoaringTreemap = live.to_bitmap();
            if self.settings.has_random_reads {
                bitmap = live::without_runs(&bitmap);
            }
            bitmap.remove(seq);
            let bytes = bitmap.serialized_size() as u64;
            segment.set_live(bitmap);
            self.add_debt(BITMAP_DEBT * bytes);
        }
    }

    /// Whether a file may still hold an erased message.
    pub(super) const fn is_erasing(&self) -> bool {
        self.erased < self.erasures
    }

    /// Erases the messages in a range that were lost to corruption. A salvage only takes a corrupt
    /// batch out of the directory, so its bytes stay in the file. Nothing records which file had
    /// which lost message, so all salvaged files that have not been rewritten are treated as
    /// holding them.
    pub(super) fn erase_lost(&mut self, first: u64, last: u64) {
        let next = self.lost.get(self.lost.partition_point(|lost| lost.last < first));
        if next.is_some_and(|lost| lost.first <= last) {
            let is_salvaged = |index: &usize| self.segments[*index].summary.needs_rewrite;
            let salvaged: Vec<_> = (0..self.segments.len()).filter(is_salvaged).collect();
            self.on_erase(&salvaged, None, false);
        }
    }

    /// Begins an erasure. The segments at `indexes` may hold the erased message.
    fn on_erase(&mut self, indexes: &[usize], seq: Option<u64>, was_sealed: bool) {
        self.erasures += 1;
        let number = self.erasures;
        for &index in indexes {
            let segment = &mut self.segments[index];
            let erasure = Erasure { number, seq, was_sealed };
            segment.on_erase(erasure);
            self.compaction.on_erase(segment.key, erasure);
        }
        self.obsolete.iter_mut().for_each(|obsolete| obsolete.removal.on_erase(number));
        self.writer.on_erase(number);
        self.shared.request_compaction(self.id);
        self.shared.schedule(self.id);
    }

    fn complete_erasures(&mut self) {
        let blocked = (self.segments.iter().map(Segment::blocked_erasure))
            .chain(self.obsolete.iter().map(|obsolete| obsolete.removal.blocked_erasure))
            .chain([self.compaction.blocked_erasure(), self.writer.blocked_erasure()]);
        let erased = blocked.flatten().min().map_or(self.erasures, |first| first.saturating_sub(1));
        if erased > self.erased {
            self.erased = erased;
            self.needs_checkpoint |= !self.is_erasing();
            self.io.wake();
        }
    }
}

/// The most batches in a segment. This bounds the directory, which stays in memory while the
/// segment is active.
const BATCHES_MAX: usize = 4096;
/// A partition with random reads uses small batches until its size is this many times the cache's.
/// The directories of its batches then fill a third of the space that is set aside for caching
/// directories.
const SMALL_BATCHES_CACHES_MAX: u64 = 8;
const CACHE_CREDIT_INITIAL: u64 = 2 << 20;
/// A changed bitmap must stay in memory until the next checkpoint. To bring that checkpoint
/// forward, each of its bytes counts as this many bytes of WAL growth.
const BITMAP_DEBT: u64 = 8;
