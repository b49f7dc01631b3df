//! Gateways: connections between clusters.
//!
//! ```text
//!  outbound   INFO ─▶ CONNECT, INFO, PING ─▶ registered: receives interest, sends messages
//!  inbound    CONNECT ─▶ INFO ─────────────▶ registered: sends interest, receives messages
//! ```
//!
//! Each server has one outbound gateway to every other cluster. The router's directory lists the
//! outbound gateways of all shards.
//!
//! A [`Handshake`] registers the connection, and its [`GatewayInterest`] then decides which
//! interest is exchanged.

mod event;
mod handshake;
mod interest;
mod options;
mod session;
mod stream_host;

pub use event::{GatewayEvent, GatewayUrls};
pub use handshake::{Action, Handshake, LocalServer, Rejection};
pub use interest::{ClusterInterest, GatewayInterest, Pong, Received, SyncProgress, Update};
pub use options::{GatewayRules, RemoteCluster};
pub use session::Gateway;
pub use stream_host::{StreamHost, open_clusters};
