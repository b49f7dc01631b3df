//! Changes to the accounts and permissions of registered routes.

use std::sync::Arc;

use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::{FilterBuf, NameBuf};
use ringmesh_conn::route::{RouteOptions, SubjectRule};
use ringmesh_ring::Token;
use ringmesh_routing::router::InterestKey;
use ringmesh_routing::sublist::Owner;
use ringmesh_transport::Compression;

use super::command::is_live_route;
use super::interest::{count_subscription, interest_view, write_interest};
use crate::Engine;

/// An account, a subject and a queue group.
type OwnedKey = (AccountId, FilterBuf, Option<NameBuf>);

/// Applies reloaded accounts, permissions and compression settings to the registered routes.
pub(crate) fn on_reload(engine: &mut Engine, before: &RouteOptions) {
    let options = Arc::clone(&engine.options);
    let now = &options.routes;
    for slot in engine.routes.registered.clone() {
        reassign(engine, slot, &before.import);
        if before.export != now.export {
            remove_denied_interest(engine, slot);
        }
        if now.compression.compresses()
            && let Some(route) = engine.sessions.route_mut(slot)
        {
            let thresholds = now.thresholds.clone();
            route.compression = Compression { mode: now.compression, thresholds };
            if let Some(link) = engine.links.at_mut(slot)
                && let Some(transport) = link.wire.transport_mut()
            {
                route.choose_level(transport);
            }
        }
    }
}

/// Sets the accounts that have dedicated routes and so bypass the pool.
pub(super) fn set_pinned_accounts(engine: &mut Engine, token: Token, accounts: Vec<String>) {
    let slot = ConnSlot::of(token);
    if !engine.links.is_live(token) || !engine.routes.registered.contains(&slot) {
        return;
    }
    let Some(route) = engine.sessions.route_mut(slot) else { return };
    if let Some(registration) = &mut route.registration {
        registration.pinned_accounts = accounts;
    }
    let options = Arc::clone(&engine.options);
    reassign(engine, slot, &options.routes.import);
}

/// Recomputes the accounts of a route and sends the resulting interest changes. `rule` is the
/// previous import permission.
fn reassign(engine: &mut Engine, slot: ConnSlot, rule: &SubjectRule) {
    let Some(route) = engine.sessions.route_mut(slot) else { return };
    let options = &engine.options;
    let view = interest_view(&engine.interest, &engine.router, options);
    let mut writer = engine.links.writer(slot);
    route.reassign(&options.accounts, options.routes.pool_size, &view, rule, |update| {
        if let Some((link, pool)) = &mut writer {
            write_interest(link, pool, &options.accounts, update);
        }
    });
}

/// Removes the remote interest that the export permission no longer allows.
fn remove_denied_interest(engine: &mut Engine, slot: ConnSlot) {
    let options = Arc::clone(&engine.options);
    let rule = &options.routes.export;
    remove_interest(engine, slot, |key| !rule.permits(key.subject));
}

/// Removes the remote interest of an account that moves to a dedicated route.
pub(super) fn remove_account_interest(engine: &mut Engine, token: Token, account: &str) {
    let Some(account) = engine.options.accounts.find(account.as_bytes()) else { return };
    if is_live_route(engine, token) {
        remove_interest(engine, ConnSlot::of(token), |key| key.account == account);
    }
}

/// Removes the remote interest that matches a predicate.
fn remove_interest(
    engine: &mut Engine,
    slot: ConnSlot,
    should_remove: impl Fn(&InterestKey<'_>) -> bool,
) {
    let theirs = engine.router.interest_of(|owner| owner.is_behind(slot));
    let keys: Vec<(Owner, OwnedKey)> = theirs
        .filter(|subscription| should_remove(&subscription.key()))
        .map(|sub| (sub.owner, (sub.account, sub.subject.clone(), sub.queue.clone())))
        .collect();
    for (owner, (account, subject, queue)) in &keys {
        let key = InterestKey { account: *account, subject, queue: queue.as_deref() };
        let before = engine.router.set_interest(*owner, key, 0);
        count_subscription(engine, slot, before, 0);
        engine.remove_route_interest(*owner, key, before);
    }
}
