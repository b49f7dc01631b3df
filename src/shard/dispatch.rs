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
use crate::conn::{self, CARRIED_MAX, Client, ConnectionKind, Disconnect, Phase};
use crate::proto::client::{self, ClientOp};
use crate::proto::encode::{self, CRLF};
use crate::proto::mqtt;
use crate::proto::route::{self, RouteOp};

use super::Engine;

impl Engine {
    /// Sends INFO to a client.
    pub(super) fn send_info(&mut self, slot: ConnSlot) {
        if self.is_leaf(slot) {
            return conn::leaf::send_info(self, slot);
        }
        if self.is_gateway(slot) {
            return conn::gateway::send_info(self, slot);
        }
        conn::client::send_server_info(self, slot);
    }

    /// Carries out one operation of a client. Returns how many bytes it had; 0 when it is not whole.
    pub(super) fn read_client_op(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        let Some(client) = self.sessions.client(slot) else { return Ok(0) };
        let kind = client.kind;
        if !client.is_open() && !self.screen_input(slot, bytes)? {
            return Ok(0);
        }
        match kind {
            ConnectionKind::Client | ConnectionKind::WebSocket => {
                conn::client::read_operation(self, slot, bytes)
            }
            ConnectionKind::InboundLeaf | ConnectionKind::OutboundLeaf => {
                conn::leaf::read_operation(self, slot, bytes)
            }
            ConnectionKind::InboundGateway | ConnectionKind::OutboundGateway => {
                conn::gateway::read_operation(self, slot, bytes)
            }
            ConnectionKind::Mqtt | ConnectionKind::MqttWebSocket => {
                conn::mqtt::read_packet(self, slot, bytes)
            }
        }
    }

    /// The number of bytes that the operation in `waiting` lacks, as far as it is known with `next` behind it.
    pub(super) fn missing(&self, slot: ConnSlot, waiting: &[u8], next: &[u8]) -> usize {
        if let Some(client) = self.sessions.client(slot).filter(|it| it.kind.is_mqtt()) {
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
            // A large one goes into a block of its own, which its first part begins.
            Some(len) if len > CARRIED_MAX => 0,
            Some(len) => len.saturating_sub(waiting.len()),
        }
    }

    /// Publishes a large message whose payload was put together from several reads.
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
        self.write(slot, |out| encode::error(out, text));
    }

    pub(super) fn login_due(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        if self.leafs.is_outbound(slot) {
            return conn::leaf::on_handshake_timeout(self, slot);
        }
        if self.is_gateway(slot) {
            return conn::gateway::on_handshake_timeout(self, slot);
        }
        let waits = |phase| phase == Phase::Greeted || phase == Phase::Verifying;
        let client = self.sessions.client(slot);
        let route = self.sessions.route(slot);
        if client.is_some_and(|client| waits(client.phase))
            || route.is_some_and(|route| route.phase == RoutePhase::Greeted)
        {
            self.close(slot, CloseReason::AuthenticationTimeout.into());
        }
    }

    /// Completes the handshake of an authenticated connection.
    pub(super) fn on_authenticated(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        if self.is_leaf(slot) {
            conn::leaf::on_authenticated(self, slot);
            return Ok(());
        }
        if self.is_gateway(slot) {
            return conn::gateway::on_authenticated(self, slot);
        }
        if !self.note_connected(slot) {
            return Err(CloseReason::MaxAccountConnectionsExceeded.into());
        }
        if self.is_mqtt(slot) {
            conn::mqtt::establish_session(self, slot);
        }
        self.acknowledge(slot);
        Ok(())
    }

    /// Reports a closing connection while its session still exists.
    pub(super) fn on_closing(&mut self, slot: ConnSlot, end: Disconnect) {
        conn::route::on_closing(self, slot, end.reason);
        conn::leaf::on_closing(self, slot);
        conn::gateway::on_closing(self, slot);
        if end.reason == CloseReason::AuthenticationFailure {
            self.counters.auth_errors += 1;
        }
        self.remember_closed(slot, end.reason);
        self.note_closed(slot, end.reason);
        conn::mqtt::detach_session(self, slot);
    }

    /// The subscriptions that a closed connection leaves to be torn down.
    pub(super) fn take_subscriptions(
        &mut self,
        slot: ConnSlot,
        client: &Client,
    ) -> Vec<SubscriptionId> {
        match client.kind {
            ConnectionKind::InboundLeaf | ConnectionKind::OutboundLeaf => {
                conn::leaf::unregister(self, slot, client.account)
            }
            ConnectionKind::InboundGateway | ConnectionKind::OutboundGateway => {
                conn::gateway::unregister(self, slot)
            }
            ConnectionKind::Client
            | ConnectionKind::WebSocket
            | ConnectionKind::Mqtt
            | ConnectionKind::MqttWebSocket => client.sids.ids(),
        }
    }

    /// Whether the client in a slot speaks MQTT, and no lines.
    pub(super) fn is_mqtt(&self, slot: ConnSlot) -> bool {
        self.sessions.client(slot).is_some_and(|client| client.kind.is_mqtt())
    }

    /// Whether a server of another cluster is connected in a slot.
    pub(super) fn is_gateway(&self, slot: ConnSlot) -> bool {
        self.sessions.client(slot).is_some_and(|client| client.kind.is_gateway())
    }

    /// Whether the connection in a slot is a leaf node's.
    pub(super) fn is_leaf(&self, slot: ConnSlot) -> bool {
        self.sessions.client(slot).is_some_and(|client| client.kind.is_leaf())
    }
}
