//! The `s2_fast` match finder, which searches for earlier occurrences of the input that it can
//! encode as copies.
//!
//! One hash table holds the latest position for each hash of a few bytes. The search is greedy: it
//! takes the first candidate whose first four bytes match, and extends the match in both
//! directions. Bytes between matches are encoded as literals.
//!
//! In this file, `at` is the position being searched, `emitted` is the end of what has been
//! encoded, and `repeat` is the offset of the previous copy, which is cheaper to use again.

use super::matching::{
    Stride, Table, common_before, common_len, hash, load_u32, load_u64, lookahead, low_half,
};
use super::writer::{Incompressible, Writer};

/// Log2 of the table size. At 64 KiB, the table fits in L2 cache alongside the block.
const BITS: u32 = 14;

/// See [`Stride`].
const SKIP_SHIFT: u32 = 6;

/// The positions that one step of the search tries.
const PROBES: usize = 4;

/// Finds matches for [`Level::Fast`](crate::Level::Fast).
pub(super) struct Fast {
    table: Table<{ 1 << BITS }>,
}

/// The table while one block is encoded.
struct Search<'a> {
    table: super::matching::BlockTable<'a, { 1 << BITS }>,
    hashed_bytes: u32,
}

impl Fast {
    pub(super) fn new() -> Self {
        Self { table: Table::new() }
    }

    /// Writes a whole block and returns its length.
    #[expect(clippy::cast_possible_truncation, reason = "a block is at most 1 MiB long")]
    #[inline(never)]
    pub(super) fn encode(
        &mut self,
        uncompressed: &[u8],
        mut out: Writer<'_>,
    ) -> Result<usize, Incompressible> {
        // A short match is worth a copy only if it is near, as all are in a small block.
        let hashed_bytes = match uncompressed.len() {
            ..0x1000 => 4,
            0x1000..0x4000 => 5,
            _large => 6,
        };
        let mut search =
            Search { table: self.table.begin(uncompressed.len() as u32), hashed_bytes };
        let mut stride = Stride::<SKIP_SHIFT>::new();
        let mut emitted = 0;
        // The first byte is always a literal.
        let mut at = 1;
        while let Some(ahead) = lookahead(uncompressed, at) {
            let Some((start, earlier)) = search.step(uncompressed, ahead, at, out.offset()) else {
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
            // The search has jumped over the match, whose end later input could not otherwise find.
            if let Some(end) = lookahead(uncompressed, at - 2) {
                search.table.set(hash::<BITS>(load_u64(end, 0), hashed_bytes), at - 2);
            }
        }
        out.literal(uncompressed, emitted, uncompressed.len())?;
        out.finish()
    }
}

impl Search<'_> {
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
        let mut probe = |step: usize| {
            self.table.probe(hash::<BITS>(load_u64(ahead, step), self.hashed_bytes), at, step)
        };
        let check = |step: usize, earlier: usize| {
            let is_match = load_u32(uncompressed, earlier) == Some(low_half(load_u64(ahead, step)));
            is_match.then_some((at + step, earlier))
        };
        // These lookups come before the first branch, so that they are complete by the time the CPU
        // has recovered from mispredicting it.
        let (first, second, third) = (probe(0), probe(1), probe(2));
        check(0, first)
            // Before the first copy there is no offset to repeat. Offset 1 finds a run of equal
            // bytes.
            .or_else(|| check(2, at + 2 - repeat.max(1)))
            .or_else(|| check(1, second))
            .or_else(|| check(2, third))
            .or_else(|| check(3, probe(3)))
    }
}
