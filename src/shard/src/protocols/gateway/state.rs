//! Per-shard gateway state.
//!
//! Each shard tells its own inbound gateways which subjects this cluster has subscribers for.

use std::collections::{BTreeSet, VecDeque};

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::gateway::{ClusterInterest, Handshake};
use ringmesh_ring::Token;
use ringmesh_routing::router::{AsKey, Sharing};

/// The gateway state of a shard.
pub(crate) struct Gateways {
    /// Registered inbound gateways, which receive this cluster's interest.
    pub(super) inbound: Vec<ConnSlot>,
    /// Selects the interest that they receive.
    pub(super) interest: ClusterInterest,
    /// Gateways with an interest sync in progress, in the order in which they are served.
    pub(super) syncing: VecDeque<Token>,
    /// The clusters with whose nats-servers this server exchanges JetStream's subjects.
    pub(super) open_clusters: BTreeSet<String>,
}

impl Gateways {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            inbound: Vec::new(),
            interest: ClusterInterest::new(seed),
            syncing: VecDeque::new(),
            open_clusters: BTreeSet::new(),
        }
    }

    /// What crosses a gateway with a nats-server; `None` for any other gateway.
    pub(super) fn sharing_with(&self, peer: &Handshake) -> Option<Sharing> {
        let is_open = self.open_clusters.contains(peer.cluster());
        peer.is_nats_server().then_some(if is_open { Sharing::Access } else { Sharing::Nothing })
    }

    /// Whether no interest sync is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.syncing.is_empty()
    }

    /// Records an interest change that is visible only to leaf nodes.
    pub(crate) fn hide(&mut self, key: impl AsKey, change: i32) {
        self.interest.hide(key, change);
    }
}
