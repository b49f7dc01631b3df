//! Cluster options, with defaults applied. A loaded [`ClusterOptions`] is fully validated,
//! including constraints between options.

pub(super) mod exposure;
pub(super) mod keys;
pub(super) mod permissions;
pub(super) mod reload;
pub(super) mod route_url;
pub(super) mod settings;

use std::time::Duration;

use ringmesh_transport::{Compression, Mode};
use smart_default::SmartDefault;

use super::options::{Advertise, WriteTimeout};
use super::tls::{TlsOptions, default_auth_timeout};
use permissions::RoutePermissions;
use route_url::{CLUSTER_PORT_DEFAULT, RouteUrl};

/// `cluster {}` and its flags.
///
/// The default listens on the default port, with no routes. `Debug` omits the secrets.
#[derive(Clone, PartialEq, SmartDefault, derive_more::Debug)]
#[debug(
    "ClusterOptions {{ name: {name:?}, host: {host:?}, port: {port:?}, routes: {routes:?}, .. }}"
)]
pub struct ClusterOptions {
    /// `name`; `None` lets the servers of the cluster agree on a generated one.
    pub name: Option<String>,
    /// `host`, `net` or the host of `listen`: the address to listen on.
    #[default("0.0.0.0")]
    pub host: String,
    /// `port` or the port of `listen`; 0 picks an ephemeral port. `None` disables routes, leaving
    /// only the name. The server stores the bound port here for comparison on reload.
    #[default(Some(CLUSTER_PORT_DEFAULT))]
    pub port: Option<u16>,
    /// `advertise`, `cluster_advertise`: the address advertised to other servers.
    pub advertise: Option<Advertise>,
    /// `no_advertise`: do not advertise other servers' URLs to clients.
    pub no_advertise: bool,
    /// `routes`: the servers to dial, each once, in the order given; one may be this server.
    pub routes: Vec<RouteUrl>,
    /// `authorization`, or `user` and `password`: the credentials required of routes.
    pub authorization: Option<RouteAuthorization>,
    /// `authorization.timeout`: how long a route may take to authenticate.
    #[default(default_auth_timeout(None))]
    pub auth_timeout: Duration,
    /// `connect_retries`: retries for a discovered route. Configured routes retry forever.
    pub connect_retries: u32,
    /// `connect_backoff`: exponential backoff from 1 to 30 seconds.
    pub connect_backoff: bool,
    /// `pool_size`: pooled connections per server; `None` disables pooling.
    #[default(Some(POOL_SIZE_DEFAULT))]
    pub pool_size: Option<u16>,
    /// `accounts`: pinned accounts, which have dedicated routes. Includes the system account when
    /// pooling is enabled.
    #[default(vec!["$SYS".into()])]
    pub accounts: Vec<String>,
    /// `compression`.
    #[default(Mode::Accept)]
    pub compression: Mode,
    /// `compression.rtt_thresholds`: one to four RTT limits for the levels of `s2_auto`
    /// (uncompressed, fast, better). Zero skips a level.
    #[default(Compression::THRESHOLDS.to_vec())]
    pub rtt_thresholds: Vec<Duration>,
    /// `ping_interval`, at most [`PING_INTERVAL_MAX`].
    #[default(PING_INTERVAL_MAX)]
    pub ping_interval: Duration,
    /// `ping_max`: outstanding PINGs before a route is stale.
    #[default(2)]
    pub ping_max: u32,
    /// `write_deadline`: how long queued bytes may make no progress.
    #[default(Duration::from_secs(10))]
    pub write_deadline: Duration,
    /// `write_timeout`: what happens at the deadline.
    pub write_timeout: WriteTimeout,
    /// `permissions`; `None` allows everything.
    pub permissions: Option<RoutePermissions>,
    /// `tls`: mutual TLS; `None` is plaintext.
    pub tls: Option<TlsOptions>,
    /// `max_pending` (Ringmesh only): maximum pending bytes per route.
    #[default(MAX_PENDING_DEFAULT)]
    pub max_pending: u64,
    /// Whether the operator has set `max_pending`. A silent peer's queue may outgrow the default.
    pub is_max_pending_set: bool,
}

impl ClusterOptions {
    /// Whether routes authenticate by certificate instead of by password.
    #[must_use]
    pub fn maps_certificates(&self) -> bool {
        self.tls.as_ref().is_some_and(TlsOptions::maps_servers)
    }

    /// Makes the server neither listen for routes nor dial them. Only the name stays in effect.
    pub(crate) fn disable_routes(&mut self) {
        self.port = None;
        self.routes.clear();
    }
}

/// The credentials that a route must present.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("RouteAuthorization {{ user: {user:?}, .. }}")] // Omits the secrets.
pub struct RouteAuthorization {
    /// The user, never empty.
    pub user: String,
    /// The password, plaintext or bcrypt; may be empty.
    pub password: String,
}

/// Routes are pinged at least this often.
pub const PING_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Must equal nats-server's default, because both ends of a route have to agree.
pub(super) const POOL_SIZE_DEFAULT: u16 = 3;

/// Eight times the client default, because a route carries the traffic of many clients.
pub(super) const MAX_PENDING_DEFAULT: u64 = 512 << 20;
