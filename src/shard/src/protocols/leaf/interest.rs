//! Interest to and from leaf node connections.
//!
//! Each side tells the other which subjects it has subscribers for, with `LS+` and `LS-`. For a
//! queue group the line has a weight. A new connection first gets a sync of its account's interest,
//! one batch per turn. After that it gets each change.
//!
//! We also advertise *implicit* interest in the subjects of mappings and service imports. They have
//! no subscription, but their messages must come here to be mapped or imported.

use ringmesh_auth::permissions::{Rule, namespace};
use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::{AccountId, ConnId, ConnSlot, SubscriptionId};
use ringmesh_base::slot_index::IntoSlots;
use ringmesh_conn::Disconnect;
use ringmesh_conn::leaf::{self, InterestChange, InterestVerdict, Recipient};
use ringmesh_proto::encode::Violation;
use ringmesh_proto::route::{Interest, encode_leaf_interest, interest_len_max};
use ringmesh_routing::outbound::LinkTable;
use ringmesh_routing::router::{InterestKey, Sum};

use super::InterestSource;
use crate::drivers::{Closer, LeafDriver, Subscriptions};
use crate::telemetry::protocol_trace::{LinkTracer, Tracer};

impl LeafDriver<'_> {
    /// Registers a connection, and starts sending it interest at the end of the turn.
    pub(super) fn register(&mut self, slot: ConnSlot) {
        // Every reload computes the implicit interest. It can be missing only if there has been no
        // reload since startup.
        if self.peers.leafs.advertiser.implicit().is_none() {
            refresh_imports(&mut self.subscriptions());
        }
        let tracer = self.conns.tracer(self.cx).link(slot);
        let Some(session) = self.conns.sessions.known_mut(slot) else { return };
        let account = session.account;
        // Two special subscriptions go first. The loop subject is random and unique to this server
        // and account, so if a peer ever advertises it to us, the leaf node connections form a
        // loop.
        let subject = leaf::loop_subject(session, &self.cx.shared.leafs, &mut self.cx.secrets);
        let offer = leaf::api_offer(session, &self.cx.options);
        for subject in offer.into_iter().chain([&*subject]) {
            let key = InterestKey { account, subject, queue: None };
            write_interest(&mut self.conns.links, slot, &tracer, key, 1);
        }
        self.peers.leafs.advertiser.add(account, self.conns.links.token(slot));
        self.telemetry.accounts.of(account).leafs += 1;
        if self.cx.options.mqtt.is_some() {
            self.explain_mqtt_permissions(slot, b"$MQTT.>");
        }
    }

    /// Logs the remedy if the allow lists of a connection keep MQTT's streams apart. Neither side
    /// then learns of the other's interest, so no message is ever refused that the log could name.
    fn explain_mqtt_permissions(&mut self, slot: ConnSlot, filter: &[u8]) {
        let session = self.conns.sessions.known(slot);
        let permissions = session.and_then(|session| session.permissions.as_ref());
        if permissions.is_some_and(|permissions| permissions.omits_mqtt()) {
            self.recorder().log_rule(slot, filter, Rule::LeafMqtt);
        }
    }

    /// Handles `LS+` or `LS-`.
    pub(super) fn on_interest(
        &mut self,
        slot: ConnSlot,
        interest: &Interest<'_>,
    ) -> Result<(), Disconnect> {
        if interest.add && namespace::has_mqtt_prefix(interest.subject) {
            self.explain_mqtt_permissions(slot, interest.subject);
        }
        let Some(session) = self.conns.sessions.known_mut(slot) else { return Ok(()) };
        session.publisher.active_at = self.cx.now;
        match leaf::judge_interest(interest, session, self.cx.options.limits.max_subscriptions) {
            InterestVerdict::Apply(key, weight) => self.set_interest(slot, key, weight),
            InterestVerdict::Ignore => {}
            InterestVerdict::Invalid => {
                self.recorder().log_rule(slot, interest.subject, Rule::InterestBounds);
                self.responder().refuse(slot, ErrorText::InvalidSubject);
            }
            InterestVerdict::OverLimit => {
                self.recorder().log_subscription_limit(slot);
                self.responder().refuse(slot, ErrorText::MaxSubscriptionsExceeded);
            }
            InterestVerdict::Denied => {
                let violation = Violation::Subscription { subject: interest.subject, queue: None };
                self.responder().deny(slot, violation, b"");
                return Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None });
            }
            InterestVerdict::Loop => {
                return self.run(slot, |leafs, _, view, out| Err(leafs.on_loop(slot, view, out)));
            }
        }
        Ok(())
    }

    /// Sets the weight of a peer's interest, and propagates the change.
    fn set_interest(&mut self, slot: ConnSlot, key: InterestKey<'_>, weight: u32) {
        let leaf = self.conns.sessions.known(slot).and_then(|session| session.state.leaf());
        let Some(cluster) = leaf.map(|leaf| leaf.cluster) else { return };
        self.subscriptions().note_peer(slot);
        let before = self.subscriptions().set_leaf_interest(slot, key, weight);
        self.subscriptions().detect_resolver(slot, key, before, weight);
        // The subject may have been the inbox of a pull request to another account's consumer.
        // Nobody would receive that request's messages now.
        if weight == 0 {
            self.subscriptions().end_abandoned_pulls(key);
        }
        self.subscriptions().propagate_leaf_interest(
            cluster,
            key,
            weight.cast_signed() - before.cast_signed(),
        );
        let others = self.cx.mail.others();
        // The peer's next PONG waits until the other shards have applied this change.
        self.conns.touch_shards(slot, others);
        if let Some(session) = self.conns.sessions.known_mut(slot) {
            let conn = ConnId { shard: self.cx.mail.shard, token: self.conns.links.token(slot) };
            leaf::record_interest(session, conn, &self.cx.shared.leafs, before, weight);
        }
    }

    /// Sends the next batch of one pending interest sync.
    pub(crate) fn continue_sync(&mut self) {
        let (leafs, sessions, links) =
            (&mut self.peers.leafs, &self.conns.sessions, &mut self.conns.links);
        let (interest, router) = (&self.routing.interest, &self.routing.router);
        let Some(token) = leafs.advertiser.next_sync() else { return };
        let slot = ConnSlot::of(token);
        let recipient = match sessions.get(slot) {
            Some(session) if links.is_live(token) => {
                Recipient::of(session, interest, &router.origins)
            }
            _ => None,
        };
        let tracer = Tracer::new(sessions, &self.cx.options).link(slot);
        leafs.advertiser.continue_sync(&interest.total, recipient, |key, weight| {
            self.telemetry.counters.interest_announced += 1;
            write_interest(links, slot, &tracer, key, weight);
        });
    }
}

/// Unregisters a closed connection. Returns its subscriptions for teardown.
pub(crate) fn unregister(
    closer: &mut Closer<'_>,
    slot: ConnSlot,
    account: AccountId,
) -> IntoSlots<SubscriptionId> {
    // A connection that never registered was not counted.
    if closer.peers.leafs.advertiser.remove(account, slot) {
        closer.telemetry.accounts.of(account).leafs -= 1;
    }
    closer.routing.router.detach_interest(slot)
}

/// Updates the interest that is advertised for mappings and service imports.
pub(crate) fn refresh_imports(subscriptions: &mut Subscriptions<'_>) {
    let current = leaf::implicit_interest(&subscriptions.cx.options);
    for (account, subject, change) in subscriptions.peers.leafs.advertiser.set_implicit(current) {
        let key = InterestKey { account, subject: &subject, queue: None };
        subscriptions.update_total_interest(key, change, InterestSource::Accounts);
    }
}

/// Sends a change of the total interest to the leaf nodes outside the origin cluster `from`.
pub(crate) fn send_interest(
    subscriptions: &mut Subscriptions<'_>,
    key: InterestKey<'_>,
    from: Option<u32>,
    before: Sum,
    after: Sum,
) {
    let (leafs, sessions, links) = (
        &mut subscriptions.peers.leafs,
        &subscriptions.conns.sessions,
        &mut subscriptions.conns.links,
    );
    let (interest, router) = (&subscriptions.routing.interest, &subscriptions.routing.router);
    let tracer = Tracer::new(sessions, &subscriptions.cx.options);
    leafs.advertiser.on_change(
        &InterestChange { key, from, before, after },
        |slot| Recipient::of(sessions.get(slot)?, interest, &router.origins),
        |slot, weight| {
            write_interest(links, slot, &tracer.link(slot), key, weight);
        },
    );
}

/// Queues `LS+`, or `LS-` for weight 0.
fn write_interest(
    links: &mut LinkTable,
    slot: ConnSlot,
    tracer: &LinkTracer,
    key: InterestKey<'_>,
    weight: u32,
) {
    let Some((link, pool)) = links.known_writer(slot) else { return };
    let capacity = interest_len_max(None, None, key.subject, key.queue);
    let encode = |out: &mut Vec<u8>| encode_leaf_interest(out, key.subject, key.queue, weight);
    tracer.sent(encode);
    link.queue.write(pool, capacity, encode);
}
