//! Finds the chain of blocks at recovery, and distinguishes a torn tail from corruption.
//!
//! Each block has a consecutive number and the checksum of its predecessor, so the blocks form a
//! chain. Several can be in flight at once, and a power failure can leave any subset of their
//! sectors. An unreadable block followed by valid blocks is therefore normal, and must not be taken
//! for damage. Nor may damage be taken for the end, which would silently drop acknowledged writes.
//!
//! Each block also says which block was durable when it was written. The scanner searches on past
//! an unreadable block, and keeps the valid ones that it finds as *orphans*:
//!
//! - If an orphan says that the unreadable block was durable, that block is corrupt. The scanner
//!   reports a [`Gap`], and continues the chain with the orphans.
//! - If no orphan says so, the block's own [`sectors`] decide. If a sector fails its check, the
//!   block is corrupt. Otherwise the block was in flight or unsynced at the crash. Nothing in it or
//!   after it was reported durable, so the orphans are dropped.
//!
//! For example, block 8 is unreadable and block 9 is valid. If block 9 says "durable up to 7", both
//! were in flight together, and the WAL ends at block 7 unless a sector of block 8 is corrupt. If
//! block 9 says "durable up to 8", block 8 is a gap.

use std::collections::VecDeque;
use std::ops::Range;

use ringmesh_ring::file::PAGE;

use super::block::{
    Assembler, BLOCK_BYTES_MAX, BlockHeader, COPY_OFFSET, OPEN_BLOCK, Record, claimed_len,
};
use super::files::{FIRST_BLOCK, Location, WalFile};
use super::sectors::{self, SECTOR, SectorContent};
use super::writer::{BlockLocation, Cursor};
use crate::PartitionId;
use crate::error::{Error, Result};
use crate::frame::{Codec, FrameError, frame_checksum};
use crate::io::Pages;

/// The scanner stops searching a file after this many bytes without a valid block.
const SEARCH_BYTES_MAX: u64 = 3 * BLOCK_BYTES_MAX as u64;

/// Durable blocks that cannot be read.
pub(super) struct Gap {
    pub(super) error: Error,
    /// An upper bound on the bytes of the blocks.
    pub(super) bytes: u64,
    /// The partitions that had records in the blocks, if known.
    pub(super) partitions: Option<Vec<PartitionId>>,
    /// No corrupt sector explains the gap. The blocks are not in the files at all, as when the
    /// files were copied while the WAL was being written.
    pub(super) is_missing: bool,
}

/// Pages with corrupt sectors, where the chain would continue.
struct CorruptPages {
    range: Range<u64>,
    /// One of the pages is intact, but belongs to another file: this file was recycled while it was
    /// being copied.
    is_overwritten: bool,
}

pub(super) enum Found {
    Record(Record),
    Gap(Gap),
}

pub(super) struct Scanner<'a> {
    location: &'a Location,
    /// The WAL's files, each with the size in its header.
    files: &'a [(WalFile, u64)],
    codec: &'a Codec,
    emit: &'a mut dyn FnMut(Found),
    /// The end of the chain. `cursor.block` is the number of the block that must come next.
    pub(super) cursor: Cursor,
    pub(super) blocks: VecDeque<BlockLocation>,
    /// The last block that a later one confirms as durable.
    pub(super) confirmed: u64,
    /// The highest file number that a block's header says existed.
    pub(super) last_file: u64,
    /// Some block was not written with the current encryption key and algorithm.
    pub(super) is_outdated: bool,
    /// Valid blocks that do not continue the chain.
    orphans: Vec<(Block, Vec<u8>)>,
    assembler: Assembler,
}

/// The verified frame of a block.
struct BlockFrame {
    /// The length of the pages that hold the block.
    len: usize,
    /// The first offset at which the next block can start.
    end: u64,
    checksum: u32,
    bytes: Vec<u8>,
    payload: Range<usize>,
}

struct Block {
    header: BlockHeader,
    file: u64,
    offset: u64,
    len: usize,
    end: u64,
    checksum: u32,
}

/// A part of a file that is read ahead.
#[derive(Default)]
struct Window {
    offset: u64,
    pages: Pages,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(
        location: &'a Location,
        files: &'a [(WalFile, u64)],
        codec: &'a Codec,
        start: Cursor,
        emit: &'a mut dyn FnMut(Found),
    ) -> Self {
        Self {
            location,
            files,
            codec,
            emit,
            cursor: start,
            blocks: VecDeque::new(),
            confirmed: start.block - 1,
            last_file: start.file,
            is_outdated: false,
            orphans: Vec::new(),
            assembler: Assembler::default(),
        }
    }

    pub(super) fn scan(&mut self, file: &WalFile) -> Result<()> {
        let mut offset = self.end_in(file);
        let mut window = Window::default();
        let mut last_valid = offset;
        while offset < file.size && offset - last_valid < SEARCH_BYTES_MAX {
            if let Some(frame) = self.read_frame(file, offset, &mut window)? {
                self.on_block(file, offset, &frame)?;
                offset = frame.end;
                last_valid = offset;
            } else {
                offset = (offset + 1).next_multiple_of(PAGE as u64);
            }
        }
        Ok(())
    }

    /// Reports a gap if the chain would continue with a corrupt block in this file.
    ///
    /// Call it for each file after all have been scanned. The next block need not be in the file
    /// where the chain ends: to erase a message, the WAL moves on to a new file before the current
    /// file is full.
    pub(super) fn check_tail(&mut self, file: &WalFile) -> Result<()> {
        let Some(CorruptPages { range, is_overwritten }) = self.corrupt_pages(file)? else {
            return Ok(());
        };
        // The blocks that were written together with it may have been durable too.
        let later: usize = self.orphans.iter().map(|(block, _)| block.len).sum();
        let reason = "the last WAL block is corrupt, and may have been durable";
        (self.emit)(Found::Gap(Gap {
            error: Error::corruption(file.file.path(), range.start, reason),
            bytes: range.end - range.start + later as u64,
            partitions: None,
            is_missing: is_overwritten,
        }));
        Ok(())
    }

    fn corrupt_pages(&self, file: &WalFile) -> Result<Option<CorruptPages>> {
        if file.number < self.cursor.file {
            return Ok(None);
        }
        let (offset, mut start) = sectors::split_offset(self.end_in(file));
        let mut page = Pages::zeroed(PAGE);
        let (mut len, mut is_corrupt, mut is_overwritten) = (0, false, false);
        // The block's header cannot be trusted, so its length is unknown. But a block that was
        // durable has no unwritten sector. So look for corrupt sectors only up to the first page
        // that has an unwritten sector.
        while len < BLOCK_BYTES_MAX as u64 && offset + len < file.size {
            file.file.read_into(offset + len, &mut page)?;
            let place = self.location.place(file.number, offset + len);
            let (sectors, _) = page.as_chunks::<SECTOR>();
            let classify = |sector| sectors::classify(sector, place, file.number - 1);
            let states: Vec<_> = sectors[start / SECTOR..].iter().map(classify).collect();
            let is_torn = states.contains(&SectorContent::Unwritten);
            // Behind an open block, the chain may also continue in the next page: a restart leaves
            // the rest of a torn page as it is.
            if is_torn && start == 0 {
                break;
            }
            is_corrupt |= !is_torn && states.contains(&SectorContent::Corrupt);
            is_overwritten |= states.iter().all(|state| *state == SectorContent::Corrupt)
                && sectors::are_of_one_file(sectors);
            start = 0;
            len += PAGE as u64;
        }
        Ok(is_corrupt.then_some(CorruptPages { range: offset..offset + len, is_overwritten }))
    }

    /// Whether corruption explains a gap from the end of the chain to a block in the file `last`.
    fn is_gap_corrupt(&self, last: u64) -> Result<bool> {
        let mut is_corrupt = false;
        for number in self.cursor.file..=last {
            let Some((file, _)) = self.files.iter().find(|(file, _)| file.number == number) else {
                return Ok(false);
            };
            is_corrupt |= self.corrupt_pages(file)?.is_some_and(|pages| !pages.is_overwritten);
        }
        Ok(is_corrupt)
    }

    /// Where the chain would continue in a file.
    const fn end_in(&self, file: &WalFile) -> u64 {
        if file.number == self.cursor.file { self.cursor.offset } else { FIRST_BLOCK }
    }

    /// The frame of the block at `offset`, if there is one.
    fn read_frame(
        &mut self,
        file: &WalFile,
        offset: u64,
        window: &mut Window,
    ) -> Result<Option<BlockFrame>> {
        let (page, position) = sectors::split_offset(offset);
        // A block without records is one page with two copies of its frame. If the first copy is
        // invalid, try the second.
        for start in std::iter::once(position).chain((position == 0).then_some(COPY_OFFSET)) {
            // Only a frame that starts a page can be longer than the page.
            let len =
                if start == 0 { claimed_len(window.read(file, page, PAGE)?) } else { Some(PAGE) };
            let Some(len) = len else { continue };
            let mut bytes = sectors::decode(window.read(file, page, len)?, start);
            let frame = match self.codec.open(self.location.place(file.number, offset), &mut bytes)
            {
                Ok(frame) => frame,
                Err(FrameError::Invalid) => continue,
                Err(error) => return Err(error.at(file.file.path(), offset)),
            };
            self.is_outdated |= frame.is_outdated;
            let checksum = frame_checksum(&bytes);
            let end = if frame.kind == OPEN_BLOCK {
                sectors::frame_end(offset, frame.len)
            } else {
                page + len as u64
            };
            return Ok(Some(BlockFrame { len, end, checksum, bytes, payload: frame.payload }));
        }
        Ok(None)
    }

    fn on_block(&mut self, file: &WalFile, offset: u64, frame: &BlockFrame) -> Result<()> {
        let &BlockFrame { len, end, checksum, ref bytes, ref payload } = frame;
        let (header, parts) = postcard::take_from_bytes::<BlockHeader>(&bytes[payload.clone()])
            .map_err(|_| self.malformed(file.number, offset))?;
        let block = Block { header, file: file.number, offset, len, end, checksum };
        if block.follows(self.cursor.block - 1, self.cursor.checksum) {
            self.orphans.clear();
            self.accept(&block, parts)?;
        } else {
            // The block is an orphan. It proves a gap if it says that the missing block was
            // durable.
            let is_gap = block.header.durable >= self.cursor.block;
            self.orphans.push((block, parts.to_vec()));
            if is_gap {
                self.skip_gap()?;
            }
        }
        Ok(())
    }

    /// Reports the unreadable blocks as a gap, and accepts the unbroken series of orphans that ends
    /// in the last orphan. Earlier orphans count as part of the gap.
    fn skip_gap(&mut self) -> Result<()> {
        let orphans = std::mem::take(&mut self.orphans);
        let is_broken = |pair: &[(Block, Vec<u8>)]| {
            let [(before, _), (after, _)] = pair else { unreachable!("a window has two blocks") };
            !after.follows(before.header.number, before.checksum)
        };
        let chain = &orphans[orphans.windows(2).rposition(is_broken).map_or(0, |at| at + 1)..];
        let (first, _) = &chain[0];
        let end = self.cursor;
        let count = first.header.number.saturating_sub(end.block);
        let is_in_file = first.file == end.file;
        let is_missing = !self.is_gap_corrupt(first.file)?;
        (self.emit)(Found::Gap(Gap {
            error: Error::corruption(
                &self.location.path(end.file),
                end.offset,
                format!("{count} durable WAL blocks are unreadable"),
            ),
            bytes: if is_in_file {
                first.offset - end.offset
            } else {
                count * BLOCK_BYTES_MAX as u64
            },
            partitions: first.header.preceding.partitions(count),
            is_missing,
        }));
        chain.iter().try_for_each(|(block, parts)| self.accept(block, parts))
    }

    /// Appends a block to the chain, and emits the records that end in it. A record can span
    /// blocks, so a block holds `parts` of records.
    fn accept(&mut self, block: &Block, parts: &[u8]) -> Result<()> {
        let Block { ref header, file, offset, len, end, checksum } = *block;
        let last =
            self.assembler.feed(parts, |_| true, |record| (self.emit)(Found::Record(record)));
        let last = last.map_err(|_| self.malformed(file, offset))?;
        let at = Cursor {
            file,
            offset,
            block: header.number,
            checksum: header.previous,
            record: self.cursor.record,
        };
        let record = last.as_ref().map_or(at.record, |part| part.record.number + 1);
        let bytes_before =
            self.blocks.back().map_or(0, |block| block.bytes_before + block.len as u64);
        // `after` is how much of the block's last record is left for later blocks.
        let is_complete = last.is_none_or(|part| part.after == 0);
        self.blocks.push_back(BlockLocation {
            at,
            len,
            bytes_before,
            last_record: record - 1,
            is_complete,
        });
        self.cursor = Cursor { file, offset: end, block: header.number + 1, checksum, record };
        self.confirmed = self.confirmed.max(header.durable);
        self.last_file = self.last_file.max(header.last_file);
        Ok(())
    }

    fn malformed(&self, file: u64, offset: u64) -> Error {
        Error::corruption(&self.location.path(file), offset, "malformed block")
    }
}

impl Block {
    const fn follows(&self, number: u64, checksum: u32) -> bool {
        self.header.number == number + 1 && self.header.previous == checksum
    }
}

impl Window {
    /// Up to `len` bytes at `offset`, which never decreases.
    fn read(&mut self, file: &WalFile, offset: u64, len: usize) -> Result<&[u8]> {
        let to_usize = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let skipped = to_usize(offset - self.offset);
        let left = to_usize(file.size - offset);
        let len = len.min(left);
        if skipped + len > self.pages.len() {
            let kept = self.pages.len().saturating_sub(skipped);
            let from = self.pages.len() - kept;
            self.pages.copy_within(from.., 0);
            self.pages.grow(left.min(len + BLOCK_BYTES_MAX));
            file.file.read_into(offset + kept as u64, &mut self.pages[kept..])?;
            self.offset = offset;
        }
        let from = to_usize(offset - self.offset);
        Ok(&self.pages[from..from + len])
    }
}
