//! JetStream: streams, consumers and the `$JS.API` request handlers.
//!
//! This crate builds NATS streams on two crates that know nothing of NATS. `storage` provides
//! partitions, and `replication` gives each a Raft group and keeps the catalog. A stream is one
//! partition, and its consumers live in that partition's table. Only the leader runs the stream's
//! code; followers apply log entries. A standalone server is a cluster of one.
//!
//! The `shard` crate is the *host*: it drives JetStream once per turn. JetStream's options and its
//! `Peers` are in [`ringmesh_base::jetstream`], so that connections, the mesh and the configuration
//! do not depend on this crate.
//!
//! # Terms
//!
//! - The *first shard* is shard 0, which alone has the catalog.
//! - A *call* is a request to another shard or server. A client's API request is *forwarded* in a
//!   call to the leader that can answer it.
//! - A *read barrier* is a numbered round of heartbeats in which a quorum confirms that a replica
//!   still leads, as in Raft's `ReadIndex`.
//! - A *reader* is a read-only stream on a follower, which serves direct gets.
//! - A stream's *slot* is its index in its shard's table, and a consumer's slot is its index in its
//!   stream's table of consumers.
//! - A *subject visit* is the unit of a turn's work budget: the cost of looking at one subject in
//!   an index.
//!
//! # Main types
//!
//! - Every shard has a [`JetStream`]: a replication node, the streams that the shard leads, and the
//!   routing of API requests. Its documentation lists the steps of a turn.
//! - [`SharedState`] holds the few things that all shards of a server share.
//! - The host implements [`MessageBus`]. JetStream is sans-io, and reaches the rest of the server
//!   through that trait, with ordinary subscriptions and messages.
//! - `convert`, with the `migrate` feature, turns the store of a stopped nats-server into a
//!   Ringmesh store. It blocks, and runs before the shards start.
//!
//! # The path of a publish
//!
//! 1. The host passes the message to `JetStream::handle`, and `Streams::handle` finds its stream.
//! 2. `Appender::accept` checks the headers, duplicates and limits.
//! 3. `Contents::put` appends the message to the partition, and wakes the consumers that match.
//! 4. `MessageLog::end_operation` holds the PubAck, because the message has not committed yet.
//! 5. `JetStream::end_turn` proposes all of the stream's changes in this turn as one log entry.
//! 6. When a quorum has stored that entry, `Streams::on_commit` sends the PubAck.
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
//! | `time` | converts monotonic and wall-clock times to and from stored and wire formats |
//! | `timers` | one timer per stream, consumer, link and job |
//! | `backlog` | scheduling of streams that are busy with a long task |
//! | `limits`, `ledger`, `allowance` | the limits, each account's usage, and a shard's part of it |
//! | `shortage` | logs when messages are refused for lack of room |
//! | `quotas`, `overload`, `margin` | per-account bounds on memory, backlog and a full disk |
//! | `bus` | [`MessageBus`] and the kinds of internal subscriptions |
//!
//! # Invariants
//!
//! - No response, advisory or delivery reveals a change that has not committed, unless the stream
//!   has `persist_mode: async`.
//! - A deposed leader delivers nothing, and a redelivery is sent only once it is recorded.
//! - In a cluster, a stream's leader accepts only publishes that were routed after its election;
//!   see [`ringmesh_routing::router::fence`], and `docs/internals/replication.md` for the
//!   exceptions.
//! - The response to a stream's creation, update or deletion is sent only after the change has
//!   committed, and after all shards and all responsive routes have learned the stream's subjects.
//!   A client can therefore publish as soon as it has the response.
//! - Work that grows with a stream is a task with a budget per turn. No request observes a partial
//!   removal, and recovery completes a removal that has begun.

// The one exception is in `node::send`.
#![deny(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]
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
mod date;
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
mod refusals;
mod shortage;
mod stream;
mod streams;
#[cfg(test)]
mod tests;
mod time;
mod timers;

pub use api::system_account_rejection;
pub use bus::{MessageBus, PublishOutcome, Waiter};
pub use node::{BarrierScope, FORMAT_LEVEL, JetStream, SealedStore, SharedState};
pub use overload::StreamBacklog;
pub use ringmesh_replication::is_only_copy;
pub use ringmesh_storage::Gather;
