//! Which entries of `routes` stand for a server that is missing.
//!
//! An *entry* is the host and port of a URL in `routes`. An entry that we cannot dial need not be a
//! missing server. It may be this server's own public address, behind a NAT that does not turn
//! connections back inside, or a member that can only dial out. JetStream does not bootstrap while
//! a server is missing, because that server may have the only data, so neither mistake is harmless.
//!
//! Ringmesh peers therefore tell each other their entries, and the servers to which these have led.
//! An entry is *accounted for* if it has led any member to a member. For example, A cannot dial
//! `a.example`, but B has reached A by that name.
//!
//! Nobody reaches a member that can only dial out, so its entry remains. We then count: if as many
//! entries remain as there are members to which no entry has led, those members *stand in* for the
//! entries. The count covers the entries of all members. If A lists B and C, and C is down, A must
//! not stand in for C, and B's entry for A rules that out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_proto::route_info::{RouteEntries, RouteInfo};
use ringmesh_ring::Time;

use super::conn::Remote;
use super::event::Action;
use super::gossip::GOSSIP_BYTES_MAX;
use super::state::{CAP_ENTRIES, Mesh, Step};
use super::target::{Endpoint, Target};

/// This server's entries, and when its peers learn of them.
#[derive(Debug, Default)]
pub(super) struct OwnEntries {
    current: RouteEntries,
    /// When the entries are sent to the peers that lack them; `None` if all peers have them.
    pub(super) announce_at: Option<Time>,
}

/// What the entries of all members show together.
pub(super) struct Census<'a> {
    accounted: BTreeSet<&'a str>,
    /// Whether members stand in for the entries that are not accounted for.
    has_stand_ins: bool,
}

impl Census<'_> {
    /// Whether `entry`, which has not led this server to a member, stands for a member all the
    /// same. `has_failed` says that a dial or a lookup has failed. Until then the entry may yet
    /// lead to a further server, so nobody stands in for it.
    pub(super) fn covers(&self, entry: &Endpoint, has_failed: bool) -> bool {
        self.accounted.contains(entry.to_string().as_str()) || (self.has_stand_ins && has_failed)
    }
}

impl Mesh {
    pub(super) fn census(&self) -> Census<'_> {
        let is_member = |id: &str| id == self.options.server_id || self.remotes.contains_key(id);
        let of_peers = self.remotes.values().filter_map(|remote| remote.entries.as_ref());
        let entries = || of_peers.clone().chain([&self.entries.current]).flatten();
        let mut accounted = BTreeSet::new();
        let mut listed = BTreeSet::new();
        for (entry, ids) in entries() {
            for id in ids.iter().filter(|id| is_member(id)) {
                accounted.insert(entry.as_str());
                listed.insert(id);
            }
        }
        let remaining = || entries().filter(|(entry, _)| !accounted.contains(entry.as_str()));
        let count = remaining().map(|(entry, _)| entry).collect::<BTreeSet<_>>().len();
        let unlisted = self.remotes.len() + 1 - listed.len();
        let has_stand_ins = count == unlisted
            // A short list names seeds, not all members. If `routes` has two seeds and one is down,
            // the third server of the cluster is not that seed.
            && listed.len() > unlisted
            // An entry at which a server has answered can be dialled, so that server is missing.
            && remaining().all(|(_, ids)| ids.is_empty())
            // A nats-server does not say whom it lists.
            && self.remotes.values().all(|remote| remote.entries.is_some());
        Census { accounted, has_stand_ins }
    }

    /// Brings this server's entries up to date, and sends them to the peers that lack them.
    pub(super) fn update_entries(&mut self, step: &mut Step<'_>) {
        let current = self.own_entries();
        if current != self.entries.current {
            self.entries.current = current;
            self.remotes.values_mut().for_each(|remote| remote.has_our_entries = false);
        }
        if !self.remotes.values().any(Remote::lacks_entries) {
            self.entries.announce_at = None;
        } else if *self.entries.announce_at.get_or_insert(step.now + ANNOUNCE_DELAY) <= step.now {
            self.entries.announce_at = None;
            self.announce_entries(step);
        }
    }

    fn announce_entries(&mut self, step: &mut Step<'_>) {
        let mut bytes = Vec::new();
        RouteInfo { ringmesh_entries: Some(self.entries.current.clone()), ..self.own_info() }
            .encode_info_line(&mut bytes);
        for remote in self.remotes.values_mut().filter(|remote| remote.lacks_entries()) {
            remote.has_our_entries = true;
            // Hundreds of entries do not fit a line. The peer then relies on the entries of others.
            if let Some(conn) = remote.first_pooled().filter(|_| bytes.len() <= GOSSIP_BYTES_MAX) {
                step.out.push(Action::Send { conn, bytes: bytes.clone() });
            }
        }
    }

    fn own_entries(&self) -> RouteEntries {
        let own_id = &self.options.server_id;
        let (host, port) = self.options.advertised();
        let advertised = Endpoint::new(host, port);
        let mut entries: BTreeMap<Endpoint, BTreeSet<String>> = BTreeMap::new();
        for url in &self.options.routes {
            let seed = url.seed();
            let resolved = self.names.get(&seed).into_iter().flat_map(|name| &name.addresses);
            let mut addresses = resolved.copied().chain(seed.endpoint.address());
            let is_own = seed.endpoint == advertised || addresses.any(|at| self.is_own(at));
            entries.entry(seed.endpoint).or_default().extend(is_own.then(|| own_id.clone()));
        }
        for (id, target) in self.targets.iter().filter(|(id, _)| id.is_configured()) {
            let server = if target.is_self { Some(own_id) } else { self.server_behind(target) };
            entries.entry(id.named().clone()).or_default().extend(server.cloned());
        }
        entries.into_iter().map(|(entry, ids)| (entry.to_string(), ids)).collect()
    }

    /// The id of the server that has answered at a target. If that server has restarted and is
    /// connected again, it is the new id.
    pub(super) fn server_behind<'a>(&'a self, target: &'a Target) -> Option<&'a String> {
        let id = target.remote.as_ref()?;
        if self.remotes.contains_key(id) {
            return Some(id);
        }
        let successor = self.remotes.iter().find(|(_, remote)| remote.name == target.name);
        Some(successor.map_or(id, |(successor, _)| successor))
    }
}

impl Remote {
    /// Whether the peer should be sent this server's entries. A route that we have dialled counts
    /// only once the peer has accepted our credentials, which sets `status`.
    fn lacks_entries(&self) -> bool {
        !self.has_our_entries
            && self.status.is_some()
            && self.first_pooled().is_some()
            && self.info.ringmesh.as_ref().is_some_and(|peer| peer.can(CAP_ENTRIES))
    }
}

/// How long changes are collected. When 40 servers start together, each reaches 39 entries within a
/// moment, and would otherwise send 39 lists to every peer.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(200);
