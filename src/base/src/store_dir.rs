//! Where Ringmesh keeps its files below a `store_dir`.

use std::fs;
use std::path::{Path, PathBuf};

/// The directory of the storage engine, in a server's [`home`].
pub const STORE: &str = "store";
/// The [`home`] of a store that was converted from nats-server's, beside `<store_dir>/jetstream`.
pub const CONVERTED: &str = "jetstream-ringmesh";
/// A file in [`CONVERTED`] with one line for each source: its fingerprint and, unless it is beside
/// the store, its path.
pub const SOURCES: &str = "imported-from";

/// The directory with Ringmesh's files, given `<store_dir>/jetstream`: that one, unless a
/// nats-server store was converted.
#[must_use]
pub fn home(directory: &Path) -> PathBuf {
    let converted = directory.with_file_name(CONVERTED);
    if converted.exists() { converted } else { directory.into() }
}

/// The bytes of the files below a directory.
#[must_use]
pub fn disk_usage(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(size).sum()
}
