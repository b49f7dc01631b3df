//! What [`Router::publish`](super::Router::publish) returns.
//!
//! The router writes to the queues of this shard's connections itself. It has no access to the
//! mailboxes or to JetStream, so the `Outcome` lists what the caller must still do: post the
//! message to other shards, pass on the copies for internal subscriptions, and remove the
//! subscriptions that have reached their limit.

use ringmesh_auth::permissions::Rule;
use ringmesh_base::ids::{ConnSlot, ShardSet, SubscriptionId};
use ringmesh_base::subject::SharedName;

use super::shadows::{ImportingLeaf, ImportingStream};
use super::{Delivered, Hop, Offer, Redirect, RemoteTarget};

/// What the router has done with a message, and what is left for the caller to do.
#[derive(Debug, Default)]
pub struct Outcome {
    /// How many recipients there are, and on which other shards.
    pub delivery: Delivery,
    /// The queue groups for which another shard or server is to pick a member, and the trail of a
    /// first copy, which travels like a group.
    pub groups: Vec<(RemoteTarget, SharedName)>,
    /// Copies for internal subscriptions, for the caller to pass on.
    pub internal: Vec<Delivered>,
    /// Streams of other accounts that import the message, for the caller to deliver to.
    pub importing_streams: Vec<ImportingStream>,
    /// Subscriptions at their auto-unsubscribe limit, for the caller to remove.
    pub exhausted: Vec<SubscriptionId>,
    /// The attempts to deliver to clients, if the message or the protocol is traced.
    pub offers: Vec<Offer>,
    /// The servers that the message went to, if it is traced.
    pub hops: Vec<Hop>,
    /// A rule that has kept the message from a subscriber, for the caller to log.
    pub withheld_by: Option<Rule>,
    /// The queue groups in which the message is [stranded](Redirect::is_stranded), and for
    /// which the caller must redirect it.
    pub stranded: Vec<(SharedName, Redirect)>,
    /// A message from another shard or server names the queue groups that it is meant for. These
    /// are the named groups for which a member was found.
    pub(super) served: Vec<SharedName>,
    /// This shard's routes, leaf nodes and gateways that get a copy.
    pub(super) links: Vec<ConnSlot>,
    /// This shard's leaf nodes in other accounts that import the message.
    pub(super) importing_leafs: Vec<ImportingLeaf>,
}

impl Outcome {
    /// Whether a member was found for a queue group that the message named. If not, the caller
    /// [redirects](super::Router::redirect) the message.
    #[must_use]
    pub fn is_served(&self, group: &[u8]) -> bool {
        self.served.iter().any(|name| **name == *group)
    }

    /// How to redirect the message, if a queue group is among the [`stranded`](Self::stranded).
    #[must_use]
    pub fn stranded_in(&self, group: &[u8]) -> Option<Redirect> {
        self.stranded.iter().find(|(name, _)| **name == *group).map(|(_, redirect)| *redirect)
    }

    #[inline(always)]
    pub(super) fn clear(&mut self) {
        self.delivery = Delivery::default();
        self.groups.clear();
        self.internal.clear();
        self.importing_streams.clear();
        self.exhausted.clear();
        self.offers.clear();
        self.hops.clear();
        self.withheld_by = None;
        self.stranded.clear();
        self.served.clear();
        self.links.clear();
        self.importing_leafs.clear();
    }
}

/// The recipients of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delivery {
    /// Deliveries to this shard's clients.
    pub local: u32,
    /// The total size of those deliveries, which excludes headers for clients without header
    /// support.
    pub local_bytes: u64,
    /// Deliveries to internal subscriptions, which the statistics do not count.
    pub own: u32,
    /// Deliveries to this shard's routes, leaf nodes and gateways.
    pub routes: u32,
    /// The part of `routes` that went to gateways.
    pub gateways: u32,
    /// The part of `routes` that went to leaf nodes.
    pub leafs: u32,
    /// The shards to which the message must be posted.
    pub shards: ShardSet,
}

impl Delivery {
    /// Adds the recipients of another delivery of the same message.
    pub fn add(&mut self, other: &Self) {
        self.local += other.local;
        self.local_bytes += other.local_bytes;
        self.own += other.own;
        self.routes += other.routes;
        self.gateways += other.gateways;
        self.leafs += other.leafs;
        self.shards |= other.shards;
    }

    /// Whether the message had no recipient.
    #[must_use]
    pub const fn has_no_recipient(&self) -> bool {
        self.local == 0 && self.own == 0 && self.routes == 0 && self.shards.is_empty()
    }
}
