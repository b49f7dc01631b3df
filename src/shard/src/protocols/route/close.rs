//! Shutdown of routes.
//!
//! A client that subscribes and then sends a PING expects the subscription to be in effect once it
//! gets the PONG. With `sub_barrier: cluster`, that PONG waits until every route has answered a
//! PING of ours. A route that closes will not answer, so its barrier rounds must stop waiting for
//! it.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::route::RouteEvent;

use super::emit;
use crate::drivers::Closer;
use crate::subscriptions::teardown::EndedSession;

/// Notifies the control plane that a route is closing.
pub(crate) fn on_closing(closer: &Closer<'_>, slot: ConnSlot, reason: CloseReason) {
    if closer.conns.sessions.is_route(slot) {
        let event = RouteEvent::Closed { conn: closer.conns.conn_id(closer.cx, slot), reason };
        emit(closer.cx, event);
    }
}

/// Removes the session of a closed route and starts tearing down its subscriptions.
pub(crate) fn unregister(closer: &mut Closer<'_>, slot: ConnSlot) {
    // A connection that asked to resume an interrupted link, and was refused, has no session.
    let Some(mut route) = closer.conns.sessions.remove_route(slot) else { return };
    closer.conns.drop_input(&mut route.publisher.input);
    closer.peers.routes.registered.retain(|other| *other != slot);
    let ids = closer.routing.router.detach_interest(slot);
    let rounds = route.pings.iter().filter_map(|ping| ping.round);
    // Rounds also wait for a route that is still being sent our existing subscriptions. `end_sync`
    // returns those rounds.
    for round in rounds.chain(route.interest.end_sync()) {
        closer.barriers().leave_barrier_round(round);
    }
    closer.tear_down(slot, ids, EndedSession::Route);
}
