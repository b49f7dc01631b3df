//! The subject index: the sequences of each subject of a partition.
//!
//! A [`VolatileIndex`] is in memory. A [`DurableIndex`] keeps only the changes since its last
//! checkpoint there, over one redb database per shard, which belongs to the [`SubjectStore`].
//!
//! | runs on | modules |
//! |---|---|
//! | the shard | `store`, `durable`, `state`, `overlay`, `position`, `read`, `view`, `sweep`, `loader` |
//! | a worker | `writer`, `merge`, `database`, `backend` |
//!
//! `block` and `postings` are the formats of rows. Their parsers trust the page checksums.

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
