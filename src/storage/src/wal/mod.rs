//! The write-ahead log (WAL) of a shard, which all its durable partitions share.
//!
//! Each partition writes records through its [`Log`]. The records of one turn of the event loop
//! form one block, which is written and fsynced as soon as fewer than two writes are in flight. A
//! lone publisher therefore never waits for a timer, and 100 streams that are written in the same
//! turn share one fsync. A record with a lower [`Urgency`] allows its write or its fsync to be
//! delayed.
//!
//! The WAL is a series of numbered files. After a checkpoint, the files that recovery no longer
//! needs are released and recycled. A recycled file still holds old messages, so a secure erasure
//! renews the WAL.

mod block;
mod files;
mod log;
mod reader;
mod replay;
mod rewrite;
mod scan;
mod sectors;
mod syncer;
mod writer;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use ringmesh_ring::file::Preallocation;
use ringmesh_ring::{RegisteredPool, Time};

use self::files::{FIRST_BLOCK, Files};
pub(crate) use self::files::{Location, RETRY_INTERVAL};
use self::log::Cached;
pub(crate) use self::log::{Log, LogState};
pub(crate) use self::replay::{Recovered, RecoveredLog, recover};
pub use self::writer::WriteStats;
use self::writer::Writer;
pub(crate) use self::writer::{Cursor, Urgency};
use crate::error::Result;
use crate::frame::Codec;
use crate::io::Io;
use crate::{Options, PartitionId};

/// A handle to a shard's WAL.
#[derive(Clone)]
pub(crate) struct Wal(Rc<Shared>);

struct Shared {
    io: Io,
    codec: Codec,
    writer: RefCell<Writer>,
    /// The Raft log entries whose data is still in memory, in the order of eviction.
    cache: RefCell<VecDeque<Cached>>,
    cached_bytes: Cell<u64>,
    cache_bytes_max: u64,
    /// The partitions that the next checkpoint must look at.
    active: RefCell<BTreeSet<PartitionId>>,
    is_checkpoint_requested: Cell<bool>,
    /// A secure erasure needs a checkpoint. Unlike a requested checkpoint, this is rate-limited.
    is_erasure_waiting: Cell<bool>,
    /// Counts changes to partitions and their logs.
    changes: Cell<u64>,
    /// The bytes that partitions have appended. Old entries that were appended again, to free their
    /// files, do not count.
    appended_bytes: Cell<u64>,
}

impl Wal {
    /// Creates an empty WAL whose first record has the number `record`.
    pub(crate) fn create(
        io: &Io,
        codec: &Codec,
        options: &Options,
        shard_directory: &Path,
        id: u64,
        record: u64,
    ) -> Result<Self> {
        let location = Location::new(shard_directory, id);
        let file = location.create(
            io.fs(),
            1,
            options.wal_file_bytes_min,
            Preallocation::Written,
            options.wal_file_access(),
            |_| false,
        )?;
        let files = Files::new(io.clone(), location, options, vec![file], Vec::new());
        let cursor = Cursor { file: 1, offset: FIRST_BLOCK, block: 1, checksum: 0, record };
        let writer =
            Writer::new(io.clone(), options, files, codec.sealer(), cursor, VecDeque::new());
        Ok(Self::new(io, codec, options, writer))
    }

    /// Continues a WAL that recovery found undamaged.
    pub(crate) fn resume(
        io: &Io,
        codec: &Codec,
        options: &Options,
        recovered: &mut Recovered,
    ) -> Result<Self> {
        let rewrite = recovered.unconfirmed().rewrite(io)?;
        // After a process crash, the name of the newest file may not be durable. The name of file 1
        // was durable before any manifest referred to this WAL.
        if recovered.files.last().is_some_and(|file| file.number > 1) {
            io.fs().sync_directory(&recovered.location.directory)?;
        }
        let mut used = std::mem::take(&mut recovered.files);
        let end = recovered.end;
        // Files after the end of the log are ready for later blocks.
        let ready = used.split_off(used.partition_point(|file| file.number <= end.file));
        let files = Files::new(io.clone(), recovered.location.clone(), options, used, ready);
        let blocks = std::mem::take(&mut recovered.blocks);
        // Only a later block can say that a record is durable. So if a record begins in the last
        // block, `confirm` still has an empty block to write.
        let is_unconfirmed = blocks.back().is_some_and(|last| last.last_record >= last.at.record);
        let mut writer = Writer::new(io.clone(), options, files, codec.sealer(), end, blocks);
        writer.is_unconfirmed = is_unconfirmed;
        writer.rewrite = rewrite;
        Ok(Self::new(io, codec, options, writer))
    }

    fn new(io: &Io, codec: &Codec, options: &Options, writer: Writer) -> Self {
        Self(Rc::new(Shared {
            io: io.clone(),
            codec: codec.clone(),
            writer: RefCell::new(writer),
            cache: RefCell::default(),
            cached_bytes: Cell::new(0),
            cache_bytes_max: options.entry_cache_bytes,
            active: RefCell::default(),
            is_checkpoint_requested: Cell::new(false),
            is_erasure_waiting: Cell::new(false),
            changes: Cell::new(0),
            appended_bytes: Cell::new(0),
        }))
    }

    /// Submits the queued records. Call it at the end of each turn.
    pub(crate) fn flush(&self) {
        self.0.writer.borrow_mut().flush();
        self.evict(self.0.cache_bytes_max);
    }

    /// Handles completions, and passes the partitions with newly written or durable records to
    /// `wake`.
    pub(crate) fn poll(&self, wake: impl FnMut(PartitionId)) {
        self.0.writer.borrow_mut().poll(wake);
    }

    /// Takes the results of the background tasks that prepare and remove files.
    pub(crate) fn poll_files(&self) {
        self.0.writer.borrow_mut().poll_files();
    }

    /// Makes all records so far durable as soon as possible.
    pub(crate) fn request_sync(&self) {
        self.0.writer.borrow_mut().request_sync();
    }

    /// When [`flush`](Self::flush) has a delayed write or a sync to start.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.0.writer.borrow().next_deadline()
    }

    /// A counter that grows while the disk completes the WAL's operations.
    pub(crate) fn progress(&self) -> u64 {
        self.0.writer.borrow().progress
    }

    /// Writes an empty block that says that the last records are durable, if they are by now.
    ///
    /// A damaged last block looks like a write that a crash has interrupted. With the empty block
    /// behind the records, recovery knows that they were complete, and that damage to them is
    /// corruption.
    pub(crate) fn confirm(&self) {
        self.0.writer.borrow_mut().confirm();
    }

    /// Writes an empty block to find out whether the disk responds, unless a write is outstanding
    /// anyway.
    pub(crate) fn probe(&self) {
        let mut writer = self.0.writer.borrow_mut();
        // `confirm` writes its empty block only if this flag is set.
        writer.is_unconfirmed |= writer.is_flushed();
        writer.request_sync();
        writer.confirm();
    }

    /// Whether a record is queued, or a write or an fsync is in flight. Blocks that only wait for
    /// the end of the sync interval do not count.
    pub(crate) fn is_waiting(&self) -> bool {
        self.queued_bytes() > 0 || self.stats().pending_since.is_some()
    }

    /// Stops writing until a restart.
    pub(crate) fn fail(&self) {
        self.0.writer.borrow_mut().fail();
    }

    /// Whether every record is durable.
    pub(crate) fn is_durable(&self) -> bool {
        let writer = self.0.writer.borrow();
        writer.durable_record + 1 == writer.next_record
    }

    pub(crate) fn durable_record(&self) -> u64 {
        self.0.writer.borrow().durable_record
    }

    pub(crate) fn next_record(&self) -> u64 {
        self.0.writer.borrow().next_record
    }

    pub(crate) fn can_write(&self) -> bool {
        self.0.writer.borrow().can_write()
    }

    /// When to try again, if the disk is full.
    pub(crate) fn retry_at(&self) -> Option<Time> {
        self.0.writer.borrow().retry_at()
    }

    /// Whether records wait because the disk has no room for them.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.0.writer.borrow().is_out_of_space()
    }

    /// The last record that has reached the kernel.
    pub(crate) fn written_record(&self) -> u64 {
        self.0.writer.borrow().written_record
    }

    /// Where a replay must start to see the records from `record` on.
    pub(crate) fn cursor_of(&self, record: u64) -> Cursor {
        self.0.writer.borrow().cursor_of(record)
    }

    /// The bytes that a replay from `cursor` would read.
    pub(crate) fn bytes_since(&self, cursor: Cursor) -> u64 {
        self.0.writer.borrow().bytes_since(cursor)
    }

    /// The total size of all blocks that were replayed or written since the WAL was opened. Each
    /// block counts with whole pages, even if it shares them. The limits on the WAL's growth thus
    /// also bound the number of blocks, each of which takes memory and time to replay.
    pub(crate) fn sealed_bytes(&self) -> u64 {
        self.0.writer.borrow().sealed_bytes
    }

    pub(crate) fn queued_bytes(&self) -> u64 {
        self.0.writer.borrow().queued_bytes
    }

    pub(crate) fn appended_bytes(&self) -> u64 {
        self.0.appended_bytes.get()
    }

    /// The bytes on disk.
    pub(crate) fn footprint(&self) -> u64 {
        self.0.writer.borrow().files.footprint()
    }

    /// The size of the files that a replay from `cursor` needs, without the file being written.
    pub(crate) fn pinned_bytes(&self, cursor: Cursor) -> u64 {
        self.0.writer.borrow().files.bytes_before_active(cursor.file)
    }

    pub(crate) fn last_file(&self) -> u64 {
        self.0.writer.borrow().files.last_number
    }

    /// Starts a renewal: the WAL moves on to new, small files that have never held a block.
    pub(crate) fn renew(&self) {
        self.0.writer.borrow_mut().files.renew();
    }

    pub(crate) fn is_renewing(&self) -> bool {
        self.0.writer.borrow().files.is_renewing()
    }

    /// Whether the files from before the last [`renew`](Self::renew) are durably unlinked.
    pub(crate) fn is_renewed(&self) -> bool {
        self.0.writer.borrow().files.is_renewed()
    }

    /// Whether `cursor` is in a file from before the last [`renew`](Self::renew).
    pub(crate) fn is_before_renewal(&self, cursor: Cursor) -> bool {
        cursor.file < self.0.writer.borrow().files.boundary
    }

    /// Releases the files before `start`, but keeps `retained_bytes` of them readable for lagging
    /// followers. Up to `pool_bytes` of the released files are kept for recycling.
    pub(crate) fn release(&self, start: Cursor, retained_bytes: u64, pool_bytes: u64) {
        let mut writer = self.0.writer.borrow_mut();
        let first = writer.files.first_retained(start.file, retained_bytes);
        writer.files.release(first, pool_bytes);
        let count = writer.blocks.partition_point(|block| block.at.file < first);
        writer.blocks.drain(..count);
    }

    /// Limits the size of new files.
    pub(crate) fn limit_file_size(&self, bytes: u64) {
        self.0.writer.borrow_mut().files.size_limit = bytes;
    }

    pub(crate) fn set_registered_pool(&self, pool: RegisteredPool) {
        self.0.writer.borrow_mut().registered = pool;
    }

    /// Frees most memory of an idle WAL.
    pub(crate) fn free_memory(&self) {
        self.evict(self.0.cache_bytes_max / 4);
        self.0.cache.borrow_mut().shrink_to_fit();
        self.0.writer.borrow_mut().free_buffers();
    }

    /// Whether [`free_memory`](Self::free_memory) has entries to evict.
    pub(crate) fn has_large_cache(&self) -> bool {
        self.0.cached_bytes.get() > self.0.cache_bytes_max / 4
    }

    /// Evicts all durable entries from memory.
    pub(crate) fn clear_cache(&self) {
        self.evict(0);
    }

    pub(crate) fn take_latencies(&self, visit: impl FnMut(Duration)) {
        self.0.writer.borrow_mut().latencies.drain(..).for_each(visit);
    }

    pub(crate) fn stats(&self) -> WriteStats {
        self.0.writer.borrow().stats()
    }

    /// The partitions that the next checkpoint must look at.
    pub(crate) fn active(&self) -> Vec<PartitionId> {
        self.0.active.borrow().iter().copied().collect()
    }

    /// The number of [`active`](Self::active) partitions.
    pub(crate) fn active_count(&self) -> u64 {
        self.0.active.borrow().len() as u64
    }

    /// Whether recent blocks were each synced and only a page or two long, which is typical of a
    /// lone publisher.
    pub(crate) fn has_small_blocks(&self) -> bool {
        self.0.writer.borrow().files.has_small_blocks
    }

    /// A counter that grows with each change that a checkpoint would save.
    pub(crate) fn changes(&self) -> u64 {
        self.0.changes.get()
    }

    pub(crate) fn is_checkpoint_requested(&self) -> bool {
        self.0.is_checkpoint_requested.get()
    }

    pub(crate) fn set_checkpoint_requested(&self, is_requested: bool) {
        self.0.is_checkpoint_requested.set(is_requested);
    }

    pub(crate) fn is_erasure_waiting(&self) -> bool {
        self.0.is_erasure_waiting.get()
    }

    pub(crate) fn set_erasure_waiting(&self, is_waiting: bool) {
        self.0.is_erasure_waiting.set(is_waiting);
    }

    /// The first record that can be read back.
    fn first_readable(&self) -> u64 {
        let writer = self.0.writer.borrow();
        writer.blocks.front().map_or(writer.cursor.record, |block| block.at.record)
    }

    /// Drops the oldest entries from memory until at most `budget` bytes remain. It stops early at
    /// an entry that is not durable yet.
    fn evict(&self, budget: u64) {
        let durable = self.durable_record();
        while self.0.cached_bytes.get() > budget {
            let mut cache = self.0.cache.borrow_mut();
            if cache.front().is_none_or(|oldest| oldest.record > durable) {
                return;
            }
            let Some(oldest) = cache.pop_front() else { return };
            drop(cache);
            self.0.cached_bytes.update(|bytes| bytes - oldest.bytes);
            oldest.evict();
        }
    }
}
