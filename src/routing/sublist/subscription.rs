//! Subscriptions and their owners.

use crate::base::ids::{AccountId, ConnSlot, ShardId};
use crate::base::subject::{FilterBuf, NameBuf};

/// The owner of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Owner {
    /// A client of this shard, by its link's slot.
    Client(ConnSlot),
    /// A subscriber of this shard in another account, through a stream import.
    Import(Importer),
    /// The server itself, with an internal subscription id.
    Internal(u32),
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
    /// Another shard, for all its leaf nodes.
    ShardLeafs(ShardId),
    /// Another shard, for all other clusters behind its gateways.
    ShardGateways(ShardId),
}

/// The subscriber behind a shadow subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Importer {
    /// A client, by its link's slot.
    Client(ConnSlot),
    /// A leaf node or hub: its link's slot, and the id of its origin cluster.
    Leaf(ConnSlot, u32),
    /// A JetStream stream, by its internal subscription id.
    Stream(u32),
}

impl Owner {
    /// Whether it is behind the route in this slot.
    #[must_use]
    pub fn is_behind(self, route: ConnSlot) -> bool {
        matches!(self, Self::Route(slot) | Self::RouteLeafs(slot, _) if slot == route)
    }
}

/// One subscription.
#[derive(Debug)]
pub struct Subscription {
    /// Its owner.
    pub owner: Owner,
    /// The account that it belongs to.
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
