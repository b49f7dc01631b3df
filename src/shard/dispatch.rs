//! Dispatch by connection kind: the calls from the event loop into the protocols of [`crate::conn`].
//!
//! The functions follow the life of a connection. A new kind adds its arms here.

use std::sync::Arc;

use memchr::memchr;
use ring::Token;

use crate::base::close::{CloseReason, ErrorText};
use crate::base::ids::{ConnSlot, SubscriptionId};
use crate::conn::peer::{Dialect, read_assembled};
use crate::conn::route::RoutePhase;
use crate::conn::{self, Disconnect, INLINE_MESSAGE_MAX, Phase, Protocol, Session, Timer};
use crate::proto::client::{self, ClientOp};
use crate::proto::encode::{self, CRLF};
use crate::proto::mqtt;
use crate::proto::route::{self, RouteOp};

use super::Engine;

impl Engine {
    /// The protocol of a connection; `None` for a route or a closed connection.
    fn protocol(&self, slot: ConnSlot) -> Option<Protocol> {
        self.sessions.get(slot).map(|client| client.kind.protocol())
    }

    /// Sends INFO in the connection's protocol.
    pub(super) fn send_info(&mut self, slot: ConnSlot) {
        match self.protocol(slot) {
            Some(Protocol::Leaf) => conn::leaf::send_info(self, slot),
            Some(Protocol::Gateway) => conn::gateway::send_info(self, slot),
            Some(Protocol::Client | Protocol::Mqtt) => conn::client::send_server_info(self, slot),
            None => {}
        }
    }

    /// Handles one operation. Returns its length, or 0 if it is incomplete or has to wait.
    #[inline]
    pub(super) fn read_operation(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        if self.sessions.is_route(slot) {
            return conn::route::read_operation(self, slot, bytes);
        }
        let Some(client) = self.sessions.get(slot) else { return Ok(0) };
        let kind = client.kind;
        if !client.is_open() && !self.screen_input(slot, bytes)? {
            return Ok(0);
        }
        match kind.protocol() {
            Protocol::Client => conn::client::read_operation(self, slot, bytes),
            Protocol::Leaf => conn::leaf::read_operation(self, slot, bytes),
            Protocol::Gateway => conn::gateway::read_operation(self, slot, bytes),
            Protocol::Mqtt => conn::mqtt::read_packet(self, slot, bytes),
        }
    }

    /// How many bytes of `next` the incomplete operation in `waiting` needs, as far as is known.
    pub(super) fn missing(&self, slot: ConnSlot, waiting: &[u8], next: &[u8]) -> usize {
        if let Some(client) = self.sessions.get(slot).filter(|it| it.kind.is_mqtt()) {
            return mqtt::missing(waiting, conn::mqtt::max_packet_len(self, client));
        }
        let by_server = Dialect::of(&self.sessions, slot).map(|dialect| dialect.parse(waiting));
        let message_len = match by_server {
            Some(step) => match step {
                route::Step::Incomplete => None,
                route::Step::Op { op: RouteOp::Message(routed), line_len } => {
                    Some(line_len + routed.size as usize + CRLF.len())
                }
                route::Step::Op { .. } | route::Step::Failed(_) => return 0,
            },
            None => match client::next(waiting, self.options.limits.max_control_line) {
                client::Step::Incomplete => None,
                client::Step::Op { op: ClientOp::Publish(publish), line_len } => {
                    Some(line_len + publish.size as usize + CRLF.len())
                }
                client::Step::Op { .. } | client::Step::Failed(_) => return 0,
            },
        };
        match message_len {
            // To the end of the line.
            None => memchr(b'\n', next).map_or(next.len(), |at| at + 1),
            // A large payload is assembled in its own block instead.
            Some(len) if len > INLINE_MESSAGE_MAX => 0,
            Some(len) => len.saturating_sub(waiting.len()),
        }
    }

    /// Publishes a large message whose payload was assembled from several reads.
    pub(super) fn publish_assembled(
        &mut self,
        slot: ConnSlot,
        line: &[u8],
        body: &Arc<Vec<u8>>,
    ) -> Result<(), Disconnect> {
        if let Some(dialect) = Dialect::of(&self.sessions, slot) {
            return read_assembled(self, slot, dialect, line, body, |engine, frame| {
                match dialect {
                    Dialect::Route { .. } => conn::route::on_message(engine, slot, frame),
                    Dialect::Gateway => conn::gateway::on_message(engine, slot, frame),
                    Dialect::Leaf => conn::leaf::on_message(engine, slot, frame)?,
                }
                Ok(())
            });
        }
        self.trace_line(slot, line);
        conn::client::publish_large(self, slot, line, body)
    }

    pub(super) fn send_error(&mut self, slot: ConnSlot, text: ErrorText) {
        if self.is_mqtt(slot) {
            return conn::mqtt::reject_connect(self, slot, text);
        }
        self.send(slot, |out| encode::error(out, text));
    }

    pub(super) fn on_auth_timeout(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        if self.leafs.is_outbound(slot) {
            return conn::leaf::on_handshake_timeout(self, slot);
        }
        if self.is_gateway(slot) {
            return conn::gateway::on_handshake_timeout(self, slot);
        }
        let waits = |phase| phase == Phase::Unauthenticated || phase == Phase::Verifying;
        let client = self.sessions.get(slot);
        let route = self.sessions.route(slot);
        if client.is_some_and(|client| waits(client.phase))
            || route.is_some_and(|route| route.phase == RoutePhase::Greeted)
        {
            self.close(slot, CloseReason::AuthenticationTimeout.into());
        }
    }

    /// Completes the handshake of an authenticated connection.
    pub(super) fn on_authenticated(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        match self.protocol(slot) {
            Some(Protocol::Leaf) => conn::leaf::on_authenticated(self, slot),
            Some(Protocol::Gateway) => conn::gateway::on_authenticated(self, slot)?,
            Some(Protocol::Client | Protocol::Mqtt) | None => {
                if !self.note_connected(slot) {
                    return Err(CloseReason::MaxAccountConnectionsExceeded.into());
                }
                if self.is_mqtt(slot) {
                    conn::mqtt::establish_session(self, slot);
                }
                self.acknowledge(slot);
            }
        }
        Ok(())
    }

    /// Runs the handler of a timer.
    pub(super) fn on_timer(&mut self, token: Token, timer: Timer) {
        let slot = ConnSlot::of(token);
        match timer {
            Timer::Dial => self.on_dial_timeout(token),
            Timer::Deferred => self.try_deferred(),
            Timer::RetainedInterest => conn::route::expire_retained(self),
            Timer::Recheck => self.recheck_next(),
            Timer::Throttled => self.log_throttled(),
            Timer::Barrier => self.on_barrier_timeout(token),
            // The remaining timers belong to a connection, which may have closed.
            _ if !self.links.is_live(token) => {}
            Timer::Login => self.on_auth_timeout(token),
            Timer::Ping => self.on_ping_timer(token, false),
            Timer::FirstPing => self.on_ping_timer(token, true),
            Timer::Write => self.on_write_deadline(token),
            Timer::Linger => self.on_linger_timeout(token),
            Timer::Expiry => self.on_expiry_timer(token),
            Timer::MqttFlapping => conn::mqtt::close_duplicate(self, slot),
            Timer::MqttRequest => conn::mqtt::on_request_timeout(self, token),
            Timer::MqttRetained => conn::mqtt::read_retained(self, slot),
            Timer::MqttKeepAlive => conn::mqtt::check_keep_alive(self, token),
            Timer::RoutePing => conn::route::on_ping_timer(self, token),
            Timer::Handshake if self.handshakes.has(slot) => {
                self.on_tls_timeout(token);
            }
            Timer::Handshake => conn::route::on_tls_timeout(self, token),
            Timer::TlsFirstFallback => self.on_tls_first_timeout(token),
            Timer::Upgrade => self.on_upgrade_timeout(token),
        }
    }

    /// Continues the incremental transfer of interest to other servers.
    pub(super) fn sync_interest(&mut self) {
        conn::route::start_requested_syncs(self);
        conn::route::continue_sync(self);
        conn::leaf::continue_sync(self);
        conn::gateway::continue_sync(self);
    }

    /// Reports a closing connection while its session still exists.
    pub(super) fn on_closing(&mut self, slot: ConnSlot, end: Disconnect) {
        conn::route::on_closing(self, slot, end.reason);
        conn::leaf::on_closing(self, slot);
        conn::gateway::on_closing(self, slot);
        if end.reason == CloseReason::AuthenticationFailure {
            self.counters.auth_errors += 1;
        }
        self.record_closed(slot, end.reason);
        self.note_closed(slot, end.reason);
        conn::mqtt::detach_session(self, slot);
    }

    /// The subscriptions that a closed connection leaves to be torn down.
    pub(super) fn take_subscriptions(
        &mut self,
        slot: ConnSlot,
        client: &Session,
    ) -> Vec<SubscriptionId> {
        match client.kind.protocol() {
            Protocol::Leaf => conn::leaf::unregister(self, slot, client.account),
            Protocol::Gateway => conn::gateway::unregister(self, slot),
            Protocol::Client | Protocol::Mqtt => client.sids.ids(),
        }
    }

    /// Whether a slot holds an MQTT client.
    pub(super) fn is_mqtt(&self, slot: ConnSlot) -> bool {
        self.sessions.get(slot).is_some_and(|client| client.kind.is_mqtt())
    }

    /// Whether a slot holds a gateway connection.
    pub(super) fn is_gateway(&self, slot: ConnSlot) -> bool {
        self.sessions.get(slot).is_some_and(|client| client.kind.is_gateway())
    }

    /// Whether a slot holds a leaf node connection.
    pub(super) fn is_leaf(&self, slot: ConnSlot) -> bool {
        self.sessions.get(slot).is_some_and(|client| client.kind.is_leaf())
    }
}
