//! The set of freed record positions.
//!
//! It is persisted in a small file, which is replaced before a segment is recycled. Recovery
//! therefore neither replays these records nor reports them as lost. Adjacent ranges are merged.

use std::collections::BTreeMap;

use super::Position;

const MAGIC: [u8; 8] = *b"RINGFGT\x01";
/// Magic, journal and number of ranges.
const HEADER: usize = 24;

/// A set of positions, stored as ranges.
///
/// Invariant: ranges neither touch nor overlap, and none is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Freed {
    /// Inclusive ranges, from first position to last.
    ranges: BTreeMap<u64, u64>,
}

impl Freed {
    /// Adds `(after, last]`. It may overlap the set, since a retried write duplicates blocks.
    pub(super) fn insert(&mut self, after: Position, last: Position) {
        if last <= after {
            return;
        }
        let (mut first, mut last) = (after.0 + 1, last.0);
        while let Some((start, end)) = self.ranges.range(..=last + 1).next_back()
            && *end + 1 >= first
        {
            (first, last) = (first.min(*start), last.max(*end));
            let start = *start;
            self.ranges.remove(&start);
        }
        self.ranges.insert(first, last);
    }

    pub(super) fn contains(&self, at: Position) -> bool {
        self.range_of(at.0).is_some()
    }

    /// Whether all records after `after`, up to `up_to`, are in the set.
    pub(super) fn covers(&self, after: Position, up_to: Position) -> bool {
        up_to <= after || self.range_of(after.0 + 1).is_some_and(|(_, last)| last >= up_to.0)
    }

    /// Whether any record after `after`, up to `up_to`, is in the set.
    pub(super) fn touches(&self, after: Position, up_to: Position) -> bool {
        let nearest = self.ranges.range(..=up_to.0).next_back();
        nearest.is_some_and(|(_, last)| *last > after.0)
    }

    /// The last record that is in the set.
    pub(super) fn end(&self) -> Position {
        Position(self.ranges.last_key_value().map_or(0, |(_, last)| *last))
    }

    fn range_of(&self, at: u64) -> Option<(u64, u64)> {
        let (first, last) = self.ranges.range(..=at).next_back()?;
        (*last >= at).then_some((*first, *last))
    }

    /// Encodes two checksummed copies, so that the file survives corruption of either.
    pub(super) fn encode(&self, journal: u64) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(2 * (HEADER + 16 * self.ranges.len() + 4));
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&journal.to_le_bytes());
        bytes.extend_from_slice(&(self.ranges.len() as u64).to_le_bytes());
        for (first, last) in &self.ranges {
            bytes.extend_from_slice(&first.to_le_bytes());
            bytes.extend_from_slice(&last.to_le_bytes());
        }
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        bytes.extend_from_within(..);
        bytes
    }

    /// Decodes the journal id and the set; `None` if both copies are corrupt.
    pub(super) fn decode(bytes: &[u8]) -> Option<(u64, Self)> {
        let (one, other) = bytes.split_at(bytes.len() / 2);
        decode_copy(one).or_else(|| decode_copy(other))
    }
}

fn decode_copy(bytes: &[u8]) -> Option<(u64, Freed)> {
    let (content, checksum) = bytes.split_last_chunk::<4>()?;
    let (magic, numbers) = content.split_first_chunk::<8>()?;
    if *magic != MAGIC || crc32c::crc32c(content) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let mut numbers = numbers.chunks_exact(8).map(|bytes| {
        let mut number = [0; 8];
        number.copy_from_slice(bytes);
        u64::from_le_bytes(number)
    });
    let (journal, count) = (numbers.next()?, numbers.next()?);
    let mut ranges = BTreeMap::new();
    for _ in 0..count {
        ranges.insert(numbers.next()?, numbers.next()?);
    }
    Some((journal, Freed { ranges }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(spans: &[(u64, u64)]) -> Freed {
        let mut set = Freed::default();
        for (after, last) in spans {
            set.insert(Position(*after), Position(*last));
        }
        set
    }

    #[test]
    fn adjacent_ranges_merge_in_any_order() {
        let [a, b, c, d] = [(0, 2), (2, 3), (4, 5), (5, 6)];
        for spans in [[a, b, c, d], [d, c, b, a], [b, d, a, c], [c, a, d, b]] {
            let set = of(&spans);
            assert_eq!(set.ranges, BTreeMap::from([(1, 3), (5, 6)]), "{spans:?}");
            assert!(set.contains(Position(3)) && !set.contains(Position(4)));
            assert!(set.covers(Position(0), Position(3)) && !set.covers(Position(0), Position(4)));
            assert!(set.covers(Position(4), Position(6)) && !set.covers(Position(3), Position(6)));
            assert!(set.touches(Position(0), Position(1)) && set.touches(Position(3), Position(5)));
            assert!(
                !set.touches(Position(3), Position(4)) && !set.touches(Position(6), Position(9))
            );
            assert_eq!(set.end(), Position(6));
        }
        assert_eq!(of(&[(2, 2)]), Freed::default());
        let overlapping = of(&[(0, 3), (4, 6), (8, 9), (2, 8)]);
        assert_eq!(overlapping.ranges, BTreeMap::from([(1, 9)]));
    }

    #[test]
    fn the_file_survives_one_corrupt_byte() {
        let set = of(&[(0, 2), (8, 9), (999, 1000)]);
        let bytes = set.encode(7);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x10;
            assert_eq!(Freed::decode(&damaged), Some((7, set.clone())), "byte {at}");
        }
        assert_eq!(Freed::decode(&[]), None);
        assert_eq!(Freed::decode(&bytes[..bytes.len() / 2]), None);
    }
}
