//! State of a route connection and of the peer at its other end.
//!
//! A `Conn` is one connection. A `Remote` is a peer server with all its routes, each of which has a
//! `Lane` once it is registered.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_base::ids::ConnId;
use ringmesh_proto::route_info::{RouteConnect, RouteEntries, RouteInfo, SubjectRules};
use ringmesh_ring::Time;
use ringmesh_transport::Mode;

use super::event::Lane;
use super::links::LinkStatus;
use super::target::{DialKey, Endpoint};
use super::urls::ClientUrls;

/// A route connection, from accept or dial until close.
#[derive(Debug)]
pub(super) struct Conn {
    /// The route id shown in logs.
    pub(super) rid: u64,
    pub(super) peer: SocketAddr,
    pub(super) role: Role,
    pub(super) stage: Stage,
    /// The CONNECT that this server has sent, if it has dialled. At a remembered address it is
    /// `None` until the peer has shown its id.
    pub(super) connect: Option<Box<RouteConnect>>,
    /// The compression mode; `None` until it is negotiated.
    pub(super) compression: Option<Mode>,
    /// The peer's server id; empty until the peer identifies itself.
    pub(super) remote_id: String,
    /// The accounts that the route carries; `None` until it is registered.
    pub(super) lane: Option<Lane>,
    /// Whether this retries a refused dedicated route, or an address that another server has taken.
    /// Retries are logged at debug level.
    pub(super) is_retry: bool,
    /// Whether the peer's CONNECT says that it keeps the interest of each leaf node cluster
    /// separate (`lnocu` or `ln`). This applies only if the peer sends no INFO.
    pub(super) connect_keeps_origins: bool,
    /// Whether the next PONG triggers the dial of the next pooled route.
    pub(super) is_probing: bool,
    /// Whether this server redials on loss, because it dialled this route or a duplicate of it.
    pub(super) solicited: bool,
    /// Whether this server dialled this route, or its duplicate, at a URL from `routes`.
    pub(super) configured: bool,
    /// Whether the peer is listed in `routes`, regardless of which side dialled.
    pub(super) listed: bool,
    pub(super) rtt: Option<Duration>,
    /// When the peer last proved that it receives our data.
    pub(super) last_seen: Time,
    /// The route permissions, `import` and `export`, from the peer's INFO.
    pub(super) import: Option<SubjectRules>,
    pub(super) export: Option<SubjectRules>,
}

/// Whether this server accepted or solicited (dialled) the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Acceptor,
    Solicitor { key: DialKey, gossip_mode: i64 },
}

/// The handshake state.
#[derive(Debug)]
pub(super) enum Stage {
    AwaitConnect,
    AwaitPasswordCheck(Box<RouteConnect>),
    AwaitInfo,
    Registered { since: Time },
}

impl Conn {
    pub(super) fn new(rid: u64, peer: SocketAddr, role: Role) -> Self {
        let stage = match role {
            Role::Acceptor => Stage::AwaitConnect,
            Role::Solicitor { .. } => Stage::AwaitInfo,
        };
        Self {
            rid,
            peer,
            role,
            stage,
            connect: None,
            compression: None,
            remote_id: String::new(),
            lane: None,
            is_retry: false,
            connect_keeps_origins: false,
            is_probing: false,
            solicited: false,
            configured: false,
            listed: false,
            rtt: None,
            last_seen: Time::ZERO,
            import: None,
            export: None,
        }
    }

    pub(super) fn is_registered(&self) -> bool {
        matches!(self.stage, Stage::Registered { .. })
    }

    /// Whether both servers have accepted this registered route. We register a route that we
    /// dialled when the peer's INFO arrives, but the peer sends that INFO before it checks our
    /// credentials. Only its first PONG confirms the route.
    pub(super) fn is_confirmed(&self) -> bool {
        self.is_acceptor() || self.rtt.is_some()
    }

    /// The dial that created this connection, or `None` if it was accepted.
    pub(super) fn key(&self) -> Option<&DialKey> {
        match &self.role {
            Role::Acceptor => None,
            Role::Solicitor { key, .. } => Some(key),
        }
    }

    /// `did_solicit` in `/routez`.
    pub(super) fn is_solicited(&self) -> bool {
        self.solicited || self.listed
    }

    /// `is_configured` in `/routez`.
    pub(super) fn is_configured(&self) -> bool {
        self.configured || self.listed
    }

    pub(super) fn is_acceptor(&self) -> bool {
        matches!(self.role, Role::Acceptor)
    }

    /// The gossip mode to send in this connection's INFO, which tells the peer whether to announce
    /// this server to its other peers. 0 is the default behaviour.
    pub(super) fn gossip_mode(&self) -> i64 {
        match self.role {
            Role::Acceptor => 0,
            Role::Solicitor { gossip_mode, .. } => gossip_mode,
        }
    }
}

/// A server with at least one registered connection.
#[derive(Debug)]
pub(super) struct Remote {
    pub(super) name: String,
    /// The INFO with which the peer was registered, with the address to dial filled in.
    pub(super) info: RouteInfo,
    pub(super) is_ringmesh: bool,
    /// The negotiated pool size. `None` means that a single route carries all accounts.
    pub(super) pool_size: Option<u16>,
    /// Routes by pool index. Has one slot without pooling.
    pub(super) slots: Vec<Option<ConnId>>,
    /// The dedicated routes, by account.
    pub(super) accounts: BTreeMap<String, ConnId>,
    /// Pinned accounts that currently fall back to the pool.
    pub(super) pooled: BTreeMap<String, PoolFallback>,
    /// The peer's route listener.
    pub(super) endpoint: Endpoint,
    /// The peer's URLs that are advertised to clients.
    pub(super) client_urls: ClientUrls,
    /// `None` until one of the routes is [confirmed](Conn::is_confirmed).
    pub(super) status: Option<LinkStatus>,
    /// When the peer first joined. Preserved across reconnects.
    pub(super) joined: Time,
    /// Whether a route to the peer, or to an earlier server at its address, has ever been lost.
    /// Until then, the peer's routes are new, and the usual gossip announces them.
    pub(super) has_lost_a_route: bool,
    /// `(since, resent_at)`: the gossip (announcements of other servers) that we sent after `since`
    /// may have been lost with a route, and was resent at `resent_at`. Cleared once a PONG confirms
    /// delivery.
    pub(super) unconfirmed_gossip: Option<(Time, Time)>,
    /// The peer's `routes`; `None` until it has sent them, which a nats-server never does.
    pub(super) entries: Option<RouteEntries>,
    /// Whether the peer has been sent the current state of our `routes`.
    pub(super) has_our_entries: bool,
    /// Whether the peer is in lame duck mode.
    pub(super) is_lame_duck: bool,
    /// When the peer announced its shutdown.
    pub(super) shutdown_at: Option<Time>,
    /// When this server dials the missing routes, even if the peer is responsible for them.
    pub(super) repair_at: Option<Time>,
    /// How often `repair_at` has passed without success, which sets the backoff of the next
    /// attempt.
    pub(super) repairs: u32,
}

impl Remote {
    /// The pool index for the next connection.
    pub(super) fn free_slot(&self) -> Option<usize> {
        self.slots.iter().position(Option::is_none)
    }

    /// The lowest pooled route, which carries gossip.
    pub(super) fn first_pooled(&self) -> Option<ConnId> {
        self.slots.iter().flatten().next().copied()
    }

    pub(super) fn conns(&self) -> impl Iterator<Item = ConnId> + '_ {
        self.slots.iter().flatten().chain(self.accounts.values()).copied()
    }

    pub(super) fn at(&self, lane: &Lane) -> Option<ConnId> {
        match lane {
            Lane::Pool(index) => self.slots.get(usize::from(*index)).copied().flatten(),
            Lane::Unpooled => self.slots.first().copied().flatten(),
            Lane::Account(account) => self.accounts.get(account).copied(),
        }
    }

    /// Sets or clears the route for `lane`.
    pub(super) fn set(&mut self, lane: &Lane, conn: Option<ConnId>) {
        let index = match lane {
            Lane::Pool(index) => usize::from(*index),
            Lane::Unpooled => 0,
            Lane::Account(account) => {
                match conn {
                    Some(conn) => self.accounts.insert(account.clone(), conn),
                    None => self.accounts.remove(account),
                };
                return;
            }
        };
        if let Some(slot) = self.slots.get_mut(index) {
            *slot = conn;
        }
    }
}

/// Why a pinned account falls back to the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PoolFallback {
    /// The peer has not yet accepted a dedicated route.
    Unconfirmed,
    /// The peer refused a dedicated route.
    Refused,
}
