//! The system account: `$SYS` events and requests.
//!
//! [`Events`] is a sans-io state machine from [`Event`]s to [`Action`]s. It publishes heartbeats,
//! shutdown events, connection counts and client advisories, and serves system requests. It has no
//! access to the server's data. For a `VARZ` request, for example, it emits a query for the `/varz`
//! report, and publishes the response when the result comes back as another event.
//!
//! ```text
//!  Deliveries ─▶ Topic ─▶ Request ─▶ Query ┄┄▶ Result ─▶ Publish
//!                   └▶ peers, relays    └▶ Publish
//! ```
//!
//! `server` drives the state machine on the control thread: it forwards publishes and subscriptions
//! to the shards, and runs each [`Query`]. The subjects of requests come from the API table in
//! `base`, and the monitoring responses from `monitor`.
//!
//! # Modules
//!
//! - `event` defines the inputs and outputs, and `state` has [`Events`] and its timers.
//! - `topic` maps subscriptions to handlers. `requests` has the handlers, `request` their options
//!   and envelopes, and `encoding` the compression of responses.
//! - `queries` schedules queries, and `pending` tracks the requests that other servers answer.
//!   `shares` divides the memory of both among accounts.
//! - `peers` and `remote_counts` track the other servers and their connection counts.
//! - `claims` serves the account resolver's requests, and `resolver_sync` synchronizes full
//!   resolvers.
//! - `advisory`, `connection_count`, `statsz`, `traces` and `server_info` define the payloads.
//!
//! # Invariants
//!
//! - The sequence number in the `server` field of messages strictly increases.
//! - Pending queries and known peers are bounded for any input.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod advisory;
mod claims;
mod connection_count;
mod encoding;
mod event;
mod peers;
mod pending;
mod queries;
mod remote_counts;
mod request;
mod requests;
mod resolver_sync;
mod server_info;
mod shares;
mod state;
mod statsz;
mod topic;
mod traces;

#[cfg(test)]
mod tests;

pub use event::{
    Action, ClaimsRequest, ClaimsResponse, Event, GatewayTraffic, Query, QueryResult, RouteTraffic,
    ServerMetadata, Statistics,
};
pub use resolver_sync::{ResolverApi, ResolverSyncOptions};
pub use state::Events;
