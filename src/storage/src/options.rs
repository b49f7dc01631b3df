//! The configuration of a storage directory.
//!
//! A change is first written to the shard's write-ahead log (WAL). A checkpoint later records it in
//! the manifest, and so frees the WAL's files.

use std::path::PathBuf;
use std::time::Duration;

use ringmesh_ring::file::Access;

use crate::Encryption;

type IsOnlyCopy = fn(hard_state: &[u8], annotation: &[u8]) -> bool;

/// Sizes and timeouts. Budgets are per shard; see [`with_memory`](Self::with_memory).
#[derive(Clone, Debug)]
pub struct Options {
    /// A dedicated directory, created if it is missing.
    pub directory: PathBuf,
    /// A random number, from which the ids of new files derive.
    pub seed: u64,
    /// Encryption at rest.
    pub encryption: Option<Encryption>,
    /// Whether a store that lacks files or parts of them fails to open with
    /// [`Error::Incomplete`](crate::Error::Incomplete), until an operator accepts that. Otherwise
    /// what is missing counts as corrupt, for a caller that can fetch it from other replicas.
    pub refuses_missing_data: bool,
    /// Limits that refusal to the partitions which have no other replica. It is given a partition's
    /// hard state, and the data of its checkpoint's [annotation](crate::Annotation).
    pub is_only_copy: Option<IsOnlyCopy>,
    /// The WAL's I/O mode. [`Access::Direct`] falls back to buffered I/O where it is unsupported.
    pub wal_access: Access,
    /// The longest time that an [unsynced entry](crate::Partition::append_unsynced) stays
    /// in the page cache without an fsync. With `None` it is synced at once.
    pub sync_interval: Option<Duration>,
    /// The size of a WAL file under light load, a multiple of the page size.
    pub wal_file_bytes_min: u64,
    /// The size of a WAL file under heavy load, a multiple of the page size.
    pub wal_file_bytes_max: u64,
    /// The largest WAL block: a multiple of the page size, up to 1 MiB.
    pub wal_block_bytes: usize,
    /// The bytes of records that wait for the WAL, at which writers pause. With `sync_interval`,
    /// the bytes that are written but not yet synced are limited too, to half of this value.
    pub wal_queue_bytes: u64,
    /// The bytes that wait for the WAL or are being written, above which the WAL has a *backlog*.
    /// A lone publish of 256 KiB stays below that, with its subject and headers.
    ///
    /// Without a backlog, the WAL saves time: it writes only into blocks of the disk that have been
    /// written before, and a publish waits for one write. With a backlog, it saves bandwidth: new
    /// files are not zero-filled, and large unreplicated entries go straight to their segments.
    pub wal_backlog_bytes: u64,
    /// The bytes of durable log entries that stay in memory. This can be small, because replication
    /// has its own cache for followers. A large value would only keep memory from being reused
    /// while it is still in the CPU's cache.
    pub entry_cache_bytes: u64,
    /// The WAL growth that starts a checkpoint. At three times as much, writers must pause.
    pub checkpoint_bytes: u64,
    /// While the WAL's blocks are only a page or two long, as with a lone publisher, a checkpoint
    /// starts once the WAL has grown by this much per changed stream, if that is less than
    /// `checkpoint_bytes`.
    pub early_checkpoint_bytes: u64,
    /// The longest time that a change waits for a checkpoint. After as long without writes, the WAL
    /// shrinks.
    pub checkpoint_interval: Duration,
    /// The time without writes after which the store is idle.
    pub idle_timeout: Duration,
    /// Securely erasing a message replaces the WAL's files, which may hold a copy of it. While the
    /// WAL is busy, this is the pause between two such replacements.
    pub erasure_pause: Duration,
    /// The size below which the manifest is not rewritten.
    pub manifest_bytes_min: u64,
    /// The space kept back so that removals can be checkpointed on a full disk. The store keeps
    /// back more, in proportion to the state in its manifest.
    pub reserve_bytes: u64,
    /// The size at which a segment is sealed.
    pub segment_bytes: u64,
    /// The size at which a batch of messages is closed.
    pub batch_bytes: usize,
    /// The budget of each cache: batches, footers, subject state.
    pub cache_bytes: u64,
    /// The memory for changes to subject indexes that wait for a checkpoint. Reaching half of it
    /// starts a checkpoint.
    pub subject_overlay_bytes: u64,
    /// The limit on open segment files.
    pub open_files_max: usize,
    /// The time from the start until the scrubber's first pass. It is short, because damage from a
    /// crash must be repaired before a rolling restart reaches the other replicas.
    pub scrub_delay: Duration,
    /// The time between the starts of the scrubber's passes.
    pub scrub_interval: Duration,
    /// The scrubber's rate. It reads faster if a pass would otherwise exceed the interval.
    pub scrub_bytes_per_second: u64,
    /// The size from which the message bodies of an unreplicated log entry are written straight to
    /// a segment, and not also to the WAL, if they would give the WAL a backlog.
    pub direct_write_bytes_min: usize,
}

impl Options {
    /// The production defaults.
    #[must_use]
    pub const fn new(directory: PathBuf, seed: u64) -> Self {
        Self {
            directory,
            seed,
            encryption: None,
            refuses_missing_data: false,
            is_only_copy: None,
            wal_access: Access::Direct,
            sync_interval: None,
            wal_file_bytes_min: 256 << 10,
            wal_file_bytes_max: 16 << 20,
            wal_block_bytes: 1 << 20,
            wal_queue_bytes: 64 << 20,
            wal_backlog_bytes: 288 << 10,
            entry_cache_bytes: 1 << 20,
            checkpoint_bytes: 64 << 20,
            early_checkpoint_bytes: 4 << 20,
            checkpoint_interval: Duration::from_secs(60),
            idle_timeout: Duration::from_millis(100),
            erasure_pause: Duration::from_secs(1),
            manifest_bytes_min: 256 << 10,
            reserve_bytes: 1 << 20,
            segment_bytes: 64 << 20,
            batch_bytes: 16 << 10,
            cache_bytes: 32 << 20,
            subject_overlay_bytes: 64 << 20,
            open_files_max: 1024,
            scrub_delay: Duration::from_secs(1),
            scrub_interval: Duration::from_secs(7 * 24 * 3600),
            scrub_bytes_per_second: 2 << 20,
            direct_write_bytes_min: 128 << 10,
        }
    }

    /// Applies `scale` to every budget of memory.
    #[must_use]
    pub fn with_memory(self, scale: impl Fn(u64) -> u64) -> Self {
        Self {
            wal_queue_bytes: scale(self.wal_queue_bytes),
            entry_cache_bytes: scale(self.entry_cache_bytes),
            cache_bytes: scale(self.cache_bytes),
            subject_overlay_bytes: scale(self.subject_overlay_bytes),
            ..self
        }
    }

    /// The access mode of all WAL files. Unsynced writes need the page cache, and direct writes are
    /// never mixed with them.
    pub(crate) const fn wal_file_access(&self) -> Access {
        if self.sync_interval.is_some() { Access::Cached } else { self.wal_access }
    }

    /// Tiny sizes, with which a short simulation rotates, evicts and checkpoints often.
    #[must_use]
    pub fn tiny(directory: PathBuf, seed: u64) -> Self {
        Self {
            wal_file_bytes_min: 32 << 10,
            wal_file_bytes_max: 64 << 10,
            wal_block_bytes: 8 << 10,
            wal_backlog_bytes: 5 << 10,
            entry_cache_bytes: 4 << 10,
            checkpoint_bytes: 128 << 10,
            early_checkpoint_bytes: 64 << 10,
            checkpoint_interval: Duration::from_secs(2),
            erasure_pause: Duration::from_millis(50),
            manifest_bytes_min: 8 << 10,
            reserve_bytes: 64 << 10,
            segment_bytes: 8 << 10,
            batch_bytes: 512,
            cache_bytes: 16 << 10,
            subject_overlay_bytes: 64 << 10,
            open_files_max: 4,
            direct_write_bytes_min: 2 << 10,
            ..Self::new(directory, seed)
        }
    }
}
