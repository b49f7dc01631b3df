//! Records that are read again: from memory, or once the disk has brought their blocks.
//!
//! A read takes the blocks that follow, too, since readers mostly go on.
//!
//! Bounds: reads under way, and the bytes of each beyond one block.

use std::collections::BTreeSet;

use ring::file::{PAGE, Pages};
use ring::{Errno, File, FileOp, Op, Token};

use super::cache::Cache;
use super::cipher::Cipher;
use super::segments::{BlockStart, Located, READ, Segments, Span};
use super::{Journal, Place, Position, RecordKind, block};

/// Reads under way at the same time.
const READS_MAX: usize = 16;
/// How often a block is read before it is taken for damaged.
const TRIES_MAX: u8 = 4;
/// Buffers that are kept for further reads.
const SPARE_MAX: usize = 2;
/// Bytes of a read, unless one block is longer.
const READ_BYTES: usize = 512 << 10;

/// A record that was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetched<'a> {
    /// Its body.
    Here(&'a [u8]),
    /// The disk has to be waited for: [`Journal::take_loaded`] tells when it may be asked for again.
    Later,
    /// The disk does not have it any more.
    Damaged,
}

/// A copy of a whole block.
#[derive(Debug)]
pub struct Block {
    after: Position,
    /// The place of its last record.
    pub last: Position,
    /// Empty when it is damaged.
    bytes: Box<[u8]>,
}

impl Block {
    /// Its records, in order, from one on. The first number is 0.
    pub fn records(&self, from: usize) -> impl Iterator<Item = (Position, RecordKind, &[u8])> {
        let numbers = (self.after.0 + 1..).map(Position);
        let records = block::records(&self.bytes).map_while(|record| record);
        numbers.zip(records).skip(from).map(|(at, (_, kind, body))| (at, kind, body))
    }
}

/// Reads of blocks.
#[derive(Debug, Default)]
pub(super) struct Reading {
    /// Records whose blocks are not in memory.
    wanted: BTreeSet<Position>,
    under_way: Vec<Load>,
    /// Reads that have failed, and are tried once more.
    again: Vec<Load>,
    /// The number of the next read.
    next: u32,
    /// Records that are in memory now, or known to be damaged.
    loaded: Vec<Span>,
    /// Memory to read into.
    spare: Vec<Pages>,
}

#[derive(Debug)]
struct Load {
    number: u32,
    located: Located,
    /// How often it has been tried.
    tries: u8,
}

impl Journal {
    /// The body of a record.
    pub fn read(&mut self, place: Place) -> Fetched<'_> {
        let Place { at, offset } = place;
        let newest = self.waiting.partition_point(|block| block.after < at).checked_sub(1);
        let block = match newest.map(|place| &self.waiting[place]) {
            Some(open) => &open.bytes[..],
            None => match self.cache.find(at) {
                Some((_, Some(block))) => block,
                Some((_, None)) => return Fetched::Damaged,
                None => {
                    self.reading.wanted.insert(at);
                    return Fetched::Later;
                }
            },
        };
        match block::record_at(block, offset as usize) {
            Some((index, body)) if index == at.0 => Fetched::Here(body),
            Some(_) | None => Fetched::Damaged,
        }
    }

    /// The block whose first record follows `after`, if it is in memory; else it will be.
    pub fn read_block(&mut self, after: Position) -> Option<Block> {
        let first = Position(after.0 + 1);
        let Some((last, bytes)) = self.cache.find(first) else {
            self.reading.wanted.insert(first);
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
                self.reading.wanted.insert(first);
            }
            span.after = end.last;
        }
    }

    /// The place before the first block on disk with records behind `after`.
    #[must_use]
    pub fn next_block(&self, after: Position) -> Option<Position> {
        self.segments.next_block(after)
    }

    /// Whether [`take_loaded`](Self::take_loaded) has something to tell.
    #[must_use]
    pub fn has_loaded(&self) -> bool {
        !self.reading.loaded.is_empty()
    }

    /// Records whose blocks have come from the disk since the last call.
    pub fn take_loaded(&mut self) -> Vec<Span> {
        std::mem::take(&mut self.reading.loaded)
    }
}

impl Reading {
    pub(super) fn is_under_way(&self, file: File) -> bool {
        let mut all = self.under_way.iter().chain(&self.again);
        all.any(|load| load.located.file == file)
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.under_way.is_empty() && self.again.is_empty()
    }

    /// Starts to read what is wanted.
    pub(super) fn take_ops(
        &mut self,
        segments: &Segments,
        cache: &mut Cache,
        ops: &mut Vec<(Token, Op)>,
    ) {
        for load in std::mem::take(&mut self.again) {
            self.start(load.located, load.tries + 1, ops);
        }
        while self.under_way.len() < READS_MAX
            && let Some(at) = self.wanted.pop_first()
        {
            let mut loading = self.under_way.iter().flat_map(|load| &load.located.blocks);
            if loading.any(|block| block.after < at && at <= block.last) {
                continue;
            }
            let Some(located) = segments.locate(at, READ_BYTES as u64) else {
                // Its block was lost, or it is not needed any more, and so are those up to the next block.
                let after = Position(at.0 - 1);
                let last = segments.next_block(at).map_or(at, |next| next.max(at));
                cache.insert(after, last, None);
                self.loaded.push(Span { after, last });
                continue;
            };
            for block in &located.blocks {
                self.wanted.retain(|at| *at <= block.after || *at > block.last);
            }
            self.start(located, 1, ops);
        }
    }

    fn start(&mut self, located: Located, tries: u8, ops: &mut Vec<(Token, Op)>) {
        let length = usize::try_from(located.bytes.end - located.bytes.start).unwrap_or_default();
        let mut bytes = self.spare.pop().unwrap_or_default();
        bytes.grow(length.next_multiple_of(PAGE));
        let read = FileOp::Read { file: located.file, at: located.bytes.start, bytes };
        ops.push((Token::new(READ, self.next), Op::File(read)));
        self.under_way.push(Load { number: self.next, located, tries });
        self.next = self.next.wrapping_add(1);
    }

    /// Completes a read. Returns the last record that turned out to be corrupt, if any.
    pub(super) fn complete(
        &mut self,
        number: u32,
        bytes: Pages,
        result: Result<(), Errno>,
        (cache, cipher): (&mut Cache, &mut Cipher),
    ) -> Option<Position> {
        let place = self.under_way.iter().position(|it| it.number == number)?;
        let load = self.under_way.swap_remove(place);
        if result.is_err() && load.tries < TRIES_MAX {
            self.again.push(load);
            return None;
        }
        let mut corrupt = None;
        let Located { blocks, bytes: range, .. } = load.located;
        for BlockStart { after, last, at, .. } in blocks {
            let at = usize::try_from(at - range.start).unwrap_or(usize::MAX);
            let block = bytes.get(at..).filter(|_| result.is_ok()).and_then(block::parse);
            let block = block.filter(|(head, ..)| head.first == after);
            let block = block.and_then(|(head, _, block)| cipher.open(&head, block).ok());
            if block.is_none() {
                corrupt = Some(last);
                let error = result.err().unwrap_or(Errno::IO);
                let first = after.0 + 1;
                tracing::error!(
                    "Records {first} to {} of the journal are damaged: {error}",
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
