//! Interest updates sent and received over routes.

use auth::account::Accounts;
use base::close::ErrorText;
use base::ids::{AccountId, ConnSlot};
use base::subject::{Name, SubjectError};
use proto::encode;
use proto::route::{Interest, encode_interest, interest_len_max};
use routing::outbound::{Link, Pool};
use routing::router::{InterestKey, must_announce};
use routing::sublist::Owner;

use super::context::RouteContext;
use super::session::RoutePhase;
use crate::note_interest;
use crate::peer::{touch_shards, weight_of};

/// Handles `RS+`, `RS-`, `LS+` or `LS-` from a route.
pub(super) fn on_interest(ctx: &mut impl RouteContext, slot: ConnSlot, interest: &Interest<'_>) {
    let parts = ctx.parts();
    let Some(route) = parts.sessions.route_mut(slot) else { return };
    route.publisher.active_at = parts.now;
    if route.phase != RoutePhase::Registered {
        return;
    }
    // An unknown account has no local clients.
    let Some(account) = account_of(ctx, slot, interest.account) else { return };
    let key = match InterestKey::new(account, interest.subject, interest.queue) {
        Ok(key) => key,
        Err(SubjectError::Token) => {
            return ctx.send(slot, |out| encode::error(out, ErrorText::InvalidSubscription));
        }
        // The peer may have laxer limits, and an error would make it close the route.
        Err(_) => return,
    };
    if !ctx.options().routes.export.permits(interest.subject) {
        return;
    }
    // The clients of other servers must not compete with a stream for its messages.
    if key.is_fence() && !ctx.links().at(slot).is_some_and(|link| link.kind.supports_fences()) {
        return;
    }
    let weight = weight_of(interest, 0..=u32::MAX);
    if interest.leaf {
        let before = ctx.set_routed_leaf_interest(slot, interest.origin, key, weight);
        count_subscription(ctx, slot, before, weight);
        return touch_shards(ctx, slot, ctx.other_shards());
    }
    apply_interest(ctx, slot, key, weight);
}

/// Sets a route's interest, and defers its next PONG until the other shards have it.
pub(super) fn apply_interest(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    key: InterestKey<'_>,
    weight: u32,
) {
    set_route_interest(ctx, slot, key, weight);
    let others = ctx.other_shards();
    if let Some(publisher) = ctx.sessions_mut().publisher_mut(slot) {
        publisher.touched_shards = others;
    }
}

/// Sets the weight of a route's subscription and propagates the change.
fn set_route_interest(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    key: InterestKey<'_>,
    weight: u32,
) {
    let before = ctx.router_mut().set_interest(Owner::Route(slot), key, weight);
    count_subscription(ctx, slot, before, weight);
    ctx.propagate_route_interest(key, weight.cast_signed().wrapping_sub(before.cast_signed()));
}

pub(super) fn count_subscription(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    before: u32,
    weight: u32,
) {
    if let Some(route) = ctx.sessions_mut().route_mut(slot) {
        note_interest(&mut route.subscriptions, before, weight);
    }
}

/// The account of a route operation, or `None` if it is unknown.
pub(super) fn account_of(
    ctx: &impl RouteContext,
    slot: ConnSlot,
    named: Option<&[u8]>,
) -> Option<AccountId> {
    match named {
        Some(name) => ctx.options().accounts.find(name),
        None => ctx.sessions().route(slot)?.account,
    }
}

/// Sends an interest change of clients, or of a leaf node cluster, to the routes that carry its
/// account.
pub fn send_interest(
    ctx: &mut impl RouteContext,
    leafs: Option<&Name>,
    key: InterestKey<'_>,
    before: u32,
    after: u32,
) {
    let (routes, _, parts) = ctx.split_routes();
    if routes.registered().is_empty() || !must_announce(&key, before, after) {
        return;
    }
    if !parts.options.routes.import.permits(key.subject) {
        return;
    }
    for slot in routes.registered() {
        if parts.sessions.route(*slot).is_some_and(|route| route.carries(key.account))
            && let Some((link, pool)) = parts.links.writer(*slot)
        {
            write_interest(link, pool, &parts.options.accounts, leafs, &key, after);
        }
    }
}

/// Queues a subscription, or an unsubscription for weight 0. `leafs` is the origin cluster of leaf
/// node interest.
pub(super) fn write_interest(
    link: &mut Link,
    pool: &mut Pool,
    accounts: &Accounts,
    leafs: Option<&Name>,
    key: &InterestKey<'_>,
    weight: u32,
) {
    if key.is_fence() && !link.kind.supports_fences() {
        return;
    }
    let account = link.kind.names_accounts().then(|| accounts.wire_name(key.account));
    let capacity = interest_len_max(leafs, account, key.subject, key.queue);
    link.control_queue().write(pool, capacity, |out| {
        encode_interest(out, weight > 0, leafs, account, key.subject, key.queue, weight);
    });
}
