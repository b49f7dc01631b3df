//! The errors of the storage engine.

use std::convert::Infallible;
use std::path::{Path, PathBuf};

use ringmesh_ring::Errno;

/// Why stored bytes are not the postcard encoding of a value.
pub(crate) type Undecodable = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// A storage error. It displays as one line, with a remedy where there is one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Stored data fails its checksum, is malformed, or is missing.
    #[error("{}: corrupt at offset {offset}: {reason}", path.display())]
    Corruption {
        /// The file.
        path: PathBuf,
        /// The byte offset.
        offset: u64,
        /// What is wrong.
        reason: String,
    },
    /// The store lacks a file or a part of a file, and nobody has accepted that.
    #[error(
        "the store is incomplete, as a copy of a running server's store can be: {cause}. Restore \
         a backup, or copy the store again while its server is stopped. To start without what is \
         missing, create the empty file {}; `ringmesh store verify` lists the losses",
        consent.display()
    )]
    Incomplete {
        /// The first thing that is missing.
        cause: Box<Self>,
        /// The file with which an operator accepts the loss.
        consent: PathBuf,
    },
    /// A file operation failed.
    #[error("{}: cannot {operation}: {errno}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operation, such as `open` or `fsync`.
        operation: &'static str,
        /// The system's error.
        errno: Errno,
    },
    /// A write found no space. It may be retried, unlike a failed fsync.
    #[error("{}: the disk is full", path.display())]
    DiskFull {
        /// The file.
        path: PathBuf,
    },
    /// The file has a format version or a required feature that this release does not know.
    #[error(
        "{}: another version of Ringmesh wrote it: back its streams up with that version, and \
         restore them with this one",
        path.display()
    )]
    UnsupportedVersion {
        /// The file.
        path: PathBuf,
    },
    /// The file is intact, but no configured key decrypts it.
    #[error("{}: {}", path.display(), if *has_key {
        "it is encrypted with another key: give that as `prev_key` in the jetstream block"
    } else {
        "it is encrypted: give its `key` in the jetstream block"
    })]
    WrongKey {
        /// The file.
        path: PathBuf,
        /// Whether any key is configured.
        has_key: bool,
    },
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub(crate) fn io(path: &Path, operation: &'static str, errno: Errno) -> Self {
        if errno == Errno::NO_SPACE || errno == QUOTA_EXCEEDED {
            return Self::DiskFull { path: path.to_owned() };
        }
        Self::Io { path: path.to_owned(), operation, errno }
    }

    /// A failed fsync is never `DiskFull`: the kernel has marked the pages clean, so a retry would
    /// succeed without writing them.
    pub(crate) fn fsync(path: &Path, errno: Errno) -> Self {
        Self::Io { path: path.to_owned(), operation: "fsync", errno }
    }

    pub(crate) fn corruption(path: &Path, offset: u64, reason: impl Into<String>) -> Self {
        Self::Corruption { path: path.to_owned(), offset, reason: reason.into() }
    }

    /// Whether data that was written earlier may be lost.
    pub(crate) fn is_failed_fsync(&self) -> bool {
        matches!(self, Self::Io { operation: "fsync", .. })
    }

    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { errno, .. } if *errno == Errno::NO_FILE)
    }

    /// Whether the error is `ENFILE` or `EMFILE`, both of which are temporary.
    pub(crate) const fn is_out_of_descriptors(&self) -> bool {
        matches!(self, Self::Io { errno: Errno(23) | Errno::NO_DESCRIPTORS, .. })
    }

    /// Whether the kernel lacked memory or another resource that it frees by itself.
    pub(crate) const fn is_out_of_memory(&self) -> bool {
        matches!(self, Self::Io { errno: Errno::NO_MEMORY | Errno::AGAIN, .. })
    }

    pub(crate) const fn is_disk_full(&self) -> bool {
        matches!(self, Self::DiskFull { .. })
    }
}

/// `EDQUOT`.
const QUOTA_EXCEEDED: Errno = Errno(122);
