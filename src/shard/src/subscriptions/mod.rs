//! Subscriptions, interest propagation, and the PING barriers that wait for it.
//!
//! A client may subscribe, flush, and then tell a client of another shard to publish. That message
//! must not overtake the subscription. Mailboxes are FIFO, so a shard sends a *barrier* behind the
//! client's operations if they affected other shards, and holds the PONG until those have
//! acknowledged it. With `sub_barrier: cluster`, it also waits for the routes.
//!
//! Invariant: after PONG, a client's earlier SUBs are active on every shard, and its earlier PUBs
//! are queued for every local recipient.

pub(super) mod cluster_barrier;
pub(super) mod fences;
pub(super) mod interest;
pub(super) mod local;
pub(super) mod shard_barrier;
pub(super) mod teardown;
mod unacked;
