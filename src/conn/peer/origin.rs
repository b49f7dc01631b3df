//! Origin clusters of leaf node interest.
//!
//! The leaf nodes of one cluster reach each other over their own routes, so neither interest nor
//! messages may return to the cluster that they came from.

use std::collections::BTreeMap;

use slab::Slab;

use crate::base::subject::{Name, SharedName};
use crate::routing::router::LocalInterest;

/// The reserved origin cluster of leaf nodes without a cluster name.
pub(crate) const UNNAMED: &Name = Name::from_static("_");

/// The key of the hubs among the clusters; no name is empty.
const HUBS: &[u8] = b"";

/// An origin cluster. Interest is not propagated between its leaf nodes.
pub(crate) struct Cluster {
    /// `None` for the hubs of this server, which count as one cluster and are never announced.
    pub(crate) name: Option<SharedName>,
    /// The reference count: local connections plus subscriptions received over routes.
    references: usize,
    /// The interest of its leaf nodes, both local and behind routes.
    pub(crate) interest: LocalInterest,
}

impl Cluster {
    pub(crate) const fn is_hub(&self) -> bool {
        self.name.is_none()
    }

    fn new(name: Option<&Name>, seed: u64) -> Self {
        Self { name: name.map(Into::into), references: 0, interest: LocalInterest::new(seed) }
    }
}

/// The reference-counted origin clusters of a shard.
pub(crate) struct OriginClusters {
    clusters: Slab<Cluster>,
    /// Cluster ids by name.
    ids: BTreeMap<Box<[u8]>, u32>,
    seed: u64,
}

impl OriginClusters {
    pub(super) const fn new(seed: u64) -> Self {
        Self { clusters: Slab::new(), ids: BTreeMap::new(), seed }
    }

    /// The cluster with this id. Panics unless the caller holds a reference to it.
    pub(crate) fn get(&self, id: u32) -> &Cluster {
        &self.clusters[id as usize]
    }

    /// The cluster with this id, if it still exists.
    pub(crate) fn get_mut(&mut self, id: u32) -> Option<&mut Cluster> {
        self.clusters.get_mut(id as usize)
    }

    /// Adds a reference to an origin cluster and returns its id.
    pub(crate) fn acquire(&mut self, name: &Name) -> u32 {
        self.acquire_entry(Some(name))
    }

    fn acquire_entry(&mut self, name: Option<&Name>) -> u32 {
        let key = name.map_or(HUBS, Name::as_bytes);
        let id = self.id_of(key).unwrap_or_else(|| {
            let id = self.clusters.insert(Cluster::new(name, self.seed));
            let id = u32::try_from(id);
            let id = id.expect("there are fewer clusters than connections and subjects");
            self.ids.insert(key.into(), id);
            id
        });
        self.clusters[id as usize].references += 1;
        id
    }

    /// Adds a reference to the pseudo-cluster of all hubs. Sharing it keeps this server from
    /// bridging them.
    pub(crate) fn acquire_hub(&mut self) -> u32 {
        self.acquire_entry(None)
    }

    /// Drops a reference to an origin cluster, and removes the cluster with the last one.
    pub(crate) fn release(&mut self, id: u32) {
        let Some(cluster) = self.clusters.get_mut(id as usize) else { return };
        cluster.references -= 1;
        if cluster.references == 0 {
            let cluster = self.clusters.remove(id as usize);
            self.ids.remove(cluster.name.as_deref().map_or(HUBS, Name::as_bytes));
        }
    }

    /// Looks up the id of an origin cluster.
    pub(crate) fn id_of(&self, name: &[u8]) -> Option<u32> {
        self.ids.get(name).copied()
    }

    /// The name of a cluster.
    pub(crate) fn cluster_name(&self, id: u32) -> Option<SharedName> {
        self.clusters.get(id as usize)?.name.clone()
    }

    /// The name and interest of an origin cluster; `None` for hubs.
    pub(crate) fn interest_of(&self, id: u32) -> Option<(&Name, &LocalInterest)> {
        self.clusters.get(id as usize).and_then(|it| Some((it.name.as_deref()?, &it.interest)))
    }

    /// The ids of the origin clusters that are advertised over routes.
    pub(crate) fn clusters(&self) -> impl Iterator<Item = u32> {
        self.ids.values().copied().filter(|id| !self.clusters[*id as usize].is_hub())
    }
}
