//! Connection setup: accept, dial, the PROXY protocol, TLS and the WebSocket upgrade.

pub(super) mod accept;
pub(super) mod descriptors;
pub(super) mod dial;
pub(super) mod proxy_protocol;
pub(super) mod revocation;
pub(super) mod tls;
pub(super) mod websocket;
