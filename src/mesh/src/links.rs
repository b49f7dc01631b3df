//! Cluster topology for monitoring: known servers, their routes, and missing routes.
//!
//! A *link* is the set of routes to one server. Servers without routes are found among the targets.
//!
//! A configured hostname has one target for each of its IP addresses. A target's `endpoint` is the
//! address to dial, and `named()` is the host and port as they were configured or gossiped.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::time::Duration;

use ringmesh_base::ids::ConnId;
use ringmesh_proto::route_info::SubjectRules;
use ringmesh_ring::Time;
use ringmesh_transport::Mode;

use super::conn::{Conn, Remote};
use super::entries::Census;
use super::event::Lane;
use super::state::Mesh;
use super::target::{Endpoint, Target, TargetId};

/// A server of the cluster, connected or expected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerLink {
    /// The server id; empty if it has never responded.
    pub id: String,
    /// The server's name; empty if it has never been connected or gossiped.
    pub name: String,
    /// Whether the server runs Ringmesh.
    pub ringmesh: bool,
    /// The server's route URL.
    pub url: String,
    /// How well the server is connected, and since when.
    pub status: LinkStatus,
    /// Whether the local server dials this server.
    pub solicited: bool,
    /// Whether the server is a configured route.
    pub configured: bool,
    /// Whether the server is in lame duck mode.
    pub lame_duck: bool,
    /// The expected number of pooled routes.
    pub(crate) pool_expected: u16,
    /// The accounts that should have a dedicated route.
    pub(crate) accounts_expected: Vec<String>,
    /// The registered routes.
    pub conns: Vec<LinkConn>,
    /// The lowest RTT among the routes to the server.
    pub rtt: Option<Duration>,
}

/// The state of a [`ServerLink`], and when it began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkStatus {
    /// The state.
    pub state: LinkState,
    /// When the link entered it.
    pub since: Time,
}

/// Which of the routes to a server exist. Only their shards know whether they carry data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// No server has accepted a route at this URL yet.
    Unreached,
    /// Some routes are missing, and with them the messages of their accounts.
    Partial,
    /// All routes are registered.
    Connected,
    /// The last route has closed.
    Disconnected,
}

/// A registered route to a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkConn {
    /// The connection.
    pub conn: ConnId,
    /// The route id shown in logs.
    pub rid: u64,
    /// The accounts that the route carries.
    pub lane: Lane,
    /// Whether this server dialled the route.
    pub dialed: bool,
    /// The last measured RTT.
    pub rtt: Option<Duration>,
    /// The route's compression mode.
    pub compression: Mode,
    /// The peer's import permissions.
    pub import: Option<SubjectRules>,
    /// The peer's export permissions.
    pub export: Option<SubjectRules>,
}

impl ServerLink {
    /// How many connections there should be.
    #[must_use]
    pub fn expected(&self) -> usize {
        usize::from(self.pool_expected) + self.accounts_expected.len()
    }

    /// How many connections are missing.
    #[must_use]
    pub fn missing(&self) -> usize {
        self.expected().saturating_sub(self.conns.len())
    }
}

impl Mesh {
    /// Every server that is connected, or should be.
    #[must_use]
    pub fn links(&self) -> Vec<ServerLink> {
        let connected = self.remotes.keys().map(|id| self.link(id));
        connected.chain(self.absent_links()).collect()
    }

    /// Every server that should be connected, and has no route.
    pub(super) fn absent_links(&self) -> Vec<ServerLink> {
        // The census is built only if some entry has not led to a member.
        let census = LazyCell::new(|| self.census());
        let covers = |entry: &Endpoint, has_failed| Census::covers(&census, entry, has_failed);
        let mut links = self.absent_servers(covers);
        links.extend(self.unresolved_routes(covers));
        links
    }

    /// The servers that have an address but no route. Each is listed once: by its id or, if it has
    /// never responded, by its URL. `covers` is [`Census::covers`].
    fn absent_servers(&self, covers: impl Fn(&Endpoint, bool) -> bool) -> Vec<ServerLink> {
        let mut seen = BTreeSet::new();
        let mut links = Vec::new();
        for (id, target) in self.targets.iter().filter(|(id, target)| self.is_absent(id, target)) {
            // A server that has answered here and is gone is missing, whatever else is known.
            if !self.is_lost(target) && covers(id.named(), target.has_refused) {
                continue;
            }
            if seen.insert(target.remote.as_deref().ok_or_else(|| id.named())) {
                links.push(ServerLink {
                    id: target.remote.clone().unwrap_or_default(),
                    name: target.name.clone(),
                    ringmesh: target.is_ringmesh,
                    configured: id.is_configured(),
                    ..self.link_without_routes(id.named(), target.status)
                });
            }
        }
        links
    }

    /// Whether a target stands for a server that should be connected and is not.
    fn is_absent(&self, id: &TargetId, target: &Target) -> bool {
        if target.is_self || self.remote_at(target).is_some() {
            return false;
        }
        // A server that we know only from gossip is no longer expected once it has announced its
        // shutdown, or is back at another address.
        if !id.is_configured() {
            return !target.has_shut_down && self.is_lost(target);
        }
        // A configured address that we cannot reach may belong to a server that has dialled us
        // instead, for example through a one-way firewall. That server is not absent. But if
        // several hostnames share the address, the address alone does not tell which of them the
        // connected server is.
        let is_shared =
            |other: &TargetId| other.endpoint == id.endpoint && other.named() != id.named();
        let has_dialled_us = self.is_claimed(id.named())
            || (self.is_claimed(&id.endpoint) && !self.targets.keys().any(is_shared));
        // A spare address is presumably a second address of a server that we know already, such as
        // the IPv6 address of a hostname whose IPv4 address works.
        !has_dialled_us && !self.is_spare_address(id, target)
    }

    /// Whether a server is known to have been at a target, and is not connected.
    fn is_lost(&self, target: &Target) -> bool {
        self.server_behind(target).is_some_and(|server| !self.remotes.contains_key(server))
    }

    /// Whether a connected peer's INFO says that it has this name or address.
    fn is_claimed(&self, endpoint: &Endpoint) -> bool {
        self.remotes.values().any(|remote| Endpoint::claimed_by(&remote.info).contains(endpoint))
    }

    /// The configured routes whose hostname has never had an address.
    fn unresolved_routes(&self, covers: impl Fn(&Endpoint, bool) -> bool) -> Vec<ServerLink> {
        let mut seen = BTreeSet::new();
        let mut links = Vec::new();
        for (seed, name) in self.names.iter().filter(|(_, name)| name.addresses.is_empty()) {
            if !self.is_claimed(&seed.endpoint)
                && !covers(&seed.endpoint, name.failures > 0)
                && seen.insert(&seed.endpoint)
            {
                let status = LinkStatus { state: LinkState::Unreached, since: name.since };
                links.push(self.link_without_routes(&seed.endpoint, status));
            }
        }
        links
    }

    /// The link of a configured route about whose server nothing is known.
    fn link_without_routes(&self, endpoint: &Endpoint, status: LinkStatus) -> ServerLink {
        ServerLink {
            id: String::new(),
            name: String::new(),
            ringmesh: false,
            url: endpoint.url(),
            status,
            solicited: true,
            configured: true,
            lame_duck: false,
            pool_expected: self.options.pool_size.unwrap_or(1),
            accounts_expected: match self.options.pool_size {
                Some(_) => self.options.accounts.iter().cloned().collect(),
                None => Vec::new(),
            },
            conns: Vec::new(),
            rtt: None,
        }
    }

    /// Records the time at which the state of a peer's link has changed.
    pub(super) fn update_link_states(&mut self, now: Time) {
        let states: Vec<_> = self.remotes.values().map(|remote| self.state_of(remote)).collect();
        for (remote, state) in self.remotes.values_mut().zip(states) {
            if let Some(state) = state
                && remote.status.is_none_or(|status| status.state != state)
            {
                remote.status = Some(LinkStatus { state, since: now });
            }
        }
    }

    /// How well a peer is connected; `None` until it has accepted one of our routes.
    ///
    /// We register a route that we have dialled before the peer checks our credentials. If such a
    /// route counted, a wrong password would look like a peer that comes and goes every second.
    fn state_of(&self, remote: &Remote) -> Option<LinkState> {
        let mut conns = remote.conns().filter_map(|id| self.conns.get(&id));
        if remote.status.is_none() && !conns.any(Conn::is_confirmed) {
            None
        } else if self.is_fully_connected(remote) {
            Some(LinkState::Connected)
        } else {
            Some(LinkState::Partial)
        }
    }

    /// How many connections are missing between this server and all others.
    #[must_use]
    pub fn missing_links(&self) -> usize {
        self.links().iter().map(ServerLink::missing).sum()
    }

    fn link(&self, id: &str) -> ServerLink {
        let remote = &self.remotes[id];
        let conns: Vec<_> = remote
            .conns()
            .filter_map(|id| {
                let conn = self.conns.get(&id)?;
                Some(LinkConn {
                    conn: id,
                    rid: conn.rid,
                    lane: conn.lane.clone()?,
                    dialed: !conn.is_acceptor(),
                    rtt: conn.rtt,
                    compression: conn.compression.unwrap_or(Mode::Off),
                    import: conn.import.clone(),
                    export: conn.export.clone(),
                })
            })
            .collect();
        let any =
            |pick: fn(&Conn) -> bool| remote.conns().filter_map(|id| self.conns.get(&id)).any(pick);
        // Until the peer has accepted a route, keep showing the status of its address.
        let before = || Some(self.targets.get(&self.target_of(id)?)?.status);
        let unreached = LinkStatus { state: LinkState::Unreached, since: remote.joined };
        ServerLink {
            id: id.to_owned(),
            name: remote.name.clone(),
            ringmesh: remote.is_ringmesh,
            url: remote.endpoint.url(),
            status: remote.status.or_else(before).unwrap_or(unreached),
            solicited: any(Conn::is_solicited),
            configured: any(Conn::is_configured),
            lame_duck: remote.is_lame_duck,
            pool_expected: remote.pool_size.unwrap_or(1),
            accounts_expected: self.expected_accounts(remote).into_iter().collect(),
            rtt: conns.iter().filter_map(|conn| conn.rtt).min(),
            conns,
        }
    }
}
