//! The `s2_better` match finder, which searches for earlier occurrences of the input that it can
//! encode as copies.
//!
//! It has two hash tables, which hold the latest position for each hash of eight bytes and of four
//! bytes. The first finds long matches, and the second finds short matches that the first would
//! miss. A step of the search looks at four positions, and takes a short match only if none of them
//! has a long one.
//!
//! In this file, `at` is the position being searched, `emitted` is the end of what has been
//! encoded, and `repeat` is the offset of the previous copy, which is cheaper to use again.

use std::array::from_fn;

use super::matching::{
    BlockTable, Stride, Table, common_before, common_len, hash, load_u32, load_u64, lookahead,
    low_half,
};
use super::writer::{Incompressible, Writer};

/// Log2 of the size of the long table, which hashes eight bytes.
const LONG_BITS: u32 = 15;

/// Log2 of the size of the short table, which hashes four bytes.
const SHORT_BITS: u32 = 14;

/// See [`Stride`].
const SKIP_SHIFT: u32 = 6;

/// The positions that one step of the search tries.
const PROBES: usize = 4;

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
    #[inline(never)]
    pub(super) fn encode(
        &mut self,
        uncompressed: &[u8],
        mut out: Writer<'_>,
    ) -> Result<usize, Incompressible> {
        let length = uncompressed.len() as u32;
        let mut tables = Tables { long: self.long.begin(length), short: self.short.begin(length) };
        let mut stride = Stride::<SKIP_SHIFT>::new();
        let mut emitted = 0;
        // The first byte is always a literal.
        let mut at = 1;
        while let Some(ahead) = lookahead(uncompressed, at) {
            let Some((start, earlier)) = tables.step(uncompressed, ahead, at, out.offset()) else {
                at += PROBES + stride.skip(at);
                continue;
            };
            let back = common_before(uncompressed, earlier, start, emitted);
            at = start + common_len(uncompressed, earlier, start);
            let length = at - start + back;
            out.literal(uncompressed, emitted, start - back)?;
            out.copy(start - earlier, length)?;
            stride.on_match(length, at);
            emitted = at;
            tables.index_match(uncompressed, start, at);
        }
        out.literal(uncompressed, emitted, uncompressed.len())?;
        out.finish()
    }
}

impl Tables<'_> {
    /// Tries the positions from `at`, where the input is `ahead`. Returns the position of a match
    /// and the earlier position.
    #[inline(always)]
    fn step(
        &mut self,
        uncompressed: &[u8],
        ahead: &[u8; 16],
        at: usize,
        repeat: usize,
    ) -> Option<(usize, usize)> {
        let word = |step: usize| load_u64(ahead, step);
        let has_four_bytes = |step: usize, earlier: usize| {
            load_u32(uncompressed, earlier) == Some(low_half(word(step)))
        };
        // All lookups in a table come before the first branch, so that they wait for the cache
        // together.
        let long: [usize; PROBES] =
            from_fn(|step| self.long.probe(long_hash(word(step)), at, step));
        for (step, earlier) in long.into_iter().enumerate() {
            if load_u64(uncompressed, earlier) == word(step) {
                return Some((at + step, earlier));
            }
        }
        // At the end of a copy, its offset has just failed to match, but the data may differ in
        // only that byte. Before the first copy, offset 1 finds a run of equal bytes.
        let repeated = at + 1 - repeat.max(1);
        if has_four_bytes(1, repeated) {
            return Some((at + 1, repeated));
        }
        let short: [usize; PROBES] =
            from_fn(|step| self.short.probe(short_hash(word(step)), at, step));
        for (step, earlier) in short.into_iter().enumerate() {
            // A distant copy takes five bytes, and needs six to be shorter than its literal.
            if has_four_bytes(step, earlier)
                && (at + step - earlier < 1 << 16
                    || (load_u64(uncompressed, earlier) ^ word(step)) << 16 == 0)
            {
                return Some((at + step, earlier));
            }
        }
        None
    }

    /// Adds both ends of a match to the tables. The search jumps over a match, so later input could
    /// not otherwise refer to it.
    #[inline(always)]
    fn index_match(&mut self, uncompressed: &[u8], start: usize, end: usize) {
        if let Some(last) = lookahead(uncompressed, end - 2) {
            self.long.set(long_hash(load_u64(last, 0)), end - 2);
            self.short.set(short_hash(load_u64(last, 1)), end - 1);
            self.short.set(short_hash(load_u64(uncompressed, start)), start);
        }
    }
}

#[inline(always)]
const fn long_hash(word: u64) -> usize {
    hash::<LONG_BITS>(word, 8)
}

#[inline(always)]
const fn short_hash(word: u64) -> usize {
    hash::<SHORT_BITS>(word, 4)
}
