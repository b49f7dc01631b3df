//! The client protocol, with valid and malformed input.

mod differential;
mod fairness;
mod malformed_handshakes;
mod malformed_input;
mod proxy;
pub(crate) mod runner;
mod transcripts;
