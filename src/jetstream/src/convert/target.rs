//! Where the Ringmesh store that is converted from a nats-server store is built and kept.
//!
//! The store is built under another name and then renamed to [`CONVERTED`], so its existence means
//! that the conversion is done.
//!
//! `target` is always `<store_dir>/jetstream`, and `home(target)` is the converted store if there
//! is one, and otherwise `target` itself. The marker file `SOURCES` in the converted store has a
//! fingerprint for each nats-server directory that was read. It shows whether an interrupted
//! conversion can continue, and whether nats-server has run since.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use ringmesh_base::store_dir::{CONVERTED, SOURCES, STORE, create_private, disk_usage, home};
use rustix::fs::{FlockOperation, flock, statvfs};

use super::layout::{Layout, is_absence};
use super::source::SourceStream;
use super::{Error, Result};

/// The space that an empty store needs for its WAL, its index and its reserve.
const OVERHEAD_BYTES: u64 = 4 << 20;

/// A file in the converted store, with a line `account > stream` for each stream that was left out.
const SKIPPED: &str = "not-imported";

const DONE: &str = "an import has been done here. To repeat it and lose the present streams, \
    remove this directory";
const IN_USE: &str = "Ringmesh already has a store here, which an import would hide. Move it out \
    of store_dir, or use another store_dir";
const BUSY: &str = "another import is running here";

/// The directory in which a conversion builds its store, and the lock that keeps a second
/// conversion out of the same `store_dir`.
pub(super) struct Staging {
    path: PathBuf,
    /// The open `target`, which holds the lock.
    target: File,
}

impl Staging {
    pub(super) fn lock(target: &Path) -> Result<Self> {
        let file = create_private(target).and_then(|()| File::open(target));
        let file = file.map_err(Error::io(target))?;
        // Fail only if another process has the lock. Some network file systems cannot lock
        // directories at all.
        if flock(&file, FlockOperation::NonBlockingLockExclusive)
            == Err(rustix::io::Errno::WOULDBLOCK)
        {
            return Err(Error::Refused(target.into(), BUSY));
        }
        check_usable(target)?;
        Ok(Self { path: partial(target), target: file })
    }

    /// Creates the staging directory. If an interrupted conversion has left one, its work is kept
    /// only if the nats-server directories still have the same `fingerprint`.
    pub(super) fn prepare(&self, fingerprint: &str) -> Result<()> {
        let marker = self.path.join(SOURCES);
        if fs::read_to_string(&marker).is_ok_and(|recorded| recorded == fingerprint) {
            return Ok(());
        }
        self.discard();
        create_private(&self.path).map_err(Error::io(&self.path))?;
        write_durably(&marker, fingerprint)
    }

    /// Records the streams that have files in `layouts` but are not `imported`, for
    /// [`find_skipped`].
    pub(super) fn record_skipped(
        &self,
        layouts: &[Layout],
        imported: &[SourceStream],
    ) -> Result<()> {
        let found = layouts.iter().flat_map(|layout| &layout.streams);
        let mut skipped: BTreeSet<_> =
            found.map(|(account, name, _)| label(account, name)).collect();
        for stream in imported {
            skipped.remove(&label(&stream.account, &stream.config.name));
        }
        let lines: String = skipped.into_iter().map(|label| label + "\n").collect();
        write_durably(&self.path.join(SKIPPED), &lines)
    }

    pub(super) fn store(&self) -> PathBuf {
        self.path.join(STORE)
    }

    /// Completes the conversion, durably.
    pub(super) fn publish(&self) -> Result<()> {
        File::open(&self.path)
            .and_then(|directory| directory.sync_all())
            .and_then(|()| fs::rename(&self.path, self.path.with_extension("")))
            .and_then(|()| File::open(parent_of(&self.path))?.sync_all())
            .and_then(|()| self.target.sync_all())
            .map_err(Error::io(&self.path))
    }

    pub(super) fn discard(&self) {
        // The marker goes first, so that a half-removed store is never resumed.
        let removed = match fs::remove_file(self.path.join(SOURCES)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => fs::remove_dir_all(&self.path),
        };
        if let Some(error) = removed.err().filter(|_| self.path.exists()) {
            tracing::warn!("Cannot remove {}: {error}", self.path.display());
        }
    }
}

fn write_durably(path: &Path, text: &str) -> Result<()> {
    let written = File::create(path).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    written.map_err(Error::io(path))
}

fn label(account: &str, stream: &str) -> String {
    format!("{account} > {stream}")
}

/// The directories of the streams in `layout` that the conversion into `home` has left out.
pub(super) fn find_skipped<'a>(home: &Path, layout: &'a Layout) -> Vec<&'a Path> {
    // The list only feeds a warning, so an unreadable list must not stop the server.
    let lines = fs::read_to_string(home.join(SKIPPED)).unwrap_or_default();
    let skipped: BTreeSet<_> = lines.lines().collect();
    let streams = layout.streams.iter();
    let streams = streams.filter(|(account, name, _)| skipped.contains(&*label(account, name)));
    streams.map(|(.., path)| path.as_path()).collect()
}

/// The directory of an unfinished conversion.
fn partial(target: &Path) -> PathBuf {
    target.join(CONVERTED).with_extension("partial")
}

/// Fails if the server already has a Ringmesh store.
pub(super) fn check_usable(target: &Path) -> Result<()> {
    let home = home(target);
    let store = target.join(STORE);
    if home != target {
        return Err(Error::Refused(home, DONE));
    }
    // A nats-server account may have the same name as our store directory. It then contains
    // `streams`.
    if store.exists() && !store.join("streams").exists() {
        return Err(Error::Refused(store, IN_USE));
    }
    Ok(())
}

/// Fails unless a copy of this many bytes of message blocks is likely to fit.
pub(super) fn check_space(target: &Path, bytes: u64) -> Result<()> {
    let partial = partial(target);
    let Some(disk) = partial.ancestors().find_map(|path| statvfs(path).ok()) else { return Ok(()) };
    // The files of an interrupted conversion are reused or deleted, so their space is available.
    let available = disk.f_bavail.saturating_mul(disk.f_frsize) + disk_usage(&partial);
    let required = bytes + bytes / 10 + OVERHEAD_BYTES;
    if required > available {
        return Err(Error::NoSpace(target.into(), Some((required, available))));
    }
    Ok(())
}

/// What [`SOURCES`] records of these nats-server directories: for each, a line with its fingerprint
/// and its path.
pub(super) fn fingerprint(layouts: &[Layout], target: &Path) -> Result<String> {
    let target = target.canonicalize().ok();
    let mut lines = String::new();
    for layout in layouts {
        lines += &layout.fingerprint()?;
        let path = layout.directory.canonicalize().map_err(Error::io(&layout.directory))?;
        // Record no path for the target's own directory, so that the record stays valid if the
        // whole `store_dir` is moved or copied.
        if Some(&path) != target.as_ref() {
            lines += &format!(" {}", path.display());
        }
        lines.push('\n');
    }
    Ok(lines)
}

/// Finds a source directory in which nats-server has written since the conversion. A directory
/// whose streams the operator has deleted does not count, even if its Raft groups remain. The
/// operator can turn the check off by removing [`SOURCES`].
pub(super) fn find_changed_source(target: &Path) -> Result<Option<PathBuf>> {
    let marker = home(target).join(SOURCES);
    let lines = match fs::read_to_string(&marker) {
        Err(error) if is_absence(&error) => return Ok(None),
        other => other.map_err(Error::io(&marker))?,
    };
    let records = lines.lines().map(|line| line.split_once(' ').unwrap_or((line, "")));
    let (fingerprints, paths): (Vec<_>, Vec<_>) = records.unzip();
    let elsewhere = paths.into_iter().filter(|path| !path.is_empty()).map(Path::new);
    for directory in elsewhere.chain([target]) {
        let layout = Layout::read(directory)?;
        if !layout.streams.is_empty() && !fingerprints.contains(&layout.fingerprint()?.as_str()) {
            return Ok(Some(directory.into()));
        }
    }
    Ok(None)
}

fn parent_of(directory: &Path) -> &Path {
    directory
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or_else(|| Path::new("."))
}
