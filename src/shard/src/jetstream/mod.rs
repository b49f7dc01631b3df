//! Runs JetStream as an internal subscriber of the shard.

pub(super) mod host;
pub(super) mod inbox;
