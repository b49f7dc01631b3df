//! The layers between a socket and a protocol: TLS, WebSocket framing and S2 compression.
//!
//! Each layer *seals* plaintext into wire bytes and *opens* wire bytes into plaintext. The layers
//! work on buffers, and know neither the socket below nor the protocol above.
//!
//! The crate depends on `base` and `ring`. A link in `routing` owns a [`Transport`] if its
//! connection has any such layer, and `shard` drives the handshakes and feeds it input. `auth` maps
//! client certificates to users with [`tls::user`].
//!
//! # Main types
//!
//! | item | purpose |
//! |---|---|
//! | [`Transport`] | the layers of one connection: S2 or WebSocket, over optional TLS |
//! | [`Scratch`] | buffers and compression tables that the connections of a shard share |
//! | [`tls`] | TLS on rustls, its options, certificate verification and OCSP |
//! | [`websocket`] | the HTTP upgrade, framing and `permessage-deflate` |
//! | [`s2`] | the compression format of routes and leaf nodes |
//! | [`Mode`], [`negotiate`], [`Level`] | whether two servers compress, and how hard each tries |
//!
//! # Invariants
//!
//! - Sealed bytes must be sent in the order in which they were sealed.
//! - Decompression is bounded. [`Transport::open`] returns [`Progress::Paused`] rather than
//!   expanding all of its input at once.
//! - [`Scratch`] carries no connection's state from one call to the next.
//! - Only a completed handshake produces a [`VerifiedCertificate`](tls::VerifiedCertificate).

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod adaptive;
mod level;
mod mode;
pub mod s2;
#[cfg(test)]
mod samples;
mod stack;
pub mod tls;
pub mod websocket;

pub use level::Level;
pub use mode::{Compression, Mode, UnsupportedMode, negotiate};
pub use s2::Progress;
pub use stack::{Scratch, Transport, TransportCounts, TransportError};
