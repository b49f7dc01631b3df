//! The layout of a segment file.
//!
//! After its header, the file is a series of frames. Each frame may be compressed and encrypted.
//!
//! ```text
//! file  = header, then any number of: a batch, a footer, or two copies of a bitmap
//! batch = a frame of records (metadata and subjects), then a frame of message bodies
//! ```
//!
//! A file only grows: a changed footer or bitmap is appended, and the checkpoint says which of them
//! are current.

use std::borrow::Cow;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::batch::{Batch, Records, to_u32};
use super::directory::{Entry, encode_directory};
use super::live::encode_bitmap;
use super::segment::Summary;
use crate::PartitionId;
use crate::frame::{FileKind, Place, Sealer};

/// A range of bytes in a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) offset: u64,
    pub(super) len: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    Records = 1,
    Bodies = 2,
    Footer = 3,
    Bitmap = 4,
}

/// Set in a frame's kind if its payload is a Snappy block.
pub(super) const COMPRESSED: u8 = 0x80;

/// Encodes new frames for the end of a segment file into `out`, which the caller then writes.
///
/// `summary` has the segment's counters, including the file's length, and is updated with each
/// frame. `sealer` adds the checksums and encrypts.
pub(super) struct Appender<'a> {
    pub(super) sealer: &'a Sealer,
    pub(super) partition: PartitionId,
    pub(super) summary: &'a mut Summary,
    pub(super) out: &'a mut Vec<u8>,
}

impl Extent {
    /// The extent of the same length directly after this extent, such as a bitmap's second copy.
    pub(super) fn next(self) -> Self {
        Self { offset: self.offset + u64::from(self.len), ..self }
    }
}

impl Appender<'_> {
    /// Appends a batch, which must not be empty, and returns its entry for the footer's list.
    pub(super) fn batch(&mut self, batch: &Batch, compress: bool) -> Entry {
        self.batch_of(&batch.records, &batch.bodies, compress)
    }

    /// Like [`batch`](Self::batch), for the two parts of a batch.
    pub(super) fn batch_of(&mut self, records: &Records, bodies: &[u8], compress: bool) -> Entry {
        let extent = self.frame(Kind::Records, &records.encode(), compress);
        let bodies_len = self.frame(Kind::Bodies, bodies, compress).len;
        self.count_batch(records, extent, bodies_len)
    }

    /// Appends a batch up to its bodies, which the caller must write next, as they are. The file
    /// must not be encrypted.
    pub(super) fn batch_head(&mut self, records: &Records, bodies: &[u8]) -> Entry {
        let extent = self.frame(Kind::Records, &records.encode(), false);
        let file = file_id(self.partition, self.summary.file);
        let place = Place { file, offset: self.summary.len };
        let sealer = self.sealer.for_file(self.summary.fingerprint);
        let header = sealer.header_for([bodies], bodies.len(), Kind::Bodies as u8, place);
        self.out.extend_from_slice(&header);
        self.summary.len += header.len() as u64;
        self.count_batch(records, extent, to_u32(header.len() + bodies.len()))
    }

    /// Counts a batch whose frame of records is at `extent`, and returns its entry.
    fn count_batch(&mut self, records: &Records, extent: Extent, bodies_len: u32) -> Entry {
        let all = records.all();
        let first = all[0];
        let last = all[all.len() - 1];
        let entry = Entry {
            first: first.seq,
            last: last.seq,
            last_time: last.time,
            offset: extent.offset,
            records_len: extent.len,
            bodies_len,
        };
        self.summary.stored_weight += (records.len() + records.bodies_len()) as u64;
        self.summary.stored_bytes += entry.len(true);
        entry
    }

    pub(super) fn footer(&mut self, directory: &[Entry]) -> Extent {
        self.frame(Kind::Footer, &encode_directory(directory), false)
    }

    /// Writes two copies of the bitmap, because a lost bitmap cannot be rebuilt from the other
    /// frames. Returns the extent of the first copy.
    pub(super) fn bitmap(&mut self, bitmap: &RoaringTreemap) -> Extent {
        let bytes = encode_bitmap(bitmap);
        let first = self.frame(Kind::Bitmap, &bytes, false);
        self.frame(Kind::Bitmap, &bytes, false);
        first
    }

    fn frame(&mut self, kind: Kind, payload: &[u8], compress: bool) -> Extent {
        let file = file_id(self.partition, self.summary.file);
        if self.summary.len == 0 {
            let header = FileKind::Segment.header(file);
            self.out.extend_from_slice(&header);
            self.summary.len = header.len() as u64;
        }
        let (kind, payload) = if compress && let Some(compressed) = compressed(payload) {
            (kind as u8 | COMPRESSED, Cow::Owned(compressed))
        } else {
            (kind as u8, Cow::Borrowed(payload))
        };
        let start = self.out.len();
        let offset = self.summary.len;
        let sealer = self.sealer.for_file(self.summary.fingerprint);
        sealer.append(self.out, kind, Place { file, offset }, &payload);
        let len = to_u32(self.out.len() - start);
        self.summary.len += u64::from(len);
        Extent { offset, len }
    }
}

/// The id of a segment file. Each frame's checksum covers this id, so a frame that belongs to
/// another file does not pass as valid.
pub(super) const fn file_id(partition: PartitionId, file: u64) -> u64 {
    partition.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ file
}

fn compressed(payload: &[u8]) -> Option<Vec<u8>> {
    let compressed = snap::raw::Encoder::new().compress_vec(payload).ok()?;
    (compressed.len() < payload.len()).then_some(compressed)
}
