//! A compact set of sequences, for the start list of a `last_per_subject` consumer.
//!
//! Each watcher of a bucket with history has a list. With a tree entry per sequence, 200 watchers of
//! 100,000 keys would take 320 MB. Here, sequences that differ only in their low 16 bits share a
//! *chunk*, and take two bytes each. A roaring bitmap has a similar layout, but finds its length and
//! size by visiting all chunks, and the account's quota needs the size after every delivery.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use crate::quotas::STORED_COPIES;

const LOW_BITS: u64 = 0xffff;
/// The memory of a chunk without its sequences.
const CHUNK_BYTES: usize = 96;
/// A chunk with this many sequences splits in half. They arrive in the order of their subjects, so
/// each insertion moves a part of its chunk.
const CHUNK_MAX: usize = 1024;

/// The sequences that a consumer delivers before it follows its stream.
#[derive(Default)]
pub(super) struct StartList {
    /// The sorted low bits of the sequences. A chunk's key is the highest sequence that belongs
    /// into it, and has the same high bits. No chunk is empty.
    chunks: BTreeMap<u64, VecDeque<u16>>,
    len: usize,
    /// The sum of the chunks' capacities.
    capacity: usize,
}

impl StartList {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Includes the stored form, which takes about a byte for each sequence.
    pub(super) fn memory_size(&self) -> usize {
        self.chunks.len() * CHUNK_BYTES
            + self.capacity * size_of::<u16>()
            + self.len * STORED_COPIES
    }

    pub(super) fn first(&self) -> Option<u64> {
        self.chunks.first_key_value().map(|(bound, chunk)| join(*bound, chunk[0]))
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        let chunk = self.chunks.range(bounds(seq)).next();
        chunk.is_some_and(|(_, chunk)| chunk.binary_search(&low(seq)).is_ok())
    }

    /// The sequences at or after `from`, in ascending order.
    pub(super) fn iter_from(&self, from: u64) -> impl Iterator<Item = u64> {
        self.chunks.range(from..).flat_map(move |(&bound, chunk)| {
            let start = chunk.partition_point(|low| join(bound, *low) < from);
            chunk.range(start..).map(move |low| join(bound, *low))
        })
    }

    pub(super) fn insert(&mut self, seq: u64) {
        let chunk = match self.chunks.range_mut(bounds(seq)).next() {
            Some((_, chunk)) => chunk,
            None => self.chunks.entry(seq | LOW_BITS).or_default(),
        };
        let Err(index) = chunk.binary_search(&low(seq)) else { return };
        self.capacity -= chunk.capacity();
        chunk.insert(index, low(seq));
        self.capacity += chunk.capacity();
        self.len += 1;
        if chunk.len() == CHUNK_MAX {
            let bound = join(seq, chunk[CHUNK_MAX / 2 - 1]);
            let lower: VecDeque<u16> = chunk.drain(..CHUNK_MAX / 2).collect();
            self.capacity += lower.capacity();
            self.chunks.insert(bound, lower);
        }
    }

    /// Returns whether the sequence was listed.
    pub(super) fn remove(&mut self, seq: u64) -> bool {
        // A delivery removes the first sequence, which needs no search.
        let found = if self.first() == Some(seq) {
            self.chunks.iter_mut().next().map(|(bound, chunk)| (*bound, Ok(0), chunk))
        } else {
            let found = self.chunks.range_mut(bounds(seq)).next();
            found.map(|(bound, chunk)| (*bound, chunk.binary_search(&low(seq)), chunk))
        };
        let Some((bound, Ok(index), chunk)) = found else { return false };
        chunk.remove(index);
        self.len -= 1;
        if chunk.is_empty() {
            self.capacity -= chunk.capacity();
            self.chunks.remove(&bound);
        }
        true
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Extend<u64> for StartList {
    fn extend<I: IntoIterator<Item = u64>>(&mut self, seqs: I) {
        seqs.into_iter().for_each(|seq| self.insert(seq));
    }
}

/// The keys of the chunks into which `seq` can belong. The first that exists is the right one.
const fn bounds(seq: u64) -> RangeInclusive<u64> {
    seq..=seq | LOW_BITS
}

const fn low(seq: u64) -> u16 {
    (seq & 0xffff) as u16
}

/// The sequence with these low bits, and the high bits of `near`.
fn join(near: u64, low: u16) -> u64 {
    (near & !LOW_BITS) | u64::from(low)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_start_list_behaves_like_a_set() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut list, mut model) = (StartList::default(), BTreeSet::new());
        for _ in 0..5000 {
            // Sequences on both sides of the borders between chunks.
            let seq = (random.u64(..4) << 16).wrapping_sub(3).wrapping_add(random.u64(..6));
            assert_eq!(list.contains(seq), model.contains(&seq));
            assert!(list.iter_from(seq).eq(model.range(seq..).copied()));
            if random.bool() {
                list.insert(seq);
                model.insert(seq);
            } else {
                assert_eq!(list.remove(seq), model.remove(&seq));
            }
            assert_eq!((list.first(), list.len()), (model.first().copied(), model.len()));
        }
        assert!(model.into_iter().all(|seq| list.remove(seq)));
        assert_eq!(list.memory_size(), 0);
    }

    #[test]
    fn full_chunks_split() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut list, mut model) = (StartList::default(), BTreeSet::new());
        for _ in 0..20_000 {
            let seq = random.u64(60_000..70_000);
            assert_eq!(list.contains(seq), model.contains(&seq));
            assert_eq!(list.iter_from(seq).next(), model.range(seq..).next().copied());
            if random.u8(..4) > 0 {
                list.insert(seq);
                model.insert(seq);
            } else {
                assert_eq!(list.remove(seq), model.remove(&seq));
            }
        }
        assert!(list.chunks.values().all(|chunk| chunk.len() < CHUNK_MAX));
        assert!(list.iter_from(0).eq(model.iter().copied()));
        assert!(model.into_iter().all(|seq| list.first() == Some(seq) && list.remove(seq)));
        assert_eq!(list.memory_size(), 0);
    }

    #[test]
    fn a_start_list_takes_a_few_bytes_per_key() {
        let mut list = StartList::default();
        list.extend((0..50_000).map(|key| key * 5));
        assert!(list.memory_size() < (3 + STORED_COPIES) * list.len());
    }
}
