//! The live sequences of a segment.
//!
//! A removal leaves the message in the segment's file, so readers must consult this set. If the
//! file has messages 1 to 100, and 1, 2 and 50 are removed, then `first` is 3, `last` is 100, and
//! the bitmap lacks 50.

use std::sync::Arc;

use roaring::RoaringTreemap;

/// The live sequences of a segment.
#[derive(Clone, Debug)]
pub(super) struct LiveSet {
    /// The lowest live sequence.
    pub(super) first: u64,
    /// No live sequence is higher.
    pub(super) last: u64,
    /// `None` if the whole range is live. Bits below `first` are ignored, so removing the oldest
    /// message only raises `first`, and the bitmap on disk stays valid.
    pub(super) bitmap: Option<Arc<RoaringTreemap>>,
}

impl LiveSet {
    pub(super) fn contains(&self, seq: u64) -> bool {
        (self.first..=self.last).contains(&seq)
            && self.bitmap.as_ref().is_none_or(|bitmap| bitmap.contains(seq))
    }

    /// The lowest member at or above `seq`.
    pub(super) fn next(&self, seq: u64) -> Option<u64> {
        let seq = seq.max(self.first);
        let next = self.bitmap.as_ref().map_or(Some(seq), |bitmap| next(bitmap, seq));
        next.filter(|next| *next <= self.last)
    }

    /// The highest member at or below `seq`.
    pub(super) fn previous(&self, seq: u64) -> Option<u64> {
        let seq = seq.min(self.last);
        let previous = self.bitmap.as_ref().map_or(Some(seq), |bitmap| previous(bitmap, seq));
        previous.filter(|previous| *previous >= self.first)
    }

    /// The number of live sequences at or above `seq`, which must be within the range.
    pub(super) fn count_from(&self, seq: u64) -> u64 {
        let count = |bitmap: &Arc<RoaringTreemap>| bitmap.len() - bitmap.rank(seq - 1);
        self.bitmap.as_ref().map_or(self.last - seq + 1, count)
    }

    /// The live sequence that has `n` live sequences above it. The set must have more than `n`
    /// members.
    pub(super) fn nth_highest(&self, n: u64) -> Option<u64> {
        let select = |bitmap: &Arc<RoaringTreemap>| bitmap.select(bitmap.len() - 1 - n);
        self.bitmap.as_ref().map_or(Some(self.last - n), select)
    }

    /// A bitmap with exactly the live sequences.
    pub(super) fn to_bitmap(&self) -> RoaringTreemap {
        let mut bitmap = self.bitmap.as_deref().cloned().unwrap_or_default();
        if self.bitmap.is_none() {
            bitmap.insert_range(self.first..=self.last);
        }
        bitmap.remove_range(..self.first);
        bitmap.remove_range(self.last + 1..);
        bitmap
    }
}

/// The lowest member at or above `seq`. A treemap has one bitmap for each value of the high 32
/// bits.
pub(super) fn next(bitmap: &RoaringTreemap, seq: u64) -> Option<u64> {
    let (high, low) = split(seq);
    bitmap.bitmaps().filter(|(key, _)| *key >= high).find_map(|(key, part)| {
        let from = if key == high { low } else { 0 };
        let found = if part.contains(from) { from } else { part.range(from..).next()? };
        Some(u64::from(key) << 32 | u64::from(found))
    })
}

pub(super) fn previous(bitmap: &RoaringTreemap, seq: u64) -> Option<u64> {
    let (high, low) = split(seq);
    bitmap.bitmaps().rev().filter(|(key, _)| *key <= high).find_map(|(key, part)| {
        let found = part.range(..=if key == high { low } else { u32::MAX }).next_back()?;
        Some(u64::from(key) << 32 | u64::from(found))
    })
}

/// A copy without run-length encoding, for a bitmap from which messages are being removed.
///
/// Roaring stores consecutive members as a sorted array of *runs*. Scattered removals would split
/// one run into thousands, and each further split would then move tens of kilobytes of that array.
pub(super) fn without_runs(bitmap: &RoaringTreemap) -> RoaringTreemap {
    RoaringTreemap::from_bitmaps(bitmap.bitmaps().map(|(key, part)| {
        let mut part = part.clone();
        part.remove_run_compression();
        (key, part)
    }))
}

pub(super) fn encode_bitmap(bitmap: &RoaringTreemap) -> Vec<u8> {
    let mut out = Vec::with_capacity(bitmap.serialized_size());
    bitmap.serialize_into(&mut out).expect("a vector has no size limit");
    out
}

pub(super) fn parse_bitmap(bytes: &[u8]) -> Option<RoaringTreemap> {
    RoaringTreemap::deserialize_from(bytes).ok()
}

#[expect(clippy::cast_possible_truncation, reason = "the low half")]
const fn split(seq: u64) -> (u32, u32) {
    ((seq >> 32) as u32, seq as u32)
}
