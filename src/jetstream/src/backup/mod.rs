//! Stream backup and restore, in the archive formats of nats-server.

pub(super) mod archive;
pub(super) mod compressor;
mod consumer_entry;
pub(super) mod legacy_archive;
pub(super) mod restore;
pub(super) mod snapshot;
pub(super) mod unpack;
