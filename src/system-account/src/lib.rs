//! The system account: `$SYS` events and requests.
//!
//! [`Events`] is a sans-io state machine from [`Event`]s to [`Action`]s. It publishes heartbeats,
//! shutdown events, connection counts and client advisories, and serves system requests. It obtains
//! data by issuing queries and resumes when their results arrive.
//!
//! ```text
//!  Deliveries ─▶ Topic ─▶ Request ─▶ Query ┄┄▶ Result ─▶ Publish
//!                   └▶ peers, relays    └▶ Publish
//! ```
//!
//! Invariants: the sequence in [`ServerInfo`](server_info) strictly increases, and pending queries
//! and known peers are bounded for any input.

#![forbid(unsafe_code)]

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
