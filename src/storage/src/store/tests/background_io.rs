//! What the store queues at the disk ahead of a publish.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use ringmesh_ring::file::{Disk, PAGE, Preallocation, Queue, WriteBack};
use ringmesh_ring::{Errno, File, FileOp, FileOutcome, Op, Token};

use super::*;
use crate::Health;
use crate::io::IN_FLIGHT_BYTES_MAX;

/// A disk that keeps track of the page cache.
#[derive(Debug)]
struct Observed {
    disk: SimDisk,
    seen: Mutex<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    /// The path of each descriptor that uses the page cache.
    paths: BTreeMap<File, PathBuf>,
    /// The dirty pages of each file.
    dirty: BTreeMap<PathBuf, BTreeSet<u64>>,
    /// The most pages that one call has sent to the disk.
    burst_pages_max: usize,
    unawaited_write_backs: usize,
    written_back: BTreeSet<File>,
    flushed: BTreeSet<File>,
    reserved_wal_files: usize,
    written_bytes: usize,
    fails_write_backs: bool,
    /// The bytes that were prefetched since the last read, and the highest such count.
    prefetched_bytes: u64,
    prefetched_bytes_max: u64,
}

impl Observed {
    fn server(sync_interval: Option<Duration>) -> (Server, Arc<Self>) {
        let options = Options { sync_interval, ..Options::new("/store".into(), 1) };
        let disk = SimDisk::new(1);
        let observed = Arc::new(Self { disk: disk.clone(), seen: Mutex::default() });
        let stores = Self::open_stores(&observed, &options);
        (Server { disk, options, stores, now: Time::ZERO }, observed)
    }

    fn open_stores(disk: &Arc<Self>, options: &Options) -> Vec<Store> {
        let directory = Directory::open(disk.clone(), options.clone(), 2).unwrap();
        [0, 1].map(|shard| Store::open(&directory, shard, Time::ZERO).unwrap()).into()
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap()
    }
}

impl Seen {
    fn on_write(&mut self, file: File, at: u64, len: usize) {
        self.written_bytes += len;
        if let Some(path) = self.paths.get(&file) {
            self.dirty.entry(path.clone()).or_default().extend(pages(at..at + len as u64));
        }
    }

    fn clean(&mut self, file: File, range: Range<u64>) {
        if let Some(dirty) = self.paths.get(&file).and_then(|path| self.dirty.get_mut(path)) {
            let (cleaned, before) = (pages(range), dirty.len());
            dirty.retain(|page| !cleaned.contains(page));
            self.burst_pages_max = self.burst_pages_max.max(before - dirty.len());
        }
    }
}

fn pages(bytes: Range<u64>) -> Range<u64> {
    bytes.start / PAGE as u64..bytes.end.div_ceil(PAGE as u64)
}

impl Disk for Observed {
    fn run(&self, op: FileOp) -> FileOutcome {
        let mut cached_path = None;
        match &op {
            FileOp::Write { file, at, bytes, .. } => {
                self.seen().on_write(*file, *at, bytes.len());
            }
            FileOp::Flush { file } => {
                self.seen().flushed.insert(*file);
                self.seen().clean(*file, 0..u64::MAX);
            }
            FileOp::Create { path, preallocation: Preallocation::Reserved, .. } => {
                self.seen().reserved_wal_files += usize::from(path.ends_with("new"));
            }
            FileOp::Open { path, access } | FileOp::CreateEmpty { path, access } => {
                cached_path = (*access != Access::Direct).then(|| path.clone());
            }
            _ => {}
        }
        let outcome = self.disk.run(op);
        if let (FileOutcome::Opened { result: Ok((file, _)) }, Some(path)) = (&outcome, cached_path)
        {
            self.seen().paths.insert(file.id(), path);
        }
        outcome
    }

    fn list(&self, directory: &Path) -> std::io::Result<Vec<String>> {
        self.disk.list(directory)
    }

    fn list_directories(&self, directory: &Path) -> std::io::Result<Vec<String>> {
        self.disk.list_directories(directory)
    }

    fn read_at(&self, file: File, at: u64, bytes: &mut [u8]) -> Result<usize, Errno> {
        self.seen().prefetched_bytes = 0;
        self.disk.read_at(file, at, bytes)
    }

    fn prefetch(&self, _: File, range: Range<u64>) {
        let mut seen = self.seen();
        seen.prefetched_bytes += range.end - range.start;
        seen.prefetched_bytes_max = seen.prefetched_bytes_max.max(seen.prefetched_bytes);
    }

    fn write_at(&self, file: File, at: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.seen().on_write(file, at, bytes.len());
        self.disk.write_at(file, at, bytes)
    }

    fn write_back(&self, file: File, range: Range<u64>, until: WriteBack) -> Result<(), Errno> {
        let mut seen = self.seen();
        seen.clean(file, range);
        seen.written_back.insert(file);
        seen.unawaited_write_backs += usize::from(until == WriteBack::Started);
        if std::mem::take(&mut seen.fails_write_backs) { Err(Errno::NO_SPACE) } else { Ok(()) }
    }

    fn free_space(&self, path: &Path) -> Result<u64, Errno> {
        self.disk.free_space(path)
    }
}

#[test]
fn a_publisher_makes_the_other_shards_write_in_steps() {
    for sync_interval in [None, Some(Duration::from_secs(120))] {
        let (mut server, disk) = Observed::server(sync_interval);
        let [quiet, busy] = [A, B].map(|id| server.create(id));
        server.publish(&quiet, b"body");
        // A backlog of 2 MB in the segment, and as much for the manifest.
        busy.set_replicated(false);
        for key in 0..20 {
            append(&busy, &[1; 100_000]);
            busy.put(&[key], &[2; 100_000]);
        }
        let index = busy.last_index() + 1;
        let data = busy.take_changes(index).unwrap();
        busy.append_unreplicated(&[Entry { index, term: 1, kind: 0, hash: 0, data }]);
        server.run();
        busy.commit(index);
        let now = server.now;
        server.store(B).checkpoint_blocking(now);
        assert!(server.bytes("manifest-a") > 2_000_000);
        let seen = disk.seen();
        // A step that is not aligned touches one more page.
        assert!(seen.burst_pages_max <= IN_FLIGHT_BYTES_MAX / PAGE + 1, "{}", seen.burst_pages_max);
        assert_eq!(seen.unawaited_write_backs, 0);
        let shared = seen.written_back.intersection(&seen.flushed);
        let mut extensions = shared.filter_map(|file| seen.paths.get(file)?.extension());
        assert!(extensions.all(|name| name != "wal"), "a write-back could hide the sync's error");
    }
}

#[test]
fn an_upload_that_is_alone_does_not_wait_for_its_steps() {
    let (mut server, disk) = Observed::server(None);
    let partition = server.create(A);
    (0..20).for_each(|_| append(&partition, &[1; 100_000]));
    propose(&partition);
    let now = server.now;
    server.store(A).end_turn(now);
    server.run();
    assert!(disk.seen().unawaited_write_backs >= 3);
}

#[test]
fn a_failed_write_back_fails_the_store_like_a_failed_fsync() {
    let (mut server, disk) = Observed::server(None);
    let partition = server.create(A);
    partition.set_replicated(false);
    server.publish(&partition, b"body");
    disk.seen().fails_write_backs = true;
    append(&partition, &[1; 600_000]);
    assert!(!server.commit(&partition));
    server.wait(Duration::from_secs(1));
    assert!(partition.durable_mark() < partition.log_mark());
    assert!(matches!(server.store(A).health(), Health::Failed(_)));
}

#[test]
fn a_lone_publish_is_one_write_into_a_zero_filled_file() {
    let (mut server, disk) = Observed::server(None);
    let partition = server.create(A);
    partition.set_replicated(false);
    for len in [16_000, 256 << 10] {
        for _ in 0..20 {
            let before = server.store(A).stats().wal_writes.bytes;
            server.publish(&partition, &vec![1; len]);
            assert!(server.store(A).stats().wal_writes.bytes - before > len as u64);
        }
    }
    assert_eq!(disk.seen().reserved_wal_files, 0);
}

#[test]
fn with_a_sync_interval_new_files_are_zero_filled_only_while_syncs_are_frequent() {
    for demands_syncs in [true, false] {
        let (mut server, disk) = Observed::server(Some(Duration::from_secs(120)));
        let partition = server.create(A);
        for index in 1..=300 {
            append(&partition, &[1; 3000]);
            let data = partition.take_changes(index).unwrap();
            let entries = [Entry { index, term: 1, kind: 0, hash: 0, data }];
            if demands_syncs {
                partition.append_entries(&entries);
            } else {
                partition.append_unreplicated(&entries);
            }
            server.run();
        }
        assert_eq!(disk.seen().reserved_wal_files == 0, demands_syncs);
    }
}

#[test]
fn a_backlog_is_written_without_zeros_and_once_if_it_is_unreplicated() {
    for (is_replicated, copies) in [(false, 1), (true, 2)] {
        let (mut server, disk) = Observed::server(None);
        let partition = server.create(A);
        partition.set_replicated(is_replicated);
        server.publish(&partition, b"body");
        let before = disk.seen().written_bytes;
        let mut index = 0;
        for _ in 0..20 {
            append(&partition, &vec![1; 200_000]);
            index = propose(&partition);
        }
        server.run();
        partition.commit(index);
        let written = disk.seen().written_bytes - before;
        assert!(written < copies * 4_000_000 + 1_000_000, "{written}");
    }
}

fn is_bounded(server: &Server) -> bool {
    server.stores[0].durable.as_ref().unwrap().io.fs().io_bound().is_in_force()
}

/// Runs a server of one shard, except for the jobs whose queue `is_stuck`. Returns those jobs.
fn run_except(server: &mut Server, is_stuck: fn(Queue) -> bool) -> Vec<(Token, FileOp)> {
    let Server { disk, stores, now, .. } = server;
    let mut stuck = Vec::new();
    loop {
        let mut ops = Vec::new();
        stores[0].take_ready();
        stores[0].end_turn(*now);
        stores[0].take_ops(*now, &mut ops);
        if ops.is_empty() {
            return stuck;
        }
        for (token, op) in ops {
            let Op::File(op) = op else { panic!("a store submits only file operations") };
            match op {
                FileOp::Job { queue, .. } if is_stuck(queue) => stuck.push((token, op)),
                _ => stores[0].complete(token, disk.run(op)),
            }
        }
    }
}

fn resume(server: &mut Server, stuck: Vec<(Token, FileOp)>) {
    for (token, op) in stuck {
        server.stores[0].complete(token, server.disk.run(op));
    }
    server.run();
}

fn is_write(queue: Queue) -> bool {
    matches!(queue, Queue::Write(_))
}

#[test]
fn a_read_ahead_waits_for_its_turn_outside_the_queue_of_other_reads() {
    for has_publisher in [false, true] {
        let mut server = Server::with(Options::new("/store".into(), 1), 1);
        let partition = server.create(A);
        (0..40).for_each(|_| append(&partition, &[1; 20_000]));
        assert!(server.commit(&partition));
        server.shut_down();
        server.restart();
        server.disk.set_cached_rate(0);
        if has_publisher {
            let other = server.create(B);
            server.publish(&other, b"body");
        }
        let partition = server.partition(A);
        let mut deferred = 0;
        for seq in 1..=40 {
            let mut body = Vec::new();
            while partition.read_body(seq, &mut body).is_err() {
                let stuck = run_except(&mut server, is_write);
                deferred += stuck.len();
                resume(&mut server, stuck);
            }
            assert_eq!(body, [1; 20_000]);
        }
        assert_eq!(deferred > 0, has_publisher);
    }
}

#[test]
fn a_cold_read_fills_the_bound_and_exceeds_it_only_without_publishers() {
    for has_publisher in [false, true] {
        let (mut server, disk) = Observed::server(None);
        let partition = server.create(A);
        let message = vec![1; 300_000];
        (0..20).for_each(|_| append(&partition, &message));
        assert!(server.commit(&partition));
        server.shut_down();
        server.stores = Observed::open_stores(&disk, &server.options);
        server.run();
        if has_publisher {
            let other = server.create(B);
            server.publish(&other, b"body");
        }
        let partition = server.partition(A);
        for seq in 1..=20 {
            let mut body = Vec::new();
            while partition.read_body(seq, &mut body).is_err() {
                server.run();
            }
            assert_eq!(body, message);
        }
        let depth = disk.seen().prefetched_bytes_max;
        let bound = IN_FLIGHT_BYTES_MAX as u64;
        assert!(if has_publisher { depth == bound } else { depth > 2 * bound }, "{depth}");
    }
}

#[test]
fn a_publish_does_not_wait_for_the_segment_sync_of_a_checkpoint() {
    let mut server = Server::with(Options::new("/store".into(), 1), 1);
    let partition = server.create(A);
    partition.set_replicated(false);
    server.publish(&partition, &[1; 20_000]);
    server.store(A).request_checkpoint();
    assert!(!run_except(&mut server, is_write).is_empty());
    append(&partition, &[1; 20_000]);
    propose(&partition);
    run_except(&mut server, is_write);
    assert_eq!(partition.durable_mark(), partition.log_mark());
}

#[test]
fn a_late_checkpoint_lifts_the_bound_before_writers_pause() {
    let options = Options { checkpoint_bytes: 256 << 10, ..Options::new("/store".into(), 1) };
    let mut server = Server::with(options, 1);
    let partition = server.create(A);
    server.publish(&partition, b"body");
    let mut stuck = Vec::new();
    while is_bounded(&server) {
        append(&partition, &[1; 20_000]);
        let index = propose(&partition);
        stuck.extend(run_except(&mut server, |queue| queue == Queue::Long));
        partition.commit(index);
        assert_eq!(server.store(A).health(), Health::Ok);
    }
    resume(&mut server, stuck);
    assert!(is_bounded(&server));
}

#[test]
fn a_consumer_bounds_background_work_if_it_waits_for_the_wal() {
    for (is_replicated, is_confirmed) in [(false, false), (false, true), (true, false)] {
        let mut server = Server::with(Options::new("/store".into(), 1), 1);
        let partition = server.create(A);
        partition.set_replicated(is_replicated);
        partition.extend(b"consumer", b"acknowledgement");
        if is_confirmed {
            partition.request_commit();
        }
        assert!(server.commit(&partition));
        assert_eq!(is_bounded(&server), is_replicated || is_confirmed);
    }
}
