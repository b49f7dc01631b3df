//! Interest propagation between shards and connection kinds.
//!
//! | a change from | goes to other shards, and to |
//! |---|---|
//! | clients | routes, leaf nodes, gateways |
//! | routes | leaf nodes, gateways |
//! | leaf nodes | routes, leaf nodes of other origin clusters, gateways |
//! | gateways | leaf nodes |
//!
//! Say a client of shard 0 subscribes to `orders`. Shard 0 tells its own routes, leaf nodes and
//! gateways, and posts the change to shard 1, which tells the connections that it has. Interest
//! does not go back to a leaf node's origin cluster, because that cluster's servers reach each
//! other directly.
//!
//! Each protocol filters and encodes what it sends; the tables are in [`ringmesh_conn::peer`].
//!
//! The plain interest of clients and routes goes into the index that all routers read. A server
//! with leaf nodes or gateways also posts it to all shards. Otherwise only that of clients is
//! posted, to the shards that [follow](super::followers) its account for their routes.
//!
//! A shard applies each posted change to its own tables, and notifies its own connections. A change
//! that several tables may store is first turned into a [`SharedKey`], so that its subject is
//! copied once per server.
//!
//! The tables count interest per subject and queue group. Each entry has two *parts*, `Own` and
//! `Others`. The table `local` decides what routes are told. There, `Own` counts this shard's
//! clients and `Others` the clients of other shards. The table `total` decides what leaf nodes and
//! gateways are told, and `leafs` is the share of `total` that comes from leaf nodes. In these two,
//! `Own` counts what is connected to this server, and `Others` what was learnt from routes or
//! gateways.

use ringmesh_base::ids::{ConnSlot, ShardId, ShardSet};
use ringmesh_base::subject::Name;
use ringmesh_conn::EngineOptions;
use ringmesh_conn::peer::InterestSource;
use ringmesh_routing::mailbox::{PeerSide, ShardMessage, Side};
use ringmesh_routing::router::{AsKey, InterestKey, Part, UNNAMED, must_announce};
use ringmesh_routing::sublist::{Owner, SharedKey};

use crate::drivers::Subscriptions;

/// Caps the queue weight of one route's leaf nodes, so that sums cannot overflow.
const ROUTED_LEAF_WEIGHT_MAX: u32 = 1 << 20;

impl Subscriptions<'_> {
    /// Propagates an interest change of this shard's clients. Returns the shards that must have
    /// caught up with their mailboxes before the client gets its next PONG.
    pub(crate) fn announce(&mut self, key: InterestKey<'_>, change: i32) -> ShardSet {
        let all = self.cx.mail.others();
        let deferring = if self.routing.unread.is_pending() { all } else { ShardSet::NONE };
        let mut others = self.share(Side::Clients, key, change);
        // Without other shards to tell and without routes, only leaf nodes and gateways can need to
        // know.
        if others.is_empty() && !self.cx.options.routes.enabled {
            self.update_total_interest(key, change, InterestSource::Clients);
            return deferring;
        }
        let shared = key.share();
        self.update_total_interest(&shared, change, InterestSource::Clients);
        let table = &mut self.routing.interest.local;
        let (slot, before, after) = table.change_in_slot(Part::Own, &shared, change);
        if others != all {
            others =
                self.routing.followers.of(all, self.cx.options.accounts.name(key.account), slot);
        }
        if must_announce(&key, before.own, after.own) {
            self.post_interest(others, Side::Clients, &shared, after.own);
        }
        crate::protocols::route::send_interest(self, None, key, before.all(), after.all());
        // The client's next PONG must wait for those shards, even if nothing was posted just now.
        // Another client may have made the first subscription to this subject, and that update may
        // still be in a mailbox.
        others | deferring
    }

    /// Propagates an interest change of route peers.
    pub(crate) fn propagate_route_interest(&mut self, key: InterestKey<'_>, change: i32) {
        if change == 0 || self.share(Side::Routes, key, change).is_empty() {
            return self.update_total_interest(key, change, InterestSource::Routes(None));
        }
        let shared = key.share();
        self.update_total_interest(&shared, change, InterestSource::Routes(None));
        let (before, after) = self.routing.interest.routed.change(Part::Own, &shared, change);
        if must_announce(&key, before.own, after.own) {
            self.post_interest(self.cx.mail.others(), Side::Routes, &shared, after.own);
        }
    }

    /// Enters a change in the index, if it belongs there. Returns the shards that need it posted
    /// even if they have no route.
    fn share(&mut self, side: Side, key: InterestKey<'_>, change: i32) -> ShardSet {
        if !self.routing.router.is_indexed(key) {
            return self.cx.mail.others();
        }
        self.index(side, key, change);
        if self.has_total() { self.cx.mail.others() } else { ShardSet::NONE }
    }

    /// Whether the table `total` is maintained.
    fn has_total(&self) -> bool {
        self.routing.interest.retains_total || self.cx.options.has_leafs_or_gateways()
    }

    /// Sends `shards` the new weight of an interest: this shard's total count for `key`.
    fn post_interest(&mut self, shards: ShardSet, side: Side, key: &SharedKey, weight: u32) {
        self.flow.backpressure.note_interest();
        let message = || ShardMessage::Interest(side, key.share(), weight);
        self.cx.mail.post_all(shards, message);
        let key = key.key();
        let is_posted_plain = key.queue.is_none() && !self.routing.router.is_indexed(key);
        if weight > 0 && (is_posted_plain || key.is_fence()) {
            self.mark_unread();
        }
    }

    /// Sends an interest change of one of this shard's connections to the other shards.
    fn post_peer_interest(&mut self, side: &PeerSide, key: &SharedKey, change: i32) {
        self.flow.backpressure.note_interest();
        let message =
            || ShardMessage::PeerInterest { side: side.clone(), key: key.share(), change };
        self.cx.mail.post_all(self.cx.mail.others(), message);
    }

    /// Applies an interest update from another shard.
    pub(crate) fn on_shard_interest(
        &mut self,
        from: ShardId,
        side: Side,
        key: &SharedKey,
        weight: u32,
    ) {
        let (owner, source) = match side {
            Side::Clients => (Owner::Shard(from), InterestSource::Clients),
            Side::Routes => (Owner::ShardRoutes(from), InterestSource::Routes(None)),
        };
        // Outside queue groups, a shard reports only its first and its last subscriber, so the
        // weight means just yes or no.
        let now = if key.queue.is_some() { weight } else { weight.min(1) };
        let router = &mut self.routing.router;
        let before = if router.is_indexed(key.key()) {
            1 - now
        } else {
            router.set_interest(owner, key, now)
        };
        let change = now.cast_signed().wrapping_sub(before.cast_signed());
        self.update_total_interest(key, change, source);
        if side == Side::Clients && self.cx.options.routes.enabled {
            let (before, after) = self.routing.interest.local.change(Part::Others, key, change);
            crate::protocols::route::send_interest(
                self,
                None,
                key.key(),
                before.all(),
                after.all(),
            );
        }
    }

    /// Applies an interest change of another shard's leaf node, route or gateway.
    pub(crate) fn on_peer_interest(
        &mut self,
        from: ShardId,
        side: &PeerSide,
        key: &SharedKey,
        change: i32,
    ) {
        let origins = &mut self.routing.router.origins;
        let owner = match side {
            PeerSide::Leafs(name) => Owner::ShardLeafs(from, origins.acquire(name.as_deref())),
            PeerSide::RouteLeafs(name) => Owner::ShardRouteLeafs(from, origins.acquire(Some(name))),
            PeerSide::Gateway(slot) => Owner::ShardGateway(from, *slot),
        };
        let update = |weight: u32| weight.wrapping_add_signed(change);
        let (before, after) = self.routing.router.update_interest(owner, key, update);
        // Of the three owners above, only a gateway has no origin cluster.
        let Some(cluster) = owner.leaf_cluster() else {
            return self.update_total_interest(key, change, InterestSource::Gateways);
        };
        if owner.is_routed() {
            self.apply_routed_leaf_interest(cluster, key, change);
        } else {
            self.apply_leaf_interest(cluster, key, change);
        }
        // Origin clusters are reference counted. The subscription keeps a reference while its
        // weight is not 0, and the temporary reference from `acquire` ends here.
        self.routing.router.origins.track(cluster, before, after);
        self.routing.router.origins.release(cluster);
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
            self.routing.router.origins.track(cluster, weight, 0);
        } else {
            self.propagate_route_interest(key, -weight.cast_signed());
        }
    }

    /// Propagates an interest change of this shard's outbound gateway.
    pub(crate) fn propagate_gateway_interest(
        &mut self,
        slot: ConnSlot,
        key: InterestKey<'_>,
        change: i32,
    ) {
        let key = &key.share();
        self.post_peer_interest(&PeerSide::Gateway(slot), key, change);
        self.update_total_interest(key, change, InterestSource::Gateways);
    }

    /// Propagates an interest change of this shard's leaf nodes.
    pub(crate) fn propagate_leaf_interest(
        &mut self,
        cluster: u32,
        key: InterestKey<'_>,
        change: i32,
    ) {
        if change != 0 {
            let key = &key.share();
            let name = self.routing.router.origins.get(cluster).name.as_deref();
            self.post_peer_interest(&PeerSide::Leafs(name.map(Into::into)), key, change);
            self.apply_leaf_interest(cluster, key, change);
        }
    }

    /// Applies an interest change of the leaf nodes of any shard.
    fn apply_leaf_interest(&mut self, cluster: u32, key: &SharedKey, change: i32) {
        self.routing.interest.leafs.change(Part::Own, key, change);
        if let Some(known) = self.routing.router.origins.get_mut(cluster) {
            let (before, after) = known.interest.change(Part::Own, key, change);
            if let Some(name) = known.name.clone() {
                crate::protocols::route::send_interest(
                    self,
                    Some(&*name),
                    key.key(),
                    before.own,
                    after.own,
                );
            }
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
        let weight = weight.min(ROUTED_LEAF_WEIGHT_MAX);
        let cluster = self.routing.router.origins.acquire(Some(name.unwrap_or(UNNAMED)));
        let before =
            self.routing.router.set_interest(Owner::RouteLeafs(slot, cluster), key, weight);
        let change = weight.cast_signed() - before.cast_signed();
        self.propagate_routed_leaf_interest(cluster, key, change);
        self.routing.router.origins.track(cluster, before, weight);
        self.routing.router.origins.release(cluster);
        before
    }

    /// Propagates an interest change of the leaf nodes behind this shard's routes.
    fn propagate_routed_leaf_interest(&mut self, cluster: u32, key: InterestKey<'_>, change: i32) {
        if change != 0 {
            let key = &key.share();
            let name = self.routing.router.origins.get(cluster).name.as_deref().unwrap_or(UNNAMED);
            self.post_peer_interest(&PeerSide::RouteLeafs(name.into()), key, change);
            self.apply_routed_leaf_interest(cluster, key, change);
        }
    }

    /// Applies an interest change of the leaf nodes behind the routes of any shard.
    fn apply_routed_leaf_interest(&mut self, cluster: u32, key: &SharedKey, change: i32) {
        if let Some(known) = self.routing.router.origins.get_mut(cluster) {
            known.interest.change(Part::Others, key, change);
        }
        self.routing.interest.leafs.change(Part::Others, key, change);
        self.update_total_interest(key, change, InterestSource::Routes(Some(cluster)));
    }

    /// Builds the table of total interest from the router's subscriptions, if a reload has added
    /// the first leaf node remote. A server without leaf nodes or gateways does not maintain that
    /// table.
    pub(crate) fn retain_total_interest(&mut self, before: &EngineOptions) {
        let tables = &mut self.routing.interest;
        tables.retains_total |= before.has_leafs_or_gateways();
        // The table exists already, or is still not needed. Once built, it is maintained even if a
        // later reload removes all leaf nodes.
        if tables.retains_total || !self.cx.options.has_leafs_or_gateways() {
            return;
        }
        let router = &self.routing.router;
        for (owner, key, weight) in router.all_interest() {
            let (part, table, is_counted) = match owner {
                Owner::Internal(id) if tables.unannounced.contains(&id) => continue,
                owner if owner.is_routed() => (Part::Others, &mut tables.routed, false),
                _ => (Part::Own, &mut tables.local, self.cx.options.routes.enabled),
            };
            tables.total.change(part, key, weight.cast_signed());
            // Interest that was only in the index is now posted, and so needs a count.
            if router.is_indexed(key) && !is_counted && !owner.is_leaf() {
                table.change(Part::Own, key, weight.cast_signed());
            }
        }
        // What the other shards have posted for the routes is not in the router.
        for (key, sum) in tables.local.iter().filter(|(key, _)| router.is_indexed(*key)) {
            tables.total.change(Part::Own, key, sum.others.cast_signed());
        }
        // `update_followers` does the same for the clients' interest.
        let routed = tables.routed.own_keys(0..tables.routed.slots());
        for (_, key) in routed.filter(|(_, key)| router.is_indexed(key.key())) {
            let message = || ShardMessage::Interest(Side::Routes, key.share(), 1);
            self.cx.mail.post_all(self.cx.mail.others(), message);
        }
        // Leaf nodes are also told of subjects without subscribers, such as imported services and
        // the sources of mappings.
        for (account, subject) in self.peers.leafs.imports().to_vec() {
            let key = InterestKey { account, subject: &subject, queue: None };
            self.update_total_interest(key, 1, InterestSource::Accounts);
        }
    }

    /// Applies a change to the total interest, and sends it to gateways and to the leaf nodes
    /// outside its origin cluster.
    pub(crate) fn update_total_interest(
        &mut self,
        stored: impl AsKey,
        change: i32,
        source: InterestSource,
    ) {
        let key = stored.as_key();
        // A nats-server peer does not name fence groups in its messages, so the connection to that
        // peer needs extra care.
        if let (InterestSource::Clients, Some(group)) = (source, key.queue)
            && key.is_fence()
        {
            self.on_fence_interest(key.account, group, change);
        }
        if change == 0 || !self.has_total() {
            return;
        }
        let (part, from) = match source {
            InterestSource::Clients | InterestSource::Accounts => (Part::Own, None),
            InterestSource::Leafs(cluster) => (Part::Own, Some(cluster)),
            InterestSource::Routes(cluster) => (Part::Others, cluster),
            InterestSource::Gateways => (Part::Others, None),
        };
        let (before, after) = self.routing.interest.total.change(part, stored, change);
        match source {
            // This interest is in the total for the sake of leaf nodes. Gateways must not see it.
            InterestSource::Gateways | InterestSource::Accounts => {
                self.peers.gateways.hide(stored, change)
            }
            InterestSource::Clients | InterestSource::Leafs(_) | InterestSource::Routes(_) => {
                crate::protocols::gateway::send_interest(self, key, before, after);
            }
        }
        crate::protocols::leaf::send_interest(self, key, from, before, after);
    }
}
