//! The failure of a session's connection, its timer, and its end.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{Disconnect, Timer};
use ringmesh_ring::Token;
use ringmesh_routing::resume::{Due, Loss};

use super::state::Stage;
use super::{log, session_of};
use crate::drivers::{Closer, Resumer, SessionKeeper};
use crate::owners::Connections;

impl SessionKeeper<'_> {
    /// Handles a socket that has failed or ended. Returns whether its link stays, to be resumed.
    pub(crate) fn on_connection_lost(&mut self, slot: ConnSlot, loss: Loss) -> bool {
        let session = session_of(&mut self.conns.links, slot);
        let Some(session) = session.filter(|session| session.can_resume()) else { return false };
        if session.on_loss(self.cx.now, loss) {
            let (reason, window) = (loss.reason, session.window());
            log(
                self.cx,
                self.conns,
                slot,
                format_args!("Connection interrupted: {reason}; resuming for {window:?}"),
            );
        }
        // Publishers that wait for the link need not any more.
        self.flow.backpressure.note_progress();
        self.conns.links.touch(slot);
        self.conns.set_session_timer(slot);
        true
    }
}

impl Resumer<'_> {
    /// Sends a heartbeat, dials or gives up, whichever is due.
    pub(crate) fn on_timer(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        let is_reading = self.conns.links.at(slot).is_some_and(|link| link.is_receiving());
        let Some(session) = session_of(&mut self.conns.links, slot) else { return };
        if !is_reading {
            session.on_input(self.cx.now);
        }
        let due = session.on_timer(self.cx.now);
        if session.has_work() {
            self.conns.links.touch(slot);
        }
        match due {
            Some(Due::Attempt) => self.dial(token),
            Some(Due::Expiry(reason)) => {
                self.closer().give_up(slot, reason, "the peer has not come back")
            }
            None => {}
        }
        self.conns.set_session_timer(slot);
    }
}

impl Closer<'_> {
    /// Closes the link of a session that cannot be resumed.
    pub(crate) fn give_up(&mut self, slot: ConnSlot, reason: CloseReason, why: &str) {
        if self.conns.links.is_open(slot) {
            log(self.cx, self.conns, slot, format_args!("Session cannot continue: {why}"));
            self.close(slot, Disconnect { reason, error: None });
        }
    }

    /// Forgets a closing connection of any kind. If it has a session, that ends with it.
    pub(crate) fn end_resumable(&mut self, slot: ConnSlot, reason: CloseReason) {
        self.conns.resumptions.accepted.remove(&slot);
        self.conns.resumptions.destinations.remove(&slot);
        if let Some(attempt) = self.conns.resumptions.attempts.remove(&slot)
            && !matches!(attempt.stage, Stage::Admitted { .. })
        {
            self.conns.on_attempt_failed(attempt.session);
        }
        let token = self.conns.links.token(slot);
        let Some(link) = self.conns.links.at_mut(slot) else { return };
        let pending = link.pending_bytes();
        let Some(session) = &mut link.resumable else { return };
        let has_timed_out =
            matches!(reason, CloseReason::StaleConnection | CloseReason::SlowConsumerWriteDeadline);
        let is_abandoned =
            session.can_resume() && (session.outage_since().is_some() || has_timed_out);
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
    /// Whether a link must stay open although a timeout has passed, after it has `waited` this long.
    pub(crate) fn excuses(&self, slot: ConnSlot, waited: Duration) -> bool {
        let session = self.links.at(slot).and_then(|link| link.resumable.as_deref());
        session.is_some_and(|session| session.excuses(waited))
    }

    pub(super) fn set_session_timer(&mut self, slot: ConnSlot) {
        if let Some(at) = session_of(&mut self.links, slot).and_then(|session| session.take_timer())
        {
            self.timers.schedule(at, self.links.token(slot), Timer::Resume);
        }
    }
}
