//! PING and PONG on routes: keepalive, RTT measurement and barriers.

use std::time::Duration;

use base::close::CloseReason;
use base::ids::{ConnSlot, ShardId};
use proto::encode;
use ring::Token;

use super::context::RouteContext;
use super::event::RouteEvent;
use super::session::{PingSent, RoutePhase};
use crate::{Disconnect, Timer};

/// The maximum number of outstanding PINGs of a route, in each direction.
pub const PINGS_MAX: usize = 1024;

/// The maximum number of unsent PONGs, equivalent to a client's default `max_pending`.
const PONGS_UNREAD_MAX: u32 = (64 << 20) / 6;

/// The time within which a route must be registered, unless the keepalive gives up sooner.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay of the first PING, which measures the RTT.
const FIRST_PING: Duration = Duration::from_secs(1);

/// Handles PING. The PONG waits until all shards have processed the preceding operations.
pub(super) fn on_ping(ctx: &mut impl RouteContext, slot: ConnSlot) -> Result<(), Disconnect> {
    let Some(route) = ctx.sessions_mut().route_mut(slot) else { return Ok(()) };
    let concerned = std::mem::take(&mut route.publisher.touched_shards);
    if concerned.is_empty() && route.pongs.is_empty() {
        return send_pong(ctx, slot);
    }
    if route.pongs.len() >= PINGS_MAX {
        // PINGs arrive faster than barriers complete; the pending PONGs suffice.
        route.publisher.touched_shards = concerned;
        return Ok(());
    }
    route.pongs.push_back(concerned);
    let token = ctx.links().token(slot);
    ctx.post_barrier(concerned, token);
    Ok(())
}

/// Sends PONG. Pending bytes do not close a route, so unread PONGs need their own bound.
fn send_pong(ctx: &mut impl RouteContext, slot: ConnSlot) -> Result<(), Disconnect> {
    let parts = ctx.parts();
    let Some(route) = parts.sessions.route_mut(slot) else { return Ok(()) };
    let link = parts.links.at_mut(slot);
    if link.is_some_and(|link| link.control_queue().pending_bytes() == 0) {
        route.pongs_unread = 0;
    }
    route.pongs_unread += 1;
    if route.pongs_unread > PONGS_UNREAD_MAX {
        return Err(CloseReason::SlowConsumerPendingBytes.into());
    }
    ctx.send_static(slot, encode::PONG);
    Ok(())
}

/// Records that a shard has passed a PING's barrier, and sends the PONGs that are due.
pub fn on_barrier_done(ctx: &mut impl RouteContext, slot: ConnSlot, from: ShardId) {
    let Some(route) = ctx.sessions_mut().route_mut(slot) else { return };
    if let Some(waiting) = route.pongs.iter_mut().find(|waiting| waiting.contains(from)) {
        waiting.remove(from);
    }
    let ready = route.pongs.iter().take_while(|waiting| waiting.is_empty()).count();
    route.pongs.drain(..ready);
    for _ in 0..ready {
        ctx.send_static(slot, encode::PONG);
    }
}

pub(super) fn on_pong(ctx: &mut impl RouteContext, slot: ConnSlot) {
    let parts = ctx.parts();
    let Some(route) = parts.sessions.route_mut(slot) else { return };
    let Some(ping) = route.pings.pop_front() else { return };
    route.rtt = parts.now - ping.at;
    if ping.is_superseded || ping.is_probe {
        return;
    }
    if let Some(round) = ping.round {
        return ctx.leave_barrier_round(round);
    }
    let rtt = route.rtt;
    let conn = ctx.conn_id(slot);
    ctx.emit_route(RouteEvent::Pong { conn, rtt });
}

/// Sends PING, for a barrier round or as a keepalive.
pub fn send_ping(ctx: &mut impl RouteContext, slot: ConnSlot, round: Option<Token>) {
    send(ctx, slot, PingSent { at: ctx.now(), round, is_superseded: false, is_probe: false });
}

/// Sends PING on each route that has none outstanding, so that later reports have a recent RTT, and
/// show a silent peer long before the keepalive closes its route.
pub fn probe_all(ctx: &mut impl RouteContext) {
    let ping = PingSent { at: ctx.now(), round: None, is_superseded: false, is_probe: true };
    for slot in ctx.routes().registered().to_vec() {
        if ctx.sessions().route(slot).is_some_and(|route| route.pings.is_empty()) {
            send(ctx, slot, ping);
        }
    }
}

fn send(ctx: &mut impl RouteContext, slot: ConnSlot, ping: PingSent) {
    if let Some(route) = ctx.sessions_mut().route_mut(slot) {
        route.pings.push_back(ping);
        ctx.send_static(slot, encode::PING);
    }
}

pub(super) fn schedule_first_ping(ctx: &mut impl RouteContext, token: Token) {
    let delay = FIRST_PING.min(ctx.options().routes.ping_interval);
    let spread = delay.mul_f64(ctx.random().f64() * 0.2);
    ctx.schedule(ctx.now() + delay + spread, token, Timer::RoutePing);
}

pub fn on_ping_timer(ctx: &mut impl RouteContext, token: Token) {
    let slot = ConnSlot::of(token);
    let (interval, max) = (ctx.options().routes.ping_interval, ctx.options().routes.ping_max);
    let Some(route) = ctx.sessions().route(slot) else { return };
    if route.phase != RoutePhase::Registered {
        let is_silent = ctx.now() - route.publisher.last_read_at
            >= interval.saturating_mul(max.saturating_add(1));
        if is_silent || ctx.now() - route.start >= HANDSHAKE_TIMEOUT {
            return close_stale_route(ctx, slot);
        }
        let soon = FIRST_PING.min(interval);
        return ctx.schedule(ctx.now() + soon, token, Timer::RoutePing);
    }
    // A PING or PONG may be queued behind bulk data, so progress counts as liveness.
    let now = ctx.now();
    let is_receiving = now - route.publisher.last_read_at < interval;
    let drains = ctx.links().at(slot).is_some_and(|link| link.drains(now, interval));
    let outstanding = route.pings_outstanding();
    if outstanding == 0 || !(is_receiving || drains) {
        if outstanding >= max as usize {
            return close_stale_route(ctx, slot);
        }
        send_ping(ctx, slot, None);
    }
    ctx.schedule(now + interval, token, Timer::RoutePing);
}

fn close_stale_route(ctx: &mut impl RouteContext, slot: ConnSlot) {
    ctx.counters_mut().stale_routes += 1;
    ctx.close(slot, CloseReason::StaleConnection.into());
}
