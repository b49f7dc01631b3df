//! Shutdown of routes.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::route::RouteEvent;

use super::emit;
use crate::Engine;
use crate::subscriptions::teardown::EndedSession;

/// Closes all routes of this shard.
pub(crate) fn close_all(engine: &mut Engine, reason: CloseReason) {
    for slot in engine.sessions.route_slots() {
        engine.close(slot, reason.into());
    }
}

/// Notifies the control plane that a route is closing.
pub(crate) fn on_closing(engine: &Engine, slot: ConnSlot, reason: CloseReason) {
    if engine.sessions.is_route(slot) {
        let event = RouteEvent::Closed { conn: engine.conn_id(slot), reason };
        emit(engine, event);
    }
}

/// Removes the session of a closed route and starts tearing down its subscriptions.
pub(crate) fn unregister(engine: &mut Engine, slot: ConnSlot) {
    let Some(mut route) = engine.sessions.remove_route(slot) else { return };
    engine.drop_input(&mut route.publisher.input);
    engine.routes.registered.retain(|other| *other != slot);
    let ids = engine.router.detach_interest(|owner| owner.is_behind(slot));
    let rounds = route.pings.iter().filter_map(|ping| ping.round);
    for round in rounds.chain(route.interest.end_sync()) {
        engine.leave_barrier_round(round);
    }
    engine.tear_down(slot, ids, EndedSession::Route);
}
