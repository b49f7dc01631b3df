//! Gateways: connections between clusters.
//!
//! ```text
//!  outbound   INFO ─▶ CONNECT, INFO, PING ─▶ registered: receives interest, sends messages
//!  inbound    CONNECT ─▶ INFO ─────────────▶ registered: sends interest, receives messages
//! ```
//!
//! Each server has one outbound gateway to every other cluster. The router's directory lists those
//! of all shards.

mod auth;
mod close;
mod context;
mod event;
mod handshake;
mod interest;
mod options;
mod publish;
mod read;
mod reply;
mod report;
mod session;
mod state;

pub use event::{GatewayEvent, GatewayUrls};
pub use options::{GatewayRules, RemoteCluster};
pub use session::Gateway;

pub use auth::on_authenticated;
pub use close::{on_closing, slots, unregister};
pub use context::GatewayContext;
pub use handshake::{on_connected, on_handshake_timeout, resend_info, send_info};
pub use interest::{continue_sync, send_interest};
pub use options::ping_interval;
pub use publish::on_message;
pub use read::read_operation;
pub use reply::{forward_reply, route_reply};
pub use report::reports;
pub use state::Gateways;
