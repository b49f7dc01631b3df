//! Dispatch by connection kind: the calls from the event loop into the protocols of [`crate::conn`].
//!
//! The functions follow the life of a connection. A new kind adds its arms here.

use std::sync::Arc;

use memchr::memchr;
use ring::Token;

use crate::base::close::{CloseReason, ErrorText};
use crate::base::ids::{ConnSlot, SubscriptionId};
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
            return self.greet_leaf(slot);
        }
        if self.is_gateway(slot) {
            return self.greet_gateway(slot);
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
                self.read_leaf_op(slot, bytes)
            }
            ConnectionKind::InboundGateway | ConnectionKind::OutboundGateway => {
                self.read_gateway_op(slot, bytes)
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
        let by_server = match self.sessions.route(slot) {
            Some(route) => Some(route::next(waiting, route.names_accounts())),
            None if self.is_gateway(slot) => Some(route::next(waiting, true)),
            None => self.is_leaf(slot).then(|| route::next_of_leaf(waiting)),
        };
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
        if let Some(route) = self.sessions.route(slot) {
            if let route::Step::Op { op: RouteOp::Message(routed), .. } =
                route::next(line, route.names_accounts())
            {
                let size = routed.size as usize;
                self.check_end(slot, line.len() + size, &body[size..])?;
                self.deliver_routed(slot, &routed, body, Some(body));
            }
            return Ok(());
        }
        self.trace_line(slot, line);
        if self.is_gateway(slot) {
            if let route::Step::Op { op: RouteOp::Message(message), .. } = route::next(line, true) {
                let size = message.size as usize;
                self.check_end(slot, line.len() + size, &body[size..])?;
                self.deliver_of_gateway(slot, &message, body, Some(body));
            }
            return Ok(());
        }
        if self.is_leaf(slot) {
            if let route::Step::Op { op: RouteOp::Message(message), .. } = route::next_of_leaf(line)
            {
                let size = message.size as usize;
                self.check_end(slot, line.len() + size, &body[size..])?;
                self.deliver_of_leaf(slot, &message, body, Some(body))?;
            }
            return Ok(());
        }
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
        if self.hubs.has(slot) {
            return self.hub_due(slot);
        }
        if self.is_gateway(slot) {
            return self.gateway_due(slot);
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
            self.join_leaf(slot);
            return Ok(());
        }
        if self.is_gateway(slot) {
            return self.admit_gateway(slot);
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
        self.report_closed_route(slot, end.reason);
        self.report_closed_hub(slot);
        self.report_closed_gateway(slot);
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
                self.forget_leaf(slot, client.account)
            }
            ConnectionKind::InboundGateway | ConnectionKind::OutboundGateway => {
                self.forget_gateway(slot)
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
}
