//! Simulated disks, with a page cache and crash semantics.
//!
//! A disk belongs to an IP address and survives server restarts. A process crash applies a random
//! subset of the sectors of in-flight writes and keeps the page cache. A power failure also loses a
//! random subset of all that was not synced: sectors, size changes and directory entries.

mod content;
mod drive;
mod namespace;
mod scheduling;

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

use self::drive::Drive;
pub(super) use self::scheduling::InFlight;
use super::rng::Rng;
use crate::file::{Disk, Durable};
use crate::{Errno, File, FileOp, FileOutcome};

/// Synchronous access to a simulated disk, with fault injection. Clones share the disk.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<Drive>>);

/// The work that a disk has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounts {
    /// Operations that change the disk, including syncs.
    pub mutations: u64,
    /// Syncs of files and directories, including synchronous writes.
    pub syncs: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Calls of [`Disk::read_cached`] that found all their bytes.
    pub cache_hits: u64,
    /// Calls of [`Disk::read_cached`] that did not.
    pub cache_misses: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

impl SimDisk {
    /// An empty disk that is not attached to a simulated server.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(Drive::new(Rng::new(seed)))))
    }

    /// Sets the free space in bytes; `None` is unlimited.
    pub fn set_free_space(&self, bytes: Option<u64>) {
        self.drive().free_space = bytes;
    }

    /// Fails operations with `EIO`, at a rate per ten thousand. As on Linux, a failed fsync marks
    /// its pages clean, so a retry succeeds without making them durable.
    pub fn set_error_rate(&self, rate: u32) {
        self.drive().error_rate = rate;
    }

    /// Sets the share of pages that [`Disk::read_cached`] finds, per ten thousand. The default is
    /// three quarters. With 0, the disk is like a file system that does not support such reads.
    pub fn set_cached_rate(&self, rate: u32) {
        self.drive().cached_rate = rate;
    }

    /// While set, no operation that was submitted to a ring completes.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.drive().is_stalled = is_stalled;
    }

    /// Makes syncs succeed without effect for the files and directories whose path `matches`.
    pub fn ignore_syncs(&self, matches: impl Fn(&Path) -> bool + Send + 'static) {
        self.drive().ignored_syncs = Some(Box::new(matches));
    }

    /// Lets `mutations` more changes complete, and cuts the power during the next, also inside a
    /// job. From then on every operation fails, until [`lose_power`](Self::lose_power) or a crash
    /// of the server.
    pub fn cut_power_after(&self, mutations: u64) {
        self.drive().power_left = Some(mutations);
    }

    /// Whether the power was [cut](Self::cut_power_after).
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.drive().is_off
    }

    /// Applies a random part of an operation that was in flight at a crash.
    pub fn interrupt(&self, op: FileOp) {
        let FileOp::Job { job, .. } = op else { return self.drive().interrupt(op) };
        let mut drive = self.drive();
        // A closure cannot be stopped half-way. So run the whole job, but cut the power after a
        // random number of changes, which makes the remaining operations fail. Then undo the cut.
        let was_off = drive.is_off;
        let mutations = drive.rng.below_u64(INTERRUPTED_JOB_OPS_MAX);
        drive.power_left = Some(mutations);
        drop(drive);
        job.run(self);
        let mut drive = self.drive();
        drive.is_off = was_off;
        drive.power_left = None;
    }

    /// A process crash: closes all files and keeps the page cache.
    pub fn crash(&self) {
        self.drive().restart(false);
    }

    /// A power failure and the following boot.
    pub fn lose_power(&self) {
        self.drive().restart(true);
    }

    /// Flips a bit in the byte at offset `at`.
    ///
    /// # Panics
    /// When there is no such byte.
    pub fn damage(&self, path: &Path, at: usize) {
        self.drive().content_at(path).expect("a file to damage").flip(at);
    }

    /// The bytes of a file; none when there is no such file.
    #[must_use]
    pub fn content(&self, path: &Path) -> Vec<u8> {
        self.drive().content_at(path).map(|content| content.bytes().to_vec()).unwrap_or_default()
    }

    /// The paths and sizes of all files, sorted by path.
    #[must_use]
    pub fn files(&self) -> Vec<(std::path::PathBuf, u64)> {
        self.drive().files()
    }

    /// The work done so far.
    #[must_use]
    pub fn counts(&self) -> DiskCounts {
        self.drive().counts
    }

    fn drive(&self) -> MutexGuard<'_, Drive> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk for SimDisk {
    fn run(&self, op: FileOp) -> FileOutcome {
        match op {
            FileOp::Job { job, .. } => job.run(self),
            // `u64::MAX` makes a sync cover all changes so far.
            op => self.drive().run(op, u64::MAX),
        }
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        Ok(self.drive().names.list(directory, false))
    }

    fn list_directories(&self, directory: &Path) -> io::Result<Vec<String>> {
        Ok(self.drive().names.list(directory, true))
    }

    fn read_at(&self, file: File, at: u64, bytes: &mut [u8]) -> Result<usize, Errno> {
        self.drive().read(file, at, bytes)
    }

    fn read_cached(&self, file: File, at: u64, bytes: &mut [u8]) -> usize {
        self.drive().read_cached(file, at, bytes)
    }

    fn write_at(&self, file: File, at: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.drive().write(file, at, bytes, Durable::No)
    }

    fn free_space(&self, _: &Path) -> Result<u64, Errno> {
        Ok(self.drive().free_space.unwrap_or(UNLIMITED_BYTES))
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimDisk")
    }
}

const UNLIMITED_BYTES: u64 = 1 << 50;
const INTERRUPTED_JOB_OPS_MAX: u64 = 24;
/// The rate of an even chance.
const HALF: u32 = 5_000;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::file::Access;

    fn create(disk: &SimDisk, path: &str) -> File {
        match disk.run(FileOp::CreateEmpty { path: path.into(), access: Access::Cached }) {
            FileOutcome::Opened { result } => result.unwrap().0.id(),
            other => panic!("{other:?}"),
        }
    }

    /// The contents of `/d/f` that a power failure may leave after `prepare`.
    fn outcomes(prepare: impl Fn(&SimDisk, File)) -> BTreeSet<Vec<u8>> {
        let outcome = |seed| {
            let disk = SimDisk::new(seed);
            let file = create(&disk, "/d/f");
            disk.write_at(file, 0, b"x").unwrap();
            prepare(&disk, file);
            disk.lose_power();
            disk.content(Path::new("/d/f"))
        };
        (0..200).map(outcome).collect()
    }

    fn sync(disk: &SimDisk, file: File, directories: &[&str]) {
        assert_eq!(disk.run(FileOp::Flush { file }).error(), None);
        for path in directories {
            assert_eq!(disk.run(FileOp::SyncDirectory { path: path.into() }).error(), None);
        }
    }

    #[test]
    fn a_file_survives_only_if_its_data_and_every_directory_above_it_are_synced() {
        assert_eq!(outcomes(|disk, file| sync(disk, file, &["/d", "/"])), [b"x".to_vec()].into());
        for directory in ["/d", "/"] {
            assert!(outcomes(|disk, file| sync(disk, file, &[directory])).contains(&Vec::new()));
        }
    }

    #[test]
    fn a_read_from_the_page_cache_may_be_complete_short_or_empty() {
        let count = |seed| {
            let disk = SimDisk::new(seed);
            let file = create(&disk, "/d/f");
            disk.write_at(file, 0, &[7; 8192]).unwrap();
            let mut bytes = [0; 200];
            let count = disk.read_cached(file, 4000, &mut bytes);
            assert!(bytes[..count].iter().all(|byte| *byte == 7));
            count
        };
        assert_eq!((0..50).map(count).collect::<BTreeSet<_>>(), [0, 96, 200].into());
    }

    #[test]
    fn a_retried_fsync_does_not_persist_the_data() {
        let outcomes = outcomes(|disk, file| {
            disk.set_error_rate(10_000);
            assert_eq!(disk.run(FileOp::Flush { file }).error(), Some(Errno::IO));
            disk.set_error_rate(0);
            sync(disk, file, &["/d", "/"]);
        });
        assert_eq!(outcomes, [vec![0], b"x".to_vec()].into());
    }

    #[test]
    fn an_unsynced_rename_is_atomic_and_may_be_lost() {
        let outcomes = outcomes(|disk, file| {
            let new = create(disk, "/d/new");
            disk.write_at(new, 0, b"y").unwrap();
            sync(disk, new, &[]);
            sync(disk, file, &["/d", "/"]);
            disk.run(FileOp::Rename { from: "/d/new".into(), to: "/d/f".into() });
        });
        assert_eq!(outcomes, [b"x".to_vec(), b"y".to_vec()].into());
    }
}
