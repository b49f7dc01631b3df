//! Subscriptions, interest propagation, and the PING barriers that wait for it.

pub(super) mod cluster_barrier;
pub(super) mod fences;
pub(super) mod interest;
pub(super) mod local;
pub(super) mod shard_barrier;
pub(super) mod teardown;
mod unacked;
