//! Interest propagation over leaf node connections.
//!
//! A leaf node receives the total interest of its account, minus that of its own origin cluster.

use std::sync::Arc;

use base::close::ErrorText;
use base::ids::{AccountId, ConnSlot, SubscriptionId};
use base::subject::FilterBuf;
use proto::route::{Interest, encode_leaf_interest, interest_len_max};
use routing::outbound::{Link, Pool};
use routing::router::{InterestKey, OriginClusters, Sum, is_jetstream_subject, must_announce};
use routing::sublist::Owner;

use super::context::LeafContext;
use super::loop_detection::loop_subject;
use super::permissions::{GATEWAY_REPLIES, authorize_interest, may_publish_to};
use super::session::Leaf;
use crate::peer::{
    InterestSource, InterestTables, SYNC_BATCH_SIZE, SyncCursor, touch_shards, weight_of,
};
use crate::{Disconnect, note_interest};

/// Caps the queue weight from a leaf node, so that sums cannot overflow.
const WEIGHT_MAX: u32 = 1 << 12;

/// Registers a leaf node and starts sending it interest at the end of the turn.
pub(super) fn register(ctx: &mut impl LeafContext, slot: ConnSlot, account: AccountId) {
    refresh_imports(ctx);
    let subject = loop_subject(ctx, account);
    if let Some((link, pool)) = ctx.links_mut().writer(slot) {
        write_interest(link, pool, InterestKey { account, subject: &subject, queue: None }, 1);
    }
    ctx.leafs_mut().joined.push(slot);
    *ctx.leaf_count_mut(account) += 1;
    let leaf = ctx.links().token(slot);
    ctx.leafs_mut().syncs.push_back(SyncCursor::new(leaf));
}

/// Unregisters a closed leaf node. Returns its subscriptions for teardown.
pub fn unregister(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    account: AccountId,
) -> Vec<SubscriptionId> {
    let before = ctx.leafs().len();
    ctx.leafs_mut().joined.retain(|other| *other != slot);
    *ctx.leaf_count_mut(account) -= (before - ctx.leafs().len()) as u64;
    ctx.router_mut().detach_interest(|owner| owner == Owner::Leaf(slot))
}

/// Updates the interest that is advertised for mappings and service imports.
pub fn refresh_imports(ctx: &mut impl LeafContext) {
    let accounts = Arc::clone(&ctx.options().accounts);
    let now: Vec<(AccountId, FilterBuf)> = accounts
        .iter()
        .flat_map(|(id, account)| {
            // A server that extends JetStream applies its own imports of these subjects.
            let is_offered = move |subject: &&str| {
                account.shares_jetstream_api() || !is_jetstream_subject(id, subject.as_bytes())
            };
            let services = account.services.iter().map(|it| it.local()).filter(is_offered);
            let mapped = account.mappings.iter().map(|mapping| mapping.source());
            let replies = ctx.options().has_gateways().then_some(GATEWAY_REPLIES);
            // In a cluster the API is an implicit import, without a subscriber in the account.
            let has_api = account.jetstream && ctx.options().routes.enabled;
            let api = (has_api && account.shares_jetstream_api()).then_some("$JS.API.>");
            let subjects = services.chain(mapped).chain(replies).chain(api);
            subjects.filter_map(move |subject| Some((id, FilterBuf::new(subject).ok()?)))
        })
        .collect();
    if ctx.leafs().imports == now {
        return;
    }
    let before = std::mem::replace(&mut ctx.leafs_mut().imports, now.clone());
    let changes = now.iter().map(|it| (it, 1)).chain(before.iter().map(|it| (it, -1)));
    for ((account, subject), change) in changes {
        let key = InterestKey { account: *account, subject, queue: None };
        ctx.update_total_interest(key, change, InterestSource::Accounts);
    }
}

/// Handles `LS+` or `LS-`.
pub(super) fn on_interest(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    interest: &Interest<'_>,
) -> Result<(), Disconnect> {
    let parts = ctx.parts();
    let Some(session) = parts.sessions.get_mut(slot) else { return Ok(()) };
    session.publisher.active_at = parts.now;
    let account = session.account;
    let Some(leaf) = session.state.leaf() else { return Ok(()) };
    let (cluster, count) = (leaf.cluster, leaf.subscriptions);
    let Interest { add, subject, queue, .. } = *interest;
    let Ok(key) = InterestKey::new(account, subject, queue) else {
        ctx.refuse(slot, ErrorText::InvalidSubject);
        return Ok(());
    };
    // A leaf node must not compete with a stream for its messages.
    if key.is_fence() {
        return Ok(());
    }
    if add && !authorize_interest(ctx, slot, account, subject, queue)? {
        return Ok(());
    }
    if add && enforce_subscription_limit(ctx, slot, count) {
        return Ok(());
    }
    let weight = weight_of(interest, 1..=WEIGHT_MAX);

    let before = ctx.set_leaf_interest(slot, key, weight);
    ctx.propagate_leaf_interest(cluster, key, weight.cast_signed() - before.cast_signed());
    touch_shards(ctx, slot, ctx.other_shards());
    let session = ctx.sessions_mut().get_mut(slot);
    if let Some(leaf) = session.and_then(|session| session.state.leaf_mut()) {
        note_interest(&mut leaf.subscriptions, before, weight);
        if add
            && !std::mem::replace(&mut leaf.has_subscribed, true)
            && let Some(leaf) = ctx.sessions().get(slot).and_then(|it| it.state.leaf())
        {
            ctx.leaf_registry().of(account).note_subscribed(ctx.conn_id(slot), &leaf.connect);
        }
    }
    Ok(())
}

/// Sends `-ERR` and returns true if the leaf node is at its subscription limit.
fn enforce_subscription_limit(ctx: &mut impl LeafContext, slot: ConnSlot, count: u32) -> bool {
    let max = ctx.options().limits.max_subscriptions;
    let own = ctx.sessions().get(slot).and_then(|session| session.limits.subscriptions);
    let is_full = (max > 0 && count as usize >= max) || own.is_some_and(|max| count >= max);
    if is_full {
        ctx.log_subscription_limit(slot);
        ctx.refuse(slot, ErrorText::MaxSubscriptionsExceeded);
    }
    is_full
}

/// Sends a change of the total interest to the leaf nodes outside the origin cluster `from`.
pub fn send_interest(
    ctx: &mut impl LeafContext,
    key: InterestKey<'_>,
    from: Option<u32>,
    before: Sum,
    after: Sum,
) {
    let (leafs, tables, parts) = ctx.split_leafs();
    for slot in &leafs.joined {
        let Some(session) = parts.sessions.get(*slot) else { continue };
        let Some(leaf) = session.state.leaf().filter(|_| session.account == key.account) else {
            continue;
        };
        let is_excluded = |from: u32| from == leaf.cluster || leaf.connect.isolate;
        let permissions = session.permissions.as_deref();
        if from.is_some_and(is_excluded) || !may_publish_to(leaf, permissions, &key) {
            continue;
        }
        let before = advertised_weight(tables, &parts.router.origins, leaf, key, before);
        let after = advertised_weight(tables, &parts.router.origins, leaf, key, after);
        if must_announce(&key, before, after)
            && let Some((link, pool)) = parts.links.writer(*slot)
        {
            write_interest(link, pool, key, after);
        }
    }
}

/// Sends the next batch of one pending interest sync.
pub fn continue_sync(ctx: &mut impl LeafContext) {
    let (leafs, tables, parts) = ctx.split_leafs();
    let Some(mut sync) = leafs.syncs.pop_front() else { return };
    let slot = ConnSlot::of(sync.conn);
    if !parts.links.is_live(sync.conn) {
        return;
    }
    let Some(session) = parts.sessions.get(slot) else { return };
    let Some(leaf) = session.state.leaf() else { return };
    let batch = sync.advance(&tables.total, SYNC_BATCH_SIZE);
    for (key, sum) in tables.total.range(batch.entries) {
        let weight = advertised_weight(tables, &parts.router.origins, leaf, key, sum);
        if key.account == session.account
            && weight > 0
            && may_publish_to(leaf, session.permissions.as_deref(), &key)
            && let Some((link, pool)) = parts.links.writer(slot)
        {
            parts.counters.interest_announced += 1;
            write_interest(link, pool, key, weight);
        }
    }
    if !batch.is_last {
        leafs.syncs.push_back(sync);
    }
}

/// Queues `LS+`, or `LS-` for weight 0.
fn write_interest(link: &mut Link, pool: &mut Pool, key: InterestKey<'_>, weight: u32) {
    let capacity = interest_len_max(None, None, key.subject, key.queue);
    link.queue
        .write(pool, capacity, |out| encode_leaf_interest(out, key.subject, key.queue, weight));
}

/// The subscriber count to advertise to a leaf node. A hub sees only this server's interest.
fn advertised_weight(
    tables: &InterestTables,
    origins: &OriginClusters,
    leaf: &Leaf,
    key: InterestKey<'_>,
    interest: Sum,
) -> u32 {
    if key.is_fence() {
        return 0;
    }
    let cluster = origins.get(leaf.cluster);
    let excluded =
        if leaf.connect.isolate { tables.leafs.sum(key) } else { cluster.interest.sum(key) };
    if cluster.is_hub() {
        interest.own.saturating_sub(excluded.own)
    } else {
        interest.all().saturating_sub(excluded.all())
    }
}
