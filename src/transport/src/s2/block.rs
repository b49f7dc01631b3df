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

use std::hint::select_unpredictable;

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

/// What a copy's tag says. The tag's low two bits select a literal (0), or a copy whose offset
/// takes 1, 2 or 4 more bytes.
#[derive(Clone, Copy)]
struct CopyTag {
    /// Selects the offset's bytes from the four that follow the tag.
    offset_mask: u32,
    /// The bits of the offset that are in the tag itself.
    offset_high: u16,
    length: u8,
    /// The size of the tag and the offset.
    size: u8,
}

/// Each tag, read as a copy. That of a literal has the invalid offset zero.
static COPY_TAGS: [CopyTag; 256] = {
    let mut table = [CopyTag::new(0); 256];
    let mut tag = u8::MAX;
    while tag > 0 {
        table[tag as usize] = CopyTag::new(tag);
        tag -= 1;
    }
    table
};

impl CopyTag {
    const fn new(tag: u8) -> Self {
        let length = (tag >> 2) + 1;
        match tag & 3 {
            0 => Self { offset_mask: 0, offset_high: 0, length, size: 1 },
            // The tag's top three bits are the high bits of an 11-bit offset. Its middle three bits
            // are the length minus 4.
            1 => {
                let offset_high = (tag as u16 & 0xe0) << 3;
                Self { offset_mask: 0xff, offset_high, length: (tag >> 2 & 7) + 4, size: 2 }
            }
            2 => Self { offset_mask: 0xffff, offset_high: 0, length, size: 3 },
            _four => Self { offset_mask: u32::MAX, offset_high: 0, length, size: 5 },
        }
    }
}

/// How far a block has been decoded.
struct Cursor {
    read: usize,
    written: usize,
    /// The offset of the previous copy.
    offset: usize,
}

/// Decodes the tags of a block, which must fill `uncompressed` exactly.
pub(super) fn decode(tags: &[u8], uncompressed: &mut [u8]) -> Result<(), S2Error> {
    // Zero is an invalid offset, so a repeat before the first copy fails.
    let mut at = Cursor { read: 0, written: 0, offset: 0 };
    loop {
        at.decode_short(tags, uncompressed);
        let Some(&tag) = tags.get(at.read) else { break };
        at.decode_any(tag, tags, uncompressed)?;
    }
    if at.written == uncompressed.len() { Ok(()) } else { Err(S2Error::CorruptBlock) }
}

impl Cursor {
    /// Decodes short literals and plain copies, and stops at any other element, at an invalid one,
    /// or near the end of the block.
    ///
    /// These are nearly all elements, and branches on their kinds and lengths would often be
    /// mispredicted. So each round takes a literal, which may be empty, and a copy, and moves fixed
    /// numbers of bytes. The excess lands in output that later elements overwrite.
    #[inline(always)]
    fn decode_short(&mut self, tags: &[u8], uncompressed: &mut [u8]) {
        const HALF: usize = 2 * WIDE;
        while let Some(input) = tags.get(self.read..).and_then(<[u8]>::first_chunk::<HALF>)
            && let Some(room) = uncompressed.get_mut(self.written..self.written + WIDE + 2 * HALF)
        {
            // A literal of at most 16 bytes has neither the low nor the high two bits of its tag.
            let is_literal = input[0] & 0xc3 == 0;
            let size = select_unpredictable(is_literal, usize::from(input[0] >> 2 & 15) + 2, 0);
            room[..WIDE].copy_from_slice(&input[1..=WIDE]);
            self.read += size;
            self.written += size - usize::from(is_literal);

            let Some(&[tag, a, b, c, d]) = input[size..].first_chunk() else { return };
            let copy = COPY_TAGS[usize::from(tag)];
            let low = u32::from_le_bytes([a, b, c, d]) & copy.offset_mask;
            let offset = (low | u32::from(copy.offset_high)) as usize;
            let length = usize::from(copy.length);
            if offset < length || offset > self.written {
                return;
            }
            let from = self.written - offset;
            uncompressed.copy_within(from..from + HALF, self.written);
            if length > HALF {
                uncompressed.copy_within(from + HALF..from + 2 * HALF, self.written + HALF);
            }
            self.offset = offset;
            self.read += usize::from(copy.size);
            self.written += length;
        }
    }

    /// Decodes the element that begins with `tag`.
    #[inline(always)]
    fn decode_any(&mut self, tag: u8, tags: &[u8], uncompressed: &mut [u8]) -> Result<(), S2Error> {
        let after_tag = self.read + 1;
        let (length, extra) = if tag & 3 == 0 {
            let (length, extra) = literal_len(tag, tags, after_tag)?;
            let from = tags.get(after_tag + extra..after_tag + extra + length);
            let to = uncompressed.get_mut(self.written..self.written + length);
            let (from, to) = from.zip(to).ok_or(S2Error::CorruptBlock)?;
            to.copy_from_slice(from);
            (length, extra + length)
        } else {
            let copy = COPY_TAGS[usize::from(tag)];
            let extra = usize::from(copy.size) - 1;
            let offset = read_le(tags, after_tag, extra)? | usize::from(copy.offset_high);
            // S2's extension of Snappy: a short offset of zero repeats the previous copy's offset.
            let (length, extra) = if offset == 0 && extra == 1 {
                repeat_len(tag, tags, after_tag)?
            } else {
                self.offset = offset;
                (usize::from(copy.length), extra)
            };
            copy_back(uncompressed, self.written, self.offset, length)?;
            (length, extra)
        };
        self.read = after_tag + extra;
        self.written += length;
        Ok(())
    }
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
