//! JetStream: streams, consumers and the `$JS.API` request handlers.
//!
//! This crate gives NATS semantics to the partitions of `storage` and the Raft groups of
//! `replication`. A stream is one partition, and only its leader runs the stream's code; followers
//! apply log entries. The `shard` crate is the host, which drives JetStream once per turn.
//! JetStream's options and its `Peers` are in [`ringmesh_base::jetstream`], so that connections,
//! the mesh and the configuration do not depend on this crate.
//!
//! # Main types
//!
//! - Every shard has a [`JetStream`]: a replication node, the streams that the shard leads, and
//!   the routing of API requests. Its documentation lists the steps of a turn.
//! - [`SharedState`] is the little that the shards of a server share.
//! - The host implements [`MessageBus`]. JetStream is sans-io, and reaches the rest of the server
//!   through that trait, with ordinary subscriptions and messages.
//! - `convert`, with the `migrate` feature, turns the store of a stopped nats-server into a
//!   Ringmesh store. It blocks, and runs before the shards start.
//!
//! # Modules
//!
//! | module | responsibility |
//! |---|---|
//! | `node` | [`JetStream`]: routes requests to leaders, and starts and stops streams |
//! | `streams`, `core` | the streams that a shard serves, and the state that they share |
//! | `api` | request handlers and response encoding |
//! | `stream` | a stream on its leader: its log, retention, tasks, batches and schedules |
//! | `consumer` | a stream's `Consumers`: delivery, acknowledgements and pull requests |
//! | `mirror` | a stream's `Sources`: the links of a mirror or of sources |
//! | `backup`, `jobs` | backup and restore in nats-server's formats, run in steps |
//! | [`abandoned`] | the abandoned replicas of a stopped server |
//! | `operation`, `outbox` | the only way to produce output, and what waits for a commit |
//! | `codec` | the encoding of persisted stream and consumer state |
//! | `time` | the boundaries between the two kinds of time and the integers of formats |
//! | `timers` | one timer per stream, consumer, link and job |
//! | `backlog` | scheduling of streams that are busy with a long task |
//! | `limits`, `ledger`, `allowance` | the limits, each account's usage, and a shard's part of it |
//! | `quotas`, `overload`, `margin` | per-account bounds on memory, backlog and a full disk |
//! | `bus` | [`MessageBus`] and the kinds of internal subscriptions |
//!
//! # Invariants
//!
//! - No response, advisory or delivery reveals a change that has not committed, unless the stream
//!   has `persist_mode: async`.
//! - A deposed leader delivers nothing, and a redelivery is sent only once it is recorded.
//! - In a cluster, a stream's leader accepts only publishes that were routed after its election;
//!   see [`ringmesh_routing::router::fence`], and `docs/replication.md` for the exceptions.
//! - The response to a stream's creation, update or deletion follows its commit, and a barrier
//!   behind the stream's interest through all shards and responsive routes.
//! - Work that grows with a stream is a task with a budget per turn. No request observes a partial
//!   removal, and recovery completes one that has begun.

#![forbid(unsafe_code)]
#![cfg_attr(
    not(feature = "migrate"),
    allow(dead_code, unused_imports, reason = "some items serve only `convert`")
)]

pub mod abandoned;
mod allowance;
mod api;
mod backlog;
mod backup;
mod bus;
mod codec;
mod consumer;
#[cfg(feature = "migrate")]
pub mod convert;
mod core;
mod error;
mod jobs;
mod json;
mod ledger;
mod lenient;
mod limits;
mod margin;
mod mirror;
mod node;
mod operation;
mod outbox;
mod overload;
mod quotas;
mod stream;
mod streams;
#[cfg(test)]
mod tests;
mod time;
mod timers;

pub use api::system_account_rejection;
pub use bus::{DISCARDED_ID, FIRST_ID, MessageBus, PublishOutcome, Waiter, is_stream_id};
pub use node::{FORMAT_LEVEL, JetStream, SharedState};
pub use overload::StreamBacklog;
pub use ringmesh_storage::Gather;
