//! Copies of a running store, and other stores that lack files or parts of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use ringmesh_ring::file::{Access, PAGE};
use ringmesh_ring::sim::SimDisk;

use super::{A, B, Server, append};
use crate::io::Fs;
use crate::{Error, Options, Partition, blocking};

const CONSENT: &str = "/store/accept-missing-data";

/// The messages of a partition, by sequence.
type Contents = BTreeMap<u64, Vec<u8>>;

fn strict(options: Options) -> Options {
    Options { refuses_missing_data: true, ..options }
}

fn fs(server: &Server) -> Fs {
    Fs::new(Arc::new(server.disk.clone()))
}

fn contents(partition: &Partition) -> Contents {
    let read = |seq| {
        let mut body = Vec::new();
        blocking(|| partition.read_body(seq, &mut body)).then_some((seq, body))
    };
    (1..=partition.totals().last_seq).filter_map(read).collect()
}

/// A running store, and the history of its one partition.
struct Source {
    server: Server,
    partition: Partition,
    /// The sequences that the partition had after each commit.
    history: Vec<Vec<u64>>,
    random: Rng,
}

impl Source {
    fn new(seed: u64) -> Self {
        let sync_interval = seed.is_multiple_of(3).then_some(Duration::from_secs(1));
        let options = Options { sync_interval, ..Options::tiny("/store".into(), seed) };
        let mut server = Server::with(strict(options), 1);
        let partition = server.create(A);
        // Only an unreplicated partition makes direct writes.
        partition.set_replicated(seed.is_multiple_of(2));
        let random = Rng::with_seed(seed);
        Self { server, partition, history: vec![Vec::new()], random }
    }

    /// Adds messages and removes others, which leaves segments to compact.
    fn work(&mut self, commits: usize) {
        for _ in 0..commits {
            let mut live = self.history.last().unwrap().clone();
            let len = if self.random.u8(..8) == 0 { 6000 } else { 600 };
            append(&self.partition, &vec![7; len]);
            live.push(self.partition.totals().last_seq);
            if live.len() > 20 {
                let seq = live.remove(self.random.usize(..live.len()));
                let is_erasure = self.random.u8(..10) == 0;
                let removed =
                    if is_erasure { self.partition.erase(seq) } else { self.partition.remove(seq) };
                assert!(removed.is_some());
            }
            assert!(self.server.commit(&self.partition));
            self.history.push(live);
        }
    }

    /// Lists the files, and copies them in any order, each in two reads, while the work goes on.
    fn copy(&mut self, commits_max: usize) -> Server {
        let mut paths: Vec<_> = self.server.files("").into_iter().map(|(path, _)| path).collect();
        self.random.shuffle(&mut paths);
        let (disk, options) = (SimDisk::new(1), self.server.options.clone());
        let copy = Server { disk, options, stores: Vec::new(), now: self.server.now };
        for path in paths {
            self.pause(commits_max);
            let Ok((file, size)) = fs(&self.server).open(&path, Access::Cached) else { continue };
            let size = usize::try_from(size).unwrap();
            let half = size / 2 / PAGE * PAGE;
            let mut bytes = file.read(0, half).unwrap();
            self.pause(commits_max);
            bytes.extend(file.read(half as u64, size - half).unwrap());
            fs(&copy).replace(&path, bytes).unwrap();
        }
        copy
    }

    fn pause(&mut self, commits_max: usize) {
        let commits = if self.random.u8(..8) == 0 { self.random.usize(..=commits_max) } else { 0 };
        self.work(commits);
    }
}

#[test]
fn a_copy_of_a_running_store_is_whole_or_refused() {
    let (mut whole, mut refused) = (0, 0);
    for seed in 0..60 {
        let mut source = Source::new(seed);
        source.work(50);
        let began = source.history.len() - 1;
        let mut copy = source.copy([0, 2, 10, 40][usize::try_from(seed).unwrap() % 4]);
        match copy.open(1) {
            Ok(()) => {
                copy.apply_all();
                let partition = copy.partition(A);
                let found: Vec<_> = contents(&partition).into_keys().collect();
                assert!(source.history[began..].contains(&found), "seed {seed}: {found:?}");
                assert!(!partition.is_damaged() && partition.lost().is_empty(), "seed {seed}");
                whole += 1;
            }
            Err(Error::Incomplete { .. }) => refused += 1,
            Err(error) => panic!("seed {seed}: {error}"),
        }
    }
    assert!(whole >= 15 && refused >= 5, "{whole} whole, {refused} refused");
}

/// A store with messages in segments, in direct writes and in the WAL, after a power failure.
fn stopped_server() -> Server {
    let mut server = Server::with(strict(Options::tiny("/store".into(), 1)), 1);
    let partitions = [server.create(A), server.create(B)];
    partitions[1].set_replicated(false);
    (0..20).for_each(|_| server.publish(&partitions[0], &b"segment ".repeat(200)));
    // The end of this burst starts a checkpoint.
    server.wait(server.options.idle_timeout);
    server.publish(&partitions[1], &b"direct ".repeat(1000));
    (0..3).for_each(|_| server.publish(&partitions[0], b"logged"));
    server.wait(server.options.idle_timeout);
    server.lose_power();
    server
}

/// The first file with this extension that contains `marker`, and the offset.
fn file_with(server: &Server, extension: &str, marker: &[u8]) -> (PathBuf, usize) {
    let find = |path: &Path| memchr::memmem::find(&server.disk.content(path), marker);
    let mut paths = server.files(extension).into_iter();
    paths.find_map(|(path, _)| find(&path).map(|at| (path, at))).unwrap()
}

#[test]
fn a_store_that_lacks_data_is_refused_until_the_data_returns_or_is_given_up() {
    let places = [(".seg", "segment"), (".seg", "direct"), (".wal", "logged")];
    for ((extension, marker), shards) in places.into_iter().flat_map(|at| [(at, 1), (at, 2)]) {
        for is_removed in [true, false] {
            let case = format!("{marker}, {shards} shards, removed: {is_removed}");
            for is_given_up in [true, false] {
                let mut server = stopped_server();
                let (path, at) = file_with(&server, extension, marker.as_bytes());
                let bytes = server.disk.content(&path).to_vec();
                if is_removed {
                    fs(&server).remove(&path).unwrap();
                } else {
                    fs(&server).replace(&path, &bytes[..at]).unwrap();
                }
                for _ in 0..2 {
                    let error = server.open(shards).unwrap_err().to_string();
                    let names = [path.to_str().unwrap(), CONSENT];
                    assert!(names.iter().all(|name| error.contains(name)), "{case}: {error}");
                }
                if is_given_up {
                    fs(&server).replace(CONSENT.as_ref(), []).unwrap();
                } else {
                    fs(&server).replace(&path, bytes).unwrap();
                }
                server.open(shards).unwrap();
                server.apply_all();
                server.run();
                assert_eq!(server.files(CONSENT), [], "{case}");

                server.restart();
                let partitions = [A, B].map(|id| server.partition(id));
                let reports_loss = |of: &Partition| of.is_damaged() || !of.lost().is_empty();
                assert_eq!(partitions.iter().any(reports_loss), is_given_up, "{case}");
                let messages: usize = partitions.iter().map(|of| contents(of).len()).sum();
                assert_eq!(messages < 24, is_given_up, "{case}");
            }
        }
    }
}

#[test]
fn a_segment_that_was_copied_after_an_erasure_in_place_is_refused() {
    // Smaller segments would be rewritten instead.
    let options = Options { segment_bytes: 128 << 10, ..Options::tiny("/store".into(), 1) };
    let mut server = Server::with(strict(options), 1);
    let partition = server.create(A);
    (0..200).for_each(|_| server.publish(&partition, &[7; 100]));
    server.stores[0].checkpoint_blocking(server.now);
    let (disk, options) = (SimDisk::new(1), server.options.clone());
    let mut copy = Server { disk, options, stores: Vec::new(), now: server.now };
    let copy_files = |server: &Server, part| {
        for (path, _) in server.files(part) {
            fs(&copy).replace(&path, fs(server).read(&path).unwrap()).unwrap();
        }
    };
    copy_files(&server, "");
    assert!(partition.erase(10).is_some() && server.commit(&partition));
    server.wait(Duration::from_secs(1));
    copy_files(&server, ".seg");
    let error = copy.open(1).unwrap_err().to_string();
    assert!(error.contains("newer than the manifest"), "{error}");
}

#[test]
fn a_store_is_not_refused_for_data_that_other_replicas_have() {
    for (extension, marker) in [(".seg", "segment"), (".wal", "logged")] {
        let mut server = stopped_server();
        let (path, _) = file_with(&server, extension, marker.as_bytes());
        fs(&server).remove(&path).unwrap();
        server.options.is_only_copy = Some(|_, _| true);
        assert!(matches!(server.open(1), Err(Error::Incomplete { .. })), "{marker}");
        server.options.is_only_copy = Some(|_, _| false);
        server.open(1).unwrap();
    }
}

#[test]
fn a_gap_in_the_wal_is_refused_unless_corruption_explains_it() {
    for is_corrupt in [true, false] {
        let mut server = stopped_server();
        let (path, at) = file_with(&server, ".wal", b"logged");
        let mut bytes = server.disk.content(&path).to_vec();
        if is_corrupt {
            bytes[at] ^= 1;
        } else {
            bytes[at - at % PAGE..][..PAGE].fill(0);
        }
        fs(&server).replace(&path, bytes).unwrap();
        match server.open(1) {
            Ok(()) => assert!(is_corrupt && server.partition(A).is_damaged()),
            Err(error) => assert!(!is_corrupt && matches!(error, Error::Incomplete { .. })),
        }
    }
}
