//! Where Ringmesh keeps its files below a `store_dir`.
//!
//! Normally that is `<store_dir>/jetstream`, the directory that nats-server uses too. If
//! nats-server has already left a store there, Ringmesh converts it into
//! `<store_dir>/jetstream/$G/ringmesh` and leaves the original unchanged, so that the operator can
//! go back.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// The directory of JetStream below a `store_dir`.
pub const JETSTREAM: &str = "jetstream";
/// The directory of the storage engine, in a server's [`home`].
pub const STORE: &str = "store";
/// The [`home`] of a store that was converted from nats-server's, below `<store_dir>/jetstream`.
///
/// It is inside that directory, because the volume may be mounted there. nats-server takes every
/// entry of the directory for an account, and fails `/healthz` if there is no such account. The
/// account `$G` always exists, and nats-server ignores unknown entries below an account.
pub const CONVERTED: &str = "$G/ringmesh";
/// A file in [`CONVERTED`] that lists the nats-server stores that were converted. Each line has a
/// store's fingerprint, and also its path unless that store is in the same `store_dir`.
pub const SOURCES: &str = "imported-from";
/// The mode of a store's directories.
pub const PRIVATE: u32 = 0o700;

/// The directory of JetStream for a configured `store_dir`. That is `<store_dir>/jetstream`, unless
/// that has no files and `store_dir` itself holds a store of Ringmesh or nats-server.
///
/// The exception is for this case. A server that runs with `-sd /data` logs `/data/jetstream` as
/// its store directory, and an operator copies that path into `store_dir`. nats-server then still
/// finds its streams, so Ringmesh must not start empty in `/data/jetstream/jetstream`.
#[must_use]
pub fn locate(store_dir: &Path) -> PathBuf {
    let inner = store_dir.join(JETSTREAM);
    if is_unused(&home(&inner)) && (has_store(&home(store_dir)) || has_accounts(store_dir)) {
        store_dir.components().collect()
    } else {
        inner
    }
}

/// Whether a directory is absent or empty. One that cannot be read may hold anything.
fn is_unused(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Whether a directory is the [`home`] of a Ringmesh store.
#[must_use]
pub fn has_store(home: &Path) -> bool {
    home.join(STORE).join("shards").is_dir()
}

/// Whether the accounts of a nats-server are directly in a directory.
fn has_accounts(directory: &Path) -> bool {
    let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    entries(directory).any(|account| {
        let path = account.path();
        path.join("_js_").is_dir()
            || entries(&path.join("streams")).any(|stream| stream.path().join("meta.inf").exists())
    })
}

/// The directory with Ringmesh's files. `directory` is `<store_dir>/jetstream`, and is also the
/// result, unless a nats-server store was converted.
#[must_use]
pub fn home(directory: &Path) -> PathBuf {
    let converted = directory.join(CONVERTED);
    if converted.exists() { converted } else { directory.into() }
}

/// Fails if a development build has converted a store into `jetstream-ringmesh`, in or beside
/// `directory`, which is `<store_dir>/jetstream`. A server that overlooked that store would start
/// empty or import the originals again, and lack the messages stored since the first import.
///
/// # Errors
/// The text tells the operator where to move the store.
pub fn refuse_misplaced(directory: &Path) -> Result<(), String> {
    // `store_dir` may itself end in `jetstream`; see `locate`.
    let named = directory.ancestors().take_while(|path| path.ends_with(JETSTREAM));
    for parent in named.filter_map(Path::parent).chain([directory]) {
        let misplaced = parent.join("jetstream-ringmesh");
        if misplaced.exists() {
            return Err(format!(
                "'{}' is where development builds kept an imported store. To use that store, \
                 rename it to '{}', and create the directories above that first. To go on without \
                 its messages, move it elsewhere",
                misplaced.display(),
                directory.join(CONVERTED).display()
            ));
        }
    }
    Ok(())
}

/// Creates the missing directories of `path`, which only their owner can enter. The names, sizes and
/// times of a store's files would tell other users of the host what its clients do.
///
/// # Errors
/// If a directory cannot be created.
pub fn create_private(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(PRIVATE).create(path)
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
