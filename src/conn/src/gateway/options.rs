//! Gateway options.

use std::fmt;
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

impl fmt::Debug for RemoteCluster {
    /// Shows only the name, because the CONNECT has credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteCluster").field("name", &self.name).finish_non_exhaustive()
    }
}
