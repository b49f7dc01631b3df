//! Segment files: allocation, rotation, recycling and the choice of what to compact.
//!
//! A segment is zero-filled at creation and recycled once it has no live records, so that an fsync
//! need not update file metadata. Under heavy load segments are only preallocated. Spare segments
//! reveal a full disk before a write fails.
//!
//! When obsolete records dominate, compaction copies live ones to the end of the journal.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use ring::file::{Access, PAGE, Preallocation};
use ring::{Errno, File, FileOp, Op, OwnedFile, Time, Token};

use super::Position;
use super::freed::Freed;

/// Token indexes of the journal's operations.
pub(super) const WRITE: u32 = 0;
pub(super) const CREATE: u32 = 1;
/// Closes and removals, whose results are ignored.
pub(super) const CLEANUP: u32 = 2;
pub(super) const FREE: u32 = 3;
pub(super) const READ: u32 = 4;
/// The removal of a segment that is not encrypted with the current key.
pub(super) const REMOVE_OUTDATED: u32 = 5;

/// The target number of spare segments.
const READY: usize = 2;
/// Spare segments held back on a full disk, to make space for the freed set.
const RESERVED: usize = 1;
/// Spare segments beyond this are deleted.
const READY_MAX: usize = 3;
/// Compaction starts when obsolete data exceeds both this many segments and half of the total.
const SPARSE_MIN: u64 = 4;
/// The maximum number of segments whose spans overlap.
const OVERLAPPING_MAX: usize = 4;
/// Segments that fill faster than this are not zero-filled. That would halve the disk's throughput,
/// and large blocks amortize the metadata updates.
const FAST: Duration = Duration::from_secs(2);
/// The retry interval on a full disk.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A segment file and the index of its durable records.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) file: OwnedFile,
    /// The position before its first record.
    pub(super) after: Position,
    /// The last record.
    pub(super) last: Position,
    /// Its blocks, in order.
    pub(super) blocks: Vec<BlockStart>,
    /// The size of each record, in order; zero once the record is obsolete.
    sizes: Vec<RecordSize>,
    /// The sum of `sizes`.
    live_bytes: u64,
    /// It may contain tombstones.
    pub(super) has_tombstones: bool,
    /// It has blocks that are not encrypted with the current key, so it is compacted and deleted.
    pub(super) is_outdated: bool,
    /// It is deleted instead of recycled, because a write failed or its size is wrong.
    pub(super) is_bad: bool,
    pub(super) state: SegmentState,
}

/// The size of a record in two bytes, because one is kept in memory for every record on disk.
/// Exact below 32 KiB, and rounded up to whole KiB above.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecordSize(u16);

impl RecordSize {
    const IN_KIB: u16 = 1 << 15;

    /// The size of the record with this body, including its header. Never zero.
    pub(super) fn of(body: &[u8]) -> Self {
        let bytes = super::RECORD_HEADER + body.len();
        match u16::try_from(bytes) {
            Ok(exact) if exact < Self::IN_KIB => Self(exact),
            _ => {
                let kib = u16::try_from(bytes.div_ceil(1024)).unwrap_or(u16::MAX);
                Self(kib.saturating_add(Self::IN_KIB))
            }
        }
    }

    fn bytes(self) -> u64 {
        match self.0.checked_sub(Self::IN_KIB) {
            Some(kib) => u64::from(kib) * 1024,
            None => self.0.into(),
        }
    }
}

/// What an obsolete record means for its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reclaimable {
    /// The segment has shrunk enough to reconsider compaction.
    Partly,
    /// The segment has no live record left.
    Entirely,
}

/// A block's file offsets and record range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockStart {
    /// The position before its first record.
    pub(super) after: Position,
    pub(super) last: Position,
    pub(super) at: u64,
    /// The end offset, including padding.
    pub(super) end: u64,
    /// The index of its first record in the segment's `sizes`.
    first_record: usize,
}

/// The lifecycle of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SegmentState {
    /// In use.
    Live,
    /// Its live records are being copied forward.
    Compacting,
    /// All live records have been copied.
    Compacted,
    /// It is recycled once the freed set is durable.
    Freeing,
}

impl Segment {
    /// An empty segment.
    pub(super) const fn new(path: PathBuf, file: OwnedFile) -> Self {
        Self {
            path,
            file,
            after: Position(0),
            last: Position(0),
            blocks: Vec::new(),
            sizes: Vec::new(),
            live_bytes: 0,
            has_tombstones: false,
            is_outdated: false,
            is_bad: false,
            state: SegmentState::Live,
        }
    }

    /// Resets it to an empty segment whose first record will follow `after`.
    fn begin(&mut self, after: Position) {
        self.after = after;
        self.last = after;
        self.blocks = Vec::new();
        self.sizes = Vec::new();
        self.live_bytes = 0;
        self.has_tombstones = false;
        self.is_outdated = false;
        self.is_bad = false;
        self.state = SegmentState::Live;
    }

    /// Retires the segment after a failed write.
    pub(super) fn retire(&mut self, durable: Position) {
        self.is_bad = true;
        if self.blocks.is_empty() {
            // Keep the segments sorted by position.
            (self.after, self.last) = (durable, durable);
        }
    }

    /// Indexes a durable block.
    pub(super) fn add(&mut self, block: &Written) {
        if self.blocks.is_empty() {
            self.after = block.after;
        }
        let Written { after, last, at, .. } = *block;
        let end = at + block.bytes.next_multiple_of(PAGE as u64);
        self.blocks.push(BlockStart { after, last, at, end, first_record: self.sizes.len() });
        self.last = block.last;
        assert_eq!(block.sizes.len() as u64, last.0 - after.0, "one size for each record");
        self.sizes.extend_from_slice(&block.sizes);
        self.live_bytes += block.sizes.iter().map(|size| size.bytes()).sum::<u64>();
        self.has_tombstones |= block.has_tombstones;
        self.is_outdated |= block.is_outdated;
    }

    /// Marks a record as obsolete. Returns the bytes released, or `None` if it is not here.
    fn mark_obsolete(&mut self, at: Position) -> Option<u64> {
        let block = &self.blocks[self.block_with(at)?];
        let index = block.first_record + usize::try_from(at.0 - block.after.0 - 1).ok()?;
        let bytes = std::mem::take(&mut self.sizes[index]).bytes();
        self.live_bytes -= bytes;
        Some(bytes)
    }

    const fn is_obsolete(&self) -> bool {
        self.live_bytes == 0
    }

    /// The index of the block containing `at`.
    fn block_with(&self, at: Position) -> Option<usize> {
        let block = self.blocks.partition_point(|block| block.after < at).checked_sub(1)?;
        (at <= self.blocks[block].last).then_some(block)
    }
}

/// A durable block.
#[derive(Debug)]
pub(super) struct Written {
    pub(super) after: Position,
    pub(super) last: Position,
    pub(super) at: u64,
    /// Its length without padding.
    pub(super) bytes: u64,
    pub(super) sizes: Vec<RecordSize>,
    pub(super) has_tombstones: bool,
    /// It is not encrypted with the current key.
    pub(super) is_outdated: bool,
}

#[derive(Debug)]
pub(super) struct Segments {
    pub(super) directory: PathBuf,
    /// The size of a segment file.
    pub(super) bytes: u64,
    pub(super) access: Access,
    /// The active segment.
    pub(super) current: Segment,
    /// The write offset in the active segment.
    pub(super) at: u64,
    /// Oldest first.
    pub(super) full: VecDeque<Segment>,
    /// Spare segments.
    pub(super) ready: Vec<Segment>,
    /// Removals of outdated segments that are in flight or have failed.
    pub(super) outdated_removals: usize,
    /// The next file number.
    pub(super) next: u64,
    /// The segment being created.
    pub(super) creating: Option<PathBuf>,
    /// Whether a rotation happened since the last check, and the time of the previous one.
    pub(super) has_rotated: bool,
    pub(super) rotated_at: Time,
    /// The last segment filled within [`FAST`].
    pub(super) is_fast: bool,
    /// The time and error of the last creation, if it failed.
    pub(super) failed: Option<(Time, Errno)>,
}

impl Segments {
    /// Allocates `length` bytes for a block, rotating if needed. `None` if no segment is spare.
    pub(super) fn allocate(&mut self, length: u64, after: Position) -> Option<(File, u64)> {
        if self.at > 0 && self.at + length > self.bytes {
            self.rotate(after)?;
        }
        let at = self.at;
        if at == 0 {
            self.current.begin(after);
        }
        self.at += length;
        // A block that is longer than a segment extends an empty one.
        self.current.is_bad |= self.at > self.bytes;
        Some((self.current.file.id(), at))
    }

    /// Rotates to a spare segment, if there is one.
    pub(super) fn rotate(&mut self, after: Position) -> Option<()> {
        if self.failed.is_some() && self.ready.len() <= RESERVED {
            return None;
        }
        let mut next = self.ready.pop()?;
        next.begin(after);
        let full = std::mem::replace(&mut self.current, next);
        let index = self.full.partition_point(|segment| segment.after <= full.after);
        self.full.insert(index, full);
        self.at = 0;
        self.has_rotated = true;
        Some(())
    }

    /// Releases all open files, for closing.
    pub(super) fn into_files(self) -> impl Iterator<Item = OwnedFile> {
        let all = self.full.into_iter().chain([self.current]).chain(self.ready);
        all.map(|segment| segment.file)
    }

    /// Finds a segment by file, newest first.
    pub(super) fn of_file(&mut self, file: File) -> Option<&mut Segment> {
        let newest = std::iter::once(&mut self.current).chain(self.full.iter_mut().rev());
        newest.into_iter().find(|segment| segment.file.id() == file)
    }

    /// The index of the full segment containing `at`. Spans may overlap after a retried write.
    fn find_full(&self, at: Position) -> Option<usize> {
        let end = self.full.partition_point(|segment| segment.after < at);
        let near = end.saturating_sub(OVERLAPPING_MAX)..end;
        near.rev().find(|number| self.full[*number].block_with(at).is_some())
    }

    /// The segment containing the durable record `at`.
    fn find(&self, at: Position) -> Option<&Segment> {
        if self.current.block_with(at).is_some() {
            return Some(&self.current);
        }
        self.find_full(at).map(|number| &self.full[number])
    }

    /// The position before the first block that has records after `after`.
    pub(super) fn next_block(&self, after: Position) -> Option<Position> {
        let all = self.full.iter().chain([&self.current]).filter(|it| it.last > after);
        let next = |segment: &Segment| {
            let block = segment.blocks.partition_point(|block| block.last <= after);
            segment.blocks.get(block).map(|block| block.after)
        };
        all.filter_map(next).min()
    }

    /// Whether the record is in a segment that is not being compacted or freed.
    pub(super) fn holds(&self, at: Position) -> bool {
        self.find(at).is_some_and(|segment| segment.state == SegmentState::Live)
    }

    /// Like [`holds`](Self::holds), for any record of `span`.
    pub(super) fn holds_any(&self, span: Span) -> bool {
        let all = self.full.iter().chain([&self.current]);
        let mut live = all.filter(|segment| segment.state == SegmentState::Live);
        live.any(|segment| segment.after < span.last && segment.last > span.after)
    }

    /// Marks a durable record as obsolete.
    pub(super) fn mark_obsolete(&mut self, at: Position) -> Option<Reclaimable> {
        if self.current.mark_obsolete(at).is_some() {
            return None;
        }
        let number = self.find_full(at)?;
        let released = self.full[number].mark_obsolete(at)?;
        match self.full[number].live_bytes {
            0 => Some(Reclaimable::Entirely),
            // Choosing a segment scans all of them, so do it only when one has halved.
            live => (live.ilog2() < (live + released).ilog2()).then_some(Reclaimable::Partly),
        }
    }

    /// Schedules all full segments up to `last` for reuse, whatever they contain.
    pub(super) fn discard(&mut self, last: Position) {
        for segment in
            self.full.iter_mut().filter(|it| it.last <= last && it.state != SegmentState::Freeing)
        {
            segment.state = SegmentState::Compacted;
        }
    }

    /// Whether obsolete records take twice the space at which compaction starts.
    pub(super) fn has_compaction_backlog(&self) -> bool {
        let live: u64 = self.full.iter().map(|segment| segment.live_bytes).sum();
        self.full.len() as u64 * self.bytes > live + 2 * live.max(SPARSE_MIN * self.bytes)
    }

    /// Plans a read of the block containing `at`, plus following blocks up to `max` bytes.
    pub(super) fn locate(&self, at: Position, max: u64) -> Option<Located> {
        let segment = self.find(at)?;
        let mut blocks = segment.blocks[segment.block_with(at)?..].iter();
        let first = blocks.next()?;
        let mut located =
            Located { file: segment.file.id(), bytes: first.at..first.end, blocks: vec![*first] };
        for block in blocks {
            if block.at < located.bytes.end || block.end - first.at > max {
                break;
            }
            located.bytes.end = block.end;
            located.blocks.push(*block);
        }
        Some(located)
    }

    /// The bytes that can be written without creating a segment.
    pub(super) fn free_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.at)
            + self.bytes * self.ready.len().saturating_sub(RESERVED) as u64
    }

    /// Deletes a spare segment to free disk space.
    pub(super) fn remove_spare(&mut self, ops: &mut Vec<(Token, Op)>) {
        if let Some(segment) = self.ready.pop() {
            self.remove(segment, ops);
        }
    }

    /// Selects the segment with the fewest live bytes, if compaction is worthwhile.
    pub(super) fn select_for_compaction(&mut self, is_used: impl Fn(File) -> bool) -> Option<Span> {
        if self.full.iter().any(|segment| segment.state != SegmentState::Live) {
            // Dropping a tombstone is safe only once the previous segment is really gone.
            return None;
        }
        let is_live =
            |segment: &&Segment| segment.state == SegmentState::Live && !is_used(segment.file.id());
        let live = self.full.iter().filter(is_live);
        let live_bytes: u64 = live.clone().map(|segment| segment.live_bytes).sum();
        let all = live.clone().count() as u64 * self.bytes;
        let is_worth = all - live_bytes.min(all) > (SPARSE_MIN * self.bytes).max(all / 2);
        // The copies need space too.
        let has_space = self.failed.is_none() || self.free_bytes() > self.bytes;
        // Key rotation has priority.
        let rank = |segment: &&Segment| (!segment.is_outdated, segment.live_bytes);
        let sparsest = live.min_by_key(rank)?;
        let span = Span { after: sparsest.after, last: sparsest.last };
        if !has_space || !(is_worth || sparsest.is_obsolete() || sparsest.is_outdated) {
            return None;
        }
        let chosen = self.full.iter_mut().find(|segment| segment.after == span.after)?;
        chosen.state = SegmentState::Compacting;
        Some(span)
    }

    /// Marks the segment of `span` as compacted.
    pub(super) fn finish_compaction(&mut self, span: Span) {
        let matches =
            |segment: &&mut Segment| segment.after == span.after && segment.last == span.last;
        if let Some(segment) = self.full.iter_mut().find(matches) {
            segment.state = SegmentState::Compacted;
        }
    }

    /// Marks reclaimable segments without I/O in flight and adds their records to `freed`. Returns
    /// whether any segment is marked.
    pub(super) fn mark(&mut self, freed: &mut Freed, is_used: impl Fn(File) -> bool) -> bool {
        for segment in &mut self.full {
            let is_obsolete = segment.is_obsolete() && !segment.has_tombstones;
            let is_reclaimable = is_obsolete || segment.state == SegmentState::Compacted;
            if is_reclaimable
                && segment.state != SegmentState::Freeing
                && !is_used(segment.file.id())
            {
                segment.state = SegmentState::Freeing;
                segment.blocks.iter().for_each(|block| freed.insert(block.after, block.last));
            }
        }
        self.full.iter().any(|segment| segment.state == SegmentState::Freeing)
    }

    /// Recycles or deletes the marked segments, except those with a read in flight.
    pub(super) fn free_marked(
        &mut self,
        ops: &mut Vec<(Token, Op)>,
        is_used: impl Fn(File) -> bool,
    ) {
        let all = std::mem::take(&mut self.full).into_iter();
        let is_free = |it: &Segment| it.state == SegmentState::Freeing && !is_used(it.file.id());
        let (freed, live): (Vec<_>, Vec<_>) = all.partition(is_free);
        self.full = live.into();
        for mut segment in freed {
            if !segment.is_bad && !segment.is_outdated && self.ready.len() < READY_MAX {
                segment.begin(Position(0));
                self.ready.insert(0, segment);
                continue;
            }
            self.remove(segment, ops);
        }
    }

    fn remove(&mut self, segment: Segment, ops: &mut Vec<(Token, Op)>) {
        self.outdated_removals += usize::from(segment.is_outdated);
        let removal = if segment.is_outdated { REMOVE_OUTDATED } else { CLEANUP };
        ops.push((Token::new(CLEANUP, 0), Op::File(FileOp::Close { file: segment.file })));
        ops.push((Token::new(removal, 0), Op::File(FileOp::Remove { path: segment.path })));
    }

    /// Reports the end of a key rotation, only once the last outdated file is gone.
    pub(super) fn on_outdated_removed(&mut self, result: Result<(), Errno>) {
        if let Err(error) = result {
            tracing::warn!("Cannot remove a journal segment that lacks the current key: {error}");
            return;
        }
        // A rollback reopens the journal, so the removal may predate this counter.
        self.outdated_removals = self.outdated_removals.saturating_sub(1);
        if self.outdated_removals == 0 && !self.full.iter().any(|segment| segment.is_outdated) {
            tracing::info!("JetStream: everything stored is encrypted with the current key now");
        }
    }

    /// Creates a segment if there are too few spares.
    pub(super) fn replenish(&mut self, now: Time, ops: &mut Vec<(Token, Op)>) {
        if std::mem::take(&mut self.has_rotated) {
            self.is_fast = now < self.rotated_at + FAST;
            self.rotated_at = now;
        }
        let is_too_early = self.failed.is_some_and(|(at, _)| now < at + RETRY_INTERVAL);
        // An unused journal needs no spares.
        let is_unused = self.at == 0 && self.full.is_empty();
        if is_unused || self.ready.len() >= READY || self.creating.is_some() || is_too_early {
            return;
        }
        let path = self.directory.join(name(self.next));
        self.next += 1;
        let preallocation =
            if self.is_fast { Preallocation::Reserved } else { Preallocation::Written };
        let access = self.access;
        let create = FileOp::Create { path: path.clone(), size: self.bytes, preallocation, access };
        self.creating = Some(path);
        ops.push((Token::new(CREATE, 0), Op::File(create)));
    }

    /// Handles the result of creating a segment.
    pub(super) fn on_created(&mut self, now: Time, result: Result<(OwnedFile, u64), Errno>) {
        let Some(path) = self.creating.take() else { return };
        self.failed = result.as_ref().err().map(|error| (now, *error));
        if let Ok((file, _)) = result {
            self.ready.push(Segment::new(path, file));
        }
    }
}

/// A range of positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The exclusive start.
    pub after: Position,
    /// The inclusive end.
    pub last: Position,
}

impl Span {
    /// Whether `at` is in the range.
    #[must_use]
    pub fn contains(&self, at: Position) -> bool {
        at > self.after && at <= self.last
    }
}

/// Consecutive blocks of one segment.
#[derive(Debug)]
pub(super) struct Located {
    pub(super) file: File,
    pub(super) bytes: std::ops::Range<u64>,
    pub(super) blocks: Vec<BlockStart>,
}

/// A segment's file name. Segments are recycled, so names do not reflect journal order.
pub(super) fn name(number: u64) -> String {
    format!("{number:08}.journal")
}

/// Parses a segment's file name; `None` for other files.
pub(super) fn number_of(name: &str) -> Option<u64> {
    name.strip_suffix(".journal")?.parse().ok()
}
