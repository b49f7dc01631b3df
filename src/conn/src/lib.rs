//! Connection state, and the state machines of the NATS protocols.
//!
//! This crate has what a shard knows about each connection's protocol: its session. The socket and
//! the outbound queue are in the crate `routing`.
//!
//! [`client`], [`route`], [`leaf`] and [`gateway`] hold the decisions of one connection kind each,
//! and [`peer`] what the last three share. MQTT has its own crate, `mqtt`. The files at this level
//! hold the state that all kinds have in common.
//!
//! The state machines do no I/O. They take parsed input, the time and a read-only view of the
//! server, and return actions. For example, given a leaf node's CONNECT, the machine returns "check
//! these credentials". Their tests therefore need no shard. A driver per kind, in
//! `src/shard/src/protocols`, feeds them and carries out the actions. Messages bypass the machines:
//! the drivers pass them directly to the publish pipeline.
//!
//! A new kind needs its state machines, a [`ConnectionKind`] variant with its `Profile`, a
//! configuration block, a driver, and its arms in the shard's dispatch.
//! `src/shard/src/protocols/mod.rs` has the full list.
//!
//! # Terms
//!
//! - A *session* is a connection's protocol state, such as its identity, its subscriptions and its
//!   buffered input. The resumable sessions of `routing` are something else.
//! - A connection to another server is *outbound* if this server has dialled it, and *inbound* if
//!   this server has accepted it.
//! - A route or gateway is *registered* once its handshake is complete.
//!
//! A paused connection is defined in `publisher`, and the sync of interest in `peer::interest`.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod client;
mod disconnect;
pub mod gateway;
mod input;
mod kind;
mod label;
pub mod leaf;
mod mqtt;
mod options;
pub mod peer;
mod policy;
mod publisher;
mod rate_limiter;
pub mod route;
mod session;
mod sids;
mod table;
mod timer;
pub mod watermarks;

use std::time::Duration;

pub use input::{DetachedInput, INLINE_MESSAGE_MAX, Input, PartialPayload};
pub use kind::{ConnectionKind, ProtocolState};
pub use mqtt::MqttSession;
pub use options::{
    ClientLimits, ClientTls, EngineOptions, MqttRules, PingRules, TraceOptions, WebSocketRules,
    WriteLimit,
};
pub use publisher::{PauseReason, Publisher, ReadState};
pub use rate_limiter::{RateDebts, RateLimiter};
pub use session::{
    Authenticated, Claim, ClientMetadata, ClientOptions, HandshakeProgress, HeaderSupport, Phase,
    Pings, Session,
};
pub use sids::{SidIndex, Sids};
pub use table::SessionTable;

pub use disconnect::Disconnect;
pub use kind::{Profile, Protocol};
pub use label::{Label, identity_label};
pub use policy::{Ingested, Policy, Sender, Trust};
pub use timer::Timer;

/// Truncates a round-trip time below one millisecond to whole microseconds, as nats-server does.
#[must_use]
pub fn round_trip(span: Duration) -> Duration {
    let nanos = span.subsec_nanos() % 1_000;
    if span < Duration::from_millis(1) { span - Duration::from_nanos(nanos.into()) } else { span }
}

/// Keeps `count` equal to the number of subjects in which a remote server has interest. Call it
/// when the weight of one subject changes from `before` to `now`; a weight of 0 means no interest.
pub const fn note_interest(count: &mut u32, before: u32, now: u32) {
    match (before > 0, now > 0) {
        (false, true) => *count += 1,
        (true, false) => *count = count.saturating_sub(1),
        (true, true) | (false, false) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sub_millisecond_rtt_is_truncated_to_microseconds() {
        for (nanos, expected) in [(0, 0), (999, 0), (287_912, 287_000), (1_000_001, 1_000_001)] {
            assert_eq!(round_trip(Duration::from_nanos(nanos)), Duration::from_nanos(expected));
        }
    }
}
