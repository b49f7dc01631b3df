//! A compact set of sequences, for the start list of a `last_per_subject` consumer.
//!
//! Each watcher of a bucket with history has a list. With a tree entry per sequence, 200 watchers of
//! 100,000 keys would take 320 MB. Here, sequences that differ only in their low 16 bits share a
//! *chunk*, and take two bytes each. A roaring bitmap has the same layout, but finds its length and
//! size by visiting all chunks, and the account's quota needs the size after every delivery.

use std::collections::{BTreeMap, VecDeque};

use crate::quotas::STORED_COPIES;

/// The memory of a chunk without its sequences.
const CHUNK_BYTES: usize = 96;

/// The sequences that a consumer delivers before it follows its stream.
#[derive(Default)]
pub(super) struct StartList {
    /// The sorted low bits of the sequences, by their high bits. No chunk is empty.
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
        self.chunks.first_key_value().map(|(high, chunk)| join(*high, chunk[0]))
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        let (high, low) = split(seq);
        self.chunks.get(&high).is_some_and(|chunk| chunk.binary_search(&low).is_ok())
    }

    /// The sequences at or after `from`, in ascending order.
    pub(super) fn iter_from(&self, from: u64) -> impl Iterator<Item = u64> {
        self.chunks.range(split(from).0..).flat_map(move |(&high, chunk)| {
            let start = chunk.partition_point(|low| join(high, *low) < from);
            chunk.range(start..).map(move |low| join(high, *low))
        })
    }

    pub(super) fn insert(&mut self, seq: u64) {
        let (high, low) = split(seq);
        let chunk = self.chunks.entry(high).or_default();
        if let Err(index) = chunk.binary_search(&low) {
            self.capacity -= chunk.capacity();
            chunk.insert(index, low);
            self.capacity += chunk.capacity();
            self.len += 1;
        }
    }

    /// Returns whether the sequence was listed.
    pub(super) fn remove(&mut self, seq: u64) -> bool {
        let (high, low) = split(seq);
        let Some(chunk) = self.chunks.get_mut(&high) else { return false };
        let Ok(index) = chunk.binary_search(&low) else { return false };
        chunk.remove(index);
        self.len -= 1;
        if chunk.is_empty() {
            self.capacity -= chunk.capacity();
            self.chunks.remove(&high);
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

const fn split(seq: u64) -> (u64, u16) {
    (seq >> u16::BITS, (seq & 0xffff) as u16)
}

fn join(high: u64, low: u16) -> u64 {
    (high << u16::BITS) | u64::from(low)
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
    fn a_start_list_takes_a_few_bytes_per_key() {
        let mut list = StartList::default();
        list.extend((0..50_000).map(|key| key * 5));
        assert!(list.memory_size() < (3 + STORED_COPIES) * list.len());
    }
}
