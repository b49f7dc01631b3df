//! The journal of a shard: every record that is acknowledged is on disk, in order.
//!
//! Sans-io like the engine: [`Journal::take_ops`] gives out the operations of a turn, and [`Journal::complete`] takes their
//! results. All that a turn appended leaves as one block in one durable write, if fewer than two are under way; else it
//! waits for the next turn. So a lone publisher never waits for others, a thousand share a flush, and there is no timer.
//!
//! A record can be [read](Journal::read) again at any time: the newest and those that were read lately from memory, others
//! once the disk has brought them.
//!
//! Invariants: records are durable in the order in which they were appended; a block leaves only when all blocks but the
//! one before it are durable, so that after a crash at most two blocks at the end are torn. A start gives out every record
//! of a segment that was not freed, also those that are of no use any more. So a record that ends an older one must stay as
//! long as that one: see [`RecordKind::ENDS`].

mod ahead;
mod beside;
mod block;
mod cache;
mod cipher;
mod freed;
mod reading;
mod recover;
mod segments;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;
use std::path::PathBuf;

use ring::file::{Access, Disk, Durable, Pages};
use ring::{Errno, FileOp, FileOutcome, Op, Time, Token};

use crate::base::fields::Fields;
pub use beside::{Found, Records};
use block::{HEAD, Head, RECORD_HEAD};
use cache::Cache;
use cipher::Cipher;
pub use cipher::{Algorithm, Encryption};
use freed::Freed;
use reading::Reading;
pub use reading::{Block as StoredBlock, Fetched};
pub use recover::{JournalError, Lost, Recovered, Visit, recover};
pub use segments::Span;
use segments::{AGAIN_AFTER, FREE, MAKE, READ, Reclaimable, RecordSize, Segments, WRITE, Written};

/// Indexes of tokens below this one are the journal's.
pub const TOKENS: u32 = 16;

/// Writes under way at the same time.
const WRITES_MAX: usize = 2;
/// A block that is at least this long takes no further record.
const BLOCK_BYTES: usize = 1 << 20;
/// An entry beyond this many bytes is spread over several blocks: it has no room in one.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;
/// Bytes that may wait for the disk before messages are refused.
const WAITING_MAX: usize = 64 << 20;
/// Writes that fail one after the other, each in a segment of its own, before the disk is given up.
const FAILURES_MAX: u32 = 3;

/// The file that tells which records went with their segments.
const FREED: &str = "freed";

/// A place in a shard's journal: the number of records ever appended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

/// Where a record lies: what it takes to read it again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// Its number.
    pub at: Position,
    /// Where it begins in its block, in bytes.
    pub offset: u32,
}

/// The meaning of a record; the numbers are the caller's. Records from [`ENDS`](Self::ENDS) on end older ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordKind(pub u8);

impl RecordKind {
    /// The first kind of records that end older ones, which are [forgotten](Journal::forget) with them. A start gives both
    /// out, until the segment of the older one is free. While [`holds`](Journal::holds) says that it is not, such a record
    /// must be appended again when its own segment [moves](Journal::next_sparse).
    pub const ENDS: u8 = 128;

    const fn ends_others(self) -> bool {
        self.0 >= Self::ENDS
    }
}

/// Where a journal is and how it writes.
#[derive(Clone, Debug)]
pub struct JournalOptions {
    /// A directory of its own; it is made when it is missing.
    pub directory: PathBuf,
    /// Bytes of a segment, a multiple of a page. A record may have half of it.
    pub segment_bytes: u64,
    /// How segments are written; where the file system refuses [`Access::Direct`], they go through the cache.
    pub access: Access,
    /// How a write becomes durable.
    pub durable: Durable,
    /// A random number, by which a new journal knows its own blocks.
    pub seed: u64,
    /// The keys by which blocks are encrypted, if they are.
    pub encryption: Option<Encryption>,
}

impl JournalOptions {
    /// The usual ones.
    #[must_use]
    pub const fn new(directory: PathBuf, seed: u64) -> Self {
        let (access, durable) = (Access::Cached, Durable::Flushed);
        let segment_bytes = 16 << 20;
        Self { directory, segment_bytes, access, durable, seed, encryption: None }
    }
}

/// Why a record is not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The disk is full: reading goes on, and so do records that free room.
    Full,
    /// A record may not be as long as this.
    TooLong,
    /// Too much waits for the disk.
    Busy,
    /// The disk fails again and again.
    Broken(Errno),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full => f.write_str("the disk is full"),
            Self::TooLong => f.write_str("the record is too long"),
            Self::Busy => f.write_str("too much waits for the disk"),
            Self::Broken(error) => write!(f, "the disk fails: {error}"),
        }
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Journal {
    id: u64,
    /// How often it has been opened.
    run: u32,
    durability: Durable,
    segments: Segments,
    /// Records that are in no block yet, in the form of blocks without heads; the last one is open.
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
    /// The open block takes records also when it is full.
    keeps_together: bool,
    under_way: VecDeque<Block>,
    appended: Position,
    durable: Position,
    /// The number of the last durable block, the number of the next one, and the checksum of the last one.
    durable_block: u64,
    next_block: u64,
    checksum: u32,
    /// Writes that failed since one succeeded.
    failures: u32,
    broken: Option<Errno>,
    /// A segment was filled or freed since one was looked for whose records should move.
    may_be_sparse: bool,
    /// Compaction is so far behind that it no longer yields to other writes.
    has_compaction_backlog: bool,
    /// The last record that was found corrupt or missing.
    corrupt: Option<Position>,
    /// The last record that [`discard_all`](Self::discard_all) dropped.
    discarded: Option<Position>,
    /// Records that are of no use any more, and not on disk yet.
    forgotten_early: Vec<Position>,
    /// The part of a group of servers that have copies of the same changes.
    group: Option<Grouped>,
    freed: Freed,
    freeing: Freeing,
    /// When it may be tried again on a full disk.
    free_again_at: Time,
    /// The blocks that are read again, and the memory in which they are.
    reading: Reading,
    cache: Cache,
    cipher: Cipher,
    now: Time,
    /// Memory for blocks.
    spare: Vec<Pages>,
    spare_waiting: Vec<Vec<u8>>,
}

/// How far it is known on disk which segments are free.
#[derive(Debug, Default)]
enum Freeing {
    /// No segment can go.
    #[default]
    Idle,
    /// A segment may go.
    Due,
    /// The set is written when all records up to this place are durable: one of them may replace one that goes.
    Waiting(Position, Vec<u8>),
    /// It is being written.
    Writing,
    /// It is on disk: its segments are free.
    Written,
    /// There was no room for it.
    Full,
}

/// A journal whose records may be taken back until most servers of a group have them.
#[derive(Debug, Default)]
struct Grouped {
    /// Every record up to here stays.
    committed: Position,
    /// Records that are of no use once the first of the two stays.
    undecided: VecDeque<(Position, Position)>,
    /// Copies of the records since the last entry, for the other servers.
    copies: Vec<u8>,
    /// Records are copied.
    copies_all: bool,
    /// The bytes of the entry that has begun, if one has: its records stay in one block.
    entry: Option<usize>,
}

#[derive(Debug, Default)]
struct Waiting {
    /// The place before its first record.
    after: Position,
    /// Room for a head, and records.
    bytes: Vec<u8>,
    records: u32,
    has_ends: bool,
}

/// A block that is not durable, or has one before it that is not.
#[derive(Debug)]
struct Block {
    number: u64,
    after: Position,
    last: Position,
    /// Its bytes, not padded.
    length: u64,
    sizes: Vec<RecordSize>,
    has_ends: bool,
    /// Where it goes.
    place: (ring::File, u64),
    state: State,
}

#[derive(Debug)]
enum State {
    Writing,
    Written(Pages),
    /// It is written once more, elsewhere.
    Failed(Pages),
}

impl Journal {
    /// Appends a record that `write` encodes; it is durable once [`durable`](Self::durable) has reached its number.
    ///
    /// It is taken even when [`accepts`](Self::accepts) would refuse: records that free room must always go through.
    pub fn append(&mut self, kind: RecordKind, write: impl FnOnce(&mut Vec<u8>)) -> Place {
        self.appended.0 += 1;
        let at = self.appended;
        if kind.ends_others() {
            self.forgotten_early.push(at);
        }
        if self.broken.is_some() {
            // It would wait for ever.
            return Place { at, offset: 0 };
        }
        if self.waiting_bytes > 2 * WAITING_MAX && self.segments.failed.is_some() {
            self.give_up(Errno::NO_SPACE);
        }
        let entry = self.group.as_ref().and_then(|group| group.entry);
        let keeps_together = self.keeps_together || entry.is_some_and(|it| it < ENTRY_BYTES_MAX);
        let is_full = |open: &Waiting| open.bytes.len() >= BLOCK_BYTES && !keeps_together;
        let after = Position(at.0 - 1);
        if self.waiting.back().is_none_or(is_full) || self.discarded == Some(after) {
            let mut bytes = self.spare_waiting.pop().unwrap_or_default();
            bytes.clear();
            bytes.resize(HEAD, 0);
            self.waiting.push_back(Waiting { after, bytes, records: 0, has_ends: false });
        }
        let Some(open) = self.waiting.back_mut() else { return Place { at, offset: 0 } };
        let before = open.bytes.len();
        block::append(&mut open.bytes, kind, at.0, write);
        if let Some(group) = &mut self.group {
            if group.copies_all {
                let body = &open.bytes[before + RECORD_HEAD..];
                Fields(&mut group.copies).number(kind.0.into()).bytes(body);
                group.entry.get_or_insert(0);
            }
            if let Some(bytes) = &mut group.entry {
                *bytes += open.bytes.len() - before;
            }
        }
        open.records += 1;
        open.has_ends |= kind.ends_others();
        self.waiting_bytes += open.bytes.len() - before;
        Place { at, offset: u32::try_from(before).unwrap_or(0) }
    }

    /// Copies a tombstone forward during compaction. The copy counts as live: otherwise a segment
    /// full of such copies would be compacted again at once, without end.
    pub fn relocate_tombstone(&mut self, kind: RecordKind, body: &[u8]) {
        let place = self.append(kind, |out| out.extend_from_slice(body));
        self.forgotten_early.pop_if(|at| *at == place.at);
    }

    /// Undoes the latest [`append`](Self::append), which was in this turn and not a tombstone.
    ///
    /// # Panics
    /// If `place` is not the last record.
    pub fn retract(&mut self, place: Place) {
        assert_eq!(place.at, self.appended, "only the last record can be retracted");
        self.appended.0 -= 1;
        let Some(open) = self.waiting.back_mut().filter(|_| self.broken.is_none()) else { return };
        self.waiting_bytes -= open.bytes.len() - place.offset as usize;
        open.bytes.truncate(place.offset as usize);
        open.records -= 1;
        if open.records == 0 {
            self.waiting.pop_back();
        }
    }

    /// Drops every record appended so far, including corrupt ones. This reaches the disk only
    /// after the next records are durable; until then recovery still returns the old ones.
    pub fn discard_all(&mut self) {
        self.discarded = Some(self.appended).filter(|last| *last > Position(0));
    }

    /// Whether recovery or a read found durable records corrupt that have not been discarded since.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        self.corrupt > self.discarded
    }

    /// Whether writes have failed so often that nothing more is stored.
    #[must_use]
    pub const fn has_failed(&self) -> bool {
        self.broken.is_some()
    }

    /// Whether a record was rolled back or discarded. Its block may still be readable.
    #[must_use]
    pub fn is_void(&self, at: Position) -> bool {
        self.freed.contains(at) || Some(at) <= self.discarded
    }

    /// Has the following records stay in one block until it is called again: after a crash all of them are there, or none.
    /// Together they may be as long as one may be.
    pub const fn keep_together(&mut self, keeps: bool) {
        self.keeps_together = keeps;
    }

    /// Begins to be the journal of a server of a group, whose records up to a place stay. If it is one, nothing changes.
    pub fn join_group(&mut self, committed: Position) {
        self.group.get_or_insert_with(|| Grouped { committed, ..Grouped::default() });
    }

    /// Has records copied for the other servers from now on, or no longer.
    pub fn copy_records(&mut self, copies_all: bool) {
        if let Some(group) = &mut self.group {
            group.copies_all = copies_all;
        }
    }

    /// Bytes that were copied since the last entry.
    #[must_use]
    pub fn copied(&self) -> usize {
        self.group.as_ref().map_or(0, |group| group.copies.len())
    }

    /// The records since the last entry: for each the number of its kind, and its body.
    pub fn take_copies(&mut self) -> Vec<u8> {
        self.group.as_mut().map(|group| std::mem::take(&mut group.copies)).unwrap_or_default()
    }

    /// The following records are those of an entry. While records are copied, this goes without saying.
    pub const fn begin_entry(&mut self) {
        if let Some(group) = &mut self.group {
            group.entry = Some(0);
        }
    }

    /// Appends the record that ends an entry. After a crash all of the entry is there, or nothing, unless it has more than
    /// [`ENTRY_BYTES_MAX`].
    pub fn end_entry(&mut self, kind: RecordKind, write: impl FnOnce(&mut Vec<u8>)) -> Place {
        let copies_all = self.group.as_mut().is_some_and(|it| std::mem::take(&mut it.copies_all));
        let place = self.append(kind, write);
        if let Some(group) = &mut self.group {
            (group.copies_all, group.entry) = (copies_all, None);
        }
        place
    }

    /// Every record up to here stays, whatever happens to the group.
    pub fn note_committed(&mut self, at: Position) {
        let Some(group) = self.group.as_mut().filter(|group| group.committed < at) else { return };
        group.committed = at;
        let decided = group.undecided.partition_point(|(until, _)| *until <= at);
        let useless: Vec<Position> = group.undecided.drain(..decided).map(|(_, at)| at).collect();
        useless.into_iter().for_each(|at| self.forget_for_good(at));
    }

    /// Every record up to here stays: it is on disk, or on those of most servers of the group.
    #[must_use]
    pub fn safe(&self) -> Position {
        self.group.as_ref().map_or(self.durable, |group| group.committed)
    }

    /// Every record up to here is on disk.
    #[must_use]
    pub const fn durable(&self) -> Position {
        self.durable
    }

    /// The place of the last record, on disk or not.
    #[must_use]
    pub const fn appended(&self) -> Position {
        self.appended
    }

    /// Whether a record that needs lasting room, with a body of this length, may be appended.
    ///
    /// # Errors
    /// Why not.
    pub fn accepts(&self, body: usize) -> Result<(), Refusal> {
        if let Some(error) = self.broken {
            return Err(Refusal::Broken(error));
        }
        let length = (body + RECORD_HEAD) as u64;
        if length > self.segments.bytes / 2 {
            return Err(Refusal::TooLong);
        }
        // A whole segment is left for records that free room.
        let needed = self.waiting_bytes as u64 + length + self.segments.bytes;
        if self.segments.failed.is_some() && self.segments.room() < needed {
            return Err(Refusal::Full);
        }
        if self.waiting_bytes + body > WAITING_MAX { Err(Refusal::Busy) } else { Ok(()) }
    }

    /// The record at this place is of no use any more. A segment in which none is left is used again.
    ///
    /// After a crash it is there once more, with all that followed it, unless its segment was used again.
    pub fn forget(&mut self, at: Position) {
        match &mut self.group {
            Some(group) if group.committed < self.appended => {
                group.undecided.push_back((self.appended, at));
            }
            Some(_) | None => self.forget_for_good(at),
        }
    }

    fn forget_for_good(&mut self, at: Position) {
        if at > self.durable {
            self.forgotten_early.push(at);
        } else if let Some(reclaimable) = self.segments.forget(at) {
            self.may_be_sparse = true;
            if reclaimable == Reclaimable::Entirely {
                self.look_for_free_segments();
            }
        }
    }

    /// Has segments freed that can go. Where others are on their way, they are looked for after those.
    fn look_for_free_segments(&mut self) {
        if matches!(self.freeing, Freeing::Idle) {
            self.freeing = Freeing::Due;
        }
    }

    /// Whether no operation on a file is under way.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.under_way.is_empty()
            && self.waiting.is_empty()
            && self.reading.is_idle()
            && self.segments.making.is_none()
            && !matches!(self.freeing, Freeing::Writing)
    }

    /// Ends the journal, which is [idle](Self::is_idle), and takes back all records behind `after` but one: a start gives
    /// them out no more.
    ///
    /// # Errors
    /// When that cannot be written down.
    fn take_back(
        self,
        disk: &dyn Disk,
        options: &JournalOptions,
        after: Position,
        but: Position,
    ) -> Result<(), JournalError> {
        for file in self.segments.files() {
            disk.run(FileOp::Close { file });
        }
        let mut freed = recover::read_freed(disk, options)?;
        if but > after {
            freed.insert(after, Position(but.0 - 1));
        }
        freed.insert(after.max(but), self.appended);
        let path = options.directory.join(FREED);
        let replace = FileOp::Replace { path: path.clone(), bytes: freed.encode(self.id) };
        match disk.run(replace).error() {
            Some(error) => Err(JournalError::new(&path, "it cannot be written", error)),
            None => Ok(()),
        }
    }

    /// Whether a start would give out the record at this place.
    #[must_use]
    pub fn holds(&self, at: Position) -> bool {
        at > self.durable || self.segments.holds(at)
    }

    /// Whether no record behind this place has gone.
    #[must_use]
    pub fn has_all_since(&self, at: Position) -> bool {
        !self.freed.touches(at, self.appended)
    }

    /// Whether a start would give out any of these records.
    #[must_use]
    pub fn holds_any(&self, span: Span) -> bool {
        span.last > self.durable || self.segments.holds_any(span)
    }

    /// Whether the disk has time for records that may wait.
    #[must_use]
    pub const fn has_time(&self) -> bool {
        let limit = if self.has_compaction_backlog { WAITING_MAX / 2 } else { BLOCK_BYTES / 4 };
        self.waiting_bytes < limit
    }

    /// Whether [`next_sparse`](Self::next_sparse) should be called without waiting for an event.
    #[must_use]
    pub const fn is_compaction_due(&self) -> bool {
        self.may_be_sparse && matches!(self.freeing, Freeing::Idle)
    }

    /// Chooses a segment that would be better without the few records in it that are needed. Those have to be
    /// appended again, and then [`moved`](Self::moved) frees it. One segment moves at a time.
    pub fn next_sparse(&mut self) -> Option<Span> {
        if !matches!(self.freeing, Freeing::Idle) || !std::mem::take(&mut self.may_be_sparse) {
            return None;
        }
        let under_way = &self.under_way;
        self.segments.sparse(|file| under_way.iter().any(|block| block.place.0 == file))
    }

    /// Every record of a span that is needed has been appended again.
    pub fn moved(&mut self, span: Span) {
        self.segments.moved(span);
        self.look_for_free_segments();
        self.may_be_sparse = true;
    }

    /// At the end of a turn: the operations to start.
    pub fn take_ops(&mut self, now: Time, ops: &mut Vec<(Token, Op)>) {
        self.now = now;
        self.cache.trim(self.durable, &mut self.spare_waiting);
        self.free_segments(ops);
        self.reading.take_ops(&self.segments, &mut self.cache, ops);
        if self.broken.is_none() {
            self.write_again(ops);
            while self.may_write() && self.write_next(ops).is_some() {}
            self.segments.replenish(now, ops);
        }
    }

    /// An operation that [`take_ops`](Self::take_ops) gave out is over.
    pub fn complete(&mut self, token: Token, outcome: FileOutcome) {
        match (token.index, outcome) {
            (WRITE, FileOutcome::Written { bytes, result }) => {
                self.written(token.generation, bytes, result);
            }
            (READ, FileOutcome::Read { bytes, result }) => {
                let memory = (&mut self.cache, &mut self.cipher);
                let corrupt = self.reading.complete(token.generation, bytes, result, memory);
                self.corrupt = self.corrupt.max(corrupt);
            }
            (FREE, FileOutcome::Done { result }) => {
                self.freeing = match result {
                    Ok(()) => Freeing::Written,
                    Err(Errno::NO_SPACE) => Freeing::Full,
                    // It is tried again with the next segment.
                    Err(_) => Freeing::Idle,
                };
            }
            (MAKE, FileOutcome::Opened { result }) => {
                if let Err(error) = result {
                    tracing::warn!("A segment of the journal cannot be made: {error}");
                }
                self.segments.made(self.now, result);
            }
            _ => {}
        }
    }

    /// Goes on with freeing segments: first it must be on disk that their records are gone.
    fn free_segments(&mut self, ops: &mut Vec<(Token, Op)>) {
        let (under_way, reading) = (&self.under_way, &self.reading);
        let is_used = |file| {
            under_way.iter().any(|block| block.place.0 == file) || reading.is_under_way(file)
        };
        if matches!(self.freeing, Freeing::Written) {
            self.segments.free_marked(ops, is_used);
            self.may_be_sparse = true;
            // Others may have become free meanwhile.
            self.freeing = Freeing::Due;
        }
        if matches!(self.freeing, Freeing::Full) && self.now >= self.free_again_at {
            // One segment is given for all that will be free.
            self.segments.give_room(ops);
            self.free_again_at = self.now + AGAIN_AFTER;
            self.freeing = Freeing::Due;
        }
        if matches!(self.freeing, Freeing::Due) {
            self.freeing = if self.segments.mark(&mut self.freed, is_used) {
                Freeing::Waiting(self.appended, self.freed.encode(self.id))
            } else {
                Freeing::Idle
            };
        }
        let committed = self.safe();
        if let Freeing::Waiting(needed, bytes) = &mut self.freeing
            && *needed <= self.durable.min(committed)
        {
            let (path, bytes) = (self.segments.directory.join(FREED), std::mem::take(bytes));
            ops.push((Token::new(FREE, 0), Op::File(FileOp::Replace { path, bytes })));
            self.freeing = Freeing::Writing;
        }
    }

    fn may_write(&self) -> bool {
        let has_failed = |block: &Block| matches!(block.state, State::Failed(_));
        self.under_way.len() < WRITES_MAX && !self.under_way.iter().any(has_failed)
    }

    /// Starts the write of the next block, if there is one and a place for it.
    fn write_next(&mut self, ops: &mut Vec<(Token, Op)>) -> Option<()> {
        let next = self.waiting.front()?;
        let length = next.bytes.len() + self.cipher.overhead();
        let after = next.after;
        let last = Position(after.0 + u64::from(next.records));
        let whole = length.next_multiple_of(ring::file::PAGE) as u64;
        let is_new = self.segments.at == 0;
        if self.discarded == Some(after) && !is_new {
            // Recovery skips a segment that begins with freed blocks.
            self.segments.turn_over(after)?;
        }
        let place = self.segments.place(whole, after)?;
        if !is_new && place.1 == 0 {
            self.may_be_sparse = true;
            self.has_compaction_backlog = self.segments.has_compaction_backlog();
        }
        let Waiting { bytes, records, has_ends, .. } = self.waiting.pop_front()?;
        let head = Head {
            journal: self.id,
            number: self.next_block,
            first: after,
            durable: self.durable_block,
            length: u32::try_from(length).ok()?,
            before: self.checksum,
            records,
            run: self.run,
            cipher: self.cipher.number(),
        };
        self.next_block += 1;
        self.waiting_bytes -= bytes.len() - HEAD;
        let mut pages = self.spare.pop().unwrap_or_default();
        pages.clear();
        pages.extend_from_slice(&bytes);
        if let Err(error) = self.cipher.seal(head.number, &mut pages) {
            tracing::error!("The journal is given up: {error}");
            self.give_up(Errno::IO);
            return None;
        }
        self.checksum = block::seal(&mut pages, &head);
        pages.pad();
        let mut sizes = Vec::with_capacity(records as usize);
        sizes.extend(block::records(&bytes).flatten().map(|(_, _, body)| RecordSize::of(body)));
        self.keep(after, last, bytes);
        let (number, length, state) = (head.number, length as u64, State::Writing);
        self.under_way.push_back(Block {
            number,
            after,
            last,
            length,
            sizes,
            has_ends,
            place,
            state,
        });
        ops.push(write(head.number, place, pages, self.durability));
        Some(())
    }

    /// Keeps a block for those who read the newest records. A short one is copied, so that it takes no more memory than it
    /// needs.
    fn keep(&mut self, after: Position, last: Position, mut bytes: Vec<u8>) {
        if bytes.len() >= bytes.capacity() / 2 {
            return self.cache.insert(after, last, Some(bytes));
        }
        self.cache.insert(after, last, Some(bytes.clone()));
        if bytes.capacity() <= 2 * BLOCK_BYTES && self.spare_waiting.len() <= WRITES_MAX {
            bytes.clear();
            self.spare_waiting.push(bytes);
        }
    }

    fn written(&mut self, generation: u32, bytes: Pages, result: Result<(), Errno>) {
        let is_it = |block: &&mut Block| write_token(block.number).generation == generation;
        let Some(block) = self.under_way.iter_mut().find(is_it) else { return };
        block.state = match result {
            Ok(()) => State::Written(bytes),
            Err(error) => {
                tracing::error!("A write to the journal failed: {error}");
                self.failures += 1;
                State::Failed(bytes)
            }
        };
        if let (FAILURES_MAX.., Err(error)) = (self.failures, result) {
            self.give_up(error);
        }
        while let Some(Block { state: State::Written(_), .. }) = self.under_way.front() {
            let Some(block) = self.under_way.pop_front() else { break };
            self.note_durable(block);
        }
    }

    /// A block is on disk, and so are all before it.
    fn note_durable(&mut self, block: Block) {
        let Block { number, after, last, length, sizes, has_ends, place: (file, at), state } =
            block;
        (self.durable, self.durable_block, self.failures) = (last, number, 0);
        if let Some(segment) = self.segments.of_file(file) {
            let is_outdated = false;
            segment.add(&Written { after, last, at, bytes: length, sizes, has_ends, is_outdated });
        }
        if self.discarded == Some(after) {
            self.freed.insert(Position(0), after);
            self.segments.discard(after);
            self.look_for_free_segments();
        }
        let mut early = std::mem::take(&mut self.forgotten_early);
        early.extract_if(.., |at| *at <= last).for_each(|at| self.forget(at));
        self.forgotten_early = early;
        if let State::Written(pages) = state
            && pages.capacity() <= 2 * BLOCK_BYTES
        {
            self.spare.push(pages);
        }
    }

    /// No record is written any more.
    fn give_up(&mut self, error: Errno) {
        tracing::error!("The journal is given up, nothing more is stored: {error}");
        self.broken = Some(error);
        self.waiting.clear();
        self.waiting_bytes = 0;
    }

    /// After a failed write, and when nothing else is under way, everything that is not durable goes to the next segment.
    fn write_again(&mut self, ops: &mut Vec<(Token, Op)>) {
        let has_failed = |block: &Block| matches!(block.state, State::Failed(_));
        let is_writing = |block: &Block| matches!(block.state, State::Writing);
        let is_due = self.under_way.iter().any(has_failed);
        if !is_due || self.under_way.iter().any(is_writing) || self.segments.ready.is_empty() {
            return;
        }
        for block in &self.under_way {
            if let Some(segment) = self.segments.of_file(block.place.0) {
                segment.give_up(self.durable);
            }
        }
        let _ = self.segments.turn_over(self.durable);
        for block in &mut self.under_way {
            let state = std::mem::replace(&mut block.state, State::Writing);
            let (State::Written(pages) | State::Failed(pages)) = state else { continue };
            match self.segments.place(pages.len() as u64, block.after) {
                Some(place) => {
                    block.place = place;
                    ops.push(write(block.number, place, pages, self.durability));
                }
                None => block.state = State::Failed(pages),
            }
        }
    }
}

fn write(
    number: u64,
    (file, at): (ring::File, u64),
    bytes: Pages,
    durable: Durable,
) -> (Token, Op) {
    (write_token(number), Op::File(FileOp::Write { file, at, bytes, durable }))
}

#[expect(clippy::cast_possible_truncation, reason = "the low bits tell two writes apart")]
const fn write_token(number: u64) -> Token {
    Token::new(WRITE, number as u32)
}
