//! The options of routes, the connections between the servers of one cluster.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_routing::outbound::OutboundLimits;
use ringmesh_transport::Mode;
use ringmesh_transport::tls::user::ServerNames;
use ringmesh_transport::tls::{TlsAcceptor, TlsConnector};
use smart_default::SmartDefault;

use super::session::SubjectRule;
use crate::watermarks::WritePolicy;

/// The options of routes.
///
/// The default is for a standalone server.
#[derive(Clone, SmartDefault)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct RouteOptions {
    /// Whether clustering is enabled.
    pub enabled: bool,
    /// The outbound buffer limits of one route.
    #[default(OutboundLimits {
        max_pending: 512 << 20,
        write_deadline: Duration::from_secs(10),
        is_strict: false,
    })]
    pub outbound: OutboundLimits,
    /// `cluster.write_timeout`.
    #[default(WritePolicy::Default)]
    pub write_policy: WritePolicy,
    /// The timeout for the CONNECT of an inbound route, if authentication is required.
    pub auth_timeout: Option<Duration>,
    /// The keepalive interval.
    #[default(Duration::from_secs(30))]
    pub ping_interval: Duration,
    /// The number of outstanding PINGs at which a route is stale.
    #[default(2)]
    pub ping_max: u32,
    /// The number of pooled routes per peer.
    #[default(1)]
    pub pool_size: u16,
    /// False with `no_system_account`.
    #[default(true)]
    pub has_system_account: bool,
    /// The subjects on which this server accepts messages from routes. It tells its peers only of
    /// subscriptions to these subjects.
    pub import: SubjectRule,
    /// The subjects on which this server sends messages to routes. It ignores its peers' other
    /// subscriptions.
    pub export: SubjectRule,
    /// The mode that a reload applies to open routes. It changes only routes that are already
    /// compressed. If this mode does not compress, those routes keep the mode that they have
    /// negotiated.
    #[default(Mode::Accept)]
    pub compression: Mode,
    /// The RTT thresholds of `s2_auto`.
    pub thresholds: Vec<Duration>,
    /// A client's PONG waits until its subscriptions have reached the whole cluster.
    pub barrier: bool,
    /// Whether links to Ringmesh peers have resumable sessions. It applies to gateways and leaf
    /// nodes too.
    #[default(true)]
    pub is_resumable: bool,
    /// How long the peer of such a session may be silent before another server may take its place.
    #[default(Duration::from_secs(30))]
    pub failover_after: Duration,
    /// The TLS configuration, if TLS is enabled.
    pub tls: Option<Arc<RouteTls>>,
}

/// The TLS configuration of routes.
pub struct RouteTls {
    /// For inbound routes.
    pub acceptor: TlsAcceptor,
    /// For outbound routes.
    pub connector: TlsConnector,
    /// SHA-256 digests of the accepted public keys; empty accepts all.
    pub pins: Vec<String>,
    /// The names that the certificate of an inbound route must have, if any.
    pub names: Option<ServerNames>,
    /// The handshake timeout.
    pub timeout: Duration,
    /// The expiry of the server certificate, in Unix seconds.
    pub not_after: Option<i64>,
}
