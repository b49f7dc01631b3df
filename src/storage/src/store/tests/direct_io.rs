//! The WAL on file systems with and without direct I/O.

use std::collections::BTreeSet;
use std::sync::Mutex;

use ringmesh_ring::file::Disk;
use ringmesh_ring::{Errno, File, FileOp, FileOutcome, Op};

use super::*;

/// What a file system does with `O_DIRECT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Support {
    Full,
    RejectsOpen,
    RejectsTransfer,
}

#[derive(Debug)]
struct FileSystem {
    disk: SimDisk,
    support: Support,
    direct_files: Mutex<BTreeSet<File>>,
}

impl FileSystem {
    fn admit(&self, file: File) -> Result<(), Errno> {
        let is_direct = self.direct_files.lock().unwrap().contains(&file);
        if is_direct && self.support != Support::Full { Err(Errno::INVALID) } else { Ok(()) }
    }
}

impl Disk for FileSystem {
    fn run(&self, op: FileOp) -> FileOutcome {
        match op {
            FileOp::Write { file, .. } if self.admit(file).is_err() => op.refused(Errno::INVALID),
            FileOp::Open { access: Access::Direct, .. }
            | FileOp::CreateEmpty { access: Access::Direct, .. } => {
                if self.support == Support::RejectsOpen {
                    return op.refused(Errno::INVALID);
                }
                let outcome = self.disk.run(op);
                if let FileOutcome::Opened { result: Ok((file, _)) } = &outcome {
                    self.direct_files.lock().unwrap().insert(file.id());
                }
                outcome
            }
            op => self.disk.run(op),
        }
    }

    fn list(&self, directory: &Path) -> std::io::Result<Vec<String>> {
        self.disk.list(directory)
    }

    fn list_directories(&self, directory: &Path) -> std::io::Result<Vec<String>> {
        self.disk.list_directories(directory)
    }

    fn read_at(&self, file: File, at: u64, bytes: &mut [u8]) -> Result<usize, Errno> {
        self.admit(file).and_then(|()| self.disk.read_at(file, at, bytes))
    }

    fn write_at(&self, file: File, at: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.admit(file).and_then(|()| self.disk.write_at(file, at, bytes))
    }

    fn free_space(&self, path: &Path) -> Result<u64, Errno> {
        self.disk.free_space(path)
    }
}

#[test]
fn blocks_are_written_directly_where_the_file_system_can() {
    for support in [Support::Full, Support::RejectsOpen, Support::RejectsTransfer] {
        let mut server = Server::new();
        let disk =
            FileSystem { disk: server.disk.clone(), support, direct_files: Mutex::default() };
        let disk = Arc::new(disk);
        server.stores.clear();
        let directory = Directory::open(disk.clone(), server.options.clone(), 1).unwrap();
        server.stores.push(Store::open(&directory, 0, server.now).unwrap());
        let partition = server.create(A);
        // These fill several files.
        for _ in 0..50 {
            server.publish(&partition, b"body");
        }
        append(&partition, b"body");
        propose(&partition);
        let mut ops = Vec::new();
        server.stores[0].take_ops(server.now, &mut ops);
        let (_, Op::File(write)) = ops.remove(0) else { panic!("a file operation") };
        let FileOp::Write { file, .. } = write else { panic!("{write:?}") };
        assert_eq!(disk.direct_files.lock().unwrap().contains(&file), support == Support::Full);
        assert_eq!(disk.run(write).error(), None);
        server.restart();
        assert_eq!(server.partition(A).totals().messages, 51, "{support:?}");
    }
}

#[test]
fn a_file_is_zero_filled_in_steps_of_several_pages() {
    let options = Options { wal_file_bytes_min: 4 << 20, ..Options::tiny("/store".into(), 1) };
    let server = Server::with(options, 1);
    assert_eq!(server.bytes(".wal"), 4 << 20);
    // 16 of them are the writes of zeros.
    let counts = server.disk.counts();
    assert!(
        (4 << 20..5 << 20).contains(&counts.written_bytes) && counts.mutations < 88,
        "{counts:?}"
    );
}
