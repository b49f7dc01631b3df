//! The messages of a volatile partition, in chunks of up to 256 consecutive sequences.
//!
//! The gaps that removed messages leave take no space. Nearly all inserts are appends, so the
//! newest chunk has a field of its own, which saves a lookup in the map of chunks.
//!
//! Invariants: the newest chunk has a higher number than all others, and only it may be empty.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// Chunks by number, which is `seq >> 8`.
#[derive(Debug, Default)]
pub(super) struct Chunks {
    others: BTreeMap<u64, Chunk>,
    newest: Chunk,
    newest_number: u64,
}

type Chunk = VecDeque<Slot>;

/// A message without its chunk number. Few messages have an expiry time, so the caller keeps those
/// times in a separate map, and `has_expiry` says whether there is an entry.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) time: u64,
    pub(super) subject: Rc<[u8]>,
    pub(super) body: Box<[u8]>,
    pub(super) header_len: u32,
    pub(super) flags: u8,
    pub(super) has_expiry: bool,
    /// The low byte of the sequence.
    pub(super) low: u8,
}

/// A sequence's chunk number, and its low byte.
pub(super) const fn split(seq: u64) -> (u64, u8) {
    (seq >> 8, seq.to_le_bytes()[0])
}

/// Binary search, with fast paths for appends and for chunks without gaps.
fn search(chunk: &Chunk, low: u8) -> Result<usize, usize> {
    if chunk.back().is_none_or(|last| last.low < low) {
        return Err(chunk.len());
    }
    let likely = usize::from(low.saturating_sub(chunk[0].low));
    if chunk.get(likely).is_some_and(|slot| slot.low == low) {
        return Ok(likely);
    }
    chunk.binary_search_by_key(&low, |slot| slot.low)
}

fn seq_of(number: u64, slot: &Slot) -> u64 {
    number << 8 | u64::from(slot.low)
}

fn join(number: u64, slot: &Slot) -> (u64, &Slot) {
    (seq_of(number, slot), slot)
}

impl Chunks {
    fn chunk(&self, number: u64) -> Option<&Chunk> {
        if number == self.newest_number { Some(&self.newest) } else { self.others.get(&number) }
    }

    /// The chunks in an inclusive range of numbers. The last one may be empty.
    fn range(&self, first: u64, last: u64) -> impl DoubleEndedIterator<Item = (u64, &Chunk)> {
        let newest = (first..=last).contains(&self.newest_number);
        let newest = newest.then_some((self.newest_number, &self.newest));
        self.others.range(first..=last).map(|(number, chunk)| (*number, chunk)).chain(newest)
    }

    pub(super) fn get(&self, seq: u64) -> Option<&Slot> {
        let (number, low) = split(seq);
        let chunk = self.chunk(number)?;
        chunk.get(search(chunk, low).ok()?)
    }

    /// Inserts a message that does not exist yet.
    #[inline]
    pub(super) fn insert(&mut self, seq: u64, slot: Slot) {
        let (number, low) = split(seq);
        if number > self.newest_number {
            // A chunk that was more than half full suggests a dense stream, so allocate the next
            // chunk at its full size.
            let capacity = if self.newest.len() > 128 { 256 } else { 0 };
            let before = std::mem::replace(&mut self.newest, Chunk::with_capacity(capacity));
            if !before.is_empty() {
                self.others.insert(self.newest_number, before);
            }
            self.newest_number = number;
        }
        debug_assert!(self.others.last_key_value().is_none_or(|(n, _)| *n < self.newest_number));
        let is_newest = number == self.newest_number;
        let chunk =
            if is_newest { &mut self.newest } else { self.others.entry(number).or_default() };
        match search(chunk, low).expect_err("a sequence is inserted once") {
            index if index == chunk.len() => chunk.push_back(slot),
            index => chunk.insert(index, slot),
        }
    }

    pub(super) fn remove(&mut self, seq: u64) -> Option<Slot> {
        let (number, low) = split(seq);
        if number == self.newest_number {
            return self.newest.remove(search(&self.newest, low).ok()?);
        }
        let chunk = self.others.get_mut(&number)?;
        let slot = chunk.remove(search(chunk, low).ok()?);
        if chunk.is_empty() {
            self.others.remove(&number);
        } else if chunk.len() * 8 <= chunk.capacity() {
            // Otherwise one long-lived message, such as the value of a KV key, would keep the
            // memory for 256 messages allocated.
            chunk.shrink_to_fit();
        }
        slot
    }

    /// The messages at or after `seq`.
    pub(super) fn from(&self, seq: u64) -> impl Iterator<Item = (u64, &Slot)> {
        let (first, low) = split(seq);
        self.range(first, u64::MAX).flat_map(move |(number, chunk)| {
            let (Ok(from) | Err(from)) = if number == first { search(chunk, low) } else { Ok(0) };
            chunk.range(from..).map(move |slot| join(number, slot))
        })
    }

    /// The first message at or after `seq`.
    pub(super) fn next(&self, seq: u64) -> Option<(u64, &Slot)> {
        self.get(seq).map(|slot| (seq, slot)).or_else(|| self.from(seq).next())
    }

    /// A sequence up to which there is no gap after `seq`, which must be stored: the end of its
    /// chunk if the chunk is full, and otherwise `seq` itself.
    pub(super) fn dense_until(&self, seq: u64) -> u64 {
        if self.chunk(seq >> 8).is_some_and(|chunk| chunk.len() == 256) { seq | 0xff } else { seq }
    }

    /// The messages at or before `seq`, the last one first.
    pub(super) fn back_from(&self, seq: u64) -> impl Iterator<Item = (u64, &Slot)> {
        let (last, low) = split(seq);
        self.range(0, last).rev().flat_map(move |(number, chunk)| {
            let end = chunk.partition_point(|slot| number < last || slot.low <= low);
            chunk.range(..end).rev().map(move |slot| join(number, slot))
        })
    }

    /// The last message at or before `seq`.
    pub(super) fn prev(&self, seq: u64) -> Option<(u64, &Slot)> {
        self.back_from(seq).next()
    }

    /// The number of messages in a non-empty, inclusive range.
    pub(super) fn count(&self, first: u64, last: u64) -> u64 {
        let count = |(number, chunk): (u64, &Chunk)| {
            if first >> 8 < number && number < last >> 8 {
                return chunk.len() as u64;
            }
            let end = chunk.partition_point(|slot| seq_of(number, slot) <= last);
            (end - chunk.partition_point(|slot| seq_of(number, slot) < first)) as u64
        };
        self.range(first >> 8, last >> 8).map(count).sum()
    }

    /// The sequence of the `n`-th newest message, counting from 1.
    pub(super) fn nth_newest(&self, n: u64) -> Option<u64> {
        let mut left = usize::try_from(n).ok().filter(|n| *n > 0)?;
        for (number, chunk) in self.range(0, u64::MAX).rev() {
            match chunk.len().checked_sub(left) {
                Some(index) => return Some(seq_of(number, &chunk[index])),
                None => left -= chunk.len(),
            }
        }
        None
    }

    /// Frees the oldest chunk, unless that is the newest chunk. Returns whether another call would
    /// free one too.
    pub(super) fn free_one(&mut self) -> bool {
        self.others.pop_first();
        !self.others.is_empty()
    }
}
