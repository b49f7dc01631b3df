//! Dial targets: the ways in which other servers may be reached.
//!
//! An address does not identify a server. Behind a proxy that selects its backend by the TLS name,
//! one address leads to many servers, and during a password rotation several URLs lead to one
//! server that accepts only some of them. So every URL is dialled by itself, and only a handshake
//! tells which server is behind it. Duplicate routes are closed by server id.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ringmesh_base::ids::ConnId;
use ringmesh_proto::route_info::RouteInfo;
use ringmesh_ring::Time;

use super::links::{LinkState, LinkStatus};
use super::options::RouteAuth;
use super::retry::Retry;
use super::trust::Trust;

/// A host and a port, as configured or gossiped.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Endpoint {
    pub(super) host: String,
    pub(super) port: u16,
}

impl Endpoint {
    pub(super) fn new(host: &str, port: u16) -> Self {
        let host = host.trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase();
        Self { host, port }
    }

    /// Parses `host:port`, ignoring any scheme, userinfo and path.
    pub(super) fn parse(url: &str) -> Option<Self> {
        let rest = url.split_once("://").map_or(url, |(_scheme, rest)| rest);
        let rest = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let rest = rest.rsplit_once('@').map_or(rest, |(_user, rest)| rest);
        let (host, port) = rest.rsplit_once(':')?;
        let is_host = !host.is_empty()
            && host.len() <= HOST_BYTES_MAX
            && host.bytes().all(|byte| byte.is_ascii_graphic());
        let port = port.parse().ok().filter(|port| *port != 0)?;
        is_host.then(|| Self::new(host, port))
    }

    /// Where the server that `info` describes says that it listens, and where it was seen.
    pub(super) fn claimed_by(info: &RouteInfo) -> Vec<Self> {
        let Ok(port) = u16::try_from(info.port) else { return Vec::new() };
        let observed = Self::parse(&info.ip).map(|observed| Self { port, ..observed });
        [Self::new(&info.host, port)].into_iter().chain(observed).collect()
    }

    /// The socket address, if the host is an IP literal.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.host.parse().ok()?, self.port))
    }

    /// Whether the host means a different machine to each server.
    pub(super) fn is_loopback(&self) -> bool {
        let is_local = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
        self.host == "localhost" || self.host.parse().is_ok_and(is_local)
    }

    /// The route URL in nats-server's format.
    pub(super) fn url(&self) -> String {
        format!("nats-route://{self}/")
    }
}

impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_canonical().to_string(), port: address.port() }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.parse::<IpAddr>() {
            Ok(IpAddr::V6(ip)) => write!(f, "[{ip}]:{}", self.port),
            Ok(IpAddr::V4(_)) | Err(_) => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A configured route: its whole URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Seed {
    pub(super) endpoint: Endpoint,
    pub(super) auth: Option<RouteAuth>,
}

/// Identifies a target.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TargetId {
    /// The address to dial. Only a gossiped address can be a hostname; a configured hostname has
    /// one target per resolved address.
    pub(super) endpoint: Endpoint,
    /// The configured route that has this address, or resolves to it. `None` if the address comes
    /// from gossip, or from the INFO of an inbound route.
    pub(super) seed: Option<Seed>,
}

impl TargetId {
    pub(super) fn gossiped(endpoint: &Endpoint) -> Self {
        Self { endpoint: endpoint.clone(), seed: None }
    }

    /// Whether the target is configured, and therefore retried indefinitely.
    pub(super) fn is_configured(&self) -> bool {
        self.seed.is_some()
    }

    /// The host and port as they were configured or gossiped.
    pub(super) fn named(&self) -> &Endpoint {
        self.seed.as_ref().map_or(&self.endpoint, |seed| &seed.endpoint)
    }

    /// Whether the target is configured, with one of `endpoints` as its name or its address.
    pub(super) fn is_configured_at(&self, endpoints: &[Endpoint]) -> bool {
        self.is_configured()
            && (endpoints.contains(&self.endpoint) || endpoints.contains(self.named()))
    }
}

/// What is known about a target.
#[derive(Debug)]
pub(super) struct Target {
    /// The id of the server that last responded here, or that was gossiped with this address.
    pub(super) remote: Option<String>,
    /// The name of the server that disconnected from this address, or was gossiped with it.
    pub(super) name: String,
    /// Whether the disconnected server ran Ringmesh.
    pub(super) is_ringmesh: bool,
    /// Whether the disconnected server announced its shutdown, or was in lame duck mode.
    pub(super) has_shut_down: bool,
    /// Whether an unknown server has answered here in place of `remote`.
    pub(super) is_replaced: bool,
    /// Whether a peer has announced this address, as opposed to a server that has dialled us.
    pub(super) was_gossiped: bool,
    /// What our dials of this address have found.
    pub(super) answer: Answer,
    /// Whether the address belongs to this server.
    pub(super) is_self: bool,
    /// The gossip mode to send on the first route to this target. It tells the peer whether to
    /// announce this server to its other peers; 0 is the default behaviour.
    pub(super) gossip_mode: i64,
    /// Whether the gossiped server requires credentials.
    pub(super) requires_auth: bool,
    /// What the certificate must name, if the target was given as an IP address.
    pub(super) tls_name: TlsName,
    pub(super) retry: Retry,
    /// Whether the server accepted the latest route that was dialled here.
    pub(super) is_working: bool,
    /// Whether a dial has ever been turned away, by the network or by the server.
    pub(super) has_refused: bool,
    /// The status to report while the server is not connected.
    pub(super) status: LinkStatus,
    /// Whether a handshake has ever completed at this address.
    pub(super) reached: bool,
    /// When a gossiped address is forgotten, unless its server is connected; `Time::MAX` for never.
    pub(super) expires_at: Time,
    /// Set if the disconnected server may have missed gossip, to the time from which it may have.
    /// When it reconnects, we announce it to the servers that joined after that time.
    pub(super) lost_at: Option<Time>,
    /// When the disconnected server first joined.
    pub(super) joined: Option<Time>,
}

/// What the dials of a target have found.
#[derive(Debug)]
pub(super) enum Answer {
    /// No dial has ended yet, or the last dial has connected and has not been sent an INFO.
    Unknown,
    /// No server has ever answered, and the last dial has failed to connect at this time.
    Nobody { at: Time },
    /// The id of the server that has answered last. Later failures do not change it.
    Server(String),
}

/// What the certificate of a server that is dialled by its IP address is verified against.
///
/// Servers gossip each other by address, but a certificate may list a name that the whole cluster
/// shares, the server's own address, or both. After a failed handshake the other form is tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TlsName {
    /// The first hostname among the configured routes.
    Seed,
    /// The IP address that is dialled.
    Address,
}

impl Target {
    pub(super) fn new(now: Time) -> Self {
        Self {
            remote: None,
            name: String::new(),
            is_ringmesh: false,
            has_shut_down: false,
            is_replaced: false,
            was_gossiped: false,
            answer: Answer::Unknown,
            is_self: false,
            gossip_mode: 0,
            requires_auth: false,
            tls_name: TlsName::Seed,
            retry: Retry::NOW,
            is_working: false,
            has_refused: false,
            status: LinkStatus { state: LinkState::Unreached, since: now },
            reached: false,
            expires_at: Time::MAX,
            lost_at: None,
            joined: None,
        }
    }

    /// Records the server at this address. `lost_at` survives a change of server, because peers
    /// that joined since then still need to learn the address.
    pub(super) fn set_remote(&mut self, id: &str) {
        self.is_replaced = false;
        if self.remote.as_deref() != Some(id) {
            self.remote = Some(id.to_owned());
            self.joined = None;
            self.has_shut_down = false;
        }
    }
}

/// One connection attempt, from the initial delay to the end of the handshake.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) stage: AttemptStage,
    /// Whether the target has never been reached. Selects the error reporting interval.
    pub(super) is_first: bool,
    /// The target's `tls_name` when this dial began. A parallel dial may have changed the target's
    /// value since.
    pub(super) tls_name: TlsName,
    /// Which server may answer. It is decided when the dial begins.
    pub(super) trust: Trust,
}

/// The state of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptStage {
    Waiting { until: Time },
    Resolving { lookup: u64 },
    Dialing { dial: u64 },
    Handshake { conn: ConnId },
}

/// Identifies an attempt by its target, and by the account that the route is dedicated to. The
/// account is `None` for the pooled routes, which the other accounts share.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DialKey {
    pub(super) target: TargetId,
    pub(super) account: Option<String>,
}

impl DialKey {
    pub(super) fn pooled(target: &TargetId) -> Self {
        Self { target: target.clone(), account: None }
    }
}

/// DNS state of a configured route's hostname.
#[derive(Debug)]
pub(super) struct Hostname {
    /// When the route was configured.
    pub(super) since: Time,
    /// The result of the last successful lookup.
    pub(super) addresses: BTreeSet<SocketAddr>,
    /// When that lookup ended.
    pub(super) resolved_at: Option<Time>,
    /// Consecutive lookups with an unchanged result.
    pub(super) unchanged_lookups: u32,
    /// Consecutive failed lookups.
    pub(super) failures: u32,
    pub(super) stage: LookupStage,
}

impl Hostname {
    /// Whether the last successful lookup has returned this address.
    pub(super) fn has(&self, endpoint: &Endpoint) -> bool {
        self.addresses.iter().any(|address| Endpoint::from(*address) == *endpoint)
    }
}

/// The lookup state of a hostname.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LookupStage {
    /// The result has stopped changing; no lookup is scheduled.
    Stable,
    /// A lookup is scheduled.
    Waiting { until: Time },
    /// A lookup is in flight.
    Resolving { lookup: u64 },
}

/// How long we wait for the server that normally dials a route to replace a missing route, before
/// we dial that server ourselves.
pub(super) const REPAIR_DELAY: Duration = Duration::from_secs(2);

/// How long an unreachable gossiped address is retried: long enough to outlast a network outage.
pub(super) const GOSSIP_TARGET_TTL: Duration = Duration::from_secs(3600);

/// A server's announcement of its shutdown is ignored unless the server disconnects within this
/// time.
pub(super) const SHUTDOWN_WINDOW: Duration = Duration::from_secs(10);

/// The DNS limit on hostname length.
const HOST_BYTES_MAX: usize = 255;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_parses_route_urls() {
        let check = |url: &str, expected: Option<&str>| {
            let found = Endpoint::parse(url).map(|endpoint| endpoint.to_string());
            assert_eq!(found.as_deref(), expected, "{url}");
        };
        check("nats-route://127.0.0.1:6222/", Some("127.0.0.1:6222"));
        check("nats-route://u:p@Seed.example:6222", Some("seed.example:6222"));
        check("nats-route://[fd00::2]:6222/", Some("[fd00::2]:6222"));
        check("127.0.0.1:6222", Some("127.0.0.1:6222"));
        for bad in ["", "a", "a:", "a:0", "a:70000", ":1", "a b:1", "nats-route:///x"] {
            check(bad, None);
        }
    }
}
