//! The incremental transfer of all local interest to a route.

use std::collections::BTreeSet;

use base::ids::{AccountId, ConnSlot};

use super::context::RouteContext;
use super::interest::write_interest;
use super::ping::send_ping;
use super::state::RouteSync;
use crate::peer::{SYNC_BATCH_SIZE, SyncCursor};

/// Starts sending all local interest, or that of some accounts, at the end of the turn.
pub(super) fn start_sync(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    accounts: Option<BTreeSet<AccountId>>,
) {
    let route = ctx.links().token(slot);
    let clients = RouteSync {
        cursor: SyncCursor::new(route),
        accounts: accounts.clone(),
        leafs: None,
        is_fence_pass: ctx.options().jetstream.is_some(),
    };
    ctx.routes_mut().syncs.push_back(clients);
    start_leaf_sync(ctx, slot, accounts);
}

/// Starts sending the interest of this server's leaf nodes.
pub(super) fn start_leaf_sync(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    accounts: Option<BTreeSet<AccountId>>,
) {
    let (routes, _, parts) = ctx.split_routes();
    let route = parts.links.token(slot);
    routes.syncs.extend(parts.router.origins.clusters().map(|cluster| RouteSync {
        cursor: SyncCursor::new(route),
        accounts: accounts.clone(),
        leafs: Some(cluster),
        is_fence_pass: false,
    }));
}

/// Advances the pending interest syncs by one turn's budget.
pub fn continue_sync(ctx: &mut impl RouteContext) {
    let mut remaining = SYNC_BATCH_SIZE;
    while remaining > 0
        && let Some(mut sync) = ctx.routes_mut().syncs.pop_front()
    {
        let slot = ConnSlot::of(sync.cursor.conn);
        if !ctx.links().is_live(sync.cursor.conn) || !ctx.sessions().is_route(slot) {
            continue;
        }
        let (visited, is_complete) = send_batch(ctx, &mut sync, remaining);
        remaining -= visited;
        if !is_complete {
            ctx.routes_mut().syncs.push_back(sync);
        } else if sync.is_fence_pass {
            let cursor = SyncCursor::new(sync.cursor.conn);
            ctx.routes_mut().syncs.push_back(RouteSync { cursor, is_fence_pass: false, ..sync });
        } else if !ctx.routes().is_syncing(slot) {
            send_deferred_pings(ctx, slot);
        }
    }
}

/// Sends one batch. Returns the number of entries visited, and whether the sync is complete.
fn send_batch(ctx: &mut impl RouteContext, sync: &mut RouteSync, max: usize) -> (usize, bool) {
    let RouteSync { cursor, accounts, leafs, is_fence_pass } = sync;
    let (_, tables, parts) = ctx.split_routes();
    let (name, interest) = match leafs {
        None => (None, &tables.local),
        Some(cluster) => match parts.router.origins.interest_of(*cluster) {
            Some((name, interest)) => (Some(name), interest),
            None => return (0, true),
        },
    };
    let batch = cursor.advance(interest, max);
    let done = (batch.entries.len(), batch.is_last);
    let slot = ConnSlot::of(cursor.conn);
    let Some(session) = parts.sessions.route(slot) else { return done };
    let Some((link, pool)) = parts.links.writer(slot) else { return done };
    let import = &parts.options.routes.import;
    for (key, sum) in interest.range(batch.entries) {
        // Each server advertises only its own leaf nodes.
        let weight = if name.is_some() { sum.own } else { sum.all() };
        if weight > 0
            && key.is_fence() == *is_fence_pass
            && accounts.as_ref().is_none_or(|accounts| accounts.contains(&key.account))
            && session.carries(key.account)
            && import.permits(key.subject)
        {
            parts.counters.interest_announced += 1;
            write_interest(link, pool, &parts.options.accounts, name, &key, weight);
        }
    }
    done
}

/// Sends the barrier PINGs that were deferred during the sync.
fn send_deferred_pings(ctx: &mut impl RouteContext, slot: ConnSlot) {
    let route = ctx.sessions_mut().route_mut(slot);
    let rounds = route.map(|route| std::mem::take(&mut route.deferred_rounds));
    for round in rounds.unwrap_or_default() {
        send_ping(ctx, slot, Some(round));
    }
}
