//! Interest propagation between shards and connection kinds.
//!
//! | a change from | goes to other shards, and to |
//! |---|---|
//! | clients | routes, leaf nodes, gateways |
//! | routes | leaf nodes, gateways |
//! | leaf nodes | routes, leaf nodes of other origin clusters, gateways |
//! | gateways | leaf nodes |
//!
//! Each protocol filters and encodes what it sends; the tables are in [`crate::conn::peer`].

use crate::base::ids::{ConnSlot, ShardId, ShardSet};
use crate::base::subject::Name;
use crate::conn;
use crate::conn::peer::{InterestSource, UNNAMED};
use crate::routing::mailbox::{ShardMessage, Side};
use crate::routing::router::{InterestKey, Part, WeightedInterest, must_announce};
use crate::routing::sublist::Owner;
use crate::shard::Engine;

impl Engine {
    /// Propagates an interest change of this shard's clients. Returns the shards that a barrier
    /// must wait for.
    pub(crate) fn announce(&mut self, key: InterestKey<'_>, change: i32) -> ShardSet {
        self.update_total_interest(key, change, InterestSource::Clients);
        let others = self.mail.others();
        if others.is_empty() && !self.options.routes.enabled {
            return ShardSet::NONE;
        }
        let (before, after) = self.interest.local.change(Part::Own, key, change);
        if must_announce(&key, before.own, after.own) {
            self.post_interest(Side::Clients, key, after.own);
        }
        conn::route::send_interest(self, None, key, before.all(), after.all());
        // All of them, because another client's update may still be in flight.
        others
    }

    /// Propagates an interest change of route peers, or of their leaf nodes in an origin cluster.
    pub(crate) fn propagate_route_interest(
        &mut self,
        key: InterestKey<'_>,
        change: i32,
        leafs: Option<u32>,
    ) {
        self.update_total_interest(key, change, InterestSource::Routes(leafs));
        if change == 0 || self.mail.others().is_empty() {
            return;
        }
        let (before, after) = self.interest.routed.change(Part::Own, key, change);
        if must_announce(&key, before.own, after.own) {
            self.post_interest(Side::Routes, key, after.own);
        }
    }

    /// Sends an interest weight to the other shards.
    pub(crate) fn post_interest(&mut self, side: Side, key: InterestKey<'_>, weight: u32) {
        self.mail.post_all(self.mail.others(), || {
            let interest = WeightedInterest {
                account: key.account,
                subject: key.subject.into(),
                queue: key.queue.map(Into::into),
                weight,
            };
            ShardMessage::Interest(side, interest)
        });
    }

    /// Applies an interest update from another shard.
    pub(crate) fn on_shard_interest(
        &mut self,
        from: ShardId,
        side: Side,
        interest: &WeightedInterest,
    ) {
        let owner = match side {
            Side::Clients => Owner::Shard(from),
            Side::Routes => Owner::ShardRoutes(from),
            Side::Leafnodes => Owner::ShardLeafs(from),
            Side::Gateways => Owner::ShardGateways(from),
        };
        let (key, now) = (interest.key(), interest.weight);
        let before = self.router.set_interest(owner, key, now);
        let now = if key.queue.is_some() { now } else { now.min(1) };
        let change = now.cast_signed().wrapping_sub(before.cast_signed());
        // With leaf nodes or gateways, all routes are on the first shard, so this is client
        // interest.
        self.update_total_interest(key, change, InterestSource::Clients);
        if side == Side::Clients && self.options.routes.enabled {
            let (before, after) = self.interest.local.change(Part::Others, key, change);
            conn::route::send_interest(self, None, key, before.all(), after.all());
        }
    }

    /// Propagates the removal of a subscription that was received over a route.
    pub(crate) fn remove_route_interest(
        &mut self,
        owner: Owner,
        key: InterestKey<'_>,
        weight: u32,
    ) {
        if let Owner::RouteLeafs(_, cluster) = owner {
            self.propagate_routed_leaf_interest(cluster, key, -weight.cast_signed());
            self.interest.origins.release(cluster);
        } else {
            self.propagate_route_interest(key, -weight.cast_signed(), None);
        }
    }

    /// Propagates an interest change of directly connected leaf nodes.
    pub(crate) fn propagate_leaf_interest(
        &mut self,
        cluster: u32,
        key: InterestKey<'_>,
        change: i32,
    ) {
        if change == 0 {
            return;
        }
        if let Some(known) = self.interest.origins.get_mut(cluster) {
            let (before, after) = known.interest.change(Part::Own, key, change);
            if let Some(name) = known.name.clone() {
                conn::route::send_interest(self, Some(&*name), key, before.own, after.own);
            }
        }
        let (before, after) = self.interest.leafs.change(Part::Own, key, change);
        if must_announce(&key, before.own, after.own) {
            self.post_interest(Side::Leafnodes, key, after.own);
        }
        self.update_total_interest(key, change, InterestSource::Leafs(cluster));
    }

    /// Sets the interest of leaf nodes behind a route. Returns the previous weight.
    pub(crate) fn set_routed_leaf_interest(
        &mut self,
        slot: ConnSlot,
        origin: Option<&[u8]>,
        key: InterestKey<'_>,
        weight: u32,
    ) -> u32 {
        let name = origin.and_then(|name| Name::new(name).ok());
        // Each subscription holds a reference to the cluster, and so does this call.
        let cluster = self.interest.origins.acquire(name.unwrap_or(UNNAMED));
        let before = self.router.set_interest(Owner::RouteLeafs(slot, cluster), key, weight);
        self.propagate_routed_leaf_interest(
            cluster,
            key,
            weight.cast_signed() - before.cast_signed(),
        );
        let (was_wanted, is_wanted) = (before > 0, weight > 0);
        if was_wanted || !is_wanted {
            self.interest.origins.release(cluster);
        }
        if was_wanted && !is_wanted {
            self.interest.origins.release(cluster);
        }
        before
    }

    /// Propagates an interest change of leaf nodes behind routes.
    pub(crate) fn propagate_routed_leaf_interest(
        &mut self,
        cluster: u32,
        key: InterestKey<'_>,
        change: i32,
    ) {
        if self.options.has_leafs() && change != 0 {
            if let Some(known) = self.interest.origins.get_mut(cluster) {
                known.interest.change(Part::Others, key, change);
            }
            self.interest.leafs.change(Part::Others, key, change);
        }
        self.propagate_route_interest(key, change, Some(cluster));
    }

    /// Applies a change to the total interest, and sends it to gateways and to the leaf nodes
    /// outside its origin cluster.
    pub(crate) fn update_total_interest(
        &mut self,
        key: InterestKey<'_>,
        change: i32,
        source: InterestSource,
    ) {
        if change == 0 || !self.options.has_leafs_or_gateways() || self.mail.shard != ShardId::FIRST
        {
            return;
        }
        let (part, from) = match source {
            InterestSource::Clients | InterestSource::Accounts => (Part::Own, None),
            InterestSource::Leafs(cluster) => (Part::Own, Some(cluster)),
            InterestSource::Routes(cluster) => (Part::Others, cluster),
            InterestSource::Gateways => (Part::Others, None),
        };
        let (before, after) = self.interest.total.change(part, key, change);
        match source {
            InterestSource::Gateways => {}
            InterestSource::Accounts => self.gateways.hide(key, change),
            InterestSource::Clients | InterestSource::Leafs(_) | InterestSource::Routes(_) => {
                conn::gateway::send_interest(self, key, before, after);
            }
        }
        conn::leaf::send_interest(self, key, from, before, after);
    }
}
