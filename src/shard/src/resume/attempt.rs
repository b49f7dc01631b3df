//! The connections that a resumable session dials: to continue on them, or to probe its peer.
//!
//! After a fault a resumable session dials again, and each attempt has its own slot in the table of
//! connections.
//!
//! An attempt reads the INFO, and checks that the same server has answered. It then sends CONNECT
//! with the claim. If the peer answers `+OK RESUMED`, the attempt's socket is handed to the
//! session. The side that accepted a route only *probes*: it dials to learn whether its peer is
//! gone, and sends no claim.

use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::peer::FailoverEvent;
use ringmesh_conn::route::Redial;
use ringmesh_conn::{Disconnect, Timer};
use ringmesh_proto::resume::{self, Claim, Request, SessionLine};
use ringmesh_proto::route::{self, RouteOp, Step};
use ringmesh_proto::route_info::RouteConnect;
use ringmesh_ring::socket::UNIX_PEER;
use ringmesh_ring::{Time, Token};
use ringmesh_routing::resume::Role;

use super::session_of;
use super::state::{Attempt, Destination, Stage};
use crate::drivers::Resumer;
use crate::handshake::dial::Target;
use crate::owners::{Connections, Context};

/// The time for the handshake of an attempt. If an attempt gets no answer, the next attempt waits
/// for this long. So does the end of the session, once the attempt has sent its claim.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);

/// Ends an attempt, and leaves its session as it is.
const ABANDON: Disconnect = Disconnect { reason: CloseReason::ClientClosed, error: None };

impl Resumer<'_> {
    pub(super) fn dial(&mut self, session: Token) {
        if let Some(destination) = self.conns.resumptions.destinations.get(&ConnSlot::of(session)) {
            let destination = destination.clone();
            self.dialer().dial_for_session(session, destination);
        }
    }

    /// Handles one line from the peer of an attempt, in place of its protocol. Returns the bytes
    /// consumed, or 0 if the line is incomplete.
    #[cold]
    pub(crate) fn read_attempt(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        let Some(&Attempt { session, stage }) = self.conns.resumptions.attempts.get(&slot) else {
            return Ok(0);
        };
        let (op, line_len) = match route::next(bytes, true) {
            Step::Incomplete => return Ok(0),
            Step::Failed(_) => return Err(ABANDON),
            Step::Op { op, line_len } => (op, line_len),
        };
        match (stage, op) {
            (Stage::AwaitingInfo, RouteOp::Info(json)) => {
                let claim = self.on_info(slot, session, json).ok_or(ABANDON)?;
                self.set_stage(slot, Stage::Claimed);
                self.send_connect(slot, ConnSlot::of(session), claim, &op)?;
            }
            (Stage::Claimed, RouteOp::Session(SessionLine::Resumed { offset })) => {
                self.set_stage(slot, Stage::Admitted { offset });
                // Success. Closing the attempt frees its slot, and `Stage::Admitted` makes the
                // close hand the socket to the session.
                return Err(CloseReason::SessionResumed.into());
            }
            (Stage::Claimed, RouteOp::Err(text)) => {
                // Only these two errors end the session. Any other error, such as a timeout, may be
                // a symptom of the network fault.
                let verdicts = [ErrorText::UnknownSession, ErrorText::AuthorizationViolation];
                let text = String::from_utf8_lossy(text);
                if let Some(verdict) = verdicts.iter().find(|error| text.contains(error.as_str())) {
                    let why = format!("the peer responds '{verdict}'");
                    self.closer().give_up(ConnSlot::of(session), CloseReason::ClientClosed, &why);
                }
                return Err(ABANDON);
            }
            // Ignore these. Until the peer has answered the claim, we must send nothing after
            // CONNECT, not even a PONG.
            (Stage::Claimed, RouteOp::Info(_) | RouteOp::Ping) => {}
            _ => return Err(ABANDON),
        }
        Ok(line_len)
    }

    fn set_stage(&mut self, slot: ConnSlot, stage: Stage) {
        if let Some(attempt) = self.conns.resumptions.attempts.get_mut(&slot) {
            attempt.stage = stage;
        }
    }

    /// Checks who has answered an `attempt`. Returns the claim to send, if the attempt is to go on.
    fn on_info(&mut self, attempt: ConnSlot, session: Token, json: &[u8]) -> Option<Claim> {
        let slot = ConnSlot::of(session);
        let id = resume::server_id(json)?;
        if self.peer_id(slot)? != id {
            // A stranger at a remembered address cannot take the peer's place, so it is no reason
            // to give up a session whose peer may only be silent.
            let is_expected = match &self.conns.resumptions.destinations[&attempt].target {
                Target::Hub(hub) => hub.expected.admits(&id),
                Target::Cluster(cluster) => cluster.expected.admits(&id),
                Target::Route => true,
            };
            if is_expected {
                self.on_other_server(attempt, slot);
            }
            return None;
        }
        // Two URLs may lead to the peer, so let only one attempt at a time send a claim. If the
        // peer admitted two, its responses could arrive in the wrong order.
        if self.conns.resumptions.is_claiming(session) {
            return None;
        }
        session_of(&mut self.conns.links, slot)?.claim(self.cx.now)
    }

    /// Handles an attempt that was answered by a server other than the peer of the link in `slot`.
    fn on_other_server(&mut self, attempt: ConnSlot, slot: ConnSlot) {
        let session = session_of(&mut self.conns.links, slot);
        debug_assert!(session.is_some(), "an attempt has outlived its session");
        let Some(session) = session else { return };
        // Behind a proxy, a probe goes to the proxy's host, where another member may listen. With a
        // sidecar, that member is this server. So the answer proves no more than a refusal does.
        if session.recovery.role() == Role::Probes {
            return session.recovery.on_refusal(self.cx.now);
        }
        // While the link's own connection may still work, another server's answer proves nothing.
        if !session.recovery.on_other_server(self.cx.now) {
            return;
        }
        let url = match &self.conns.resumptions.destinations[&attempt].target {
            Target::Hub(hub) => hub.url.clone(),
            Target::Cluster(cluster) => cluster.url.clone(),
            // A hub or gateway has several URLs, so its peer gets a last chance to answer at
            // another URL. A route has only one address, so its peer is gone.
            Target::Route => {
                let why = "another server has taken the peer's place";
                return self.closer().give_up(slot, CloseReason::ClientClosed, why);
            }
        };
        self.closer().tell_dialler(slot, FailoverEvent::Answered { url });
        self.conns.set_session_timer(slot, self.cx.now);
    }

    /// The server id of a session's peer.
    fn peer_id(&self, slot: ConnSlot) -> Option<&str> {
        if let Some(route) = self.conns.sessions.route(slot) {
            return Some(&route.registration.as_ref()?.remote_id);
        }
        match self.conns.sessions.get(slot)?.state.gateway() {
            Some(gateway) => Some(gateway.handshake.server_id()),
            None => Some(self.peers.leafs.outbound(slot)?.hub_id()),
        }
    }

    /// Logs in as the session's first connection did, with the claim added.
    fn send_connect(
        &mut self,
        slot: ConnSlot,
        session: ConnSlot,
        claim: Claim,
        info: &RouteOp<'_>,
    ) -> Result<(), Disconnect> {
        let request = Request::Resume(claim);
        let connect =
            match &self.conns.resumptions.destinations.get(&session).ok_or(ABANDON)?.target {
                // A leaf node may have to start TLS first, and to sign the hub's nonce.
                Target::Hub(_) => return self.leaf().greet_again(slot, request, info),
                Target::Cluster(cluster) => &cluster.connect,
                Target::Route => {
                    let route = self.conns.sessions.route(session);
                    match route.and_then(|route| route.registration.as_ref()?.redial.as_ref()) {
                        Some(Redial::Resume(connect)) => connect,
                        Some(Redial::Probe { .. }) | None => return Err(ABANDON),
                    }
                }
            };
        let connect = RouteConnect { ringmesh_session: request.encode(), ..connect.clone() };
        self.conns.send(slot, |out| connect.encode_line(out));
        Ok(())
    }
}

impl Connections {
    /// Records a connection that this server has dialled: an attempt to resume `session`, or a new
    /// link if that is `None`. Returns whether its CONNECT should ask for a new session.
    pub(crate) fn on_dialled(
        &mut self,
        cx: &Context,
        token: Token,
        destination: Destination,
        session: Option<Token>,
    ) -> bool {
        let slot = ConnSlot::of(token);
        if let Some(session) = session {
            self.resumptions.attempts.insert(slot, Attempt { session, stage: Stage::AwaitingInfo });
            self.resumptions.destinations.insert(slot, destination);
            self.timers.schedule(cx.now + HANDSHAKE_TIMEOUT, token, Timer::ResumeAttempt);
            return false;
        }
        // Ask for no session if resuming is turned off, or on a Unix socket. No network lies under
        // such a socket, so its failure means that the peer is gone.
        if !cx.options.routes.is_resumable || destination.address == UNIX_PEER {
            return false;
        }
        self.resumptions.destinations.insert(slot, destination);
        true
    }

    /// Ends an attempt whose dial of `address` was refused. A search also dials the addresses of
    /// other servers, whose refusals say nothing about the session's peer.
    pub(crate) fn on_attempt_refused(&mut self, session: Token, address: SocketAddr, now: Time) {
        let destination = self.resumptions.destinations.get(&ConnSlot::of(session));
        if self.links.is_live(session)
            && destination.is_some_and(|own| own.address == address)
            && let Some(session) = session_of(&mut self.links, ConnSlot::of(session))
        {
            session.recovery.on_refusal(now);
        }
        self.on_attempt_failed(session, now);
    }

    /// Lets a session make its next attempt, unless it has ended meanwhile, or another of its
    /// attempts may still succeed.
    pub(crate) fn on_attempt_failed(&mut self, session: Token, now: Time) {
        let slot = ConnSlot::of(session);
        if self.links.is_live(session)
            && !self.resumptions.is_claiming(session)
            && let Some(session) = session_of(&mut self.links, slot)
        {
            session.recovery.on_attempt_ended();
            self.set_session_timer(slot, now);
        }
    }
}
