//! The storage engine. It knows nothing of NATS or Raft.
//!
//! A [`Partition`] is a replicated state machine: messages by sequence, a subject index and a small
//! key-value table. A volatile partition lives in memory. A durable one belongs to its shard's
//! `Store`, which has the write-ahead log (WAL) and takes checkpoints.
//!
//! Everything is sans-io and deterministic. The disk format is in `docs/storage.md`.

#![forbid(unsafe_code)]

mod checkpoint;
mod conversion;
mod directory;
mod error;
mod frame;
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

pub use directory::Directory;
pub use error::Error;
pub use frame::{Algorithm, Encryption};
pub use io::TOKEN_INDEX;
pub use options::Options;
pub use partition::{
    Annotation, Applied, Export, Exported, Import, Imported, InvalidEntry, Partition, Settings,
    Ticket,
};
pub use store::{Health, Stats, Store};
pub use types::{
    Entry, ErasureMark, LogMark, Lost, Message, Meta, PartitionId, Pending, SEQ_MAX, Scan,
    SubjectState, Totals, Visit, blocking,
};
pub use verify::{Verification, verify};
pub use wal::WriteStats;
