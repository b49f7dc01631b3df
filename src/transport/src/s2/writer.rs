//! Writes the elements of one S2 block, and gives up if the block would exceed a size limit.
//!
//! Each element starts with a tag byte, whose low two bits give its kind:
//!
//! - 0: a literal, with its length and then its bytes.
//! - 1: a copy of 4 to 11 bytes from an offset below 2,048, in 2 bytes. With offset 0 it is a
//!   repeat, which can be much longer.
//! - 2: a copy of up to 64 bytes from an offset below 65,536, in 3 bytes.
//! - 3: a copy of up to 64 bytes from any offset, in 5 bytes.
//!
//! A longer match is written as a short copy followed by a repeat.

use std::hint::select_unpredictable;

/// Writes one block's tags.
///
/// Invariant: `at` never exceeds `limit`, and `limit` plus [`SLACK`] lies within the buffer.
pub(super) struct Writer<'a> {
    bytes: &'a mut [u8],
    at: usize,
    limit: usize,
    offset: usize,
}

/// The block does not compress well enough.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Incompressible;

/// Spare bytes past the limit, for the longest copy with its repeat and for fixed-width stores.
pub(super) const SLACK: usize = 32;

/// Maximum size of a literal's tag and length.
const LITERAL_HEAD_MAX: usize = 4;

/// The width of fixed-size copies.
const WIDE: usize = 16;

impl<'a> Writer<'a> {
    /// A block of `uncompressed_len` uncompressed bytes that may take up to `limit` bytes.
    pub(super) fn new(bytes: &'a mut [u8], uncompressed_len: usize, limit: usize) -> Self {
        assert!(limit + SLACK <= bytes.len(), "the buffer holds what the limit allows");
        let mut at = 0;
        // A block starts with its uncompressed length, as a varint.
        let mut left = uncompressed_len as u64;
        while left >= 0x80 {
            at = put(bytes, at, left & 0x7f | 0x80, 1);
            left >>= 7;
        }
        at = put(bytes, at, left, 1);
        Self { bytes, at, limit, offset: 0 }
    }

    /// The last offset that was copied from; 0 before the first.
    pub(super) const fn offset(&self) -> usize {
        self.offset
    }

    /// The length of the finished block.
    pub(super) const fn finish(self) -> Result<usize, Incompressible> {
        if self.at > self.limit { Err(Incompressible) } else { Ok(self.at) }
    }

    /// Emits `source[from..to]` as a literal.
    #[inline(always)]
    pub(super) fn literal(
        &mut self,
        source: &[u8],
        from: usize,
        to: usize,
    ) -> Result<(), Incompressible> {
        let length = to - from;
        if self.at + LITERAL_HEAD_MAX + length > self.limit {
            return Err(Incompressible);
        }
        if length <= WIDE
            && let Some(wide) = source.get(from..from + WIDE)
        {
            // Most literals are short or empty. Always storing a tag and 16 bytes is cheaper than
            // branching on the length. `at` advances only over the bytes that count, so not at all
            // for an empty literal, and later output overwrites the rest.
            let dest = &mut self.bytes[self.at..self.at + 1 + WIDE];
            dest[0] = low(length.wrapping_sub(1) << 2);
            dest[1..].copy_from_slice(wide);
            self.at += length + usize::from(length != 0);
        } else if length > 0 {
            self.at = long_literal(self.bytes, self.at, &source[from..to]);
        }
        Ok(())
    }

    /// Adds a copy of at least four bytes; the same offset as before costs less.
    #[inline(always)]
    pub(super) fn copy(&mut self, offset: usize, length: usize) -> Result<(), Incompressible> {
        if self.at > self.limit {
            return Err(Incompressible);
        }
        // With a small offset, a repeat of this length is no shorter than a copy.
        let gains_by_repeat = (offset == self.offset) & (offset >= 1 << 11);
        if length <= 64 && !gains_by_repeat {
            let (word, bytes) = short_copy(offset as u64, length as u64);
            self.at = put(self.bytes, self.at, word, bytes);
        } else {
            self.at = any_copy(self.bytes, self.at, self.offset, offset, length);
        }
        self.offset = offset;
        Ok(())
    }
}

/// Writes a literal of any length. The tag holds the length minus one if that is below 60. The
/// values 60, 61 and 62 say that it follows in 1, 2 or 3 bytes instead.
#[inline(never)]
fn long_literal(out: &mut [u8], at: usize, literal: &[u8]) -> usize {
    let field = literal.len() as u64 - 1;
    let at = match field {
        0..60 => put(out, at, field << 2, 1),
        60..0x100 => put(out, at, 60 << 2 | field << 8, 2),
        0x100..0x1_0000 => put(out, at, 61 << 2 | field << 8, 3),
        _longest => put(out, at, 62 << 2 | field << 8, 4),
    };
    out[at..at + literal.len()].copy_from_slice(literal);
    at + literal.len()
}

/// A copy of 4 to 64 bytes, and how many bytes it takes.
#[inline(always)]
fn short_copy(offset: u64, length: u64) -> (u64, usize) {
    // The form changes from copy to copy, so a branch would often be mispredicted.
    let is_far = offset >= 1 << 16;
    let wide =
        (2 | u64::from(is_far) | (length - 1) << 2 | offset << 8, 3 + 2 * usize::from(is_far));
    let narrow = 1 | (length - 4) << 2 | (offset >> 8) << 5 | (offset & 0xff) << 8;
    let is_narrow = (length <= 11) & (offset < 1 << 11);
    (select_unpredictable(is_narrow, narrow, wide.0), select_unpredictable(is_narrow, 2, wide.1))
}

/// Writes a match of any length, and returns the new position. `last` is the previous copy's
/// offset.
///
/// The `first` bytes become a copy, which sets the offset, and the rest becomes a repeat. If the
/// offset is the same as before, the whole match is a repeat.
#[inline(never)]
fn any_copy(out: &mut [u8], mut at: usize, last: usize, offset: usize, length: usize) -> usize {
    let first = match length {
        _ if offset == last => 0,
        ..=64 => length,
        // With a small offset, a copy of 8 bytes gets the short encoding.
        _ if offset < 1 << 11 => 8,
        // This leaves the repeat at least the four bytes that it needs.
        _ => 60,
    };
    if first > 0 {
        let (word, bytes) = short_copy(offset as u64, first as u64);
        at = put(out, at, word, bytes);
    }
    if length > first { repeat(out, at, offset as u64, length as u64 - first as u64) } else { at }
}

/// Adds a copy from the same offset as before.
///
/// The tag's three length bits hold 0 to 4 for lengths of 4 to 8. The values 5, 6 and 7 say that 1,
/// 2 or 3 more bytes hold the length, less 8, 260 or 65,540. For lengths of 9 to 11, an ordinary
/// copy is shorter if the offset is small.
fn repeat(out: &mut [u8], at: usize, offset: u64, length: u64) -> usize {
    if length <= 8 {
        put(out, at, 1 | (length - 4) << 2, 2)
    } else if length <= 11 && offset < 1 << 11 {
        let (word, _) = short_copy(offset, length);
        put(out, at, word, 2)
    } else if length < 8 + (1 << 8) {
        put(out, at, 1 | 5 << 2 | (length - 8) << 16, 3)
    } else if length < 260 + (1 << 16) {
        put(out, at, 1 | 6 << 2 | (length - 260) << 16, 4)
    } else {
        put(out, at, 1 | 7 << 2 | (length - 65_540) << 16, 5)
    }
}

/// Writes the low `bytes` bytes of a word. It stores all eight, which is faster, and later output
/// overwrites the excess.
#[inline(always)]
fn put(out: &mut [u8], at: usize, word: u64, bytes: usize) -> usize {
    out[at..at + 8].copy_from_slice(&word.to_le_bytes());
    at + bytes
}

/// The lowest eight bits.
#[inline]
const fn low(value: usize) -> u8 {
    value.to_le_bytes()[0]
}
