//! Per-connection state of a route.
//!
//! ```text
//!  inbound ─▶ Greeted ── CONNECT ──▶ Introduced ── INFO, accepted ──▶ Registered
//!                        outbound ───────▲
//! ```
//!
//! Parsing is paused while the control plane checks a CONNECT or INFO.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use auth::account::Accounts;
use base::ids::{AccountId, ShardSet};
use base::subject;
use proto::route::pool_index;
use ring::{Time, Token};
use routing::router::RouteLane;
use transport::{Compression, Mode, Transport};

use crate::Publisher;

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
    /// Whether a subject, which may have wildcards, is permitted.
    #[must_use]
    pub fn permits(&self, filter: &[u8]) -> bool {
        let matches = |rule: &String| subject::matches(rule.as_bytes(), filter);
        self.allow.as_ref().is_none_or(|allow| allow.iter().any(matches))
            && !self.deny.iter().any(matches)
    }
}

/// The parameters that the control plane negotiated for a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The other server's id.
    pub remote_id: Box<str>,
    /// The remote name.
    pub remote_name: Box<str>,
    /// The accounts that the route carries.
    pub lane: RouteLane,
    /// Pinned accounts, which have dedicated routes.
    pub pinned_accounts: Vec<String>,
    /// The other server understands message headers.
    pub headers: bool,
    /// The peer is a Ringmesh server.
    pub is_ringmesh: bool,
    /// The peer supports messages that are marked for queue groups only.
    pub supports_queues_only: bool,
    /// The peer supports the fence groups of streams.
    pub supports_fences: bool,
    /// The peer supports trace-only messages.
    pub supports_trace_only: bool,
    /// Both sides retain each other's interest briefly after a disconnect.
    pub retains_interest: bool,
    /// This server is responsible for reconnecting.
    pub solicited: bool,
    /// The route is configured, not discovered.
    pub configured: bool,
    /// How the connection is compressed.
    pub compression: Mode,
}

/// An outstanding PING.
#[derive(Clone, Copy, Debug)]
pub struct PingSent {
    /// When it was sent.
    pub at: Time,
    /// The barrier round that waits for the PONG; `None` for a keepalive.
    pub round: Option<Token>,
    /// A resync has superseded this PING, and the round waits for a later one.
    pub is_superseded: bool,
    /// Monitoring has requested it, so it does not count towards `ping_max`.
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
    /// Some input remains to be decoded in a later turn.
    pub undecoded: bool,
    /// The negotiated parameters, once registered.
    pub registration: Option<Box<Registration>>,
    /// By account, whether the connection carries its interest.
    pub carried: Arc<[bool]>,
    /// The pinned account of a dedicated route.
    pub account: Option<AccountId>,
    /// Outstanding PINGs, oldest first.
    pub pings: VecDeque<PingSent>,
    /// Deferred PONGs, oldest first, each with the shards whose barrier is pending.
    pub pongs: VecDeque<ShardSet>,
    /// PONGs queued since the control queue was last empty.
    pub pongs_unread: u32,
    /// The last round trip measured.
    pub rtt: Duration,
    /// The outbound compression setting.
    pub compression: Compression,
    /// The number of remote subscriptions.
    pub subscriptions: u32,
    /// Accounts for which a digest was sent. The peer may request one full sync of each.
    pub digests_sent: BTreeSet<AccountId>,
    /// Accounts for which the peer requested a full sync in this turn.
    pub resync_accounts: BTreeSet<AccountId>,
    /// Barrier rounds whose PING is deferred until the sync is complete.
    pub deferred_rounds: Vec<Token>,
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
            carried: Arc::from([]),
            account: None,
            pings: VecDeque::new(),
            pongs: VecDeque::new(),
            pongs_unread: 0,
            rtt: Duration::ZERO,
            compression: Compression { mode: Mode::Off, thresholds: Vec::new() },
            subscriptions: 0,
            digests_sent: BTreeSet::new(),
            resync_accounts: BTreeSet::new(),
            deferred_rounds: Vec::new(),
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

    /// Whether this server's interest of an account goes over this connection.
    #[must_use]
    pub(crate) fn carries(&self, account: AccountId) -> bool {
        self.carried.get(account.index()).copied().unwrap_or(false)
    }

    /// Computes the accounts that the route carries. Call it again when accounts are added.
    ///
    /// Accounts that are not pinned are hashed over `pool_size` routes.
    pub(crate) fn assign_accounts(&mut self, accounts: &Accounts, pool_size: u16) {
        let Some(registration) = &self.registration else { return };
        self.carried = accounts
            .iter()
            .map(|(_, account)| match &registration.lane {
                RouteLane::Unpooled => true,
                RouteLane::Account(name) => **name == *account.name,
                RouteLane::Pool(index) => {
                    !registration.pinned_accounts.iter().any(|name| **name == *account.name)
                        && pool_index(account.name.as_bytes(), pool_size) == *index
                }
            })
            .collect();
        self.account = match &registration.lane {
            RouteLane::Account(name) => accounts.find(name.as_bytes()),
            RouteLane::Unpooled | RouteLane::Pool(_) => None,
        };
    }

    /// Adapts the transport's compression level to the latest RTT.
    pub(crate) fn choose_level(&self, transport: &mut Transport) {
        transport.choose_level(&self.compression, self.rtt);
    }

    /// The number of outstanding keepalive PINGs.
    #[must_use]
    pub(crate) fn pings_outstanding(&self) -> usize {
        self.pings.iter().filter(|ping| ping.round.is_none() && !ping.is_probe).count()
    }

    /// How long a PING has been outstanding without any input from the peer.
    #[must_use]
    pub fn silence(&self, now: Time) -> Duration {
        let since = self.pings.front().map_or(now, |ping| ping.at.max(self.publisher.last_read_at));
        now.since(since)
    }

    /// Whether control lines include the account.
    #[must_use]
    pub fn names_accounts(&self) -> bool {
        !matches!(
            self.registration.as_deref(),
            Some(Registration { lane: RouteLane::Account(_), .. })
        )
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
    }
}
