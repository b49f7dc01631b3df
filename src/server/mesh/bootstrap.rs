//! Selection of the server that bootstraps JetStream.
//!
//! Every Ringmesh server of a domain replicates its streams, and exactly one must bootstrap the
//! group. The servers agree on its name, exchange it in INFO and persist it, so that no other
//! server bootstraps with an empty store while it is down.
//!
//! If the cluster has nats-server members with JetStream, they store the streams and Ringmesh does
//! not.
//!
//! A new cluster bootstraps only once a majority of the known servers is connected. Otherwise both
//! sides of a partition could bootstrap and diverge.

use std::collections::BTreeSet;
use std::time::Duration;

use ring::Time;

use super::conn::Remote;
use super::event::Action;
use super::state::{Mesh, Step};

/// How long a new cluster waits for all members before it settles for a majority.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(3);

/// The server that bootstraps JetStream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum BootstrapServer {
    /// Not chosen yet.
    #[default]
    Unknown,
    /// This server.
    Here,
    /// The named Ringmesh server, which may be offline.
    Member(String),
    /// JetStream runs on nats-server members, including the named one.
    NatsServer(String),
}

impl Mesh {
    /// Re-evaluates the choice, and notifies the control plane and peers if it changed.
    pub(super) fn update_bootstrap(&mut self, step: &mut Step<'_>) {
        let found = match &self.options.streams {
            Some(_) => self.select_bootstrap(step.now),
            None => return,
        };
        let is_other = |remote: &Remote| {
            (remote.info.jetstream || remote.streams().is_some()) && !self.shares_domain(remote)
        };
        let has_others = !self.options.domain.is_empty() && self.remotes.values().any(is_other);
        if std::mem::replace(&mut self.has_other_domains, has_others) != has_others {
            step.out.push(Action::OtherDomains(has_others));
        }
        if found == self.streams {
            return;
        }
        self.streams = found;
        step.out.push(Action::Streams(self.streams.clone()));
        let info = self.own_info();
        let peers = self.remotes.values().filter(|remote| remote.is_ringmesh);
        for conn in peers.filter_map(|remote| remote.first_pooled()) {
            step.send_info(conn, &info);
        }
    }

    fn select_bootstrap(&self, now: Time) -> BootstrapServer {
        match self.choose_member(now) {
            None => BootstrapServer::Unknown,
            Some(name) if name == self.options.server_name => BootstrapServer::Here,
            Some(name) if self.nats_server_members().any(|it| it == name) => {
                BootstrapServer::NatsServer(name.to_owned())
            }
            Some(name) => BootstrapServer::Member(name.to_owned()),
        }
    }

    /// The name of the bootstrap server, or `None` if it is too early to choose.
    fn choose_member(&self, now: Time) -> Option<&str> {
        let known = self.bootstrap_server();
        let nats_servers: BTreeSet<&str> = self.nats_server_members().collect();
        if let Some(first) = nats_servers.first() {
            return known.filter(|name| nats_servers.contains(name)).or(Some(first));
        }
        // Partitions may have chosen independently. All converge on the smallest name.
        let advertised = self.domain_members().filter_map(|remote| remote.streams());
        let chosen = advertised.filter(|name| !name.is_empty()).chain(known).min();
        if chosen.is_some()
            || (self.missing_links() > 0 && now < self.started_at + BOOTSTRAP_TIMEOUT)
        {
            return chosen;
        }
        if !self.has_quorum() {
            return None;
        }
        let eligible = self.domain_members().filter(|remote| remote.streams().is_some());
        eligible.map(|remote| remote.name.as_str()).chain([self.options.server_name.as_str()]).min()
    }

    /// nats-server serves the unprefixed API in any domain, so it competes with a server that has
    /// no domain.
    fn shares_domain(&self, remote: &Remote) -> bool {
        let domain = &self.options.domain;
        remote.info.domain == *domain || (domain.is_empty() && !remote.is_ringmesh)
    }

    fn domain_members(&self) -> impl Iterator<Item = &Remote> {
        self.remotes.values().filter(|remote| self.shares_domain(remote))
    }

    /// Whether a majority of the known servers is connected.
    fn has_quorum(&self) -> bool {
        let absent = self.links().iter().filter(|link| link.conns.is_empty()).count();
        self.remotes.len() + 1 > absent
    }

    /// The names of the nats-server members with JetStream enabled.
    fn nats_server_members(&self) -> impl Iterator<Item = &str> {
        let is_nats_server = |remote: &&Remote| !remote.is_ringmesh && remote.info.jetstream;
        self.domain_members().filter(is_nats_server).map(|remote| remote.name.as_str())
    }

    /// The name of the current or persisted bootstrap server.
    pub(super) fn bootstrap_server(&self) -> Option<&str> {
        match &self.streams {
            BootstrapServer::Unknown => {
                self.options.streams.as_deref().filter(|name| !name.is_empty())
            }
            BootstrapServer::Here => Some(&self.options.server_name),
            BootstrapServer::Member(name) | BootstrapServer::NatsServer(name) => Some(name),
        }
    }

    /// When to stop waiting for missing members.
    pub(super) fn bootstrap_deadline(&self) -> Option<Time> {
        let is_undecided =
            self.options.streams.is_some() && self.streams == BootstrapServer::Unknown;
        (is_undecided && self.has_quorum()).then(|| self.started_at + BOOTSTRAP_TIMEOUT)
    }
}

impl Remote {
    /// The bootstrap server that this peer advertises; empty if it has not chosen one. `None` if
    /// the peer is not eligible itself.
    fn streams(&self) -> Option<&str> {
        self.info.ringmesh.as_ref()?.streams.as_deref()
    }
}
