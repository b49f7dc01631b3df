//! Route options.

use std::sync::Arc;
use std::time::Duration;

use crate::routing::outbound::OutboundLimits;
use crate::transport::Mode;
use crate::transport::tls::{TlsAcceptor, TlsConnector};

use super::session::SubjectRule;

impl Default for RouteOptions {
    /// A server that stands alone.
    fn default() -> Self {
        Self {
            enabled: false,
            outbound: OutboundLimits {
                max_pending: 256 << 20,
                write_deadline: Duration::from_secs(10),
            },
            closes_late: false,
            auth_timeout: None,
            ping_interval: Duration::from_secs(30),
            ping_max: 2,
            pool_size: 1,
            import: SubjectRule::default(),
            export: SubjectRule::default(),
            compression: Mode::Accept,
            thresholds: Vec::new(),
            barrier: false,
            tls: None,
        }
    }
}

/// Options for connections to other servers.
#[derive(Clone)]
pub struct RouteOptions {
    /// Whether there are any.
    pub enabled: bool,
    /// Limits on the bytes that wait for one of them.
    pub outbound: OutboundLimits,
    /// The same as for clients: `cluster.write_timeout: close`.
    pub closes_late: bool,
    /// How long a server that dials may take to send CONNECT, where it must log in.
    pub auth_timeout: Option<Duration>,
    /// Between PINGs.
    pub ping_interval: Duration,
    /// PINGs without an answer after which a route is stale.
    pub ping_max: u32,
    /// How many places of a pool this server's accounts are shared out over.
    pub pool_size: u16,
    /// The part of its interest that this server announces.
    pub import: SubjectRule,
    /// The part of other servers' interest that it accepts.
    pub export: SubjectRule,
    /// How this server compresses where a connection is compressed; a mode that does not compress
    /// leaves it to what was agreed.
    pub compression: Mode,
    /// Round trips for `s2_auto`.
    pub thresholds: Vec<Duration>,
    /// A PONG tells a client that its subscriptions are known in the whole cluster.
    pub barrier: bool,
    /// Certificates, where connections use TLS.
    pub tls: Option<Arc<RouteTls>>,
}

impl RouteOptions {
    /// Whether the same interest crosses the same connections by both options.
    #[must_use]
    pub fn carries_alike(&self, other: &Self) -> bool {
        self.pool_size == other.pool_size
            && self.import == other.import
            && self.export == other.export
    }
}

/// Certificates that connections to other servers show and want to see.
pub struct RouteTls {
    /// For those that dial.
    pub acceptor: TlsAcceptor,
    /// For those that are dialled.
    pub connector: TlsConnector,
    /// SHA-256 digests of the accepted public keys; empty accepts all.
    pub pins: Vec<String>,
    /// How long a handshake may take.
    pub timeout: Duration,
    /// When the server's certificate ends, in seconds of the Unix epoch.
    pub not_after: Option<i64>,
}
