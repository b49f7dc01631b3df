//! Blocks: the unit in which a table of the subject database is read and cached. A block has keys
//! in ascending order, each with a value, and is searched in its encoded form. Keys are
//! prefix-compressed: after `orders.new`, `orders.paid` is stored as "7 shared bytes, then `paid`".
//!
//! | field | encoding |
//! |---|---|
//! | Bloom filter | varint length and bytes; mostly empty |
//! | entries | varints for the shared prefix, suffix and value lengths; suffix; value |
//! | restart points | a `u32` offset for some of the entries, which share no prefix |
//! | their number | `u32` |

use std::cmp::Ordering;
use std::ops::{Deref, Range};
use std::sync::Arc;

use ringmesh_base::varint;

use super::postings::{parse_len, partition_point};

#[derive(Debug)]
pub(super) struct Block {
    /// The frame that the block was read from.
    bytes: Vec<u8>,
    filter: Range<usize>,
    entries: Range<usize>,
    restart_count: usize,
}

/// A value, which keeps its block in memory.
#[derive(Debug)]
pub(super) struct Value {
    pub(super) block: Arc<Block>,
    pub(super) range: Range<usize>,
}

/// A position in a block, which only moves forward.
#[derive(Debug)]
pub(super) struct BlockCursor {
    block: Arc<Block>,
    /// At the end of the block, its last key.
    key: Vec<u8>,
    /// The next entry begins where this ends.
    value: Range<usize>,
}

#[derive(Debug)]
pub(super) struct Encoder {
    entries: Vec<u8>,
    restarts: Vec<u8>,
    restart_interval: usize,
    pub(super) count: usize,
    pub(super) last: Vec<u8>,
}

struct Entry<'a> {
    /// The length of the prefix that the key shares with the previous key.
    shared: usize,
    suffix: &'a [u8],
    value: Range<usize>,
}

/// A cursor steps over at most this many entries before it searches for its target.
const STEPS_MAX: usize = 4;

impl Block {
    /// The block that is encoded in `bytes[payload]`.
    pub(super) fn new(bytes: Vec<u8>, payload: Range<usize>) -> Self {
        let mut rest = &bytes[payload.clone()];
        let filter_len = parse_len(&mut rest);
        let start = payload.end - rest.len();
        let restart_count = read_u32(&bytes, payload.end - 4);
        let entries = start + filter_len..payload.end - 4 - 4 * restart_count;
        Self { filter: start..entries.start, entries, restart_count, bytes }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn filter(&self) -> &[u8] {
        &self.bytes[self.filter.clone()]
    }

    /// Finds the first entry at or after `key`. Returns the place of its value in
    /// [`bytes`](Self::bytes), and whether the entry has exactly that key.
    pub(super) fn find_from(&self, key: &[u8]) -> Option<(Range<usize>, bool)> {
        let mut at = self.restart_before(key);
        // The length of the prefix that `key` shares with the previous entry, which sorts before
        // it.
        let mut matched = 0;
        while let Some(Entry { shared, suffix, value }) = self.entry(at) {
            at = value.end;
            // If this entry shares more with the previous entry than `key` does, it also sorts
            // before `key`. If it shares less, it sorts after `key`. Say we look for `abd`, and the
            // previous entry was `abc`, so `matched` is 2. Then `abcx` shares 3 bytes and is
            // skipped, while `ax` shares 1 byte and proves that `abd` is absent.
            match shared.cmp(&matched) {
                Ordering::Greater => continue,
                Ordering::Less => return Some((value, false)),
                Ordering::Equal => {}
            }
            let wanted = &key[matched..];
            let common = common_prefix(suffix, wanted);
            match suffix.get(common).cmp(&wanted.get(common)) {
                Ordering::Less => matched += common,
                order => return Some((value, order == Ordering::Equal)),
            }
        }
        None
    }

    /// The offset of the last restart point at or before `key`, or else of the first entry.
    fn restart_before(&self, key: &[u8]) -> usize {
        let offset =
            |index: usize| self.entries.start + read_u32(&self.bytes, self.entries.end + 4 * index);
        let is_before = |index| self.entry(offset(index)).is_some_and(|entry| entry.suffix <= key);
        offset(partition_point(self.restart_count, is_before).saturating_sub(1))
    }

    #[inline]
    fn entry(&self, at: usize) -> Option<Entry<'_>> {
        let mut rest = &self.bytes[at..self.entries.end];
        let (shared, suffix_len, value_len) = match *rest {
            [] => return None,
            // Nearly all lengths fit into one byte, and a search parses dozens of entries.
            [shared, suffix, value, ..] if shared | suffix | value < 0x80 => {
                rest = &rest[3..];
                (shared.into(), suffix.into(), value.into())
            }
            _ => (parse_len(&mut rest), parse_len(&mut rest), parse_len(&mut rest)),
        };
        let start = self.entries.end - rest.len() + suffix_len;
        Some(Entry { shared, suffix: &rest[..suffix_len], value: start..start + value_len })
    }
}

impl Deref for Value {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.block.bytes[self.range.clone()]
    }
}

impl BlockCursor {
    /// A cursor at the first entry at or after `key`, if there is such an entry.
    pub(super) fn new(block: Arc<Block>, key: &[u8]) -> Option<Self> {
        let mut cursor = Self { block, key: Vec::new(), value: 0..0 };
        cursor.search(key).then_some(cursor)
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.block.bytes[self.value.clone()]
    }

    /// Moves forward to the first entry at or after `key`. Returns false if there is none.
    pub(super) fn seek(&mut self, key: &[u8]) -> bool {
        for _ in 0..STEPS_MAX {
            if *self.key >= *key {
                return true;
            }
            if !self.advance() {
                return false;
            }
        }
        self.search(key)
    }

    /// Moves to the next entry. Returns false if there is none.
    pub(super) fn advance(&mut self) -> bool {
        let Some(entry) = self.block.entry(self.value.end) else { return false };
        self.key.truncate(entry.shared);
        self.key.extend_from_slice(entry.suffix);
        self.value = entry.value;
        true
    }

    fn search(&mut self, key: &[u8]) -> bool {
        self.value.end = self.block.restart_before(key);
        while self.advance() {
            if *self.key >= *key {
                return true;
            }
        }
        false
    }
}

impl Encoder {
    /// An empty block, in which one of every `restart_interval` entries is a restart point.
    pub(super) const fn new(restart_interval: usize) -> Self {
        Self {
            entries: Vec::new(),
            restarts: Vec::new(),
            restart_interval,
            count: 0,
            last: Vec::new(),
        }
    }

    pub(super) const fn size(&self) -> usize {
        self.entries.len() + self.restarts.len()
    }

    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) {
        debug_assert!(self.last.is_empty() || *key > *self.last, "keys must ascend");
        let shared = if self.count.is_multiple_of(self.restart_interval) {
            self.restarts.extend(encode_u32(self.entries.len()));
            0
        } else {
            common_prefix(&self.last, key)
        };
        let suffix = &key[shared..];
        for len in [shared, suffix.len(), value.len()] {
            varint::encode(&mut self.entries, len as u64);
        }
        self.entries.extend_from_slice(suffix);
        self.entries.extend_from_slice(value);
        self.last.truncate(shared);
        self.last.extend_from_slice(suffix);
        self.count += 1;
    }

    /// Returns the encoded block, which must have an entry, and begins the next block.
    pub(super) fn finish(&mut self, filter: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(filter.len() + self.size() + 8);
        varint::encode(&mut bytes, filter.len() as u64);
        for part in [filter, &self.entries, &self.restarts, &encode_u32(self.restarts.len() / 4)] {
            bytes.extend_from_slice(part);
        }
        self.entries.clear();
        self.restarts.clear();
        self.count = 0;
        bytes
    }
}

fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

fn read_u32(bytes: &[u8], at: usize) -> usize {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]) as usize
}

fn encode_u32(value: usize) -> [u8; 4] {
    u32::try_from(value).expect("a block is shorter than 4 GiB").to_le_bytes()
}
