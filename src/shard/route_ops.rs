//! Operations of other servers: their bytes are opened, if they came compressed or sealed, and carried out.

use std::time::Duration;

use ring::Token;

use crate::base::close::CloseReason;
use crate::base::ids::{ConnSlot, ShardId};
use crate::conn::route::{PingSent, Route, RoutePhase};
use crate::conn::{Disconnect, PauseReason, Timer};
use crate::proto::encode;
use crate::proto::route::{self, RouteError, RouteOp, Step};
use crate::routing::mailbox::ShardMessage;
use crate::routing::outbound::Closing;
use crate::transport::{Progress, Transport, TransportError};

use super::barrier::PINGS_MAX;
use super::route_commands::RouteEvent;
use super::{Engine, ShardEvent};

/// PONGs that may wait for a route: as many bytes as may wait for a client by default.
const PONGS_UNREAD_MAX: u32 = (64 << 20) / 6;
/// Bytes of a route that may wait, compressed or for the control plane.
const WAITING_MAX: usize = 256 << 10;
/// Connections that are not registered after this time end: good servers introduce themselves at once.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first PING comes this soon, and measures the round trip.
const FIRST_PING: Duration = Duration::from_secs(1);

impl From<RouteError> for Disconnect {
    fn from(error: RouteError) -> Self {
        Self { reason: error.close_reason(), error: error.error() }
    }
}

impl Engine {
    /// Bytes came in over a route that must be opened.
    pub(super) fn received_by_route(&mut self, slot: ConnSlot, wire: &[u8]) {
        let Some(route) = self.sessions.route_mut(slot) else { return };
        route.publisher.heard_at = self.now;
        if !route.unopened {
            return self.open_some(slot, wire);
        }
        let Some((link, pool)) = self.links.with_pool(slot) else { return };
        let Some(transport) = link.wire.transport_mut() else { return };
        let kept = transport.keep(&mut pool.scratch, wire);
        let kept = kept.map_err(|error| not_understood(route, &error));
        self.finish_read(slot, kept);
    }

    /// Goes on with routes that have brought more than a turn may open: few compressed bytes can be many
    /// messages, and what these are sent to must get its turn in between.
    pub(super) fn open_waiting(&mut self) {
        for _ in 0..self.routes.unopened() {
            let Some(token) = self.routes.next_unopened() else { break };
            if self.links.get_mut(token).is_some_and(|link| link.closing == Closing::No) {
                self.open_some(ConnSlot::of(token), &[]);
            }
        }
    }

    /// Opens no more than one step of what came in, and carries it out.
    fn open_some(&mut self, slot: ConnSlot, wire: &[u8]) {
        let Some(route) = self.sessions.route_mut(slot) else { return };
        let Some((link, pool)) = self.links.with_pool(slot) else { return };
        let Some(transport) = link.wire.transport_mut() else { return };
        let mut plain = self.memory.take_plain();
        let opened = transport.open(&mut pool.scratch, wire, &mut plain);
        route.unopened = opened == Ok(Progress::Paused);
        let rtt = route.rtt;
        link.queue_transport_output(pool);
        self.links.touch(slot);
        match opened {
            Ok(Progress::Done | Progress::Paused) => self.read(slot, &plain),
            Err(error) => {
                let end = not_understood(route, &error);
                self.finish_read(slot, Err(end));
            }
        }
        self.memory.put_back_plain(plain);
        self.choose_level(slot, rtt);
        self.receive_next(slot);
    }

    /// Chooses another level of compression if the round trip is not `earlier` any more.
    fn choose_level(&mut self, slot: ConnSlot, earlier: Duration) {
        if let Some(route) = self.sessions.route(slot).filter(|route| route.rtt != earlier)
            && let Some(link) = self.links.at_mut(slot)
            && let Some(transport) = link.wire.transport_mut()
        {
            route.choose_level(transport);
        }
    }

    /// Stops receiving from a route for which much waits already.
    pub(super) fn limit_waiting_route(&mut self, slot: ConnSlot) {
        let Some(route) = self.sessions.route(slot) else { return };
        let waiting = if route.is_paused() { route.publisher.input.waiting() } else { 0 };
        let link = self.links.at(slot).filter(|_| route.unopened);
        let transport = link.and_then(|link| link.wire.transport());
        if waiting + transport.map_or(0, Transport::buffered_bytes) > WAITING_MAX {
            self.stop_receiving(slot);
        }
    }

    /// Carries out one operation of another server. Returns how many bytes it had; 0 when it is not whole.
    pub(super) fn read_route_op(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        let Some(route) = self.sessions.route(slot) else { return Ok(0) };
        let is_greeted = route.phase == RoutePhase::Greeted;
        match route::next(bytes, route.names_accounts()) {
            Step::Incomplete => Ok(0),
            Step::Failed(error) if !is_greeted => Err(error.into()),
            Step::Op { op: RouteOp::Message(routed), line_len } if !is_greeted => {
                self.publish_routed(slot, &routed, line_len, bytes)
            }
            Step::Op { op, line_len } if !is_greeted || matches!(op, RouteOp::Connect(_)) => {
                self.on_route_op(slot, &op)?;
                Ok(line_len)
            }
            // It dialled, and must introduce itself first.
            Step::Failed(_) | Step::Op { .. } => Err(CloseReason::AuthenticationFailure.into()),
        }
    }

    fn on_route_op(&mut self, slot: ConnSlot, op: &RouteOp<'_>) -> Result<(), Disconnect> {
        match *op {
            RouteOp::Connect(json) => self.on_route_connect(slot, json),
            RouteOp::Info(json) => {
                // Also what a registered server tells later: so a flood of it waits at its source.
                let (conn, json) = (self.conn(slot), json.to_vec());
                self.await_control_plane(slot, RouteEvent::Info { conn, json });
            }
            RouteOp::Ping => return self.on_route_ping(slot),
            RouteOp::Pong => self.on_route_pong(slot),
            RouteOp::Err(text) => {
                let text = String::from_utf8_lossy(text).into_owned();
                let conn = self.conn(slot);
                self.emit(ShardEvent::Route(RouteEvent::Refused { conn, text }));
                return Err(Disconnect { reason: CloseReason::ParseError, error: None });
            }
            RouteOp::Interest(interest) => {
                self.on_remote_interest(slot, &interest);
                self.budget.spend_change();
            }
            RouteOp::Same { account, digest } => {
                return self.on_same_interest(slot, account, &digest);
            }
            RouteOp::Differs { account } => return self.on_different_interest(slot, account),
            RouteOp::Ok | RouteOp::Ignored | RouteOp::Message(_) => {}
        }
        Ok(())
    }

    /// Another server that has dialled introduces itself.
    fn on_route_connect(&mut self, slot: ConnSlot, json: &[u8]) {
        let Some(route) = self.sessions.route_mut(slot) else { return };
        if route.phase == RoutePhase::Greeted {
            route.phase = RoutePhase::Introduced;
            let (conn, json) = (self.conn(slot), json.to_vec());
            self.await_control_plane(slot, RouteEvent::Connect { conn, json });
        }
    }

    /// Nothing behind a line is parsed until the control plane has judged it.
    fn await_control_plane(&mut self, slot: ConnSlot, event: RouteEvent) {
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            publisher.pause(PauseReason::ControlPlane);
        }
        self.emit(ShardEvent::Route(event));
    }

    /// Another server asks for a PONG: everything that it said before must be known on all shards.
    fn on_route_ping(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        let Some(route) = self.sessions.route_mut(slot) else { return Ok(()) };
        let concerned = std::mem::take(&mut route.publisher.touched_shards);
        if concerned.is_empty() && route.pongs.is_empty() {
            return self.pong_route(slot);
        }
        if route.pongs.len() >= PINGS_MAX {
            // It asks faster than shards answer: the answers that it is owed are enough.
            route.publisher.touched_shards = concerned;
            return Ok(());
        }
        route.pongs.push_back(concerned);
        let token = self.links.token(slot);
        self.mail.post_all(concerned, || ShardMessage::Barrier { token, hops: 0 });
        Ok(())
    }

    /// A route is not ended for how much waits for it; but a server that asks without end must listen.
    fn pong_route(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        let Some(route) = self.sessions.route_mut(slot) else { return Ok(()) };
        let link = self.links.at_mut(slot);
        if link.is_some_and(|link| link.control_queue().pending_bytes() == 0) {
            route.pongs_unread = 0;
        }
        route.pongs_unread += 1;
        if route.pongs_unread > PONGS_UNREAD_MAX {
            return Err(CloseReason::SlowConsumerPendingBytes.into());
        }
        self.reply(slot, encode::PONG);
        Ok(())
    }

    /// Another shard has done everything before one of a route's PINGs.
    pub(super) fn on_route_barrier_done(&mut self, slot: ConnSlot, from: ShardId) {
        let Some(route) = self.sessions.route_mut(slot) else { return };
        if let Some(waiting) = route.pongs.iter_mut().find(|waiting| waiting.contains(from)) {
            waiting.remove(from);
        }
        let answered = route.pongs.iter().take_while(|waiting| waiting.is_empty()).count();
        route.pongs.drain(..answered);
        for _ in 0..answered {
            self.reply(slot, encode::PONG);
        }
    }

    fn on_route_pong(&mut self, slot: ConnSlot) {
        let Some(route) = self.sessions.route_mut(slot) else { return };
        let Some(ping) = route.pings.pop_front() else { return };
        route.rtt = self.now - ping.at;
        if ping.is_void {
            return;
        }
        if let Some(round) = ping.round {
            return self.leave_round(round);
        }
        let rtt = route.rtt;
        let conn = self.conn(slot);
        self.emit(ShardEvent::Route(RouteEvent::Pong { conn, rtt }));
    }

    /// Sends a PING, for a round of barriers or to ask for life.
    pub(super) fn ping_route(&mut self, slot: ConnSlot, round: Option<Token>) {
        if let Some(route) = self.sessions.route_mut(slot) {
            route.pings.push_back(PingSent { at: self.now, round, is_void: false });
            self.reply(slot, encode::PING);
        }
    }

    pub(super) fn schedule_first_route_ping(&mut self, token: Token) {
        let spread = FIRST_PING.mul_f64(self.random.f64() * 0.2);
        self.timers.schedule(self.now + FIRST_PING + spread, token, Timer::RoutePing);
    }

    pub(super) fn route_ping_due(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        let (interval, most) = (self.options.routes.ping_interval, self.options.routes.ping_max);
        let Some(route) = self.sessions.route(slot) else { return };
        if route.phase != RoutePhase::Registered {
            if self.now - route.start >= HANDSHAKE_TIMEOUT {
                return self.close_stale_route(slot);
            }
            let soon = FIRST_PING.min(interval);
            return self.timers.schedule(self.now + soon, token, Timer::RoutePing);
        }
        // A PING that waits behind bulk, or a PONG that does, says nothing while the bulk moves.
        let now = self.now;
        let hears = now - route.publisher.heard_at < interval;
        let drains = self.links.at(slot).is_some_and(|link| link.drains(now, interval));
        let outstanding = route.pings_outstanding();
        if outstanding == 0 || !(hears || drains) {
            if outstanding >= most as usize {
                return self.close_stale_route(slot);
            }
            self.ping_route(slot, None);
        }
        self.timers.schedule(now + interval, token, Timer::RoutePing);
    }

    fn close_stale_route(&mut self, slot: ConnSlot) {
        self.counters.stale_routes += 1;
        self.close(slot, CloseReason::StaleConnection.into());
    }
}

/// A connection whose bytes cannot be understood ends.
fn not_understood(route: &Route, error: &TransportError) -> Disconnect {
    let (peer, rid) = (route.peer, route.rid);
    let tls = matches!(error, TransportError::Tls(_));
    let reason = if tls && route.phase != RoutePhase::Registered {
        tracing::error!("{peer} - rid:{rid} - TLS route handshake error: {error}");
        CloseReason::TlsHandshakeFailure
    } else {
        tracing::error!("{peer} - rid:{rid} - {error}");
        CloseReason::ReadError
    };
    Disconnect { reason, error: None }
}
