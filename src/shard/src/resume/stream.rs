//! The start of a resumable session, and its input.
//!
//! The dialling side asks for a session in its CONNECT. The accepting side answers `+OK SESSION`
//! with a ticket. The dialling side then sends its own `+OK SESSION`.
//!
//! After that line, each side wraps the route, leaf node or gateway protocol in *frames*, whose
//! headers acknowledge the bytes received so far. `next_data` removes those headers from the input.

use std::time::Duration;

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Disconnect;
use ringmesh_proto::resume::{Introduction, Request, Secret, SessionLine, Ticket};
use ringmesh_routing::resume::{Recovery, Resumable, Role, SessionError};

use super::state::{Accepted, Destination};
use super::{log, session_of};
use crate::drivers::SessionKeeper;

impl SessionKeeper<'_> {
    /// Notes what the CONNECT of an accepted connection asks for. Nothing follows from that until
    /// the peer is authenticated.
    pub(crate) fn on_connect(&mut self, slot: ConnSlot, json: &[u8]) {
        let introduction = Introduction::parse(json);
        if let Some(request) = introduction.request() {
            let name = introduction.name.into();
            self.conns.resumptions.accepted.insert(slot, Accepted { name, request });
        }
    }

    /// Starts the session of an accepted connection whose handshake is complete, if its peer has
    /// asked for one. `listener` is an address that we can dial after a fault, to learn whether the
    /// peer is gone. Without it we only wait for the peer.
    pub(crate) fn start(&mut self, slot: ConnSlot, listener: Option<Destination>) {
        let request = self.conns.resumptions.accepted.get(&slot).map(|accepted| accepted.request);
        if request != Some(Request::New) || !self.cx.options.routes.is_resumable {
            return;
        }
        let role = if listener.is_some() { Role::Probes } else { Role::Waits };
        self.conns.resumptions.destinations.extend(listener.map(|listener| (slot, listener)));
        let secret = Secret(self.cx.secrets.bytes());
        let ticket = Ticket {
            shard: self.cx.mail.shard.0,
            slot: self.conns.links.token(slot).index,
            secret,
        };
        self.start_output(slot, role, ticket);
    }

    /// Gives a link its session, so that its further output is framed.
    fn start_output(&mut self, slot: ConnSlot, role: Role, ticket: Ticket) {
        let sessions = &self.conns.sessions;
        let start = sessions.route(slot).map(|route| route.start);
        let start = start.or_else(|| sessions.get(slot).map(|session| session.start));
        // An earlier step of the handshake may have closed the connection.
        let (Some(start), Some((link, pool))) = (start, self.conns.links.writer(slot)) else {
            return;
        };
        let (window, now) = (self.cx.options.routes.failover_after, self.cx.now);
        let recovery = Recovery::new(role, window, now - start, self.cx.random.f64(), now);
        let session = Resumable::new(recovery, ticket, link.take_plain_lines(pool));
        link.resumable = Some(Box::new(session));
    }

    /// Handles a control line of the session protocol on a link whose handshake is complete. The
    /// only valid line is the peer's `+OK SESSION`, and only once.
    pub(crate) fn on_line(&mut self, slot: ConnSlot, line: SessionLine) -> Result<(), Disconnect> {
        let violation = Err(CloseReason::ProtocolViolation.into());
        let SessionLine::Start { window, ticket } = line else { return violation };
        // Only the accepting side sends a ticket. If we have dialled, which an entry in
        // `destinations` without a session shows, the ticket starts our side of the session.
        if let Some(ticket) = ticket
            && session_of(&mut self.conns.links, slot).is_none()
            && self.conns.resumptions.destinations.contains_key(&slot)
        {
            self.start_output(slot, Role::Dials, ticket);
        }
        if !session_of(&mut self.conns.links, slot).is_some_and(|session| session.on_start(window))
        {
            return violation;
        }
        // The rest of the input is framed, so the parser must not see it yet. Pausing the
        // connection moves that input to its buffer, where `switch_input` removes the headers.
        self.flow_control().await_turn(slot);
        Ok(())
    }

    /// Removes the frame headers from the buffered input, if the last line that was parsed is the
    /// peer's `+OK SESSION`.
    pub(crate) fn switch_input(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        if !session_of(&mut self.conns.links, slot).is_some_and(Resumable::switch_input) {
            return Ok(());
        }
        self.conns.set_session_timer(slot, self.cx.now);
        let Some(publisher) = self.conns.sessions.known_publisher_mut(slot) else { return Ok(()) };
        let waiting = publisher.input.take();
        let mut input = waiting.as_slice();
        while let Some(data) = self.next_data(slot, &mut input)? {
            if let Some(publisher) = self.conns.sessions.known_publisher_mut(slot) {
                publisher.input.append(data);
            }
        }
        Ok(())
    }

    /// Takes the next piece of the protocol's stream from a session's input. Returns `None` once
    /// all of `input` is consumed, or the link is closing.
    pub(crate) fn next_data<'a>(
        &mut self,
        slot: ConnSlot,
        input: &mut &'a [u8],
    ) -> Result<Option<&'a [u8]>, Disconnect> {
        // An operation in an earlier frame may have closed the connection.
        let is_open = self.conns.links.is_open(slot);
        let Some((link, pool)) = self.conns.links.with_pool(slot).filter(|_| is_open) else {
            return Ok(None);
        };
        let Some(session) = &mut link.resumable else { return Ok(None) };
        let data = session.next_data(pool, input);
        let outage = session.take_resumption();
        if session.has_work() || outage.is_some() {
            self.conns.links.touch(slot);
        }
        if let Some(outage) = outage {
            self.telemetry.counters.sessions_resumed += 1;
            let outage = Duration::new(outage.as_secs(), outage.subsec_millis() * 1_000_000);
            log(self.cx, self.conns, slot, format_args!("Session resumed after {outage:?}"));
        }
        self.conns.set_session_timer(slot, self.cx.now);
        data.map_err(|error| self.reject(slot, error))
    }

    /// Logs why a session cannot continue, and returns the matching disconnect.
    pub(super) fn reject(&self, slot: ConnSlot, error: SessionError) -> Disconnect {
        log(self.cx, self.conns, slot, format_args!("Session cannot continue: {error}"));
        match error {
            SessionError::WrongOffset { .. } => Disconnect {
                reason: CloseReason::ProtocolViolation,
                error: Some(ErrorText::InvalidSessionOffset),
            },
            SessionError::Trimmed { .. } => CloseReason::SlowConsumerPendingBytes.into(),
        }
    }
}
