//! JetStream: streams, consumers and the `$JS.API` request handlers.
//!
//! The module is sans-I/O. Every shard has a [`JetStream`] (`node`), which replicates streams and
//! routes API requests. `streams` has the streams that the shard leads; their output goes to the
//! [`MessageBus`] as ordinary messages and subscriptions.
//!
//! `api` handles requests, `stream::publish` stores messages, `consumer::deliver` delivers them and
//! `consumer::acks` handles acknowledgements. `stream::table` persists their state, and `outbox`
//! holds responses until it has committed.
//!
//! `limits` and `quotas` bound what an account can allocate. The work per turn is bounded too:
//! long operations are `stream::tasks`, which `backlog` schedules.

#![forbid(unsafe_code)]

mod api;
mod backlog;
mod backup;
mod bus;
mod consumer;
mod core;
mod error;
pub mod import;
mod jobs;
mod json;
mod ledger;
mod limits;
mod margin;
mod mirror;
mod node;
mod outbox;
mod overload;
mod quotas;
mod stream;
mod streams;
#[cfg(test)]
mod tests;
mod time;

pub use api::reject_system_account;
pub use bus::{DISCARDED_ID, FIRST_ID, MessageBus, PublishOutcome, is_stream_id};
pub use node::{JetStream, SharedState};
pub use stream::fast_batch::fast_batch_tokens;
