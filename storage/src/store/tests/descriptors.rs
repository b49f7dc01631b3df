//! A process that is out of file descriptors for a while.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ring::file::Disk;
use ring::sim::SimDisk;
use ring::{Errno, File, FileOp, FileOutcome};

use super::{A, Server};
use crate::{Directory, Health, Store};

/// Once it is armed, every second operation that needs a descriptor fails.
#[derive(Debug)]
struct Scarce {
    disk: SimDisk,
    is_armed: AtomicBool,
    has_failed: AtomicBool,
}

impl Disk for Scarce {
    fn run(&self, op: FileOp) -> FileOutcome {
        match op {
            // Segments have their own retries, between jobs.
            FileOp::Open { ref path, .. } | FileOp::CreateEmpty { ref path, .. }
                if path.extension() == Some("seg".as_ref()) =>
            {
                self.disk.run(op)
            }
            FileOp::Open { .. }
            | FileOp::Create { .. }
            | FileOp::CreateEmpty { .. }
            | FileOp::SyncDirectory { .. }
                if self.is_armed.load(Ordering::Relaxed)
                    && !self.has_failed.fetch_not(Ordering::Relaxed) =>
            {
                op.refused(Errno::NO_DESCRIPTORS)
            }
            op => self.disk.run(op),
        }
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

#[test]
fn a_lack_of_descriptors_does_not_fail_the_store() {
    let mut server = Server::new();
    server.lose_power();
    let (is_armed, has_failed) = Default::default();
    let disk = Arc::new(Scarce { disk: server.disk.clone(), is_armed, has_failed });
    let directory = Directory::open(disk.clone(), server.options.clone(), 1).unwrap();
    server.stores.push(Store::open(&directory, 0, server.now).unwrap());
    disk.is_armed.store(true, Ordering::Relaxed);
    let partition = server.create(A);
    (0..3).for_each(|_| server.publish(&partition, &[1; 2000]));
    partition.erase(1);
    server.commit(&partition);
    server.wait(Duration::from_millis(50));
    assert_eq!((server.stores[0].health(), partition.has_pending_erasure()), (Health::Ok, false));
}
