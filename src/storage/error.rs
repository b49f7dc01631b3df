//! Errors that prevent a journal from being opened or rolled back.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use ring::Errno;

/// Why a journal cannot be used. It displays as one line, with a remedy where there is one.
#[derive(Debug)]
pub enum JournalError {
    /// A file operation failed.
    Io {
        /// The file.
        path: PathBuf,
        /// The operation, such as `open` or `fsync`.
        operation: &'static str,
        /// The system's error.
        error: Errno,
    },
    /// This directory could not be created or listed.
    Directory(PathBuf, io::Error),
    /// This segment has another version of the on-disk format.
    UnsupportedVersion(PathBuf),
    /// Both copies of the freed set in this file are corrupt.
    CorruptFreedSet(PathBuf),
    /// A block has a valid checksum, but cannot be decrypted, decoded or applied.
    Replay {
        /// The segment.
        path: PathBuf,
        /// The cause, from the cipher, the decoder or the [`Visitor`](super::Visitor).
        reason: String,
    },
    /// The encryption key could not be derived.
    KeyDerivation(&'static str),
    /// The replay thread could not be started.
    Spawn(io::Error),
}

impl JournalError {
    pub(super) fn io(path: &Path, operation: &'static str, error: Errno) -> Self {
        Self::Io { path: path.to_owned(), operation, error }
    }
}

impl fmt::Display for JournalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { path, operation, error } => {
                write!(f, "{}: cannot {operation}: {error}", path.display())
            }
            Self::Directory(path, error) => write!(f, "{}: cannot list: {error}", path.display()),
            Self::UnsupportedVersion(path) => write!(
                f,
                "{}: another version wrote it: back its streams up with that version, and \
                 restore them with this one",
                path.display()
            ),
            Self::CorruptFreedSet(path) => write!(
                f,
                "{}: corrupt: restore the whole directory from a backup, or remove it to start \
                 empty",
                path.display()
            ),
            Self::Replay { path, reason } => {
                write!(f, "{}: cannot replay: {reason}", path.display())
            }
            Self::KeyDerivation(reason) => write!(f, "cannot derive the journal key: {reason}"),
            Self::Spawn(error) => write!(f, "cannot start the journal thread: {error}"),
        }
    }
}

impl std::error::Error for JournalError {}
