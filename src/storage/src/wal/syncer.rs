//! The fsyncs of a WAL with a [`sync_interval`](crate::Options::sync_interval).
//!
//! With a sync interval, the WAL writes its blocks only to the page cache, and this module syncs
//! them later. One sync runs at a time, and covers the blocks whose writes had completed when it
//! began. If blocks 5 to 9 are written when a sync starts, and 10 and 11 follow while it runs, then
//! its completion makes 9 the last durable block. Blocks 10 and 11 wait for the next sync.
//!
//! Between syncs, a job writes the blocks back to the disk in bounded steps. A sync would otherwise
//! queue megabytes at once, and even a write to the page cache can get stuck behind those.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use ringmesh_ring::file::PAGE;
use ringmesh_ring::{FileOp, Time};

use crate::error::{Error, Result};
use crate::io::{File, IN_FLIGHT_BYTES_MAX, Io, Lane, Queue, Task};
use crate::{Options, PartitionId};

pub(super) struct Syncer {
    interval: Duration,
    /// Writes pause when this many bytes are unsynced.
    ///
    /// A quarter of this amount starts a sync early, which keeps each sync short. That matters
    /// because checkpoints and replicated partitions wait for syncs.
    bytes_max: u64,
    /// The blocks that no sync covers yet.
    waiting: Option<Blocks>,
    running: Option<Running>,
    /// The waiting blocks that no write-back covers yet, each range with its file's twin.
    dirty: Vec<(File, Range<u64>)>,
    writing_back: Option<Task<()>>,
}

/// Consecutive blocks that have been written.
pub(super) struct Blocks {
    pub(super) last_block: u64,
    /// The last record that is complete with these blocks.
    pub(super) last_record: u64,
    pub(super) partitions: BTreeSet<PartitionId>,
    files: Vec<File>,
    bytes: u64,
    due_at: Time,
}

/// A block whose write has completed.
pub(super) struct Written<'a> {
    pub(super) block: u64,
    pub(super) record: u64,
    pub(super) partitions: &'a [PartitionId],
    pub(super) file: &'a File,
    /// A descriptor of the same file that is never synced. A write-back on `file` could consume the
    /// error that the sync must report.
    pub(super) twin: &'a File,
    /// The pages that the block has added. The range is empty if the block shares its page.
    pub(super) pages: Range<u64>,
    pub(super) submitted_at: Time,
}

struct Running {
    blocks: Blocks,
    /// One fsync for each file.
    tasks: Vec<Task<()>>,
    started_at: Time,
}

impl Syncer {
    /// Returns `None` without a sync interval, because every write then includes its own fsync.
    pub(super) fn new(options: &Options) -> Option<Self> {
        Some(Self {
            interval: options.sync_interval?.min(options.checkpoint_interval),
            // An entry stays in memory until it is synced, so the limit must respect the memory
            // budget.
            bytes_max: options.checkpoint_bytes.min(options.wal_queue_bytes) / 2,
            waiting: None,
            running: None,
            dirty: Vec::new(),
            writing_back: None,
        })
    }

    pub(super) fn add(&mut self, written: &Written<'_>) {
        let blocks = self.waiting.get_or_insert_with(|| Blocks {
            last_block: 0,
            last_record: 0,
            partitions: BTreeSet::new(),
            files: Vec::new(),
            bytes: 0,
            due_at: written.submitted_at + self.interval,
        });
        blocks.last_block = written.block;
        blocks.last_record = written.record;
        blocks.partitions.extend(written.partitions);
        blocks.bytes += written.pages.end - written.pages.start;
        if blocks.files.last().is_none_or(|last| last.path() != written.file.path()) {
            blocks.files.push(written.file.clone());
        }
        match self.dirty.last_mut() {
            Some((twin, range)) if twin.id() == written.twin.id() => range.end = written.pages.end,
            Some(_) | None => self.dirty.push((written.twin.clone(), written.pages.clone())),
        }
        // A block without partitions is empty. The WAL writes such a block to record that the
        // earlier blocks are durable, or to test whether the disk works. The block serves neither
        // purpose while it is in the page cache, so it is synced at once.
        if written.partitions.is_empty() || blocks.bytes >= self.bytes_max / 4 {
            blocks.due_at = Time::ZERO;
        }
    }

    /// Whether writes must wait for a sync.
    pub(super) fn is_full(&self) -> bool {
        let running = self.running.as_ref().map(|running| &running.blocks);
        self.waiting.iter().chain(running).map(|blocks| blocks.bytes).sum::<u64>() >= self.bytes_max
    }

    /// When the running sync began.
    pub(super) fn running_since(&self) -> Option<Time> {
        self.running.as_ref().map(|running| running.started_at)
    }

    /// When the next sync can and must start. `is_awaited` means that something waits for it.
    pub(super) fn due_at(&self, is_awaited: bool) -> Option<Time> {
        if self.running.is_some() {
            return None;
        }
        let blocks = self.waiting.as_ref()?;
        Some(if is_awaited { Time::ZERO } else { blocks.due_at })
    }

    /// Starts a sync that is [due](Self::due_at).
    pub(super) fn start(&mut self, io: &Io) {
        let blocks = self.waiting.take().expect("a sync is due only if blocks wait for it");
        self.dirty.clear();
        let sync = |file: &File| {
            let file = file.clone();
            io.submit(FileOp::Flush { file: file.id() }, move |outcome| {
                outcome.error().map_or(Ok(()), |errno| Err(Error::fsync(file.path(), errno)))
            })
        };
        let tasks = blocks.files.iter().map(sync).collect();
        self.running = Some(Running { blocks, tasks, started_at: io.now() });
    }

    pub(super) fn write_back_if_due(&mut self, io: &Io) {
        let bytes: u64 = self.dirty.iter().map(|(_, range)| range.end - range.start).sum();
        let is_running = self.writing_back.as_ref().is_some_and(|task| !task.is_done());
        if is_running || bytes < IN_FLIGHT_BYTES_MAX as u64 / 2 {
            return;
        }
        let mut dirty = std::mem::take(&mut self.dirty);
        // The last page may still get more blocks, so it is left for the next write-back.
        if let Some((twin, range)) = dirty.last_mut() {
            range.end -= PAGE as u64;
            self.dirty.push((twin.clone(), range.end..range.end + PAGE as u64));
        }
        dirty.retain(|(_, range)| !range.is_empty());
        // Nobody takes the job's result, because the sync gets the same error on its descriptor.
        self.writing_back = Some(io.spawn(Queue::Write(Lane::of(0)), move |_| {
            dirty.into_iter().try_for_each(|(twin, range)| twin.write_back(range))
        }));
    }

    /// Takes the result of a finished sync: the blocks that are now durable, and when the sync
    /// began. After an error the caller must never start another sync. The kernel may have dropped
    /// the dirty pages, so a second fsync would succeed without them.
    pub(super) fn take_synced(&mut self) -> Option<Result<(Blocks, Time)>> {
        let running = self.running.take_if(|running| running.tasks.iter().all(Task::is_done))?;
        let result = running.tasks.iter().filter_map(Task::take).collect::<Result<()>>();
        Some(result.map(|()| (running.blocks, running.started_at)))
    }
}
