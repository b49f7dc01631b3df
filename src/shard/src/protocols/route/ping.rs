//! PING and PONG on routes: keepalive, RTT measurement and barriers.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_conn::route::{PINGS_MAX, PingSent, Route, RouteEvent, RoutePhase};
use ringmesh_conn::{Disconnect, Timer};
use ringmesh_proto::encode;
use ringmesh_ring::Token;

use super::emit;
use crate::Engine;

/// The maximum number of unsent PONGs, equivalent to a client's default `max_pending`.
const PONGS_UNREAD_MAX: u32 = (64 << 20) / 6;

/// The time within which a route must be registered, unless the keepalive gives up sooner.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay of the first PING, which measures the RTT.
const FIRST_PING: Duration = Duration::from_secs(1);

/// Handles PING. The PONG waits until all shards have processed the preceding operations.
pub(super) fn on_ping(engine: &mut Engine, slot: ConnSlot) -> Result<(), Disconnect> {
    let Some(route) = engine.sessions.route_mut(slot) else { return Ok(()) };
    let concerned = std::mem::take(&mut route.publisher.touched_shards);
    if concerned.is_empty() && route.pongs.is_empty() {
        return send_pong(engine, slot);
    }
    if route.pongs.len() >= PINGS_MAX {
        // PINGs arrive faster than barriers complete; the pending PONGs suffice.
        route.publisher.touched_shards = concerned;
        return Ok(());
    }
    route.pongs.push_back(concerned);
    let token = engine.links.token(slot);
    engine.post_barrier(concerned, token);
    Ok(())
}

/// Sends PONG. Pending bytes do not close a route, so unread PONGs need their own bound.
fn send_pong(engine: &mut Engine, slot: ConnSlot) -> Result<(), Disconnect> {
    let Some(route) = engine.sessions.route_mut(slot) else { return Ok(()) };
    let link = engine.links.at_mut(slot);
    if link.is_some_and(|link| link.control_queue().pending_bytes() == 0) {
        route.pongs_unread = 0;
    }
    route.pongs_unread += 1;
    if route.pongs_unread > PONGS_UNREAD_MAX {
        return Err(CloseReason::SlowConsumerPendingBytes.into());
    }
    engine.send_static(slot, encode::PONG);
    Ok(())
}

/// Records that a shard has passed a PING's barrier, and sends the PONGs that are due.
pub(crate) fn on_barrier_done(engine: &mut Engine, slot: ConnSlot, from: ShardId) {
    let Some(route) = engine.sessions.route_mut(slot) else { return };
    if let Some(waiting) = route.pongs.iter_mut().find(|waiting| waiting.contains(from)) {
        waiting.remove(from);
    }
    let ready = route.pongs.iter().take_while(|waiting| waiting.is_empty()).count();
    route.pongs.drain(..ready);
    for _ in 0..ready {
        engine.send_static(slot, encode::PONG);
    }
}

pub(super) fn on_pong(engine: &mut Engine, slot: ConnSlot) {
    let Some(route) = engine.sessions.route_mut(slot) else { return };
    let Some(ping) = route.pings.pop_front() else { return };
    route.rtt = engine.now - ping.at;
    let (rtt, was_last) = (route.rtt, route.pings.is_empty());
    if let Some(link) = engine.links.at_mut(slot) {
        link.unconfirmed_fences.confirm(ping.at);
        // These groups were added while the route was at its limit of PINGs.
        if was_last && !link.unconfirmed_fences.is_empty() {
            ping_for_fences(engine, slot);
        }
    }
    if ping.is_probe {
        return;
    }
    if let Some(round) = ping.round {
        return engine.leave_barrier_round(round);
    }
    let conn = engine.conn_id(slot);
    emit(engine, RouteEvent::Pong { conn, rtt });
}

/// Sends the PING of a barrier round, as soon as the route has been sent all earlier interest.
pub(crate) fn ping_for_barrier(engine: &mut Engine, slot: ConnSlot, round: Token) {
    let Some(route) = engine.sessions.route_mut(slot) else { return };
    if !route.interest.defer_round(round) {
        send_ping(engine, slot, Some(round));
    }
}

/// Sends the PING whose PONG confirms the fence groups of this turn, unless the turn has one.
pub(crate) fn ping_for_fences(engine: &mut Engine, slot: ConnSlot) {
    let Some(Route { pings, .. }) = engine.sessions.route(slot) else { return };
    if pings.len() < PINGS_MAX && pings.back().is_none_or(|last| last.at < engine.now) {
        send(engine, slot, PingSent { at: engine.now, round: None, is_probe: true });
    }
}

/// Sends PING, for a barrier round or as a keepalive.
pub(super) fn send_ping(engine: &mut Engine, slot: ConnSlot, round: Option<Token>) {
    send(engine, slot, PingSent { at: engine.now, round, is_probe: false });
}

/// Sends PING on each route that has none outstanding, so that later reports have a recent RTT, and
/// show a silent peer long before the keepalive closes its route.
pub(crate) fn probe_all(engine: &mut Engine) {
    let ping = PingSent { at: engine.now, round: None, is_probe: true };
    for slot in engine.routes.registered().to_vec() {
        if engine.sessions.route(slot).is_some_and(|route| route.pings.is_empty()) {
            send(engine, slot, ping);
        }
    }
}

fn send(engine: &mut Engine, slot: ConnSlot, ping: PingSent) {
    if let Some(route) = engine.sessions.route_mut(slot) {
        route.pings.push_back(ping);
        engine.send_static(slot, encode::PING);
    }
}

pub(super) fn schedule_first_ping(engine: &mut Engine, token: Token) {
    let delay = FIRST_PING.min(engine.options.routes.ping_interval);
    let spread = delay.mul_f64(engine.random.f64() * 0.2);
    engine.timers.schedule(engine.now + delay + spread, token, Timer::RoutePing);
}

pub(crate) fn on_ping_timer(engine: &mut Engine, token: Token) {
    let slot = ConnSlot::of(token);
    let interval = engine.options.routes.ping_interval;
    let max = engine.options.routes.ping_max;
    let Some(route) = engine.sessions.route(slot) else { return };
    if route.phase != RoutePhase::Registered {
        let is_silent = engine.now - route.publisher.last_read_at
            >= interval.saturating_mul(max.saturating_add(1));
        if is_silent || engine.now - route.start >= HANDSHAKE_TIMEOUT {
            return close_stale_route(engine, slot);
        }
        let soon = FIRST_PING.min(interval);
        return engine.timers.schedule(engine.now + soon, token, Timer::RoutePing);
    }
    // A PING or PONG may be queued behind bulk data, so progress counts as liveness.
    let now = engine.now;
    let is_receiving = now - route.publisher.last_read_at < interval;
    let drains = engine.links.at(slot).is_some_and(|link| link.drains(now, interval));
    let outstanding = route.pings_outstanding();
    if outstanding == 0 || !(is_receiving || drains) {
        if outstanding >= max as usize {
            return close_stale_route(engine, slot);
        }
        send_ping(engine, slot, None);
    }
    engine.timers.schedule(now + interval, token, Timer::RoutePing);
}

fn close_stale_route(engine: &mut Engine, slot: ConnSlot) {
    engine.counters.stale_routes += 1;
    engine.close(slot, CloseReason::StaleConnection.into());
}
