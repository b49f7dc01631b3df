//! The journal: a segmented, append-only log with group commit.
//!
//! It is sans-I/O: [`Journal::take_ops`] yields file operations and [`Journal::complete`] takes
//! their results. The records of one turn form one block, written and fsynced as soon as fewer than
//! two writes are in flight. A lone publisher never waits for a timer, and concurrent publishers
//! share an fsync.
//!
//! Records are [read](Journal::read) through a block cache; a miss starts an asynchronous read.
//!
//! Invariants:
//! - Records become durable in append order.
//! - At most two blocks are in flight, so a crash tears at most the last two.
//! - Recovery replays every record of every segment that was not freed, including obsolete ones. A
//!   tombstone must therefore outlive the record that it deletes; see
//!   [`RecordKind::FIRST_TOMBSTONE`].

mod block;
mod cache;
mod cipher;
mod error;
mod freed;
mod prefetch;
mod read;
mod recover;
mod rollback;
mod segments;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;
use std::path::PathBuf;

use ring::file::{Access, Disk, Durable, Pages};
use ring::{Errno, FileOp, FileOutcome, Op, RegisteredPool, Time, Token};

use crate::base::fields::Fields;
use block::{BlockHeader, HEADER, RECORD_HEADER};
use cache::Cache;
use cipher::Cipher;
pub use cipher::{Algorithm, Encryption};
pub use error::JournalError;
use freed::Freed;
use read::ReadQueue;
pub use read::{Block as StoredBlock, Fetched};
pub use recover::{Lost, Recovered, Visitor, recover};
pub use rollback::{Records, ReplayEvent};
pub use segments::Span;
use segments::{
    CREATE, FREE, READ, REMOVE_OUTDATED, RETRY_INTERVAL, Reclaimable, RecordSize, Segments, WRITE,
    Written,
};

/// Token indexes below this are reserved for the journal.
pub const TOKENS: u32 = 16;

/// The limit on writes in flight.
const WRITES_MAX: usize = 2;
/// The size at which a block is closed.
const BLOCK_BYTES: usize = 1 << 20;
/// The smallest block that is written from the registered pool.
const REGISTERED_BYTES_MIN: usize = 64 << 10;
/// A Raft entry larger than this is split across blocks.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;
/// The write buffer size above which messages are rejected.
const BUFFERED_MAX: usize = 64 << 20;
/// The longest record: a message of 64 MiB with its subject.
const RECORD_BYTES_MAX: usize = 65 << 20;
/// The same for 16 MiB if the journal is replicated, since a route must carry it in one message.
const REPLICATED_BYTES_MAX: usize = 17 << 20;
/// Consecutive write failures, each retried in a new segment, before the journal fails for good.
const FAILURES_MAX: u32 = 3;

/// The name of the file that lists the freed records.
const FREED: &str = "freed";

/// A log sequence number. The first record has position 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

/// The location of a record, for [`Journal::read`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordLocation {
    /// Its position.
    pub at: Position,
    /// Its byte offset within its block.
    pub offset: u32,
}

/// A caller-defined record type. Kinds from [`FIRST_TOMBSTONE`](Self::FIRST_TOMBSTONE) upwards are
/// tombstones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordKind(pub u8);

impl RecordKind {
    /// The lowest tombstone kind. Tombstones count as obsolete from the start, but
    /// [compaction](Journal::start_compaction) must copy one forward as long as the journal
    /// [holds](Journal::holds) the record that it deletes.
    pub const FIRST_TOMBSTONE: u8 = 128;

    const fn is_tombstone(self) -> bool {
        self.0 >= Self::FIRST_TOMBSTONE
    }
}

/// Journal configuration.
#[derive(Clone, Debug)]
pub struct JournalOptions {
    /// A dedicated directory, created if it is missing.
    pub directory: PathBuf,
    /// The segment size, a multiple of the page size. A longer block extends its segment.
    pub segment_bytes: u64,
    /// The I/O mode. [`Access::Direct`] falls back to buffered I/O where it is unsupported.
    pub access: Access,
    /// How a write becomes durable.
    pub durable: Durable,
    /// A random number that becomes the id of a new journal.
    pub seed: u64,
    /// Encryption at rest.
    pub encryption: Option<Encryption>,
}

impl JournalOptions {
    /// The defaults: 16 MiB segments, buffered I/O with fsync, no encryption.
    #[must_use]
    pub const fn new(directory: PathBuf, seed: u64) -> Self {
        let (access, durable) = (Access::Cached, Durable::Flushed);
        let segment_bytes = 16 << 20;
        Self { directory, segment_bytes, access, durable, seed, encryption: None }
    }
}

/// Why the journal cannot accept a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendError {
    /// The disk is full. Reads and tombstones still work.
    Full,
    /// The record exceeds the size limit.
    TooLong,
    /// The write buffer is full.
    Busy,
    /// The journal has failed after repeated write errors.
    Failed(Errno),
}

impl fmt::Display for AppendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full => f.write_str("the disk is full"),
            Self::TooLong => f.write_str("the record is too long"),
            Self::Busy => f.write_str("the write buffer is full"),
            Self::Failed(error) => write!(f, "the disk fails: {error}"),
        }
    }
}

/// An open journal, as returned by [`recover`].
#[derive(Debug)]
pub struct Journal {
    id: u64,
    /// The epoch, incremented each time the journal is opened.
    epoch: u32,
    durability: Durable,
    segments: Segments,
    /// The write buffer: unsealed blocks, of which the last accepts appends.
    buffered: VecDeque<BufferedBlock>,
    buffered_bytes: usize,
    /// While set, the records after this position stay in one block, even beyond [`BLOCK_BYTES`].
    atomic_after: Option<Position>,
    in_flight: VecDeque<Block>,
    appended: Position,
    durable: Position,
    /// The last durable block number, the next block number, and the last sealed block's checksum.
    durable_block: u64,
    next_block: u64,
    checksum: u32,
    /// Consecutive write failures.
    failures: u32,
    fatal_error: Option<Errno>,
    /// Segment usage has changed since the last search for a compaction candidate.
    may_be_sparse: bool,
    /// Compaction is so far behind that it no longer yields to other writes.
    has_compaction_backlog: bool,
    /// The last record that was found corrupt or missing.
    corrupt: Option<Position>,
    /// The last record that [`discard_all`](Self::discard_all) dropped.
    discarded: Option<Position>,
    /// Records that became obsolete before they were durable.
    obsolete_unsynced: Vec<Position>,
    /// Set if the journal is replicated.
    group: Option<Replication>,
    freed: Freed,
    freeing: Freeing,
    /// When to retry persisting the freed set on a full disk.
    free_retry_at: Time,
    /// Pending and in-flight reads.
    reads: ReadQueue,
    cache: Cache,
    cipher: Cipher,
    now: Time,
    /// The memory of large writes.
    registered: RegisteredPool,
    /// Reusable block buffers.
    spare: Vec<Pages>,
    spare_buffers: Vec<Vec<u8>>,
}

/// The state machine that persists the freed set before segments are recycled.
#[derive(Debug, Default)]
enum Freeing {
    /// No segment is reclaimable.
    #[default]
    Idle,
    /// A segment may be reclaimable.
    Due,
    /// The encoded set waits until this position is durable, since records up to it may supersede
    /// freed ones.
    Waiting(Position, Vec<u8>),
    /// The write is in flight.
    Writing,
    /// The set is durable, so its segments can be recycled.
    Written,
    /// The write failed because the disk is full.
    Full,
}

/// The state of a replicated journal, whose records can be rolled back until a quorum has them.
#[derive(Debug, Default)]
struct Replication {
    /// The commit position.
    committed: Position,
    /// Pairs of a position and a record that becomes obsolete once that position commits.
    deferred_obsolete: VecDeque<(Position, Position)>,
    /// The records captured for the next Raft entry.
    captured: Vec<u8>,
    /// Whether appends are captured.
    is_capturing: bool,
    /// The size of the open Raft entry, whose records stay in one block.
    entry: Option<usize>,
}

#[derive(Debug, Default)]
struct BufferedBlock {
    /// The position before its first record.
    after: Position,
    /// Space for the header, followed by the records.
    bytes: Vec<u8>,
    records: u32,
    has_tombstones: bool,
}

/// A block in flight, or written but preceded by one in flight.
#[derive(Debug)]
struct Block {
    number: u64,
    after: Position,
    last: Position,
    /// Its length without padding.
    length: u64,
    sizes: Vec<RecordSize>,
    has_tombstones: bool,
    /// Its file and offset.
    target: (ring::File, u64),
    state: State,
}

#[derive(Debug)]
enum State {
    Writing,
    Written(Pages),
    /// To be retried in another segment.
    Failed(Pages),
}

impl Journal {
    /// Appends a record that `write` encodes. It is durable once [`durable`](Self::durable) reaches
    /// its position.
    ///
    /// This ignores [`accepts`](Self::accepts), because deletions must work on a full disk.
    pub fn append(&mut self, kind: RecordKind, write: impl FnOnce(&mut Vec<u8>)) -> RecordLocation {
        self.appended.0 += 1;
        let at = self.appended;
        if kind.is_tombstone() {
            self.obsolete_unsynced.push(at);
        }
        if self.fatal_error.is_some() {
            // It could never be written.
            return RecordLocation { at, offset: 0 };
        }
        if self.buffered_bytes > 2 * BUFFERED_MAX && self.segments.failed.is_some() {
            self.fail(Errno::NO_SPACE);
        }
        let entry = self.group.as_ref().and_then(|group| group.entry);
        let is_atomic = self.atomic_after.is_some_and(|after| after.0 + 1 < at.0)
            || entry.is_some_and(|it| it < ENTRY_BYTES_MAX);
        let is_full = |open: &BufferedBlock| open.bytes.len() >= BLOCK_BYTES && !is_atomic;
        let after = Position(at.0 - 1);
        if self.buffered.back().is_none_or(is_full) || self.discarded == Some(after) {
            let mut bytes = self.spare_buffers.pop().unwrap_or_default();
            bytes.clear();
            bytes.resize(HEADER, 0);
            self.buffered.push_back(BufferedBlock {
                after,
                bytes,
                records: 0,
                has_tombstones: false,
            });
        }
        let open = self.buffered.back_mut().expect("a block was just opened");
        let before = open.bytes.len();
        block::append(&mut open.bytes, kind, at.0, write);
        if let Some(group) = &mut self.group {
            if group.is_capturing {
                let body = &open.bytes[before + RECORD_HEADER..];
                Fields(&mut group.captured).number(kind.0.into()).bytes(body);
                group.entry.get_or_insert(0);
            }
            if let Some(bytes) = &mut group.entry {
                *bytes += open.bytes.len() - before;
            }
        }
        open.records += 1;
        open.has_tombstones |= kind.is_tombstone();
        self.buffered_bytes += open.bytes.len() - before;
        RecordLocation { at, offset: u32::try_from(before).unwrap_or(0) }
    }

    /// Copies a tombstone forward during compaction. The copy counts as live: otherwise a segment
    /// full of such copies would be compacted again at once, without end.
    pub fn relocate_tombstone(&mut self, kind: RecordKind, body: &[u8]) {
        let location = self.append(kind, |out| out.extend_from_slice(body));
        self.obsolete_unsynced.pop_if(|at| *at == location.at);
    }

    /// Undoes the latest [`append`](Self::append), which was in this turn and not a tombstone.
    ///
    /// # Panics
    /// If `location` is not the last record.
    pub fn retract(&mut self, location: RecordLocation) {
        assert_eq!(location.at, self.appended, "only the last record can be retracted");
        self.appended.0 -= 1;
        let Some(open) = self.buffered.back_mut().filter(|_| self.fatal_error.is_none()) else {
            return;
        };
        self.buffered_bytes -= open.bytes.len() - location.offset as usize;
        open.bytes.truncate(location.offset as usize);
        open.records -= 1;
        if open.records == 0 {
            self.buffered.pop_back();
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
        self.fatal_error.is_some()
    }

    /// Whether a record was rolled back or discarded. Its block may still be readable.
    #[must_use]
    pub fn is_void(&self, at: Position) -> bool {
        self.freed.contains(at) || Some(at) <= self.discarded
    }

    /// While set, appends go to one block and are atomic across a crash. Together they must respect
    /// the size limit of a single record. Returns the previous setting, so that calls can nest.
    pub fn set_atomic(&mut self, is_atomic: bool) -> bool {
        let before = self.atomic_after;
        self.atomic_after = is_atomic.then(|| before.unwrap_or(self.appended));
        before.is_some()
    }

    /// Switches to replicated mode with the given commit position, unless already in it.
    pub fn join_group(&mut self, committed: Position) {
        self.group.get_or_insert_with(|| Replication { committed, ..Replication::default() });
    }

    /// Starts or stops capturing appended records for replication.
    pub fn set_capturing(&mut self, is_capturing: bool) {
        if let Some(group) = &mut self.group {
            group.is_capturing = is_capturing;
        }
    }

    /// The bytes captured since the last Raft entry.
    #[must_use]
    pub fn captured_bytes(&self) -> usize {
        self.group.as_ref().map_or(0, |group| group.captured.len())
    }

    /// Takes the captured records, each encoded as its kind and body.
    pub fn take_captured(&mut self) -> Vec<u8> {
        self.group.as_mut().map(|group| std::mem::take(&mut group.captured)).unwrap_or_default()
    }

    /// Opens a Raft entry. This is implicit while records are captured.
    pub const fn begin_entry(&mut self) {
        if let Some(group) = &mut self.group {
            group.entry = Some(0);
        }
    }

    /// Appends the record that closes a Raft entry. Entries up to [`ENTRY_BYTES_MAX`] are atomic
    /// across a crash.
    pub fn end_entry(
        &mut self,
        kind: RecordKind,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> RecordLocation {
        let is_capturing =
            self.group.as_mut().is_some_and(|it| std::mem::take(&mut it.is_capturing));
        let location = self.append(kind, write);
        if let Some(group) = &mut self.group {
            (group.is_capturing, group.entry) = (is_capturing, None);
        }
        location
    }

    /// Advances the commit position.
    pub fn commit_to(&mut self, at: Position) {
        let Some(group) = self.group.as_mut().filter(|group| group.committed < at) else { return };
        group.committed = at;
        let count = group.deferred_obsolete.partition_point(|(until, _)| *until <= at);
        let obsolete: Vec<Position> =
            group.deferred_obsolete.drain(..count).map(|(_, at)| at).collect();
        obsolete.into_iter().for_each(|at| self.release(at));
    }

    /// The commit position: durable on a quorum if replicated, otherwise durable locally.
    #[must_use]
    pub fn committed(&self) -> Position {
        self.group.as_ref().map_or(self.durable, |group| group.committed)
    }

    /// The last position that is durable locally.
    #[must_use]
    pub const fn durable(&self) -> Position {
        self.durable
    }

    /// The last position appended.
    #[must_use]
    pub const fn appended(&self) -> Position {
        self.appended
    }

    /// Checks whether new data with a body of this length may be appended.
    ///
    /// # Errors
    /// If the record is too long, the disk or the write buffer is full, or the journal has failed.
    pub fn accepts(&self, body: usize) -> Result<(), AppendError> {
        if let Some(error) = self.fatal_error {
            return Err(AppendError::Failed(error));
        }
        let length = (body + RECORD_HEADER) as u64;
        let limit = if self.group.is_some() { REPLICATED_BYTES_MAX } else { RECORD_BYTES_MAX };
        if body > limit {
            return Err(AppendError::TooLong);
        }
        // One segment is reserved for tombstones.
        let needed = self.buffered_bytes as u64 + length + self.segments.bytes;
        if self.segments.failed.is_some() && self.segments.free_bytes() < needed {
            return Err(AppendError::Full);
        }
        let is_busy = self.buffered_bytes + body.min(BUFFERED_MAX / 2) > BUFFERED_MAX;
        if is_busy { Err(AppendError::Busy) } else { Ok(()) }
    }

    /// Marks a record as obsolete. A segment without live records is recycled.
    ///
    /// The mark is not persisted: recovery replays the record until its segment is freed.
    pub fn mark_obsolete(&mut self, at: Position) {
        match &mut self.group {
            Some(group) if group.committed < self.appended => {
                group.deferred_obsolete.push_back((self.appended, at));
            }
            Some(_) | None => self.release(at),
        }
    }

    fn release(&mut self, at: Position) {
        if at > self.durable {
            self.obsolete_unsynced.push(at);
        } else if let Some(reclaimable) = self.segments.mark_obsolete(at) {
            self.may_be_sparse = true;
            if reclaimable == Reclaimable::Entirely {
                self.schedule_freeing();
            }
        }
    }

    /// Schedules a search for reclaimable segments. A round in progress ends with one anyway.
    fn schedule_freeing(&mut self) {
        if matches!(self.freeing, Freeing::Idle) {
            self.freeing = Freeing::Due;
        }
    }

    /// Whether no file operation is buffered or in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
            && self.buffered.is_empty()
            && self.reads.is_idle()
            && self.segments.creating.is_none()
            && !matches!(self.freeing, Freeing::Writing)
    }

    /// Closes an [idle](Self::is_idle) journal and rolls back the records after `after`, except
    /// `except`.
    ///
    /// # Errors
    /// If the freed set cannot be read or persisted.
    fn roll_back(
        self,
        disk: &dyn Disk,
        options: &JournalOptions,
        after: Position,
        except: Position,
    ) -> Result<(), JournalError> {
        for file in self.segments.into_files() {
            disk.run(FileOp::Close { file });
        }
        let mut freed = recover::read_freed(disk, options)?;
        if except > after {
            freed.insert(after, Position(except.0 - 1));
        }
        freed.insert(after.max(except), self.appended);
        let path = options.directory.join(FREED);
        let replace = FileOp::Replace { path: path.clone(), bytes: freed.encode(self.id) };
        match disk.run(replace).error() {
            Some(error) => Err(JournalError::io(&path, "write", error)),
            None => Ok(()),
        }
    }

    /// Whether recovery would replay the record at `at`.
    #[must_use]
    pub fn holds(&self, at: Position) -> bool {
        at > self.durable || self.segments.holds(at)
    }

    /// Whether no record after `at` has been freed.
    #[must_use]
    pub fn has_all_since(&self, at: Position) -> bool {
        !self.freed.touches(at, self.appended)
    }

    /// Whether recovery would replay any record of `span`.
    #[must_use]
    pub fn holds_any(&self, span: Span) -> bool {
        span.last > self.durable || self.segments.holds_any(span)
    }

    /// Whether the write buffer has capacity for background writes.
    #[must_use]
    pub const fn has_spare_capacity(&self) -> bool {
        let limit = if self.has_compaction_backlog { BUFFERED_MAX / 2 } else { BLOCK_BYTES / 4 };
        self.buffered_bytes < limit
    }

    /// Whether [`start_compaction`](Self::start_compaction) should be called without waiting for an
    /// event.
    #[must_use]
    pub const fn is_compaction_due(&self) -> bool {
        self.may_be_sparse && matches!(self.freeing, Freeing::Idle)
    }

    /// Selects a segment to compact, one at a time. The caller appends its live records again and
    /// then calls [`moved`](Self::finish_compaction).
    pub fn start_compaction(&mut self) -> Option<Span> {
        if !matches!(self.freeing, Freeing::Idle) || !std::mem::take(&mut self.may_be_sparse) {
            return None;
        }
        let in_flight = &self.in_flight;
        self.segments
            .select_for_compaction(|file| in_flight.iter().any(|block| block.target.0 == file))
    }

    /// Completes a compaction: all live records of `span` have been appended again.
    pub fn finish_compaction(&mut self, span: Span) {
        self.segments.finish_compaction(span);
        self.schedule_freeing();
        self.may_be_sparse = true;
    }

    /// Appends the file operations to submit. Call it at the end of each turn.
    pub fn take_ops(&mut self, now: Time, ops: &mut Vec<(Token, Op)>) {
        self.now = now;
        self.cache.trim(self.durable, &mut self.spare_buffers);
        self.free_segments(ops);
        self.reads.take_ops(&self.segments, &mut self.cache, ops);
        if self.fatal_error.is_none() {
            self.retry_writes(ops);
            while self.may_write() && self.write_next(ops).is_some() {}
            self.segments.replenish(now, ops);
        }
    }

    /// Handles the completion of an operation from [`take_ops`](Self::take_ops).
    pub fn complete(&mut self, token: Token, outcome: FileOutcome) {
        match (token.index, outcome) {
            (WRITE, FileOutcome::Written { bytes, result }) => {
                self.on_written(token.generation, bytes, result);
            }
            (READ, FileOutcome::Read { bytes, result }) => {
                let (cache, cipher) = (&mut self.cache, &mut self.cipher);
                let corrupt = self.reads.complete(token.generation, bytes, result, cache, cipher);
                self.corrupt = self.corrupt.max(corrupt);
            }
            (FREE, FileOutcome::Done { result }) => {
                self.freeing = match result {
                    Ok(()) => Freeing::Written,
                    Err(Errno::NO_SPACE) => Freeing::Full,
                    // Retried when the next segment becomes reclaimable.
                    Err(_) => Freeing::Idle,
                };
            }
            (REMOVE_OUTDATED, FileOutcome::Done { result }) => {
                self.segments.on_outdated_removed(result);
            }
            (CREATE, FileOutcome::Opened { result }) => {
                if let Err(error) = result {
                    tracing::warn!("Cannot create a journal segment: {error}");
                }
                self.segments.on_created(self.now, result);
            }
            _ => {}
        }
    }

    /// Advances the [`Freeing`] state machine.
    fn free_segments(&mut self, ops: &mut Vec<(Token, Op)>) {
        let (in_flight, reads) = (&self.in_flight, &self.reads);
        let is_used =
            |file| in_flight.iter().any(|block| block.target.0 == file) || reads.is_in_flight(file);
        if matches!(self.freeing, Freeing::Written) {
            self.segments.free_marked(ops, is_used);
            self.may_be_sparse = true;
            // Others may have become free meanwhile.
            self.freeing = Freeing::Due;
        }
        if matches!(self.freeing, Freeing::Full) && self.now >= self.free_retry_at {
            // Delete a spare segment to make space for the file.
            self.segments.remove_spare(ops);
            self.free_retry_at = self.now + RETRY_INTERVAL;
            self.freeing = Freeing::Due;
        }
        if matches!(self.freeing, Freeing::Due) {
            self.freeing = if self.segments.mark(&mut self.freed, is_used) {
                Freeing::Waiting(self.appended, self.freed.encode(self.id))
            } else {
                Freeing::Idle
            };
        }
        let committed = self.committed();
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
        self.in_flight.len() < WRITES_MAX && !self.in_flight.iter().any(has_failed)
    }

    /// Seals and submits the next block, if there is one and a segment has space.
    fn write_next(&mut self, ops: &mut Vec<(Token, Op)>) -> Option<()> {
        let next = self.buffered.front()?;
        let length = next.bytes.len() + self.cipher.overhead();
        let after = next.after;
        let last = Position(after.0 + u64::from(next.records));
        let whole = length.next_multiple_of(ring::file::PAGE) as u64;
        let is_new = self.segments.at == 0;
        if self.discarded == Some(after) && !is_new {
            // Recovery skips a segment that begins with freed blocks.
            self.segments.rotate(after)?;
        }
        let target = self.segments.allocate(whole, after)?;
        if !is_new && target.1 == 0 {
            self.may_be_sparse = true;
            self.has_compaction_backlog = self.segments.has_compaction_backlog();
        }
        let BufferedBlock { bytes, records, has_tombstones, .. } = self.buffered.pop_front()?;
        let header = BlockHeader {
            journal: self.id,
            number: self.next_block,
            first: after,
            durable: self.durable_block,
            length: u32::try_from(length).ok()?,
            before: self.checksum,
            records,
            epoch: self.epoch,
            cipher: self.cipher.number(),
        };
        self.next_block += 1;
        self.buffered_bytes -= bytes.len() - HEADER;
        let mut pages = self.write_buffer(length);
        pages.extend_from_slice(&bytes);
        if let Err(error) = self.cipher.seal(header.number, &mut pages) {
            tracing::error!("Cannot encrypt a journal block: {error}");
            self.fail(Errno::IO);
            return None;
        }
        self.checksum = block::seal(&mut pages, &header);
        pages.pad();
        let mut sizes = Vec::with_capacity(records as usize);
        sizes.extend(block::records(&bytes).flatten().map(|(_, _, body)| RecordSize::of(body)));
        self.cache_block(after, last, bytes);
        let (number, length, state) = (header.number, length as u64, State::Writing);
        self.in_flight.push_back(Block {
            number,
            after,
            last,
            length,
            sizes,
            has_tombstones,
            target,
            state,
        });
        ops.push(write(header.number, target, pages, self.durability));
        Some(())
    }

    /// Writes large blocks from `pool`, which belongs to the ring that runs the operations.
    pub fn set_registered_pool(&mut self, pool: RegisteredPool) {
        self.registered = pool;
    }

    /// An empty buffer for a block of `len` bytes.
    fn write_buffer(&mut self, len: usize) -> Pages {
        if len >= REGISTERED_BYTES_MIN
            && let Ok(extent) = self.registered.allocate(len)
        {
            return extent.into();
        }
        let mut pages = self.spare.pop().unwrap_or_default();
        pages.clear();
        pages
    }

    /// Caches a written block. A small one is copied, so that it does not pin a large buffer.
    fn cache_block(&mut self, after: Position, last: Position, mut bytes: Vec<u8>) {
        if bytes.len() >= bytes.capacity() / 2 {
            return self.cache.insert(after, last, Some(bytes));
        }
        self.cache.insert(after, last, Some(bytes.clone()));
        if bytes.capacity() <= 2 * BLOCK_BYTES && self.spare_buffers.len() <= WRITES_MAX {
            bytes.clear();
            self.spare_buffers.push(bytes);
        }
    }

    fn on_written(&mut self, generation: u32, bytes: Pages, result: Result<(), Errno>) {
        let matches = |block: &&mut Block| write_token(block.number).generation == generation;
        let Some(block) = self.in_flight.iter_mut().find(matches) else { return };
        block.state = match result {
            Ok(()) => State::Written(bytes),
            Err(error) => {
                tracing::error!("A write to the journal failed: {error}");
                self.failures += 1;
                State::Failed(bytes)
            }
        };
        if let (FAILURES_MAX.., Err(error)) = (self.failures, result) {
            self.fail(error);
        }
        while let Some(Block { state: State::Written(_), .. }) = self.in_flight.front() {
            let Some(block) = self.in_flight.pop_front() else { break };
            self.on_durable(block);
        }
    }

    /// Advances the durable position past `block`, whose predecessors are all durable.
    fn on_durable(&mut self, block: Block) {
        let Block { number, after, last, length, sizes, has_tombstones, target: (file, at), state } =
            block;
        debug_assert_eq!(after, self.durable, "blocks become durable in order");
        (self.durable, self.durable_block, self.failures) = (last, number, 0);
        if let Some(segment) = self.segments.of_file(file) {
            let is_outdated = false;
            segment.add(&Written {
                after,
                last,
                at,
                bytes: length,
                sizes,
                has_tombstones,
                is_outdated,
            });
        }
        if self.discarded == Some(after) {
            self.freed.insert(Position(0), after);
            self.segments.discard(after);
            self.schedule_freeing();
        }
        let mut early = std::mem::take(&mut self.obsolete_unsynced);
        early.extract_if(.., |at| *at <= last).for_each(|at| self.mark_obsolete(at));
        self.obsolete_unsynced = early;
        if let State::Written(pages) = state
            && !pages.is_registered()
            && pages.capacity() <= 2 * BLOCK_BYTES
        {
            self.spare.push(pages);
        }
    }

    /// Fails the journal permanently.
    fn fail(&mut self, error: Errno) {
        tracing::error!("The journal has failed and accepts no more writes: {error}");
        self.fatal_error = Some(error);
        self.buffered.clear();
        self.buffered_bytes = 0;
    }

    /// After a failed write, once nothing is in flight, retries all unsynced blocks in a new
    /// segment.
    fn retry_writes(&mut self, ops: &mut Vec<(Token, Op)>) {
        let has_failed = |block: &Block| matches!(block.state, State::Failed(_));
        let is_writing = |block: &Block| matches!(block.state, State::Writing);
        let is_due = self.in_flight.iter().any(has_failed);
        if !is_due || self.in_flight.iter().any(is_writing) || self.segments.ready.is_empty() {
            return;
        }
        for block in &self.in_flight {
            if let Some(segment) = self.segments.of_file(block.target.0) {
                segment.retire(self.durable);
            }
        }
        let _ = self.segments.rotate(self.durable);
        for block in &mut self.in_flight {
            let state = std::mem::replace(&mut block.state, State::Writing);
            let (State::Written(pages) | State::Failed(pages)) = state else { continue };
            match self.segments.allocate(pages.len() as u64, block.after) {
                Some(target) => {
                    block.target = target;
                    ops.push(write(block.number, target, pages, self.durability));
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

#[expect(clippy::cast_possible_truncation, reason = "the low bits distinguish writes")]
const fn write_token(number: u64) -> Token {
    Token::new(WRITE, number as u32)
}
