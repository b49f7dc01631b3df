//! Runs JetStream as an internal subscriber of the shard.
//!
//! The rest of the crate uses only what this file exports, and the methods that `host` gives the
//! drivers. `absent.rs` has the same items, for a build without the `jetstream` feature.

mod host;
mod inbox;

pub(crate) use host::JetStreamHost;
pub use ringmesh_jetstream::JetStream;
pub(crate) use ringmesh_jetstream::system_account_rejection;
