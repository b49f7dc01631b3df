//! The driver of the NATS client protocol, over TCP, TLS or WebSocket.
//!
//! | module | responsibility |
//! |---|---|
//! | `read` | framing and operation dispatch |
//! | `connect` | CONNECT and authentication |
//! | `info` | INFO |
//! | `publish` | PUB and HPUB |
//! | `subscribe` | SUB and UNSUB, and their authorization |
//!
//! A NATS client needs no state beyond the common session.

mod connect;
mod info;
mod publish;
mod read;
mod subscribe;
#[cfg(test)]
mod tests;

pub(crate) use info::{send_account_info, send_lame_duck_info};
