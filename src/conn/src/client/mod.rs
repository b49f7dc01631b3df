//! The NATS client protocol, over TCP, TLS or WebSocket.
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
mod context;
mod info;
mod publish;
mod read;
mod subscribe;

pub use context::ClientContext;
pub use info::{send_account_info, send_lame_duck_info, send_server_info};
pub use publish::publish_large;
pub use read::read_operation;
