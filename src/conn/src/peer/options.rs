//! Options that the server-to-server protocols share.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_transport::tls::TlsConnector;

/// The TLS configuration of an outbound leaf node or gateway connection.
#[derive(Clone)]
pub struct OutboundTls {
    /// The connector, or the error from loading the certificates and CAs.
    pub connector: Result<TlsConnector, String>,
    /// TLS is used even if the peer does not require it.
    pub is_required: bool,
    /// The TLS handshake precedes the peer's first INFO.
    pub handshake_first: bool,
    /// The handshake timeout.
    pub timeout: Duration,
    /// The server name to verify.
    pub name: String,
}

/// Which server may answer when this server dials a hub or a gateway.
///
/// A cluster advertises the addresses of its members, and we remember them for a failover. By then
/// a member may have left, and a server of another deployment may have its address. That server
/// must get neither our credentials nor our messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ExpectedServer {
    /// Any server. The URL is configured, or its cluster has not said who listens there.
    #[default]
    Any,
    /// A server with one of these ids.
    OneOf(Arc<[String]>),
}

impl ExpectedServer {
    /// The servers whose ids a cluster has advertised with its URLs. nats-server advertises none.
    pub fn advertised(ids: Vec<String>) -> Self {
        if ids.is_empty() { Self::Any } else { Self::OneOf(ids.into()) }
    }

    /// Whether the server with this id may answer.
    pub fn admits(&self, id: &str) -> bool {
        match self {
            Self::Any => true,
            Self::OneOf(ids) => ids.iter().any(|expected| expected == id),
        }
    }
}
