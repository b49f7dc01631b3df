//! Operations on files: what a journal and a store need, and no more.
//!
//! They go through the [`Ring`](crate::Ring) like all others, as [`Op::File`](crate::Op::File), and each
//! ends in exactly one [`Outcome::File`](crate::Outcome::File). Those that may take long (all but reads,
//! writes and flushes) are carried out by a [`Worker`], never in the turn. A [`Disk`] carries out the same
//! operations while the caller waits: at start, before anything is served.
//!
//! Nothing is promised about the order of operations that are in flight together.

mod blocking;
mod pages;
mod worker;

use std::io;
use std::path::{Path, PathBuf};

pub use blocking::LocalDisk;
pub use pages::{PAGE, Pages};
pub use worker::Worker;

use crate::Errno;

/// An open file: a descriptor number of the kernel's or of the simulation's.
///
/// It is a plain number, which [`FileOp::Close`] gives back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct File(pub i32);

/// An operation on a file.
#[derive(Debug)]
pub enum FileOp {
    /// Writes all bytes. Ends with [`FileOutcome::Written`].
    Write {
        /// An open file.
        file: File,
        /// Where the first byte goes; for [`Access::Direct`] a multiple of [`PAGE`].
        at: u64,
        /// The bytes; for [`Access::Direct`] whole pages.
        bytes: Pages,
        /// Whether they are on disk when the write is over.
        durable: Durable,
    },
    /// Reads as many bytes as `bytes` has, or up to the end of the file. Ends with [`FileOutcome::Read`].
    Read {
        /// An open file.
        file: File,
        /// The first byte; for [`Access::Direct`] a multiple of [`PAGE`].
        at: u64,
        /// Where they go; for [`Access::Direct`] whole pages.
        bytes: Pages,
    },
    /// Makes durable all writes to a file that were over when it was pushed. Ends with [`FileOutcome::Done`].
    Flush {
        /// An open file.
        file: File,
    },
    /// Makes a file of this size, all zeros. It is durable, its name included, when it is over; a file of that name must
    /// not exist. Ends with [`FileOutcome::Opened`].
    Create {
        /// Its name; missing directories are made.
        path: PathBuf,
        /// Bytes of zeros.
        size: u64,
        /// How it gets them.
        room: Preallocation,
        /// How it is read and written.
        access: Access,
    },
    /// Opens a file that exists. Ends with [`FileOutcome::Opened`].
    Open {
        /// Its name.
        path: PathBuf,
        /// How it is read and written.
        access: Access,
    },
    /// Closes a file on which nothing is in flight. Ends with [`FileOutcome::Done`].
    Close {
        /// An open file.
        file: File,
    },
    /// Removes a file; the name may come back after a power failure. Ends with [`FileOutcome::Done`].
    Remove {
        /// Its name.
        path: PathBuf,
    },
    /// Puts these bytes in the place of a file, or makes it: after any crash it has the old content or the new one, and
    /// when it is over, the new one. For small files. Ends with [`FileOutcome::Done`].
    Replace {
        /// Its name; missing directories are made.
        path: PathBuf,
        /// All that it will hold.
        bytes: Vec<u8>,
    },
}

/// How a new file gets its room on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Preallocation {
    /// Zeros are written: it takes long, and no later write changes metadata.
    #[default]
    Written,
    /// It is only reserved: done at once, and the first write to each place changes metadata.
    Reserved,
}

/// How a file is read and written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// Through the system's cache.
    #[default]
    Cached,
    /// Past the cache, in whole pages. Some file systems refuse it with [`Errno::INVALID`].
    Direct,
}

/// Whether a write is on disk when it is over, and how it gets there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durable {
    /// Some time later, or with a flush.
    #[default]
    No,
    /// By a flush of the file's data that follows the write.
    Flushed,
    /// The write itself is a synchronous one, which suits disks without a volatile cache.
    Synced,
}

/// The result of an operation on a file.
#[derive(Debug)]
pub enum FileOutcome {
    /// A write is over.
    Written {
        /// The bytes that were pushed.
        bytes: Pages,
        /// After an error any part of the bytes may have been written.
        result: Result<(), Errno>,
    },
    /// A read is over.
    Read {
        /// The bytes that were read: as many as were asked for, or fewer at the end of the file.
        bytes: Pages,
        /// The bytes mean nothing after an error.
        result: Result<(), Errno>,
    },
    /// A file is open, or could not be made or opened.
    Opened {
        /// The file and its size; whoever takes the completion owns it.
        result: Result<(File, u64), Errno>,
    },
    /// Something else is over.
    Done {
        /// Whether it was carried out.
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
            Self::Opened { result } => result.err(),
        }
    }
}

/// A disk whose user waits for it: for the time before a server serves.
pub trait Disk {
    /// Carries out an operation.
    fn run(&self, op: FileOp) -> FileOutcome;

    /// The names of all files in a directory, in order; none when there is no such directory.
    ///
    /// # Errors
    /// When it cannot be read.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;

    /// The same disk for another thread, if more than one may use it.
    fn beside(&self) -> Option<Box<dyn Disk + Send>> {
        None
    }
}

impl FileOp {
    /// The outcome of this operation when it fails before it begins.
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
