//! The subscriptions that the members of a subscription table stand for.

use crate::ids::{AccountId, ConnSlot, ShardId};
use crate::subject::{FilterBuf, NameBuf};

/// The holder of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Owner {
    /// A client of this shard, by its link's slot.
    Client(ConnSlot),
    /// A client of this shard that has imported the subject into its own account, by its link's slot.
    Import(ConnSlot),
    /// The server itself, by its own number for the subscription.
    Internal(u32),
    /// Another server, by the slot of the link of a route of this shard.
    Route(ConnSlot),
    /// Leaf nodes of another server, by the slot of a route of this shard and the number of their cluster.
    RouteLeafs(ConnSlot, u32),
    /// A leaf node of this shard, by its link's slot.
    Leaf(ConnSlot),
    /// The server of another cluster, by the slot of the link of a gateway of this shard.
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
    /// Its holder.
    pub owner: Owner,
    /// The account that it belongs to.
    pub account: AccountId,
    /// How many receivers stand behind it: 1 for a client's own. It counts only in a queue group.
    pub weight: u32,
    /// The client's own name for it.
    pub sid: Box<[u8]>,
    /// The subject that it wants.
    pub subject: FilterBuf,
    /// The queue group that it is a member of.
    pub queue: Option<NameBuf>,
    /// It ends with this message; 0 for never.
    pub max: u64,
    /// Messages delivered so far.
    pub delivered: u64,
}
