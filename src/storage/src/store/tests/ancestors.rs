//! The directories above a new store.

use std::io;
use std::path::Path;
use std::sync::Arc;

use ringmesh_ring::file::Disk;
use ringmesh_ring::sim::SimDisk;
use ringmesh_ring::{Errno, File, FileOp, FileOutcome};

use crate::{Directory, Options};

#[test]
fn a_store_is_not_created_if_the_disk_may_lose_its_parent() {
    const NO_ACCESS: Errno = Errno(13);
    let cases =
        [(Errno::IO, false), (Errno::NO_SPACE, false), (NO_ACCESS, true), (Errno::INVALID, true)];
    for (errno, is_created) in cases {
        let disk = Arc::new(UnsyncedRoot { disk: SimDisk::new(1), errno });
        let opened = Directory::open(disk, Options::tiny("/var/lib/store".into(), 1), 1);
        assert_eq!(opened.is_ok(), is_created, "{errno}");
    }
}

/// A disk on which syncing `/` fails.
#[derive(Debug)]
struct UnsyncedRoot {
    disk: SimDisk,
    errno: Errno,
}

impl Disk for UnsyncedRoot {
    fn run(&self, op: FileOp) -> FileOutcome {
        let is_root = matches!(&op, FileOp::SyncDirectory { path } if path.parent().is_none());
        if is_root { op.refused(self.errno) } else { self.disk.run(op) }
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        self.disk.list(directory)
    }

    fn list_directories(&self, directory: &Path) -> io::Result<Vec<String>> {
        self.disk.list_directories(directory)
    }

    fn read_at(&self, file: File, at: u64, bytes: &mut [u8]) -> Result<usize, Errno> {
        self.disk.read_at(file, at, bytes)
    }

    fn write_at(&self, file: File, at: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.disk.write_at(file, at, bytes)
    }

    fn free_space(&self, path: &Path) -> Result<u64, Errno> {
        self.disk.free_space(path)
    }
}
