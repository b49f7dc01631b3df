//! Subscriptions and their owners.
//!
//! A shard's sublists hold its own clients' subscriptions, and also the interest of everything to
//! which it may have to forward a message: other servers, and other shards. The `Owner` says which
//! of these a subscription belongs to.
//!
//! A leaf node's subscriptions record its origin cluster, so that a message never returns to the
//! cluster that it came from.

use std::sync::Arc;

use ringmesh_base::ids::{AccountId, ConnSlot, ShardId};
use ringmesh_base::subject::{FilterBuf, NameBuf};

use crate::router::InternalId;

/// The owner of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Owner {
    /// A client of this shard, by its link's slot.
    Client(ConnSlot),
    /// A subscriber of this shard in another account, through a stream import.
    Import(Importer),
    /// The server itself, with an internal subscription id.
    Internal(InternalId),
    /// A cluster peer, through a route on this shard.
    Route(ConnSlot),
    /// A cluster peer's leaf nodes: the route, and the id of their origin cluster.
    RouteLeafs(ConnSlot, u32),
    /// A leaf node of this shard, by its link's slot.
    Leaf(ConnSlot),
    /// A remote cluster, through a gateway on this shard.
    Gateway(ConnSlot),
    /// Another shard, for all its clients.
    Shard(ShardId),
    /// Another shard, for all the servers behind its routes.
    ShardRoutes(ShardId),
    /// Another shard, for the leaf nodes of an origin cluster behind its routes.
    ShardRouteLeafs(ShardId, u32),
    /// Another shard, for its leaf nodes of an origin cluster.
    ShardLeafs(ShardId, u32),
    /// Another shard, for the cluster behind its gateway in this slot.
    ShardGateway(ShardId, ConnSlot),
}

/// The subscriber behind a shadow subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Importer {
    /// A client, by its link's slot.
    Client(ConnSlot),
    /// A leaf node or hub: its link's slot, and the origin cluster of the shadow's interest.
    Leaf(ConnSlot, u32),
    /// A JetStream stream, by its internal subscription id.
    Stream(InternalId),
}

impl Owner {
    /// Whether the owner is another shard, or a connection of another shard.
    #[must_use]
    pub const fn is_on_other_shard(self) -> bool {
        matches!(
            self,
            Self::Shard(_)
                | Self::ShardRoutes(_)
                | Self::ShardRouteLeafs(..)
                | Self::ShardLeafs(..)
                | Self::ShardGateway(..)
        )
    }

    /// Whether the owner is behind a route of any shard.
    #[must_use]
    pub const fn is_routed(self) -> bool {
        matches!(
            self,
            Self::Route(_)
                | Self::RouteLeafs(..)
                | Self::ShardRoutes(_)
                | Self::ShardRouteLeafs(..)
        )
    }

    /// Whether the owner is a leaf node or hub of any shard or cluster peer.
    #[must_use]
    pub const fn is_leaf(self) -> bool {
        matches!(self, Self::Leaf(_)) || self.leaf_cluster().is_some()
    }

    /// Whether the owner is behind a gateway of any shard.
    #[must_use]
    pub const fn is_gateway(self) -> bool {
        matches!(self, Self::Gateway(_) | Self::ShardGateway(..))
    }

    /// The origin cluster of leaf nodes that are not connected to this shard.
    #[must_use]
    pub const fn leaf_cluster(self) -> Option<u32> {
        match self {
            Self::RouteLeafs(_, cluster)
            | Self::ShardRouteLeafs(_, cluster)
            | Self::ShardLeafs(_, cluster) => Some(cluster),
            Self::Client(_)
            | Self::Import(_)
            | Self::Internal(_)
            | Self::Route(_)
            | Self::Leaf(_)
            | Self::Gateway(_)
            | Self::Shard(_)
            | Self::ShardRoutes(_)
            | Self::ShardGateway(..) => None,
        }
    }

    /// The link of this shard that leads to the server of a remote subscription.
    #[must_use]
    pub const fn link(self) -> Option<ConnSlot> {
        if let Self::Route(slot)
        | Self::RouteLeafs(slot, _)
        | Self::Leaf(slot)
        | Self::Gateway(slot) = self
        {
            Some(slot)
        } else {
            None
        }
    }

    /// Whether the owner is behind the route in this slot.
    #[must_use]
    pub fn is_behind(self, route: ConnSlot) -> bool {
        matches!(self, Self::Route(slot) | Self::RouteLeafs(slot, _) if slot == route)
    }
}

/// One subscription.
#[derive(Clone, Debug)]
pub struct Subscription {
    /// The subscription's owner.
    pub owner: Owner,
    /// The account that the subscription belongs to.
    pub account: AccountId,
    /// The queue weight: how many subscribers it represents. 1 for a local client.
    pub weight: u32,
    /// The client's subscription id.
    pub sid: Box<[u8]>,
    /// The subject filter.
    pub subject: FilterBuf,
    /// The queue group that it is a member of.
    pub queue: Option<NameBuf>,
    /// The auto-unsubscribe limit; zero if there is none.
    pub max: u64,
    /// Messages delivered so far.
    pub delivered: u64,
}

/// An account, a filter and an optional queue group.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnedKey {
    /// The account.
    pub account: AccountId,
    /// The subject, possibly with wildcards.
    pub subject: FilterBuf,
    /// The queue group.
    pub queue: Option<NameBuf>,
}

/// A key that the announcing shard allocates once, and that the tables of all shards point to.
/// Matching only reads the key. Its reference count changes only when interest changes, so shards
/// do not contend for it per message.
pub type SharedKey = Arc<OwnedKey>;
