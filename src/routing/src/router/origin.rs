//! How a message entered this server (its *provenance*), and the clusters that leaf nodes belong
//! to.
//!
//! Say the leaf nodes L1 and L2 form the cluster `edge`, and both connect to this server. L1 sends
//! a message to L2 over their own route. If this server forwarded the message too, L2 would get it
//! twice. So each leaf node connection has an *origin cluster*, here `edge`, and neither messages
//! nor interest return to the origin cluster that they came from.
//!
//! All hubs count as one origin cluster.
//!
//! Each shard numbers the origin clusters by itself, so messages and interest cross shards with the
//! cluster's name instead of its id.

use std::collections::BTreeMap;

use ringmesh_base::subject::{Name, SharedName};
use slab::Slab;

use super::LocalInterest;

/// The origin under which a nats-server route announces leaf nodes that are in no cluster. No leaf
/// node of this server has this origin, so their interest is passed to all leaf nodes.
pub const UNNAMED: &Name = Name::from_static("_");

/// The id of the origin cluster that stands for all hubs. Because the hubs share it, this server
/// never forwards a message from one hub to another.
pub(super) const HUBS: u32 = 0;
/// The id of the origin cluster for the interest that leaf nodes have in other accounts, through
/// stream imports.
///
/// Say account B imports `foo` from account A. L1 publishes `foo` in A, and L2 subscribes to it in
/// B. The cluster `edge` routes the message only within A, so L2 depends on this server for the
/// imported copy. L2's interest in A therefore must not have the origin `edge`, or it would never
/// be announced to L1.
const IMPORTERS: u32 = 1;
/// The name under which other shards and servers know [`IMPORTERS`].
const IMPORTERS_NAME: &Name = Name::from_static("_I_");

/// How a message entered this server. It crosses shards with the message, and all forwarding rules
/// derive from it, so they hold whichever shards the connections are on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provenance<'a> {
    /// The message came from a client or the server itself.
    Local,
    /// The message came over a route. The value is the origin cluster if it came from a leaf node
    /// of that server.
    Route(Option<&'a Name>),
    /// The message came from a leaf node of this origin cluster.
    Leaf(&'a Name),
    /// The message came from a hub, which sends it to each member of this server's cluster.
    Hub,
    /// The message came from a hub, through a service import. Each member of this server's cluster
    /// imports it for its own subscribers. The value is the name of the hub's cluster, if that is
    /// known.
    HubRequest(Option<&'a Name>),
    /// The message came over a gateway.
    Gateway,
}

impl<'a> Provenance<'a> {
    /// The cluster of the leaf node that published the message, if a leaf node did. Routes carry
    /// this name with the message.
    #[must_use]
    pub const fn leaf_cluster(self) -> Option<&'a Name> {
        match self {
            Self::Route(cluster) => cluster,
            Self::Leaf(cluster) => Some(cluster),
            Self::Local | Self::Hub | Self::HubRequest(_) | Self::Gateway => None,
        }
    }

    /// Whether the message entered this cluster over a leaf node connection. A request that a
    /// service import has republished does not count, and gateways do not carry this fact.
    pub(super) const fn is_from_leaf_connection(self) -> bool {
        self.leaf_cluster().is_some() || matches!(self, Self::Hub)
    }

    /// Whether the message came over a kind of connection that can carry several accounts.
    #[must_use]
    pub const fn is_multiplexed(self) -> bool {
        matches!(self, Self::Route(_) | Self::Gateway)
    }

    /// A tag and a cluster name, possibly empty, with which to send the provenance to another
    /// shard.
    #[must_use]
    pub fn encode(self) -> (u8, &'a [u8]) {
        let (tag, cluster) = match self {
            Self::Local => (0, None),
            Self::Route(cluster) => (1, cluster),
            Self::Leaf(cluster) => (2, Some(cluster)),
            Self::Hub => (3, None),
            Self::Gateway => (4, None),
            Self::HubRequest(hub) => (5, hub),
        };
        (tag, cluster.map(Name::as_bytes).unwrap_or_default())
    }

    /// The inverse of [`encode`](Self::encode).
    ///
    /// # Panics
    /// If `encode` did not produce the arguments.
    #[must_use]
    #[inline]
    pub fn decode(tag: u8, cluster: &'a [u8]) -> Self {
        let name = || Name::new(cluster).expect("the name was valid when it was encoded");
        match tag {
            0 => Self::Local,
            1 => Self::Route((!cluster.is_empty()).then(name)),
            2 => Self::Leaf(name()),
            3 => Self::Hub,
            4 => Self::Gateway,
            5 => Self::HubRequest((!cluster.is_empty()).then(name)),
            _ => unreachable!("{tag} is not a provenance"),
        }
    }
}

/// The origin clusters whose leaf nodes must not receive a message.
#[derive(Clone, Copy)]
pub(super) struct Excluded {
    origin: Option<u32>,
    hubs: bool,
}

impl Excluded {
    pub(super) const NONE: Self = Self { origin: None, hubs: false };

    pub(super) fn contains(self, cluster: u32) -> bool {
        self.origin == Some(cluster) || (self.hubs && cluster == HUBS)
    }

    /// The exclusions in an account that imports the message. Hubs stay excluded, which ends a
    /// cycle of imports between a hub and its leaf node.
    pub(super) const fn after_import(self) -> Self {
        Self { origin: None, ..self }
    }
}

/// An origin cluster. Interest is not propagated between its leaf nodes.
pub struct Cluster {
    /// `None` for the hubs of this server, which count as one cluster and are never announced.
    pub name: Option<SharedName>,
    /// The reference count: local connections, plus subscriptions of routes and other shards.
    references: usize,
    /// The interest of its leaf nodes, on any shard of this server (`own`) and behind routes.
    pub interest: LocalInterest,
}

impl Cluster {
    /// Whether this is the pseudo-cluster of all hubs.
    #[must_use]
    pub const fn is_hub(&self) -> bool {
        self.name.is_none()
    }

    fn new(name: Option<&Name>, seed: u64) -> Self {
        Self { name: name.map(Into::into), references: 0, interest: LocalInterest::new(seed) }
    }
}

/// The reference-counted origin clusters of a shard.
pub struct OriginClusters {
    clusters: Slab<Cluster>,
    /// Cluster ids by name.
    ids: BTreeMap<Box<[u8]>, u32>,
    seed: u64,
}

impl OriginClusters {
    /// A table without leaf nodes. `seed` keys the hashes of their interest.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut clusters = Slab::new();
        // This reference is never released.
        let hubs = clusters.insert(Cluster { references: 1, ..Cluster::new(None, seed) });
        assert_eq!(hubs, HUBS as usize);
        let mut origins = Self { clusters, ids: BTreeMap::new(), seed };
        // The reference to the importers' cluster is never released either.
        assert_eq!(origins.acquire(Some(IMPORTERS_NAME)), IMPORTERS);
        origins
    }

    /// The origin cluster for the interest that `cluster` has in other accounts through stream
    /// imports.
    #[must_use]
    pub const fn of_shadows(cluster: u32) -> u32 {
        if cluster == HUBS { HUBS } else { IMPORTERS }
    }

    /// The clusters that a message of this provenance must not reach.
    #[inline]
    pub(super) fn excluded(&self, provenance: Provenance<'_>) -> Excluded {
        let origin = provenance.leaf_cluster().and_then(|name| self.id_of(name));
        // A message from a route does not go to a hub either. Each member of this cluster has its
        // own connection to the hub, so the message's first server has already sent it there.
        Excluded { origin, hubs: matches!(provenance, Provenance::Hub | Provenance::Route(_)) }
    }

    /// The cluster with this id. Panics unless the caller holds a reference to it.
    #[must_use]
    pub fn get(&self, id: u32) -> &Cluster {
        &self.clusters[id as usize]
    }

    /// The cluster with this id, if it still exists.
    pub fn get_mut(&mut self, id: u32) -> Option<&mut Cluster> {
        self.clusters.get_mut(id as usize)
    }

    /// Adds a reference to the origin cluster `name`, and returns its id. `None` names the cluster
    /// of all hubs.
    pub fn acquire(&mut self, name: Option<&Name>) -> u32 {
        let id = name.map_or(HUBS, |name| self.id_of(name).unwrap_or_else(|| self.insert(name)));
        self.clusters[id as usize].references += 1;
        id
    }

    fn insert(&mut self, name: &Name) -> u32 {
        let id = u32::try_from(self.clusters.insert(Cluster::new(Some(name), self.seed)));
        let id = id.expect("there are fewer clusters than connections and subjects");
        self.ids.insert(name.as_bytes().into(), id);
        id
    }

    /// Call this when the weight of a subscription from cluster `id`, the number of subscribers
    /// that it stands for, changes. The subscription holds a reference to the cluster while that is
    /// not zero.
    pub fn track(&mut self, id: u32, before: u32, after: u32) {
        match (before > 0, after > 0) {
            (false, true) => self.clusters[id as usize].references += 1,
            (true, false) => self.release(id),
            (true, true) | (false, false) => {}
        }
    }

    /// Drops a reference to an origin cluster, and removes the cluster with the last reference.
    ///
    /// # Panics
    /// If the hubs are released more often than they were acquired.
    pub fn release(&mut self, id: u32) {
        let Some(cluster) = self.clusters.get_mut(id as usize) else { return };
        cluster.references -= 1;
        if cluster.references == 0 {
            let name = self.clusters.remove(id as usize).name;
            self.ids.remove(name.expect("the cluster of the hubs is permanent").as_bytes());
        }
    }

    fn id_of(&self, name: &[u8]) -> Option<u32> {
        self.ids.get(name).copied()
    }

    /// The name of a cluster; `None` for hubs.
    #[must_use]
    pub fn cluster_name(&self, id: u32) -> Option<SharedName> {
        self.clusters.get(id as usize)?.name.clone()
    }

    /// The name and interest of an origin cluster; `None` for hubs.
    #[must_use]
    pub fn interest_of(&self, id: u32) -> Option<(&Name, &LocalInterest)> {
        self.clusters
            .get(id as usize)
            .and_then(|cluster| Some((cluster.name.as_deref()?, &cluster.interest)))
    }

    /// The interest of all hubs.
    #[must_use]
    pub fn hubs(&self) -> &LocalInterest {
        &self.get(HUBS).interest
    }

    /// Whether this shard knows of a leaf node of this cluster.
    pub(super) fn has_leafs(&self) -> bool {
        // One id is that of the importers.
        self.ids.len() > 1
    }

    /// The ids of the origin clusters that are advertised over routes.
    pub fn clusters(&self) -> impl Iterator<Item = u32> {
        self.ids.values().copied()
    }
}
