//! The storage engine: durable and in-memory message logs that can be replicated.
//!
//! This crate knows nothing of NATS or Raft. Its unit is the partition: `jetstream` keeps one
//! stream in each partition, and `replication` runs one Raft group for each. Files and time come
//! from `ring`. The disk format is described in `docs/internals/storage.md`.
//!
//! # Terms
//!
//! - A *partition* stores one replica of a stream, as a replicated state machine: messages by
//!   sequence, an index of their subjects, and a small key-value *table*. It is either *durable*,
//!   on disk, or *volatile*, in memory only.
//! - A *segment* is a file with a durable partition's messages of one range of sequences.
//! - A *checkpoint* saves the state of a shard's durable partitions, so that recovery has to replay
//!   only the later entries of the write-ahead log (WAL).
//! - The *manifest* is the file from which a shard's recovery starts. It has the last checkpoint of
//!   each partition.
//! - A *snapshot* catches up a replica that is new, or too far behind for the leader's log. A
//!   *repair* fetches only the messages that a replica has [lost](Lost) to corruption.
//! - The *hard state* is what Raft persists beside a log's entries, such as its term and vote.
//!
//! # Main types
//!
//! - A [`Partition`] is the handle through which a partition is read, changed and replicated.
//! - A [`Store`] holds the durable partitions of one shard. They share one WAL, so one turn costs
//!   one fsync, however many partitions it has changed. Checkpoints move their changes to segment
//!   files, the subject index and the manifest, which bounds memory and recovery time.
//! - A [`Directory`] is a server's storage directory, from which each shard opens its store.
//! - [`SnapshotSender`] and [`SnapshotReceiver`] copy a partition, or repair its corrupt ranges,
//!   from one replica to another.
//! - [`verify()`] checks a directory offline.
//!
//! The leader mutates its partition directly, and [`Partition::take_changes`] turns the mutations
//! of one turn into a log entry. A [`ChangeId`] tells when a mutation has committed and may be
//! revealed. Followers and recovery [apply](Partition::apply) committed entries, and a deposed
//! leader [rolls back](Partition::rollback).
//!
//! A running store is sans-io: the *host*, which is the shard that owns the store, submits the file
//! operations of [`Store::take_ops`] and passes their completions to [`Store::complete`]. A read
//! that misses the store's caches and the page cache returns [`Pending`], and is retried when
//! [`Store::take_ready`] names the partition. Opening a store blocks, and so do reads inside
//! [`blocking`] and removals of messages that are not cached.
//!
//! # Modules
//!
//! | module | responsibility |
//! |---|---|
//! | `partition` | the state machine: reads, mutations, entries, rollback and snapshots |
//! | `store` | a shard's partitions; schedules checkpoints, and tracks disk space and erasures |
//! | `wal` | the shared log: group commit, file recycling and replay |
//! | `segments` | messages by sequence on disk; caches, compaction, salvage and scrubbing |
//! | `subjects` | the subject index, in memory or over one database per shard |
//! | `checkpoint` | the protocol between the store and its partitions |
//! | `manifest` | the last checkpoint of each partition, in two copies |
//! | `cow_map` | the copy-on-write map that a table shares with its checkpoints and snapshots |
//! | `directory` | the directory layout, and changes of the shard count |
//! | `completeness` | the refusal of a store that lacks files, such as a copy of a running one |
//! | `frame` | checksums, encryption and file headers |
//! | `gather` | byte strings in pieces, with which WAL blocks and Raft frames share an entry |
//! | `conversion` | the first start of an unencrypted store with a key |
//! | `io` | file operations and background jobs |
//! | `verify` | the offline check |
//!
//! # Invariants
//!
//! - An entry that was reported durable survives any crash, once and in order, or is reported as
//!   lost ([`Partition::is_damaged`], [`Partition::lost`]).
//! - A partition's log writes become durable in order; see [`LogMark`]. A write may be
//!   [acknowledged](Partition::persisted_mark) before it is durable only if
//!   [`Options::sync_interval`] is set.
//! - Only committed state is published in a checkpoint or leaves in a snapshot.
//! - A segment file is unlinked only when no checkpoint and no log entry can still refer to it.
//! - Every frame's checksum covers its file and offset, so misdirected and stale data is detected.
//! - A failed fsync is never retried. The store [fails](Health::Failed) until a restart.
//! - Time comes from the host, and random choices other than encryption salts from
//!   [`Options::seed`], so simulations are reproducible.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod checkpoint;
mod completeness;
mod conversion;
mod cow_map;
mod crc;
mod directory;
mod error;
mod frame;
mod gather;
mod io;
mod manifest;
mod options;
mod partition;
mod segments;
mod store;
mod subjects;
mod types;
mod verify;
mod wal;

pub use crc::extend_crc;
pub use directory::Directory;
pub use error::Error;
pub use gather::Gather;
pub use io::{FileReads, TOKEN_INDEX};
pub use options::Options;
pub use partition::{
    Annotation, Applied, ChangeId, Growth, InstallProgress, InvalidEntry, Offloaded, Partition,
    Pin, SendProgress, Settings, SnapshotReceiver, SnapshotSender,
};
pub use ringmesh_base::encryption::{Algorithm, Encryption};
pub use store::{Health, Stats, Store};
pub use types::{
    Entry, ErasureMark, Footprint, LogMark, Lost, Message, Meta, PartitionId, Pending, SEQ_MAX,
    Scan, SubjectState, Totals, Visit, blocking,
};
pub use verify::{Verification, verify};
pub use wal::WriteStats;
