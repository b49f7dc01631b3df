//! Gateway options.

use std::sync::Arc;
use std::time::Duration;

use crate::auth::Authenticator;
use crate::conn::ClientTls;
use crate::proto::gateway_handshake::GatewayInfo;

/// How servers of other clusters connect, and what they are told.
pub struct GatewayRules {
    /// Decides which of them may log in.
    pub auth: Arc<Authenticator>,
    /// TLS, where it is used.
    pub tls: Option<Arc<ClientTls>>,
    /// This server's INFO, with the name of its cluster.
    pub info: GatewayInfo,
    /// The clusters that may connect, where not all may.
    pub known: Option<Vec<String>>,
}

/// The time between PINGs to a server of another cluster.
pub(crate) fn ping_interval(of_clients: Duration) -> Duration {
    of_clients.min(PING_INTERVAL_MAX)
}

/// PINGs come at least this often: their round trips say which cluster is the nearest.
const PING_INTERVAL_MAX: Duration = Duration::from_secs(15);
