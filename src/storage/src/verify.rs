//! The offline check of a storage directory.
//!
//! Each shard has a manifest with the last checkpoint of its partitions, a WAL with their later log
//! entries, and a subject index. The messages are in segment files. The check runs the server's own
//! recovery on a disk that refuses changes, and then reads every segment that the checkpoints name.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ringmesh_ring::file::Disk;
use ringmesh_ring::{Errno, FileOp, FileOutcome};

use crate::error::{Error, Result};
use crate::frame::Codec;
use crate::io::Fs;
use crate::manifest::Manifest;
use crate::segments::{Verified, Verifier};
use crate::wal::RecoveredLog;
use crate::{Lost, Options, PartitionId, directory, partition, subjects, wal};

/// What [`verify`] found. The store is intact if `errors` is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verification {
    /// The number of durable partitions.
    pub partitions: usize,
    /// The bytes of the segments that were read.
    pub segment_bytes: u64,
    /// The first corruption in each damaged file. Some are repaired without loss at the next start
    /// or read: a copy of the manifest, the subject index, a footer.
    pub errors: Vec<Error>,
    /// The copies of a manifest that are empty or marked as outdated. A full disk leaves such a
    /// copy, so it is no error.
    pub vacant_manifests: Vec<PathBuf>,
    /// The messages that cannot be read, including losses that are already known.
    pub lost: Vec<(PartitionId, Lost)>,
    /// The partitions that may have lost log entries.
    pub damaged_logs: Vec<PartitionId>,
}

/// Reads every manifest, WAL, subject index and segment of a store that is not running, and
/// changes nothing. `on_progress` gets the segment bytes done and their total.
///
/// # Errors
/// If the directory is no store, has another format or key, or cannot be read.
pub fn verify(
    disk: Arc<dyn Disk>,
    options: &Options,
    on_progress: &mut dyn FnMut(u64, u64),
) -> Result<Verification> {
    let fs = Fs::new(Arc::new(ReadOnly(disk)));
    let codec = Codec::new(options.encryption.as_ref());
    let verifier = Verifier::new(fs.clone(), codec.clone(), options);
    let mut result = Verification::default();
    result.errors.extend(directory::find_misplaced_shard(&fs, &options.directory)?);
    let mut states = Vec::new();
    for path in directory::shard_directories(&fs, &options.directory)? {
        for log in result.verify_shard(&fs, &codec, options, &path)? {
            result.damaged_logs.extend(log.state.is_damaged.then_some(log.id));
            states.push((log.id, partition::segments_state(&log.image.lock()).to_vec()));
        }
    }
    let mut done = 0;
    let total = states.iter().map(|(_, state)| Verifier::bytes(state)).sum();
    on_progress(done, total);
    for (id, state) in &states {
        let verified = verifier.verify(*id, state, &mut |bytes| {
            done += bytes;
            on_progress(done, total);
        })?;
        result.add(*id, verified);
    }
    result.lost.sort_by_key(|(id, lost)| (*id, lost.first));
    Ok(Verification { partitions: states.len(), segment_bytes: total, ..result })
}

impl Verification {
    /// Checks a shard's manifest, subject index and WAL, and the messages in segments to which its
    /// log entries point. Returns the logs of its partitions.
    fn verify_shard(
        &mut self,
        fs: &Fs,
        codec: &Codec,
        options: &Options,
        path: &Path,
    ) -> Result<Vec<RecoveredLog>> {
        let Some(manifest) = Manifest::inspect(fs, codec, path, self)? else {
            return Ok(Vec::new());
        };
        self.errors
            .extend(subjects::verify(fs, path, codec, &manifest.shard().subjects_root).err());
        let recovered = wal::recover(fs, options, &manifest)?;
        self.errors.extend(recovered.damage);
        // A log entry may point to messages in a segment instead of containing them. Those messages
        // are encoded like the WAL, which is unencrypted if it predates the encryption key.
        let verifier = Verifier::new(fs.clone(), manifest.wal_codec(), options);
        for log in recovered.logs.values() {
            for entry in log.entries() {
                let (_, verified) = partition::resolve_entry(&verifier, log.id, &entry)?;
                self.add(log.id, verified);
            }
        }
        Ok(recovered.logs.into_values().collect())
    }

    fn add(&mut self, id: PartitionId, verified: Verified) {
        self.errors.extend(verified.errors);
        self.lost.extend(verified.lost.into_iter().map(|lost| (id, lost)));
    }
}

/// A disk that refuses changes. Recovery removes obsolete files as it goes, so a removal is
/// reported as done, but does nothing.
#[derive(Debug)]
struct ReadOnly(Arc<dyn Disk>);

impl Disk for ReadOnly {
    fn run(&self, op: FileOp) -> FileOutcome {
        match op {
            FileOp::Open { .. } | FileOp::Read { .. } | FileOp::Close { .. } => self.0.run(op),
            FileOp::Remove { .. } => FileOutcome::Done { result: Ok(()) },
            _ => op.refused(READ_ONLY),
        }
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        self.0.list(directory)
    }

    fn list_directories(&self, directory: &Path) -> io::Result<Vec<String>> {
        self.0.list_directories(directory)
    }

    fn read_at(
        &self,
        file: ringmesh_ring::File,
        at: u64,
        bytes: &mut [u8],
    ) -> Result<usize, Errno> {
        self.0.read_at(file, at, bytes)
    }

    fn write_at(&self, _: ringmesh_ring::File, _: u64, _: &[u8]) -> Result<(), Errno> {
        Err(READ_ONLY)
    }

    fn free_space(&self, path: &Path) -> Result<u64, Errno> {
        self.0.free_space(path)
    }
}

/// `EROFS`.
const READ_ONLY: Errno = Errno(30);
