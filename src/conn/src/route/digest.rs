//! Fast resynchronization after a route between two Ringmesh servers reconnects.
//!
//! The interest of a lost route is removed from the router but retained briefly on all shards. On
//! reconnect, each side sends one digest per account instead of its subscriptions. If the digest
//! matches, the retained interest is restored at that position in the stream, and later changes
//! follow in order. Otherwise the receiver requests a full sync.
//!
//! The two sides need not agree on what was retained: the active interest is always exactly what
//! the peer has advertised.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::ids::{AccountId, ConnSlot};
use base::subject::Name;
use proto::route::{Digest, RouteError, digest_len_max, encode_digest, encode_digest_mismatch};
use ring::Token;
use routing::router::LostRoute;
use routing::sublist::Subscription;

use super::context::RouteContext;
use super::interest::{account_of, apply_interest};
use super::session::{Registration, Route};
use super::sync::start_sync;
use crate::{Disconnect, Timer};

/// The token of timers that belong to no connection.
const NO_CONNECTION: Token = Token::new(u32::MAX, 1);

/// The maximum number of subjects restored from digests. Larger tables are sent incrementally,
/// which costs bandwidth but keeps turns short.
const DIGEST_SUBJECTS_MAX: usize = 10_000;

/// Retains the interest of a closed route, if both sides support digests.
pub fn retain_interest(ctx: &mut impl RouteContext, route: &Route, interest: Vec<Subscription>) {
    let is_ending = ctx.is_shutting_down();
    let Some(registration) = retaining(route).filter(|_| !is_ending) else { return };
    let count = interest.len();
    let lost = LostRoute::new(&registration.remote_id, &registration.lane, interest, ctx.now());
    let lost = Arc::new(lost);
    ctx.post_lost_route(&lost);
    if on_lost_route(ctx, lost) {
        ctx.counters_mut().interest_kept += count as u64;
        let (peer, rid) = (route.peer, route.rid);
        tracing::debug!("{peer} - rid:{rid} - Interest in {count} subjects retained");
    }
}

/// Stores the interest of a route that was lost on any shard. Returns whether it was retained.
pub fn on_lost_route(ctx: &mut impl RouteContext, lost: Arc<LostRoute>) -> bool {
    let now = ctx.now();
    if lost.until <= now {
        return false;
    }
    ctx.schedule(lost.until, NO_CONNECTION, Timer::RetainedInterest);
    ctx.routes_mut().retained.insert(lost, now)
}

/// Drops the retained interest that has expired.
pub fn expire_retained(ctx: &mut impl RouteContext) {
    let now = ctx.now();
    ctx.routes_mut().retained.expire(now);
}

/// Whether the peer of a new route may have retained this server's interest.
pub(super) fn may_be_retained(ctx: &impl RouteContext, slot: ConnSlot) -> bool {
    let is_short = ctx.interest().local.len() <= DIGEST_SUBJECTS_MAX;
    let registration = ctx.sessions().route(slot).and_then(retaining).filter(|_| is_short);
    registration.is_some_and(|registration| {
        let Registration { remote_id, lane, .. } = registration;
        ctx.routes().retained.was_lost(remote_id, lane, ctx.now())
    })
}

/// Sends a digest of the local interest of each account.
pub(super) fn send_digests(ctx: &mut impl RouteContext, slot: ConnSlot) {
    let seed = ctx.random().u128(..);
    let (_, tables, parts) = ctx.split_routes();
    let Some(route) = parts.sessions.route_mut(slot) else { return };
    let mut digests = BTreeMap::<AccountId, Digest>::new();
    let import = &parts.options.routes.import;
    for (key, sum) in tables.local.iter() {
        if route.carries(key.account) && import.permits(key.subject) {
            let digest = digests.entry(key.account).or_insert_with(|| Digest::new(seed));
            digest.add(key.subject, key.queue.map(Name::as_bytes), sum.all());
        }
    }
    let Some((link, pool)) = parts.links.writer(slot) else { return };
    for (account, digest) in digests {
        let name = parts.options.accounts.wire_name(account);
        let name = link.kind.names_accounts().then_some(name);
        let capacity = digest_len_max(name);
        link.control_queue().write(pool, capacity, |out| encode_digest(out, name, &digest));
        route.digests_sent.insert(account);
    }
}

/// Restores the peer's retained interest if it matches the digest, or requests a full sync.
pub(super) fn on_digest(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    named: Option<&[u8]>,
    digest: &Digest,
) -> Result<(), Disconnect> {
    let account = account_of(ctx, slot, named);
    let (routes, _, parts) = ctx.split_routes();
    let Some(registration) = parts.sessions.route(slot).and_then(retaining) else {
        return Err(RouteError::UnknownOperation.into());
    };
    let Registration { remote_id, lane, .. } = registration;
    // An unknown account has no local clients.
    let Some(account) = account else { return Ok(()) };
    let lost = routes.retained.take(remote_id, lane, account, parts.now);
    let export = &parts.options.routes.export;
    let same = lost.as_deref().and_then(|lost| lost.matching(account, digest));
    // Another shard may have retained it just before applying a reload.
    let same = same.filter(|same| same.iter().all(|one| export.permits(&one.subject)));
    if let Some(publisher) = parts.sessions.publisher_mut(slot) {
        publisher.active_at = parts.now;
    }
    let Some(same) = same else {
        let accounts = Arc::clone(&parts.options.accounts);
        let name = named.map(|_| accounts.wire_name(account));
        ctx.send(slot, |out| encode_digest_mismatch(out, name));
        return Ok(());
    };
    for interest in same {
        apply_interest(ctx, slot, interest.key(), interest.weight);
    }
    ctx.counters_mut().interest_restored += same.len() as u64;
    if let Some(route) = ctx.sessions().route(slot) {
        let (peer, rid, count) = (route.peer, route.rid, same.len());
        tracing::debug!("{peer} - rid:{rid} - Interest in {count} subjects restored");
    }
    Ok(())
}

/// Handles a digest mismatch by scheduling a full sync of the account.
///
/// Barrier PINGs in flight no longer prove that earlier interest has arrived, so they are resent.
pub(super) fn on_digest_mismatch(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    named: Option<&[u8]>,
) -> Result<(), Disconnect> {
    if ctx.sessions().route(slot).and_then(retaining).is_none() {
        return Err(RouteError::UnknownOperation.into());
    }
    let Some(account) = account_of(ctx, slot, named) else { return Ok(()) };
    let (routes, _, parts) = ctx.split_routes();
    let Some(route) = parts.sessions.route_mut(slot) else { return Ok(()) };
    // One request per digest, so that repeated requests cause no work.
    if !route.digests_sent.remove(&account) {
        return Ok(());
    }
    if route.resync_accounts.is_empty() {
        routes.resync_requests.push(slot);
    }
    route.resync_accounts.insert(account);
    for ping in route.pings.iter_mut().filter(|ping| !ping.is_superseded) {
        if let Some(round) = ping.round {
            ping.is_superseded = true;
            route.deferred_rounds.push(round);
        }
    }
    Ok(())
}

/// Starts the syncs requested in this turn, with one table scan per route.
pub fn start_requested_syncs(ctx: &mut impl RouteContext) {
    for slot in std::mem::take(&mut ctx.routes_mut().resync_requests) {
        let Some(route) = ctx.sessions_mut().route_mut(slot) else { continue };
        let accounts = std::mem::take(&mut route.resync_accounts);
        start_sync(ctx, slot, Some(accounts));
    }
}

/// The registration of a route, if both sides retain interest.
fn retaining(route: &Route) -> Option<&Registration> {
    route.registration.as_deref().filter(|registration| registration.retains_interest)
}
