//! Compresses the output of a connection in S2, the extension of Snappy that NATS servers use
//! between each other.
//!
//! Each *flush*, the bytes that a connection sends at one time, becomes a complete S2 stream: a
//! stream identifier, and then a checksummed chunk for each block of up to 1 MiB of input. Tables
//! and buffers are reused but carry no stream state between flushes, so one encoder serves any
//! number of connections.

use super::best::Best;
use super::better::Better;
use super::fast::Fast;
use super::matching::SAVING_DIVISOR;
use super::writer::{Incompressible, SLACK, Writer};
use super::{CHECKSUM_LEN, COMPRESSED, HEADER_LEN, IDENTIFIER, RAW, checksum};
use crate::Level;

/// Maximum uncompressed block size: the same as nats-server's, and a quarter of S2's limit.
const BLOCK_INPUT_MAX: usize = 1 << 20;

const _: () = assert!(BLOCK_INPUT_MAX <= super::BLOCK_MAX, "blocks stay within the S2 limit");

/// Shorter blocks are sent uncompressed.
const COMPRESSIBLE_MIN: usize = 20;

/// Compresses flushes.
pub struct Encoder {
    /// The uncompressed bytes of a block, gathered from slices.
    gathered: Vec<u8>,
    /// Output buffer for one compressed block. Never shrinks.
    block: Vec<u8>,
    fast: Fast,
    /// Allocated on first use.
    better: Option<Box<Better>>,
    best: Option<Box<Best>>,
}

impl Encoder {
    /// Creates an encoder.
    #[must_use]
    pub fn new() -> Self {
        Self {
            gathered: Vec::new(),
            block: Vec::new(),
            fast: Fast::new(),
            better: None,
            best: None,
        }
    }

    /// Appends `uncompressed` to `out` as one complete stream. Empty input produces no output.
    pub fn seal<'a>(
        &mut self,
        level: Level,
        uncompressed: impl IntoIterator<Item = &'a [u8]>,
        out: &mut Vec<u8>,
    ) {
        let mut slices = uncompressed.into_iter().filter(|slice| !slice.is_empty());
        let Some(first) = slices.next() else { return };
        out.extend_from_slice(IDENTIFIER);
        let Some(second) = slices.next() else {
            // Contiguous input needs no copy.
            for block in first.chunks(BLOCK_INPUT_MAX) {
                self.chunk(level, block, out);
            }
            return;
        };
        let mut gathered = std::mem::take(&mut self.gathered);
        for mut slice in [first, second].into_iter().chain(slices) {
            while !slice.is_empty() {
                let spare = BLOCK_INPUT_MAX - gathered.len();
                let (now, later) = slice.split_at(spare.min(slice.len()));
                gathered.extend_from_slice(now);
                slice = later;
                if gathered.len() == BLOCK_INPUT_MAX {
                    self.chunk(level, &gathered, out);
                    gathered.clear();
                }
            }
        }
        if !gathered.is_empty() {
            self.chunk(level, &gathered, out);
            gathered.clear();
        }
        self.gathered = gathered;
    }

    /// Appends one block as a chunk, compressed if that saves enough.
    fn chunk(&mut self, level: Level, uncompressed: &[u8], out: &mut Vec<u8>) {
        let sum = checksum(uncompressed);
        match self.compress(level, uncompressed) {
            Ok(length) => push_chunk(COMPRESSED, sum, &self.block[..length], out),
            Err(Incompressible) => push_chunk(RAW, sum, uncompressed, out),
        }
    }

    /// Compresses a block into `self.block` and returns its length.
    fn compress(&mut self, level: Level, uncompressed: &[u8]) -> Result<usize, Incompressible> {
        if level == Level::Uncompressed || uncompressed.len() < COMPRESSIBLE_MIN {
            return Err(Incompressible);
        }
        let limit = uncompressed.len() - uncompressed.len() / SAVING_DIVISOR;
        if self.block.len() < limit + SLACK {
            self.block.resize(limit + SLACK, 0);
        }
        let out = Writer::new(&mut self.block, uncompressed.len(), limit);
        match level {
            Level::Uncompressed => Err(Incompressible),
            Level::Fast => self.fast.encode(uncompressed, out),
            Level::Better => {
                self.better.get_or_insert_with(|| Box::new(Better::new())).encode(uncompressed, out)
            }
            Level::Best => {
                self.best.get_or_insert_with(|| Box::new(Best::new())).encode(uncompressed, out)
            }
        }
    }
}

impl Default for Encoder {
    fn default() -> Self {
        Self::new()
    }
}

fn push_chunk(kind: u8, sum: u32, body: &[u8], out: &mut Vec<u8>) {
    out.reserve(HEADER_LEN + CHECKSUM_LEN + body.len());
    // The length has three bytes; a block is far shorter than they allow.
    let [a, b, c, ..] = (CHECKSUM_LEN + body.len()).to_le_bytes();
    out.extend_from_slice(&[kind, a, b, c]);
    out.extend_from_slice(&sum.to_le_bytes());
    out.extend_from_slice(body);
}
