//! Sans-I/O transport layers: TLS, WebSocket framing and S2 compression.
//!
//! Each layer *seals* plaintext into wire bytes and *opens* wire bytes into plaintext. The layers
//! are independent of the protocol above them and the socket below.

#![forbid(unsafe_code)]

mod adaptive;
mod level;
mod mode;
pub mod s2;
mod stack;
pub mod tls;
pub mod websocket;

pub use adaptive::AdaptiveLevel;
pub use level::{Level, level_for_rtt};
pub use mode::{Compression, Mode, UnsupportedMode, negotiate};
pub use s2::Progress;
pub use stack::{Scratch, Transport, TransportCounts, TransportError};
