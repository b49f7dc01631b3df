//! Reads rows of the subject database without blocking the shard.
//!
//! A row that is cached is returned at once. Otherwise the loader queues a request and returns
//! `Pending`. A job on a worker thread reads the requested rows, and its completion puts them into
//! the cache and wakes the partitions, which repeat their reads. Inside `blocking`, the shard reads
//! the row itself.
//!
//! One job runs at a time. It takes requests from a shared queue while it runs, so 500 cache misses
//! in one iteration of the shard's event loop usually cost one job.
//!
//! If a read fails, the loader discards the whole database and starts a new *epoch*. Each index
//! notices the new epoch, and rebuilds itself from its partition's messages.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringmesh_ring::file::Job;
use ringmesh_ring::{Errno, FileOp, FileOutcome, Time};

use super::block::Block;
use super::cache::{Address, Cache, Row, Version};
use super::database::Snapshot;
use crate::error::{Error, Result};
use crate::io::{Io, Queue};
use crate::types::{PartitionId, Pending, is_blocking};

pub(super) struct Loader {
    pub(super) io: Io,
    pub(super) cache: RefCell<Cache>,
    /// A read-only view of the database as of the last checkpoint; `None` if there is no database.
    pub(super) snapshot: RefCell<Option<Arc<Snapshot>>>,
    /// The number of times that the database was discarded as unreadable.
    pub(super) epoch: Cell<u64>,
    /// Counts the searches for a single subject.
    pub(super) lookups: Cell<u64>,
    /// The partitions that have an index.
    pub(super) partitions: RefCell<BTreeSet<PartitionId>>,
    queue: Arc<Mutex<VecDeque<Request>>>,
    /// The requests that are queued, or that the running job has taken. A second miss on the same
    /// address adds no request.
    requested: RefCell<BTreeSet<(Version, Address)>>,
    /// The partitions that found the queue full. They retry after the next job.
    refused: RefCell<BTreeSet<PartitionId>>,
    /// A job is in flight, or waits for its retry.
    is_running: Cell<bool>,
    /// When to retry a job that could not be started.
    pub(super) retry_at: Cell<Option<Time>>,
    /// The bytes that one job may load. More could evict the job's own rows before they are used.
    job_bytes_max: usize,
    last_version: Cell<Version>,
}

/// Identifies the rows of one partition as of its last checkpoint: `generation` is their key prefix
/// in the database, and `version` their key prefix in the cache.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source {
    pub(super) partition: PartitionId,
    pub(super) generation: u64,
    pub(super) version: Version,
}

struct Request {
    snapshot: Arc<Snapshot>,
    epoch: u64,
    source: Source,
    address: Address,
    /// The number of following blocks to read too.
    read_ahead: usize,
}

#[derive(Default)]
struct Response {
    /// The requests that the job has taken from the queue, even if their reads failed.
    served: Vec<(Source, Address)>,
    rows: Vec<(Version, Row)>,
    bytes: usize,
    /// A read error, with the epoch of the database that returned it.
    error: Option<(u64, Error)>,
}

/// The most requests that may be outstanding. If more rows were loaded than the cache holds, some
/// would be evicted before they are used.
const REQUESTS_MAX: usize = 4096;
/// The most requests that one job serves. This bounds the work of its completion on the shard.
const JOB_REQUESTS_MAX: usize = 1024;
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Loader {
    pub(super) fn new(io: Io, cache_bytes: usize, snapshot: Option<Arc<Snapshot>>) -> Rc<Self> {
        Rc::new(Self {
            io,
            cache: RefCell::new(Cache::new(cache_bytes)),
            snapshot: RefCell::new(snapshot),
            epoch: Cell::new(0),
            lookups: Cell::new(0),
            partitions: RefCell::default(),
            queue: Arc::default(),
            requested: RefCell::default(),
            refused: RefCell::default(),
            is_running: Cell::new(false),
            retry_at: Cell::new(None),
            job_bytes_max: cache_bytes / 8,
            last_version: Cell::new(0),
        })
    }

    /// The number of the file that has the rows; `None` if there is no database.
    pub(super) fn file_number(&self) -> Option<u64> {
        self.snapshot.borrow().as_ref().map(|snapshot| snapshot.root.file_number)
    }

    /// Gives a partition's rows a new version in the cache, so that no row from before matches.
    pub(super) fn register(&self, partition: PartitionId, generation: u64) -> Source {
        self.last_version.update(|version| version + 1);
        self.cache.borrow_mut().register(self.last_version.get());
        Source { partition, generation, version: self.last_version.get() }
    }

    /// The block that covers `subject`.
    pub(super) fn block(
        self: &Rc<Self>,
        source: Source,
        subject: &[u8],
        read_ahead: usize,
    ) -> Result<Arc<Block>, Pending> {
        if let Some(block) = self.cache.borrow().block(source.version, subject) {
            return Ok(block);
        }
        match self.load(source, Address::Block(subject.into()), read_ahead)? {
            Row::Block(block) => Ok(block),
            Row::Page(..) => unreachable!("the address of a block"),
        }
    }

    /// The page that begins with the sequence `first`.
    pub(super) fn page(self: &Rc<Self>, source: Source, first: u64) -> Result<Arc<[u8]>, Pending> {
        if let Some(page) = self.cache.borrow().page(source.version, first) {
            return Ok(page);
        }
        match self.load(source, Address::Page(first), 0)? {
            Row::Page(_, page) => Ok(page),
            Row::Block(_) => unreachable!("the address of a page"),
        }
    }

    /// Retries a job that could not be started, when that is due.
    pub(super) fn poll(self: &Rc<Self>) {
        if self.retry_at.get().is_some_and(|at| at <= self.io.now()) {
            self.retry_at.set(None);
            self.is_running.set(false);
            self.start_job();
        }
    }

    /// Frees memory on a worker.
    pub(super) fn free(&self, garbage: impl Send + 'static) {
        self.io.spawn(Queue::Long, move |_| {
            drop(garbage);
            Ok(())
        });
    }

    /// Discards the database after a read error. Each index notices the new epoch and starts a
    /// rebuild.
    pub(super) fn discard(&self, error: &Error) {
        tracing::warn!("Rebuilding the subject index: {error}");
        self.epoch.update(|epoch| epoch + 1);
        self.free(self.snapshot.take());
        self.wake_all();
    }

    pub(super) fn wake_all(&self) {
        self.partitions.borrow().iter().for_each(|partition| self.wake(*partition));
    }

    pub(super) fn wake(&self, partition: PartitionId) {
        self.io.for_partition(partition).wake();
    }

    fn load(
        self: &Rc<Self>,
        source: Source,
        address: Address,
        read_ahead: usize,
    ) -> Result<Row, Pending> {
        // There is no snapshot after `discard`, which has woken the partitions to rebuild.
        let snapshot = self.snapshot.borrow().clone().ok_or(Pending::UNSPECIFIED)?;
        if is_blocking() {
            self.io.count_blocking_read();
            let row = snapshot.read(source.generation, &address).map_err(|error| {
                self.discard(&error);
                Pending::UNSPECIFIED
            })?;
            self.cache.borrow_mut().insert(source.version, row.clone());
            return Ok(row);
        }
        let mut requested = self.requested.borrow_mut();
        if requested.len() >= REQUESTS_MAX {
            self.refused.borrow_mut().insert(source.partition);
        } else if requested.insert((source.version, address.clone())) {
            let epoch = self.epoch.get();
            lock(&self.queue).push_back(Request { snapshot, epoch, source, address, read_ahead });
            self.start_job();
        }
        Err(Pending::UNSPECIFIED)
    }

    fn start_job(self: &Rc<Self>) {
        if self.is_running.replace(true) {
            return;
        }
        let queue = self.queue.clone();
        let bytes_max = self.job_bytes_max;
        let this = Rc::downgrade(self);
        let job = Job::new(move |_| serve(&queue, bytes_max));
        self.io.submit(FileOp::Job { queue: Queue::Short, job }, move |outcome| {
            let FileOutcome::Job { result } = outcome else { unreachable!("the outcome of a job") };
            let Some(this) = this.upgrade() else { return Ok(()) };
            match result {
                Ok(output) => this.on_response(*output.downcast().expect("the job's own type")),
                Err(errno) => this.on_start_failed(errno),
            }
            Ok(())
        });
    }

    /// The system is out of threads or memory. The requests stay queued.
    fn on_start_failed(&self, errno: Errno) {
        tracing::warn!("Cannot start a read of the subject index: {errno}");
        self.retry_at.set(Some(self.io.now() + RETRY_DELAY));
    }

    fn on_response(self: &Rc<Self>, response: Response) {
        for (version, row) in response.rows {
            self.cache.borrow_mut().insert(version, row);
        }
        let mut ready = self.refused.take();
        for (source, address) in response.served {
            self.requested.borrow_mut().remove(&(source.version, address));
            ready.insert(source.partition);
        }
        ready.into_iter().for_each(|partition| self.wake(partition));
        // An error from an earlier epoch concerns a database that has already been discarded.
        if let Some((_, error)) = response.error.filter(|(epoch, _)| *epoch == self.epoch.get()) {
            self.discard(&error);
        }
        self.is_running.set(false);
        if !self.requested.borrow().is_empty() {
            self.start_job();
        }
    }
}

fn serve(queue: &Mutex<VecDeque<Request>>, bytes_max: usize) -> Response {
    let mut response = Response::default();
    let mut loaded = Cache::new(usize::MAX);
    while response.bytes <= bytes_max && response.served.len() < JOB_REQUESTS_MAX {
        let Some(request) = lock(queue).pop_front() else { break };
        // `pinned` skips the read if a later checkpoint may have overwritten the snapshot. The
        // request still counts as served, so that its partition wakes and asks again.
        let read = || response.read(&request, &mut loaded, bytes_max);
        if let Some(Err(error)) = request.snapshot.pinned(read) {
            response.error = Some((request.epoch, error));
        }
        response.served.push((request.source, request.address));
    }
    response
}

impl Response {
    /// Serves one request. `loaded` has the rows that this job has read, since many subjects share
    /// a block.
    fn read(&mut self, request: &Request, loaded: &mut Cache, bytes_max: usize) -> Result<()> {
        let Source { generation, version, .. } = request.source;
        let mut address = request.address.clone();
        loaded.register(version);
        for _ in 0..=request.read_ahead {
            if matches!(&address, Address::Block(key) if loaded.block(version, key).is_some()) {
                break;
            }
            let row = request.snapshot.read(generation, &address)?;
            self.bytes += row.bytes();
            self.rows.push((version, row.clone()));
            loaded.insert(version, row.clone());
            let Row::Block(block) = row else { break };
            if self.bytes > bytes_max {
                break;
            }
            // A block's exclusive upper bound lies in the next block. The last block has no bound.
            let Some(high) = block.high() else { break };
            address = Address::Block(high.into());
        }
        Ok(())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
