//! The sequence index of a stream, in chunks of up to 256 consecutive sequences.
//!
//! Nearly all inserts are appends, so the newest chunk is kept outside the map.
//!
//! Invariants: the newest chunk has a higher number than all others, and none of those is empty.

use std::collections::{BTreeMap, VecDeque};

use crate::storage::Position;

/// Chunks by number, which is `seq >> 8`.
#[derive(Debug, Default)]
pub(crate) struct Chunks {
    others: BTreeMap<u64, Chunk>,
    newest: Chunk,
    newest_number: u64,
}

/// Index entries in sequence order.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    pub(crate) entries: VecDeque<Entry>,
    /// The bodies, for streams that are not in the journal.
    pub(crate) bodies: VecDeque<Box<[u8]>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) time: u64,
    pub(crate) at: Position,
    pub(crate) offset: u32,
    pub(crate) body_len: u32,
    pub(crate) subject: u32,
    pub(crate) header_len: u16,
    /// The low byte of the sequence.
    pub(crate) low: u8,
    pub(crate) is_marker: bool,
}

impl Chunks {
    pub(crate) fn is_empty(&self) -> bool {
        self.newest.entries.is_empty() && self.others.is_empty()
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Chunk> {
        if number == self.newest_number { Some(&self.newest) } else { self.others.get(&number) }
    }

    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut Chunk> {
        if number == self.newest_number {
            Some(&mut self.newest)
        } else {
            self.others.get_mut(&number)
        }
    }

    /// Returns the chunk with this number, creating it if necessary.
    pub(crate) fn get_or_insert(&mut self, number: u64) -> &mut Chunk {
        if number < self.newest_number {
            return self.others.entry(number).or_default();
        }
        if number > self.newest_number {
            let before = std::mem::take(&mut self.newest);
            if !before.entries.is_empty() {
                self.others.insert(self.newest_number, before);
            }
            self.newest_number = number;
        }
        &mut self.newest
    }

    /// Frees an empty chunk.
    pub(crate) fn remove(&mut self, number: u64) {
        if number == self.newest_number {
            self.newest = Chunk::default();
        } else {
            self.others.remove(&number);
        }
    }

    /// Removes the oldest chunk.
    pub(crate) fn pop_first(&mut self) -> Option<Chunk> {
        let first = self.others.pop_first().map(|(_, chunk)| chunk);
        first.or_else(|| Some(std::mem::take(&mut self.newest)).filter(|it| !it.entries.is_empty()))
    }

    /// All chunks from a number on, with their numbers. The last one may be empty.
    pub(crate) fn from(&self, number: u64) -> impl DoubleEndedIterator<Item = (u64, &Chunk)> {
        let newest = (number <= self.newest_number).then_some((self.newest_number, &self.newest));
        self.others.range(number..).map(|(number, chunk)| (*number, chunk)).chain(newest)
    }

    /// All chunks below a number.
    pub(crate) fn below(&self, number: u64) -> impl Iterator<Item = &Chunk> {
        let newest = (number > self.newest_number).then_some(&self.newest);
        self.others.range(..number).map(|(_, chunk)| chunk).chain(newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_stay_ordered_under_random_inserts_and_removals() {
        let entry = Entry {
            time: 0,
            at: Position(0),
            offset: 0,
            body_len: 0,
            subject: 0,
            header_len: 0,
            low: 0,
            is_marker: false,
        };
        let mut random = fastrand::Rng::with_seed(5);
        let (mut ours, mut model) = (Chunks::default(), BTreeMap::<u64, usize>::new());
        for _ in 0..5000 {
            let number = random.u64(..20);
            if random.bool() {
                ours.get_or_insert(number).entries.push_back(entry);
                *model.entry(number).or_default() += 1;
            } else if model.remove(&number).is_some() {
                ours.remove(number);
            } else if random.u8(..) == 0 {
                let first = ours.pop_first().map(|chunk| chunk.entries.len());
                assert_eq!(first, model.pop_first().map(|(_, len)| len));
            }
            let len = |chunk: &Chunk| chunk.entries.len();
            let from = ours.from(number).map(|(number, chunk)| (number, len(chunk)));
            let from: Vec<_> = from.filter(|(_, len)| *len > 0).collect();
            assert!(
                from.into_iter().eq(model.range(number..).map(|(number, len)| (*number, *len)))
            );
            let below: usize = ours.below(number).map(len).sum();
            assert_eq!(below, model.range(..number).map(|(_, len)| len).sum::<usize>());
            assert_eq!(ours.get(number).map_or(0, len), model.get(&number).copied().unwrap_or(0));
            assert_eq!(ours.is_empty(), model.is_empty());
        }
    }
}
