//! Decodes one S2 block.
//!
//! A block is its uncompressed length, followed by elements that each start with a *tag* byte. A
//! *literal* is bytes to output as they are. A *copy* has an offset and a length, and outputs again
//! what was written that many bytes earlier. A *repeat* is a copy with the same offset as the
//! previous copy. A copy may overlap its own output: after the literal `ab`, a copy with offset 2
//! and length 6 gives `abababab`.
//!
//! The block comes from a peer, so every offset and length is checked. Invariant: a copy reads only
//! earlier output of the same block.

use ringmesh_base::varint::{self, VarintError};

use super::S2Error;

/// Short literals and copies are moved in pieces of this many bytes, which is faster than moving
/// their exact length.
const WIDE: usize = 16;
/// The uncompressed length is a varint of 32 bits.
const LENGTH_BYTES_MAX: usize = 5;

/// Parses the uncompressed length. Returns it and the varint's size, or `None` if incomplete.
pub(super) fn uncompressed_len(block: &[u8]) -> Result<Option<(u64, usize)>, S2Error> {
    let mut rest = block;
    match varint::parse_within(&mut rest, LENGTH_BYTES_MAX) {
        Ok(len) => Ok(Some((len, block.len() - rest.len()))),
        Err(VarintError::Truncated) => Ok(None),
        Err(VarintError::TooLong) => Err(S2Error::CorruptBlock),
    }
}

/// Decodes the tags of a block, which must fill `uncompressed` exactly.
pub(super) fn decode(tags: &[u8], uncompressed: &mut [u8]) -> Result<(), S2Error> {
    let mut read = 0;
    let mut written = 0;
    // Zero is an invalid offset, so a repeat before the first copy fails.
    let mut offset = 0_usize;
    while let Some(&tag) = tags.get(read) {
        read += 1;
        // The low two bits select a literal (0), or a copy whose offset takes 1, 2 or 4 more bytes.
        let (length, extra) = match tag & 3 {
            0 => {
                let (length, extra) = literal_len(tag, tags, read)?;
                read += extra;
                copy_literal(tags, read, uncompressed, written, length)?;
                read += length;
                written += length;
                continue;
            }
            1 => {
                let low = usize::from(*tags.get(read).ok_or(S2Error::CorruptBlock)?);
                // The tag's top three bits are the high bits of an 11-bit offset. Its middle three
                // bits are the length minus 4.
                let new_offset = (usize::from(tag & 0xe0) << 3) | low;
                // S2's extension of Snappy: offset zero repeats the previous copy's offset.
                if new_offset == 0 {
                    repeat_len(tag, tags, read)?
                } else {
                    offset = new_offset;
                    (usize::from(tag >> 2 & 7) + 4, 1)
                }
            }
            2 => {
                offset = read_le(tags, read, 2)?;
                (usize::from(tag >> 2) + 1, 2)
            }
            _four => {
                offset = read_le(tags, read, 4)?;
                (usize::from(tag >> 2) + 1, 4)
            }
        };
        read += extra;
        copy_back(uncompressed, written, offset, length)?;
        written += length;
    }
    if written == uncompressed.len() { Ok(()) } else { Err(S2Error::CorruptBlock) }
}

/// A literal's length and how many bytes after the tag it takes.
fn literal_len(tag: u8, tags: &[u8], read: usize) -> Result<(usize, usize), S2Error> {
    let field = usize::from(tag >> 2);
    // The values 0 to 59 are the length minus one. The values 60 to 63 say that the length minus
    // one follows in 1 to 4 bytes.
    if field < 60 {
        return Ok((field + 1, 0));
    }
    let extra = field - 59;
    Ok((read_le(tags, read, extra)? + 1, extra))
}

/// A repeat's length and how many bytes after the tag it takes, including its offset byte, which is
/// zero.
fn repeat_len(tag: u8, tags: &[u8], read: usize) -> Result<(usize, usize), S2Error> {
    // The values 0 to 4 stand for the lengths 4 to 8. The values 5 to 7 say that 1 to 3 more bytes
    // follow, to which the format adds a fixed base.
    Ok(match tag >> 2 & 7 {
        5 => (read_le(tags, read + 1, 1)? + 8, 2),
        6 => (read_le(tags, read + 1, 2)? + 260, 3),
        7 => (read_le(tags, read + 1, 3)? + 65_540, 4),
        short => (usize::from(short) + 4, 1),
    })
}

/// A little-endian number of one to four bytes.
fn read_le(tags: &[u8], at: usize, bytes: usize) -> Result<usize, S2Error> {
    let field = tags.get(at..at + bytes).ok_or(S2Error::CorruptBlock)?;
    Ok(field.iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte)))
}

#[inline]
fn copy_literal(
    tags: &[u8],
    read: usize,
    uncompressed: &mut [u8],
    written: usize,
    length: usize,
) -> Result<(), S2Error> {
    // Most literals are short, and moving a fixed number of bytes is cheaper than an exact copy.
    if length <= WIDE
        && let Some(from) = tags.get(read..read + WIDE)
        && let Some(to) = uncompressed.get_mut(written..written + WIDE)
    {
        to.copy_from_slice(from);
        return Ok(());
    }
    let from = tags.get(read..read + length).ok_or(S2Error::CorruptBlock)?;
    let to = uncompressed.get_mut(written..written + length).ok_or(S2Error::CorruptBlock)?;
    to.copy_from_slice(from);
    Ok(())
}

#[inline]
fn copy_back(
    uncompressed: &mut [u8],
    written: usize,
    offset: usize,
    length: usize,
) -> Result<(), S2Error> {
    if offset == 0 || offset > written || length > uncompressed.len() - written {
        return Err(S2Error::CorruptBlock);
    }
    let from = written - offset;
    // Short copies move whole 16-byte pieces. Any excess lands in output that later tags overwrite.
    if offset >= WIDE && length <= 4 * WIDE && uncompressed.len() - written >= 4 * WIDE {
        let mut done = 0;
        while done < length {
            uncompressed.copy_within(from + done..from + done + WIDE, written + done);
            done += WIDE;
        }
    } else if offset >= length {
        uncompressed.copy_within(from..from + length, written);
    } else {
        repeat_pattern(uncompressed, from, written, length);
    }
    Ok(())
}

/// An overlapping copy of the pattern `from..written`, doubling the length at each step.
fn repeat_pattern(uncompressed: &mut [u8], from: usize, written: usize, length: usize) {
    let end = written + length;
    let mut at = written;
    while at < end {
        let ready = (at - from).min(end - at);
        uncompressed.copy_within(from..from + ready, at);
        at += ready;
    }
}
