//! The files of a WAL: their preparation, rotation and recycling.
//!
//! The WAL writes its blocks to preallocated files. Worker threads prepare the next files ahead of
//! time, so that an append does not wait for an allocation. During a burst of writes, new files are
//! made larger. Once a checkpoint has made a file obsolete, it is recycled under a new number.
//!
//! The WAL writes only into blocks of the disk that have been written before, so a new file is
//! filled with zeros. The first write to any other block changes the file's metadata, and its fsync
//! then waits for the file system's journal: three writes in series instead of one. The exception
//! is a WAL with a [backlog](Options::wal_backlog_bytes). Its records wait for bandwidth, of which
//! the zeros would take as much as the blocks, so its new files are only reserved. So are the files
//! of a WAL with a sync interval while it rarely syncs.
//!
//! A recycled file still holds old messages, and keeps its size. To erase a message securely or to
//! free disk space, the store therefore asks for a *renewal*: the WAL moves on to small, newly
//! created files, and all earlier files are deleted instead of recycled.
//!
//! A file gets its numbered name only once it is allocated and has a durable header, so a missing
//! or short file is always damage. The checksums of its blocks cover its number, which invalidates
//! the old blocks of a recycled file.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringmesh_ring::file::{PAGE, Preallocation};
use ringmesh_ring::{Errno, Time};

use crate::Options;
use crate::error::{Error, Result};
use crate::frame::{FILE_HEADER, FileKind, Place, u64_at};
use crate::io::{Access, File, Fs, IN_FLIGHT_BYTES_MAX, Io, Pages, Priority, Queue, Task};

/// The offset of a file's first block.
pub(super) const FIRST_BLOCK: u64 = PAGE as u64;
/// How long to wait after the disk was full.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The files that are prepared ahead of the writer.
const READY_FILES: usize = 2;
/// A new file is sized to last this long, but grows by at most `GROWTH_FACTOR` at each rotation.
const GROWTH_PERIOD: Duration = Duration::from_secs(2);
const GROWTH_FACTOR: u64 = 4;
/// The mean bytes per fsync below which blocks are *small*. They are then mostly padding, so a
/// checkpoint has little to write, and starts early. How files are allocated does not depend on this.
const SMALL_BLOCK_BYTES: u64 = 2 * PAGE as u64;
/// About what an fsync writes to the file system's journal if the file was only reserved. A WAL
/// with a sync interval gets zeros if it writes less than this between two fsyncs.
const JOURNAL_BYTES: u64 = 32 << 10;
/// Without a backlog, a new file is at most a quarter of what has been written since the last
/// renewal.
///
/// The files that are ready when a burst ends were prepared in vain, so they should be small. But a
/// file takes about eight writes besides its zeros, so a lone publisher of 200 kB outruns small
/// files. Once the WAL has waited for a file, a new file may be as large as all that was written.
const BURST_DIVISOR: u64 = 4;
/// The size of a direct write of zeros. It keeps up with a lone publisher of the largest messages
/// that give the WAL no backlog.
const ZERO_FILL_BYTES: usize = IN_FLIGHT_BYTES_MAX / 2;
/// The name of a new file until it is complete and gets its number.
const TEMPORARY: &str = "new";

/// The directory of one WAL.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    pub(crate) directory: PathBuf,
    id: u64,
}

#[derive(Clone, Debug)]
pub(super) struct WalFile {
    pub(super) number: u64,
    pub(super) size: u64,
    pub(super) file: File,
    /// A second descriptor for the other write in flight. The kernel reports a writeback error once
    /// per descriptor, so of two concurrent fsyncs on the same one, the wrong one might fail.
    pub(super) twin: File,
}

pub(super) struct Files {
    io: Io,
    pub(super) location: Location,
    access: Access,
    /// Files that may be read. The last is being written.
    used: VecDeque<WalFile>,
    /// Files that are prepared, and that the writer has not reached yet.
    ready: VecDeque<WalFile>,
    /// Obsolete files to recycle.
    pool: Vec<WalFile>,
    preparing: Option<Task<WalFile>>,
    removing: VecDeque<Task<()>>,
    /// The number of the newest file that has been prepared.
    pub(super) last_number: u64,
    /// The first file of the last renewal. Files below this number take no more blocks and are not
    /// recycled.
    pub(super) boundary: u64,
    /// The size for new files. `rotate` adapts it to the rate of writes.
    size: u64,
    /// The configured bounds of `size`.
    size_min: u64,
    size_max: u64,
    /// A further cap on the size of new files, for a small disk.
    pub(super) size_limit: u64,
    /// Whether the previous file was filled with frequent fsyncs, and without a backlog.
    needs_zeros: bool,
    /// Whether the WAL has had a backlog since it entered the active file. The job that fills a new
    /// file with zeros reads it too.
    has_backlog: Arc<AtomicBool>,
    /// Whether each block is synced, which is the case unless there is a `sync_interval`.
    syncs_blocks: bool,
    /// Whether the last file was filled with small blocks, and each of them was synced.
    pub(super) has_small_blocks: bool,
    /// Whether the last file took small blocks, and seconds to fill.
    is_trickle: bool,
    /// Whether the WAL has waited for a file since the last renewal, although it had no backlog.
    has_waited: bool,
    rotated_at: Time,
    /// The bytes of the files that were filled since the last renewal.
    filled_bytes: u64,
    /// When to try again to prepare a file, after the last attempt failed, usually on a full disk.
    pub(super) retry_at: Option<Time>,
}

impl Location {
    pub(crate) fn new(shard_directory: &Path, id: u64) -> Self {
        Self { directory: shard_directory.join(format!("wal-{id:016x}")), id }
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:010}.wal"))
    }

    /// The position that the checksum of a block covers, so that the block is invalid anywhere
    /// else.
    pub(super) const fn place(&self, number: u64, offset: u64) -> Place {
        Place { file: self.id.wrapping_add(number), offset }
    }

    /// Opens the files from `first` on, with the sizes that their headers record, and removes the
    /// others.
    pub(super) fn open_from(
        &self,
        fs: &Fs,
        first: u64,
        access: Access,
    ) -> Result<Vec<(WalFile, u64)>> {
        let mut files = Vec::new();
        for name in fs.list(&self.directory)? {
            let path = self.directory.join(&name);
            let number = name.strip_suffix(".wal").and_then(|stem| stem.parse().ok());
            let Some(number) = number.filter(|number| *number >= first) else {
                fs.remove(&path)?;
                continue;
            };
            let file = WalFile::open(fs, &path, number, access)?;
            let recorded = file.recorded_size()?.unwrap_or(file.size);
            files.push((file, recorded));
        }
        Ok(files)
    }

    /// Durably creates a file. If `may_end` accepts the length that has been filled with zeros so
    /// far, the file is shorter than `size`.
    pub(super) fn create(
        &self,
        fs: &Fs,
        number: u64,
        size: u64,
        preallocation: Preallocation,
        access: Access,
        may_end: impl Fn(u64) -> bool,
    ) -> Result<WalFile> {
        let path = self.directory.join(TEMPORARY);
        let created = allocate(fs, &path, size, preallocation, may_end)
            .and_then(|(file, size)| self.install(fs, &file, number, size, access));
        if created.is_err() {
            fs.discard(&path);
        }
        created
    }

    /// Makes a new or recycled file the WAL's file `number`: writes its header, and then renames
    /// it.
    fn install(
        &self,
        fs: &Fs,
        file: &File,
        number: u64,
        size: u64,
        access: Access,
    ) -> Result<WalFile> {
        let header = FileKind::Wal.header(self.place(number, 0).file);
        let mut header = Pages::from(&header[..]);
        header.extend_from_slice(&size.to_le_bytes());
        // The complement validates the size, which the header's checksum does not cover.
        header.extend_from_slice(&(!size).to_le_bytes());
        header.pad();
        file.write(0, &header)?;
        file.sync()?;
        let path = self.path(number);
        fs.rename(file.path(), &path)?;
        fs.sync_directory(&self.directory)?;
        WalFile::open(fs, &path, number, access)
    }
}

impl WalFile {
    fn open(fs: &Fs, path: &Path, number: u64, access: Access) -> Result<Self> {
        let direct = if access == Access::Direct { open_direct(fs, path)? } else { None };
        let (access, (file, size)) = match direct {
            Some(opened) => (Access::Direct, opened),
            None => (Access::Cached, fs.open(path, Access::Cached)?),
        };
        let (twin, _) = fs.open(path, access)?;
        Ok(Self { number, size: size - size % PAGE as u64, file, twin })
    }

    /// The size in the header, or `None` if that is corrupt. A corrupt header loses nothing else,
    /// so it is not an error.
    fn recorded_size(&self) -> Result<Option<u64>> {
        let mut header = Pages::zeroed(PAGE);
        self.file.read_into(0, &mut header)?;
        let parsed = FileKind::Wal.parse_header(self.file.path(), &header);
        if let Err(error @ Error::UnsupportedVersion { .. }) = parsed {
            return Err(error);
        }
        let size = u64_at(&header, FILE_HEADER);
        Ok((size == !u64_at(&header, FILE_HEADER + 8)).then_some(size))
    }
}

impl Files {
    /// `used` ends with the file to continue in, and `ready` follows it.
    pub(super) fn new(
        io: Io,
        location: Location,
        options: &Options,
        used: Vec<WalFile>,
        ready: Vec<WalFile>,
    ) -> Self {
        let last_number = ready.last().or_else(|| used.last()).expect("a WAL has a file").number;
        Self {
            io,
            location,
            access: options.wal_file_access(),
            used: used.into(),
            ready: ready.into(),
            pool: Vec::new(),
            preparing: None,
            removing: VecDeque::new(),
            last_number,
            boundary: 0,
            size: options.wal_file_bytes_min,
            size_min: options.wal_file_bytes_min,
            size_max: options.wal_file_bytes_max,
            size_limit: u64::MAX,
            needs_zeros: true,
            has_backlog: Arc::default(),
            syncs_blocks: options.sync_interval.is_none(),
            has_small_blocks: false,
            is_trickle: false,
            has_waited: false,
            rotated_at: Time::ZERO,
            filled_bytes: 0,
            retry_at: None,
        }
    }

    pub(super) fn active(&self) -> &WalFile {
        self.used.back().expect("a WAL has a file")
    }

    pub(super) fn file(&self, number: u64) -> Option<&WalFile> {
        self.used.iter().find(|file| file.number == number)
    }

    /// The bytes on disk.
    pub(super) fn footprint(&self) -> u64 {
        self.used.iter().chain(&self.ready).chain(&self.pool).map(|file| file.size).sum()
    }

    /// The bytes of the files from `first` on, up to the active one.
    pub(super) fn bytes_before_active(&self, first: u64) -> u64 {
        self.used
            .iter()
            .rev()
            .skip(1)
            .filter(|file| file.number >= first)
            .map(|file| file.size)
            .sum()
    }

    /// Notes that the WAL has a backlog, which ends the zero-filling of new files for a while.
    pub(super) fn on_backlog(&self) {
        self.has_backlog.store(true, Ordering::Relaxed);
    }

    /// Continues in the next file, and returns false if none is ready. `syncs` is the number of
    /// fsyncs of the active file, at least 1, or 0 if a renewal leaves that file before it is full.
    pub(super) fn rotate(&mut self, syncs: u64) -> bool {
        let Some(position) =
            self.ready.iter().position(|file| file.number >= self.boundary).or_else(|| {
                // Only files from before the renewal are ready. If the active file is full and no
                // new file can be created, use one of them, because the WAL would stall otherwise.
                (self.retry_at.is_some() && !self.ready.is_empty() && syncs > 0).then_some(0)
            })
        else {
            self.has_waited |= !self.is_renewing() && !self.has_backlog.load(Ordering::Relaxed);
            return false;
        };
        let now = self.io.now();
        let filled = self.active().size;
        let had_backlog = self.has_backlog.swap(false, Ordering::Relaxed);
        // Choose the size and allocation of future files from how this file was filled. During a
        // renewal, keep what `renew` has chosen.
        if !self.is_renewing() {
            let elapsed = now.since(self.rotated_at);
            let bytes_per_sync = filled / syncs.max(1);
            self.has_small_blocks = bytes_per_sync < SMALL_BLOCK_BYTES;
            self.filled_bytes += filled;
            self.is_trickle = self.has_small_blocks && elapsed >= GROWTH_PERIOD;
            let size = u128::from(filled) * GROWTH_PERIOD.as_nanos() / elapsed.as_nanos().max(1);
            let size = u64::try_from(size).unwrap_or(u64::MAX);
            let size = size.clamp(self.size / 2, self.size * GROWTH_FACTOR);
            let divisor = if self.has_waited { 1 } else { BURST_DIVISOR };
            let limit = if had_backlog { size } else { self.filled_bytes / divisor };
            self.size = size.min(limit).clamp(self.size_min, self.size_max);
            self.needs_zeros =
                !had_backlog && (self.syncs_blocks || bytes_per_sync < JOURNAL_BYTES);
        }
        self.rotated_at = now;
        self.used.extend(self.ready.drain(..=position));
        true
    }

    /// Moves on to small files that never held a block.
    pub(super) fn renew(&mut self) {
        // A file that is being prepared may be a recycled file, so the renewal starts after it.
        self.boundary = self.last_number + 1 + u64::from(self.preparing.is_some());
        self.size = self.size_min;
        self.needs_zeros = true;
        self.has_backlog.store(false, Ordering::Relaxed);
        self.filled_bytes = 0;
        self.has_waited = false;
        self.is_trickle = false;
        let pool = std::mem::take(&mut self.pool);
        self.remove(pool);
    }

    /// Whether the WAL still writes to a file from before the last renewal.
    pub(super) fn is_renewing(&self) -> bool {
        self.active().number < self.boundary
    }

    /// Gives up the files below `first`, and keeps up to `pool_bytes` of them for recycling.
    pub(super) fn release(&mut self, first: u64, pool_bytes: u64) {
        let count = self.used.iter().take_while(|file| file.number < first).count();
        let mut obsolete = std::mem::take(&mut self.pool);
        obsolete.extend(self.used.drain(..count));
        // Recycling does not resize a file. The wanted size follows the load, and each file that is
        // dropped for its size costs zeros, so a wide range is kept. But 100 MB/s would wait for
        // each file of 256 KiB, and a disk that has filled up has no room for large files.
        let sizes = self.next_size() / GROWTH_FACTOR..=self.size_limit.max(self.size_min);
        let mut pooled = 0;
        let is_kept = |file: &mut WalFile| {
            let fits = file.number >= self.boundary && sizes.contains(&file.size);
            pooled += if fits { file.size } else { 0 };
            fits && pooled <= pool_bytes
        };
        self.pool = obsolete.extract_if(.., is_kept).collect();
        self.remove(obsolete);
    }

    /// The first file to keep, so that lagging followers can still read up to `bytes` before the
    /// file `start`. Files from before the last renewal are not kept.
    pub(super) fn first_retained(&self, start: u64, bytes: u64) -> u64 {
        let mut total = 0;
        let earlier =
            self.used.iter().rev().filter(|file| (self.boundary..start).contains(&file.number));
        let retained = earlier.take_while(|file| {
            total += file.size;
            total <= bytes
        });
        retained.last().map_or(start, |file| file.number)
    }

    /// Whether no file below the boundary exists any more.
    pub(super) fn is_renewed(&self) -> bool {
        self.removing.is_empty()
            && self.used.front().is_some_and(|file| file.number >= self.boundary)
    }

    /// Collects the results from worker threads, and prepares a file if `is_needed` and too few are
    /// ready.
    pub(super) fn poll(&mut self, is_needed: bool) {
        while let Some(result) = self.removing.front().and_then(Task::take) {
            self.removing.pop_front();
            result.unwrap_or_else(|error| self.io.report(error));
        }
        if let Some(result) = self.preparing.as_ref().and_then(Task::take) {
            self.preparing = None;
            self.on_prepared(result);
        }
        let usable = self.ready.iter().filter(|file| file.number >= self.boundary).count();
        // A trickle takes long to use up one file, and a checkpoint may release another meanwhile.
        let wanted = if self.is_trickle && self.pool.is_empty() { 1 } else { READY_FILES };
        // After a failure, wait for `retry_at`, unless there is a file to recycle: that needs no
        // free space.
        if !(is_needed || self.is_renewing()) || usable >= wanted {
            self.retry_at = None;
        } else if self.preparing.is_none()
            && (!self.pool.is_empty() || self.retry_at.is_none_or(|at| at <= self.io.now()))
        {
            self.prepare();
        }
    }

    fn on_prepared(&mut self, result: Result<WalFile>) {
        match result {
            Ok(file) => {
                self.last_number = file.number;
                self.retry_at = None;
                self.ready.push_back(file);
            }
            Err(error) => {
                self.size = self.size_min;
                self.retry_at = Some(self.io.now() + RETRY_INTERVAL);
                // `renew` may have put the boundary after the file that has now failed. The next
                // attempt reuses that number for a fresh file, so the renewal can start there.
                self.boundary = self.boundary.min(self.last_number + 1);
                self.io.report(error);
            }
        }
    }

    fn prepare(&mut self) {
        let location = self.location.clone();
        let number = self.last_number + 1;
        let access = self.access;
        let recycled = self.pool.pop();
        let size = self.next_size();
        let preallocation = if self.needs_zeros && !self.has_backlog.load(Ordering::Relaxed) {
            Preallocation::Written
        } else {
            Preallocation::Reserved
        };
        // A backlog may mean that the WAL is waiting for this very file.
        let has_backlog = self.has_backlog.clone();
        let size_min = self.size_min;
        let may_end = move |len| len >= size_min && has_backlog.load(Ordering::Relaxed);
        self.preparing = Some(self.io.spawn(Queue::Allocation, move |fs| match recycled {
            Some(old) => location.install(fs, &old.file, number, old.size, access),
            None => location.create(fs, number, size, preallocation, access, may_end),
        }));
    }

    fn next_size(&self) -> u64 {
        let size = self.size.min(self.size_limit).max(self.size_min);
        size - size % PAGE as u64
    }

    fn remove(&mut self, files: Vec<WalFile>) {
        if files.is_empty() {
            return;
        }
        let directory = self.location.directory.clone();
        // Deleting a file is slow, so on the allocation queue it would delay the next file.
        self.removing.push_back(self.io.spawn(Queue::Long, move |fs| {
            files.iter().try_for_each(|old| fs.remove(old.file.path()))?;
            fs.sync_directory(&directory)
        }));
    }
}

/// Opens a file for direct I/O, unless its file system does not support that in units of a page.
/// The probe only reads, so it works on a full disk.
fn open_direct(fs: &Fs, path: &Path) -> Result<Option<(File, u64)>> {
    let (file, size) = match fs.open(path, Access::Direct) {
        Err(error) if is_unsupported(&error) => return Ok(None),
        result => result?,
    };
    // Some file systems accept the flag and reject the transfer. Any other error is left to the
    // reads and writes that matter.
    let probe = file.read_into(0, &mut Pages::zeroed(PAGE));
    Ok((!probe.is_err_and(|error| is_unsupported(&error))).then_some((file, size)))
}

/// Creates a file of up to `size` bytes, and returns it with its size.
fn allocate(
    fs: &Fs,
    path: &Path,
    size: u64,
    preallocation: Preallocation,
    may_end: impl Fn(u64) -> bool,
) -> Result<(File, u64)> {
    if preallocation == Preallocation::Reserved {
        return Ok((fs.preallocate(path, size, preallocation, Access::Cached)?, size));
    }
    let zero_fill = |access, step: usize| {
        let file = fs.with_priority(Priority::Wal).create(path, access)?;
        let len_at = |at: u64| usize::try_from(size - at).map_or(step, |left| left.min(step));
        let zeros = Pages::zeroed(len_at(0));
        let mut len = 0;
        while len < size && !may_end(len) {
            file.write(len, &zeros[..len_at(len)])?;
            len += len_at(len) as u64;
        }
        Ok((file, len))
    };
    match zero_fill(Access::Direct, ZERO_FILL_BYTES) {
        // Larger buffered writes make larger folios, which each small fsync would write back whole.
        Err(error) if is_unsupported(&error) => zero_fill(Access::Cached, PAGE),
        result => result,
    }
}

/// Whether an error is how a file system refuses direct I/O.
const fn is_unsupported(error: &Error) -> bool {
    matches!(error, Error::Io { errno: Errno::INVALID, .. })
}
