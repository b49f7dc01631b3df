//! Per-connection state of a route.
//!
//! ```text
//!  inbound ─▶ Greeted ── CONNECT ──▶ Introduced ── INFO, accepted ──▶ Registered
//!                        outbound ───────▲
//! ```
//!
//! The control plane checks each CONNECT and INFO, and parsing is paused until it has answered. Two
//! servers have several routes between them, and each route carries the accounts of its lane.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_base::ids::{AccountId, ShardSet};
use ringmesh_base::{api, subject};
use ringmesh_proto::route::{RouteLane, pool_index};
use ringmesh_proto::route_info::RouteConnect;
use ringmesh_ring::{Time, Token};
use ringmesh_transport::{Compression, Mode, Transport};

use super::heartbeat::Heartbeat;
use super::interest::{Exchange, InterestView, RouteInterest, Update};
use super::options::RouteOptions;
use crate::Publisher;
use crate::peer::Dialect;

/// The maximum number of outstanding PINGs of a route, in each direction. Further PINGs are merged
/// or skipped, and the route stays open.
pub const PINGS_MAX: usize = 1024;

/// The handshake state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutePhase {
    /// An inbound route has not sent CONNECT yet.
    Greeted,
    /// INFO is awaited.
    Introduced,
    /// Interest and messages flow.
    Registered,
}

/// An import or export permission of routes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubjectRule {
    /// If set, a subject must match one of these filters.
    pub allow: Option<Vec<String>>,
    /// A subject must match none of these filters.
    pub deny: Vec<String>,
}

impl SubjectRule {
    /// Whether a subject is permitted. Its wildcards are taken literally.
    ///
    /// A wildcard that [addresses consumers](api::addresses_consumers) is permitted if any of its
    /// subjects is allowed. The rule is then applied to each message.
    #[must_use]
    pub fn permits(&self, filter: &[u8]) -> bool {
        self.judge(filter, subject::matches)
    }

    /// Like [`permits`](Self::permits), for the subscription of a peer. An entry decides only if it
    /// covers the whole filter: if `a.*` allowed `a.>`, the peer would get `a.b.c`.
    #[must_use]
    pub fn permits_subscription(&self, filter: &[u8]) -> bool {
        self.judge(filter, subject::covers)
    }

    fn judge(&self, filter: &[u8], applies: fn(&[u8], &[u8]) -> bool) -> bool {
        let matches = |rule: &String| applies(rule.as_bytes(), filter);
        let allows = |rule: &String| {
            matches(rule)
                || (api::addresses_consumers(filter) && subject::overlap(rule.as_bytes(), filter))
        };
        self.allow.as_ref().is_none_or(|allow| allow.iter().any(allows))
            && !self.deny.iter().any(matches)
    }

    /// Whether a message addresses a consumer that the rule excludes.
    #[must_use]
    pub fn excludes_consumer(&self, subject: &[u8]) -> bool {
        api::addresses_consumers(subject) && !self.permits(subject)
    }
}

/// What a route dials after its TCP connection has failed. A route between Ringmesh servers can
/// resume on a new connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Redial {
    /// This server has dialled the route with this CONNECT, and repeats that at the same address.
    Resume(Box<RouteConnect>),
    /// The peer has dialled the route, and will dial again. We connect to its listener only to
    /// learn whether it is still running.
    Probe {
        /// The address of that listener.
        address: SocketAddr,
        /// The server name to verify, if TLS is used.
        tls_name: Option<String>,
    },
}

/// The parameters that the control plane negotiated for a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The other server's id.
    pub remote_id: Box<str>,
    /// The remote name.
    pub remote_name: Box<str>,
    /// The other server's JetStream domain; empty for none.
    pub domain: Box<str>,
    /// The accounts that the route carries.
    pub lane: RouteLane,
    /// Pinned accounts, which have dedicated routes.
    pub pinned_accounts: Vec<String>,
    /// The other server understands message headers.
    pub headers: bool,
    /// The peer is a Ringmesh server.
    pub is_ringmesh: bool,
    /// The peer names the origin cluster in `LS-` as well as in `LS+`, so the interest of each such
    /// cluster is exchanged separately. False for nats-server up to 2.10.22.
    pub keeps_origins: bool,
    /// The peer supports trace-only messages.
    pub supports_trace_only: bool,
    /// This server is responsible for reconnecting.
    pub solicited: bool,
    /// The route is configured, not discovered.
    pub configured: bool,
    /// How the connection is compressed.
    pub compression: Mode,
    /// `None` if the peer has dialled the route, and advertises no IP address.
    pub redial: Option<Redial>,
}

impl Registration {
    /// By account index, whether the account is in the lane. Accounts that are not pinned are
    /// hashed over `pool_size` routes.
    fn carried(&self, accounts: &Accounts, pool_size: u16) -> Box<[bool]> {
        let is_pooled = matches!(self.lane, RouteLane::Pool(_));
        let carries = |name: &str| {
            self.lane.includes(name, pool_index(name.as_bytes(), pool_size))
                && !(is_pooled && self.pinned_accounts.iter().any(|pinned| pinned == name))
        };
        accounts.iter().map(|(_, account)| carries(&account.name)).collect()
    }

    /// The account of a dedicated route, if this server knows it.
    fn dedicated_account(&self, accounts: &Accounts) -> Option<AccountId> {
        match &self.lane {
            RouteLane::Account(name) => accounts.find(name.as_bytes()),
            RouteLane::Unpooled | RouteLane::Pool(_) => None,
        }
    }
}

/// An outstanding PING.
#[derive(Clone, Copy, Debug)]
pub struct PingSent {
    /// When the PING was sent.
    pub at: Time,
    /// With `sub_barrier: cluster`, clients wait for the PONG as proof that the peer knows their
    /// subscriptions. This identifies those clients; `None` for any other PING.
    pub round: Option<Token>,
    /// The PING is no keepalive, and does not count towards `ping_max`: it was sent by `Heartbeat`,
    /// for monitoring, or to confirm a fence group.
    pub is_probe: bool,
}

/// The session of a route.
pub struct Route {
    /// The connection id, unique within the server.
    pub rid: u64,
    /// The peer address.
    pub peer: SocketAddr,
    /// When the connection was made.
    pub start: Time,
    /// The input and publish state.
    pub publisher: Publisher,
    /// The handshake state.
    pub phase: RoutePhase,
    /// An inbound route has sent CONNECT, and neither INFO nor interest or a message since.
    pub awaits_info: bool,
    /// Received bytes still wait to be decompressed. The transport decompresses a limited amount at
    /// a time, and continues in a later iteration of the event loop.
    pub undecoded: bool,
    /// The negotiated parameters, once registered.
    pub registration: Option<Box<Registration>>,
    /// Which interest is sent and accepted, and the progress of the interest sync.
    pub interest: RouteInterest,
    /// The pinned account of a dedicated route.
    pub account: Option<AccountId>,
    /// Outstanding PINGs, oldest first.
    pub pings: VecDeque<PingSent>,
    /// The PONGs that we owe the peer, oldest first, each with the shards that have yet to process
    /// what the peer sent before its PING. Every PONG also waits for the end of an interest sync.
    pub pongs: VecDeque<ShardSet>,
    /// PONGs queued since the outbound queue of protocol lines was last empty. A peer that keeps
    /// sending PINGs without reading the PONGs is closed as a slow consumer.
    pub pongs_unread: u32,
    /// The last round trip measured.
    pub rtt: Duration,
    /// The shortest round trip so far. Unlike the last, it includes no time behind a backlog.
    pub rtt_min: Option<Duration>,
    /// Whether the peer has fallen silent.
    pub heartbeat: Heartbeat,
    /// The outbound compression setting.
    pub compression: Compression,
    /// The number of remote subscriptions.
    pub subscriptions: u32,
}

impl Route {
    /// The session of a connection that was just made.
    #[must_use]
    pub fn new(rid: u64, peer: SocketAddr, now: Time, phase: RoutePhase) -> Self {
        Self {
            rid,
            peer,
            start: now,
            publisher: Publisher::new(now),
            phase,
            awaits_info: false,
            undecoded: false,
            registration: None,
            interest: RouteInterest::default(),
            account: None,
            pings: VecDeque::new(),
            pongs: VecDeque::new(),
            pongs_unread: 0,
            rtt: Duration::ZERO,
            rtt_min: None,
            heartbeat: Heartbeat::default(),
            compression: Compression { mode: Mode::Off, thresholds: Vec::new() },
            subscriptions: 0,
        }
    }

    /// Whether parsing is paused.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        self.publisher.is_paused()
    }

    /// Whether buffered input must be handled before more is received.
    #[must_use]
    pub const fn is_behind(&self) -> bool {
        self.is_paused() || self.undecoded
    }

    /// Completes the handshake with the parameters that the control plane has negotiated.
    pub fn register(
        &mut self,
        registration: Registration,
        accounts: &Accounts,
        options: &RouteOptions,
    ) {
        self.phase = RoutePhase::Registered;
        self.account = registration.dedicated_account(accounts);
        let exchange = Exchange {
            has_fences: registration.is_ringmesh,
            // Ringmesh servers need the system account for their own traffic, even with
            // `no_system_account`.
            has_system_account: options.has_system_account || registration.is_ringmesh,
            keeps_origins: registration.keeps_origins,
        };
        self.interest.open(registration.carried(accounts, options.pool_size), exchange);
        self.registration = Some(Box::new(registration));
    }

    /// Recomputes the lane after the accounts or permissions have changed, and passes the resulting
    /// interest changes to `send`. `previous` is the import permission before the change.
    pub fn reassign(
        &mut self,
        accounts: &Accounts,
        pool_size: u16,
        view: &InterestView<'_>,
        previous: &SubjectRule,
        send: impl FnMut(Update<'_>),
    ) {
        let Some(registration) = &self.registration else { return };
        self.account = registration.dedicated_account(accounts);
        self.interest.reassign(registration.carried(accounts, pool_size), view, previous, send);
    }

    /// Adapts the transport's compression level to the latest RTT.
    pub fn choose_level(&self, transport: &mut Transport) {
        transport.choose_level(&self.compression, self.rtt);
    }

    /// The number of outstanding keepalive PINGs.
    #[must_use]
    pub fn pings_outstanding(&self) -> usize {
        self.pings.iter().filter(|ping| ping.round.is_none() && !ping.is_probe).count()
    }

    /// How long a PING has been outstanding without any input from the peer.
    #[must_use]
    pub fn silence(&self, now: Time) -> Duration {
        let since = self.pings.front().map_or(now, |ping| ping.at.max(self.publisher.last_read_at));
        now.since(since)
    }

    /// The variant of the wire protocol that the peer sends.
    #[must_use]
    #[inline]
    pub fn dialect(&self) -> Dialect {
        let keeps_origins = self.registration.as_ref().is_none_or(|peer| peer.keeps_origins);
        Dialect::Route { names_accounts: self.names_accounts(), keeps_origins }
    }

    /// Whether control lines include the account.
    #[must_use]
    pub fn names_accounts(&self) -> bool {
        self.pinned_account().is_none()
    }

    /// The name of a dedicated route's account, which may not have an id yet.
    #[must_use]
    pub fn pinned_account(&self) -> Option<&str> {
        match &self.registration.as_deref()?.lane {
            RouteLane::Account(name) => Some(name),
            RouteLane::Pool(_) | RouteLane::Unpooled => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_subjects_that_are_allowed_and_not_denied() {
        let rule = |allow: Option<&[&str]>, deny: &[&str]| SubjectRule {
            allow: allow.map(|list| list.iter().map(ToString::to_string).collect()),
            deny: deny.iter().map(ToString::to_string).collect(),
        };
        let check = |rule: SubjectRule, subject: &str, expected: bool| {
            assert_eq!(rule.permits(subject.as_bytes()), expected, "{rule:?} {subject}");
        };
        check(SubjectRule::default(), "a", true);
        check(rule(Some(&["a.>"]), &[]), "a.b", true);
        check(rule(Some(&["a.>"]), &[]), "b", false);
        check(rule(Some(&["a.>"]), &["a.b"]), "a.b", false);
        check(rule(Some(&[]), &[]), "a", false);
        check(rule(Some(&["a.b"]), &[]), "a.*", false);
        check(rule(Some(&["$JS.ACK.S.C.>"]), &[]), "$JS.ACK.S.>", true);
        check(rule(Some(&["$JS.ACK.S.C.>"]), &[]), "$JS.ACK.S.D.1", false);
        check(rule(Some(&["$JS.ACK.S.C.>"]), &[]), "$JS.ACK.T.>", false);
        assert!(!rule(Some(&["a.*"]), &[]).permits_subscription(b"a.>"));
        assert!(rule(None, &["a.*"]).permits_subscription(b"a.>"));
    }
}
