//! The format of WAL blocks.
//!
//! A *block* is one write to the WAL. A *record* is one numbered write of one partition, such as a
//! log entry. A block holds many small records, and a record that does not fit continues in the
//! next block. The piece of a record that lies in one block is a *part*, so most records have a
//! single part.
//!
//! On disk, a block is one frame, padded with zeros to whole pages of [`sectors`]. The frame's
//! payload is a [`BlockHeader`] and then, for each part, a [`PartHeader`] and the data. Headers are
//! encoded with `postcard`.
//!
//! With a sync interval, blocks are *open*: the next block may take the place of the padding. That
//! block starts right behind the frame, and ends within the same page. So a search for blocks
//! behind a damaged page only has to look at the start of each page.

use bytes::Bytes;
use postcard::{DecodeError, UnexpectedEnd};
use ringmesh_ring::file::PAGE;
use serde::{Deserialize, Serialize};

use super::sectors;
use crate::PartitionId;
use crate::error::Undecodable;
use crate::frame::frame_len;

/// The frame kind of a block whose successor starts a new page.
pub(super) const BLOCK: u8 = 0xb2;
/// The frame kind of an open block, whose successor may also start right behind the frame.
pub(super) const OPEN_BLOCK: u8 = 0xb3;
/// The longest block of this format.
pub(super) const BLOCK_BYTES_MAX: usize = 1 << 20;
/// Where an empty block, which is the last block of an idle WAL, has a second copy of its frame.
///
/// If a block is corrupt, recovery learns from the next block's [`Preceding`] which
/// partitions have lost records. The last block has no next block, so without the copy its
/// corruption would count as a loss for every partition, although it held no records.
pub(super) const COPY_OFFSET: usize = PAGE / 2;
/// An upper bound on an encoded [`PartHeader`].
pub(super) const PART_HEADER_MAX: usize = 80;
/// The most partitions that a block header lists.
const LISTED_MAX: usize = 128;
/// An upper bound on an encoded [`BlockHeader`].
pub(super) const BLOCK_HEADER_MAX: usize = 48 + 10 * LISTED_MAX;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BlockHeader {
    /// The block's number. Blocks are numbered consecutively.
    pub(super) number: u64,
    /// The last block that was durable when this block was written. If recovery cannot read that
    /// earlier block, the earlier block is corrupt rather than torn by the crash.
    pub(super) durable: u64,
    /// The previous block's checksum.
    pub(super) previous: u32,
    /// The number of the last WAL file that existed, so that recovery notices if the file is
    /// missing.
    pub(super) last_file: u64,
    /// Random for each start of the process. A block that is written after a crash then has a
    /// different checksum than the torn block that it replaces, so a leftover successor of the torn
    /// block cannot continue the chain.
    pub(super) session: u32,
    pub(super) preceding: Preceding,
}

/// The partitions with records in the blocks right before a block that starts a page. If those
/// blocks are lost, only these partitions are damaged.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) enum Preceding {
    /// They are not known, or too many to list.
    #[default]
    Unknown,
    Block(Vec<PartitionId>),
    /// This many blocks, which share a page and so can be lost together.
    Blocks(u64, Vec<PartitionId>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Create,
    Remove,
    /// Replaces the partition's Raft hard state, such as its term and vote.
    HardState,
    /// A Raft log entry. It replaces the partition's entries from its index on.
    Entry {
        index: u64,
        term: u64,
        kind: u8,
        hash: u64,
    },
    /// A copy of an earlier entry, written so that the old WAL file can be released. Unlike
    /// `Entry`, it leaves later entries in place.
    Relocated {
        index: u64,
        term: u64,
        kind: u8,
        hash: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecordHeader {
    /// The record's number, ascending within the WAL from 1.
    pub(super) number: u64,
    /// The number of the same partition's previous record. After a gap in the WAL, it shows whether
    /// the partition has lost a record.
    pub(super) previous: u64,
    pub(super) partition: PartitionId,
    pub(super) kind: Kind,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PartHeader {
    pub(super) record: RecordHeader,
    /// The bytes of the record's data before, in and after this part.
    pub(super) before: usize,
    pub(super) len: usize,
    pub(super) after: usize,
}

#[derive(Debug)]
pub(super) struct Record {
    pub(super) header: RecordHeader,
    pub(super) data: Bytes,
}

impl Preceding {
    /// The list of one block.
    pub(super) fn new(partitions: &[PartitionId]) -> Self {
        if partitions.len() <= LISTED_MAX {
            Self::Block(partitions.to_vec())
        } else {
            Self::Unknown
        }
    }

    /// Adds a block that shares a page with the listed blocks.
    pub(super) fn and(self, added: &[PartitionId]) -> Self {
        let (count, mut partitions) = match self {
            Self::Unknown => return Self::Unknown,
            Self::Block(partitions) => (1, partitions),
            Self::Blocks(count, partitions) => (count, partitions),
        };
        partitions.extend(added);
        partitions.sort_unstable();
        partitions.dedup();
        if partitions.len() <= LISTED_MAX {
            Self::Blocks(count + 1, partitions)
        } else {
            Self::Unknown
        }
    }

    /// The partitions that may have records in the last `count` blocks, if the list covers those.
    pub(super) fn partitions(&self, count: u64) -> Option<Vec<PartitionId>> {
        match self {
            Self::Unknown => None,
            Self::Block(partitions) => (count == 1).then(|| partitions.clone()),
            Self::Blocks(listed, partitions) => {
                (1..=*listed).contains(&count).then(|| partitions.clone())
            }
        }
    }
}

/// The unverified length of the block that starts `bytes`, if they look like one.
pub(super) fn claimed_len(bytes: &[u8]) -> Option<usize> {
    let len = frame_len(bytes).filter(|len| *len <= BLOCK_BYTES_MAX)?;
    matches!(bytes[4], BLOCK | OPEN_BLOCK).then(|| sectors::block_len(len))
}

/// Joins the parts of consecutive blocks into records.
#[derive(Default)]
pub(super) struct Assembler {
    /// The number and the data so far of a record that continues in the next block.
    partial: Option<(u64, Vec<u8>)>,
}

impl Assembler {
    /// Passes each complete record to `emit`, if `is_wanted` accepts the record's number. Returns
    /// the header of the last part, or an error if the parts are malformed.
    pub(super) fn feed(
        &mut self,
        mut parts: &[u8],
        is_wanted: impl Fn(u64) -> bool,
        mut emit: impl FnMut(Record),
    ) -> Result<Option<PartHeader>, Undecodable> {
        let mut last = None;
        while !parts.is_empty() {
            let (part, rest) = postcard::take_from_bytes::<PartHeader>(parts)?;
            let data;
            (data, parts) = rest
                .split_at_checked(part.len)
                .ok_or(Undecodable::Decode(DecodeError::Pop(UnexpectedEnd)))?;
            if is_wanted(part.record.number)
                && let Some(data) = self.join(&part, data)
            {
                emit(Record { header: part.record, data });
            }
            last = Some(part);
        }
        Ok(last)
    }

    fn join(&mut self, part: &PartHeader, data: &[u8]) -> Option<Bytes> {
        let number = part.record.number;
        let mut bytes = match self.partial.take() {
            _ if part.before == 0 => Vec::with_capacity(part.len + part.after),
            Some((partial, bytes)) if partial == number && bytes.len() == part.before => bytes,
            // The record's beginning is before the start of the replay, or in a gap.
            _ => return None,
        };
        bytes.extend_from_slice(data);
        if part.after > 0 {
            self.partial = Some((number, bytes));
            return None;
        }
        Some(bytes.into())
    }
}
