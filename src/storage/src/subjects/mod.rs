//! The subject index, which maps each subject of a partition to the sequences of its messages.
//!
//! A [`VolatileIndex`] is in memory. A [`DurableIndex`] keeps only the changes since its last
//! checkpoint in memory, in the overlay. The rest is in a redb database, which the partitions of a
//! shard share through the [`SubjectStore`]. The database is derived from the messages, so a
//! corrupt database is simply rebuilt.
//!
//! | runs on | modules |
//! |---|---|
//! | the shard | `store`, `durable`, `state`, `overlay`, `position`, `read`, `view`, `sweep`, `loader` |
//! | a worker | `writer`, `merge`, `database`, `backend` |
//!
//! `block` and `postings` define the formats of the database's rows. Their parsers do not validate
//! their input, because `backend` has verified the checksum of every page.

mod backend;
mod block;
mod cache;
mod database;
mod deltas;
mod durable;
mod footprints;
mod key;
mod loader;
mod merge;
mod overlay;
mod position;
mod postings;
mod read;
mod sequences;
mod state;
mod store;
mod sweep;
#[cfg(test)]
mod tests;
mod view;
mod volatile;
mod writer;

pub(crate) use database::{is_encrypted, verify};
pub(crate) use durable::{DurableIndex, Frozen};
pub(crate) use store::SubjectStore;
pub(crate) use volatile::VolatileIndex;
pub(crate) use writer::{Writer, Written};
