//! A process that is out of file descriptors or memory for a while.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use ringmesh_ring::file::Disk;
use ringmesh_ring::sim::SimDisk;
use ringmesh_ring::{Errno, File, FileOp, FileOutcome};

use super::{A, Server, append, propose};
use crate::{Directory, Health, Store, blocking};

/// Once it is armed, every second operation that needs a descriptor fails. While it lacks memory,
/// the first attempt of every third operation does.
#[derive(Debug)]
struct Scarce {
    disk: SimDisk,
    is_armed: AtomicBool,
    has_failed: AtomicBool,
    /// How many more files can be opened.
    free: AtomicUsize,
    lacks_memory: AtomicBool,
    attempts: AtomicUsize,
}

impl Scarce {
    fn allocate(&self) -> Result<(), Errno> {
        let fails = self.lacks_memory.load(Ordering::Relaxed)
            && self.attempts.fetch_add(1, Ordering::Relaxed).is_multiple_of(4);
        if fails { Err(Errno::NO_MEMORY) } else { Ok(()) }
    }
}

impl Disk for Scarce {
    fn run(&self, op: FileOp) -> FileOutcome {
        let is_exempt = matches!(
            op,
            FileOp::Close { .. }
                | FileOp::Flush { .. }
                | FileOp::SyncDirectory { .. }
                | FileOp::Job { .. }
        );
        if !is_exempt && let Err(errno) = self.allocate() {
            return op.refused(errno);
        }
        let take = |free: usize| free.checked_sub(1);
        match op {
            FileOp::Close { .. } => {
                self.free.fetch_add(1, Ordering::Relaxed);
                self.disk.run(op)
            }
            FileOp::Open { .. }
                if self.free.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err() =>
            {
                op.refused(Errno::NO_DESCRIPTORS)
            }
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
        self.allocate()?;
        self.disk.read_at(file, at, bytes)
    }

    fn write_at(&self, file: File, at: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.allocate()?;
        self.disk.write_at(file, at, bytes)
    }

    fn free_space(&self, path: &Path) -> Result<u64, Errno> {
        self.disk.free_space(path)
    }
}

fn reopen(server: &mut Server) -> Arc<Scarce> {
    server.lose_power();
    let (is_armed, has_failed, lacks_memory, attempts) = Default::default();
    let free = AtomicUsize::new(1 << 20);
    let disk = Arc::new(Scarce {
        disk: server.disk.clone(),
        is_armed,
        has_failed,
        free,
        lacks_memory,
        attempts,
    });
    let directory = Directory::open(disk.clone(), server.options.clone(), 1).unwrap();
    server.stores.push(Store::open(&directory, 0, server.now).unwrap());
    disk
}

#[test]
fn a_lack_of_descriptors_does_not_fail_the_store() {
    let mut server = Server::new();
    reopen(&mut server).is_armed.store(true, Ordering::Relaxed);
    let partition = server.create(A);
    (0..3).for_each(|_| server.publish(&partition, &[1; 2000]));
    partition.erase(1);
    server.commit(&partition);
    server.wait(Duration::from_millis(50));
    assert_eq!((server.stores[0].health(), partition.has_pending_erasure()), (Health::Ok, false));
}

#[test]
fn a_lack_of_memory_does_not_fail_the_store() {
    let mut server = Server::new();
    reopen(&mut server).lacks_memory.store(true, Ordering::Relaxed);
    let partition = server.create(A);
    for _ in 0..5 {
        append(&partition, &[1; 1000]);
        propose(&partition);
        server.wait(Duration::from_secs(1));
        assert!(server.stores[0].is_durable());
    }
    assert_eq!(server.stores[0].health(), Health::Ok);
}

#[test]
fn a_blocking_read_succeeds_without_a_free_descriptor() {
    let mut server = Server::new();
    let partition = server.create(A);
    (0..20).for_each(|_| server.publish(&partition, &[1; 2000]));
    server.shut_down();
    let disk = reopen(&mut server);
    server.wait(Duration::from_millis(500));
    let partition = server.partition(A);
    for seq in 1..=20 {
        // Connections take whatever is closed.
        disk.free.store(0, Ordering::Relaxed);
        assert!(blocking(|| partition.get(seq)).is_some(), "{seq}");
    }
    disk.free.store(1 << 20, Ordering::Relaxed);
    server.run();
    assert_eq!(server.stores[0].health(), Health::Ok);
}
