//! Dial targets and their retry policy.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use fastrand::Rng;
use ringmesh_base::ids::ConnId;
use ringmesh_ring::Time;

use super::options::RouteAuth;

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

    /// The socket address, if the host is an IP literal.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.host.parse().ok()?, self.port))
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

/// An address to dial, with its retry state.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) origin: Origin,
    pub(super) auth: Option<RouteAuth>,
    /// The name in the peer's certificate.
    pub(super) tls_name: Option<String>,
    /// The id of the server last seen or gossiped at this address.
    pub(super) remote: Option<String>,
    /// The name of the server that disconnected from this address, or empty.
    pub(super) name: String,
    /// Whether that server ran Ringmesh.
    pub(super) is_ringmesh: bool,
    /// Whether that server announced its shutdown. It is redialled but not reported as missing.
    pub(super) has_shut_down: bool,
    /// Whether the address belongs to this server.
    pub(super) is_self: bool,
    /// The gossip mode to send on the first route to this target.
    pub(super) gossip_mode: i64,
    /// Consecutive failed dials.
    pub(super) failures: u32,
    /// Whether a handshake has ever completed at this address.
    pub(super) reached: bool,
    /// When a gossiped address expires.
    pub(super) expires_at: Time,
    /// The time from which the disconnected server may have missed gossip.
    pub(super) lost_at: Option<Time>,
    /// When that server first joined.
    pub(super) joined: Option<Time>,
}

/// How an address was learned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// A configured IP address.
    Configured,
    /// Resolved from this configured hostname.
    Hostname(Endpoint),
    /// From gossip, or from the INFO of an inbound route.
    Gossiped,
}

impl Target {
    pub(super) fn new(origin: Origin, auth: Option<RouteAuth>, tls_name: Option<String>) -> Self {
        Self {
            origin,
            auth,
            tls_name,
            remote: None,
            name: String::new(),
            is_ringmesh: false,
            has_shut_down: false,
            is_self: false,
            gossip_mode: 0,
            failures: 0,
            reached: false,
            expires_at: Time::MAX,
            lost_at: None,
            joined: None,
        }
    }

    /// Records the server at this address. `lost_at` survives a change of server, because peers
    /// that joined since then still need to learn the address.
    pub(super) fn set_remote(&mut self, id: &str) {
        if self.remote.as_deref() != Some(id) {
            self.remote = Some(id.to_owned());
            self.joined = None;
            self.has_shut_down = false;
        }
    }

    /// Whether the target is configured, and therefore retried indefinitely.
    pub(super) fn is_configured(&self) -> bool {
        match self.origin {
            Origin::Configured | Origin::Hostname(_) => true,
            Origin::Gossiped => false,
        }
    }

    /// How long to wait after another dial has failed.
    pub(super) fn delay_after_failure(
        &self,
        retries: u32,
        has_backoff: bool,
        rng: &mut Rng,
    ) -> Duration {
        let doublings = self.failures.saturating_sub(1);
        let has_retries = self.is_configured() || self.failures <= retries;
        match (has_retries, has_backoff) {
            (true, false) => RETRY_DELAY,
            (true, true) => backoff(RETRY_DELAY, doublings),
            // nats-server abandons a gossiped peer at this point, so a partition between just two
            // members would never heal. Keep retrying slowly until the target expires.
            (false, _) => {
                let slow = backoff(SLOW_RETRY_DELAY, doublings.saturating_sub(retries));
                slow + jitter(rng, slow / 4)
            }
        }
    }
}

/// One connection attempt, from the initial delay to the end of the handshake.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) stage: AttemptStage,
    /// Whether the target has never been reached. Selects the error reporting interval.
    pub(super) is_first: bool,
}

/// The state of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptStage {
    Waiting { until: Time },
    Resolving { lookup: u64 },
    Dialing { dial: u64 },
    Handshake { conn: ConnId },
}

/// Identifies an attempt: an address and a pinned account, or `None` for the pool.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DialKey {
    pub(super) endpoint: Endpoint,
    pub(super) account: Option<String>,
}

/// DNS state of a configured route's hostname.
#[derive(Debug)]
pub(super) struct Hostname {
    pub(super) auth: Option<RouteAuth>,
    /// The result of the last lookup.
    pub(super) addresses: BTreeSet<SocketAddr>,
    /// Consecutive lookups with an unchanged result.
    pub(super) unchanged_lookups: u32,
    /// Consecutive failed lookups.
    pub(super) failures: u32,
    pub(super) stage: LookupStage,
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

pub(super) fn backoff(delay: Duration, doublings: u32) -> Duration {
    // One second doubled five times already exceeds the maximum delay.
    delay.saturating_mul(1 << doublings.min(5)).min(RETRY_DELAY_MAX)
}

pub(super) fn jitter(rng: &mut Rng, max: Duration) -> Duration {
    let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
    Duration::from_nanos(rng.u64(..=nanos))
}

/// The delay after a failed dial.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The backoff limit.
pub(super) const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// The initial delay once a gossiped peer has exhausted `connect_retries`.
pub(super) const SLOW_RETRY_DELAY: Duration = Duration::from_secs(4);

/// The delay before redialling a lost configured route, as in nats-server.
pub(super) const REDIAL_DELAY: Duration = Duration::from_secs(1);

/// Maximum jitter, which makes simultaneous dials unlikely.
pub(super) const REDIAL_JITTER: Duration = Duration::from_millis(100);

/// How long the soliciting side has to open a missing route before the other side dials.
pub(super) const REPAIR_DELAY: Duration = Duration::from_secs(2);

/// How long an unreachable gossiped address is retried: long enough to outlast a network outage,
/// short enough that the address is unlikely to be reassigned.
pub(super) const GOSSIP_TARGET_TTL: Duration = Duration::from_secs(3600);

/// A shutdown event is ignored unless the server disconnects within this time.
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

    #[test]
    fn configured_targets_retry_every_second_and_gossiped_ones_back_off() {
        let mut rng = Rng::with_seed(1);
        let mut seconds = |origin: Origin, failures, retries, backoff| {
            let target = Target { failures, ..Target::new(origin, None, None) };
            target.delay_after_failure(retries, backoff, &mut rng).as_secs()
        };
        assert_eq!([1, 2, 99].map(|n| seconds(Origin::Configured, n, 0, false)), [1, 1, 1]);
        assert_eq!(
            [1, 2, 3, 6, 99].map(|n| seconds(Origin::Configured, n, 0, true)),
            [1, 2, 4, 30, 30]
        );
        assert_eq!([1, 2].map(|n| seconds(Origin::Gossiped, n, 2, false)), [1, 1]);
        assert!((4..=5).contains(&seconds(Origin::Gossiped, 3, 2, false)));
        assert!((30..=38).contains(&seconds(Origin::Gossiped, 99, 2, false)));
    }
}
