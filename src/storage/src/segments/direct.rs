//! Direct writes: a log entry refers to batches in segment files, instead of holding their
//! messages. Large amounts of data are then written to disk once, and not also to the WAL.
//!
//! A `Reference` is a list of byte ranges in the partition's segment files. The batches there are
//! synced before the entry is logged, so a crash never leaves a reference to a torn write. If
//! recovery cannot read a referenced batch, durable data has been corrupted, and the messages are
//! reported as lost.

use serde::{Deserialize, Serialize};

use super::batch::{Batch, encode};
use super::directory::position;
use super::files::to_usize;
use super::reader::{Loaded, Reader};
use super::salvage::find_batch;
use super::state::SegmentList;
use super::writer::SyncMark;
use crate::error::{Error, Result};

/// The location of consecutive batches. A reference needs no checksum of the data: the checksums of
/// a batch cover its file and offset, and no offset is written twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reference(Vec<Span>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Span {
    file: u64,
    offset: u64,
    len: u64,
}

/// The intact batches of a [`Reference`].
#[derive(Debug, Default)]
pub(crate) struct Referenced {
    batches: Vec<Loaded>,
    /// The first corruption in each file.
    pub(crate) errors: Vec<Error>,
}

impl SegmentList {
    /// Starts to sync the messages from sequence `first` on. Returns their location, and a mark
    /// that tells when they are durable. Returns `None` if the log entry must hold the messages
    /// itself, for example because a segment with some of them has been dropped or rewritten.
    pub(super) fn reference(&mut self, first: u64) -> Option<(Reference, SyncMark)> {
        // `retired_seq` is the highest sequence in any segment that was dropped or rewritten.
        if first <= self.retired_seq {
            return None;
        }
        // The newest messages are still in memory, in the open batch. Write that batch to its file.
        self.close_batch(Batch::default());
        let start = self.position(first);
        let mut spans = Vec::new();
        for index in start..self.segments.len() {
            let directory = self.directory(index).ok()?;
            let entries = &directory[position(&directory, first)..];
            let offset = entries.first()?.offset;
            let end = entries.last()?.end();
            spans.push(Span { file: self.segments[index].summary.file, offset, len: end - offset });
        }
        let reference = Some(Reference(spans)).filter(Reference::is_bounded)?;
        // Recovery may now need these files. If one of the segments is dropped, its file must stay
        // until a later checkpoint has made the log entry unnecessary.
        self.segments.range_mut(start..).for_each(|segment| segment.is_referenced = true);
        // These bytes bypass the WAL, but bring the next checkpoint forward as if they were in it.
        self.add_debt(reference.0.iter().map(|span| span.len).sum());
        let mark = self.writer.sync_direct(reference.0.iter().map(|span| span.file));
        Some((reference, mark))
    }

    pub(super) fn read_reference(&mut self, reference: &Reference) -> Result<Referenced> {
        self.io.count_blocking_read();
        let fingerprint = self.shared.files.codec.fingerprint();
        reference.read(|file| self.writer.file_reader(file, fingerprint))
    }
}

impl Reference {
    pub(crate) fn encode(&self) -> Vec<u8> {
        encode(self, Vec::new())
    }

    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok().filter(Self::is_bounded)
    }

    /// Reads the referenced batches. After a corrupt batch, it searches byte by byte for the next
    /// intact batch. `reader_of` gives the reader for a file number.
    pub(super) fn read(&self, mut reader_of: impl FnMut(u64) -> Reader) -> Result<Referenced> {
        let mut referenced = Referenced::default();
        for span in &self.0 {
            let reader = reader_of(span.file);
            let mut error = None;
            let mut bytes = reader.read(span.offset, span.len)?;
            let mut at = 0;
            while at < bytes.len() {
                let offset = span.offset + at as u64;
                if let Some((entry, batch)) = find_batch(&reader, offset, &mut bytes[at..])? {
                    referenced.batches.push(batch);
                    at += to_usize(entry.len(true));
                } else {
                    error.get_or_insert_with(|| reader.malformed(offset));
                    at += 1;
                }
            }
            referenced.errors.extend(error);
        }
        Ok(referenced)
    }

    /// Each file that has referenced batches, with the offset behind them.
    pub(super) fn ends(self) -> impl Iterator<Item = (u64, u64)> {
        self.0.into_iter().map(|span| (span.file, span.offset + span.len))
    }

    fn is_bounded(&self) -> bool {
        self.0.iter().map(|span| span.len).fold(0, u64::saturating_add) <= BYTES_MAX
            && self.0.iter().all(|span| span.offset <= u64::from(u32::MAX))
    }
}

impl Referenced {
    /// The messages in ascending order. The first batch may start with messages of earlier log
    /// entries.
    pub(crate) fn messages(&self) -> impl Iterator<Item = crate::Message<'_>> {
        self.batches.iter().flat_map(Loaded::messages)
    }
}

/// The most bytes that one log entry may refer to.
const BYTES_MAX: u64 = 256 << 20;
