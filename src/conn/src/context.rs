//! The interface between protocol handlers and the shard that runs them.
//!
//! A handler is a function that takes a context and the slot of its connection. Each connection
//! kind extends [`Context`] with access to its own per-shard state, so it cannot reach the state
//! of another kind or of the event loop. Dispatch is static.
//!
//! # Re-entrancy
//!
//! Publishing, closing and resuming can run other handlers, change interest and close any
//! connection, including the caller's. Sessions therefore stay in their table while their handlers
//! run. These calls borrow the context mutably, which forces a handler to look its session up
//! again afterwards.

use std::fmt;

use base::close::ErrorText;
use base::ids::{AccountId, ConnId, ConnSlot, ShardId, ShardSet, SubscriptionId};
use base::report::AccountReport;
use base::stats::Counters;
use proto::client::PublishLimits;
use proto::connect::Connect;
use proto::encode::Violation;
use ring::{Time, Token};
use routing::outbound::LinkTable;
use routing::router::{Delivery, InterestKey, Message, Router};

use super::disconnect::Disconnect;
use super::label::Label;
use super::options::EngineOptions;
use super::policy::{Ingested, Policy};
use super::session::Session;
use super::table::SessionTable;
use super::timer::Timer;

/// Disjoint borrows of a context, for a handler that needs several at once.
pub struct Parts<'a> {
    pub now: Time,
    pub options: &'a EngineOptions,
    pub sessions: &'a mut SessionTable,
    pub links: &'a mut LinkTable,
    pub router: &'a mut Router,
    pub counters: &'a mut Counters,
}

/// What a shard offers to the handlers of every connection kind.
pub trait Context {
    // State.

    /// The start of the current turn.
    fn now(&self) -> Time;

    /// The current options.
    fn options(&self) -> &EngineOptions;

    /// The sessions of this shard.
    fn sessions(&self) -> &SessionTable;

    /// The sessions of this shard.
    fn sessions_mut(&mut self) -> &mut SessionTable;

    /// The transports and outbound queues of this shard.
    fn links(&self) -> &LinkTable;

    /// The transports and outbound queues of this shard.
    fn links_mut(&mut self) -> &mut LinkTable;

    /// The subscriptions of this shard.
    fn router(&self) -> &Router;

    /// The subscriptions of this shard.
    fn router_mut(&mut self) -> &mut Router;

    /// The statistics of this shard.
    fn counters_mut(&mut self) -> &mut Counters;

    /// A seeded generator, not suitable for secrets.
    fn random(&mut self) -> &mut fastrand::Rng;

    /// Borrows several parts of the state at once.
    fn parts(&mut self) -> Parts<'_>;

    // Authentication.

    /// Authenticates a connection against its listener. The verdict may be asynchronous (bcrypt,
    /// auth callout); on success the shard calls the login handler of the connection's kind.
    fn authenticate(&mut self, slot: ConnSlot, connect: Connect) -> Result<(), Disconnect>;

    // Publishing.

    /// Passes a message from a connection through the publish pipeline, which authorizes it.
    fn ingest(&mut self, slot: ConnSlot, policy: Policy, message: &Message<'_>) -> Ingested;

    /// Publishes a message that originates in this server.
    fn publish_internal(&mut self, message: &Message<'_>) -> Delivery;

    /// The payload limit and header support of a connection.
    fn publish_limits(&self, slot: ConnSlot) -> PublishLimits;

    /// Counts inbound messages and the bytes of their headers and payloads.
    fn count_in(&mut self, slot: ConnSlot, messages: u64, bytes: u64);

    /// The statistics of an account on this shard.
    fn account_stats_mut(&mut self, account: AccountId) -> &mut AccountReport;

    /// Waits for the rest of a payload of `len` bytes, CRLF included, of which `rest` has arrived.
    /// Returns the bytes consumed: all if the payload gets its own buffer, otherwise 0.
    fn await_payload(
        &mut self,
        slot: ConnSlot,
        line: &[u8],
        rest: &[u8],
        len: usize,
    ) -> Result<usize, Disconnect>;

    /// Checks the CRLF that must follow a payload, `at` bytes into the operation.
    fn check_payload_end(&self, slot: ConnSlot, at: usize, behind: &[u8])
    -> Result<(), Disconnect>;

    // Subscribing.

    /// Checks a subscription against the connection's permissions.
    fn may_subscribe(&mut self, slot: ConnSlot, filter: &[u8], queue: Option<&[u8]>) -> bool;

    /// Whether a connection has reached its subscription limit.
    fn is_at_subscription_limit(&self, client: &Session) -> bool;

    /// Looks up a subscription by its sid.
    fn find_subscription(&self, slot: ConnSlot, sid: &[u8]) -> Option<SubscriptionId>;

    /// Adds an authorized subscription and propagates its interest.
    fn subscribe_client(&mut self, slot: ConnSlot, key: InterestKey<'_>, sid: &[u8]);

    /// Removes a subscription and propagates the loss of interest.
    fn end_subscription(&mut self, slot: ConnSlot, id: SubscriptionId);

    // Sending and closing.

    /// Encodes a short protocol message into a connection's control queue.
    fn send(&mut self, slot: ConnSlot, write: impl FnOnce(&mut Vec<u8>));

    /// Sends a constant protocol message.
    fn send_static(&mut self, slot: ConnSlot, bytes: &'static [u8]);

    /// Sends `-ERR` and keeps the connection open.
    fn refuse(&mut self, slot: ConnSlot, text: ErrorText);

    /// Logs a permissions violation and reports it to the peer. `sid` is empty for a publish.
    fn deny(&mut self, slot: ConnSlot, violation: Violation<'_>, sid: &[u8]);

    /// Sends PONG once the connection's earlier operations have taken effect on all shards.
    fn on_ping(&mut self, slot: ConnSlot);

    /// Clears the outstanding PINGs and records the round-trip time.
    fn on_pong(&mut self, slot: ConnSlot);

    /// Closes a connection and removes its session. Does nothing if it is already closing.
    fn close(&mut self, slot: ConnSlot, end: Disconnect);

    // Timers and scheduling.

    /// Starts a timer that fires at or shortly after `at`.
    fn schedule(&mut self, at: Time, token: Token, timer: Timer);

    /// Charges work to the budget of this turn.
    fn spend(&mut self, work: u64);

    /// Charges one interest change to the budget of this turn.
    fn spend_change(&mut self);

    /// Defers the rest of a connection's input to the next turn.
    fn await_turn(&mut self, slot: ConnSlot);

    /// Processes the buffered input of a paused connection.
    fn resume(&mut self, slot: ConnSlot);

    // Other shards.

    /// The id of this shard.
    fn shard(&self) -> ShardId;

    /// All shards but this one.
    fn other_shards(&self) -> ShardSet;

    /// The server-wide id of a connection of this shard.
    fn conn_id(&self, slot: ConnSlot) -> ConnId;

    /// Sends a connection's barrier to other shards.
    fn post_barrier(&mut self, shards: ShardSet, token: Token);

    /// Closes a connection of any shard that a newer one has replaced.
    fn evict(&mut self, conn: ConnId);

    // Logging.

    /// The log prefix of a connection.
    fn label<'a>(&'a self, client: &'a Session) -> Label<'a>;

    /// Logs an error about a connection.
    fn log_error(&self, slot: ConnSlot, text: impl fmt::Display);

    /// Logs a notice about a connection.
    fn log_notice(&self, slot: ConnSlot, text: &str);

    /// Logs a debug message about a connection.
    fn log_debug(&self, slot: ConnSlot, text: impl fmt::Display);

    /// Logs, rate-limited, that a connection has reached its subscription limit.
    fn log_subscription_limit(&mut self, slot: ConnSlot);

    /// Logs an inbound control line if protocol tracing is enabled.
    fn trace_line(&self, slot: ConnSlot, bytes: &[u8]);
}
