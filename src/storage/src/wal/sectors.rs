//! Sector checks, by which recovery tells a corrupt last block from a torn one.
//!
//! A disk writes each sector completely or not at all. Every sector of a block ends in a word that
//! makes the sum of its words zero, which is also true of a sector that was never written. A torn
//! write therefore leaves only valid sectors, even in a recycled file. An invalid one is corrupt.
//!
//! ```text
//! sector = 508 bytes of the block's frame or its padding | check u32
//! ```

use ring::file::PAGE;

use crate::io::Pages;

/// The smallest unit that any disk writes.
pub(super) const SECTOR: usize = 512;
/// The bytes of a sector before its check.
const DATA: usize = SECTOR - size_of::<u32>();

/// The longest frame that fits a block of `len` bytes.
pub(super) const fn capacity(len: usize) -> usize {
    len / SECTOR * DATA
}

/// The length of the block that holds a frame of `len` bytes.
pub(super) const fn block_len(len: usize) -> usize {
    (len.div_ceil(DATA) * SECTOR).next_multiple_of(PAGE)
}

/// Turns a frame into a block, in place.
pub(super) fn encode(pages: &mut Pages) {
    let frame_len = pages.len();
    let sectors = frame_len.div_ceil(DATA);
    pages.grow(block_len(frame_len));
    let bytes = &mut pages[..];
    bytes[frame_len..].fill(0);
    for index in (0..sectors).rev() {
        bytes.copy_within(index * DATA..(index + 1) * DATA, index * SECTOR);
        let (data, check) = bytes[index * SECTOR..][..SECTOR].split_at_mut(DATA);
        check.copy_from_slice(&sum(data).wrapping_neg().to_le_bytes());
    }
}

/// Replaces `frame` by the contents of these sectors. The frame's own checksum verifies them.
pub(super) fn decode(sectors: &[u8], frame: &mut Vec<u8>) {
    frame.clear();
    for sector in sectors.chunks_exact(SECTOR) {
        frame.extend_from_slice(&sector[..DATA]);
    }
}

/// Whether complete and missing sector writes can explain these bytes.
pub(super) fn are_valid(sectors: &[u8]) -> bool {
    sectors.chunks_exact(SECTOR).all(|sector| sum(sector) == 0)
}

fn sum(bytes: &[u8]) -> u32 {
    let (words, _) = bytes.as_chunks();
    words.iter().fold(0, |sum, word| sum.wrapping_add(u32::from_le_bytes(*word)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_round_trips_and_any_flipped_bit_is_noticed() {
        let mut random = fastrand::Rng::with_seed(1);
        for len in [1, DATA, DATA + 1, capacity(PAGE), capacity(PAGE) + 1] {
            let frame: Vec<u8> = (0..len).map(|_| random.u8(..)).collect();
            let mut block = Pages::from(&[0xff; 3 * PAGE][..]);
            block.clear();
            block.extend_from_slice(&frame);
            encode(&mut block);
            assert_eq!(block.len(), if len <= capacity(PAGE) { PAGE } else { 2 * PAGE });
            assert!(are_valid(&block));

            let mut decoded = Vec::new();
            decode(&block, &mut decoded);
            assert_eq!(decoded[..len], frame);
            assert!(decoded[len..].iter().all(|byte| *byte == 0), "the padding has no old data");
            for at in 0..block.len() {
                block[at] ^= 1 << (at % 8);
                assert!(!are_valid(&block[at - at % SECTOR..][..SECTOR]), "byte {at}");
                block[at] ^= 1 << (at % 8);
            }
        }
    }

    #[test]
    fn only_a_sector_of_zeros_is_valid_among_those_of_one_byte() {
        for byte in 0..=u8::MAX {
            assert_eq!(are_valid(&[byte; SECTOR]), byte == 0);
        }
    }
}
