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
//! A loopback entry means something else on each host, so only the server that lists it can account
//! for it.
//!
//! Nobody reaches a member that can only dial out, so its entry remains. We then count: if as many
//! entries remain as there are *unlisted* members, to which no entry has led, those members may
//! *stand in* for the entries. The count covers the entries of all members. If A lists B and C, and
//! C is down, A must not stand in for C, and B's entry for A rules that out.
//!
//! The count alone proves nothing. If five servers list the seeds A, B and C, and only B, C and D
//! have started, then one entry remains and one member is unlisted, but D is not A. So each member
//! *probes* an unlisted member: it dials the address that it would gossip for that member. A member
//! stands in only while all others report that they cannot reach it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_proto::route_info::{RouteEntries, RouteInfo};
use ringmesh_ring::Time;

use super::conn::Remote;
use super::event::Action;
use super::gossip::GOSSIP_BYTES_MAX;
use super::state::{Mesh, Step};
use super::target::{Answer, DialKey, Endpoint, Target, TargetId};

/// This server's entries, and when its peers learn of them.
#[derive(Debug, Default)]
pub(super) struct OwnEntries {
    current: RouteEntries,
    /// When the entries are sent to the peers that lack them; `None` if all peers have them.
    pub(super) announce_at: Option<Time>,
    /// The addresses that are dialled only to learn whether an unlisted peer can be reached.
    pub(super) probes: BTreeSet<TargetId>,
}

/// What the entries of all members show together.
pub(super) struct Census<'a> {
    accounted: BTreeSet<&'a str>,
    /// The unlisted members, if their number equals the number of remaining entries.
    candidates: Vec<&'a String>,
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
        let own_id = &self.options.server_id;
        let is_member = |id: &str| id == own_id || self.remotes.contains_key(id);
        let entries = || self.reports().flat_map(|(_, entries)| &entries.servers);
        let mut accounted = BTreeSet::new();
        let mut listed = BTreeSet::new();
        for (entry, ids) in entries() {
            for id in ids.iter().filter(|id| is_member(id)) {
                // A member that can only dial out may list itself by its private address, while the
                // others list its public address. Its own entry then explains none of theirs.
                let is_listed = |(reporter, entries): (&String, &RouteEntries)| {
                    reporter != id && entries.servers.contains_key(entry)
                };
                if !listed.contains(id) && self.reports().any(is_listed) {
                    listed.insert(id);
                }
                if !is_loopback(entry) {
                    accounted.insert(entry.as_str());
                }
            }
        }
        let remaining = || {
            entries().filter(|(entry, ids)| {
                !accounted.contains(entry.as_str()) && !ids.iter().any(|id| is_member(id))
            })
        };
        let count = remaining().map(|(entry, _)| entry).collect::<BTreeSet<_>>().len();
        let members = self.remotes.keys().chain([own_id]);
        let unlisted: Vec<_> = members.filter(|id| !listed.contains(id)).collect();
        let is_match = count == unlisted.len()
            // An entry at which a server has answered can be dialled, so that server is missing.
            && remaining().all(|(_, ids)| ids.is_empty())
            // A server without peers has no witness.
            && !self.remotes.is_empty()
            // A nats-server does not say whom it lists.
            && self.remotes.values().all(|remote| remote.entries.is_some());
        let is_unreachable = |id: &&String| {
            let mut others = self.reports().filter(|(reporter, _)| reporter != id);
            others.all(|(_, entries)| entries.unreachable.contains(*id))
        };
        let has_stand_ins = is_match && unlisted.iter().all(is_unreachable);
        let own = self
            .entries
            .current
            .servers
            .iter()
            .filter(|(_, ids)| ids.iter().any(|id| is_member(id)));
        accounted.extend(own.map(|(entry, _)| entry.as_str()));
        Census {
            accounted,
            candidates: if is_match { unlisted } else { Vec::new() },
            has_stand_ins,
        }
    }

    /// The id and the entries of this server, and of each peer that has sent its entries.
    fn reports(&self) -> impl Iterator<Item = (&String, &RouteEntries)> {
        let of_peers =
            self.remotes.iter().filter_map(|(id, remote)| Some((id, remote.entries.as_ref()?)));
        of_peers.chain([(&self.options.server_id, &self.entries.current)])
    }

    /// Probes the peers that could stand in for an entry, and returns the ids of those that we
    /// cannot reach. Failed probes are repeated, because the cause may be a short partition.
    fn probe(&mut self, now: Time) -> BTreeSet<String> {
        let mut probes = BTreeSet::new();
        let mut unreachable = BTreeSet::new();
        // Usually every entry has led to a server, and the census is not worth building.
        let is_open =
            self.reports().any(|(_, entries)| entries.servers.values().any(BTreeSet::is_empty));
        let candidates = if is_open { self.census().candidates } else { Vec::new() };
        for (id, remote) in candidates.into_iter().filter_map(|id| self.remotes.get_key_value(id)) {
            // The state of the link is known once the peer has accepted our credentials.
            let Some(status) = remote.status else { continue };
            let addresses = self.addresses_of(id, remote);
            let misses = |(_, target): &(&TargetId, &Target)| match &target.answer {
                Answer::Unknown => target.is_self,
                // A dial that has failed before the peer connected says nothing about the present.
                Answer::Nobody { at } => *at > status.since,
                Answer::Server(other) => other != id,
            };
            if !addresses.is_empty() && addresses.iter().all(misses) {
                unreachable.insert(id.clone());
            }
            let open = addresses.iter().filter(|(_, at)| !matches!(at.answer, Answer::Server(_)));
            probes.extend(open.map(|(address, _)| (*address).clone()));
        }
        let keys: Vec<_> = probes.iter().map(DialKey::pooled).collect();
        self.entries.probes = probes;
        for key in keys {
            if self.is_needed(&key) {
                self.schedule(key, now);
            }
        }
        unreachable
    }

    /// The targets at which peer `id` should answer.
    ///
    /// Servers on one host are told apart by their ports. So if the peer is on this host, and a
    /// loopback entry has the peer's port, that entry is the peer's address. For example, its name
    /// resolves to 127.0.1.1, but it listens on 127.0.0.1.
    fn addresses_of(&self, id: &String, remote: &Remote) -> Vec<(&TargetId, &Target)> {
        let is_local = |at: &Endpoint| at.is_loopback() && at.port == remote.endpoint.port;
        let local = self.targets.iter().filter(|(at, _)| {
            is_local(&remote.endpoint) && at.is_configured() && is_local(&at.endpoint)
        });
        let local: Vec<_> = local.collect();
        if !local.is_empty() {
            return local;
        }
        let claimed = Endpoint::claimed_by(&remote.info);
        let leads_to_peer = |(at, target): &(&TargetId, &Target)| {
            target.remote.as_ref() == Some(id)
                || at.endpoint == remote.endpoint
                || at.is_configured_at(&claimed)
        };
        self.targets.iter().filter(leads_to_peer).collect()
    }

    /// Brings this server's entries up to date, and sends them to the peers that lack them.
    pub(super) fn update_entries(&mut self, step: &mut Step<'_>) {
        let current = RouteEntries { servers: self.own_entries(), unreachable: BTreeSet::new() };
        let before = std::mem::replace(&mut self.entries.current, current);
        self.entries.current.unreachable = self.probe(step.now);
        if self.entries.current != before {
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

    fn own_entries(&self) -> BTreeMap<String, BTreeSet<String>> {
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
            && self.is_ringmesh
    }
}

fn is_loopback(entry: &str) -> bool {
    Endpoint::parse(entry).is_some_and(|entry| entry.is_loopback())
}

/// How long changes are collected. When 40 servers start together, each reaches 39 entries within a
/// moment, and would otherwise send 39 lists to every peer.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(200);
