//! The `s2_better` match finder, which searches for earlier occurrences of the input that it can
//! encode as copies.
//!
//! It has two hash tables, which hold the latest position for each hash of eight bytes and of four
//! bytes. The first finds long matches, and the second finds short matches that the first would
//! miss. After finding a short match, it also tries the next position, in case a better match
//! starts there (*lazy matching*).
//!
//! In this file, `at` is the position being searched, `emitted` is the end of what has been
//! encoded, and `repeat` is the offset of the previous copy, which is cheaper to use again.

use super::matching::{
    BlockTable, Stride, Table, common_before, common_len, hash, load_u32, load_u64, low_half,
};
use super::writer::{Incompressible, Writer};

/// Log2 of the size of the long table, which hashes eight bytes.
const LONG_BITS: u32 = 16;

/// Log2 of the size of the short table, which hashes four bytes.
const SHORT_BITS: u32 = 14;

/// See [`Stride`].
const SKIP_SHIFT: u32 = 7;

/// Lookahead needed after a position: an eight-byte load at the next position.
const MARGIN: usize = 8 + 2;

/// Finds matches for [`Level::Better`](crate::Level::Better).
pub(super) struct Better {
    long: Table<{ 1 << LONG_BITS }>,
    short: Table<{ 1 << SHORT_BITS }>,
}

/// The tables while one block is encoded.
struct Tables<'a> {
    long: BlockTable<'a, { 1 << LONG_BITS }>,
    short: BlockTable<'a, { 1 << SHORT_BITS }>,
}

impl Better {
    pub(super) fn new() -> Self {
        Self { long: Table::new(), short: Table::new() }
    }

    /// Writes a whole block and returns its length.
    #[expect(clippy::cast_possible_truncation, reason = "a block is at most 1 MiB long")]
    pub(super) fn encode(
        &mut self,
        uncompressed: &[u8],
        mut out: Writer<'_>,
    ) -> Result<usize, Incompressible> {
        let length = uncompressed.len() as u32;
        let mut tables = Tables { long: self.long.begin(length), short: self.short.begin(length) };
        let end = uncompressed.len().saturating_sub(MARGIN);
        let mut emitted = 0;
        let mut stride = Stride::new();
        // The first byte is always a literal.
        let mut at = 1;
        while let Some((start, earlier)) =
            tables.search(uncompressed, at, &stride, end, out.offset())
        {
            let back = common_before(uncompressed, earlier, start, emitted);
            let length = back + common_len(uncompressed, earlier, start);
            let literal = start - back - emitted;
            out.literal(uncompressed, emitted, emitted + literal)?;
            out.copy(start - earlier, length)?;
            emitted += literal + length;
            if emitted > end {
                break;
            }
            stride.on_match(literal, length, emitted);
            tables.index_match(uncompressed, start + 1, emitted);
            at = emitted;
        }
        out.literal(uncompressed, emitted, uncompressed.len())?;
        out.finish()
    }
}

impl Tables<'_> {
    /// Finds the next match from `at`. Returns its position and the earlier position.
    #[inline(always)]
    fn search(
        &mut self,
        uncompressed: &[u8],
        mut at: usize,
        stride: &Stride<SKIP_SHIFT>,
        end: usize,
        repeat: usize,
    ) -> Option<(usize, usize)> {
        // Before the first copy there is no offset to repeat. Offset 1 finds a run of equal bytes.
        let repeat = repeat.max(1);
        while at <= end {
            // An entry left from an earlier block reads as a position beyond `at`. Mapping it to
            // position 0 avoids a branch, and is safe because the bytes are compared anyway.
            let known = |position: usize| if position < at { position } else { 0 };
            let here = load_u64(uncompressed, at);
            let long = known(self.long.swap(long_hash(here), at));
            let short = known(self.short.swap(short_hash(here), at));
            if load_u64(uncompressed, long) == here {
                return Some((at, long));
            }
            // At the end of a copy, its offset has just failed to match, but the data may differ in
            // only that byte.
            if load_u32(uncompressed, at + 1 - repeat) == Some(low_half(here >> 8)) {
                return Some((at + 1, at + 1 - repeat));
            }
            if load_u32(uncompressed, short) == Some(low_half(here)) {
                // A long match one byte later is better than a short one now.
                let next = load_u64(uncompressed, at + 1);
                let later = known(self.long.swap(long_hash(next), at + 1));
                if load_u64(uncompressed, later) == next {
                    return Some((at + 1, later));
                }
                // A distant copy takes five bytes, and would not be shorter than its literal.
                if at - short < 1 << 16 || (load_u64(uncompressed, short) ^ here) << 16 == 0 {
                    return Some((at, short));
                }
            }
            at += stride.step(at);
        }
        None
    }

    /// Adds both ends of a match to the tables. The search jumps over a match, so later input could
    /// not otherwise refer to it.
    #[inline(always)]
    fn index_match(&mut self, uncompressed: &[u8], from: usize, to: usize) {
        for position in [from, to - 2] {
            let here = load_u64(uncompressed, position);
            self.long.set(long_hash(here), position);
            self.short.set(short_hash(here >> 8), position + 1);
        }
    }
}

#[inline(always)]
const fn long_hash(word: u64) -> usize {
    hash::<8, LONG_BITS>(word)
}

#[inline(always)]
const fn short_hash(word: u64) -> usize {
    hash::<4, SHORT_BITS>(word)
}
