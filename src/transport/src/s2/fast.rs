//! The `s2_fast` match finder, which searches for earlier occurrences of the input that it can
//! encode as copies.
//!
//! One hash table holds the latest position for each hash of six bytes. The search is greedy: it
//! takes the first candidate whose first four bytes match, and extends the match in both
//! directions. Bytes between matches are encoded as literals.
//!
//! In this file, `at` is the position being searched, `emitted` is the end of what has been
//! encoded, and `repeat` is the offset of the previous copy, which is cheaper to use again.

use super::matching::{
    Stride, Table, common_before, common_len, hash, load_u32, load_u64, low_half,
};
use super::writer::{Incompressible, Writer};

/// Log2 of the table size. At 64 KiB, the table fits in L2 cache alongside the block.
const BITS: u32 = 14;

/// A hash covers this many bytes: shorter matches are rarely worth a copy.
const BYTES: u32 = 6;

/// See [`Stride`].
const SKIP_SHIFT: u32 = 6;

/// Lookahead needed after a position: an eight-byte load two positions ahead.
const MARGIN: usize = 8 + 4;

/// Finds matches for [`Level::Fast`](crate::Level::Fast).
pub(super) struct Fast {
    table: Table<{ 1 << BITS }>,
}

type BlockTable<'a> = super::matching::BlockTable<'a, { 1 << BITS }>;

impl Fast {
    pub(super) fn new() -> Self {
        Self { table: Table::new() }
    }

    /// Writes a whole block and returns its length.
    #[expect(clippy::cast_possible_truncation, reason = "a block is at most 1 MiB long")]
    pub(super) fn encode(
        &mut self,
        uncompressed: &[u8],
        mut out: Writer<'_>,
    ) -> Result<usize, Incompressible> {
        let mut table = self.table.begin(uncompressed.len() as u32);
        let end = uncompressed.len().saturating_sub(MARGIN);
        // The first byte is always a literal.
        let mut emitted = 0;
        let mut at = 1;
        let mut stride = Stride::new();
        while let Some((start, offset)) =
            search(&mut table, uncompressed, at, &stride, end, out.offset())
        {
            let back = common_before(uncompressed, start - offset, start, emitted);
            out.literal(uncompressed, emitted, start - back)?;
            let mut length = common_len(uncompressed, start - offset, start);
            stride.on_match(start - back - emitted, back + length, start + length);
            emitted = start + length;
            length += back;
            let mut offset = offset;
            loop {
                out.copy(offset, length)?;
                if emitted > end {
                    break;
                }
                // Another match often follows at once. One load gives the bytes at `emitted - 2`,
                // which are only added to the table, and (`next >> 16`) the bytes at `emitted`,
                // which are looked up.
                let next = load_u64(uncompressed, emitted - 2);
                table.set(slot(next), emitted - 2);
                let earlier = table.swap(slot(next >> 16), emitted);
                if load_u32(uncompressed, earlier) != Some(low_half(next >> 16)) {
                    break;
                }
                offset = emitted - earlier;
                length = common_len(uncompressed, earlier, emitted);
                emitted += length;
                stride.on_match(0, length, emitted);
            }
            at = emitted + 1;
        }
        out.literal(uncompressed, emitted, uncompressed.len())?;
        out.finish()
    }
}

/// Finds the next match from `at`. Returns its position and offset.
#[inline(always)]
fn search(
    table: &mut BlockTable<'_>,
    uncompressed: &[u8],
    mut at: usize,
    stride: &Stride<SKIP_SHIFT>,
    end: usize,
    repeat: usize,
) -> Option<(usize, usize)> {
    // Before the first copy there is no offset to repeat. We try offset 1, which finds a run of
    // equal bytes.
    let repeat = repeat.max(1);
    while at <= end {
        // One load gives the six bytes to hash at each of `at`, `at + 1` and `at + 2`. The offset
        // `repeat` is tried first, at `at + 1`, and then the table's candidate for each position.
        let here = load_u64(uncompressed, at);
        let first = slot(here);
        let second = slot(here >> 8);
        let third = slot(here >> 16);
        // An entry left from an earlier block reads as a position beyond `at`. Mapping it to
        // position 0 avoids a branch, and is safe because the bytes are compared anyway.
        let known = |position: usize| if position < at { position } else { 0 };
        let one = known(table.swap(first, at));
        let two = known(table.swap(second, at + 1));
        if load_u32(uncompressed, at + 1 - repeat) == Some(low_half(here >> 8)) {
            return Some((at + 1, repeat));
        }
        if load_u32(uncompressed, one) == Some(low_half(here)) {
            return Some((at, at - one));
        }
        if load_u32(uncompressed, two) == Some(low_half(here >> 8)) {
            return Some((at + 1, at + 1 - two));
        }
        let three = known(table.swap(third, at + 2));
        if load_u32(uncompressed, three) == Some(low_half(here >> 16)) {
            return Some((at + 2, at + 2 - three));
        }
        at += 3 + stride.step(at);
    }
    None
}

#[inline(always)]
const fn slot(word: u64) -> usize {
    hash::<BYTES, BITS>(word)
}
