//! SUB and UNSUB, and subscriptions that end by themselves.

use crate::auth::permissions::namespace::Namespace;
use crate::base::close::ErrorText;
use crate::base::ids::{ConnSlot, SubscriptionId};
use crate::base::subject::{self, Filter, Name};
use crate::conn::Client;
use crate::proto::encode::Violation;
use crate::routing::router::InterestKey;
use crate::routing::sublist::{Owner, Subscription};

use super::Engine;

impl Engine {
    pub(super) fn on_subscribe(
        &mut self,
        slot: ConnSlot,
        subject: &[u8],
        queue: Option<&[u8]>,
        sid: &[u8],
    ) {
        let Some(client) = self.sessions.client_mut(slot) else { return };
        client.publisher.active_at = self.now;
        let (account, is_restricted) = (client.account, client.permissions.is_some());
        if queue == Some(subject::RESERVED_QUEUE.as_bytes())
            || Namespace::of(account, subject) == Namespace::Replication
            || (is_restricted && !self.may_subscribe(slot, subject, queue))
        {
            return self.deny(slot, Violation::Subscription { subject, queue }, sid);
        }
        let limits = &self.options.limits;
        if limits.max_sub_tokens > 0 && subject::token_count(subject) > limits.max_sub_tokens {
            return self.deny(slot, Violation::TooManyTokens(subject), sid);
        }
        if self.sessions.client(slot).is_some_and(|client| self.has_all_subscriptions(client)) {
            self.log_subscription_limit(slot);
            return self.refuse(slot, ErrorText::MaxSubscriptionsExceeded);
        }
        if self.find_subscription(slot, sid).is_none() {
            let queue = queue.map(Name::parse).transpose();
            let (Ok(subject), Ok(queue)) = (Filter::parse(subject), queue) else {
                return self.refuse(slot, ErrorText::InvalidSubject);
            };
            self.subscribe_client(slot, InterestKey { account, subject, queue }, sid);
        }
        self.acknowledge(slot);
    }

    /// Whether a client has as many subscriptions as it may have.
    pub(super) fn has_all_subscriptions(&self, client: &Client) -> bool {
        let own = client.limits.subscriptions.map_or(usize::MAX, |max| max as usize);
        let server = Some(self.options.limits.max_subscriptions).filter(|max| *max > 0);
        client.sids.len() >= own.min(server.unwrap_or(usize::MAX))
    }

    /// A client's subscription of that name.
    pub(super) fn find_subscription(&self, slot: ConnSlot, sid: &[u8]) -> Option<SubscriptionId> {
        self.sessions.client(slot)?.sids.find(&self.router.subscriptions, sid)
    }

    pub(super) fn subscribe_client(&mut self, slot: ConnSlot, key: InterestKey<'_>, sid: &[u8]) {
        let id = self.router.subscribe(Subscription {
            owner: Owner::Client(slot),
            account: key.account,
            weight: 1,
            sid: sid.into(),
            subject: key.subject.into(),
            queue: key.queue.map(Into::into),
            max: 0,
            delivered: 0,
        });
        if let Some(client) = self.sessions.client_mut(slot) {
            client.sids.insert(&self.router.subscriptions, id, self.seed);
        }
        self.tallies.of(key.account).subscriptions += 1;
        self.announce_client(slot, key, 1);
        if !self.options.accounts.get(key.account).streams.is_empty() {
            self.subscribe_shadows(slot, id);
        }
    }

    pub(super) fn on_unsubscribe(&mut self, slot: ConnSlot, sid: &[u8], max: u64) {
        let Some(client) = self.sessions.client_mut(slot) else { return };
        client.publisher.active_at = self.now;
        let account = client.account;
        if let Some(id) = self.find_subscription(slot, sid) {
            let subscription = &mut self.router.subscriptions[id.index()];
            if max > subscription.delivered {
                subscription.max = max;
                // Repeated messages are not counted one by one: the subscription leaves their short way.
                self.router.invalidate(account);
            } else {
                self.end_subscription(slot, id);
            }
        }
        self.acknowledge(slot);
    }

    /// Removes a client's subscription.
    pub(super) fn end_subscription(&mut self, slot: ConnSlot, id: SubscriptionId) {
        let Some(subscription) = self.router.unsubscribe(id) else { return };
        if let Some(client) = self.sessions.client(slot) {
            self.trace_ended(client, &subscription.sid);
        }
        if let Some(client) = self.sessions.client_mut(slot) {
            client.sids.remove(id, &subscription.sid);
        }
        self.tallies.of(subscription.account).subscriptions -= 1;
        self.announce_client(slot, subscription.key(), -1);
        self.unsubscribe_shadows(id);
    }

    /// Removes a subscription that has had its last message.
    pub(super) fn end_exhausted(&mut self, id: SubscriptionId) {
        let subscription = self.router.subscriptions.get(id.index());
        if let Some(Owner::Client(slot)) = subscription.map(|subscription| subscription.owner) {
            self.end_subscription(slot, id);
        }
    }

    /// A client wants more, or less, of something. Its next PONG waits until others know it.
    pub(super) fn announce_client(&mut self, slot: ConnSlot, key: InterestKey<'_>, change: i32) {
        let shards = self.announce(key, change);
        if let Some(client) = self.sessions.client_mut(slot) {
            client.touched_cluster = self.options.routes.barrier;
            client.publisher.touched_shards |= shards;
        }
    }

    /// Adds a subscription of the server itself; returns its id.
    pub(super) fn subscribe_internal(
        &mut self,
        number: u32,
        key: InterestKey<'_>,
    ) -> SubscriptionId {
        self.internal_subscriptions += 1;
        self.router.subscribe(Subscription {
            owner: Owner::Internal(number),
            account: key.account,
            weight: 1,
            sid: Box::default(),
            subject: key.subject.into(),
            queue: key.queue.map(Into::into),
            max: 0,
            delivered: 0,
        })
    }
}
