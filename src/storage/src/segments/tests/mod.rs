//! A shard with one partition on a simulated disk.

mod costs;
mod faults;
mod model;
mod small_reads;
mod store;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_ring::file::Disk;
use ringmesh_ring::sim::SimDisk;
use ringmesh_ring::{FileOp, Op, Time, Token};

use super::{SegmentStore, Segments, Verified, Verifier};
use crate::frame::Codec;
use crate::io::Io;
use crate::{Message, Options, PartitionId, Pending};

const ID: PartitionId = PartitionId(7);

struct Shard {
    disk: SimDisk,
    options: Options,
    io: Io,
    store: SegmentStore,
    segments: Segments,
    /// The state of the last finished checkpoint.
    manifest: Vec<u8>,
    /// Submitted operations that have not run.
    ops: Vec<(Token, FileOp)>,
}

impl Shard {
    fn new(options: Options) -> Self {
        Self::open(SimDisk::new(options.seed), options, Vec::new())
    }

    fn tiny() -> Self {
        Self::new(Options::tiny("/store".into(), 1))
    }

    fn open(disk: SimDisk, options: Options, manifest: Vec<u8>) -> Self {
        let io = Io::new(Arc::new(disk.clone()));
        // The store creates its directory.
        io.fs().replace(&options.directory.join("layout"), Vec::new()).unwrap();
        let codec = Codec::new(options.encryption.as_ref());
        let mut store = SegmentStore::new(&io, codec, &options).unwrap();
        let segments = store.open(ID, &manifest).unwrap();
        Self { disk, options, io, store, segments, manifest, ops: Vec::new() }
    }

    fn lose_power(self) -> Self {
        let disk = self.disk.clone();
        let options = self.options.clone();
        let manifest = self.manifest.clone();
        drop(self);
        disk.lose_power();
        Self::open(disk, options, manifest)
    }

    /// Ends a turn, and returns whether any operation is in flight.
    fn submit(&mut self) -> bool {
        self.store.end_turn();
        let mut ops = Vec::new();
        self.io.take_ops(&mut ops);
        self.ops.extend(ops.into_iter().map(|(token, op)| match op {
            Op::File(op) => (token, op),
            other => panic!("{other:?}"),
        }));
        !self.ops.is_empty()
    }

    fn complete(&mut self, index: usize) {
        let (token, op) = self.ops.remove(index);
        self.io.complete(token, self.disk.run(op));
    }

    fn run_until_idle(&mut self) {
        while self.submit() {
            self.complete(0);
        }
    }

    fn sleep(&mut self, duration: Duration) {
        let end: Time = self.io.now() + duration;
        self.run_until_idle();
        while let Some(deadline) = self.store.next_deadline().filter(|at| *at <= end) {
            self.io.set_now(deadline);
            self.run_until_idle();
        }
        self.io.set_now(end);
    }

    fn checkpoint(&mut self) {
        let checkpoint = self.segments.checkpoint(false);
        self.run_until_idle();
        assert!(checkpoint.is_durable());
        self.manifest = checkpoint.state().to_vec();
        self.segments.finish_checkpoint(&checkpoint);
        self.run_until_idle();
    }

    /// Takes checkpoints until no work remains.
    fn quiesce(&mut self) {
        for _ in 0..20 {
            self.checkpoint();
            if !self.segments.needs_checkpoint() {
                return;
            }
        }
        panic!("checkpoints never end");
    }

    /// Retries a read whenever the partition becomes ready.
    fn wait<T>(&mut self, mut read: impl FnMut(&Segments) -> Result<T, Pending>) -> T {
        for _ in 0..1000 {
            self.io.take_ready();
            if let Ok(value) = read(&self.segments) {
                return value;
            }
            loop {
                let is_busy = self.submit();
                if self.io.take_ready().contains(&ID) {
                    break;
                } else if is_busy {
                    self.complete(0);
                } else {
                    self.io.set_now(self.store.next_deadline().expect("the read is woken"));
                }
            }
        }
        panic!("the read makes no progress");
    }

    fn body(&mut self, seq: u64) -> Option<Vec<u8>> {
        let mut body = Vec::new();
        self.wait(|segments| segments.read_body(seq, &mut body)).then_some(body)
    }

    /// Appends messages whose body is [`body`] of their sequence.
    fn fill(&mut self, count: u64, len: usize) {
        let first = self.segments.totals().last_seq + 1;
        for seq in first..first + count {
            self.segments.append(message(seq, &body(seq, len)));
            if seq % 64 == 0 {
                self.run_until_idle();
            }
        }
    }

    fn files(&self) -> Vec<(PathBuf, u64)> {
        let mut files = self.disk.files();
        files.retain(|(path, _)| path.extension().is_some_and(|extension| extension == "seg"));
        files
    }

    fn disk_use(&self) -> u64 {
        self.files().iter().map(|(_, len)| len).sum()
    }

    fn holds(&self, bytes: &[u8]) -> bool {
        let holds = |content: &[u8]| content.windows(bytes.len()).any(|window| window == bytes);
        holds(&self.manifest)
            || self.files().iter().any(|(path, _)| holds(&self.disk.content(path)))
    }

    fn verify(&self) -> Verified {
        let codec = Codec::new(self.options.encryption.as_ref());
        let verifier = Verifier::new(self.io.fs().clone(), codec, &self.options);
        let mut bytes = 0;
        let verified = verifier.verify(ID, &self.manifest, &mut |more| bytes += more).unwrap();
        assert_eq!(bytes, Verifier::bytes(&self.manifest));
        verified
    }
}

const fn message(seq: u64, body: &[u8]) -> Message<'_> {
    Message { seq, time: seq, subject: b"orders.new", header_len: 0, expires: 0, flags: 0, body }
}

fn body(seq: u64, len: usize) -> Vec<u8> {
    let mut body = vec![0; len];
    fastrand::Rng::with_seed(seq).fill(&mut body);
    body
}
