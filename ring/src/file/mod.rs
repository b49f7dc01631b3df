//! The file operations needed by the journal and the store.
//!
//! They are submitted to a [`Ring`](crate::Ring) as [`Op::File`](crate::Op::File), and each
//! completes with exactly one [`Outcome::File`](crate::Outcome::File). Everything but reads, writes
//! and flushes always runs on a [`Worker`] thread. A [`Disk`] runs the same operations
//! synchronously, for use during startup.
//!
//! Concurrent operations may complete in any order.

mod blocking;
mod pages;
mod worker;

use std::io;
use std::os::fd::{IntoRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

pub use blocking::LocalDisk;
pub use pages::{PAGE, Pages};
pub use worker::Worker;

use crate::Errno;

/// A real or simulated file descriptor.
///
/// This is a non-owning handle: only the holder of the [`OwnedFile`] can close it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct File(pub(crate) i32);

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
        Self(File(fd.into_raw_fd()))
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
    Read {
        /// An open file.
        file: File,
        /// The file offset; a multiple of [`PAGE`] with [`Access::Direct`].
        at: u64,
        /// The destination buffer; whole pages with [`Access::Direct`].
        bytes: Pages,
    },
    /// `fdatasync`: makes durable all writes that completed before it was pushed. Completes with
    /// [`FileOutcome::Done`].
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
        /// How it is read and written.
        access: Access,
    },
    /// Opens a file that exists. Completes with [`FileOutcome::Opened`].
    Open {
        /// The path.
        path: PathBuf,
        /// How it is read and written.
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
    /// With `O_DIRECT`, in whole pages. Some file systems reject it with [`Errno::INVALID`].
    Direct,
}

/// How a write is made durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durable {
    /// It is not, until writeback or a later flush.
    #[default]
    No,
    /// By an `fdatasync` after the write.
    Flushed,
    /// By a synchronous write (`RWF_DSYNC`), which suits disks without a volatile cache.
    Synced,
}

/// The result of an operation on a file.
#[derive(Debug)]
pub enum FileOutcome {
    /// A write completed.
    Written {
        /// The bytes that were pushed.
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
        }
    }
}

/// Synchronous file access, for use during startup.
pub trait Disk {
    /// Runs an operation to completion.
    fn run(&self, op: FileOp) -> FileOutcome;

    /// The sorted file names in `directory`; empty if it does not exist.
    ///
    /// # Errors
    /// When it cannot be read.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;

    /// A handle for another thread, if the disk supports that.
    fn beside(&self) -> Option<Box<dyn Disk + Send>> {
        None
    }
}

impl FileOp {
    /// Fails the operation without running it.
    #[must_use]
    pub fn refused(self, error: Errno) -> FileOutcome {
        match self {
            Self::Write { bytes, .. } => FileOutcome::Written { bytes, result: Err(error) },
            Self::Read { bytes, .. } => FileOutcome::Read { bytes, result: Err(error) },
            Self::Create { .. } | Self::Open { .. } => FileOutcome::Opened { result: Err(error) },
            Self::Flush { .. }
            | Self::Close { .. }
            | Self::Remove { .. }
            | Self::Replace { .. } => FileOutcome::Done { result: Err(error) },
        }
    }
}
