//! The storage backend of redb: a file of checksummed and optionally encrypted pages.
//!
//! The database holds the subject index, which must change atomically with the checkpoint that it
//! belongs to. A checkpoint takes effect when it is written to the shard's manifest. redb's header,
//! which points to the root of its tree, is therefore not written to this file. It stays in memory
//! and is stored in the manifest, so a commit takes effect when its checkpoint does, or not at all.
//! redb is copy-on-write: a commit leaves the pages of its *parent*, the commit that it builds on,
//! intact, so neither a torn write nor a failed attempt can damage the state that the manifest
//! names.
//!
//! A commit may, however, reuse the pages of its grandparent, and a reused page has a valid
//! checksum. To detect that, each commit first writes a *marker* with its own number and its
//! parent's. If the latest marker says "commit 8, parent 7", a manifest that names 7 or 8 can be
//! opened. A manifest that names 6 is refused, and the index is rebuilt.
//!
//! Page `n` is stored in slot `n` of the file as a frame. A `Sealer` writes frames, and a `Codec`
//! verifies and decrypts them. Slot 0 has the file header and two markers. Commits write the
//! markers alternately, so that a torn write leaves one intact.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use redb::{BackendError, StorageBackend};

use crate::error::{Error, Result};
use crate::frame::{Codec, FILE_HEADER, FileKind, Place, Sealer, u64_at};
use crate::io::{Access, File, Fs};

#[derive(Debug)]
pub(super) struct PageFile {
    file: File,
    codec: Codec,
    pub(super) id: u64,
    pub(super) slot_bytes: usize,
    /// The number of the latest commit that was started.
    started: AtomicU64,
    /// The oldest commit whose pages are intact. A worker holds the lock while it reads, which
    /// keeps a new commit from starting.
    oldest_intact: Mutex<u64>,
    /// The end of the last page written.
    size: AtomicU64,
}

/// One redb instance's view of a file. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Backend {
    pub(super) file: Arc<PageFile>,
    state: Arc<Mutex<FileView>>,
}

#[derive(Debug)]
struct FileView {
    header: Vec<u8>,
    /// The length as redb sees it. The file ends with the last page written.
    len: u64,
    /// `None` once the backend is read-only.
    sealer: Option<Sealer>,
    is_closed: bool,
    /// The first failure. redb would keep only its text, and callers need its kind.
    error: Option<Error>,
}

pub(super) const PAGE: usize = 4096;
const KIND_PAGE: u8 = 1;
const KIND_MARKER: u8 = 2;
/// The distance between the markers: each has a disk sector of its own.
const MARKER_BYTES: usize = 512;
/// How often a read is tried. A read error causes a rebuild of the index, which is too expensive
/// for a transient fault.
const READ_ATTEMPTS: usize = 3;

impl PageFile {
    pub(super) fn create(fs: &Fs, path: &Path, codec: &Codec, id: u64) -> Result<Arc<Self>> {
        let file = fs.create(path, Access::Random)?;
        file.write(0, &FileKind::Subjects.header(id))?;
        Ok(Arc::new(Self::new(file, codec, id, PAGE + codec.overhead())))
    }

    /// Opens a file, and checks that it has the pages of `commit`.
    pub(super) fn open(
        fs: &Fs,
        path: &Path,
        codec: &Codec,
        (id, slot_bytes, commit): (u64, usize, u64),
    ) -> Result<Arc<Self>> {
        let (file, size) = fs.open(path, Access::Random)?;
        let this = Self::new(file, codec, id, slot_bytes);
        let mut bytes = [0; 3 * MARKER_BYTES];
        this.read(0, &mut bytes)?;
        FileKind::Subjects.parse_header(path, &bytes[..FILE_HEADER])?;
        let markers = [MARKER_BYTES, 2 * MARKER_BYTES].into_iter().filter_map(|at| {
            let frame = codec.open(this.place(at as u64), &mut bytes[at..]).ok()?;
            let payload = bytes[at..].get(frame.payload).filter(|payload| payload.len() == 16)?;
            Some((u64_at(payload, 0), u64_at(payload, 8)))
        });
        let latest = markers.max().filter(|(started, parent)| [started, parent].contains(&&commit));
        let (started, _) =
            latest.ok_or_else(|| Error::corruption(path, 0, "it does not match the manifest"))?;
        this.started.store(started, Ordering::Relaxed);
        this.size.store(size, Ordering::Relaxed);
        Ok(Arc::new(this))
    }

    fn new(file: File, codec: &Codec, id: u64, slot_bytes: usize) -> Self {
        Self {
            file,
            codec: codec.clone(),
            id,
            slot_bytes,
            started: AtomicU64::new(0),
            oldest_intact: Mutex::new(0),
            size: AtomicU64::new(0),
        }
    }

    /// Writes the marker of a new commit, and returns the commit's number. From then on, the pages
    /// of every earlier commit except `parent` may be overwritten.
    pub(super) fn start_commit(&self, parent: u64, sealer: &Sealer) -> Result<u64> {
        *lock(&self.oldest_intact) = parent;
        let commit = self.started.fetch_add(1, Ordering::Relaxed) + 1;
        let at = (1 + commit % 2) * MARKER_BYTES as u64;
        let mut frame = Vec::new();
        let payload = [commit.to_le_bytes(), parent.to_le_bytes()].concat();
        sealer.append(&mut frame, KIND_MARKER, self.place(at), &payload);
        self.file.write(at, &frame)?;
        if parent + 1 != commit {
            // Say this is commit 9 with parent 7. The checkpoint of commit 8 has failed, but may
            // have reached the manifest all the same. Commit 9 overwrites the pages of 8, so the
            // marker that rules out 8 must be durable first.
            self.sync()?;
        }
        Ok(commit)
    }

    /// Keeps the pages of `commit` from being reused while the guard lives, by blocking
    /// `start_commit`. Returns `None` if they may have been reused already.
    pub(super) fn pin(&self, commit: u64) -> Option<MutexGuard<'_, u64>> {
        Some(lock(&self.oldest_intact)).filter(|oldest| **oldest <= commit)
    }

    pub(super) fn sync(&self) -> Result<()> {
        self.file.sync()
    }

    pub(super) fn size(&self) -> u64 {
        self.size.load(Ordering::Relaxed)
    }

    pub(super) fn corruption(&self, offset: u64, reason: impl ToString) -> Error {
        Error::corruption(self.file.path(), offset, reason.to_string())
    }

    /// Reads and verifies pages. Every failure is reported as corruption, because the remedy for an
    /// unreadable page is the same: a rebuild.
    fn read_pages(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        let mut at = self.slot_of(offset)?;
        let mut slots = vec![0; out.len().div_ceil(PAGE) * self.slot_bytes];
        self.read(at, &mut slots)?;
        for (page, slot) in out.chunks_mut(PAGE).zip(slots.chunks_mut(self.slot_bytes)) {
            let frame = self.codec.open(self.place(at), slot).ok();
            let frame =
                frame.filter(|frame| frame.kind == KIND_PAGE && frame.payload.len() == PAGE);
            let frame = frame.ok_or_else(|| self.corruption(at, "checksum mismatch"))?;
            page.copy_from_slice(&slot[frame.payload][..page.len()]);
            at += self.slot_bytes as u64;
        }
        Ok(())
    }

    fn write_pages(&self, offset: u64, data: &[u8], sealer: &Sealer) -> Result<()> {
        assert!(data.len().is_multiple_of(PAGE), "redb writes whole pages");
        let start = self.slot_of(offset)?;
        let mut slots = Vec::new();
        for page in data.chunks(PAGE) {
            let place = self.place(start + slots.len() as u64);
            sealer.append(&mut slots, KIND_PAGE, place, page);
        }
        self.size.fetch_max(start + slots.len() as u64, Ordering::Relaxed);
        self.file.write(start, &slots)
    }

    fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        let mut result = self.file.read_into(at, bytes);
        for _ in 1..READ_ATTEMPTS {
            result = result.or_else(|_| self.file.read_into(at, bytes));
        }
        result.map(drop).map_err(|error| self.corruption(at, error))
    }

    fn slot_of(&self, offset: u64) -> Result<u64> {
        if !offset.is_multiple_of(PAGE as u64) {
            return Err(self.corruption(offset, "unaligned page"));
        }
        Ok(offset / PAGE as u64 * self.slot_bytes as u64)
    }

    const fn place(&self, offset: u64) -> Place {
        Place { file: self.id, offset }
    }
}

impl Backend {
    /// Creates a backend. An empty header and length make a new database, and without a sealer the
    /// backend is read-only.
    pub(super) fn new(
        file: Arc<PageFile>,
        header: &[u8],
        len: u64,
        sealer: Option<Sealer>,
    ) -> Self {
        let state =
            FileView { header: header.to_vec(), len, sealer, is_closed: false, error: None };
        Self { file, state: Arc::new(Mutex::new(state)) }
    }

    /// Refuses all further I/O. redb commits when it is dropped, by which time the pages that it
    /// would read may have been reused.
    pub(super) fn detach(&self) {
        let mut state = lock(&self.state);
        state.sealer = None;
        state.is_closed = true;
    }

    /// Refuses further writes, and returns the header and the length.
    pub(super) fn make_read_only(&self) -> (Vec<u8>, u64) {
        let mut state = lock(&self.state);
        state.sealer = None;
        (state.header.clone(), state.len)
    }

    /// The cause of an error that redb returned.
    pub(super) fn explain(&self, error: &redb::Error) -> Error {
        lock(&self.state).error.clone().unwrap_or_else(|| self.file.corruption(0, error))
    }

    fn record(&self, error: Error) -> BackendError {
        lock(&self.state).error.get_or_insert_with(|| error.clone());
        BackendError::Other(Box::new(error))
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(lock(&self.state).len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if lock(&self.state).is_closed {
            return Err(BackendError::Unsupported);
        }
        // Offset 0 is redb's header, which is kept in memory.
        if offset > 0 {
            return self.file.read_pages(offset, out).map_err(|error| self.record(error));
        }
        out.fill(0);
        out.iter_mut().zip(&lock(&self.state).header).for_each(|(out, byte)| *out = *byte);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        lock(&self.state).len = len;
        Ok(())
    }

    /// Does nothing. Recovery cannot reach the new pages until the manifest names them, so it is
    /// enough that the checkpoint syncs the file once, before it writes the manifest.
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if offset == 0 {
            assert!(data.len() <= PAGE, "redb writes its header separately");
            lock(&self.state).header = data.to_vec();
            return Ok(());
        }
        let sealer = lock(&self.state).sealer.clone().ok_or(BackendError::Unsupported)?;
        self.file.write_pages(offset, data, &sealer).map_err(|error| self.record(error))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
