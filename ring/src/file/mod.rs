//! The file operations needed by the storage engine.
//!
//! They are submitted to a [`Ring`](crate::Ring) as [`Op::File`](crate::Op::File), and each
//! completes with exactly one [`Outcome::File`](crate::Outcome::File). Everything but reads, writes
//! and flushes always runs in a [`ThreadPool`]. A [`Disk`] runs the same operations
//! synchronously, during startup and in [jobs](Job).
//!
//! Concurrent operations may complete in any order.

mod blocking;
mod pages;
mod threads;
mod worker;

use std::any::Any;
use std::ops::Range;
use std::os::fd::{IntoRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::{fmt, io};

pub use blocking::LocalDisk;
pub(crate) use blocking::read_cached;
pub use pages::{PAGE, Pages};
pub use threads::ThreadPool;
pub(crate) use worker::Worker;

use crate::Errno;
use crate::generation::Generation;

/// A real or simulated file descriptor.
///
/// This is a non-owning handle: only the holder of the [`OwnedFile`] can close it. Afterwards,
/// operations on the handle fail with [`Errno::BAD_FILE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct File {
    pub(crate) fd: i32,
    pub(crate) generation: Generation,
}

impl File {
    /// The handle of the file that now has the descriptor `fd`.
    pub(crate) fn current(fd: i32) -> Self {
        Self { fd, generation: Generation::of(fd) }
    }

    /// Whether the handle refers to a kernel file that has not been closed.
    pub(crate) fn is_open(self) -> bool {
        self.generation.is_current(self.fd)
    }
}

/// The unique owner of an open file, from [`FileOutcome::Opened`].
///
/// [`FileOp::Close`] consumes it. Dropping it closes nothing, because operations may be in flight.
#[derive(Debug, PartialEq, Eq)]
pub struct OwnedFile(pub(crate) File);

impl OwnedFile {
    /// The handle for operations, valid until the file is closed.
    #[must_use]
    pub const fn id(&self) -> File {
        self.0
    }
}

impl From<OwnedFd> for OwnedFile {
    fn from(fd: OwnedFd) -> Self {
        Self(File::current(fd.into_raw_fd()))
    }
}

/// An operation on a file.
#[derive(Debug)]
pub enum FileOp {
    /// Writes all bytes. Completes with [`FileOutcome::Written`].
    Write {
        /// An open file.
        file: File,
        /// The file offset; a multiple of [`PAGE`] with [`Access::Direct`].
        at: u64,
        /// The bytes; for [`Access::Direct`] whole pages.
        bytes: Pages,
        /// Whether the data is durable on completion.
        durable: Durable,
    },
    /// Reads as many bytes as `bytes` has, or up to the end of the file. Completes with
    /// [`FileOutcome::Read`].
    ///
    /// Data that is in the page cache is copied on the ring's own thread. With the epoll backend, a
    /// read of a file with [`Access::Direct`] also blocks that thread until the disk responds.
    Read {
        /// An open file.
        file: File,
        /// The file offset; a multiple of [`PAGE`] with [`Access::Direct`].
        at: u64,
        /// The destination buffer; whole pages with [`Access::Direct`].
        bytes: Pages,
    },
    /// `fdatasync`: makes durable all writes that completed before the flush was submitted.
    /// Completes with [`FileOutcome::Done`].
    Flush {
        /// An open file.
        file: File,
    },
    /// Creates a zero-filled file, which must not exist yet. The file and its directory entry are
    /// durable on completion. Completes with [`FileOutcome::Opened`].
    Create {
        /// The path. Missing directories are created.
        path: PathBuf,
        /// The size in bytes.
        size: u64,
        /// How the space is preallocated.
        preallocation: Preallocation,
        /// The access mode of the file.
        access: Access,
    },
    /// Opens a file that exists. Completes with [`FileOutcome::Opened`].
    Open {
        /// The path.
        path: PathBuf,
        /// The access mode of the file.
        access: Access,
    },
    /// Closes a file on which nothing is in flight. Completes with [`FileOutcome::Done`].
    Close {
        /// An open file.
        file: OwnedFile,
    },
    /// Removes a file. Not durable: the file may reappear after a power failure. Completes with
    /// [`FileOutcome::Done`].
    Remove {
        /// The path.
        path: PathBuf,
    },
    /// Atomically and durably creates or replaces a small file. After a crash it has either the old
    /// or the new contents. Completes with [`FileOutcome::Done`].
    Replace {
        /// The path. Missing directories are created.
        path: PathBuf,
        /// The new contents.
        bytes: Vec<u8>,
    },
    /// Creates an empty file, or empties an existing one. Neither the file nor the directories
    /// that it needs are durable. Completes with [`FileOutcome::Opened`].
    CreateEmpty {
        /// The path. Missing directories are created.
        path: PathBuf,
        /// The access mode of the file.
        access: Access,
    },
    /// Shortens a file, or extends it with zeros. Durable after a flush. Completes with
    /// [`FileOutcome::Done`].
    Truncate {
        /// An open file.
        file: File,
        /// The new size in bytes.
        size: u64,
    },
    /// Atomically renames a file within its directory, replacing the target. Durable after a
    /// directory sync. Completes with [`FileOutcome::Done`].
    Rename {
        /// The current path.
        from: PathBuf,
        /// The new path.
        to: PathBuf,
    },
    /// Makes the entries of a directory durable, but not its own entry in its parent. Completes
    /// with [`FileOutcome::Done`].
    SyncDirectory {
        /// The directory.
        path: PathBuf,
    },
    /// Removes a directory and all that it contains. Not durable. Completes with
    /// [`FileOutcome::Done`].
    RemoveDirectory {
        /// The directory.
        path: PathBuf,
    },
    /// Runs a closure on a worker thread. Completes with [`FileOutcome::Job`].
    Job {
        /// The jobs of one ring and queue run one at a time, in the order of submission.
        queue: Queue,
        /// The closure.
        job: Job,
    },
}

/// A closure that runs on a worker thread, with blocking access to the disk.
pub struct Job(Box<Work>);

type Work = dyn FnOnce(&dyn Disk) -> JobOutput + Send;

/// What a [`Job`] returned.
pub type JobOutput = Box<dyn Any + Send>;

impl Job {
    /// Wraps a closure.
    pub fn new<T: Any + Send>(work: impl FnOnce(&dyn Disk) -> T + Send + 'static) -> Self {
        Self(Box::new(|disk| Box::new(work(disk))))
    }

    pub(crate) fn run(self, disk: &dyn Disk) -> FileOutcome {
        FileOutcome::Job { result: Ok(self.0(disk)) }
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Job")
    }
}

/// The queue of a [`Job`]. Queues run concurrently, as far as the [`ThreadPool`] has threads for
/// them, so a job must never wait for another one to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Queue {
    /// Work that a client waits for, such as an index lookup.
    Short,
    /// Bulk work, such as a checkpoint or a compaction.
    Long,
    /// Writes and syncs that a client waits for. They must not delay reads.
    Write(Lane),
    /// The preparation of log files, which must not wait behind writes or bulk work.
    Allocation,
}

/// One of the write queues. There are several, because a file system commits concurrent syncs of
/// different files together, whereas consecutive ones each wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lane(usize);

impl Lane {
    const COUNT: usize = 4;

    /// The lane of a writer. The same key always gets the same lane, which keeps its jobs in order.
    #[must_use]
    pub const fn of(key: u64) -> Self {
        // The keys of one ring may agree in their low bits, so they are hashed (Fibonacci hashing).
        Self((key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as usize * Self::COUNT / 256)
    }
}

/// How a new file's space is preallocated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Preallocation {
    /// By writing zeros. Slow, but later writes need no metadata update.
    #[default]
    Written,
    /// By `fallocate`. Fast, but the first write to each block updates metadata.
    Reserved,
}

/// How a file is read and written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// Through the page cache.
    #[default]
    Cached,
    /// Through the page cache, without the kernel's read-ahead.
    Random,
    /// With `O_DIRECT`, in whole pages. Some file systems reject it with [`Errno::INVALID`].
    Direct,
}

/// How a write is made durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durable {
    /// The write is not durable until writeback or a later flush.
    #[default]
    No,
    /// By an `fdatasync` after the write.
    Flushed,
    /// By a synchronous write (`RWF_DSYNC`). It need not make any other write durable.
    Synced,
}

/// When [`Disk::write_back`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteBack {
    /// Once the disk has been given the pages.
    Started,
    /// Once the disk has written them.
    Completed,
}

/// The result of an operation on a file.
#[derive(Debug)]
pub enum FileOutcome {
    /// A write completed.
    Written {
        /// The buffer of the write, which the caller gets back.
        bytes: Pages,
        /// After an error any part of the bytes may have been written.
        result: Result<(), Errno>,
    },
    /// A read completed.
    Read {
        /// The data read. Shorter than requested only at the end of the file.
        bytes: Pages,
        /// After an error, the buffer's contents are unspecified.
        result: Result<(), Errno>,
    },
    /// A create or open completed.
    Opened {
        /// The file and its size. The receiver must close it.
        result: Result<(OwnedFile, u64), Errno>,
    },
    /// A job completed.
    Job {
        /// The return value of the job. An error means that the job did not run.
        result: Result<JobOutput, Errno>,
    },
    /// Any other operation completed.
    Done {
        /// The result.
        result: Result<(), Errno>,
    },
}

impl FileOutcome {
    /// The error, if there was one.
    #[must_use]
    pub fn error(&self) -> Option<Errno> {
        match self {
            Self::Written { result, .. } | Self::Read { result, .. } | Self::Done { result } => {
                result.err()
            }
            Self::Opened { result } => result.as_ref().err().copied(),
            Self::Job { result } => result.as_ref().err().copied(),
        }
    }
}

/// Synchronous file access from any thread.
pub trait Disk: fmt::Debug + Send + Sync {
    /// Runs an operation to completion.
    fn run(&self, op: FileOp) -> FileOutcome;

    /// The sorted file names in `directory`; empty if it does not exist.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;

    /// The sorted names of the directories in `directory`; empty if it does not exist.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn list_directories(&self, directory: &Path) -> io::Result<Vec<String>>;

    /// Fills `bytes`, or reads up to the end of the file, and returns the count.
    ///
    /// # Errors
    /// The OS error.
    fn read_at(&self, file: File, at: u64, bytes: &mut [u8]) -> Result<usize, Errno>;

    /// Reads `len` bytes, or up to the end of the file, into a new buffer with that capacity. The
    /// local disk does not zero the buffer first.
    ///
    /// # Errors
    /// The OS error.
    fn read_to_vec(&self, file: File, at: u64, len: usize) -> Result<Vec<u8>, Errno> {
        let mut bytes = vec![0; len];
        let count = self.read_at(file, at, &mut bytes)?;
        bytes.truncate(count);
        Ok(bytes)
    }

    /// Fills `bytes` from the page cache without waiting for the disk, and returns the count.
    ///
    /// The read ends at the first page that is not cached. The count is 0 after any error, and on a
    /// file system that cannot read without waiting. A miss may make the kernel start a read, which
    /// can sleep while the queue of a hung disk is full.
    fn read_cached(&self, _file: File, _at: u64, _bytes: &mut [u8]) -> usize {
        0
    }

    /// Asks the disk for all of `range` at once, without waiting for the data, so that later reads
    /// find it in the page cache. This is only a hint: the reads report any error.
    fn prefetch(&self, _file: File, _range: Range<u64>) {}

    /// Writes all bytes, not durably.
    ///
    /// # Errors
    /// The OS error. Any part of the bytes may have been written.
    fn write_at(&self, file: File, at: u64, bytes: &[u8]) -> Result<(), Errno>;

    /// Sends the dirty pages in `range` to the disk, so that a later flush has less to write at
    /// once. This makes nothing durable. It does nothing where the system does not support it.
    ///
    /// # Errors
    /// With [`WriteBack::Completed`], if any page of the file could not be written. The kernel
    /// reports that once per descriptor, so **the next flush of `file` may succeed although data is
    /// lost**. The caller must treat the error as a failed flush. Other descriptors that were open
    /// before still get the error.
    fn write_back(&self, _file: File, _range: Range<u64>, _until: WriteBack) -> Result<(), Errno> {
        Ok(())
    }

    /// The bytes available on the file system of `path`.
    ///
    /// # Errors
    /// The OS error.
    fn free_space(&self, path: &Path) -> Result<u64, Errno>;
}

impl FileOp {
    /// Whether this is a small write to the page cache.
    ///
    /// It usually takes microseconds, but the event loop must not make the call itself: any write
    /// can block for as long as the disk hangs, and ext4 has no non-blocking form.
    pub(crate) fn is_small_buffered_write(&self) -> bool {
        const BYTES_MAX: usize = 32 << 10;
        matches!(self, Self::Write { bytes, durable: Durable::No, .. } if bytes.len() <= BYTES_MAX)
    }

    /// Fails the operation without running it.
    #[must_use]
    pub fn refused(self, error: Errno) -> FileOutcome {
        match self {
            Self::Write { bytes, .. } => FileOutcome::Written { bytes, result: Err(error) },
            Self::Read { bytes, .. } => FileOutcome::Read { bytes, result: Err(error) },
            Self::Create { .. } | Self::CreateEmpty { .. } | Self::Open { .. } => {
                FileOutcome::Opened { result: Err(error) }
            }
            Self::Job { .. } => FileOutcome::Job { result: Err(error) },
            Self::Flush { .. }
            | Self::Truncate { .. }
            | Self::Rename { .. }
            | Self::SyncDirectory { .. }
            | Self::RemoveDirectory { .. }
            | Self::Close { .. }
            | Self::Remove { .. }
            | Self::Replace { .. } => FileOutcome::Done { result: Err(error) },
        }
    }
}
