//! Cluster options.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ringmesh_proto::route_info::SubjectRules;
use ringmesh_transport::Mode;

use super::target::{Endpoint, Seed};
use super::urls::ClientUrls;

/// The local server's identity and cluster settings. The caller validates them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshOptions {
    /// The server's public key, new at each start.
    pub server_id: String,
    /// The server's name.
    pub server_name: String,
    /// The version that peers see.
    pub version: String,
    /// The configured cluster name. If `None`, a name is generated and negotiated.
    pub cluster: Option<String>,
    /// The route listener's host; empty without a listener.
    pub host: String,
    /// The port that was bound.
    pub port: u16,
    /// The IP addresses at which the route listener accepts. The server never dials them at `port`,
    /// because it would reach itself. Other addresses of the host may belong to other servers.
    pub interfaces: Vec<IpAddr>,
    /// The address advertised to peers instead of `host` and `port`.
    pub advertise: Option<(String, u16)>,
    /// Disables advertising of client URLs, both to peers and to clients.
    pub no_advertise: bool,
    /// The configured routes.
    pub routes: Vec<RouteUrl>,
    /// The credentials required of inbound routes.
    pub auth: Option<RouteAuth>,
    /// How often a peer that was learned from another server is redialled at intervals of a second,
    /// before the interval grows.
    pub connect_retries: u32,
    /// Whether retries back off exponentially, up to 30 seconds.
    pub connect_backoff: bool,
    /// Pooled routes per peer. `None` disables pooling.
    pub pool_size: Option<u16>,
    /// The accounts that get a dedicated route to each peer, including the system account.
    pub accounts: BTreeSet<String>,
    /// Log every nth failed initial dial as an error.
    pub connect_error_reports: u32,
    /// Log every nth failed reconnect of a configured route as an error.
    pub reconnect_error_reports: u32,
    /// How routes are compressed.
    pub compression: Option<Mode>,
    /// Whether routes use TLS.
    pub tls: bool,
    /// The subjects for which this server sends interest.
    pub import: Option<SubjectRules>,
    /// The subjects for which this server accepts interest.
    pub export: Option<SubjectRules>,
    /// Where clients connect to this server.
    pub client_urls: ClientUrls,
    /// Whether messages may have headers.
    pub headers: bool,
    /// Whether dialled routes ask for a resumable session, which continues on a new TCP connection
    /// after a failure instead of closing the route.
    pub is_resumable: bool,
    /// The maximum client payload, in bytes.
    pub max_payload: u32,
    /// Whether JetStream is enabled.
    pub has_jetstream: bool,
    /// The JetStream domain; empty for none. Only members of one domain replicate to each other.
    pub domain: String,
}

/// A configured route.
#[derive(Clone, PartialEq, Eq)]
pub struct RouteUrl {
    /// A hostname or IP address.
    pub host: String,
    /// The port.
    pub port: u16,
    /// The credentials to present.
    pub auth: Option<RouteAuth>,
}

/// A user and a password.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Debug)]
#[debug("RouteAuth {{ user: {user:?}, .. }}")] // Omits the secrets.
pub struct RouteAuth {
    /// The user.
    pub user: String,
    /// The password; on the accepting side also a bcrypt hash of it.
    pub password: String,
}

impl MeshOptions {
    /// The compression mode; `accept` by default.
    pub(super) fn mode(&self) -> Mode {
        self.compression.unwrap_or(Mode::Accept)
    }

    /// The route address advertised to peers.
    pub(super) fn advertised(&self) -> (&str, u16) {
        match &self.advertise {
            Some((host, port)) => (host, *port),
            None => (&self.host, self.port),
        }
    }

    /// The TLS server name to try first when dialling an IP address.
    pub(super) fn tls_name(&self) -> Option<&str> {
        let mut names = self.routes.iter().map(|url| url.host.as_str());
        names.find(|host| host.parse::<IpAddr>().is_err())
    }
}

impl RouteUrl {
    pub(super) fn seed(&self) -> Seed {
        Seed { endpoint: Endpoint::new(&self.host, self.port), auth: self.auth.clone() }
    }
}

/// Omits the password.
impl fmt::Debug for RouteUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nats-route://{}", Endpoint::new(&self.host, self.port))
    }
}
