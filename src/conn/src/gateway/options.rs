//! Gateway options.

use std::sync::Arc;

use ringmesh_auth::Authenticator;
use ringmesh_proto::route_info::{RouteConnect, RouteInfo};
use ringmesh_transport::tls::user::ServerNames;

use crate::ClientTls;
use crate::peer::{ExpectedServer, OutboundTls};

/// The options of the gateway listener.
pub struct GatewayRules {
    /// Authenticates inbound connections.
    pub auth: Arc<Authenticator>,
    /// The TLS configuration, if TLS is enabled.
    pub tls: Option<Arc<ClientTls>>,
    /// The names that the certificate of an inbound gateway must have, if any.
    pub names: Option<ServerNames>,
    /// This server's INFO, with the name of its cluster.
    pub info: RouteInfo,
    /// The allow list of cluster names; `None` accepts any cluster.
    pub known: Option<Vec<String>>,
}

/// A remote cluster to which this server keeps an outbound gateway.
#[derive(derive_more::Debug)]
#[debug("RemoteCluster {{ name: {name:?}, .. }}")] // Omits the secrets.
pub struct RemoteCluster {
    /// The remote name.
    pub name: String,
    /// The host and port of the URL that is dialled.
    pub url: String,
    /// Which server may answer there.
    pub expected: ExpectedServer,
    /// The remote is configured, not discovered by gossip.
    pub is_configured: bool,
    /// The CONNECT to send, including credentials.
    pub connect: RouteConnect,
    /// The TLS configuration, if TLS is enabled.
    pub tls: Option<OutboundTls>,
}
