//! The `s2_best` match finder, which searches for earlier occurrences of the input that it can
//! encode as copies.
//!
//! It uses *hash chains*. A table has the latest position for each hash of four bytes, and each
//! position links to the previous position with the same hash. The search follows that chain,
//! newest first, and keeps the match that saves the most bytes.
//!
//! In records with common fields, a long match lies far down that chain. But a longer match must
//! also have the byte at which the best one has ended, so a second search follows the chain of the
//! four bytes that end there. Both searches take only a few steps, so highly repetitive input is no
//! more expensive than other input.
//!
//! In this file, `at` is the position being searched, `emitted` is the end of what has been
//! encoded, and `repeat` is the offset of the previous copy, which is cheaper to use again.

use super::matching::{
    BlockTable, Match, Stride, Table, common_before, common_len, hash, load_u32, load_u64, low_half,
};
use super::writer::{Incompressible, Writer};

/// Log2 of the number of chain heads.
const BITS: u32 = 16;

/// Maximum candidates compared per position, from the chains of a match's start and of its end.
const BY_START_MAX: usize = 3;
const BY_END_MAX: usize = 4;

/// A match of this many bytes is taken without looking for a longer one.
const NICE_LENGTH: usize = 256;

/// Maximum positions indexed inside one match.
const INSERT_MAX: usize = 4096;

/// See [`Stride`].
const SKIP_SHIFT: u32 = 8;

/// Lookahead needed after a position: an eight-byte load at the next position.
const MARGIN: usize = 8 + 2;

/// Finds matches for [`Level::Best`](crate::Level::Best).
pub(super) struct Best {
    heads: Table<{ 1 << BITS }>,
    /// For each position, the previous position with the same hash.
    previous: Vec<u32>,
}

/// The chains while one block is encoded.
struct Chains<'a> {
    heads: BlockTable<'a, { 1 << BITS }>,
    previous: &'a mut [u32],
}

impl Best {
    pub(super) fn new() -> Self {
        Self { heads: Table::new(), previous: Vec::new() }
    }

    /// Writes a whole block and returns its length.
    #[expect(clippy::cast_possible_truncation, reason = "a block is at most 1 MiB long")]
    pub(super) fn encode(
        &mut self,
        uncompressed: &[u8],
        mut out: Writer<'_>,
    ) -> Result<usize, Incompressible> {
        if self.previous.len() < uncompressed.len() {
            self.previous.resize(uncompressed.len(), 0);
        }
        let heads = self.heads.begin(uncompressed.len() as u32);
        let mut chains = Chains { heads, previous: &mut self.previous };
        let end = uncompressed.len().saturating_sub(MARGIN);
        let mut emitted = 0;
        let mut at = 0;
        let mut stride = Stride::<SKIP_SHIFT>::new();
        while at <= end {
            let Some(mut found) = chains.find(uncompressed, at, emitted, out.offset()) else {
                at += 1 + stride.skip(at);
                continue;
            };
            // Lazy matching: defer while the next position has a better match.
            while found.length < NICE_LENGTH && at < end {
                at += 1;
                match chains.find(uncompressed, at, emitted, out.offset()) {
                    Some(later) if later.gain > found.gain => found = later,
                    Some(_) | None => break,
                }
            }
            out.literal(uncompressed, emitted, found.start)?;
            out.copy(found.offset, found.length)?;
            emitted = found.start + found.length;
            stride.on_match(found.length, emitted);
            // Add the positions inside the match to the chains, so that later input can match them.
            let insert_end = emitted.min(end + 1).min(at + 1 + INSERT_MAX);
            for position in at + 1..insert_end {
                chains.insert(uncompressed, position);
            }
            at = at.max(emitted);
        }
        out.literal(uncompressed, emitted, uncompressed.len())?;
        out.finish()
    }
}

impl Chains<'_> {
    /// Finds the best match at `at` and inserts the position.
    fn find(
        &mut self,
        uncompressed: &[u8],
        at: usize,
        emitted: usize,
        repeat: usize,
    ) -> Option<Match> {
        let bytes = Some(low_half(load_u64(uncompressed, at)));
        let mut best = None;
        // Makes the match at `candidate` the best if it saves more bytes (`gain`). Returns the
        // match's length from `at` on, or 0 if the candidate is ruled out.
        let consider = |best: &mut Option<Match>, candidate: usize| -> usize {
            let taken = best.map_or(0, |found| found.start + found.length);
            // `taken` is the position after the best match so far. A candidate can reach further
            // only if it also matches the byte there, so test that byte before comparing the rest.
            if load_u32(uncompressed, candidate) != bytes
                || (taken > at
                    && uncompressed.get(candidate + taken - at) != uncompressed.get(taken))
            {
                return 0;
            }
            let length = common_len(uncompressed, candidate, at);
            let back = common_before(uncompressed, candidate, at, emitted);
            let found = Match::new(at - back, at - candidate, length + back, repeat);
            if found.gain > best.map_or(0, |best| best.gain) {
                *best = Some(found);
            }
            length
        };
        if repeat != 0 {
            consider(&mut best, at - repeat);
        }
        for candidate in self.chain(load_u64(uncompressed, at), at).take(BY_START_MAX) {
            if consider(&mut best, candidate) >= NICE_LENGTH {
                break;
            }
        }
        if let Some(Match { start, length, .. }) = best
            && let Some(last_bytes) = load_u32(uncompressed, start + length - 3)
        {
            let ahead = start + length - 3 - at;
            let ends = self.chain(last_bytes.into(), at).take(BY_END_MAX);
            for candidate in ends.map_while(|end| end.checked_sub(ahead)) {
                consider(&mut best, candidate);
            }
        }
        self.insert(uncompressed, at);
        best
    }

    /// The positions before `at` with the hash of the low four bytes of `word`, newest first.
    #[inline]
    fn chain(&self, word: u64, at: usize) -> impl Iterator<Item = usize> {
        // Positions descend along a chain. An entry left from an earlier block reads as a position
        // beyond this block, and so ends the chain.
        let newest = Some(self.heads.at(slot(word))).filter(|position| *position < at);
        std::iter::successors(newest, |position| {
            Some(self.previous[*position] as usize).filter(|next| next < position)
        })
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "a block is at most 1 MiB long")]
    fn insert(&mut self, uncompressed: &[u8], position: usize) {
        self.previous[position] =
            self.heads.swap(slot(load_u64(uncompressed, position)), position) as u32;
    }
}

#[inline]
const fn slot(word: u64) -> usize {
    hash::<BITS>(word, 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_found_behind_many_others_that_begin_alike() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut record = || {
            let fields = std::iter::repeat_with(|| random.u8(..)).take(40);
            b"common".iter().copied().chain(fields).collect::<Vec<_>>()
        };
        let records: Vec<u8> = (0..30).flat_map(|_| record()).collect();
        let input = [&records, &records[..46], &[0; MARGIN]].concat();
        let mut best = Best::new();
        best.previous.resize(input.len(), 0);
        let heads = best.heads.begin(input.len().try_into().unwrap());
        let mut chains = Chains { heads, previous: &mut best.previous };
        let at = records.len();
        (0..at).for_each(|position| chains.insert(&input, position));
        let found = chains.find(&input, at, at, 0).unwrap();
        assert_eq!((found.offset, found.length), (at, 46));
    }
}
