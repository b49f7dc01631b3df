//! SUB and UNSUB, with their permission and limit checks.

use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::close::ErrorText;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::subject::{self, Filter, Name};
use ringmesh_proto::encode::Violation;
use ringmesh_routing::router::{InterestKey, fence};

use crate::Engine;

/// Whether only servers may join a queue group.
fn is_reserved_group(name: &[u8]) -> bool {
    [subject::RESERVED_QUEUE, subject::API_QUEUE].iter().any(|group| name == group.as_bytes())
        || fence::is_group(name)
}

pub(super) fn on_subscribe(
    engine: &mut Engine,
    slot: ConnSlot,
    subject: &[u8],
    queue: Option<&[u8]>,
    sid: &[u8],
) {
    let now = engine.now;
    let Some(client) = engine.sessions.get_mut(slot) else { return };
    client.publisher.active_at = now;
    let account = client.account;
    let is_restricted = client.permissions.is_some();
    if queue.is_some_and(is_reserved_group)
        || Namespace::of(account, subject) == Namespace::Replication
        || (is_restricted && !engine.may_subscribe(slot, subject, queue))
    {
        return engine.deny(slot, Violation::Subscription { subject, queue }, sid);
    }
    let limits = &engine.options.limits;
    if limits.max_sub_tokens > 0 && subject::token_count(subject) > limits.max_sub_tokens {
        return engine.deny(slot, Violation::TooManyTokens(subject), sid);
    }
    if engine.sessions.get(slot).is_some_and(|client| engine.is_at_subscription_limit(client)) {
        engine.log_subscription_limit(slot);
        return engine.refuse(slot, ErrorText::MaxSubscriptionsExceeded);
    }
    if engine.find_subscription(slot, sid).is_none() {
        let queue = queue.map(Name::parse).transpose();
        let (Ok(subject), Ok(queue)) = (Filter::parse(subject), queue) else {
            return engine.refuse(slot, ErrorText::InvalidSubject);
        };
        engine.subscribe_client(slot, InterestKey { account, subject, queue }, sid);
    }
    engine.acknowledge(slot);
}

pub(super) fn on_unsubscribe(engine: &mut Engine, slot: ConnSlot, sid: &[u8], max: u64) {
    let now = engine.now;
    let Some(client) = engine.sessions.get_mut(slot) else { return };
    client.publisher.active_at = now;
    let account = client.account;
    if let Some(id) = engine.find_subscription(slot, sid) {
        let subscription = &mut engine.router.subscriptions[id.index()];
        if max > subscription.delivered {
            subscription.max = max;
            // The fast path does not count deliveries, so cached recipients are now invalid.
            engine.router.invalidate(account);
        } else {
            engine.end_subscription(slot, id);
        }
    }
    engine.acknowledge(slot);
}
