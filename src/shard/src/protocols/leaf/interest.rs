//! Interest to and from leaf node connections.

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::{AccountId, ConnId, ConnSlot, SubscriptionId};
use ringmesh_conn::Disconnect;
use ringmesh_conn::leaf::{self, InterestChange, InterestVerdict, Recipient};
use ringmesh_proto::encode::Violation;
use ringmesh_proto::route::{Interest, encode_leaf_interest, interest_len_max};
use ringmesh_routing::outbound::LinkTable;
use ringmesh_routing::router::{InterestKey, Sum};
use ringmesh_routing::sublist::Owner;

use super::actions::run;
use super::{InterestSource, touch_shards};
use crate::Engine;

/// Registers a connection, and starts sending it interest at the end of the turn.
pub(super) fn register(engine: &mut Engine, slot: ConnSlot) {
    // Every reload refreshes the implicit interest, so only that of the first options can be
    // missing.
    if engine.leafs.advertiser.implicit().is_none() {
        refresh_imports(engine);
    }
    let Some(session) = engine.sessions.get_mut(slot) else { return };
    let account = session.account;
    let subject = leaf::loop_subject(session, &engine.shared.leafs, &mut engine.secrets);
    let key = InterestKey { account, subject: &subject, queue: None };
    write_interest(&mut engine.links, slot, key, 1);
    engine.leafs.advertiser.add(account, engine.links.token(slot));
    engine.account_counters.of(account).leafs += 1;
}

/// Unregisters a closed connection. Returns its subscriptions for teardown.
pub(crate) fn unregister(
    engine: &mut Engine,
    slot: ConnSlot,
    account: AccountId,
) -> Vec<SubscriptionId> {
    if !engine.leafs.advertiser.remove(account, slot) {
        // A connection that never registered has no subscriptions to search for.
        return Vec::new();
    }
    engine.account_counters.of(account).leafs -= 1;
    engine.router.detach_interest(|owner| owner == Owner::Leaf(slot))
}

/// Updates the interest that is advertised for mappings and service imports.
pub(crate) fn refresh_imports(engine: &mut Engine) {
    let current = leaf::implicit_interest(&engine.options);
    for (account, subject, change) in engine.leafs.advertiser.set_implicit(current) {
        let key = InterestKey { account, subject: &subject, queue: None };
        engine.update_total_interest(key, change, InterestSource::Accounts);
    }
}

/// Handles `LS+` or `LS-`.
pub(super) fn on_interest(
    engine: &mut Engine,
    slot: ConnSlot,
    interest: &Interest<'_>,
) -> Result<(), Disconnect> {
    let Some(session) = engine.sessions.get_mut(slot) else { return Ok(()) };
    session.publisher.active_at = engine.now;
    match leaf::judge_interest(interest, session, engine.options.limits.max_subscriptions) {
        InterestVerdict::Apply(key, weight) => set_interest(engine, slot, key, weight),
        InterestVerdict::Ignore => {}
        InterestVerdict::Invalid => engine.refuse(slot, ErrorText::InvalidSubject),
        InterestVerdict::OverLimit => {
            engine.log_subscription_limit(slot);
            engine.refuse(slot, ErrorText::MaxSubscriptionsExceeded);
        }
        InterestVerdict::Denied => {
            let violation = Violation::Subscription { subject: interest.subject, queue: None };
            engine.deny(slot, violation, b"");
            return Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None });
        }
        InterestVerdict::Loop => {
            return run(engine, slot, |leafs, _, view, out| Err(leafs.on_loop(slot, view, out)));
        }
    }
    Ok(())
}

/// Sets the weight of a peer's interest, and propagates the change.
fn set_interest(engine: &mut Engine, slot: ConnSlot, key: InterestKey<'_>, weight: u32) {
    let leaf = engine.sessions.get(slot).and_then(|session| session.state.leaf());
    let Some(cluster) = leaf.map(|leaf| leaf.cluster) else { return };
    let before = engine.set_leaf_interest(slot, key, weight);
    if weight == 0 {
        engine.end_abandoned_pulls(key);
    }
    engine.propagate_leaf_interest(cluster, key, weight.cast_signed() - before.cast_signed());
    let others = engine.mail.others();
    touch_shards(engine, slot, others);
    if let Some(session) = engine.sessions.get_mut(slot) {
        let conn = ConnId { shard: engine.mail.shard, token: engine.links.token(slot) };
        leaf::record_interest(session, conn, &engine.shared.leafs, before, weight);
    }
}

/// Sends a change of the total interest to the leaf nodes outside the origin cluster `from`.
pub(crate) fn send_interest(
    engine: &mut Engine,
    key: InterestKey<'_>,
    from: Option<u32>,
    before: Sum,
    after: Sum,
) {
    let Engine { leafs, sessions, interest, router, links, .. } = engine;
    leafs.advertiser.on_change(
        &InterestChange { key, from, before, after },
        |slot| Recipient::of(sessions.get(slot)?, interest, &router.origins),
        |slot, weight| {
            write_interest(links, slot, key, weight);
        },
    );
}

/// Sends the next batch of one pending interest sync.
pub(crate) fn continue_sync(engine: &mut Engine) {
    let Engine { leafs, sessions, interest, router, links, counters, .. } = engine;
    let Some(token) = leafs.advertiser.next_sync() else { return };
    let slot = ConnSlot::of(token);
    let recipient = match sessions.get(slot) {
        Some(session) if links.is_live(token) => Recipient::of(session, interest, &router.origins),
        _ => None,
    };
    leafs.advertiser.continue_sync(&interest.total, recipient, |key, weight| {
        counters.interest_announced += u64::from(write_interest(links, slot, key, weight));
    });
}

/// Queues `LS+`, or `LS-` for weight 0. Returns false if the connection takes no more output.
fn write_interest(
    links: &mut LinkTable,
    slot: ConnSlot,
    key: InterestKey<'_>,
    weight: u32,
) -> bool {
    let Some((link, pool)) = links.writer(slot) else { return false };
    let capacity = interest_len_max(None, None, key.subject, key.queue);
    link.queue
        .write(pool, capacity, |out| encode_leaf_interest(out, key.subject, key.queue, weight));
    true
}
