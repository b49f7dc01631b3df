//! Parsers and encoders for the wire protocols: NATS clients, routes, leaf nodes, gateways and
//! MQTT.
//!
//! The crate does no I/O and keeps no connection state. A parser takes the bytes received so far,
//! and returns an operation that borrows them, an error, or a request for more input. An encoder
//! appends to the caller's buffer.
//!
//! It depends only on `base`. The connection handlers in `conn` and the cluster state machine in
//! `mesh` decide what an operation means; `routing` encodes deliveries with it. TLS, WebSocket
//! framing and compression are in `transport`.
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | [`client`], [`connect`] | parsing of a client's control lines, and of its CONNECT options |
//! | [`encode`], [`info`] | what a server sends to clients: `MSG`, `-ERR` and INFO |
//! | [`headers`] | reading and rewriting the header block of a message |
//! | [`route`] | the operations that routes, leaf nodes and gateways exchange |
//! | [`route_info`], [`gateway_handshake`] | the handshakes of routes and gateways |
//! | [`leaf_handshake`], [`hub_handshake`] | inbound and outbound leaf node handshakes |
//! | [`resume`] | the handshakes of resumable sessions between Ringmesh servers |
//! | [`mqtt`] | MQTT 3.1.1 packets, topics and stored sessions |
//! | [`diagnostics`], [`quote`], [`redact`] | logging of peer input: escaped, and without secrets |
//!
//! Start reading at [`client::next`].
//!
//! # Invariants
//!
//! - No input causes a panic.
//! - How the input is fragmented does not change the operations that are parsed.
//! - [`headers`] is the only header parser, so authorization sees every header that a later stage
//!   acts on.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod client;
pub mod connect;
pub mod diagnostics;
pub mod encode;
pub mod gateway_handshake;
pub mod headers;
pub mod hub_handshake;
pub mod info;
pub mod leaf_handshake;
mod line;
pub mod mqtt;
pub mod quote;
pub mod redact;
pub mod resume;
pub mod route;
pub mod route_info;
