//! Writes the write-ahead log (WAL), with group commit.
//!
//! The streams of a shard share one WAL, so that they can share fsyncs. Records are queued during a
//! turn. At the end of the turn they are packed into checksummed blocks, one per write. A large
//! record can span several blocks.
//!
//! At most two blocks are in flight. With a lone publisher there is always room, so its record is
//! written at once. Under load, both writes are still in flight when a turn ends, and the records
//! of several turns collect in the queue. They then leave as one block, and share its fsync.
//!
//! After a crash, recovery may find a block with a bad checksum. If that block was never durable,
//! it is a torn write and can be dropped. If it was durable, acknowledged records are lost. Each
//! block's header therefore names the last block that was durable when the header was written. The
//! newest block has no successor to name it, so when the store goes idle, it *confirms* that block
//! by writing an empty block behind it.
//!
//! With a sync interval, small blocks share a page. Otherwise a publish of 128 bytes would cost the
//! disk 4,096 bytes. The last page is then *open*: each further block writes that page again, with
//! the earlier blocks unchanged, and the page cache passes it to the disk once. Two such writes are
//! never in flight together, since the older one could arrive last. A sync *closes* the page, and
//! the next block starts a new one. A power failure during a write therefore cannot harm a durable
//! block, even on a disk that garbles the whole page.
//!
//! Invariants: records are written in order and become durable in order. A store with a sync
//! interval has a [`Syncer`], which runs the fsyncs separately. Without it, every write includes an
//! fsync, so a record that is written is durable.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use ringmesh_ring::file::{Durable, PAGE};
use ringmesh_ring::{Errno, FileOp, FileOutcome, RegisteredPool, Time};
use serde::{Deserialize, Serialize};

use super::block::{
    BLOCK, BLOCK_BYTES_MAX, BLOCK_HEADER_MAX, BlockHeader, COPY_OFFSET, Kind, OPEN_BLOCK,
    PART_HEADER_MAX, PartHeader, Preceding, Record, RecordHeader,
};
use super::files::{FIRST_BLOCK, Files, RETRY_INTERVAL};
use super::rewrite::Rewrite;
use super::sectors;
use super::syncer::{Syncer, Written};
use crate::error::Error;
use crate::frame::Sealer;
use crate::io::{File, Io, Pages, Task};
use crate::{Gather, Options, PartitionId};

const WRITES_MAX: usize = 2;
/// The most write latencies that are kept until the store's caller collects them.
const LATENCIES_MAX: usize = 16;
/// The smallest block that is written from memory that is registered with io_uring.
const REGISTERED_BYTES_MIN: usize = 64 << 10;
/// How long records of [`Urgency::Delay`] stay in the queue, unless they fill a quarter of a block
/// first.
const WRITE_DELAY: Duration = Duration::from_millis(10);
const DELAYED_BLOCK_FRACTION: usize = 4;
/// A page with less room is closed. The headers of an encrypted block can take about 180 bytes.
const OPEN_BYTES_MIN: usize = 256;

/// How soon a record must reach the disk. Records are written in order, so an urgent record also
/// hurries all records before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// The record is written and synced at once.
    Sync,
    /// The record is written at once, and synced within the sync interval if there is one.
    Write,
    /// Like `Write`, after a short delay in which later records can join the same block.
    Delay,
}

/// A position between blocks, with all that a replay needs to start there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    pub(crate) file: u64,
    pub(crate) offset: u64,
    /// The number of the next block, and the checksum of the previous one.
    pub(crate) block: u64,
    pub(crate) checksum: u32,
    /// The next record to begin.
    pub(crate) record: u64,
}

/// A block that was written or replayed.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockLocation {
    pub(super) at: Cursor,
    /// The length of the pages that hold the block.
    pub(super) len: usize,
    /// The bytes of all earlier blocks since the WAL was opened.
    pub(super) bytes_before: u64,
    /// The last record that began in this block or an earlier one.
    pub(super) last_record: u64,
    /// Whether that record ends in this block.
    pub(super) is_complete: bool,
}

/// Counters of WAL writes. Without a sync interval, each write includes an fsync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteStats {
    /// Completed writes.
    pub count: u64,
    /// The bytes of those writes, with padding.
    pub bytes: u64,
    /// When the oldest write or fsync in flight was submitted. It shows a stalled disk.
    pub pending_since: Option<Time>,
}

pub(super) struct Writer {
    io: Io,
    pub(super) files: Files,
    /// Adds the checksum to each block, and encrypts it if there is a key.
    sealer: Sealer,
    /// Random for each start, and part of each block's header. A block that overwrites a torn block
    /// then has a different checksum. Blocks are chained by checksum, so a stale successor of the
    /// torn block cannot pass for the successor of the new block.
    session: u32,
    block_bytes: usize,
    /// See [`Options::wal_backlog_bytes`].
    backlog_bytes: u64,
    queue: VecDeque<Record>,
    /// How many bytes of the first queued record have already been put into blocks. It is above 0
    /// only while a record is split between blocks.
    sent: usize,
    pub(super) queued_bytes: u64,
    pub(super) next_record: u64,
    /// The last record that must be written at once.
    urgent_record: u64,
    /// The last record that must be synced at once.
    awaited_record: u64,
    /// When the delay of the queued records ends.
    delayed_until: Option<Time>,
    /// The last record that has reached the kernel.
    pub(super) written_record: u64,
    pub(super) durable_record: u64,
    /// Runs the fsyncs separately from the writes, if the store has a sync interval.
    syncer: Option<Syncer>,
    /// Counts the completions that show a working disk.
    pub(super) progress: u64,
    durable_block: u64,
    /// Where the next block goes.
    pub(super) cursor: Cursor,
    /// The blocks that can be read back. Their numbers are consecutive.
    pub(super) blocks: VecDeque<BlockLocation>,
    /// The total size of all blocks that were replayed or written since the WAL was opened.
    pub(super) sealed_bytes: u64,
    /// The open page, as it was last written. Empty if no page is open.
    open_page: Vec<u8>,
    syncs_in_file: u64,
    /// For the header of the next block that starts a page.
    preceding: Preceding,
    in_flight: VecDeque<Write>,
    /// Set while recovered blocks wait to be written again. No new block may precede that.
    pub(super) rewrite: Option<Rewrite>,
    /// The last block has records, and no later block says yet that it is durable.
    pub(super) is_unconfirmed: bool,
    /// Whether anything was appended, so that a store that is only read prepares no files.
    is_in_use: bool,
    pub(super) has_failed: bool,
    pub(super) registered: RegisteredPool,
    /// Heap buffers of completed writes, for reuse.
    spare: Vec<Pages>,
    stats: WriteStats,
    /// The submission times of writes that completed since the clock was last read.
    completed: Vec<Time>,
    /// The latencies of completed writes, until the store's caller takes them.
    pub(super) latencies: Vec<Duration>,
}

struct Write {
    block: u64,
    /// The last record that is complete with this block.
    record: u64,
    partitions: Vec<PartitionId>,
    file: File,
    /// The file's other descriptor.
    twin: File,
    offset: u64,
    len: u64,
    /// The block shares its page with earlier blocks.
    is_shared: bool,
    durable: Durable,
    submitted_at: Time,
    state: WriteState,
}

enum WriteState {
    Submitted(Task<(Pages, Result<(), Errno>)>),
    /// The write has failed, and is to be repeated with these pages at this time.
    ///
    /// A copy-on-write file system had no space, or the kernel had no memory. Repeating only a
    /// failed fsync would be unsafe, but writing the block again dirties all its pages.
    Refused(Pages, Time),
    Done,
}

impl Writer {
    /// Continues a WAL at `cursor`. Everything before the cursor must be durable.
    pub(super) fn new(
        io: Io,
        options: &Options,
        files: Files,
        sealer: Sealer,
        cursor: Cursor,
        blocks: VecDeque<BlockLocation>,
    ) -> Self {
        Self {
            session: fastrand::Rng::with_seed(options.seed ^ io.now().nanos()).u32(..),
            io,
            files,
            sealer,
            block_bytes: options.wal_block_bytes.min(BLOCK_BYTES_MAX),
            backlog_bytes: options.wal_backlog_bytes,
            queue: VecDeque::new(),
            sent: 0,
            queued_bytes: 0,
            next_record: cursor.record,
            urgent_record: 0,
            awaited_record: 0,
            delayed_until: None,
            written_record: cursor.record - 1,
            durable_record: cursor.record - 1,
            syncer: Syncer::new(options),
            progress: 0,
            durable_block: cursor.block - 1,
            // The page in which the WAL ends is durable, and so stays closed.
            cursor: Cursor { offset: cursor.offset.next_multiple_of(PAGE as u64), ..cursor },
            sealed_bytes: blocks.back().map_or(0, |last| last.bytes_before + last.len as u64),
            blocks,
            open_page: Vec::new(),
            syncs_in_file: 0,
            preceding: Preceding::Unknown,
            in_flight: VecDeque::new(),
            rewrite: None,
            is_unconfirmed: false,
            is_in_use: false,
            has_failed: false,
            registered: RegisteredPool::default(),
            spare: Vec::new(),
            stats: WriteStats::default(),
            completed: Vec::new(),
            latencies: Vec::new(),
        }
    }

    /// Queues a record and returns its number. `previous` is the number of the same partition's
    /// previous record, by which recovery can tell whether the partition has lost a record.
    pub(super) fn append(
        &mut self,
        partition: PartitionId,
        previous: u64,
        kind: Kind,
        data: Bytes,
        urgency: Urgency,
    ) -> u64 {
        let number = self.next_record;
        self.next_record += 1;
        match urgency {
            Urgency::Sync => self.request_sync(),
            Urgency::Write => self.urgent_record = number,
            Urgency::Delay => {}
        }
        self.is_in_use = true;
        if !self.has_failed {
            self.queued_bytes += (data.len() + PART_HEADER_MAX) as u64;
            self.queue.push_back(Record {
                header: RecordHeader { number, previous, partition, kind },
                data,
            });
        }
        number
    }

    pub(super) const fn has_sync_interval(&self) -> bool {
        self.syncer.is_some()
    }

    /// Writes the records up to `record` as soon as possible.
    pub(super) fn request_write(&mut self, record: u64) {
        self.urgent_record = self.urgent_record.max(record);
    }

    /// Makes all records so far durable as soon as possible.
    pub(super) const fn request_sync(&mut self) {
        self.urgent_record = self.next_record - 1;
        self.awaited_record = self.next_record - 1;
    }

    /// Submits as many blocks as may be in flight.
    pub(super) fn flush(&mut self) {
        self.record_latencies();
        if self.has_failed {
            return;
        }
        if self.pending_bytes() > self.backlog_bytes {
            self.files.on_backlog();
        }
        self.poll_files();
        self.retry_refused();
        self.rewrite.take_if(|rewrite| rewrite.poll(&self.io));
        let now = self.io.now();
        // Start the delay of the queued records. Once it has passed, they all become urgent.
        if self.is_delaying() && *self.delayed_until.get_or_insert(now + WRITE_DELAY) <= now {
            self.urgent_record = self.next_record - 1;
        }
        while self.has_block_due() && self.write_block() {}
        if !self.is_delaying() {
            self.delayed_until = None;
        }
        self.sync_if_due();
        self.files.poll(self.is_in_use);
    }

    pub(super) fn poll_files(&mut self) {
        self.files.poll(self.is_in_use);
        // The store wants to delete the current files, to destroy erased messages or to free disk
        // space. Switch as soon as a new file is ready, even though the active file is not full.
        if self.files.is_renewing() {
            self.rotate(0);
        }
    }

    /// Once the last records are durable, writes an empty block whose header says so and lists
    /// their partitions. Call it repeatedly until the WAL is flushed.
    pub(super) fn confirm(&mut self) {
        if self.is_unconfirmed && self.is_flushed() && !self.has_failed && self.rewrite.is_none() {
            self.write_block();
        }
        // If the WAL is still flushed, the empty block was either not needed or could not be
        // written, because the WAL has failed or no file has space. Do not try it again.
        self.is_unconfirmed &= !self.is_flushed();
    }

    /// Handles completions, and passes the partitions with newly written or durable records to
    /// `wake`.
    pub(super) fn poll(&mut self, mut wake: impl FnMut(PartitionId)) {
        for index in 0..self.in_flight.len() {
            if let WriteState::Submitted(task) = &self.in_flight[index].state
                && let Some(Ok((pages, result))) = task.take()
            {
                self.on_written(index, pages, result);
            }
        }
        // The second write can complete before the first. It then waits here, so that records are
        // reported in order.
        while self.in_flight.front().is_some_and(|write| matches!(write.state, WriteState::Done)) {
            let Some(write) = self.in_flight.pop_front() else { break };
            let Write { block, record, submitted_at, .. } = write;
            debug_assert!(record >= self.written_record, "records are written in order");
            match &mut self.syncer {
                None => {
                    debug_assert_eq!(
                        block,
                        self.durable_block + 1,
                        "blocks become durable in order"
                    );
                    self.durable_block = block;
                    self.durable_record = record;
                }
                // A failed WAL never syncs again, so this block must not be acknowledged.
                Some(_) if self.has_failed => continue,
                Some(syncer) => syncer.add(&Written {
                    block,
                    record,
                    partitions: &write.partitions,
                    file: &write.file,
                    twin: &write.twin,
                    pages: write.offset + if write.is_shared { write.len } else { 0 }
                        ..write.offset + write.len,
                    submitted_at,
                }),
            }
            self.written_record = record;
            write.partitions.into_iter().for_each(&mut wake);
        }
        match self.syncer.as_mut().and_then(Syncer::take_synced) {
            None => {}
            Some(Ok((blocks, started_at))) => {
                debug_assert!(
                    (self.durable_record..=self.written_record).contains(&blocks.last_record),
                    "records become durable in order, and only once they are written"
                );
                self.durable_block = blocks.last_block;
                self.durable_record = blocks.last_record;
                self.progress += 1;
                self.completed.push(started_at);
                blocks.partitions.into_iter().for_each(wake);
            }
            Some(Err(error)) => {
                self.fail();
                self.io.report(error);
            }
        }
    }

    /// Stops writing for good.
    pub(super) fn fail(&mut self) {
        self.has_failed = true;
        self.queued_bytes = 0;
        self.queue.clear();
    }

    /// The bytes that are queued or being written.
    pub(super) fn pending_bytes(&self) -> u64 {
        self.queued_bytes + self.in_flight.iter().map(|write| write.len).sum::<u64>()
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.queue.is_empty() && self.durable_block + 1 == self.cursor.block
    }

    /// When [`flush`](Self::flush) has a delayed write or a sync to start.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        if self.has_failed {
            return None;
        }
        let write = self.is_delaying().then(|| self.delayed_until.unwrap_or(Time::ZERO));
        let sync = self.sync_due_at().filter(|_| !self.is_rewriting());
        write.into_iter().chain(sync).min()
    }

    /// When to try again, if the disk is full.
    pub(super) fn retry_at(&self) -> Option<Time> {
        let rewrite = self.rewrite.as_ref().map(|rewrite| rewrite.retry_at);
        let mut earliest = self.files.retry_at.into_iter().chain(rewrite).min();
        for write in &self.in_flight {
            if let WriteState::Refused(_, at) = write.state {
                earliest = Some(earliest.map_or(at, |earliest| earliest.min(at)));
            }
        }
        earliest
    }

    pub(super) fn is_out_of_space(&self) -> bool {
        let is_at_end = self.cursor.offset >= self.files.active().size;
        let is_refused = match self.in_flight.front() {
            Some(write) => matches!(write.state, WriteState::Refused(..)),
            None => self.rewrite.is_some() || (is_at_end && self.files.retry_at.is_some()),
        };
        is_refused && self.written_record + 1 < self.next_record
    }

    /// Whether [`flush`](Self::flush) would submit a block.
    pub(super) fn can_write(&self) -> bool {
        self.has_block_due() && self.cursor.offset < self.files.active().size
    }

    /// Where a replay must start to see the records from `record` on.
    pub(super) fn cursor_of(&self, record: u64) -> Cursor {
        let index = self.blocks.partition_point(|block| block.last_record < record);
        self.blocks.get(index).map_or(self.cursor, |block| block.at)
    }

    /// The bytes of the blocks from `cursor` on.
    pub(super) fn bytes_since(&self, cursor: Cursor) -> u64 {
        let first = self.blocks.front().map_or(0, |block| block.at.block);
        let index = usize::try_from(cursor.block.saturating_sub(first)).unwrap_or(usize::MAX);
        let Some(block) = self.blocks.get(index) else { return 0 };
        debug_assert_eq!(block.at.block, cursor.block.max(first), "blocks are consecutive");
        self.sealed_bytes - block.bytes_before
    }

    pub(super) fn stats(&self) -> WriteStats {
        let write = self.in_flight.front().map(|write| write.submitted_at);
        WriteStats {
            pending_since: write.into_iter().chain(self.syncing_since()).min(),
            ..self.stats
        }
    }

    pub(super) fn free_buffers(&mut self) {
        self.spare = Vec::new();
        self.queue.shrink_to_fit();
        self.blocks.shrink_to_fit();
    }

    fn sync_due_at(&self) -> Option<Time> {
        self.syncer.as_ref()?.due_at(self.awaited_record > self.durable_record)
    }

    fn sync_if_due(&mut self) {
        let is_due = self.sync_due_at().is_some_and(|at| at <= self.io.now());
        if is_due {
            self.close_page();
        }
        // If the sync overtook a write to a shared page, that write would change a durable page.
        // The page is closed now, so the sync waits for one write at most.
        let can_start = is_due && !self.is_rewriting();
        let Some(syncer) = &mut self.syncer else { return };
        if can_start {
            syncer.start(&self.io);
            self.syncs_in_file += 1;
        } else if !is_due {
            syncer.write_back_if_due(&self.io);
        }
    }

    /// Whether a write to a page with earlier blocks is in flight.
    fn is_rewriting(&self) -> bool {
        self.in_flight.iter().any(|write| write.is_shared)
    }

    /// Whether the next block goes into the open page. More than a page of records would gain
    /// little from that, and would take one more write.
    const fn shares_page(&self) -> bool {
        !self.open_page.is_empty() && self.queued_bytes < PAGE as u64
    }

    fn close_page(&mut self) {
        self.open_page.clear();
        self.cursor.offset = self.cursor.offset.next_multiple_of(PAGE as u64);
    }

    fn syncing_since(&self) -> Option<Time> {
        self.syncer.as_ref()?.running_since()
    }

    /// Whether the queue has records, and all of them may wait for more records to join their
    /// block.
    fn is_delaying(&self) -> bool {
        self.queue.front().is_some_and(|first| first.header.number > self.urgent_record)
            && self.queued_bytes < (self.block_bytes / DELAYED_BLOCK_FRACTION) as u64
    }

    fn has_block_due(&self) -> bool {
        !self.queue.is_empty()
            && self.in_flight.len() < WRITES_MAX
            && self.rewrite.is_none()
            && !self.is_delaying()
            && (self.in_flight.is_empty() || !self.shares_page())
            && !self.syncer.as_ref().is_some_and(Syncer::is_full)
    }

    /// Continues in the next file, if one is ready. See [`Files::rotate`] for `syncs`.
    fn rotate(&mut self, syncs: u64) -> bool {
        let has_rotated = self.files.rotate(syncs);
        if has_rotated {
            self.close_page();
            self.cursor.file = self.files.active().number;
            self.cursor.offset = FIRST_BLOCK;
            self.syncs_in_file = 0;
        }
        has_rotated
    }

    /// Packs queued records into a block, adds its checksum and submits it. Returns false if no
    /// file has space.
    fn write_block(&mut self) -> bool {
        let is_shared = self.shares_page();
        if !is_shared {
            self.close_page();
        }
        if self.cursor.offset >= self.files.active().size && !self.rotate(self.syncs_in_file.max(1))
        {
            return false;
        }
        let at = self.cursor;
        let (offset, _) = sectors::split_offset(at.offset);
        let (pages, partitions) = self.seal_block(is_shared);
        let len = pages.len();
        let last_record = self.cursor.record - 1;
        self.blocks.push_back(BlockLocation {
            at,
            len,
            bytes_before: self.sealed_bytes,
            last_record,
            is_complete: self.sent == 0,
        });
        self.sealed_bytes += len as u64;
        self.syncs_in_file += u64::from(self.syncer.is_none());
        self.is_unconfirmed = !partitions.is_empty();
        let active = self.files.active();
        // Consecutive blocks alternate between two descriptors of the file. The kernel reports a
        // writeback error once per descriptor, so on a shared descriptor the wrong fsync could
        // fail. A `Syncer` runs one fsync at a time, and needs the twin for its write-backs.
        let (file, twin) = if at.block.is_multiple_of(2) || self.syncer.is_some() {
            (active.file.clone(), active.twin.clone())
        } else {
            (active.twin.clone(), active.file.clone())
        };
        // `Durable::Synced` would take less CPU time than `Durable::Flushed`, but a direct write
        // then completes on a kernel thread that is bound to one CPU, and waits for milliseconds if
        // that CPU is busy.
        let durable = if self.syncer.is_some() { Durable::No } else { Durable::Flushed };
        debug_assert!(self.in_flight.len() < WRITES_MAX, "at most two blocks are in flight");
        self.in_flight.push_back(Write {
            block: at.block,
            // If the last record continues in the next block, this block completes only the records
            // before it.
            record: last_record - u64::from(self.sent > 0),
            partitions,
            state: submit(&self.io, &file, offset, pages, durable),
            file,
            twin,
            offset,
            len: len as u64,
            is_shared,
            durable,
            submitted_at: self.io.now(),
        });
        true
    }

    /// Makes a block of queued records, and moves the cursor behind it. Returns the whole pages
    /// that hold the block, since the kernel would have to read a page that is written only in
    /// part, and the block's partitions.
    fn seal_block(&mut self, is_shared: bool) -> (Pages, Vec<PartitionId>) {
        let Cursor { file, offset, .. } = self.cursor;
        let space = usize::try_from(self.files.active().size - offset).unwrap_or(usize::MAX);
        let (capacity, preceding) = if is_shared {
            (sectors::room_in_page(offset), Preceding::Unknown)
        } else {
            (sectors::capacity(space.min(self.block_bytes)), std::mem::take(&mut self.preceding))
        };
        let mut frames = self.begin_block(preceding);
        let partitions = self.fill(&mut frames, capacity - self.sealer.overhead());
        self.preceding = if is_shared {
            std::mem::take(&mut self.preceding).and(&partitions)
        } else {
            Preceding::new(&partitions)
        };
        let kind = if self.syncer.is_some() && !partitions.is_empty() { OPEN_BLOCK } else { BLOCK };
        let place = self.files.location.place(file, offset);
        self.cursor.checksum = self.sealer.seal_gathered(&mut frames, kind, place);
        self.cursor.offset = sectors::frame_end(offset, frames.len());
        self.cursor.block += 1;
        let mut pages = self.buffer(sectors::block_len(frames.len()));
        if is_shared {
            pages.clear();
            pages.extend_from_slice(&self.open_page);
            sectors::append(&frames, &mut pages, place);
        } else {
            sectors::encode(&frames, &mut pages, place);
        }
        // No later block says that an empty block had no records, so its corruption would count as
        // a loss for every partition. It therefore holds a second copy of its content.
        if partitions.is_empty() {
            assert!(!is_shared, "an empty block follows a sync, which has closed the page");
            pages.copy_within(..COPY_OFFSET, COPY_OFFSET);
        }
        if kind == OPEN_BLOCK && sectors::room_in_page(self.cursor.offset) >= OPEN_BYTES_MIN {
            self.open_page.clear();
            self.open_page.extend_from_slice(&pages[pages.len() - PAGE..]);
        } else {
            self.close_page();
        }
        (pages, partitions)
    }

    /// A buffer for a block of `len` bytes.
    fn buffer(&mut self, len: usize) -> Pages {
        let registered = (len >= REGISTERED_BYTES_MIN).then(|| self.registered.allocate(len).ok());
        registered.flatten().map(Pages::from).or_else(|| self.spare.pop()).unwrap_or_default()
    }

    /// The header of the next block, as the start of its payload.
    fn begin_block(&self, preceding: Preceding) -> Gather {
        let header = BlockHeader {
            number: self.cursor.block,
            durable: self.durable_block,
            previous: self.cursor.checksum,
            last_file: self.files.last_number,
            session: self.session,
            preceding,
        };
        let buffer = Vec::with_capacity(BLOCK_HEADER_MAX);
        postcard::serialize_with_flavor(&header, buffer).expect("a header serializes").into()
    }

    /// Moves queued records into the block, and returns their partitions.
    fn fill(&mut self, payload: &mut Gather, capacity: usize) -> Vec<PartitionId> {
        let mut partitions = Vec::new();
        let mut buffer = [0; PART_HEADER_MAX];
        while let Some(Record { header, data }) = self.queue.front()
            && payload.len() + PART_HEADER_MAX < capacity
        {
            let before = self.sent;
            let rest = &data[self.sent..];
            let len = rest.len().min(capacity - payload.len() - PART_HEADER_MAX);
            let part = PartHeader { record: *header, before, len, after: rest.len() - len };
            payload.extend_from_slice(
                postcard::to_slice(&part, &mut buffer).expect("the bound holds"),
            );
            payload.share(data, before..before + len);
            partitions.push(header.partition);
            self.cursor.record = header.number + 1;
            self.queued_bytes -= len as u64;
            self.sent += len;
            if part.after == 0 {
                self.queued_bytes -= PART_HEADER_MAX as u64;
                self.sent = 0;
                self.queue.pop_front();
            }
        }
        partitions.sort_unstable();
        partitions.dedup();
        partitions
    }

    fn on_written(&mut self, index: usize, pages: Pages, result: Result<(), Errno>) {
        // A write to the page cache succeeds even while the disk hangs. So it shows progress only
        // if no sync is outstanding.
        let is_progress = self.syncing_since().is_none();
        let write = &mut self.in_flight[index];
        let Err(errno) = result else {
            write.state = WriteState::Done;
            self.stats.count += 1;
            self.stats.bytes += pages.len() as u64;
            self.progress += u64::from(is_progress);
            if self.syncer.is_none() {
                self.completed.push(write.submitted_at);
            }
            self.spare.extend(Some(pages).filter(|pages| !pages.is_registered()));
            self.spare.truncate(WRITES_MAX);
            return;
        };
        let error = Error::io(write.file.path(), "write", errno);
        write.state = WriteState::Refused(pages, self.io.now() + RETRY_INTERVAL);
        // A lack of memory or of disk space can pass, so `retry_refused` repeats the write. Any
        // other error stops the WAL for good.
        if error.is_out_of_memory() {
            return tracing::warn!("Storage waits for memory: {error}");
        }
        if !error.is_disk_full() {
            self.fail();
        }
        self.io.report(error);
    }

    fn retry_refused(&mut self) {
        for write in &mut self.in_flight {
            if let WriteState::Refused(pages, at) = &mut write.state
                && *at <= self.io.now()
            {
                write.state = submit(
                    &self.io,
                    &write.file,
                    write.offset,
                    std::mem::take(pages),
                    write.durable,
                );
            }
        }
    }

    fn record_latencies(&mut self) {
        let now = self.io.now();
        self.latencies.extend(self.completed.drain(..).map(|submitted_at| now.since(submitted_at)));
        self.latencies.truncate(LATENCIES_MAX);
    }
}

fn submit(io: &Io, file: &File, at: u64, bytes: Pages, durable: Durable) -> WriteState {
    let file = file.clone();
    WriteState::Submitted(io.submit(
        FileOp::Write { file: file.id(), at, bytes, durable },
        move |outcome| {
            drop(file);
            let FileOutcome::Written { bytes, result } = outcome else {
                unreachable!("the outcome of a write")
            };
            Ok((bytes, result))
        },
    ))
}
