//! Cluster topology for `/routez`.

use std::collections::BTreeMap;

use ringmesh_proto::route_info::SubjectRules;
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

/// A cluster member, as serialized in `/routez`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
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
