//! Options that the server-to-server protocols share.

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
