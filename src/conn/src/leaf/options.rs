//! Leaf node options.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::{Authenticator, Identity, UserKey};
use ringmesh_base::ids::AccountId;
use ringmesh_proto::hub_handshake::HubConnect;
use ringmesh_proto::leaf_handshake::{LeafInfo, Version};
use ringmesh_transport::Compression;
use ringmesh_transport::websocket::upgrade::ClientHandshake;

use crate::ClientTls;
use crate::peer::{ExpectedServer, OutboundTls};

/// The options of the leaf node listener.
pub struct LeafnodeRules {
    /// Authenticates inbound connections.
    pub auth: Arc<Authenticator>,
    /// The account to bind leaf nodes to, instead of the account of their user.
    pub account: Option<AccountId>,
    /// Interest is not propagated between leaf nodes.
    pub are_isolated: bool,
    /// The TLS configuration, if TLS is enabled.
    pub tls: Option<Arc<ClientTls>>,
    /// The local compression setting.
    pub compression: Compression,
    /// Older servers are refused.
    pub min_version: Option<Version>,
    /// The INFO template, without per-connection fields.
    pub info: LeafInfo,
}

impl LeafnodeRules {
    /// Binds an identity to the listener's account, if one is configured.
    #[must_use]
    pub fn bind(&self, identity: Identity) -> Identity {
        Identity { account: self.account.unwrap_or(identity.account), ..identity }
    }
}

/// A leaf node remote: a hub that this server connects to.
pub struct Hub {
    /// Identifies the remote to the control plane.
    pub index: usize,
    /// The host and port of the URL that is dialled.
    pub url: String,
    /// Which server may answer there.
    pub expected: ExpectedServer,
    /// The local account that the connection is bound to.
    pub account: AccountId,
    /// The CONNECT to send, including credentials.
    pub connect: HubConnect,
    /// The NKey that signs the hub's nonce.
    pub key: Option<UserKey>,
    /// The interest of other leaf nodes is not sent to this hub.
    pub is_isolated: bool,
    /// The TCP connect timeout.
    pub dial_timeout: Duration,
    /// The hub is behind an HTTP proxy, so the control plane makes each connection.
    pub is_proxied: bool,
    /// The timeout for the hub's first INFO.
    pub first_info_timeout: Duration,
    /// Subjects that are never sent to the hub (`deny_exports`).
    pub denied_exports: Vec<String>,
    /// The TLS configuration.
    pub tls: OutboundTls,
    /// The local compression setting.
    pub compression: Compression,
    /// The upgrade request, if the hub is reached over WebSocket.
    pub websocket: Option<ClientHandshake>,
}
