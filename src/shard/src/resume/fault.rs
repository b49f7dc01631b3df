//! The failure of a resumable session's connection, the session's timer, and its end.
//!
//! A *resumable session* lets a route, leaf node or gateway link between Ringmesh servers outlive
//! its TCP connection. When the socket fails, the link stays, and new connections (*attempts*) are
//! dialled to continue it. If that takes too long, the link goes *away*: the rest of the server
//! treats it as closed, but it keeps its messages for a time, the *window*. If the peer is not back
//! by then, the session is given up, and the link closes.
//!
//! The session's `recovery` state machine decides when each of these steps is due. This file
//! reports failures and timeouts to it, and carries out its decisions.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{Disconnect, Timer};
use ringmesh_ring::{Time, Token};
use ringmesh_routing::resume::Due;

use super::state::Stage;
use super::{log, session_of};
use crate::drivers::{Closer, Resumer, SessionKeeper};
use crate::owners::Connections;

/// What a missed write deadline or PING limit means for a link.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timeout {
    /// The link has no session that can be resumed, so the caller must close it.
    Closes,
    /// The link goes away instead.
    GoesAway,
    /// The link is away already, or its peer is making progress.
    Ignored,
}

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
    /// marks the link as away or back, or gives the session up.
    pub(crate) fn on_timer(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        // False while back-pressure pauses the link's input. The peer's silence then means nothing.
        let is_reading =
            self.conns.links.at(slot).is_some_and(|link| link.is_receiving() || link.is_down());
        // The link may be closing.
        let Some(session) = session_of(&mut self.conns.links, slot) else { return };
        let due = session.on_timer(self.cx.now, is_reading);
        let (window, has_rival) = (session.window(), session.recovery.has_rival());
        if session.has_work() {
            self.conns.links.touch(slot);
        }
        match due {
            Some(Due::Attempt) => self.dial(token),
            Some(Due::Away(reason)) => {
                let text =
                    format_args!("Peer is away: {reason}; keeping its messages for {window:?}");
                log(self.cx, self.conns, slot, text);
                self.closer().announce_away(slot, Some(reason));
            }
            Some(Due::Back) => {
                log(self.cx, self.conns, slot, format_args!("Peer is back"));
                self.closer().announce_away(slot, None);
            }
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
    pub(crate) fn give_up(&mut self, slot: ConnSlot, reason: CloseReason, why: &str) {
        if self.conns.links.is_open(slot) {
            log(self.cx, self.conns, slot, format_args!("Session cannot continue: {why}"));
            self.close(slot, Disconnect { reason, error: None });
        }
    }

    /// Called for every connection that closes. If it is an attempt, forgets the attempt. If it is
    /// a link with a resumable session, ends the session and closes the session's attempts.
    pub(crate) fn end_resumable(&mut self, slot: ConnSlot) {
        self.conns.resumptions.accepted.remove(&slot);
        self.conns.resumptions.destinations.remove(&slot);
        // An attempt that the peer has admitted closes too, but has succeeded: its socket moves to
        // the session.
        if let Some(attempt) = self.conns.resumptions.attempts.remove(&slot)
            && !matches!(attempt.stage, Stage::Admitted { .. })
        {
            self.conns.on_attempt_failed(attempt.session, self.cx.now);
        }
        self.subscriptions().set_link_away(slot, false);
        let token = self.conns.links.token(slot);
        let Some(link) = self.conns.links.known_mut(slot) else { return };
        let pending = link.pending_bytes();
        let Some(session) = &mut link.resumable else { return };
        // The link closes while it waits for a new connection, so its messages may be lost.
        let is_abandoned = session.can_resume() && session.recovery.fault_since().is_some();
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
    /// Whether a connection is a link that is away.
    pub(crate) fn is_away(&self, slot: ConnSlot) -> bool {
        self.links.at(slot).is_some_and(|link| link.is_away())
    }

    /// Handles a link that has missed its last write deadline or PING. `interval` is the length of
    /// that deadline, or the time between two PINGs.
    pub(crate) fn time_out(
        &mut self,
        slot: ConnSlot,
        now: Time,
        interval: Duration,
        reason: CloseReason,
    ) -> Timeout {
        let session = session_of(&mut self.links, slot).filter(|session| session.can_resume());
        let Some(session) = session else { return Timeout::Closes };
        let goes_away = session.recovery.on_timeout(now, interval, reason);
        self.set_session_timer(slot, now);
        if goes_away { Timeout::GoesAway } else { Timeout::Ignored }
    }

    /// Schedules the next timer of a link's session, if it has one.
    pub(crate) fn set_session_timer(&mut self, slot: ConnSlot, now: Time) {
        let session = session_of(&mut self.links, slot);
        if let Some(at) = session.and_then(|session| session.take_timer(now)) {
            self.timers.schedule(at, self.links.token(slot), Timer::Resume);
        }
    }
}
