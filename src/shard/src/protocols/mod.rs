//! The drivers of the protocols, with one module per connection kind.
//!
//! A protocol's decisions are state machines in the crates `conn` and `mqtt`. A driver parses
//! input, feeds its machines, and applies the actions that they return. Messages bypass the
//! machines: a driver passes them straight to the publish pipeline.
//!
//! # Adding a kind of connection
//!
//! 1. Add its codec to `proto`, its state machines to `conn`, and its driver here. Log in with
//!    `LoginDriver::authenticate` and publish with `Pipeline::ingest`, so that its logins and
//!    messages pass the same checks as all others.
//! 2. In `src/conn/src/kind.rs`, add variants to `ConnectionKind`, `Protocol` and, if it has state,
//!    `ProtocolState`. Its `Profile` configures the greeting, PINGs, backpressure and reports.
//! 3. Add a configuration block, a `ListenerKind`, and the listener and its authenticator in
//!    `server`. `src/conn/src/options.rs` selects them by kind.
//! 4. Add the arms in `dispatch`. The compiler lists them, except for the hooks in `on_closing`,
//!    `sync_interest` and `publish_assembled`.
//!
//! The compiler does not point to these places, which some kinds need too:
//!
//! - State that belongs to the shard needs a field in one of the `owners`. Work at the end of a
//!   turn, on a reload or at shutdown needs a call in `lib.rs` or `control::commands`.
//! - A delivery format other than `MSG` needs an `Adapter` on its link, as MQTT has.
//! - Dialling and WebSocket tunnels are in `handshake`.
//! - A protocol between servers needs an `Owner`, an `Origin` and forwarding rules in `routing`,
//!   and propagation rules in `subscriptions::interest`.

pub(crate) mod client;
pub(crate) mod gateway;
pub(crate) mod leaf;
#[cfg_attr(not(feature = "mqtt"), path = "mqtt/absent.rs")]
pub(crate) mod mqtt;
pub(crate) mod peer;
pub(crate) mod route;
