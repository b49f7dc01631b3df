//! Sector checks, by which recovery tells whether the last block of the WAL is corrupt or was only
//! torn by a crash.
//!
//! A torn block was never acknowledged and can be dropped, but a corrupt block may mean lost
//! messages. The block's checksum fails in both cases. A disk writes each sector completely or not
//! at all, so every sector gets a check of its own:
//!
//! ```text
//! sector = 508 bytes of the block's frame or its padding | (crc32c + file id) u32
//! ```
//!
//! WAL files are recycled under new ids, so subtracting the CRC from the check shows which file the
//! sector was written for. In file 9, a result of 9 means [`SectorContent::Written`]. A result of 5
//! means that the sector is left over from when this was file 5, so the write never reached it. A
//! result that is no file's id means corruption.

use std::sync::LazyLock;

use ringmesh_ring::file::PAGE;

use crate::Gather;
use crate::crc;
use crate::frame::Place;
use crate::io::Pages;

/// The smallest unit that any disk writes.
pub(super) const SECTOR: usize = 512;
/// The bytes of a sector before its check.
const DATA: usize = SECTOR - size_of::<u32>();

/// The CRC of a sector of padding. Most of a small block is padding.
static PADDING_CRC: LazyLock<u32> = LazyLock::new(|| crc::of(&[0; DATA]));

/// What a sector of a WAL file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SectorContent {
    /// A part of a block of this file.
    Written,
    /// Zeros, or a part of a block from before the file was recycled.
    Unwritten,
    Corrupt,
}

/// The longest frame that fits a block of `len` bytes.
pub(super) const fn capacity(len: usize) -> usize {
    len / SECTOR * DATA
}

/// The length of the block that holds a frame of `len` bytes.
pub(super) const fn block_len(len: usize) -> usize {
    (len.div_ceil(DATA) * SECTOR).next_multiple_of(PAGE)
}

/// The offset behind a frame of `len` bytes that starts at `offset`.
pub(super) const fn frame_end(offset: u64, len: usize) -> u64 {
    let (_, start) = split_offset(offset);
    let len = start % SECTOR + len;
    offset - (start % SECTOR) as u64 + (len / DATA * SECTOR + len % DATA) as u64
}

/// The offset of the page that holds `offset`, and the position within that page.
pub(super) const fn split_offset(offset: u64) -> (u64, usize) {
    let position = offset % PAGE as u64;
    #[expect(clippy::cast_possible_truncation, reason = "it is less than a page")]
    (offset - position, position as usize)
}

/// The longest frame that fits between `offset` and the next boundary of a page. It is 0 on such a
/// boundary.
pub(super) const fn room_in_page(offset: u64) -> usize {
    match split_offset(offset) {
        (_, 0) => 0,
        (_, start) => capacity(PAGE) - capacity(start) - start % SECTOR,
    }
}

/// Replaces the contents of `pages` with the block that holds `frame` at `place`.
pub(super) fn encode(frame: &Gather, pages: &mut Pages, place: Place) {
    pages.grow(block_len(frame.len()));
    fill(frame, pages, 0, place);
}

/// Puts `frame` at `place` into an encoded `page`, which has [room](room_in_page) for it. Only
/// the sectors of that frame change.
pub(super) fn append(frame: &Gather, page: &mut [u8], place: Place) {
    let (_, start) = split_offset(place.offset);
    let end = (start % SECTOR + frame.len()).div_ceil(DATA) * SECTOR;
    fill(frame, &mut page[start - start % SECTOR..][..end], start % SECTOR, place);
}

/// Fills sectors with `frame` and padding, behind `kept` bytes of the first sector.
fn fill(frame: &Gather, pages: &mut [u8], mut kept: usize, place: Place) {
    let mut slices = frame.slices().filter(|slice| !slice.is_empty());
    let mut rest: &[u8] = &[];
    for sector in pages.as_chunks_mut::<SECTOR>().0 {
        let (data, check) = sector.split_at_mut(DATA);
        let mut filled = std::mem::take(&mut kept);
        while filled < DATA {
            if rest.is_empty() {
                let Some(next) = slices.next() else { break };
                rest = next;
            }
            let taken;
            (taken, rest) = rest.split_at(rest.len().min(DATA - filled));
            data[filled..][..taken.len()].copy_from_slice(taken);
            filled += taken.len();
        }
        // The buffer is reused, and may still hold a message that has been erased.
        data[filled..].fill(0);
        let crc = if filled == 0 { *PADDING_CRC } else { crc::of(data) };
        check.copy_from_slice(&crc.wrapping_add(file_id(place)).to_le_bytes());
    }
}

/// The contents of these sectors from the position `start` on, without their checks. It verifies
/// nothing, because the frame has a checksum of its own.
pub(super) fn decode(sectors: &[u8], start: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(capacity(sectors.len()));
    let mut skipped = (start % SECTOR).min(DATA);
    for sector in sectors.as_chunks::<SECTOR>().0.iter().skip(start / SECTOR) {
        frame.extend_from_slice(&sector[std::mem::take(&mut skipped)..DATA]);
    }
    frame
}

/// Classifies a sector of the file that `place` is in. `earlier_files` is the number of files that
/// the WAL had before this file. A check that names any of them was written before the file was
/// recycled.
pub(super) fn classify(sector: &[u8; SECTOR], place: Place, earlier_files: u64) -> SectorContent {
    match u64::from(file_id(place).wrapping_sub(written_in(sector))) {
        _ if *sector == [0; SECTOR] => SectorContent::Unwritten,
        0 => SectorContent::Written,
        age if age <= earlier_files => SectorContent::Unwritten,
        _ => SectorContent::Corrupt,
    }
}

/// Whether sectors with different contents all name the same file, which chance would not produce.
pub(super) fn are_of_one_file(sectors: &[[u8; SECTOR]]) -> bool {
    sectors.windows(2).all(|pair| written_in(&pair[0]) == written_in(&pair[1]))
        && sectors.windows(2).any(|pair| pair[0] != pair[1])
}

/// The id of the file that an intact sector was written for.
fn written_in(sector: &[u8; SECTOR]) -> u32 {
    let (data, check) = sector.split_last_chunk().expect("a sector ends in its check");
    u32::from_le_bytes(*check).wrapping_sub(crc::of(data))
}

#[expect(clippy::cast_possible_truncation, reason = "the low bits tell a WAL's files apart")]
const fn file_id(place: Place) -> u32 {
    place.file as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn states(block: &[u8], file: u64) -> Vec<SectorContent> {
        let (sectors, _) = block.as_chunks();
        sectors.iter().map(|sector| classify(sector, Place { file, offset: 0 }, 2)).collect()
    }

    #[test]
    fn appending_to_a_page_equals_encoding_all_of_its_frames() {
        let mut random = fastrand::Rng::with_seed(2);
        for first in (1..capacity(PAGE)).step_by(127).chain([DATA - 1, DATA, capacity(PAGE)]) {
            let mut all: Vec<u8> = (0..first).map(|_| random.u8(..)).collect();
            let (start, mut page) = (Place { file: 3, offset: PAGE as u64 }, Pages::default());
            encode(&all.clone().into(), &mut page, start);
            let mut offset = frame_end(start.offset, first);
            while room_in_page(offset) > 0 {
                assert_eq!(room_in_page(offset), capacity(PAGE) - all.len());
                let len = random.usize(1..=room_in_page(offset));
                let frame: Vec<u8> = (0..len).map(|_| random.u8(..)).collect();
                all.extend_from_slice(&frame);
                append(&frame.into(), &mut page, Place { offset, ..start });
                offset = frame_end(offset, len);
                let mut expected = Pages::default();
                encode(&all.clone().into(), &mut expected, start);
                assert_eq!(page[..], expected[..], "{len} bytes that end at {offset}");
            }
            assert_eq!(all.len(), capacity(PAGE));
        }
    }

    #[test]
    fn a_frame_round_trips_in_sectors_that_name_their_file() {
        let mut random = fastrand::Rng::with_seed(1);
        let file = u64::from(u32::MAX);
        for len in [1, DATA, DATA + 1, capacity(PAGE), capacity(PAGE) + 1] {
            let frame: Vec<u8> = (0..len).map(|_| random.u8(..)).collect();
            let mut block = Pages::from(&[0xff; 3 * PAGE][..]);
            let (head, tail) = frame.split_at(random.usize(..len));
            let mut pieces = Gather::from(bytes::Bytes::copy_from_slice(tail));
            pieces.prepend(head);
            encode(&pieces, &mut block, Place { file, offset: 0 });
            assert_eq!(block.len(), if len <= capacity(PAGE) { PAGE } else { 2 * PAGE });

            let decoded = decode(&block, 0);
            assert_eq!(decoded[..len], frame);
            assert!(decoded[len..].iter().all(|byte| *byte == 0), "the padding has no old data");
            for (age, expected) in [
                (0, SectorContent::Written),
                (2, SectorContent::Unwritten),
                (3, SectorContent::Corrupt),
            ] {
                assert_eq!(states(&block, file + age), vec![expected; block.len() / SECTOR]);
            }
            for at in 0..DATA {
                block[at] ^= 1 << (at % 8);
                assert_eq!(states(&block[..SECTOR], file), [SectorContent::Corrupt], "byte {at}");
                block[at] ^= 1 << (at % 8);
            }
        }
        assert_eq!(states(&[0; SECTOR], file), [SectorContent::Unwritten]);
    }
}
