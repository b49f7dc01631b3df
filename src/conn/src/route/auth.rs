//! Authentication of routes.
//!
//! CONNECT and INFO are checked by the control plane (`server::mesh`). Nothing that follows them is
//! parsed until it responds.

use base::ids::ConnSlot;

use super::context::RouteContext;
use super::event::RouteEvent;
use super::session::RoutePhase;
use crate::peer::check_certificate_names;
use crate::{Disconnect, PauseReason, ReadState};

/// Hands the CONNECT of an inbound route to the control plane, which authenticates it.
pub(super) fn on_connect(
    ctx: &mut impl RouteContext,
    slot: ConnSlot,
    json: &[u8],
) -> Result<(), Disconnect> {
    if ctx.sessions().route(slot).is_none_or(|route| route.phase != RoutePhase::Greeted) {
        return Ok(());
    }
    let names = ctx.options().routes.tls.as_ref().and_then(|tls| tls.names.as_ref());
    check_certificate_names(ctx, slot, names)?;
    if let Some(route) = ctx.sessions_mut().route_mut(slot) {
        (route.phase, route.awaits_info) = (RoutePhase::Introduced, true);
    }
    let (conn, json) = (ctx.conn_id(slot), json.to_vec());
    await_control_plane(ctx, slot, RouteEvent::Connect { conn, json });
    Ok(())
}

/// Hands an INFO to the control plane, or reports with `None` that the peer has omitted it.
/// Pausing after registration too applies backpressure to an INFO flood.
pub(super) fn on_info(ctx: &mut impl RouteContext, slot: ConnSlot, json: Option<&[u8]>) {
    if let Some(route) = ctx.sessions_mut().route_mut(slot) {
        route.awaits_info = false;
    }
    let conn = ctx.conn_id(slot);
    let event = match json {
        Some(json) => RouteEvent::Info { conn, json: json.to_vec() },
        None => RouteEvent::InfoOmitted { conn },
    };
    await_control_plane(ctx, slot, event);
}

/// Emits an event and pauses parsing until the control plane responds.
fn await_control_plane(ctx: &mut impl RouteContext, slot: ConnSlot, event: RouteEvent) {
    if let Some(publisher) = ctx.sessions_mut().publisher_mut(slot) {
        publisher.pause(PauseReason::ControlPlane);
    }
    ctx.emit_route(event);
}

/// Resumes parsing after the control plane has accepted a CONNECT or INFO.
pub(super) fn resume_parsing(ctx: &mut impl RouteContext, slot: ConnSlot) {
    let Some(publisher) = ctx.sessions().publisher(slot) else { return };
    // A route that is waiting for its turn is resumed by the scheduler.
    if !matches!(publisher.state, ReadState::AwaitsTurn) {
        ctx.resume(slot);
    }
}
