//! Changes to the accounts and permissions of registered routes.

use std::sync::Arc;

use base::ids::{AccountId, ConnSlot};
use base::subject::{FilterBuf, NameBuf};
use ring::Token;
use routing::router::InterestKey;
use routing::sublist::Owner;
use transport::Compression;

use super::command::is_live_route;
use super::context::RouteContext;
use super::interest::{count_subscription, write_interest};
use super::options::RouteOptions;
use super::session::SubjectRule;

/// An account, a subject and a queue group.
type OwnedKey = (AccountId, FilterBuf, Option<NameBuf>);

/// Applies reloaded accounts, permissions and compression settings to the registered routes.
pub fn on_reload(ctx: &mut impl RouteContext, before: &RouteOptions) {
    let options = ctx.shared_options();
    let now = &options.routes;
    if !now.carries_alike(before) {
        ctx.routes_mut().retained.clear();
    }
    for slot in ctx.routes().registered.clone() {
        reassign(ctx, slot, &before.import);
        if before.export != now.export {
            remove_denied_interest(ctx, slot);
        }
        let parts = ctx.parts();
        if now.compression.compresses()
            && let Some(route) = parts.sessions.route_mut(slot)
        {
            let (mode, thresholds) = (now.compression, now.thresholds.clone());
            route.compression = Compression { mode, thresholds };
            if let Some(link) = parts.links.at_mut(slot)
                && let Some(transport) = link.wire.transport_mut()
            {
                route.choose_level(transport);
            }
        }
    }
}

/// Sets the accounts that have dedicated routes and so bypass the pool.
pub(super) fn set_pinned_accounts(
    ctx: &mut impl RouteContext,
    token: Token,
    accounts: Vec<String>,
) {
    let slot = ConnSlot::of(token);
    if !ctx.links().is_live(token) || !ctx.routes().registered.contains(&slot) {
        return;
    }
    let Some(route) = ctx.sessions_mut().route_mut(slot) else { return };
    if let Some(registration) = &mut route.registration {
        registration.pinned_accounts = accounts;
    }
    let options = ctx.shared_options();
    reassign(ctx, slot, &options.routes.import);
}

/// Recomputes the accounts of a route and sends the resulting interest changes. `rule` is the
/// previous import permission.
fn reassign(ctx: &mut impl RouteContext, slot: ConnSlot, rule: &SubjectRule) {
    let (_, tables, parts) = ctx.split_routes();
    let Some(route) = parts.sessions.route_mut(slot) else { return };
    let carried = Arc::clone(&route.carried);
    route.assign_accounts(&parts.options.accounts, parts.options.routes.pool_size);
    let Some((link, pool)) = parts.links.writer(slot) else { return };
    let rule_now = &parts.options.routes.import;
    let clients = tables.local.iter().map(|(key, sum)| (None, key, sum.all()));
    let origins = &parts.router.origins;
    let leafs = origins.clusters().filter_map(|cluster| origins.interest_of(cluster));
    let leafs = leafs.flat_map(|(name, interest)| {
        interest.iter().map(move |(key, sum)| (Some(name), key, sum.own))
    });
    for (leafs, key, weight) in clients.chain(leafs).filter(|(.., weight)| *weight > 0) {
        let carried = carried.get(key.account.index()).copied().unwrap_or(false);
        let was = carried && rule.permits(key.subject);
        let is = route.carries(key.account) && rule_now.permits(key.subject);
        if was != is {
            let weight = if is { weight } else { 0 };
            write_interest(link, pool, &parts.options.accounts, leafs, &key, weight);
        }
    }
}

/// Removes the remote interest that the export permission no longer allows.
fn remove_denied_interest(ctx: &mut impl RouteContext, slot: ConnSlot) {
    let options = ctx.shared_options();
    let rule = &options.routes.export;
    remove_interest(ctx, slot, |key| !rule.permits(key.subject));
}

/// Removes the remote interest of an account that moves to a dedicated route.
pub(super) fn remove_account_interest(ctx: &mut impl RouteContext, token: Token, account: &str) {
    let Some(account) = ctx.options().accounts.find(account.as_bytes()) else { return };
    if is_live_route(ctx, token) {
        remove_interest(ctx, ConnSlot::of(token), |key| key.account == account);
    }
}

/// Removes the remote interest that matches a predicate.
fn remove_interest(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    should_remove: impl Fn(&InterestKey<'_>) -> bool,
) {
    let theirs = ctx.router().interest_of(|owner| owner.is_behind(slot));
    let keys: Vec<(Owner, OwnedKey)> = theirs
        .filter(|subscription| should_remove(&subscription.key()))
        .map(|sub| (sub.owner, (sub.account, sub.subject.clone(), sub.queue.clone())))
        .collect();
    for (owner, (account, subject, queue)) in &keys {
        let key = InterestKey { account: *account, subject, queue: queue.as_deref() };
        let before = ctx.router_mut().set_interest(*owner, key, 0);
        count_subscription(ctx, slot, before, 0);
        ctx.remove_route_interest(*owner, key, before);
    }
}
