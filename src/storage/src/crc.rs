//! CRC-32C, the checksum of all files and of a log's history.

use crc_fast::{CrcAlgorithm, Digest};

/// The checksum of `bytes`.
pub(crate) fn of(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// The CRC-32C of some bytes whose checksum is `crc`, followed by `bytes`.
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "this checksum has 32 bits")]
pub fn extend_crc(crc: u32, bytes: &[u8]) -> u32 {
    // A finished checksum is the inverse of the state from which the computation continues.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, (!crc).into());
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The library chooses its code by length and alignment.
    #[test]
    fn checksums_equal_those_of_another_implementation() {
        let mut random = fastrand::Rng::with_seed(1);
        let bytes: Vec<u8> = (0..70_000).map(|_| random.u8(..)).collect();
        assert_eq!(of(b"123456789"), 0xe306_9283);
        for len in (0..1300).chain([4096, 16_383, 65_537]) {
            let (bytes, crc) = (&bytes[random.usize(..128)..][..len], random.u32(..));
            assert_eq!(of(bytes), crc32c::crc32c(bytes), "{len} bytes");
            assert_eq!(extend_crc(crc, bytes), crc32c::crc32c_append(crc, bytes), "{len} bytes");
        }
    }
}
