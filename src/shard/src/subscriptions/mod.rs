//! Subscriptions, interest propagation, and the PING barriers that wait for it.
//!
//! A client may subscribe, flush, and then tell a client of another shard to publish. That message
//! must not overtake the subscription. Most changes of the interest index show at once. But if a
//! client's operations have posted to other shards, its PING makes the shard post a barrier to
//! those shards. The PONG waits until they have all acknowledged the barrier. The mailboxes between
//! shards are FIFO, so by then those shards have processed the earlier operations. With
//! `sub_barrier: cluster`, the PONG also waits for the routes.
//!
//! Invariant: after PONG, a client's earlier SUBs are active on every shard, and its earlier PUBs
//! are queued for every local recipient.

pub(super) mod cluster_barrier;
mod departures;
pub(super) mod fences;
pub(super) mod followers;
pub(super) mod indexing;
pub(super) mod interest;
pub(super) mod local;
pub(super) mod shard_barrier;
pub(super) mod teardown;
mod unacked;
