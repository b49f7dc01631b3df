//! Reads a single small batch of messages without the help of a worker thread.
//!
//! Handing a small read to another thread can cost more than the read itself. The shard has two
//! cheaper ways, and tries them in order:
//!
//! 1. An *immediate read* takes the batch from the page cache at once, so the caller does not have to
//!    wait and start over.
//! 2. If the page cache does not have the batch, the shard submits a read to the ring. The ring
//!    passes all reads of one turn to the disk together.
//!
//! Either way, the shard itself verifies and parses the batch. Large batches would make its turn
//! too long, and are left to worker threads.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ringmesh_ring::{FileOp, FileOutcome};

use super::directory::Entry;
use super::files::to_usize;
use super::reader::{Loaded, Pace, Reader};
use super::segment::Summary;
use super::state::SegmentList;
use crate::error::Error;
use crate::io::{File, Pages, Task};

/// The most reads in flight per shard. It bounds the work of the turn in which they complete.
const DEPTH_MAX: usize = 64;

/// The reads of a shard.
#[derive(Default)]
pub(super) struct SmallReads {
    in_flight: Cell<usize>,
    /// Buffers of completed reads on the ring. Unlike a new buffer, a reused buffer need not be
    /// zeroed.
    spare: RefCell<Vec<Pages>>,
    /// The buffer of all immediate reads, which thus stays in the CPU's cache.
    immediate: RefCell<Vec<u8>>,
    /// Set while the disk is slow, so that worker threads do all reads of files. The kernel starts
    /// a read on the thread that submits it, and would put the shard to sleep while the disk's
    /// queue is full. An immediate read that misses the page cache has the same problem.
    pub(super) is_suspended: Cell<bool>,
}

impl SegmentList {
    /// Reads a batch of the segment at `index` from the queued writes or the page cache.
    ///
    /// Returns `None` after any kind of failure, a bad checksum included. The caller then starts a
    /// regular load, which tells corruption from a page that was not cached.
    pub(super) fn read_immediately(
        &self,
        index: usize,
        entry: Entry,
        with_bodies: bool,
    ) -> Option<Loaded> {
        let summary = &self.segments[index].summary;
        let len = self.small_len(entry, with_bodies)?;
        let mut buffer = self.shared.small_reads.immediate.borrow_mut();
        if buffer.len() < len {
            buffer.resize(len, 0);
        }
        let bytes = &mut buffer[..len];
        if let Some(queued) = self.writer.queued(summary.file, entry.offset, len) {
            bytes.copy_from_slice(queued);
        } else if !self.io.may_read_files()
            || !self.readable_file(summary, entry)?.read_cached(entry.offset, bytes)
        {
            return None;
        }
        self.decoder(summary).batch(&entry, with_bodies, bytes).ok()
    }

    /// Starts to read a batch of the segment at `index`. The task's result is what `finish` makes
    /// of the batch. Returns `None` if a worker thread must do the read instead.
    pub(super) fn read_on_ring<T: 'static>(
        &self,
        index: usize,
        entry: Entry,
        with_bodies: bool,
        finish: fn(Loaded) -> T,
    ) -> Option<Task<T>> {
        let reads = &self.shared.small_reads;
        let summary = &self.segments[index].summary;
        let len = self.small_len(entry, with_bodies)?;
        if reads.in_flight.get() >= DEPTH_MAX {
            return None;
        }
        let file = self.readable_file(summary, entry)?;
        let reader = self.decoder(summary);
        let mut bytes = reads.spare.borrow_mut().pop().unwrap_or_default();
        bytes.grow(len);
        reads.in_flight.update(|count| count + 1);
        let reads = Rc::clone(reads);
        let op = FileOp::Read { file: file.id(), at: entry.offset, bytes };
        Some(self.io.submit(op, move |outcome| {
            let FileOutcome::Read { mut bytes, result } = outcome else {
                unreachable!("the outcome of a read")
            };
            let loaded = match result {
                Err(errno) => Err(Error::io(file.path(), "read", errno)),
                Ok(()) if bytes.len() < len => Err(reader.malformed(entry.offset)),
                Ok(()) => reader.batch(&entry, with_bodies, &mut bytes),
            };
            reads.in_flight.update(|count| count - 1);
            reads.spare.borrow_mut().push(bytes);
            loaded.map(finish)
        }))
    }

    /// The bytes to read, if the batch is small enough for the shard to decode.
    fn small_len(&self, entry: Entry, with_bodies: bool) -> Option<usize> {
        let batch_bytes = self.shared.options.batch_bytes;
        let len = to_usize(entry.len(with_bodies));
        // A full batch exceeds the nominal size by the headers of its frames and records. A
        // compressed batch can be short on disk and still be much work to decode, so we also check
        // the size at which this partition closes its batches.
        (len <= batch_bytes * 3 / 2 && self.batch_limit() <= batch_bytes).then_some(len)
    }

    /// The segment's file, if it is open, has the batch, and may be read on the shard.
    fn readable_file(&self, summary: &Summary, entry: Entry) -> Option<File> {
        if self.shared.small_reads.is_suspended.get()
            || !self.writer.has_written(summary.file, entry.end())
        {
            return None;
        }
        self.shared.files.cached(self.id, summary.file)
    }

    /// A reader that only verifies and parses what has been read.
    fn decoder(&self, summary: &Summary) -> Reader {
        Reader {
            files: self.shared.files.clone(),
            partition: self.id,
            file: summary.file,
            fingerprint: summary.fingerprint,
            queued: Vec::new(),
            pace: Pace::Immediate,
        }
    }
}
