//! What the three S2 match finders share: word loads, hashes, match lengths and hash tables.
//!
//! A *match* is a run of input that also occurs `offset` bytes earlier in the block, and can be
//! encoded as a copy. A finder hashes the bytes at each position, and looks up the last position
//! with the same hash. That is only a candidate, so it then compares the actual bytes.

/// Bytes that are compared at once in a long match.
const WIDE: usize = 32;

/// A block is sent compressed only if that saves this fraction of it. Less is not worth the
/// receiver's time.
pub(super) const SAVING_DIVISOR: usize = 24;

/// Eight bytes at `at`, which must lie within the block.
#[inline(always)]
pub(super) fn load_u64(source: &[u8], at: usize) -> u64 {
    match source[at..at + 8].first_chunk() {
        Some(bytes) => u64::from_le_bytes(*bytes),
        None => panic!("eight bytes are a word"),
    }
}

/// Four bytes at `at`, or `None` if out of bounds.
#[inline(always)]
pub(super) fn load_u32(source: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*source.get(at..at + 4)?.first_chunk()?))
}

/// The low four bytes of a word.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "only the low half is needed")]
pub(super) const fn low_half(word: u64) -> u32 {
    word as u32
}

/// Bits of a multiplicative hash over the low `bytes` bytes of a word.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "a hash has few bits")]
pub(super) const fn hash<const BITS: u32>(word: u64, bytes: u32) -> usize {
    /// An odd multiplier with well-mixed bits.
    const SPREAD: u64 = 0x9e37_79b1_85eb_ca87;
    // The shift pushes the other bytes out of the product. Applied to the multiplier instead of the
    // word, it is done once for a block.
    (word.wrapping_mul(SPREAD << (64 - 8 * bytes)) >> (64 - BITS)) as usize
}

/// The input from `at` on, as far as one step of a search reads it. `None` near the end of the
/// block.
#[inline(always)]
pub(super) fn lookahead(source: &[u8], at: usize) -> Option<&[u8; 16]> {
    source.get(at..)?.first_chunk()
}

/// The length of the common prefix at positions `earlier` and `later`.
#[inline(always)]
pub(super) fn common_len(source: &[u8], earlier: usize, later: usize) -> usize {
    let ahead = &source[later..];
    let behind = &source[earlier..earlier + ahead.len()];
    // Most matches end within the first two steps.
    for at in [0, 16] {
        let (Some(a), Some(b)) = (load_u128(behind, at), load_u128(ahead, at)) else { break };
        if a != b {
            return at + (a ^ b).trailing_zeros() as usize / 8;
        }
    }
    long_common_len(behind, ahead)
}

/// The length of the common prefix of two equally long slices.
#[inline(never)]
fn long_common_len(behind: &[u8], ahead: &[u8]) -> usize {
    let mut length = 0;
    while length + WIDE <= ahead.len()
        && behind[length..length + WIDE] == ahead[length..length + WIDE]
    {
        length += WIDE;
    }
    while let (Some(a), Some(b)) = (load_u128(behind, length), load_u128(ahead, length)) {
        if a != b {
            return length + (a ^ b).trailing_zeros() as usize / 8;
        }
        length += 16;
    }
    while length < ahead.len() && behind[length] == ahead[length] {
        length += 1;
    }
    length
}

#[inline(always)]
fn load_u128(bytes: &[u8], at: usize) -> Option<u128> {
    Some(u128::from_le_bytes(*bytes.get(at..at + 16)?.first_chunk()?))
}

/// How many bytes before `earlier` equal the bytes before `later`. The count stops where `later`
/// would move below `floor`.
#[inline(always)]
pub(super) fn common_before(source: &[u8], earlier: usize, later: usize, floor: usize) -> usize {
    let max = earlier.min(later - floor);
    let mut length = 0;
    while earlier - length >= 8 {
        let differ = load_u64(source, earlier - length - 8) ^ load_u64(source, later - length - 8);
        if differ != 0 {
            return max.min(length + differ.leading_zeros() as usize / 8);
        }
        length += 8;
        if length >= max {
            return max;
        }
    }
    while length < max && source[earlier - length - 1] == source[later - length - 1] {
        length += 1;
    }
    length
}

/// Lets a search skip ahead in input that does not compress.
///
/// The search skips one byte for every `1 << SHIFT` bytes of input that its matches have not paid
/// for. Encrypted payloads have a match in every control line, but save too little to be sent
/// compressed. If each such match ended the skipping, they would be the most expensive input.
pub(super) struct Stride<const SHIFT: u32> {
    /// The position up to which the matches have saved enough to be worth sending.
    paid: usize,
}

impl<const SHIFT: u32> Stride<SHIFT> {
    /// With longer skips, a search would miss where the input becomes compressible again.
    const SKIP_MAX: usize = 64;

    /// What a match usually takes in the output.
    const COPY_BYTES: usize = 3;

    pub(super) const fn new() -> Self {
        Self { paid: 0 }
    }

    /// How many bytes to pass over after a step from `at` that has found nothing.
    #[inline(always)]
    pub(super) fn skip(&self, at: usize) -> usize {
        Self::SKIP_MAX.min((at - self.paid) >> SHIFT)
    }

    /// Notes a match of at least four bytes that ends at `end`.
    #[inline(always)]
    pub(super) fn on_match(&mut self, length: usize, end: usize) {
        // The debt is limited, or a long stretch of noise would spoil the text behind it.
        let paid = self.paid.max(end.saturating_sub(Self::SKIP_MAX << SHIFT));
        self.paid = end.min(paid + (length - Self::COPY_BYTES) * SAVING_DIVISOR);
    }
}

/// A candidate match.
#[derive(Clone, Copy)]
pub(super) struct Match {
    pub(super) start: usize,
    pub(super) offset: usize,
    pub(super) length: usize,
    /// Bytes saved compared with literals.
    pub(super) gain: usize,
}

impl Match {
    /// Scores a match. `repeat` is the offset of the last copy.
    #[inline(always)]
    pub(super) fn new(start: usize, offset: usize, length: usize, repeat: usize) -> Self {
        let gain = length.saturating_sub(cost(offset, length, offset == repeat));
        Self { start, offset, length, gain }
    }
}

/// The encoded size of a copy, in bytes. `repeated` says that it has the same offset as the
/// previous copy, which S2 encodes without the offset.
const fn cost(offset: usize, length: usize, repeated: bool) -> usize {
    let head = if repeated {
        return if length <= 8 { 2 } else { 3 };
    } else if offset < 1 << 11 {
        2
    } else if offset < 1 << 16 {
        3
    } else {
        5
    };
    // The 2-byte form holds lengths up to 11, and beyond that the 3-byte form is needed. A length
    // above 64 takes a second instruction, which repeats the offset.
    if length <= 64 { head + (head == 2 && length > 11) as usize } else { head + 3 }
}

/// A hash table of block positions.
///
/// Clearing the table for every small block would cost more than compressing the block. Instead,
/// each position is stored with a base added, and the base grows with every block. An entry from an
/// earlier block is below the current base, so subtracting the base wraps around, and the entry
/// reads as out of range.
pub(super) struct Table<const SIZE: usize> {
    slots: Box<[u32; SIZE]>,
    /// The base that positions of the next block are stored with.
    base: u32,
}

/// The table while one block is encoded.
pub(super) struct BlockTable<'a, const SIZE: usize> {
    slots: &'a mut [u32; SIZE],
    base: u32,
}

impl<const SIZE: usize> Table<SIZE> {
    pub(super) fn new() -> Self {
        let slots = vec![0_u32; SIZE].into_boxed_slice();
        let Ok(slots) = slots.try_into() else { panic!("the slice has this size") };
        Self { slots, base: 1 }
    }

    /// Starts a new block, invalidating all entries.
    pub(super) fn begin(&mut self, block_len: u32) -> BlockTable<'_, SIZE> {
        let base = self.base;
        // If the base wrapped around, stale entries could look current, so we clear the table
        // instead.
        let next = base.checked_add(block_len);
        let base = if next.is_some() {
            base
        } else {
            self.slots.fill(0);
            1
        };
        self.base = base + block_len;
        BlockTable { slots: &mut self.slots, base }
    }
}

impl<const SIZE: usize> BlockTable<'_, SIZE> {
    /// The last position with this hash; beyond the end of the block when there is none.
    #[inline(always)]
    pub(super) fn at(&self, hash: usize) -> usize {
        self.slots[hash].wrapping_sub(self.base) as usize
    }

    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "a block is at most 1 MiB long")]
    pub(super) fn set(&mut self, hash: usize, position: usize) {
        self.slots[hash] = self.base.wrapping_add(position as u32);
    }

    /// Stores `position` and returns the previous position with this hash.
    #[inline(always)]
    pub(super) fn swap(&mut self, hash: usize, position: usize) -> usize {
        let last = self.at(hash);
        self.set(hash, position);
        last
    }

    /// Stores the position `at + step`, and returns a candidate for it that lies before `at`.
    ///
    /// If the table has no such position, the candidate is `at - 1`. That avoids a branch, and is
    /// safe because the bytes are compared anyway.
    #[inline(always)]
    pub(super) fn probe(&mut self, hash: usize, at: usize, step: usize) -> usize {
        self.swap(hash, at + step).min(at - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_matches_that_pay_for_their_literals_end_the_skipping() {
        let skip_after = |message: usize| {
            let mut stride = Stride::<6>::new();
            // A control line, which a changing digit splits into two matches.
            for end in (1..=20).map(|count| count * message) {
                stride.on_match(18, end - 14);
                stride.on_match(13, end);
            }
            stride.skip(20 * message)
        };
        assert_eq!(skip_after(300), 0);
        assert!(skip_after(1050) > 32);
    }

    /// The base runs out whenever a shard has compressed 4 GiB.
    #[test]
    fn no_entry_outlives_its_block_when_the_base_runs_out() {
        const LEN: u32 = 100;
        for left in 0..3 * LEN {
            let mut table = Table::<8>::new();
            // An entry from the first block, whose base recurs.
            table.begin(LEN).set(7, 50);
            table.base = u32::MAX - left;
            for number in 0..6 {
                let mut block = table.begin(LEN);
                assert!((0..8).all(|hash| block.at(hash) >= LEN as usize), "{left}, {number}");
                block.set(number, 99);
                assert_eq!(block.at(number), 99);
            }
        }
    }
}
