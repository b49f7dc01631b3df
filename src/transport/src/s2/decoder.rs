//! Decodes an S2 stream as its bytes arrive.
//!
//! Each chunk has a 4-byte header and a body. Complete chunks are decoded directly from the input.
//! Only a partial chunk is buffered, after its declared size has been checked.
//!
//! A few bytes from a peer can expand to megabytes, so the output has two limits. A call *pauses*
//! after about 1 MiB, so that the caller can consume that first. And the *budget* limits the total,
//! which keeps a peer that has not logged in from causing much work.
//!
//! Invariant: the decoder buffers at most one chunk plus the input left over at a pause, and its
//! output never exceeds its budget.

use super::{
    BLOCK_MAX, CHECKSUM_LEN, COMPRESSED, HEADER_LEN, IDENTIFIER, RAW, S2, S2Error, SNAPPY,
    SNAPPY_BLOCK_MAX, block, checksum, encoded_len_max,
};

/// A call pauses after this much output, which bounds memory against decompression bombs.
const STEP_BYTES: usize = 1 << 20;

/// Buffer capacity retained between calls: nats-server's largest chunk plus one receive buffer.
const BUFFER_CAPACITY_MAX: usize = (1 << 20) + (64 << 10);

/// Whether a call consumed all its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "what is left must be decoded with another call"]
pub enum Progress {
    /// All complete chunks are decoded.
    Done,
    /// The output limit was reached. Consume the output and call again with empty input.
    Paused,
}

/// Decompresses one direction of a connection.
pub struct Decoder {
    /// An incomplete chunk, or what was not decoded yet when a call paused.
    buffer: Vec<u8>,
    /// Remaining bytes of a skippable chunk.
    skip: usize,
    format: Format,
    /// The remaining output budget, in bytes.
    budget: usize,
}

/// The format that the latest *stream identifier* has announced. That is the chunk with which a
/// stream must begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Unknown,
    Snappy,
    S2,
}

/// A parsed chunk header.
enum Header {
    /// More input is needed.
    Incomplete,
    /// A chunk of this many bytes, its header included.
    Chunk(usize),
    /// A chunk of this many bytes, its header included, whose type tells decoders to ignore it.
    Skip(usize),
}

impl Decoder {
    /// Creates a decoder that yields at most `byte_budget` bytes until
    /// [`set_budget`](Self::set_budget) is called.
    #[must_use]
    pub const fn new(byte_budget: usize) -> Self {
        Self { buffer: Vec::new(), skip: 0, format: Format::Unknown, budget: byte_budget }
    }

    /// Sets the remaining output budget; `usize::MAX` means unlimited.
    pub const fn set_budget(&mut self, byte_budget: usize) {
        self.budget = byte_budget;
    }

    /// The number of buffered input bytes.
    #[must_use]
    pub const fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Buffers input that arrives during a pause.
    pub fn keep(&mut self, wire: &[u8]) {
        self.buffer.extend_from_slice(wire);
    }

    /// Decodes `wire` and appends the output to `uncompressed`.
    ///
    /// # Errors
    /// If the stream is corrupt or exceeds the budget. The decoder must not be used afterwards.
    pub fn open(&mut self, wire: &[u8], uncompressed: &mut Vec<u8>) -> Result<Progress, S2Error> {
        let stop = uncompressed.len().saturating_add(STEP_BYTES);
        let mut wire = wire;
        // First finish what earlier calls have left in the buffer. Once it is empty, the rest of
        // `wire` is decoded without being copied.
        while !self.buffer.is_empty() {
            let buffer = std::mem::take(&mut self.buffer);
            let used = self.run(&buffer, uncompressed, stop)?;
            self.buffer = buffer;
            self.buffer.drain(..used);
            if self.buffer.is_empty() {
                self.buffer.shrink_to(BUFFER_CAPACITY_MAX);
            } else if uncompressed.len() >= stop {
                self.buffer.extend_from_slice(wire);
                return Ok(Progress::Paused);
            } else if wire.is_empty() {
                return Ok(Progress::Done);
            } else {
                // Buffer only as much as completes the partial chunk.
                let missing = match self.parse_header(&self.buffer)? {
                    Header::Chunk(length) => length - self.buffer.len(),
                    Header::Incomplete | Header::Skip(_) => 1,
                };
                let (now, later) = wire.split_at(missing.min(wire.len()));
                self.buffer.extend_from_slice(now);
                wire = later;
            }
        }
        let used = self.run(wire, uncompressed, stop)?;
        self.buffer.extend_from_slice(&wire[used..]);
        let paused = uncompressed.len() >= stop && !self.buffer.is_empty();
        Ok(if paused { Progress::Paused } else { Progress::Done })
    }

    /// Decodes complete chunks until `uncompressed` reaches length `stop`. Returns the bytes
    /// consumed.
    fn run(
        &mut self,
        bytes: &[u8],
        uncompressed: &mut Vec<u8>,
        stop: usize,
    ) -> Result<usize, S2Error> {
        let mut used = 0;
        while uncompressed.len() < stop {
            let skipped = self.skip.min(bytes.len() - used);
            self.skip -= skipped;
            used += skipped;
            match self.parse_header(&bytes[used..])? {
                Header::Incomplete => break,
                Header::Skip(length) => self.skip = length,
                Header::Chunk(length) => {
                    let Some(chunk) = bytes.get(used..used + length) else { break };
                    self.chunk(chunk, uncompressed)?;
                    used += length;
                }
            }
        }
        Ok(used)
    }

    /// Parses a chunk header and validates it as early as possible.
    fn parse_header(&self, bytes: &[u8]) -> Result<Header, S2Error> {
        let Some((&[kind, a, b, c], body)) = bytes.split_first_chunk::<HEADER_LEN>() else {
            return match bytes.first() {
                Some(&kind) => self.check_kind(kind).map(|()| Header::Incomplete),
                None => Ok(Header::Incomplete),
            };
        };
        self.check_kind(kind)?;
        let length = usize::from(a) | usize::from(b) << 8 | usize::from(c) << 16;
        match kind {
            // Chunk type 0xff is a stream identifier.
            0xff if length != S2.len() => return Err(S2Error::UnknownIdentifier),
            0xff => {}
            COMPRESSED | RAW if length < CHECKSUM_LEN => return Err(S2Error::ChunkTooShort),
            RAW => self.check_uncompressed(length as u64 - CHECKSUM_LEN as u64)?,
            COMPRESSED => {
                // The body is a checksum and a compressed block, which begins with its uncompressed
                // length. Check both the chunk's length and that length as soon as they have
                // arrived, so that an oversized chunk is refused before it is buffered.
                let max = encoded_len_max(self.block_max().min(self.budget));
                if length - CHECKSUM_LEN > max {
                    return Err(S2Error::ChunkTooLong { bytes: length });
                }
                let block = body.get(CHECKSUM_LEN..body.len().min(length)).unwrap_or_default();
                match block::uncompressed_len(block)? {
                    Some((declared, _)) => self.check_uncompressed(declared)?,
                    None if body.len() >= length => return Err(S2Error::ChunkTooShort),
                    None => {}
                }
            }
            _skippable => return Ok(Header::Skip(HEADER_LEN + length)),
        }
        Ok(Header::Chunk(HEADER_LEN + length))
    }

    fn check_kind(&self, kind: u8) -> Result<(), S2Error> {
        match kind {
            0xff => Ok(()),
            _other if self.format == Format::Unknown => Err(S2Error::NoIdentifier),
            // The framing format reserves these types, and forbids skipping them.
            0x02..=0x7f => Err(S2Error::UnknownChunk { kind }),
            _known => Ok(()),
        }
    }

    fn check_uncompressed(&self, bytes: u64) -> Result<(), S2Error> {
        if bytes > self.block_max() as u64 {
            Err(S2Error::BlockTooLarge { bytes })
        } else if bytes > self.budget as u64 {
            Err(S2Error::OverBudget { left: self.budget })
        } else {
            Ok(())
        }
    }

    const fn block_max(&self) -> usize {
        match self.format {
            Format::Snappy => SNAPPY_BLOCK_MAX,
            Format::S2 | Format::Unknown => BLOCK_MAX,
        }
    }

    /// Decodes a complete chunk whose header has been validated.
    fn chunk(&mut self, chunk: &[u8], uncompressed: &mut Vec<u8>) -> Result<(), S2Error> {
        let kind = chunk[0];
        let body = &chunk[HEADER_LEN..];
        if kind == IDENTIFIER[0] {
            self.format = match body {
                body if body == S2 => Format::S2,
                body if body == SNAPPY => Format::Snappy,
                _unknown => return Err(S2Error::UnknownIdentifier),
            };
            return Ok(());
        }
        let Some((sum, body)) = body.split_first_chunk::<CHECKSUM_LEN>() else {
            return Err(S2Error::ChunkTooShort);
        };
        let before = uncompressed.len();
        if kind == RAW {
            uncompressed.extend_from_slice(body);
        } else {
            let Some((length, head)) = block::uncompressed_len(body)? else {
                return Err(S2Error::ChunkTooShort);
            };
            let length = usize::try_from(length).map_err(|_| S2Error::CorruptBlock)?;
            uncompressed.resize(before + length, 0);
            block::decode(&body[head..], &mut uncompressed[before..])?;
        }
        let new = &uncompressed[before..];
        if checksum(new) != u32::from_le_bytes(*sum) {
            return Err(S2Error::WrongChecksum);
        }
        if self.budget != usize::MAX {
            self.budget -= new.len();
        }
        Ok(())
    }
}
