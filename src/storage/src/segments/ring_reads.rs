//! Loads of single small batches, as operations of the ring.
//!
//! The ring completes a read from the page cache without another thread, and passes the others to
//! the disk together. The shard verifies and parses the batch, so large ones are left to jobs.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ringmesh_ring::{FileOp, FileOutcome};

use super::directory::Entry;
use super::files::to_usize;
use super::reader::{Loaded, Reader};
use super::state::SegmentList;
use crate::error::Error;
use crate::io::{Pages, Task};

/// The most reads in flight per shard. It bounds the work of the turn in which they complete.
const DEPTH_MAX: usize = 64;

/// The reads of a shard.
#[derive(Default)]
pub(super) struct RingReads {
    in_flight: Cell<usize>,
    /// Buffers of completed reads, which need no zeroing.
    spare: RefCell<Vec<Pages>>,
    /// The disk is slow. The kernel starts a read on the submitting thread, where it can sleep
    /// while the disk's queue is full.
    pub(super) is_suspended: Cell<bool>,
}

impl SegmentList {
    /// Starts to read a batch of the segment at `index`, unless that needs a job. The task's result
    /// is what `finish` makes of the batch.
    pub(super) fn read_on_ring<T: 'static>(
        &self,
        index: usize,
        entry: Entry,
        with_bodies: bool,
        finish: fn(Loaded) -> T,
    ) -> Option<Task<T>> {
        let reads = &self.shared.ring_reads;
        let summary = &self.segments[index].summary;
        let len = to_usize(entry.len(with_bodies));
        // A full batch exceeds the nominal size by the headers of its frames and records.
        let is_small = len <= self.shared.options.batch_bytes * 3 / 2 && !self.settings.compress;
        if !is_small
            || reads.in_flight.get() >= DEPTH_MAX
            || reads.is_suspended.get()
            || !self.writer.has_written(summary.file, entry.end())
        {
            return None;
        }
        let file = self.shared.files.cached(self.id, summary.file)?;
        let reader = Reader {
            files: self.shared.files.clone(),
            partition: self.id,
            file: summary.file,
            fingerprint: summary.fingerprint,
            queued: Vec::new(),
            is_sequential: false,
        };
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
}
