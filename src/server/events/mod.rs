//! Messages from servers to each other and to their operators: the system account.
//!
//! [`Events`] is told what happens ([`Event`]) and answers with what must be done ([`Action`]): it
//! tells how the server is, that it leaves, which clients its accounts have, which came and went, and
//! answers requests. Numbers it does not have: it asks for them and goes on when the answer comes.
//! It knows no shard, no socket and no clock.
//!
//! ```text
//!  Deliveries ─▶ Topic ─▶ Request ─▶ Ask ┄┄▶ Answer ─▶ Publish
//!                   └▶ peers, relays    └▶ Publish
//! ```
//!
//! Invariant: every message that carries [`ServerInfo`](server_info) has a greater number than the
//! one before; whatever peers send, the numbers of waiting questions and of known peers are bounded.

mod advisory;
mod claims;
mod connection_count;
mod event;
mod exchange;
mod expected;
mod peers;
mod presence;
mod questions;
mod request;
mod requests;
mod server_info;
mod statsz;
mod topic;
mod traces;

#[cfg(test)]
mod tests;

pub use event::{
    Action, Answer, ClaimsAnswer, ClaimsRequest, Event, Facts, Question, Statistics,
    TrafficOfGateway, TrafficOfRoute,
};
pub use exchange::ExchangeOptions;
pub use presence::Events;
