//! The member of the cluster that begins to store streams.
//!
//! All Ringmesh members of a domain replicate its streams (`jetstream::Part`),
//! and one of them must begin. The members agree on it by
//! name, tell each other in INFO, and remember it when they start again. So no other server begins with an empty store
//! while it is away.
//!
//! Where nats-server members store, those do, and no Ringmesh.
//!
//! A new cluster begins when most of the servers are there that its routes name: two parts that each began alone would have
//! streams of their own when they meet.

use std::collections::BTreeSet;
use std::time::Duration;

use ring::Time;

use super::conn::Remote;
use super::event::Action;
use super::mesh::{Mesh, Turn};

/// How long a new cluster waits for all its members before it chooses one.
const PATIENCE: Duration = Duration::from_secs(3);

/// The servers that store the streams of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StreamsAt {
    /// Not known yet: members may be on their way.
    #[default]
    Unknown,
    /// This server began, or is to.
    Here,
    /// The member of this name did, which may be away.
    Member(String),
    /// Members that are no Ringmesh, among them this one.
    Foreign(String),
}

impl Mesh {
    /// Looks where the streams are now, and tells the server and its peers if that is news.
    pub(super) fn find_streams(&mut self, turn: &mut Turn<'_>) {
        let found = match &self.options.streams {
            Some(_) => self.place_of_streams(turn.now),
            None => return,
        };
        let is_other = |remote: &Remote| {
            (remote.info.jetstream || remote.streams().is_some()) && !self.shares_domain(remote)
        };
        let has_others = !self.options.domain.is_empty() && self.remotes.values().any(is_other);
        if std::mem::replace(&mut self.has_other_domains, has_others) != has_others {
            turn.out.push(Action::OtherDomains(has_others));
        }
        if found == self.streams {
            return;
        }
        self.streams = found;
        turn.out.push(Action::Streams(self.streams.clone()));
        let info = self.own_info();
        let peers = self.remotes.values().filter(|remote| remote.is_ringmesh);
        for conn in peers.filter_map(|remote| remote.first_pooled()) {
            turn.send_info(conn, &info);
        }
    }

    fn place_of_streams(&self, now: Time) -> StreamsAt {
        match self.choose_member(now) {
            None => StreamsAt::Unknown,
            Some(name) if name == self.options.server_name => StreamsAt::Here,
            Some(name) if self.foreign_members().any(|it| it == name) => {
                StreamsAt::Foreign(name.to_owned())
            }
            Some(name) => StreamsAt::Member(name.to_owned()),
        }
    }

    /// The name of the member that stores the streams from now on.
    fn choose_member(&self, now: Time) -> Option<&str> {
        let known = self.member_with_streams();
        let foreign: BTreeSet<&str> = self.foreign_members().collect();
        if let Some(first) = foreign.first() {
            return known.filter(|name| foreign.contains(name)).or(Some(first));
        }
        // Two parts of a cluster may have chosen for themselves. All keep to the first name then.
        let told = self.domain_members().filter_map(|remote| remote.streams());
        let chosen = told.filter(|name| !name.is_empty()).chain(known).min();
        if chosen.is_some() || (self.missing_links() > 0 && now < self.began + PATIENCE) {
            return chosen;
        }
        if !self.has_most_members() {
            return None;
        }
        let able = self.domain_members().filter(|remote| remote.streams().is_some());
        able.map(|remote| remote.name.as_str()).chain([self.options.server_name.as_str()]).min()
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

    /// Whether most of the servers are connected that this one knows of.
    fn has_most_members(&self) -> bool {
        let absent = self.links().iter().filter(|link| link.conns.is_empty()).count();
        self.remotes.len() + 1 > absent
    }

    /// The names of members that store streams and are no Ringmesh.
    fn foreign_members(&self) -> impl Iterator<Item = &str> {
        let is_foreign = |remote: &&Remote| !remote.is_ringmesh && remote.info.jetstream;
        self.domain_members().filter(is_foreign).map(|remote| remote.name.as_str())
    }

    /// The name of the member that stores the streams, as far as this server knows.
    pub(super) fn member_with_streams(&self) -> Option<&str> {
        match &self.streams {
            StreamsAt::Unknown => self.options.streams.as_deref().filter(|name| !name.is_empty()),
            StreamsAt::Here => Some(&self.options.server_name),
            StreamsAt::Member(name) | StreamsAt::Foreign(name) => Some(name),
        }
    }

    /// When a member is chosen though others are missing.
    pub(super) fn streams_due(&self) -> Option<Time> {
        let is_open = self.options.streams.is_some() && self.streams == StreamsAt::Unknown;
        (is_open && self.has_most_members()).then(|| self.began + PATIENCE)
    }
}

impl Remote {
    /// The name of the member that stores the streams as this one knows it, perhaps none yet; `None` where it could not
    /// store them itself.
    fn streams(&self) -> Option<&str> {
        self.info.ringmesh.as_ref()?.streams.as_deref()
    }
}
