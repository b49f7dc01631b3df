//! Cluster topology for monitoring: known servers, their routes, and missing routes.

use std::time::Duration;

use ringmesh_base::ids::ConnId;
use ringmesh_proto::route_info::SubjectRules;
use ringmesh_transport::Mode;

use super::event::Lane;
use super::state::Mesh;

/// A server of the cluster, connected or expected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// The server id; empty if it has never responded.
    pub id: String,
    /// The server's name; empty if it has never been connected.
    pub name: String,
    /// Whether the server runs Ringmesh.
    pub ringmesh: bool,
    /// The server's route URL.
    pub url: String,
    /// Whether the local server dials this one.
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

impl Link {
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
    pub fn links(&self) -> Vec<Link> {
        let mut links: Vec<_> = self.remotes.keys().map(|id| self.link(id)).collect();
        let pool_expected = self.options.pool_size.unwrap_or(1);
        let accounts_expected: Vec<_> = match self.options.pool_size {
            Some(_) => self.options.accounts.iter().cloned().collect(),
            None => Vec::new(),
        };
        let mut absent: Vec<&str> = Vec::new();
        for (endpoint, target) in &self.targets {
            let remote = target.remote.as_deref();
            let is_counted = target.is_self
                || (target.has_shut_down && !target.is_configured())
                || remote.is_some_and(|id| self.remotes.contains_key(id) || absent.contains(&id))
                || self.has_connected_sibling(endpoint);
            if is_counted {
                continue;
            }
            absent.extend(remote);
            links.push(Link {
                id: remote.unwrap_or_default().to_owned(),
                name: target.name.clone(),
                ringmesh: target.is_ringmesh,
                url: endpoint.url(),
                solicited: true,
                configured: target.is_configured(),
                lame_duck: false,
                pool_expected,
                accounts_expected: accounts_expected.clone(),
                conns: Vec::new(),
                rtt: None,
            });
        }
        links
    }

    /// How many connections are missing between this server and all others.
    #[must_use]
    pub fn missing_links(&self) -> usize {
        self.links().iter().map(Link::missing).sum()
    }

    fn link(&self, id: &str) -> Link {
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
        let any = |pick: fn(&super::conn::Conn) -> bool| {
            remote.conns().filter_map(|id| self.conns.get(&id)).any(pick)
        };
        Link {
            id: id.to_owned(),
            name: remote.name.clone(),
            ringmesh: remote.is_ringmesh,
            url: remote.endpoint.url(),
            solicited: any(super::conn::Conn::is_solicited),
            configured: any(super::conn::Conn::is_configured),
            lame_duck: remote.is_lame_duck,
            pool_expected: remote.pool_size.unwrap_or(1),
            accounts_expected: self.expected_accounts(remote).into_iter().collect(),
            rtt: conns.iter().filter_map(|conn| conn.rtt).min(),
            conns,
        }
    }
}
