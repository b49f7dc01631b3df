//! The read path: records come from the write buffer, the block cache or the disk.
//!
//! Disk reads include the following blocks, since most access is sequential.
//!
//! Both the number of reads in flight and the read-ahead are bounded.

use std::collections::BTreeSet;

use ring::file::{PAGE, Pages};
use ring::{Errno, File, FileOp, Op, Token};

use super::cache::Cache;
use super::cipher::Cipher;
use super::segments::{BlockStart, Located, READ, Segments, Span};
use super::{Journal, Position, RecordKind, RecordLocation, block};

/// The limit on reads in flight.
const READS_MAX: usize = 16;
/// Read attempts before a block is considered corrupt.
const ATTEMPTS_MAX: u8 = 4;
/// Read buffers kept for reuse.
const SPARE_MAX: usize = 2;
/// The read size, unless a single block is larger.
const READ_BYTES: usize = 512 << 10;

/// The result of [`Journal::read`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetched<'a> {
    /// The record's body.
    Ready(&'a [u8]),
    /// A cache miss. Retry once [`Journal::take_loaded`] reports the position.
    Pending,
    /// The record is corrupt or was freed.
    Corrupt,
}

/// A copy of a whole block.
#[derive(Debug)]
pub struct Block {
    after: Position,
    /// The position of its last record.
    pub last: Position,
    /// Empty if the block is corrupt.
    bytes: Box<[u8]>,
}

impl Block {
    /// Iterates over its records, skipping the first `from`.
    pub fn records(&self, from: usize) -> impl Iterator<Item = (Position, RecordKind, &[u8])> {
        let numbers = (self.after.0 + 1..).map(Position);
        let records = block::records(&self.bytes).map_while(|record| record);
        numbers.zip(records).skip(from).map(|(at, (_, kind, body))| (at, kind, body))
    }
}

/// The queue of disk reads.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    /// Records that missed the cache.
    queued: BTreeSet<Position>,
    in_flight: Vec<Load>,
    /// Failed reads to retry.
    retries: Vec<Load>,
    /// The number of the next read.
    next: u32,
    /// Completed reads, successful or not.
    loaded: Vec<Span>,
    /// Reusable buffers.
    spare: Vec<Pages>,
}

#[derive(Debug)]
struct Load {
    number: u32,
    located: Located,
    /// Attempts so far.
    attempts: u8,
}

impl Journal {
    /// Reads a record's body, scheduling a disk read on a cache miss.
    pub fn read(&mut self, location: RecordLocation) -> Fetched<'_> {
        let RecordLocation { at, offset } = location;
        let newest = self.buffered.partition_point(|block| block.after < at).checked_sub(1);
        let block = match newest.map(|index| &self.buffered[index]) {
            Some(open) => &open.bytes[..],
            None => match self.cache.find(at) {
                Some((_, Some(block))) => block,
                Some((_, None)) => return Fetched::Corrupt,
                None => {
                    self.reads.queued.insert(at);
                    return Fetched::Pending;
                }
            },
        };
        match block::record_at(block, offset as usize) {
            Some((index, body)) if index == at.0 => Fetched::Ready(body),
            Some(_) | None => Fetched::Corrupt,
        }
    }

    /// The block that starts after `after`. On a cache miss, schedules a read and returns `None`.
    pub fn read_block(&mut self, after: Position) -> Option<Block> {
        let first = Position(after.0 + 1);
        let Some((last, bytes)) = self.cache.find(first) else {
            self.reads.queued.insert(first);
            return None;
        };
        Some(Block { after, last, bytes: bytes.unwrap_or_default().into() })
    }

    /// Reads ahead in a span that is being compacted, if compaction has fallen behind the writers.
    pub fn read_ahead(&mut self, mut span: Span) {
        if !self.has_compaction_backlog {
            return;
        }
        for _ in 0..READS_MAX / 2 {
            let first = Position(span.after.0 + 1);
            let located = self.segments.locate(first, READ_BYTES as u64);
            let end = located.and_then(|mut it| it.blocks.pop()).filter(|_| span.contains(first));
            let Some(end) = end else { return };
            if self.cache.find(first).is_none() {
                self.reads.queued.insert(first);
            }
            span.after = end.last;
        }
    }

    /// The position before the first durable block that has records after `after`.
    #[must_use]
    pub fn next_block(&self, after: Position) -> Option<Position> {
        self.segments.next_block(after)
    }

    /// Whether [`take_loaded`](Self::take_loaded) would return anything.
    #[must_use]
    pub fn has_loaded(&self) -> bool {
        !self.reads.loaded.is_empty()
    }

    /// The spans whose reads have completed since the last call.
    pub fn take_loaded(&mut self) -> Vec<Span> {
        std::mem::take(&mut self.reads.loaded)
    }
}

impl ReadQueue {
    pub(super) fn is_in_flight(&self, file: File) -> bool {
        let mut all = self.in_flight.iter().chain(&self.retries);
        all.any(|load| load.located.file == file)
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.retries.is_empty()
    }

    /// Submits retries and queued reads.
    pub(super) fn take_ops(
        &mut self,
        segments: &Segments,
        cache: &mut Cache,
        ops: &mut Vec<(Token, Op)>,
    ) {
        for load in std::mem::take(&mut self.retries) {
            self.start(load.located, load.attempts + 1, ops);
        }
        while self.in_flight.len() < READS_MAX
            && let Some(at) = self.queued.pop_first()
        {
            let mut loading = self.in_flight.iter().flat_map(|load| &load.located.blocks);
            if loading.any(|block| block.after < at && at <= block.last) {
                continue;
            }
            let Some(located) = segments.locate(at, READ_BYTES as u64) else {
                // Everything up to the next block was lost or freed.
                let after = Position(at.0 - 1);
                let last = segments.next_block(at).map_or(at, |next| next.max(at));
                cache.insert(after, last, None);
                self.loaded.push(Span { after, last });
                continue;
            };
            for block in &located.blocks {
                self.queued.retain(|at| *at <= block.after || *at > block.last);
            }
            self.start(located, 1, ops);
        }
    }

    fn start(&mut self, located: Located, attempts: u8, ops: &mut Vec<(Token, Op)>) {
        let length = usize::try_from(located.bytes.end - located.bytes.start).unwrap_or_default();
        let mut bytes = self.spare.pop().unwrap_or_default();
        bytes.grow(length.next_multiple_of(PAGE));
        let read = FileOp::Read { file: located.file, at: located.bytes.start, bytes };
        ops.push((Token::new(READ, self.next), Op::File(read)));
        self.in_flight.push(Load { number: self.next, located, attempts });
        self.next = self.next.wrapping_add(1);
    }

    /// Completes a read. Returns the last record that turned out to be corrupt, if any.
    pub(super) fn complete(
        &mut self,
        number: u32,
        bytes: Pages,
        result: Result<(), Errno>,
        cache: &mut Cache,
        cipher: &mut Cipher,
    ) -> Option<Position> {
        let index = self.in_flight.iter().position(|it| it.number == number)?;
        let load = self.in_flight.swap_remove(index);
        if result.is_err() && load.attempts < ATTEMPTS_MAX {
            self.retries.push(load);
            return None;
        }
        let mut corrupt = None;
        let Located { blocks, bytes: range, .. } = load.located;
        for BlockStart { after, last, at, .. } in blocks {
            let at = usize::try_from(at - range.start).unwrap_or(usize::MAX);
            let block = bytes.get(at..).filter(|_| result.is_ok()).and_then(block::parse);
            let block = block.filter(|(header, ..)| header.first == after);
            let block = block.and_then(|(header, _, block)| cipher.open(&header, block).ok());
            if block.is_none() {
                corrupt = Some(last);
                let error = result.err().unwrap_or(Errno::IO);
                let first = after.0 + 1;
                tracing::error!(
                    "Records {first} to {} of the journal are corrupt: {error}",
                    last.0
                );
            }
            cache.insert(after, last, block.map(|block| block.bytes.into_owned()));
            self.loaded.push(Span { after, last });
        }
        if self.spare.len() < SPARE_MAX && bytes.capacity() <= 2 * READ_BYTES {
            self.spare.push(bytes);
        }
        corrupt
    }
}
