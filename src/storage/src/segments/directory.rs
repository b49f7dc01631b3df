//! The directory of a segment file, which says where in the file each batch of messages is, and
//! which sequences it has. When a segment takes no more appends, its directory is written to the
//! end of the file.

use super::batch::encode;

/// The batches of a segment. Their sequence ranges are disjoint and ascending.
pub(super) type Directory = Vec<Entry>;

/// The location of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// The first and last sequence of the batch.
    pub(super) first: u64,
    pub(super) last: u64,
    /// The timestamp of the batch's last message.
    pub(super) last_time: u64,
    /// Where the metadata frame begins in the file.
    pub(super) offset: u64,
    /// The length of the metadata frame.
    pub(super) records_len: u32,
    /// The length of the frame of bodies, which follows it.
    pub(super) bodies_len: u32,
}

impl Entry {
    /// The bytes to read for the metadata, with or without the bodies.
    pub(super) fn len(&self, with_bodies: bool) -> u64 {
        u64::from(self.records_len) + if with_bodies { self.bodies_len.into() } else { 0 }
    }

    pub(super) fn end(&self) -> u64 {
        self.offset + self.len(true)
    }
}

/// The index of the first batch that ends at or after `seq`.
///
/// Batches usually hold similar numbers of messages, so the search starts with an interpolation. A
/// binary search of a large directory misses the CPU's cache at nearly every step.
pub(super) fn position(directory: &[Entry], seq: u64) -> usize {
    let (Some(first), Some(last)) = (directory.first(), directory.last()) else { return 0 };
    let share = u128::from(seq.min(last.last).saturating_sub(first.first));
    let span = u128::from(last.last.saturating_sub(first.first)) + 1;
    let guess = usize::try_from(share * directory.len() as u128 / span).unwrap_or(0);
    let is_before = |entry: &Entry| entry.last < seq;
    // Move away from the guess in steps of 1, 4, 16 and so on, until the answer is in
    // `start..=end`.
    let (mut start, mut end, mut step) = (guess, guess, 1);
    while start > 0 && !is_before(&directory[start - 1]) {
        (start, end, step) = (start.saturating_sub(step), start - 1, step * 4);
    }
    while directory.get(end).is_some_and(is_before) {
        (start, end, step) = (end + 1, (end + step).min(directory.len()), step * 4);
    }
    start + directory[start..end].partition_point(is_before)
}

/// Encodes each entry relative to the previous one, in about 11 bytes.
pub(super) fn encode_directory(directory: &[Entry]) -> Vec<u8> {
    let mut out = Vec::with_capacity(directory.len() * 12);
    let mut previous = ORIGIN;
    for entry in directory {
        let stored: Stored = (
            entry.first - previous.last,
            entry.last - entry.first,
            entry.last_time.wrapping_sub(previous.last_time),
            entry.offset.wrapping_sub(previous.end()),
            entry.records_len,
            entry.bodies_len,
        );
        out = encode(&stored, out);
        previous = *entry;
    }
    out
}

pub(super) fn parse_directory(mut bytes: &[u8]) -> Option<Directory> {
    let mut directory = Vec::new();
    let mut previous = ORIGIN;
    while !bytes.is_empty() {
        let stored: Stored;
        (stored, bytes) = postcard::take_from_bytes(bytes).ok()?;
        let (gap, span, time, offset, records_len, bodies_len) = stored;
        let first = previous.last.checked_add(gap)?;
        previous = Entry {
            first,
            last: first.checked_add(span)?,
            last_time: previous.last_time.wrapping_add(time),
            offset: previous.end().wrapping_add(offset),
            records_len,
            bodies_len,
        };
        directory.push(previous);
    }
    directory.shrink_to_fit();
    Some(directory)
}

/// An `Entry` on disk: the distance from the previous batch's last sequence, `last - first`, the
/// differences in time and offset, and the lengths of the two frames.
type Stored = (u64, u64, u64, u64, u32, u32);

/// The entry relative to which the first entry is encoded.
const ORIGIN: Entry =
    Entry { first: 0, last: 0, last_time: 0, offset: 0, records_len: 0, bodies_len: 0 };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_agrees_with_a_binary_search() {
        let mut random = fastrand::Rng::with_seed(1);
        for len in 0..100 {
            let mut last = 0;
            let mut next = |_| {
                let spread = if random.u8(..10) == 0 { 200 } else { 3 };
                let first = last + 1 + random.u64(..spread);
                last = first + random.u64(..spread);
                Entry { first, last, ..ORIGIN }
            };
            let directory: Vec<_> = (0..len).map(&mut next).collect();
            for seq in (0..last + 2).chain([u64::MAX]) {
                let expected = directory.partition_point(|entry| entry.last < seq);
                assert_eq!(position(&directory, seq), expected);
            }
        }
    }
}
