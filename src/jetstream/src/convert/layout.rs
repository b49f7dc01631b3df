//! The directory tree of nats-server: `jetstream/<account>/streams/<stream>/`.
//!
//! The import of a stopped nats-server's store begins here. A `Layout` lists one server's streams
//! and, if the server was clustered, its Raft groups, which are in `<system account>/_js_/`. The
//! layout's *fingerprint* reveals whether nats-server has written anything during or after the
//! import.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

use super::blocks::Blocks;
use super::cipher::Keyring;
use super::{Error, Result};
use crate::time::SECOND;

/// What is in one server's `jetstream` directory.
pub(super) struct Layout {
    pub(super) directory: PathBuf,
    /// The account, name and directory of each stream.
    pub(super) streams: Vec<(String, String, PathBuf)>,
    /// The directories that have Raft groups.
    pub(super) groups: Vec<PathBuf>,
}

/// The configuration of a stream or consumer.
pub(super) const META: &str = "meta.inf";

impl Layout {
    /// Searches the whole tree, because each `/` in the name of an account adds a level.
    pub(super) fn read(directory: &Path) -> Result<Self> {
        let mut layout = Self { directory: directory.into(), streams: vec![], groups: vec![] };
        let mut pending = list(directory)?;
        while let Some((relative, path)) = pending.pop() {
            // Skip the stores of Ringmesh servers that share this store_dir. They have a lock file.
            if !path.is_dir() || path.ends_with("lost+found") || path.join("lock").is_file() {
                continue;
            }
            if let Some((parent, name)) = relative.rsplit_once('/') {
                if name == "_js_" && is_group_directory(&path)? {
                    layout.groups.push(path);
                    continue;
                }
                if let Some(account) = parent.strip_suffix("/streams") {
                    // A dot marks a stream that was being deleted.
                    if name.starts_with('.') {
                        continue;
                    }
                    // A directory that has lost its `meta.inf` is still a stream if it has message
                    // files. With neither, it may be part of an account's name, so the search goes
                    // on below it.
                    if !is_absent(&path.join(META))
                        || Blocks::list(&path, name, &Keyring::default())?.bytes() > 0
                    {
                        layout.streams.push((account.into(), name.into(), path));
                        continue;
                    }
                }
            }
            let children = list(&path)?.into_iter();
            pending.extend(children.map(|(name, path)| (format!("{relative}/{name}"), path)));
        }
        layout.streams.sort_unstable();
        layout.groups.sort_unstable();
        Ok(layout)
    }

    /// Whether nats-server has neither streams nor Raft groups here.
    pub(super) const fn is_empty(&self) -> bool {
        self.streams.is_empty() && self.groups.is_empty()
    }

    /// A digest that changes whenever a stream, a consumer or the cluster's metadata does. It
    /// ignores timestamps, which a copy of the volume need not preserve.
    pub(super) fn fingerprint(&self) -> Result<String> {
        let mut digest = Sha256::new();
        for (account, name, path) in &self.streams {
            digest.update(format!("{account}/{name}\n"));
            digest_files(path, &mut digest)?;
        }
        self.groups.iter().try_for_each(|path| digest_files(path, &mut digest))?;
        Ok(HEXLOWER.encode(&digest.finalize()))
    }
}

/// Whether a directory named `_js_` holds Raft groups. It could also be a stream with that name.
fn is_group_directory(path: &Path) -> Result<bool> {
    Ok(is_absent(&path.join(META)) && !list(path)?.is_empty())
}

fn digest_files(directory: &Path, digest: &mut Sha256) -> Result<()> {
    /// Message files (`.blk`) and `index.db` are large, but end with a checksum, so only this many
    /// of their last bytes are hashed.
    const TAIL_BYTES: u64 = 64;
    for (name, path) in list(directory)? {
        let metadata = path.metadata().map_err(Error::io(&path))?;
        if metadata.is_dir() {
            digest.update(format!("{name}/\n"));
            digest_files(&path, digest)?;
        } else if metadata.is_file() {
            digest.update(format!("{name} {}\n", metadata.len()));
            let has_checksum = name.ends_with(".blk") || name == "index.db";
            let start = if has_checksum { metadata.len().saturating_sub(TAIL_BYTES) } else { 0 };
            let read = File::open(&path).and_then(|mut file| {
                file.seek(SeekFrom::Start(start))?;
                let mut chunk = [0; 8192];
                loop {
                    match file.read(&mut chunk)? {
                        0 => return Ok(()),
                        len => digest.update(&chunk[..len]),
                    }
                }
            });
            read.map_err(Error::io(&path))?;
        }
    }
    Ok(())
}

/// The names and paths in a directory, sorted; none if there is no such directory.
pub(super) fn list(directory: &Path) -> Result<Vec<(String, PathBuf)>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if is_absence(&error) => return Ok(Vec::new()),
        other => other.map_err(Error::io(directory))?,
    };
    let mut all = Vec::new();
    for entry in entries {
        let entry = entry.map_err(Error::io(directory))?;
        all.push((entry.file_name().to_string_lossy().into_owned(), entry.path()));
    }
    all.sort_unstable();
    Ok(all)
}

pub(super) fn is_absence(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Unlike `!exists()`, false for a file that this user may not see.
pub(super) fn is_absent(path: &Path) -> bool {
    path.metadata().is_err_and(|error| is_absence(&error))
}

/// In nanoseconds since the Unix epoch.
pub(super) fn modified(metadata: &std::fs::Metadata) -> u64 {
    let seconds = u64::try_from(metadata.mtime()).unwrap_or(0);
    seconds.saturating_mul(SECOND).saturating_add(metadata.mtime_nsec().unsigned_abs())
}
