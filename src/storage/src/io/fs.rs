//! Blocking file access with typed errors, for jobs and recovery.
//!
//! All writes of jobs pass through [`File::write`], which keeps them from piling up ahead of the
//! WAL. Left alone, the kernel would collect them in the page cache, and an fsync would hand tens
//! of megabytes to the disk at once. A file is instead *written back* in steps, within the bound of
//! the [`IoBound`]: consecutive writes as soon as they fill a step, and the rest before the fsync.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use ringmesh_ring::file::{Access, Disk, Preallocation, WriteBack};
use ringmesh_ring::{Errno, FileOp, FileOutcome, OwnedFile};

use super::bound::{IN_FLIGHT_BYTES_MAX, IoBound, Permit, Priority};
use super::dirty::DirtyRanges;
use crate::error::{Error, Result};

/// The pause between attempts while the system is short of memory or descriptors. With
/// `RETRIES_MAX`, an operation keeps trying for an hour.
const RETRY_DELAY: Duration = Duration::from_millis(20);
const RETRIES_MAX: u32 = 180_000;

/// A disk. Its methods block, and it may be used from any thread.
#[derive(Clone, Debug)]
pub(crate) struct Fs {
    shared: Arc<Shared>,
    /// See [`Fs::for_worker`].
    waits_for_descriptors: bool,
    /// The priority of the files that this handle opens.
    priority: Priority,
}

/// An open file, which closes when the last clone is dropped. Most methods block.
#[derive(Clone, Debug)]
pub(crate) struct File(Arc<Handle>);

#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    io_bound: IoBound,
    /// Files that a worker thread is to close. Closing an unlinked file frees its blocks, which is
    /// too slow for the shard. If this is `None`, files are closed at once.
    closing: Mutex<Option<Vec<OwnedFile>>>,
}

#[derive(Debug)]
struct Handle {
    fs: Fs,
    path: PathBuf,
    id: ringmesh_ring::File,
    owned: Option<OwnedFile>,
    access: Access,
    dirty: Mutex<DirtyRanges>,
    /// The error of a failed write-back. The kernel does not repeat it, so [`File::sync`] does.
    write_error: OnceLock<Errno>,
}

impl Fs {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self::with_io_bound(disk, IoBound::default())
    }

    /// A disk whose background I/O counts towards the bound of a running store.
    pub(crate) fn with_io_bound(disk: Arc<dyn Disk>, io_bound: IoBound) -> Self {
        let shared = Arc::new(Shared { disk, io_bound, closing: Mutex::new(None) });
        Self { shared, waits_for_descriptors: false, priority: Priority::Normal }
    }

    /// A handle that waits while the process is out of file descriptors, so that a flood of
    /// connections stalls the store instead of failing it. The shard itself must not use such a
    /// handle, because it is the thread that would close those connections.
    pub(crate) fn for_worker(&self) -> Self {
        Self { waits_for_descriptors: true, ..self.clone() }
    }

    pub(crate) fn with_priority(&self, priority: Priority) -> Self {
        Self { priority, ..self.clone() }
    }

    /// Opens an existing file for reading and writing, and returns its size.
    pub(crate) fn open(&self, path: &Path, access: Access) -> Result<(File, u64)> {
        let op = || FileOp::Open { path: path.into(), access };
        self.patiently(|| self.opened(path, access, "open", self.shared.disk.run(op())))
    }

    /// Creates or empties a file, and creates its directories. None of that is durable.
    pub(crate) fn create(&self, path: &Path, access: Access) -> Result<File> {
        let op = || FileOp::CreateEmpty { path: path.into(), access };
        let (file, _) =
            self.patiently(|| self.opened(path, access, "create", self.shared.disk.run(op())))?;
        Ok(file)
    }

    /// Durably creates a file of zeros, which must not exist yet.
    pub(crate) fn preallocate(
        &self,
        path: &Path,
        size: u64,
        preallocation: Preallocation,
        access: Access,
    ) -> Result<File> {
        let op = || FileOp::Create { path: path.into(), size, preallocation, access };
        let (file, _) =
            self.patiently(|| self.opened(path, access, "create", self.shared.disk.run(op())))?;
        Ok(file)
    }

    /// Reads a whole file.
    pub(crate) fn read(&self, path: &Path) -> Result<Vec<u8>> {
        let (file, size) = self.open(path, Access::Cached)?;
        file.read(0, usize::try_from(size).unwrap_or(usize::MAX))
    }

    /// Atomically and durably creates or replaces a small file.
    pub(crate) fn replace(&self, path: &Path, bytes: impl AsRef<[u8]>) -> Result<()> {
        self.run(path, "write", || FileOp::Replace {
            path: path.into(),
            bytes: bytes.as_ref().to_vec(),
        })
    }

    /// Renames a file within its directory.
    pub(crate) fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.run(from, "rename", || FileOp::Rename { from: from.into(), to: to.into() })
    }

    /// Removes a file if it exists.
    pub(crate) fn remove(&self, path: &Path) -> Result<()> {
        unless_missing(self.run(path, "remove", || FileOp::Remove { path: path.into() }))
    }

    /// Removes the file of an operation that has failed. If that fails too, the file only wastes
    /// space, and the caller still has the first error to report.
    pub(crate) fn discard(&self, path: &Path) {
        if let Err(error) = self.remove(path) {
            tracing::warn!("An unused file stays: {error}");
        }
    }

    /// Removes a directory with its contents if it exists.
    pub(crate) fn remove_directory(&self, path: &Path) -> Result<()> {
        unless_missing(self.run(path, "remove", || FileOp::RemoveDirectory { path: path.into() }))
    }

    /// Makes the entries in a directory durable, but not its own entry in its parent.
    pub(crate) fn sync_directory(&self, path: &Path) -> Result<()> {
        let attempt = || {
            let outcome = self.shared.disk.run(FileOp::SyncDirectory { path: path.into() });
            outcome.error().map_or(Ok(()), |errno| Err(Error::fsync(path, errno)))
        };
        // A failed fsync must never be retried, because a second call may succeed although the data
        // is lost. The operation first opens the directory, so only a lack of descriptors proves
        // that we never got as far as the fsync.
        retry(attempt, |error| self.waits_after(error))
    }

    /// The sorted file names in a directory; empty if it does not exist.
    pub(crate) fn list(&self, path: &Path) -> Result<Vec<String>> {
        self.patiently(|| self.shared.disk.list(path).map_err(|error| list_error(path, &error)))
    }

    /// The sorted names of the subdirectories.
    pub(crate) fn list_directories(&self, path: &Path) -> Result<Vec<String>> {
        self.patiently(|| {
            self.shared.disk.list_directories(path).map_err(|error| list_error(path, &error))
        })
    }

    pub(crate) fn free_space(&self, path: &Path) -> Result<u64> {
        self.patiently(|| {
            self.shared.disk.free_space(path).map_err(|errno| Error::io(path, "stat", errno))
        })
    }

    pub(crate) fn disk(&self) -> &Arc<dyn Disk> {
        &self.shared.disk
    }

    pub(crate) fn io_bound(&self) -> &IoBound {
        &self.shared.io_bound
    }

    pub(super) fn opened(
        &self,
        path: &Path,
        access: Access,
        operation: &'static str,
        outcome: FileOutcome,
    ) -> Result<(File, u64)> {
        let FileOutcome::Opened { result } = outcome else {
            unreachable!("the outcome of an open")
        };
        let (owned, size) = result.map_err(|errno| Error::io(path, operation, errno))?;
        let handle = Handle {
            fs: self.clone(),
            path: path.into(),
            id: owned.id(),
            owned: Some(owned),
            access,
            dirty: Mutex::default(),
            write_error: OnceLock::new(),
        };
        Ok((File(Arc::new(handle)), size))
    }

    pub(super) fn closing(&self) -> MutexGuard<'_, Option<Vec<OwnedFile>>> {
        self.shared.closing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Repeats an operation while the system is short of memory, or of descriptors if this handle
    /// [may wait](Self::for_worker) for those. Such an error does not mean that the disk has
    /// failed.
    fn patiently<T>(&self, attempt: impl FnMut() -> Result<T>) -> Result<T> {
        retry(attempt, |error| error.is_out_of_memory() || self.waits_after(error))
    }

    const fn waits_after(&self, error: &Error) -> bool {
        self.waits_for_descriptors && error.is_out_of_descriptors()
    }

    fn run(&self, path: &Path, operation: &'static str, op: impl Fn() -> FileOp) -> Result<()> {
        self.patiently(|| {
            let outcome = self.shared.disk.run(op());
            outcome.error().map_or(Ok(()), |errno| Err(Error::io(path, operation, errno)))
        })
    }
}

impl File {
    /// The path by which the file was opened.
    pub(crate) fn path(&self) -> &Path {
        &self.0.path
    }

    pub(crate) fn id(&self) -> ringmesh_ring::File {
        self.0.id
    }

    /// Reads `len` bytes, or fewer at the end of the file.
    pub(crate) fn read(&self, at: u64, len: usize) -> Result<Vec<u8>> {
        self.0.fs.patiently(|| {
            let result = self.0.fs.disk().read_to_vec(self.id(), at, len);
            result.map_err(|errno| Error::io(self.path(), "read", errno))
        })
    }

    /// Fills `bytes`, or reads up to the end of the file, and returns the count.
    pub(crate) fn read_into(&self, at: u64, bytes: &mut [u8]) -> Result<usize> {
        self.0.fs.patiently(|| {
            let result = self.0.fs.disk().read_at(self.id(), at, bytes);
            result.map_err(|errno| Error::io(self.path(), "read", errno))
        })
    }

    /// Like [`read_into`](Self::read_into), within the [`IoBound`]. Neither the shard
    /// nor a job of `Queue::Short` may call this, because clients would wait behind it.
    pub(crate) fn read_bounded(&self, at: u64, bytes: &mut [u8]) -> Result<usize> {
        let mut count = 0;
        let offsets = (at..).step_by(IN_FLIGHT_BYTES_MAX);
        for (step, at) in bytes.chunks_mut(IN_FLIGHT_BYTES_MAX).zip(offsets) {
            let _permit = self.acquire(step.len());
            // The read makes several system calls, each of which would wait for the disk in turn.
            self.prefetch(at..at + step.len() as u64);
            count += self.read_into(at, step)?;
        }
        Ok(count)
    }

    /// Starts to read `range` into the page cache, regardless of the [`IoBound`].
    pub(crate) fn prefetch(&self, range: Range<u64>) {
        self.0.fs.disk().prefetch(self.id(), range);
    }

    /// Fills `bytes` without waiting for the disk. Returns whether the page cache had them all.
    pub(crate) fn read_cached(&self, at: u64, bytes: &mut [u8]) -> bool {
        self.0.fs.disk().read_cached(self.id(), at, bytes) == bytes.len()
    }

    /// Writes all bytes, not durably. The write may wait for the disk, and can then fail like
    /// [`sync`](Self::sync).
    pub(crate) fn write(&self, at: u64, bytes: &[u8]) -> Result<()> {
        let steps = bytes.chunks(IN_FLIGHT_BYTES_MAX).zip((at..).step_by(IN_FLIGHT_BYTES_MAX));
        for (step, at) in steps {
            let is_direct = self.0.access == Access::Direct;
            self.0.fs.patiently(|| {
                let _permit = is_direct.then(|| self.acquire(step.len()));
                let result = self.0.fs.disk().write_at(self.id(), at, step);
                result.map_err(|errno| Error::io(self.path(), "write", errno))
            })?;
            if is_direct {
                continue;
            }
            let dirty = self.dirty().insert(at..at + step.len() as u64);
            if dirty.end - dirty.start >= IN_FLIGHT_BYTES_MAX as u64 {
                self.write_back_step(dirty.start..dirty.start + 1)?;
            }
        }
        Ok(())
    }

    /// Writes back the last consecutive writes, if they have at least `bytes_min`. It fails like
    /// [`sync`](Self::sync).
    pub(crate) fn write_back_tail(&self, bytes_min: u64) -> Result<()> {
        let tail = self.dirty().last().filter(|tail| tail.end - tail.start >= bytes_min);
        tail.map_or(Ok(()), |tail| self.write_back(tail))
    }

    /// Writes back a range, which may have been written through the ring or another descriptor. It
    /// fails like [`sync`](Self::sync).
    pub(crate) fn write_back(&self, range: Range<u64>) -> Result<()> {
        let dirty = self.dirty().insert(range);
        while self.write_back_step(dirty.clone())? {}
        Ok(())
    }

    pub(crate) fn truncate(&self, size: u64) -> Result<()> {
        self.0.fs.run(self.path(), "truncate", || FileOp::Truncate { file: self.id(), size })
    }

    /// `fdatasync`. Never retry it after an error: the kernel may have dropped the dirty pages, so
    /// a second call would succeed without them.
    pub(crate) fn sync(&self) -> Result<()> {
        while self.0.fs.io_bound().is_in_force() && self.write_back_step(0..u64::MAX)? {}
        *self.dirty() = DirtyRanges::default();
        let outcome = self.0.fs.disk().run(FileOp::Flush { file: self.id() });
        let error = self.0.write_error.get().copied().or_else(|| outcome.error());
        error.map_or(Ok(()), |errno| Err(Error::fsync(self.path(), errno)))
    }

    /// Writes back one step of the dirty ranges that start within `starts`. Returns whether there
    /// was any.
    fn write_back_step(&self, starts: Range<u64>) -> Result<bool> {
        let Some(step) = self.dirty().take_step(starts) else { return Ok(false) };
        let io_bound = self.0.fs.io_bound();
        let _permit = self.acquire(step.cost);
        // Without the bound we still start the write-back. Otherwise a publisher that arrives later
        // could find the fsync of all these pages ahead of it.
        let until = if io_bound.is_in_force() { WriteBack::Completed } else { WriteBack::Started };
        match self.0.fs.disk().write_back(self.id(), step.range, until) {
            Ok(()) => Ok(true),
            Err(errno) => Err(Error::fsync(self.path(), *self.0.write_error.get_or_init(|| errno))),
        }
    }

    fn acquire(&self, bytes: usize) -> Option<Permit<'_>> {
        self.0.fs.io_bound().acquire(self.0.fs.priority, bytes)
    }

    fn dirty(&self) -> MutexGuard<'_, DirtyRanges> {
        self.0.dirty.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let Some(file) = self.owned.take() else { return };
        if let Some(closing) = &mut *self.fs.closing() {
            return closing.push(file);
        }
        self.fs.disk().run(FileOp::Close { file });
    }
}

fn retry<T>(
    mut attempt: impl FnMut() -> Result<T>,
    is_temporary: impl Fn(&Error) -> bool,
) -> Result<T> {
    for count in 0..RETRIES_MAX {
        match attempt() {
            Err(error) if is_temporary(&error) => {
                if count == 0 {
                    tracing::warn!("Storage waits for the system's resources: {error}");
                }
            }
            result => return result,
        }
        #[expect(clippy::disallowed_methods, reason = "no event tells when the shortage ends")]
        std::thread::sleep(RETRY_DELAY);
    }
    attempt()
}

fn unless_missing(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

fn list_error(path: &Path, error: &std::io::Error) -> Error {
    Error::io(path, "list", error.raw_os_error().map_or(Errno::IO, Errno))
}
