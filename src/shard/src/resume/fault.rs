//! The failure of a resumable session's connection, the session's timer, and its end.
//!
//! The session's `recovery` state machine decides when to dial and when to give up. This file
//! reports failures to it, and carries out its decisions.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::gateway::GatewayEvent;
use ringmesh_conn::peer::FailoverEvent;
use ringmesh_conn::{ConnectionKind, Disconnect, Timer};
use ringmesh_ring::{Time, Token};
use ringmesh_routing::resume::Due;

use super::state::Stage;
use super::{log, session_of};
use crate::ShardEvent;
use crate::drivers::{Closer, Resumer, SessionKeeper};
use crate::owners::Connections;

impl SessionKeeper<'_> {
    /// Handles a socket that has failed or ended. Returns whether its link stays, to be resumed.
    pub(crate) fn on_connection_lost(&mut self, slot: ConnSlot, reason: CloseReason) -> bool {
        let session = session_of(&mut self.conns.links, slot);
        let Some(session) = session.filter(|session| session.can_resume()) else { return false };
        if session.recovery.on_loss(self.cx.now, reason) {
            log(self.cx, self.conns, slot, format_args!("Connection interrupted: {reason}"));
        }
        self.conns.set_session_timer(slot, self.cx.now);
        true
    }
}

impl Resumer<'_> {
    /// Does what is due for a session: sends an acknowledgement or a heartbeat, dials an attempt,
    /// starts or ends the search for another server, or gives the session up.
    pub(crate) fn on_timer(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        // False while back-pressure pauses the link's input. The peer's silence then means nothing.
        let is_reading =
            self.conns.links.at(slot).is_some_and(|link| link.is_receiving() || link.is_down());
        // The link may be closing.
        let Some(session) = session_of(&mut self.conns.links, slot) else { return };
        let due = session.on_timer(self.cx.now, is_reading);
        let has_rival = session.recovery.has_rival();
        if session.has_work() {
            self.conns.links.touch(slot);
        }
        match due {
            Some(Due::Attempt) => self.dial(token),
            Some(Due::Search) => {
                self.closer().tell_dialler(slot, FailoverEvent::Silent { session: token });
            }
            Some(Due::Back) => self.closer().tell_dialler(slot, FailoverEvent::Back),
            // A rival is a different server that has answered one of our attempts.
            Some(Due::Expiry(reason)) if has_rival => {
                self.closer().give_up(slot, reason, "another server has taken the peer's place");
            }
            Some(Due::Expiry(reason)) => {
                self.closer().give_up(slot, reason, "the peer has not come back")
            }
            None => {}
        }
        self.conns.set_session_timer(slot, self.cx.now);
    }
}

impl Closer<'_> {
    /// Closes the link of a session that cannot be resumed.
    pub(super) fn give_up(&mut self, slot: ConnSlot, reason: CloseReason, why: &str) {
        if self.conns.links.is_open(slot) {
            log(self.cx, self.conns, slot, format_args!("Session cannot continue: {why}"));
            self.close(slot, Disconnect { reason, error: None });
        }
    }

    /// Passes an event to the task that has dialled a hub or a gateway. Other links have none.
    pub(super) fn tell_dialler(&self, slot: ConnSlot, event: FailoverEvent) {
        if let Some(outbound) = self.peers.leafs.outbound(slot) {
            let (index, event) = outbound.report(event);
            self.cx.emit(ShardEvent::Hub { index, event });
        } else if let Some(session) = self.conns.sessions.get(slot)
            && session.kind == ConnectionKind::OutboundGateway
            && let Some(gateway) = session.state.gateway()
        {
            let name = gateway.handshake.cluster().to_owned();
            self.cx.emit(ShardEvent::Gateway(GatewayEvent::Failover { name, event }));
        }
    }

    /// If a link closes during a fault, tells its dialler how long the fault has lasted. Call this
    /// before the close is reported, because the dialler then chooses its reconnect delay.
    pub(crate) fn report_outage(&mut self, slot: ConnSlot) {
        let session = session_of(&mut self.conns.links, slot);
        if let Some(since) = session.and_then(|session| session.recovery.fault_since()) {
            self.tell_dialler(slot, FailoverEvent::Abandoned { outage: self.cx.now - since });
        }
    }

    /// Called for every connection that closes. If it is an attempt, forgets the attempt. If it is
    /// a link with a resumable session, ends the session and closes the session's attempts.
    pub(crate) fn end_resumable(&mut self, slot: ConnSlot, reason: CloseReason) {
        self.conns.resumptions.accepted.remove(&slot);
        self.conns.resumptions.destinations.remove(&slot);
        // An attempt that the peer has admitted closes too, but has succeeded: its socket moves to
        // the session.
        if let Some(attempt) = self.conns.resumptions.attempts.remove(&slot)
            && !matches!(attempt.stage, Stage::Admitted { .. })
        {
            self.conns.on_attempt_failed(attempt.session, self.cx.now);
        }
        let token = self.conns.links.token(slot);
        let Some(link) = self.conns.links.known_mut(slot) else { return };
        let pending = link.pending_bytes();
        let Some(session) = &mut link.resumable else { return };
        // The link closes during a fault, so its messages may be lost. A short timeout can close
        // the link before the session has noticed that fault.
        let has_fault = session.recovery.fault_since().is_some()
            || matches!(
                reason,
                CloseReason::StaleConnection | CloseReason::SlowConsumerWriteDeadline
            );
        let is_abandoned = session.can_resume() && has_fault;
        let bytes = pending + session.unacknowledged_bytes();
        session.end();
        if is_abandoned {
            self.telemetry.counters.sessions_abandoned += 1;
            self.telemetry.counters.session_bytes_abandoned += bytes as u64;
            log(
                self.cx,
                self.conns,
                slot,
                format_args!("Session given up with {bytes} unacknowledged bytes"),
            );
        }
        // A new connection may be waiting for the I/O on the session's old connection to end.
        if let Some(arriving) = self.conns.resumptions.arriving.remove(&slot) {
            self.conns.close_socket(self.cx, arriving.connection.socket);
        }
        let attempts = self.conns.resumptions.attempts.iter();
        let own = attempts.filter(|(_, attempt)| attempt.session == token).map(|(slot, _)| *slot);
        for attempt in own.collect::<Vec<_>>() {
            self.close(attempt, CloseReason::ClientClosed.into());
        }
    }
}

impl Connections {
    /// Schedules the next timer of a link's session, if it has one.
    pub(crate) fn set_session_timer(&mut self, slot: ConnSlot, now: Time) {
        let session = session_of(&mut self.links, slot);
        if let Some(at) = session.and_then(|session| session.take_timer(now)) {
            self.timers.schedule(at, self.links.token(slot), Timer::Resume);
        }
    }
}
