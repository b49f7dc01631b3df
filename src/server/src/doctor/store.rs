//! Tries the store directory, and measures how long its volume takes to make a write durable.
//!
//! A server may be running on the store. The trial therefore takes no lock, opens none of the
//! store's files, and creates only a file or directory with a random name, which it removes.

use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ringmesh_base::store_dir::{STORE, home, refuse_misplaced};
use rustix::fs::{Access, AtFlags, CWD, accessat, fstatfs};
use tempfile::Builder;

use super::{Finding, ok, warning};

/// The beginning of the names that the trial creates.
const PREFIX: &str = ".doctor-";
/// The measurement ends after this many syncs, or after this time.
const SYNCS_MAX: usize = 25;
const MEASUREMENT_MAX: Duration = Duration::from_secs(1);
/// With a slower sync, one publisher that awaits each PubAck stores under 100 messages a second.
const SYNC_SLOW: Duration = Duration::from_millis(10);
/// The `statfs` types of tmpfs and ramfs.
const MEMORY_FILE_SYSTEMS: [i128; 2] = [0x0102_1994, 0x8584_58f6];

/// The result of a successful trial.
#[derive(Debug)]
pub(super) struct Trial {
    directory: PathBuf,
    is_in_memory: bool,
    free_bytes: u64,
    /// The time of each write with its sync, in ascending order. There is at least one.
    syncs: Vec<Duration>,
}

impl Trial {
    /// Tries `<store_dir>/jetstream`, which need not exist.
    ///
    /// # Errors
    /// If a server would refuse the directory, or could not create it or write in it.
    pub(super) fn run(configured: &Path) -> Result<Self, String> {
        refuse_misplaced(configured)?;
        let directory = home(configured);
        Self::run_in(&directory).map_err(|error| {
            format!(
                "the store {} is not usable: {error}. Set store_dir to a writable volume",
                directory.display()
            )
        })
    }

    fn run_in(directory: &Path) -> io::Result<Self> {
        // The last ancestor of a relative path is empty, and stands for the working directory.
        let path = Path::new(".").join(directory);
        let existing = closest_existing(&path)?;
        // If the directory does not exist, create a temporary directory instead to prove that we
        // may. Creating and then removing the real directory could disturb a server that has
        // started in between.
        let stand_in =
            (existing != path).then(|| Builder::new().prefix(PREFIX).tempdir_in(existing));
        let stand_in = stand_in.transpose()?;
        let parent = stand_in.as_ref().map_or(existing, |stand_in| stand_in.path());
        // Use a named file, because btrfs skips the sync of an unlinked file.
        let temporary = Builder::new().prefix(PREFIX).tempfile_in(parent)?;
        // The files of an earlier server may belong to another user.
        let store = path.join(STORE);
        if store.exists() {
            accessat(CWD, &store, Access::WRITE_OK | Access::EXEC_OK, AtFlags::empty())?;
        }
        let file = temporary.as_file();
        let write = || file.write_all_at(&[0x55; 4096], 0).and_then(|()| file.sync_data());
        // Do not measure the first write. It also allocates the block, whereas the WAL allocates
        // its blocks ahead of time.
        write()?;
        let syncs = measure(write)?;
        let volume = fstatfs(file)?;
        Ok(Self {
            directory: directory.into(),
            is_in_memory: MEMORY_FILE_SYSTEMS.contains(&volume.f_type.into()),
            free_bytes: volume.f_bavail * u64::try_from(volume.f_bsize).unwrap_or(0),
            syncs,
        })
    }

    pub(super) fn findings(&self) -> [Finding; 2] {
        [self.volume(), self.sync_latency()]
    }

    fn volume(&self) -> Finding {
        let (directory, free) = (self.directory.display(), self.free_bytes >> 20);
        let text = format!("The store {directory} is writable, and has {free} MiB free.");
        if self.is_in_memory {
            let text = format!("{text} It is in memory: a restart of the host loses all streams.");
            warning(text, "Set store_dir to a directory on a disk.")
        } else {
            ok(text)
        }
    }

    fn sync_latency(&self) -> Finding {
        let count = self.syncs.len();
        let (median, slowest) = (self.syncs[count / 2], self.syncs[count - 1]);
        let text = format!(
            "A write with fsync takes {:.2} ms (median of {count}, at most {:.2} ms). By default, a \
             PubAck of a file stream waits for one.",
            median.as_secs_f64() * 1e3,
            slowest.as_secs_f64() * 1e3
        );
        if median > SYNC_SLOW {
            warning(text, "Use a faster volume, or publish asynchronously; see also sync_interval.")
        } else {
            ok(text)
        }
    }
}

/// The path itself if it exists, or else the closest of its ancestors that does.
fn closest_existing(path: &Path) -> io::Result<&Path> {
    for ancestor in path.ancestors() {
        // A dangling link counts as existing, because no directory can be created in its place.
        match ancestor.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            other => return other.map(|_| ancestor),
        }
    }
    Err(ErrorKind::NotFound.into())
}

/// The sorted times of repeated writes.
#[expect(clippy::disallowed_methods, reason = "it measures the real disk")]
fn measure(write: impl Fn() -> io::Result<()>) -> io::Result<Vec<Duration>> {
    let mut times = Vec::new();
    while times.len() < SYNCS_MAX && times.iter().sum::<Duration>() < MEASUREMENT_MAX {
        let start = Instant::now();
        write()?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    Ok(times)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_or_volatile_volume_is_a_cost() {
        let costs = |is_in_memory: bool, millis: [u64; 3]| {
            let syncs = millis.map(Duration::from_millis).into();
            let trial = Trial { directory: "d".into(), is_in_memory, free_bytes: 0, syncs };
            trial.findings().map(|finding| !finding.remedy.is_empty())
        };
        assert_eq!(costs(false, [1, 2, 90]), [false, false]);
        assert_eq!(costs(false, [1, 20, 90]), [false, true]);
        assert_eq!(costs(true, [0, 0, 0]), [true, false]);
    }
}
