//! Conformance tests for file operations.

use std::path::PathBuf;

use ringmesh_ring::file::{
    Access, Disk, Durable, Job, PAGE, Pages, Preallocation, Queue, WriteBack,
};
use ringmesh_ring::{Errno, File, FileOp, FileOutcome, Op, OwnedFile, Ring, Token};

use super::World;
use super::harness::{Harness, Seen, pattern};

const SIZE: usize = 16 * PAGE;

impl<W: World> Harness<W> {
    fn push_file(&mut self, op: FileOp) -> Token {
        self.push(Op::File(op))
    }

    #[track_caller]
    fn end_of_file_op(&mut self, token: Token) -> FileOutcome {
        self.until(|harness| {
            let at = harness.log.iter().position(|(of, _)| *of == token)?;
            match harness.log.remove(at).1 {
                Seen::File(outcome) => Some(outcome),
                other => panic!("an operation on a file ended as {other:?}"),
            }
        })
    }

    #[track_caller]
    fn run_file_op(&mut self, op: FileOp) -> FileOutcome {
        let token = self.push_file(op);
        let outcome = self.end_of_file_op(token);
        self.turn();
        assert_eq!(self.count(token), 0, "an operation ends once");
        outcome
    }

    #[track_caller]
    fn open(&mut self, op: FileOp) -> (OwnedFile, u64) {
        match self.run_file_op(op) {
            FileOutcome::Opened { result } => result.expect("an open file"),
            other => panic!("opening ended as {other:?}"),
        }
    }

    #[track_caller]
    fn make(&mut self, name: &str, access: Access) -> File {
        let path = self.world.directory().join(name);
        self.open(FileOp::Create {
            path,
            size: SIZE as u64,
            preallocation: Preallocation::Written,
            access,
        })
        .0
        .id()
    }

    #[track_caller]
    fn write(&mut self, file: File, at: usize, bytes: &[u8], durable: Durable) {
        let op = FileOp::Write { file, at: at as u64, bytes: bytes.into(), durable };
        match self.run_file_op(op) {
            FileOutcome::Written { bytes: back, result: Ok(()) } => assert_eq!(&back[..], bytes),
            other => panic!("a write ended as {other:?}"),
        }
    }

    #[track_caller]
    fn read(&mut self, file: File, at: usize, len: usize) -> Vec<u8> {
        match self.run_file_op(FileOp::Read { file, at: at as u64, bytes: Pages::zeroed(len) }) {
            FileOutcome::Read { bytes, result: Ok(()) } => bytes.to_vec(),
            other => panic!("a read ended as {other:?}"),
        }
    }

    /// The error of an operation that must fail.
    #[track_caller]
    fn refusal(&mut self, op: FileOp) -> Errno {
        self.run_file_op(op).error().expect("an error")
    }
}

pub(crate) fn new_file_is_zero_filled<W: World>(mut harness: Harness<W>) {
    for preallocation in [Preallocation::Written, Preallocation::Reserved] {
        let path = harness.world.directory().join("below").join(format!("{preallocation:?}"));
        let size = SIZE as u64;
        let access = Access::Cached;
        let (file, made) =
            harness.open(FileOp::Create { path: path.clone(), size, preallocation, access });
        assert_eq!(made, size);
        assert_eq!(
            harness.read(file.id(), 0, SIZE + 1),
            vec![0; SIZE],
            "reading ends at the file's end"
        );
        assert_eq!(harness.read(file.id(), SIZE + 1, 10), b"");
        let (again, found) = harness.open(FileOp::Open { path, access });
        assert_eq!(found, size);
        for file in [file, again] {
            assert_eq!(harness.run_file_op(FileOp::Close { file }).error(), None);
        }
    }
}

pub(crate) fn bytes_that_were_written_are_read<W: World>(mut harness: Harness<W>) {
    for durable in [Durable::No, Durable::Flushed, Durable::Synced] {
        let file = harness.make(&format!("{durable:?}"), Access::Cached);
        let bytes = pattern(SIZE + 77);
        harness.write(file, 0, &bytes[..5], durable);
        harness.write(file, 5, &bytes[5..], durable);
        assert_eq!(harness.run_file_op(FileOp::Flush { file }).error(), None);
        assert!(harness.read(file, 0, 2 * SIZE) == bytes, "{durable:?}");
        assert_eq!(harness.read(file, 9, 3), bytes[9..12]);
    }
}

pub(crate) fn direct_io_requires_whole_pages<W: World>(mut harness: Harness<W>) {
    let path = harness.world.directory().join("direct");
    let make = FileOp::Create {
        path,
        size: SIZE as u64,
        preallocation: Preallocation::Written,
        access: Access::Direct,
    };
    let file = match harness.run_file_op(make) {
        FileOutcome::Opened { result: Ok((file, _)) } => file.id(),
        // Not every file system supports direct I/O.
        other => return assert_eq!(other.error(), Some(Errno::INVALID)),
    };
    let bytes = pattern(3 * PAGE);
    for durable in [Durable::No, Durable::Flushed, Durable::Synced] {
        harness.write(file, 2 * PAGE, &bytes, durable);
        assert!(harness.read(file, 2 * PAGE, bytes.len()) == bytes, "{durable:?}");
    }
    let odd = FileOp::Write { file, at: 0, bytes: b"odd"[..].into(), durable: Durable::Flushed };
    assert_eq!(harness.refusal(odd), Errno::INVALID);
}

pub(crate) fn concurrent_writes_all_complete<W: World>(mut harness: Harness<W>) {
    let file = harness.make("many", Access::Cached);
    let bytes = pattern(600 * 100);
    let writes: Vec<_> = (0..600)
        .map(|number| {
            let at = number * 100;
            let durable = if number % 3 == 0 { Durable::Flushed } else { Durable::No };
            let bytes = bytes[at..at + 100].into();
            harness.push_file(FileOp::Write { file, at: at as u64, bytes, durable })
        })
        .collect();
    for write in writes {
        assert_eq!(harness.end_of_file_op(write).error(), None);
    }
    assert!(harness.log.is_empty(), "{:?}", harness.log);
    assert!(harness.read(file, 0, bytes.len()) == bytes, "the bytes differ");
}

pub(crate) fn files_are_created_replaced_and_removed<W: World>(mut harness: Harness<W>) {
    let path = harness.world.directory().join("named");
    let open = |path: &PathBuf| FileOp::Open { path: path.clone(), access: Access::Cached };
    assert_eq!(harness.refusal(open(&path)), Errno::NO_FILE);
    let file = harness.make("named", Access::Cached);
    let again = FileOp::Create {
        path: path.clone(),
        size: 1,
        preallocation: Preallocation::Reserved,
        access: Access::Cached,
    };
    assert_eq!(harness.refusal(again), Errno::FILE_EXISTS);
    for text in ["first", "second and longer", "third"] {
        let replace = FileOp::Replace { path: path.clone(), bytes: text.into() };
        assert_eq!(harness.run_file_op(replace).error(), None);
        let (now, size) = harness.open(open(&path));
        assert_eq!((size, harness.read(now.id(), 0, 100)), (text.len() as u64, text.into()));
    }
    assert_eq!(harness.read(file, 0, 2), [0, 0], "an open file stays what it was");
    assert_eq!(harness.run_file_op(FileOp::Remove { path: path.clone() }).error(), None);
    assert_eq!(harness.refusal(FileOp::Remove { path: path.clone() }), Errno::NO_FILE);
    assert_eq!(harness.refusal(open(&path)), Errno::NO_FILE);
}

pub(crate) fn files_grow_shrink_and_move<W: World>(mut harness: Harness<W>) {
    let root = harness.world.directory();
    let disk = harness.world.disk();
    let directory = root.join("nested");
    let from = directory.join("from");
    let to = directory.join("to");
    let (file, size) =
        harness.open(FileOp::CreateEmpty { path: from.clone(), access: Access::Random });
    assert_eq!((size, disk.write_at(file.id(), 2, b"abc")), (0, Ok(())));
    // The local disk reads this in several steps.
    let long: Vec<u8> = (0..251).cycle().take(600_000).collect();
    assert_eq!(disk.write_at(file.id(), 5, &long), Ok(()));
    for (at, len, expected) in
        [(5, 599_999, &long[..599_999]), (6, 700_000, &long[1..]), (700_000, 1, &[]), (5, 0, &[])]
    {
        assert!(disk.read_to_vec(file.id(), at, len).unwrap() == expected, "{len} bytes at {at}");
    }
    for until in [WriteBack::Started, WriteBack::Completed] {
        assert_eq!(disk.write_back(file.id(), 2..1 << 20, until), Ok(()));
    }
    let sync = FileOp::SyncDirectory { path: directory.clone() };
    for op in [FileOp::Truncate { file: file.id(), size: 4 }, FileOp::Rename { from, to }, sync] {
        assert_eq!(harness.run_file_op(op).error(), None);
    }
    assert_eq!(harness.read(file.id(), 0, 100), b"\0\0ab");
    assert_eq!(disk.list(&directory).unwrap(), ["to"]);
    assert_eq!(disk.list_directories(&root).unwrap(), ["nested"]);
    assert!(disk.free_space(&root).unwrap() > 0);
    assert_eq!(harness.run_file_op(FileOp::RemoveDirectory { path: directory }).error(), None);
    assert_eq!(disk.list_directories(&root).unwrap(), [""; 0]);
}

pub(crate) fn the_jobs_of_a_queue_run_in_order<W: World>(mut harness: Harness<W>) {
    let file = harness.make("counter", Access::Cached);
    let increment = move |disk: &dyn Disk| {
        let mut count = [0];
        disk.read_at(file, 0, &mut count).unwrap();
        disk.write_at(file, 0, &[count[0] + 1]).unwrap();
        count[0]
    };
    let job = || FileOp::Job { queue: Queue::Long, job: Job::new(increment) };
    let tokens: Vec<_> = (0..20).map(|_| harness.push_file(job())).collect();
    for (expected, token) in (0_u8..).zip(tokens) {
        let FileOutcome::Job { result } = harness.end_of_file_op(token) else { panic!("a job") };
        assert_eq!(result.unwrap().downcast_ref(), Some(&expected));
    }
}

pub(crate) fn synchronous_disk_sees_the_same_files<W: World>(mut harness: Harness<W>) {
    let directory = harness.world.directory();
    assert_eq!(harness.world.disk().list(&directory).unwrap(), [""; 0]);
    for name in ["b", "a"] {
        let file = harness.make(name, Access::Cached);
        harness.write(file, 1, name.as_bytes(), Durable::No);
    }
    let disk = harness.world.disk();
    assert_eq!(disk.list(&directory).unwrap(), ["a", "b"]);
    let open = FileOp::Open { path: directory.join("a"), access: Access::Cached };
    let FileOutcome::Opened { result: Ok((file, _)) } = disk.run(open) else {
        panic!("it cannot be opened")
    };
    match disk.run(FileOp::Read { file: file.id(), at: 0, bytes: Pages::zeroed(2) }) {
        FileOutcome::Read { bytes, result: Ok(()) } => assert_eq!(&bytes[..], b"\0a"),
        other => panic!("{other:?}"),
    }
    // How much the page cache yields depends on the file system.
    let mut bytes = [9; 3];
    let count = disk.read_cached(file.id(), 0, &mut bytes);
    assert_eq!(bytes[..count], b"\0a\0"[..count]);
    assert_eq!(disk.run(FileOp::Close { file }).error(), None);
}

pub(crate) fn registered_pages_are_written_from_the_fixed_buffer<W: World>(
    mut harness: Harness<W>,
) {
    let file = harness.make("fixed", Access::Cached);
    // So that the writes do not start at the beginning of the pool.
    let _first = harness.pool().allocate(1);
    let expected = pattern(SIZE);
    let modes = [Durable::No, Durable::Synced, Durable::Flushed, Durable::Flushed];
    for (number, (part, durable)) in (0..).zip(expected.chunks(SIZE / 4).zip(modes)) {
        let mut bytes = harness.pool().allocate(part.len()).map(Pages::from).unwrap_or_default();
        bytes.extend_from_slice(part);
        let at = number * part.len() as u64;
        assert_eq!(harness.run_file_op(FileOp::Write { file, at, bytes, durable }).error(), None);
    }
    assert!(harness.read(file, 0, SIZE) == expected, "the bytes differ");
    harness.write(file, 0, b"from ordinary memory", Durable::No);
    let fixed = if harness.has_registered() { 4 } else { 0 };
    assert_eq!(harness.world.ring().counters().fixed_writes, fixed);
    assert!(harness.pool().usage().used <= PAGE);
}
