//! Tracks free disk space: when the store is full, and how much of the disk the WAL may take.
//!
//! Freeing space takes space: a removal needs a WAL block and a checkpoint before any file is
//! deleted. The store therefore reports `Full` while a *margin*, by default 1 MiB per shard, is
//! still free. Another program could fill that margin, so each shard also keeps a *reserve* file of
//! 1 MiB, and deletes it when a write fails for lack of space.
//!
//! Asking the file system is a blocking call, so a worker thread *probes* the free space now and
//! then. Between probes, the store subtracts what it has appended.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ringmesh_ring::Time;
use ringmesh_ring::file::Preallocation;

use crate::Options;
use crate::error::Result;
use crate::io::{Access, Fs, Io, Queue, Task};
use crate::wal::RETRY_INTERVAL;

/// The maximum age of the free space measurement while the store is written to.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Space {
    io: Io,
    reserve: Reserve,
    shards: u64,
    /// The bounds of [`Self::checkpoint_bytes`].
    checkpoint_bytes_min: u64,
    checkpoint_bytes_max: u64,
    /// The free bytes at the last probe.
    pub(super) free: u64,
    /// The total bytes that had been appended to the WAL when the last probe began.
    appended: u64,
    probed_at: Time,
    /// The running probe, which yields the new `free` and `has_reserve`.
    probe: Option<Task<(u64, bool)>>,
    /// The reserve file exists.
    has_reserve: bool,
    /// A write failed for lack of space since the last probe began.
    is_exhausted: bool,
    pub(super) is_full: bool,
}

#[derive(Clone)]
struct Reserve {
    directory: PathBuf,
    bytes: u64,
}

impl Space {
    pub(super) fn open(
        io: &Io,
        options: &Options,
        directory: &Path,
        shards: usize,
    ) -> Result<Self> {
        let reserve = Reserve { directory: directory.into(), bytes: options.reserve_bytes };
        let opened = io.fs().open(&reserve.path(), Access::Cached);
        let mut space = Self {
            io: io.clone(),
            has_reserve: opened.is_ok_and(|(_, size)| size == reserve.bytes),
            reserve,
            shards: shards as u64,
            checkpoint_bytes_min: (2 * options.wal_file_bytes_min).min(options.checkpoint_bytes),
            checkpoint_bytes_max: options.checkpoint_bytes,
            free: io.fs().free_space(directory)?,
            appended: 0,
            probed_at: Time::ZERO,
            probe: None,
            is_exhausted: false,
            is_full: false,
        };
        space.is_full = space.available(0, 0) == 0;
        Ok(space)
    }

    /// The WAL growth that starts a checkpoint. A small disk lowers it to a twelfth of the shard's
    /// share of the free space, so that the WAL leaves most of that space to the streams.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        (self.free / (12 * self.shards)).clamp(self.checkpoint_bytes_min, self.checkpoint_bytes_max)
    }

    /// An estimate of the bytes that may still be appended. Each byte is written twice: to the WAL
    /// and to a segment.
    ///
    /// `appended` is the total that has been appended to the WAL so far, and `unflushed` bytes are
    /// still to be written.
    pub(super) const fn available(&self, appended: u64, unflushed: u64) -> u64 {
        (self.free.saturating_sub(self.margin() + unflushed) / 2)
            .saturating_sub(appended - self.appended)
    }

    pub(super) const fn on_disk_full(&mut self) {
        self.is_full = true;
        self.is_exhausted = true;
    }

    /// Measures the free space again when that is due. `unflushed` bytes are still to be written.
    pub(super) fn poll(&mut self, appended: u64, unflushed: u64) {
        if let Some(result) = self.probe.as_ref().and_then(Task::take) {
            self.probe = None;
            match result {
                Ok(probed) => (self.free, self.has_reserve) = probed,
                Err(error) => self.io.report(error),
            }
            // A full store needs some extra space before it accepts writes again, so that its state
            // does not flap.
            let needed = unflushed + if self.is_full { self.reserve.bytes } else { 0 };
            // With no bytes available, the store must count as full. Otherwise writers would pause,
            // and without writes there would be no further probe to release them.
            self.is_full = self.is_exhausted || self.available(self.appended, needed) == 0;
        }
        let written = appended - self.appended;
        let age = self.io.now().since(self.probed_at);
        // Probe at once after a failed write, because the probe deletes the reserve. A full store
        // probes regularly to notice freed space. Otherwise we probe only after writes: after a
        // second, or sooner if this shard has used an eighth of its share of the space, because the
        // estimate does not see what other shards write.
        let is_due = (self.is_exhausted && self.has_reserve)
            || (self.is_full && age >= RETRY_INTERVAL)
            || (written > 0
                && (age >= PROBE_INTERVAL
                    || written >= self.free.saturating_sub(self.margin()) / (8 * self.shards)));
        if is_due && self.probe.is_none() {
            self.start_probe(appended, unflushed);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        (self.is_full && self.probe.is_none()).then(|| self.probed_at + RETRY_INTERVAL)
    }

    fn start_probe(&mut self, appended: u64, unflushed: u64) {
        self.appended = appended;
        self.probed_at = self.io.now();
        let reserve = self.reserve.clone();
        let has_reserve = self.has_reserve;
        let is_exhausted = std::mem::take(&mut self.is_exhausted);
        let needed = self.margin() + unflushed + 2 * reserve.bytes;
        self.probe = Some(self.io.spawn(Queue::Allocation, move |fs| {
            if is_exhausted {
                fs.remove(&reserve.path())?;
                // The space that the reserve freed is for removals, so it is not reported as free.
                return Ok((0, false));
            }
            let free = fs.free_space(&reserve.directory)?;
            if has_reserve {
                return Ok((free, true));
            }
            // Create the reserve only if that leaves room to spare. Its size is not reported as
            // free even if it is still missing, so that appends do not take its space.
            let is_created = free >= needed && reserve.create(fs)?;
            Ok((free.saturating_sub(reserve.bytes), is_created))
        }));
    }

    const fn margin(&self) -> u64 {
        self.reserve.bytes * self.shards
    }
}

impl Reserve {
    fn path(&self) -> PathBuf {
        self.directory.join("reserve")
    }

    /// Returns `Ok(false)` if the disk is too full for the file.
    fn create(&self, fs: &Fs) -> Result<bool> {
        fs.remove(&self.path())?;
        match fs.preallocate(&self.path(), self.bytes, Preallocation::Reserved, Access::Cached) {
            Err(error) if error.is_disk_full() => Ok(false),
            result => result.map(|_| true),
        }
    }
}
