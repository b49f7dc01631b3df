//! Cluster topology for `/routez`, `/metrics` and `/healthz`.
//!
//! This server keeps several routes to each *member*, that is, to each other server of its cluster.
//! This module sums up their health in one state per member.

use std::collections::BTreeMap;

use ringmesh_base::report::RouteReport;
use ringmesh_proto::route_info::SubjectRules;
use ringmesh_ring::Time;
use serde::Serialize;

/// The cluster as one of its servers sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshView {
    /// All other servers that are known, connected or not.
    pub members: Vec<Member>,
    /// This server's route permissions.
    pub own_rules: RouteRules,
    /// The peers' route permissions, by route id.
    pub remote_rules: BTreeMap<u64, RouteRules>,
}

/// A cluster member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Member {
    /// The server id; empty if it has never responded.
    pub id: String,
    /// The server name; empty if it has never responded.
    pub name: String,
    /// Whether the member runs Ringmesh.
    pub ringmesh: bool,
    /// The expected number of routes.
    pub expected: usize,
    /// The number of registered routes.
    pub actual: usize,
    /// The number of missing routes.
    pub missing: usize,
    /// Whether the member is in lame duck mode.
    pub lame_duck: bool,
    /// The member's route URL.
    pub url: String,
    /// How well the member is connected.
    #[serde(skip)]
    pub state: MemberState,
    /// When that state began.
    #[serde(skip)]
    pub since: Time,
}

/// The state of the routes between this server and a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// All routes are up.
    Connected,
    /// Some routes are missing.
    Partial,
    /// The connection of a route has failed, or the member has stopped responding on it.
    Suspected,
    /// The last route has closed.
    Disconnected,
    /// No server has accepted a route at the member's URL yet.
    Unreached,
}

impl MemberState {
    pub(super) const ALL: [Self; 5] =
        [Self::Connected, Self::Partial, Self::Suspected, Self::Disconnected, Self::Unreached];

    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Partial => "partial",
            Self::Suspected => "suspected",
            Self::Disconnected => "disconnected",
            Self::Unreached => "unreached",
        }
    }

    const fn has_routes(self) -> bool {
        match self {
            Self::Connected | Self::Partial | Self::Suspected => true,
            Self::Disconnected | Self::Unreached => false,
        }
    }
}

/// Route permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RouteRules {
    /// The subjects for which interest is sent; all if `None`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub import: Option<SubjectRules>,
    /// The subjects for which interest is accepted; all if `None`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub export: Option<SubjectRules>,
}

impl MeshView {
    /// Adds what only the shards know: which routes are suspected. A member has been suspected
    /// since the first of its routes was.
    pub(super) fn with_routes<'a>(
        mut self,
        routes: impl IntoIterator<Item = &'a RouteReport>,
    ) -> Self {
        let mut suspected = BTreeMap::new();
        for route in routes {
            if let Some(since) = route.suspected_since {
                let earliest = suspected.entry(route.remote_id.as_str()).or_insert(since);
                *earliest = since.min(*earliest);
            }
        }
        for member in self.members.iter_mut().filter(|member| member.state.has_routes()) {
            if let Some(since) = suspected.get(member.id.as_str()) {
                member.state = MemberState::Suspected;
                member.since = *since;
            }
        }
        self
    }

    /// Whether this server should have peers, but has no working route to any of them.
    pub(super) fn is_isolated(&self, routes: &[RouteReport]) -> bool {
        let is_reached = |member: &Member| {
            let works = |route: &RouteReport| {
                route.remote_id == member.id && route.suspected_since.is_none()
            };
            member.state.has_routes() && routes.iter().any(works)
        };
        !self.members.is_empty() && !self.members.iter().any(is_reached)
    }

    /// How many servers are connected.
    #[must_use]
    pub fn remotes(&self) -> usize {
        self.members.iter().filter(|member| member.actual > 0).count()
    }

    /// The total number of missing routes.
    #[must_use]
    pub fn missing_links(&self) -> usize {
        self.members.iter().map(|member| member.missing).sum()
    }
}
