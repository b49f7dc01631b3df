//! Adds and removes the subscriptions of this shard's clients, and internal subscriptions, such as
//! JetStream's.
//!
//! A client's subscription goes into the router and into the session's index by sid. It is
//! announced to other shards and servers. It also gets a shadow for each stream import that it
//! overlaps. Ending the subscription undoes all four.

use ringmesh_base::ids::{ConnSlot, SubscriptionId};
use ringmesh_conn::Session;
use ringmesh_routing::router::{InterestKey, InternalId};
use ringmesh_routing::sublist::{Owner, Subscription};

use crate::drivers::Subscriptions;
use crate::owners::{Connections, Context};

impl Subscriptions<'_> {
    /// Looks up a client's subscription by sid.
    pub(crate) fn find_subscription(&self, slot: ConnSlot, sid: &[u8]) -> Option<SubscriptionId> {
        self.conns.sessions.known(slot)?.sids.find(&self.routing.router.subscriptions, sid)
    }

    pub(crate) fn subscribe_client(&mut self, slot: ConnSlot, key: InterestKey<'_>, sid: &[u8]) {
        let id = self.routing.router.subscribe(Subscription {
            owner: Owner::Client(slot),
            account: key.account,
            weight: 1,
            sid: sid.into(),
            subject: key.subject.into(),
            queue: key.queue.map(Into::into),
            max: 0,
            delivered: 0,
        });
        if let Some(client) = self.conns.sessions.known_mut(slot) {
            client.sids.insert(&self.routing.router.subscriptions, id, self.cx.seed);
        }
        self.telemetry.accounts.of(key.account).subscriptions += 1;
        // This also announces a queue member's limit, which must precede its interest.
        self.subscribe_shadows(id);
        self.announce_client(slot, key, 1);
    }

    /// Removes a client's subscription.
    pub(crate) fn end_subscription(&mut self, slot: ConnSlot, id: SubscriptionId) {
        let Some(subscription) = self.routing.router.unsubscribe(id) else { return };
        if let Some(client) = self.conns.sessions.get(slot) {
            self.conns.tracer(self.cx).ended(client, &subscription.sid);
        }
        if let Some(client) = self.conns.sessions.get_mut(slot) {
            client.sids.remove(id, &subscription.sid);
        }
        self.telemetry.accounts.of(subscription.account).subscriptions -= 1;
        self.announce_client(slot, subscription.key(), -1);
        self.unsubscribe_shadows(id);
        self.withdraw_limit(id);
        // If this was the inbox of a JetStream pull request that went through an import, end that
        // request.
        self.end_abandoned_pulls(subscription.key());
    }

    /// Removes a subscription that has reached its auto-unsubscribe limit.
    pub(crate) fn end_exhausted(&mut self, id: SubscriptionId) {
        let subscription = self.routing.router.subscriptions.get(id.index());
        if let Some(Owner::Client(slot)) = subscription.map(|subscription| subscription.owner) {
            self.end_subscription(slot, id);
        }
    }

    /// Announces that a client has added (`change` is 1) or removed (-1) a subscription. The
    /// client's next PONG waits until the other shards know, and with `sub_barrier: cluster` the
    /// other servers too.
    pub(crate) fn announce_client(&mut self, slot: ConnSlot, key: InterestKey<'_>, change: i32) {
        let shards = self.announce(key, change);
        if let Some(client) = self.conns.sessions.get_mut(slot) {
            client.touched_cluster = self.cx.options.routes.barrier;
            client.publisher.touched_shards |= shards;
        }
    }

    /// Adds an internal subscription without announcing it. The caller does that, if necessary.
    pub(crate) fn subscribe_internal(
        &mut self,
        internal: InternalId,
        key: InterestKey<'_>,
    ) -> SubscriptionId {
        self.routing.internal_subscriptions += 1;
        let id = self.routing.router.subscribe(Subscription {
            owner: Owner::Internal(internal),
            account: key.account,
            weight: 1,
            sid: Box::default(),
            subject: key.subject.into(),
            queue: key.queue.map(Into::into),
            max: 0,
            delivered: 0,
        });
        self.subscribe_shadows(id);
        id
    }

    /// Removes an internal subscription that was announced.
    pub(crate) fn unsubscribe_internal(&mut self, id: SubscriptionId) {
        if let Some(subscription) = self.remove_internal(id) {
            self.announce(subscription.key(), -1);
        }
    }

    /// Removes an internal subscription without telling other shards or servers.
    pub(crate) fn remove_internal(&mut self, id: SubscriptionId) -> Option<Subscription> {
        let subscription = self.routing.router.unsubscribe(id)?;
        self.routing.internal_subscriptions -= 1;
        self.unsubscribe_shadows(id);
        Some(subscription)
    }
}

impl Connections {
    /// Whether a client has reached its subscription limit.
    pub(crate) fn is_at_subscription_limit(&self, cx: &Context, client: &Session) -> bool {
        let own = client.limits.subscriptions.map_or(usize::MAX, |max| max as usize);
        let server = Some(cx.options.limits.max_subscriptions).filter(|max| *max > 0);
        client.sids.len() >= own.min(server.unwrap_or(usize::MAX))
    }
}
