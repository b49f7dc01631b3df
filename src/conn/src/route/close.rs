//! Shutdown of routes.

use base::close::CloseReason;
use base::ids::ConnSlot;

use super::context::RouteContext;
use super::event::RouteEvent;

/// Closes all routes of this shard.
pub fn close_all(ctx: &mut impl RouteContext, reason: CloseReason) {
    for slot in ctx.sessions().route_slots() {
        ctx.close(slot, reason.into());
    }
}

/// Notifies the control plane that a route is closing.
pub fn on_closing(ctx: &impl RouteContext, slot: ConnSlot, reason: CloseReason) {
    if ctx.sessions().is_route(slot) {
        let event = RouteEvent::Closed { conn: ctx.conn_id(slot), reason };
        ctx.emit_route(event);
    }
}

/// Removes the session of a closed route and starts tearing down its subscriptions.
pub fn unregister(ctx: &mut impl RouteContext, slot: ConnSlot) {
    let Some(mut route) = ctx.sessions_mut().remove_route(slot) else { return };
    ctx.drop_input(&mut route.publisher.input);
    ctx.routes_mut().registered.retain(|other| *other != slot);
    let ids = ctx.router_mut().detach_interest(|owner| owner.is_behind(slot));
    let rounds =
        route.pings.iter().filter(|ping| !ping.is_superseded).filter_map(|ping| ping.round);
    for round in rounds.chain(route.deferred_rounds.iter().copied()) {
        ctx.leave_barrier_round(round);
    }
    ctx.tear_down_route(slot, ids, route);
}
