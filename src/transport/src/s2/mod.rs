//! S2 compression, used by routes and leaf nodes.
//!
//! A *stream* is an identifier followed by *chunks*, and a chunk holds one checksummed *block*. A
//! block is a series of literals and copies. For example, `abcabcabc` is the literal `abc` and a
//! copy of 6 bytes from 3 bytes back. The encoder's three *match finders*, `fast`, `better` and
//! `best`, differ in how hard they search for copies.
//!
//! S2 extends the Snappy framing format in two ways that Snappy decoders reject: blocks of up to 4
//! MiB, and copies that repeat the last offset. Every flush is a complete stream, so stream
//! identifiers recur throughout a connection.

mod best;
mod better;
mod block;
mod decoder;
mod encoder;
mod fast;
mod matching;
#[cfg(test)]
mod tests;
mod writer;

use std::fmt;

pub use decoder::{Decoder, Progress};
pub use encoder::Encoder;

/// The S2 stream identifier chunk.
pub const IDENTIFIER: &[u8; 10] = b"\xff\x06\x00\x00S2sTwO";

/// The body of a Snappy stream identifier.
const SNAPPY: &[u8; 6] = b"sNaPpY";

/// The body of an S2 stream identifier.
const S2: &[u8; 6] = b"S2sTwO";

/// A chunk's type and the length of its body.
const HEADER_LEN: usize = 4;

/// The checksum that precedes a chunk's data.
const CHECKSUM_LEN: usize = 4;

/// Maximum uncompressed block size in S2.
const BLOCK_MAX: usize = 4 << 20;

/// Maximum uncompressed block size in Snappy.
const SNAPPY_BLOCK_MAX: usize = 64 << 10;

/// A chunk whose body is a checksum and a compressed block.
const COMPRESSED: u8 = 0x00;

/// A chunk whose body is a checksum and uncompressed bytes.
const RAW: u8 = 0x01;

/// A decoding error. All are fatal to the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum S2Error {
    /// The stream does not begin with an identifier.
    NoIdentifier,
    /// An identifier that names neither S2 nor Snappy.
    UnknownIdentifier,
    /// A chunk of a type that must not be skipped.
    UnknownChunk {
        /// The chunk's type.
        kind: u8,
    },
    /// A chunk that is too short for what it must contain.
    ChunkTooShort,
    /// A chunk longer than any valid block can be.
    ChunkTooLong {
        /// The declared length.
        bytes: usize,
    },
    /// A block whose uncompressed size exceeds the format's limit.
    BlockTooLarge {
        /// The declared size.
        bytes: u64,
    },
    /// A block with an invalid copy offset, or whose length differs from its declared length.
    CorruptBlock,
    /// Checksum mismatch.
    WrongChecksum,
    /// The output exceeds the connection's budget.
    OverBudget {
        /// The remaining budget.
        left: usize,
    },
}

/// Decodes one block that has no framing.
///
/// # Errors
/// If it is corrupt, or its content is longer than `bytes_max`.
pub fn decode_block(encoded: &[u8], bytes_max: usize) -> Result<Vec<u8>, S2Error> {
    let (bytes, start) = block::uncompressed_len(encoded)?.ok_or(S2Error::CorruptBlock)?;
    let len = usize::try_from(bytes).ok().filter(|len| *len <= bytes_max);
    let mut uncompressed = vec![0; len.ok_or(S2Error::BlockTooLarge { bytes })?];
    block::decode(&encoded[start..], &mut uncompressed).map(|()| uncompressed)
}

impl fmt::Display for S2Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoIdentifier => f.write_str("s2: no stream identifier"),
            Self::UnknownIdentifier => f.write_str("s2: unknown stream identifier"),
            Self::UnknownChunk { kind } => write!(f, "s2: unknown chunk type {kind:#04x}"),
            Self::ChunkTooShort => f.write_str("s2: chunk too short"),
            Self::ChunkTooLong { bytes } => write!(f, "s2: chunk of {bytes} bytes too long"),
            Self::BlockTooLarge { bytes } => write!(f, "s2: block of {bytes} bytes too large"),
            Self::CorruptBlock => f.write_str("s2: corrupt block"),
            Self::WrongChecksum => f.write_str("s2: wrong checksum"),
            Self::OverBudget { left } => write!(f, "s2: more than {left} bytes decompressed"),
        }
    }
}

impl std::error::Error for S2Error {}

/// The masked CRC-32C of a chunk's uncompressed data.
fn checksum(uncompressed: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(uncompressed).rotate_right(15).wrapping_add(0xa282_ead8)
}

/// The worst-case encoded size of a block of `uncompressed` bytes.
const fn encoded_len_max(uncompressed: usize) -> usize {
    // Literals alone cost a tag for each run; a sixth covers copies that save nothing.
    32 + uncompressed + uncompressed / 6
}
