//! Authentication of routes.
//!
//! CONNECT and INFO are checked by the control plane (`ringmesh-mesh`). The shard, which owns the
//! socket, parses nothing that follows them until the control plane responds.
//!
//! An inbound route is `Greeted` until it sends CONNECT, and then `Introduced` until the control
//! plane registers it.

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::route::{RouteEvent, RoutePhase};
use ringmesh_conn::{Disconnect, PauseReason, ReadState};

use super::emit;
use crate::drivers::RouteDriver;

impl RouteDriver<'_> {
    /// Hands the CONNECT of an inbound route to the control plane, which authenticates it.
    pub(super) fn on_connect(&mut self, slot: ConnSlot, json: &[u8]) -> Result<(), Disconnect> {
        // Only the first CONNECT of an inbound route counts. Any other CONNECT is ignored.
        if self
            .conns
            .sessions
            .known_route(slot)
            .is_none_or(|route| route.phase != RoutePhase::Greeted)
        {
            return Ok(());
        }
        let names = self.cx.options.routes.tls.as_ref().and_then(|tls| tls.names.as_ref());
        self.conns.check_certificate_names(slot, names)?;
        self.keeper().on_connect(slot, json);
        if let Some(route) = self.conns.sessions.known_route_mut(slot) {
            route.phase = RoutePhase::Introduced;
            route.awaits_info = true;
        }
        let conn = self.conns.conn_id(self.cx, slot);
        self.await_control_plane(slot, RouteEvent::Connect { conn, json: json.to_vec() });
        Ok(())
    }

    /// Hands an INFO to the control plane, or reports with `None` that the peer has omitted its
    /// INFO. The route is paused until the control plane responds, even after its registration. A
    /// peer that floods us with INFO therefore cannot fill the control plane's queue.
    pub(super) fn on_info(&mut self, slot: ConnSlot, json: Option<&[u8]>) {
        if let Some(route) = self.conns.sessions.known_route_mut(slot) {
            route.awaits_info = false;
        }
        let conn = self.conns.conn_id(self.cx, slot);
        let event = match json {
            Some(json) => RouteEvent::Info { conn, json: json.to_vec() },
            None => RouteEvent::InfoOmitted { conn },
        };
        self.await_control_plane(slot, event);
    }

    /// Emits an event and pauses parsing until the control plane responds.
    fn await_control_plane(&mut self, slot: ConnSlot, event: RouteEvent) {
        if let Some(publisher) = self.conns.sessions.known_publisher_mut(slot) {
            publisher.pause(PauseReason::ControlPlane);
        }
        emit(self.cx, event);
    }

    /// Resumes parsing after the control plane has accepted a CONNECT or INFO.
    pub(super) fn resume_parsing(&mut self, slot: ConnSlot) {
        // The route may have begun to close while the control plane decided.
        let Some(publisher) = self.conns.sessions.publisher(slot) else { return };
        // `AwaitsTurn` means that the route is already queued to have its input processed, so it
        // must not be queued again.
        if !matches!(publisher.state, ReadState::AwaitsTurn) {
            self.conns.wake(slot);
        }
    }
}
