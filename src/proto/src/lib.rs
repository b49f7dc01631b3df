//! Sans-io parsers and encoders for all wire protocols.
//!
//! They are stateless. Parsers borrow the receive buffer, and encoders append to the caller's
//! buffer.
//!
//! Invariant: no input panics, and fragmentation does not change the parsed operations.

#![forbid(unsafe_code)]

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
pub mod route;
pub mod route_info;
