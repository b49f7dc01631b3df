//! How a shard starts file operations and background jobs without waiting for them.
//!
//! [`Io`] queues an operation for the ring, and returns a [`Task`] that will hold the result. A job
//! may use the blocking [`Fs`] and [`File`].
//!
//! When an operation completes, the partition that started it becomes ready, and the store polls
//! it.

mod bound;
mod dirty;
mod fs;

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

pub(crate) use ringmesh_ring::file::{Access, Lane, Pages, Queue};
use ringmesh_ring::file::{Disk, Job};
use ringmesh_ring::{FileOp, FileOutcome, Op, Time, Token};
use slab::Slab;

pub(crate) use self::bound::{Claim, IN_FLIGHT_BYTES_MAX, IoBound, Priority, Waiver};
pub(crate) use self::fs::{File, Fs};
use crate::PartitionId;
use crate::error::{Error, Result};

/// The index of every ring token that the store uses. The token's `generation` field holds the
/// operation's key in the table of operations in flight.
pub const TOKEN_INDEX: u32 = 0;

/// A shard's access to its disk. Clones share the queue.
#[derive(Clone)]
pub(crate) struct Io {
    shared: Rc<Shared>,
    /// The partition that completions make ready.
    owner: Option<PartitionId>,
}

/// The result of an operation or job, once it completes. Dropping it cancels nothing.
pub(crate) struct Task<T>(Rc<RefCell<Option<Result<T>>>>);

/// Whether the thread that calls a store may read files itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileReads {
    /// The thread reads small batches from the page cache, and blocks where it cannot suspend.
    Allowed,
    /// A read that misses the store's caches is always [`Pending`](crate::Pending). The caller must
    /// not remove messages of a durable partition, or use [`blocking`](crate::blocking) on one.
    Forbidden,
}

struct Shared {
    fs: Fs,
    queued: RefCell<Vec<(Token, FileOp)>>,
    in_flight: RefCell<Slab<InFlight>>,
    ready: RefCell<Vec<PartitionId>>,
    /// The errors passed to `Io::report`, from which the store learns that it is full or has
    /// failed.
    errors: RefCell<Vec<Error>>,
    blocking_reads: Cell<u64>,
    file_reads: Cell<FileReads>,
    now: Cell<Time>,
}

struct InFlight {
    owner: Option<PartitionId>,
    submitted_at: Time,
    on_complete: Box<dyn FnOnce(FileOutcome)>,
}

impl Io {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self::with_io_bound(disk, IoBound::default())
    }

    /// The access of a shard that shares its disk, and `io_bound`, with other shards.
    pub(crate) fn with_io_bound(disk: Arc<dyn Disk>, io_bound: IoBound) -> Self {
        let fs = Fs::with_io_bound(disk, io_bound);
        // Closing an unlinked file is too slow for the shard. With this list in place, dropped
        // files collect in it, and `take_ops` queues their closing.
        *fs.closing() = Some(Vec::new());
        let shared = Shared {
            fs,
            queued: RefCell::default(),
            in_flight: RefCell::default(),
            ready: RefCell::default(),
            errors: RefCell::default(),
            blocking_reads: Cell::new(0),
            file_reads: Cell::new(FileReads::Allowed),
            now: Cell::new(Time::ZERO),
        };
        Self { shared: Rc::new(shared), owner: None }
    }

    /// A handle whose completions make `owner` ready.
    pub(crate) fn for_partition(&self, owner: PartitionId) -> Self {
        Self { shared: self.shared.clone(), owner: Some(owner) }
    }

    /// Runs `work` on a worker thread. The jobs of a queue run one at a time, in order.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        queue: Queue,
        work: impl FnOnce(&Fs) -> Result<T> + Send + 'static,
    ) -> Task<T> {
        let fs = self.shared.fs.for_worker();
        let job = Job::new(move |_| work(&fs));
        self.submit(FileOp::Job { queue, job }, |outcome| {
            let FileOutcome::Job { result } = outcome else { unreachable!("the outcome of a job") };
            let output = result.map_err(|errno| Error::io(Path::new("worker"), "start", errno))?;
            *output.downcast().expect("a job returns its own type")
        })
    }

    /// Submits any operation. `convert` runs on completion, even if the task was dropped.
    pub(crate) fn submit<T: 'static>(
        &self,
        op: FileOp,
        convert: impl FnOnce(FileOutcome) -> Result<T> + 'static,
    ) -> Task<T> {
        let slot = Rc::new(RefCell::new(None));
        let task = Task(slot.clone());
        let on_complete = Box::new(move |outcome| *slot.borrow_mut() = Some(convert(outcome)));
        let in_flight = InFlight { owner: self.owner, submitted_at: self.now(), on_complete };
        let key = self.shared.in_flight.borrow_mut().insert(in_flight);
        let key = u32::try_from(key).expect("operations in flight are bounded");
        self.shared.queued.borrow_mut().push((Token::new(TOKEN_INDEX, key), op));
        task
    }

    /// Counts a read that stalls the shard.
    pub(crate) fn count_blocking_read(&self) {
        debug_assert!(self.may_read_files(), "a blocking read would stall another shard");
        self.shared.blocking_reads.update(|count| count + 1);
    }

    pub(crate) fn may_read_files(&self) -> bool {
        self.shared.file_reads.get() == FileReads::Allowed
    }

    pub(crate) fn set_file_reads(&self, reads: FileReads) {
        self.shared.file_reads.set(reads);
    }

    /// The disk, for recovery and for handing to other threads.
    pub(crate) fn fs(&self) -> &Fs {
        &self.shared.fs
    }

    /// The time of the current iteration of the event loop.
    pub(crate) fn now(&self) -> Time {
        self.shared.now.get()
    }

    /// Makes this handle's partition ready, as a completion would.
    pub(crate) fn wake(&self) {
        self.shared.ready.borrow_mut().extend(self.owner);
    }

    /// Reports a failed write. A full disk makes the store `Full`, and any other error `Failed`.
    pub(crate) fn report(&self, error: Error) {
        self.shared.errors.borrow_mut().push(error);
    }

    pub(crate) fn set_now(&self, now: Time) {
        self.shared.now.set(now);
    }

    pub(crate) fn take_ops(&self, ops: &mut Vec<(Token, Op)>) {
        let closing = self.shared.fs.closing().as_mut().map(std::mem::take);
        for file in closing.into_iter().flatten() {
            self.submit(FileOp::Close { file }, |_| Ok(()));
        }
        let mut queued = self.shared.queued.borrow_mut();
        ops.extend(queued.drain(..).map(|(token, op)| (token, Op::File(op))));
    }

    /// Puts operations that were [taken](Self::take_ops), but not run, back at the queue's front.
    pub(crate) fn return_ops(&self, ops: Vec<(Token, Op)>) {
        let ops = ops.into_iter().map(|(token, op)| {
            let Op::File(op) = op else { unreachable!("only file operations are queued") };
            (token, op)
        });
        self.shared.queued.borrow_mut().splice(..0, ops);
    }

    pub(crate) fn complete(&self, token: Token, outcome: FileOutcome) {
        let InFlight { owner, on_complete, .. } =
            self.shared.in_flight.borrow_mut().remove(token.generation as usize);
        on_complete(outcome);
        self.shared.ready.borrow_mut().extend(owner);
    }

    /// The partitions that became ready, possibly repeated.
    pub(crate) fn take_ready(&self) -> Vec<PartitionId> {
        self.shared.ready.take()
    }

    pub(crate) fn take_errors(&self) -> Vec<Error> {
        self.shared.errors.take()
    }

    /// Whether an operation waits for [`take_ops`](Self::take_ops), or a partition is ready.
    pub(crate) fn has_output(&self) -> bool {
        !self.shared.queued.borrow().is_empty() || !self.shared.ready.borrow().is_empty()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.shared.in_flight.borrow().is_empty()
    }

    /// When the oldest operation in flight was submitted.
    pub(crate) fn oldest_submission(&self) -> Option<Time> {
        self.shared.in_flight.borrow().iter().map(|(_, operation)| operation.submitted_at).min()
    }

    pub(crate) fn blocking_reads(&self) -> u64 {
        self.shared.blocking_reads.get()
    }

    /// Runs all queued operations synchronously, and returns whether there were any.
    #[cfg(test)]
    pub(crate) fn run_queued(&self) -> bool {
        let mut ops = Vec::new();
        self.take_ops(&mut ops);
        let has_run = !ops.is_empty();
        for (token, op) in ops {
            let Op::File(op) = op else { unreachable!("only file operations are queued") };
            self.complete(token, self.fs().disk().run(op));
        }
        has_run
    }
}

impl<T> Task<T> {
    /// Takes the result if the operation has completed. Later calls return `None`.
    pub(crate) fn take(&self) -> Option<Result<T>> {
        self.0.take()
    }

    /// Whether [`take`](Self::take) has a result.
    pub(crate) fn is_done(&self) -> bool {
        self.0.borrow().is_some()
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let closing = self.fs.closing().take();
        for file in closing.into_iter().flatten() {
            self.fs.disk().run(FileOp::Close { file });
        }
    }
}
