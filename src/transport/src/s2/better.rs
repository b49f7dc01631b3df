//! The `s2_better` match finder, which searches for earlier occurrences of the input that it can
//! encode as copies.
//!
//! It has two hash tables, which hold the latest position for each hash of eight bytes and of five
//! bytes. The first finds long matches, and the second finds short matches that the first would
//! miss. After finding a short match, it also tries the next position, in case a better match
//! starts there (*lazy matching*).
//!
//! In this file, `at` is the position being searched, `emitted` is the end of what has been
//! encoded, and `repeat` is the offset of the previous copy, which is cheaper to use again.

use super::matching::{
    BlockTable, Match, Table, common_before, common_len, hash, load_u32, load_u64,
};
use super::writer::{Incompressible, Writer};

/// Log2 of the size of the long table, which hashes eight bytes.
const LONG_BITS: u32 = 16;

/// Log2 of the size of the short table, which hashes five bytes.
const SHORT_BITS: u32 = 14;

/// In input without matches, the search skips ahead: its step grows by one for every `1 <<
/// SKIP_SHIFT` bytes.
const SKIP_SHIFT: usize = 7;

/// A match of this many bytes is taken without looking for a longer one.
const NICE_LENGTH: usize = 64;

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
        let mut at = 0;
        while let Some(found) = tables.search(uncompressed, at, emitted, end, out.offset()) {
            out.literal(uncompressed, emitted, found.start)?;
            out.copy(found.offset, found.length)?;
            emitted = found.start + found.length;
            if emitted > end {
                break;
            }
            tables.index_match(uncompressed, found.start + 1, emitted);
            at = emitted;
        }
        out.literal(uncompressed, emitted, uncompressed.len())?;
        out.finish()
    }
}

impl Tables<'_> {
    /// The best match at the first matching position from `at`.
    #[inline(always)]
    fn search(
        &mut self,
        uncompressed: &[u8],
        mut at: usize,
        emitted: usize,
        end: usize,
        repeat: usize,
    ) -> Option<Match> {
        while at <= end {
            let here = load_u64(uncompressed, at);
            let long = self.long.swap(long_hash(here), at);
            let short = self.short.swap(short_hash(here), at);
            let mut best = None;
            // Try the previous offset one byte ahead. At the end of a copy, that offset has just
            // failed to match, but the data may differ in only that byte.
            if repeat != 0 {
                consider(uncompressed, at + 1 - repeat, at + 1, emitted, repeat, &mut best);
            }
            consider(uncompressed, long, at, emitted, repeat, &mut best);
            if short != long {
                consider(uncompressed, short, at, emitted, repeat, &mut best);
            }
            if let Some(found) = best {
                if found.length < NICE_LENGTH {
                    // A long match one byte later may be better than a short one now.
                    let later = self.long.swap(long_hash(load_u64(uncompressed, at + 1)), at + 1);
                    consider(uncompressed, later, at + 1, emitted, repeat, &mut best);
                }
                return best;
            }
            at += 1 + ((at - emitted) >> SKIP_SHIFT);
        }
        None
    }

    /// Adds both ends of a match to the tables. The search jumps over a match, so later input could
    /// not otherwise refer to it.
    fn index_match(&mut self, uncompressed: &[u8], from: usize, to: usize) {
        for position in [from, from + 1, to - 2, to - 1] {
            let here = load_u64(uncompressed, position);
            self.long.set(long_hash(here), position);
            self.short.set(short_hash(here), position);
        }
    }
}

/// Updates `best` if `candidate` is a better match for `at`.
#[inline(always)]
fn consider(
    uncompressed: &[u8],
    candidate: usize,
    at: usize,
    emitted: usize,
    repeat: usize,
    best: &mut Option<Match>,
) {
    if load_u32(uncompressed, candidate) != load_u32(uncompressed, at) {
        return;
    }
    let back = common_before(uncompressed, candidate, at, emitted);
    let length = common_len(uncompressed, candidate, at) + back;
    let found = Match::new(at - back, at - candidate, length, repeat);
    if found.gain > best.map_or(0, |best| best.gain) {
        *best = Some(found);
    }
}

#[inline(always)]
const fn long_hash(word: u64) -> usize {
    hash::<8, LONG_BITS>(word)
}

#[inline(always)]
const fn short_hash(word: u64) -> usize {
    hash::<5, SHORT_BITS>(word)
}
