//! The files of a journal: which one is written, which are full, and which are ready.
//!
//! A segment is filled with zeros once, when it is made, and used again when none of its records is needed: so a write
//! changes no metadata. Under a load that fills segments quickly their room is only reserved. Some are always ready, so that a full disk shows before anything fails.
//!
//! Where most records of many segments are of no use, those that are needed move to the end of the journal.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use ring::file::{Access, PAGE, Preallocation};
use ring::{Errno, File, FileOp, Op, Time, Token};

use super::Position;
use super::freed::Freed;

/// Tokens of the journal's operations have these indexes.
pub(super) const WRITE: u32 = 0;
pub(super) const MAKE: u32 = 1;
/// The end of these changes nothing.
pub(super) const TIDY: u32 = 2;
pub(super) const FREE: u32 = 3;
pub(super) const READ: u32 = 4;

/// Segments that should be ready beside the one that is written.
const READY: usize = 2;
/// While the disk is full, this last one is not written: its room may be needed to free others.
const KEPT: usize = 1;
/// Freed segments beyond this are removed.
const READY_MAX: usize = 3;
/// Records move when more than this many segments would be free, and more than half of all.
const SPARSE_MIN: u64 = 4;
/// Segments whose spans may have a place in common.
const OVERLAPPING_MAX: usize = 4;
/// Segments that are needed faster than this are not filled with zeros: that would take half of what the disk can do, and
/// the blocks that come as fast are so long that changed metadata costs little.
const FAST: Duration = Duration::from_secs(2);
/// A disk without room is asked again after this time.
pub(super) const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// One file, and what is known of its records that are on disk.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) file: File,
    /// The place before the first record.
    pub(super) after: Position,
    /// The last record.
    pub(super) last: Position,
    /// Where its blocks begin, in order.
    pub(super) blocks: Vec<BlockStart>,
    /// The size of each record, in order; zero once the record is obsolete.
    sizes: Vec<RecordSize>,
    /// The sum of `sizes`.
    live_bytes: u64,
    /// It may have records that end older ones.
    pub(super) has_ends: bool,
    /// It has blocks of another key, or such that are not encrypted while others are. Its records move, and it is not
    /// used again.
    pub(super) is_outdated: bool,
    /// A write failed; it is not used again.
    pub(super) is_bad: bool,
    pub(super) fate: Fate,
}

/// The size of a record in two bytes, because one is kept in memory for every record on disk.
/// Exact below 32 KiB, and rounded up to whole KiB above.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecordSize(u16);

impl RecordSize {
    const IN_KIB: u16 = 1 << 15;

    /// The size of the record with this body, including its header. Never zero.
    pub(super) fn of(body: &[u8]) -> Self {
        let bytes = super::RECORD_HEAD + body.len();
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

/// Where a block begins, and which records it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockStart {
    /// The place before its first record.
    pub(super) after: Position,
    pub(super) last: Position,
    pub(super) at: u64,
    /// Where its last page ends.
    pub(super) end: u64,
    /// The index of its first record in the segment's `sizes`.
    first_record: usize,
}

/// The fate of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// Some of its records are needed.
    Stays,
    /// The records that are needed are being appended again.
    Moves,
    /// They have been.
    Moved,
    /// It is free as soon as that is known on disk.
    Going,
}

impl Segment {
    /// One without records.
    pub(super) const fn new(path: PathBuf, file: File) -> Self {
        Self {
            path,
            file,
            after: Position(0),
            last: Position(0),
            blocks: Vec::new(),
            sizes: Vec::new(),
            live_bytes: 0,
            has_ends: false,
            is_outdated: false,
            is_bad: false,
            fate: Fate::Stays,
        }
    }

    /// Makes it one without records again, whose first one will follow `after`.
    fn begin(&mut self, after: Position) {
        let (path, file) = (std::mem::take(&mut self.path), self.file);
        *self = Self { after, last: after, ..Self::new(path, file) };
    }

    /// A write has failed: no block comes any more, and it is not used again.
    pub(super) fn give_up(&mut self, durable: Position) {
        self.is_bad = true;
        if self.blocks.is_empty() {
            // Segments stay in the order of their first records.
            (self.after, self.last) = (durable, durable);
        }
    }

    /// A block is on disk.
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
        self.has_ends |= block.has_ends;
        self.is_outdated |= block.is_outdated;
    }

    /// Marks a record as obsolete. Returns the bytes released, or `None` if it is not here.
    fn forget(&mut self, at: Position) -> Option<u64> {
        let block = &self.blocks[self.block_with(at)?];
        let index = block.first_record + usize::try_from(at.0 - block.after.0 - 1).ok()?;
        let bytes = std::mem::take(&mut self.sizes[index]).bytes();
        self.live_bytes -= bytes;
        Some(bytes)
    }

    const fn is_useless(&self) -> bool {
        self.live_bytes == 0
    }

    /// The number of the block that has a record.
    fn block_with(&self, at: Position) -> Option<usize> {
        let block = self.blocks.partition_point(|block| block.after < at).checked_sub(1)?;
        (at <= self.blocks[block].last).then_some(block)
    }
}

/// A block that is on disk.
#[derive(Debug)]
pub(super) struct Written {
    pub(super) after: Position,
    pub(super) last: Position,
    pub(super) at: u64,
    /// Bytes of the block, not padded.
    pub(super) bytes: u64,
    pub(super) sizes: Vec<RecordSize>,
    pub(super) has_ends: bool,
    /// It is not encrypted as new ones are.
    pub(super) is_outdated: bool,
}

#[derive(Debug)]
pub(super) struct Segments {
    pub(super) directory: PathBuf,
    pub(super) bytes: u64,
    pub(super) access: Access,
    /// The one that is written.
    pub(super) current: Segment,
    /// Where its next block goes.
    pub(super) at: u64,
    /// Oldest first.
    pub(super) full: VecDeque<Segment>,
    pub(super) ready: Vec<Segment>,
    /// The number in the name of the next one.
    pub(super) next: u64,
    /// The path of the one that is being made.
    pub(super) making: Option<PathBuf>,
    /// The last one was filled since this was looked at, and when that was.
    pub(super) has_turned: bool,
    pub(super) turned_at: Time,
    /// It was filled soon after the one before.
    pub(super) is_fast: bool,
    /// When the last one could not be made, and why.
    pub(super) failed: Option<(Time, Errno)>,
}

impl Segments {
    /// A place for a block of `length` bytes whose records follow `after`; none while no segment is ready.
    pub(super) fn place(&mut self, length: u64, after: Position) -> Option<(File, u64)> {
        if self.at + length > self.bytes {
            self.turn_over(after)?;
        }
        let at = self.at;
        if at == 0 {
            self.current.begin(after);
        }
        self.at += length;
        Some((self.current.file, at))
    }

    /// Goes on with the next segment, if one is ready.
    pub(super) fn turn_over(&mut self, after: Position) -> Option<()> {
        if self.failed.is_some() && self.ready.len() <= KEPT {
            return None;
        }
        let mut next = self.ready.pop()?;
        next.begin(after);
        let full = std::mem::replace(&mut self.current, next);
        let place = self.full.partition_point(|segment| segment.after <= full.after);
        self.full.insert(place, full);
        self.at = 0;
        self.has_turned = true;
        Some(())
    }

    /// All of its files.
    pub(super) fn files(&self) -> impl Iterator<Item = File> {
        let all = self.full.iter().chain([&self.current]).chain(&self.ready);
        all.map(|segment| segment.file)
    }

    /// The segment of a file, which is one of the newest.
    pub(super) fn of_file(&mut self, file: File) -> Option<&mut Segment> {
        let newest = std::iter::once(&mut self.current).chain(self.full.iter_mut().rev());
        newest.into_iter().find(|segment| segment.file == file)
    }

    /// The number of the full segment that has a record. After a failed write the spans of neighbours may overlap.
    fn find_full(&self, at: Position) -> Option<usize> {
        let end = self.full.partition_point(|segment| segment.after < at);
        let near = end.saturating_sub(OVERLAPPING_MAX)..end;
        near.rev().find(|number| self.full[*number].block_with(at).is_some())
    }

    /// The segment that has a record on disk.
    fn find(&self, at: Position) -> Option<&Segment> {
        if self.current.block_with(at).is_some() {
            return Some(&self.current);
        }
        self.find_full(at).map(|number| &self.full[number])
    }

    /// The place before the first block with records behind `after`.
    pub(super) fn next_block(&self, after: Position) -> Option<Position> {
        let all = self.full.iter().chain([&self.current]).filter(|it| it.last > after);
        let next = |segment: &Segment| {
            let block = segment.blocks.partition_point(|block| block.last <= after);
            segment.blocks.get(block).map(|block| block.after)
        };
        all.filter_map(next).min()
    }

    /// Whether a record is in a segment that stays.
    pub(super) fn holds(&self, at: Position) -> bool {
        self.find(at).is_some_and(|segment| segment.fate == Fate::Stays)
    }

    /// Whether any record of a span is in a segment that stays.
    pub(super) fn holds_any(&self, span: Span) -> bool {
        let all = self.full.iter().chain([&self.current]);
        let mut staying = all.filter(|segment| segment.fate == Fate::Stays);
        staying.any(|segment| segment.after < span.last && segment.last > span.after)
    }

    /// Marks a durable record as obsolete.
    pub(super) fn forget(&mut self, at: Position) -> Option<Reclaimable> {
        if self.current.forget(at).is_some() {
            return None;
        }
        let number = self.find_full(at)?;
        let released = self.full[number].forget(at)?;
        match self.full[number].live_bytes {
            0 => Some(Reclaimable::Entirely),
            // Choosing a segment scans all of them, so do it only when one has halved.
            live => (live.ilog2() < (live + released).ilog2()).then_some(Reclaimable::Partly),
        }
    }

    /// Schedules all full segments up to `last` for reuse, whatever they contain.
    pub(super) fn discard(&mut self, last: Position) {
        for segment in self.full.iter_mut().filter(|it| it.last <= last && it.fate != Fate::Going) {
            segment.fate = Fate::Moved;
        }
    }

    /// Whether obsolete records take twice the space at which compaction starts.
    pub(super) fn has_compaction_backlog(&self) -> bool {
        let live: u64 = self.full.iter().map(|segment| segment.live_bytes).sum();
        self.full.len() as u64 * self.bytes > live + 2 * live.max(SPARSE_MIN * self.bytes)
    }

    /// The file and the bytes from the block with a record on, up to `most` bytes, but at least that block.
    pub(super) fn locate(&self, at: Position, most: u64) -> Option<Located> {
        let segment = self.find(at)?;
        let mut blocks = segment.blocks[segment.block_with(at)?..].iter();
        let first = blocks.next()?;
        let mut located =
            Located { file: segment.file, bytes: first.at..first.end, blocks: vec![*first] };
        for block in blocks {
            if block.at < located.bytes.end || block.end - first.at > most {
                break;
            }
            located.bytes.end = block.end;
            located.blocks.push(*block);
        }
        Some(located)
    }

    /// Bytes that can be written while no new segment can be made.
    pub(super) fn room(&self) -> u64 {
        self.bytes - self.at + self.bytes * self.ready.len().saturating_sub(KEPT) as u64
    }

    /// Gives a ready segment up for the room that it takes, if there is one.
    pub(super) fn give_room(&mut self, ops: &mut Vec<(Token, Op)>) {
        if let Some(segment) = self.ready.pop() {
            remove(segment, ops);
        }
    }

    /// Chooses a segment whose few records that are needed should move, if much room would come of that, or none is.
    pub(super) fn sparse(&mut self, is_used: impl Fn(File) -> bool) -> Option<Span> {
        if self.full.iter().any(|segment| segment.fate != Fate::Stays) {
            // Records that end others may rely on its being gone.
            return None;
        }
        let stays = |segment: &&Segment| segment.fate == Fate::Stays && !is_used(segment.file);
        let staying = self.full.iter().filter(stays);
        let useful: u64 = staying.clone().map(|segment| segment.live_bytes).sum();
        let all = staying.clone().count() as u64 * self.bytes;
        let is_worth = all - useful.min(all) > (SPARSE_MIN * self.bytes).max(all / 2);
        // Those that are moved need room themselves.
        let has_room = self.failed.is_none() || self.room() > self.bytes;
        // Those with another key come first.
        let rank = |segment: &&Segment| (!segment.is_outdated, segment.live_bytes);
        let sparsest = staying.min_by_key(rank)?;
        let span = Span { after: sparsest.after, last: sparsest.last };
        if !has_room || !(is_worth || sparsest.is_useless() || sparsest.is_outdated) {
            return None;
        }
        let chosen = self.full.iter_mut().find(|segment| segment.after == span.after)?;
        chosen.fate = Fate::Moves;
        Some(span)
    }

    /// All records of a span that are needed have been appended again.
    pub(super) fn moved(&mut self, span: Span) {
        let is_it =
            |segment: &&mut Segment| segment.after == span.after && segment.last == span.last;
        if let Some(segment) = self.full.iter_mut().find(is_it) {
            segment.fate = Fate::Moved;
        }
    }

    /// Decides which segments go, but for those that are in use, and adds their records to `freed`. Says whether
    /// there are any.
    pub(super) fn mark(&mut self, freed: &mut Freed, is_used: impl Fn(File) -> bool) -> bool {
        for segment in &mut self.full {
            let is_useless = segment.is_useless() && !segment.has_ends;
            let is_over = is_useless || segment.fate == Fate::Moved;
            if is_over && segment.fate != Fate::Going && !is_used(segment.file) {
                segment.fate = Fate::Going;
                segment.blocks.iter().for_each(|block| freed.insert(block.after, block.last));
            }
        }
        self.full.iter().any(|segment| segment.fate == Fate::Going)
    }

    /// The segments that were marked are used again, but for those that are read just now: a reader may have asked for a
    /// record that has become useless.
    pub(super) fn free_marked(
        &mut self,
        ops: &mut Vec<(Token, Op)>,
        is_used: impl Fn(File) -> bool,
    ) {
        let all = std::mem::take(&mut self.full).into_iter();
        let is_free = |it: &Segment| it.fate == Fate::Going && !is_used(it.file);
        let (going, staying): (Vec<_>, Vec<_>) = all.partition(is_free);
        self.full = staying.into();
        let is_outdated = |segment: &Segment| segment.is_outdated;
        if going.iter().any(is_outdated) && !self.full.iter().any(is_outdated) {
            tracing::info!("JetStream: everything stored is encrypted with the current key now");
        }
        for mut segment in going {
            if !segment.is_bad && !segment.is_outdated && self.ready.len() < READY_MAX {
                segment.begin(Position(0));
                self.ready.insert(0, segment);
                continue;
            }
            remove(segment, ops);
        }
    }

    /// Has a segment made, when too few are ready.
    pub(super) fn replenish(&mut self, now: Time, ops: &mut Vec<(Token, Op)>) {
        if std::mem::take(&mut self.has_turned) {
            self.is_fast = now < self.turned_at + FAST;
            self.turned_at = now;
        }
        let is_too_early = self.failed.is_some_and(|(at, _)| now < at + AGAIN_AFTER);
        // A journal that is not used takes no more room than it must.
        let is_unused = self.at == 0 && self.full.is_empty();
        if is_unused || self.ready.len() >= READY || self.making.is_some() || is_too_early {
            return;
        }
        let path = self.directory.join(name(self.next));
        self.next += 1;
        let room = if self.is_fast { Preallocation::Reserved } else { Preallocation::Written };
        let access = self.access;
        let make = FileOp::Create { path: path.clone(), size: self.bytes, room, access };
        self.making = Some(path);
        ops.push((Token::new(MAKE, 0), Op::File(make)));
    }

    /// A segment was made, or could not be.
    pub(super) fn made(&mut self, now: Time, result: Result<(File, u64), Errno>) {
        let Some(path) = self.making.take() else { return };
        self.failed = result.err().map(|error| (now, error));
        if let Ok((file, _)) = result {
            self.ready.push(Segment::new(path, file));
        }
    }
}

/// Records that follow a place, up to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The place before the first one.
    pub after: Position,
    /// The last one.
    pub last: Position,
}

impl Span {
    /// Whether a record is one of them.
    #[must_use]
    pub fn contains(&self, at: Position) -> bool {
        at > self.after && at <= self.last
    }
}

/// Blocks that lie one behind the other.
#[derive(Debug)]
pub(super) struct Located {
    pub(super) file: File,
    pub(super) bytes: std::ops::Range<u64>,
    pub(super) blocks: Vec<BlockStart>,
}

fn remove(segment: Segment, ops: &mut Vec<(Token, Op)>) {
    let token = Token::new(TIDY, 0);
    ops.push((token, Op::File(FileOp::Close { file: segment.file })));
    ops.push((token, Op::File(FileOp::Remove { path: segment.path })));
}

/// The name of a segment. It says nothing of the order, in which segments change places.
pub(super) fn name(number: u64) -> String {
    format!("{number:08}.journal")
}

/// The number in a segment's name; other files are none.
pub(super) fn number_of(name: &str) -> Option<u64> {
    name.strip_suffix(".journal")?.parse().ok()
}
