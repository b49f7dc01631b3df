//! Blocks: the database rows that hold subjects. A block has all subjects in one range of keys,
//! each with its posting list. Subjects are prefix-compressed: after `orders.new`, `orders.paid` is
//! stored as "7 shared bytes, then `paid`".
//!
//! The ranges of a partition's blocks have no gaps between them, so reading one block is also
//! enough to prove that a subject is absent. A row's key has the inclusive lower bound, and its
//! value is:
//!
//! | field | encoding |
//! |---|---|
//! | exclusive upper bound | varint length and bytes; empty in the last block |
//! | entries | varints for the shared prefix, suffix and value lengths; suffix; value |
//! | restart points | a `u16` offset for every 16th entry, which shares no prefix |
//! | their number | `u16` |

use std::cmp::Ordering;
use std::ops::Range;

use ringmesh_base::varint;

use super::key::Key;
use super::postings::{parse_len, partition_point};

#[derive(Debug)]
pub(super) struct Block {
    /// The inclusive lower bound of the block's subjects.
    pub(super) low: Key,
    bytes: Box<[u8]>,
    /// Where the upper bound is in `bytes`.
    high: Range<usize>,
    /// The offset of the restart points.
    restarts: usize,
}

/// A position in a block.
#[derive(Debug)]
pub(super) struct Cursor<'a> {
    rest: &'a [u8],
    subject: Vec<u8>,
    /// `None` at the end.
    value: Option<&'a [u8]>,
}

/// Cuts ascending entries into blocks.
#[derive(Debug)]
pub(super) struct Builder {
    current: Encoder,
    /// The block before `current`, held back so that `finish` can even out the sizes of the last
    /// two blocks.
    previous: Option<Encoder>,
    bytes_max: usize,
    /// Finished blocks, for the caller to drain.
    pub(super) blocks: Vec<Block>,
}

#[derive(Debug, Default)]
struct Encoder {
    low: Vec<u8>,
    entries: Vec<u8>,
    restarts: Vec<u8>,
    count: usize,
    last: Vec<u8>,
}

/// The largest row that, with redb's overhead, fits into one 4 KiB page.
pub(super) const ROW_BYTES_MAX: usize = 4040;
const RESTART_INTERVAL: usize = 16;

impl Block {
    pub(super) fn new(low: &[u8], bytes: Box<[u8]>) -> Self {
        let mut rest = &bytes[..];
        let high_len = parse_len(&mut rest);
        let start = bytes.len() - rest.len();
        let restarts = bytes.len() - 2 - 2 * read_u16(&bytes, bytes.len() - 2);
        Self { low: low.into(), high: start..start + high_len, restarts, bytes }
    }

    /// The only block of an empty index.
    pub(super) fn empty() -> Self {
        Encoder::default().finish(None)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The exclusive upper bound; `None` in the last block.
    pub(super) fn high(&self) -> Option<&[u8]> {
        (!self.high.is_empty()).then(|| &self.bytes[self.high.clone()])
    }

    /// Whether `subject` is below the upper bound.
    pub(super) fn reaches(&self, subject: &[u8]) -> bool {
        self.high().is_none_or(|high| subject < high)
    }

    /// The place of a subject's encoded posting list in [`bytes`](Self::bytes).
    pub(super) fn find(&self, subject: &[u8]) -> Option<Range<usize>> {
        let mut rest = self.restart_before(subject);
        // The length of the prefix that `subject` shares with the previous entry, which sorts
        // before it.
        let mut matched = 0;
        while let Some((shared, suffix, value)) = parse_entry(&mut rest) {
            // If this entry shares more with the previous entry than `subject` does, it also sorts
            // before `subject`. If it shares less, it sorts after `subject`. Say we look for `abd`,
            // and the previous entry was `abc`, so `matched` is 2. Then `abcx` shares 3 bytes and
            // is skipped, while `ax` shares 1 byte and proves that `abd` is absent.
            match shared.cmp(&matched) {
                Ordering::Greater => continue,
                Ordering::Less => return None,
                Ordering::Equal => {}
            }
            let wanted = &subject[matched..];
            let common = common_prefix(suffix, wanted);
            match suffix.get(common).cmp(&wanted.get(common)) {
                Ordering::Less => matched += common,
                Ordering::Equal => {
                    let end = self.restarts - rest.len();
                    return Some(end - value.len()..end);
                }
                Ordering::Greater => return None,
            }
        }
        None
    }

    /// A cursor at the first entry at or after `subject`.
    pub(super) fn seek(&self, subject: &[u8]) -> Cursor<'_> {
        let mut cursor = Cursor::new(self.restart_before(subject));
        while cursor.entry().is_some_and(|(found, _)| found < subject) {
            cursor.advance();
        }
        cursor
    }

    /// The entries from the last restart point at or before `subject`.
    fn restart_before(&self, subject: &[u8]) -> &[u8] {
        let entries = &self.bytes[self.high.end..self.restarts];
        let from = |index: usize| &entries[read_u16(&self.bytes, self.restarts + 2 * index)..];
        let count = (self.bytes.len() - 2 - self.restarts) / 2;
        let is_before =
            |index| parse_entry(&mut from(index)).is_some_and(|(_, suffix, _)| suffix <= subject);
        partition_point(count, is_before).checked_sub(1).map_or(entries, from)
    }
}

impl<'a> Cursor<'a> {
    fn new(entries: &'a [u8]) -> Self {
        let mut cursor = Self { rest: entries, subject: Vec::new(), value: None };
        cursor.advance();
        cursor
    }

    /// The subject and its encoded posting list.
    pub(super) fn entry(&self) -> Option<(&[u8], &'a [u8])> {
        Some((&self.subject, self.value?))
    }

    pub(super) fn advance(&mut self) {
        self.value = parse_entry(&mut self.rest).map(|(shared, suffix, value)| {
            self.subject.truncate(shared);
            self.subject.extend_from_slice(suffix);
            value
        });
    }
}

impl Builder {
    /// Starts a run of blocks at the inclusive bound `low`.
    pub(super) fn new(low: &[u8]) -> Self {
        let current = Encoder { low: low.to_vec(), ..Encoder::default() };
        Self { current, previous: None, bytes_max: ROW_BYTES_MAX, blocks: Vec::new() }
    }

    pub(super) fn push(&mut self, subject: &[u8], value: &[u8]) {
        // The subject counts twice, because the block also stores its upper bound, which is about
        // as long.
        let size = self.current.size() + 2 * subject.len() + value.len();
        if size > self.bytes_max && self.current.count > 0 {
            // The new block's lower bound is the shortest prefix of `subject` that sorts after the
            // previous subject.
            let low = subject[..=common_prefix(&self.current.last, subject)].to_vec();
            let full = std::mem::replace(&mut self.current, Encoder { low, ..Encoder::default() });
            self.blocks.extend(self.previous.take().map(|encoder| encoder.finish(Some(&full.low))));
            self.previous = Some(full);
        }
        self.current.push(subject, value);
    }

    /// Whether the blocks built so far are so small that the caller should merge the next block
    /// into them.
    pub(super) fn is_underfull(&self) -> bool {
        self.previous.is_none() && self.current.entries.len() < ROW_BYTES_MAX / 4
    }

    /// Ends the run at the exclusive bound `high`, and returns the remaining blocks.
    pub(super) fn finish(mut self, high: Option<&[u8]>) -> Vec<Block> {
        // The last block is less than half full. Redistribute the entries of the last two blocks,
        // so that 4,000 and 200 bytes become about 2,360 and 1,840. A previous block that exceeds
        // `ROW_BYTES_MAX`, as one huge entry can make it, is left alone.
        if self.current.size() < ROW_BYTES_MAX / 2
            && let Some(previous) = self.previous.take_if(|encoder| encoder.size() <= ROW_BYTES_MAX)
        {
            let first = Encoder { low: previous.low.clone(), ..Encoder::default() };
            let last = std::mem::replace(&mut self.current, first);
            // A little over half of the total, so that the two blocks come out about equal.
            self.bytes_max = (previous.size() + last.size()) * 9 / 16;
            for encoder in [previous, last] {
                let mut cursor = Cursor::new(&encoder.entries);
                while let Some((subject, value)) = cursor.entry() {
                    self.push(subject, value);
                    // The first of the two blocks is complete. The second block takes all that is
                    // left.
                    if self.previous.is_some() {
                        self.bytes_max = ROW_BYTES_MAX;
                    }
                    cursor.advance();
                }
            }
        }
        self.blocks.extend(self.previous.map(|encoder| encoder.finish(Some(&self.current.low))));
        self.blocks.push(self.current.finish(high));
        self.blocks
    }
}

impl Encoder {
    fn size(&self) -> usize {
        self.low.len() + self.entries.len() + self.restarts.len()
    }

    fn push(&mut self, subject: &[u8], value: &[u8]) {
        let shared = if self.count.is_multiple_of(RESTART_INTERVAL) {
            self.restarts.extend(encode_u16(self.entries.len()));
            0
        } else {
            common_prefix(&self.last, subject)
        };
        let suffix = &subject[shared..];
        for len in [shared, suffix.len(), value.len()] {
            varint::encode(&mut self.entries, len as u64);
        }
        self.entries.extend_from_slice(suffix);
        self.entries.extend_from_slice(value);
        self.last.truncate(shared);
        self.last.extend_from_slice(suffix);
        self.count += 1;
    }

    fn finish(self, high: Option<&[u8]>) -> Block {
        let high = high.unwrap_or_default();
        let mut bytes = Vec::with_capacity(self.size() + high.len() + 5);
        varint::encode(&mut bytes, high.len() as u64);
        for part in [high, &self.entries, &self.restarts, &encode_u16(self.restarts.len() / 2)] {
            bytes.extend_from_slice(part);
        }
        Block::new(&self.low, bytes.into())
    }
}

/// Consumes an entry: the length of the shared prefix, the suffix and the value.
#[inline]
fn parse_entry<'a>(input: &mut &'a [u8]) -> Option<(usize, &'a [u8], &'a [u8])> {
    if input.is_empty() {
        return None;
    }
    let shared = parse_len(input);
    let suffix_len = parse_len(input);
    let value_len = parse_len(input);
    let (suffix, rest) = input.split_at(suffix_len);
    let (value, rest) = rest.split_at(value_len);
    *input = rest;
    Some((shared, suffix, value))
}

fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

fn read_u16(bytes: &[u8], at: usize) -> usize {
    usize::from(u16::from_le_bytes([bytes[at], bytes[at + 1]]))
}

fn encode_u16(value: usize) -> [u8; 2] {
    u16::try_from(value).expect("entries start within the size of a row").to_le_bytes()
}
