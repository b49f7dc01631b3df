//! Reads the packets of an MQTT client, and passes each to its handler or rejects it.
//!
//! Most packets become an event for the connection's `Session`, a state machine without I/O.
//! `drive` calls the session, and then carries out its actions, such as sending a packet. Sessions
//! are stored in JetStream, and while a session waits for JetStream, its connection is paused.

use std::fmt;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::{Disconnect, Phase, ProtocolState};
use ringmesh_mqtt::{Change, MqttAdapter, Rejection, Session};
use ringmesh_proto::mqtt::{AckKind, Connect, Packet, PacketError, Step, connack, next};

use super::jetstream::ack_delivery;
use super::{account_at, session_mut};
use crate::auth::login::LoginProgress;
use crate::drivers::MqttDriver;
use crate::owners::{Connections, Context};

/// Maximum packet length before authentication: the largest will, which has 64 KiB, and as much
/// again for credentials. A peer without credentials can make the server hold this much.
const UNAUTHENTICATED_PACKET_MAX: usize = 128 << 10;
/// Allowance for the topic and packet id on top of the maximum payload. A packet is buffered whole,
/// so the sum also limits a SUBSCRIBE: by default to 30,000 filters of 34 bytes.
const TOPIC_MAX: usize = 65_544;

impl MqttDriver<'_> {
    /// Handles one packet. Returns its length, or 0 if it is incomplete or has to wait.
    pub(crate) fn read_packet(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        // A connection records only one reason for a pause. Suppose that it was paused to wait for
        // JetStream, and a second reason then replaced the first. When the second reason ended, the
        // connection was resumed although its session may still be waiting. If so, pause it again.
        self.pause_if_blocked(slot);
        let client = self.conns.sessions.known(slot).filter(|client| !client.is_paused());
        let Some(client) = client else { return Ok(0) };
        let is_first = client.phase == Phase::Unauthenticated;
        match next(bytes, max_packet_len(self.cx, client)) {
            Step::Incomplete => Ok(0),
            Step::Failed(refusal) => Err(self.refuse_packet(slot, refusal)),
            Step::Packet(packet, len) => {
                self.flow.budget.spend(work::OPERATION);
                ringmesh_mqtt::check_packet(&packet, is_first)
                    .map_err(|rejection| self.reject(slot, &rejection))?;
                // Whatever is published while the packet is handled applies backpressure to this
                // client.
                self.services.mqtt.publisher = Some(slot);
                let outcome = self.on_packet(slot, &packet);
                self.services.mqtt.publisher = None;
                outcome?;
                if !self.conns.sessions.is_paused(slot) {
                    self.flow_control().pause_if_slow(slot);
                }
                if matches!(packet, Packet::Subscribe { .. } | Packet::Unsubscribe { .. }) {
                    // The parser has validated all filters, at about two units of work per byte.
                    self.flow.budget.spend(2 * len as u64);
                }
                Ok(len)
            }
        }
    }

    fn on_packet(&mut self, slot: ConnSlot, packet: &Packet<'_>) -> Result<(), Disconnect> {
        match packet {
            Packet::Connect(connect) => return self.on_connect(slot, connect),
            Packet::Publish(publish) => return self.on_publish_packet(slot, publish),
            Packet::Ack(kind, id) => self.on_ack(slot, *kind, *id),
            Packet::Subscribe { id, filters } => {
                self.on_filters(slot, Change::subscribe(*id), *filters)
            }
            Packet::Unsubscribe { id, filters } => {
                self.on_filters(slot, Change::unsubscribe(*id), *filters)
            }
            Packet::Ping => {
                self.drive(slot, Session::on_ping);
            }
            Packet::Disconnect => {
                if let Some(session) = session_mut(self.conns, slot) {
                    session.on_disconnect_packet();
                }
                return Err(CloseReason::ClientClosed.into());
            }
        }
        Ok(())
    }

    /// Creates the session and starts authentication.
    fn on_connect(&mut self, slot: ConnSlot, packet: &Connect<'_>) -> Result<(), Disconnect> {
        let Some(rules) = &self.cx.options.mqtt else {
            return Err(protocol_violation(self.cx, self.conns, slot, "MQTT is not enabled"));
        };
        let session = Session::connect(
            packet,
            &rules.sessions,
            &self.services.mqtt.node,
            &mut self.cx.secrets,
        )
        .map_err(|rejection| self.reject(slot, &rejection))?;
        let Some(client) = self.conns.sessions.known_mut(slot) else { return Ok(()) };
        let mut connect = ringmesh_mqtt::credentials(packet);
        client.state = ProtocolState::Mqtt(Box::new(session));
        client.describe(&mut connect);
        client.connect(&connect, true, self.cx.now);
        match self.login().authenticate(slot, connect)? {
            LoginProgress::Accepted => self.on_authenticated(slot),
            LoginProgress::Pending => Ok(()),
        }
    }

    /// Handles PUBACK (`Acknowledged`), PUBREC (`Received`), PUBREL (`Released`) and PUBCOMP
    /// (`Completed`).
    fn on_ack(&mut self, slot: ConnSlot, kind: AckKind, id: u16) {
        let Some(account) = account_at(self.conns, slot) else { return };
        // The MQTT side of the link tracks the deliveries in flight by packet id. When the client
        // completes a delivery, we acknowledge the message to its JetStream consumer.
        let link = self.conns.links.at_mut(slot).and_then(MqttAdapter::link_of);
        match kind {
            AckKind::Acknowledged => {
                if let Some(ack) = link.and_then(|link| link.on_puback(id)) {
                    ack_delivery(&mut self.pipeline(), account, ack);
                }
            }
            AckKind::Completed => {
                if let Some(ack) = link.and_then(|link| link.on_pubcomp(id)) {
                    ack_delivery(&mut self.pipeline(), account, ack);
                }
                // PUBCOMP has freed a packet id. Store the session's packet ids if they have
                // changed.
                self.drive(slot, Session::save_ids);
            }
            AckKind::Received => {
                self.drive(slot, |session, env| session.on_pubrec(env, id));
            }
            AckKind::Released => {
                self.drive(slot, |session, env| session.on_pubrel(env, id));
            }
        }
    }

    /// Rejects an invalid packet, with a CONNACK if the protocol defines one.
    pub(super) fn refuse_packet(&mut self, slot: ConnSlot, refusal: PacketError) -> Disconnect {
        if let Some(ack) = refusal.connack() {
            self.conns.send(slot, |out| connack(out, ack));
        }
        protocol_violation(self.cx, self.conns, slot, refusal)
    }

    /// Rejects a well-formed packet that the session does not accept.
    fn reject(&mut self, slot: ConnSlot, rejection: &Rejection) -> Disconnect {
        if let Some(ack) = rejection.connack {
            self.conns.send(slot, |out| connack(out, ack));
        }
        protocol_violation(self.cx, self.conns, slot, rejection.why)
    }
}

/// How many more bytes the incomplete packet in `waiting` needs, as far as is known.
pub(crate) fn missing(cx: &Context, client: &ringmesh_conn::Session, waiting: &[u8]) -> usize {
    ringmesh_proto::mqtt::missing(waiting, max_packet_len(cx, client))
}

/// The packet length limit, which depends on whether the client is authenticated.
fn max_packet_len(cx: &Context, client: &ringmesh_conn::Session) -> usize {
    if client.is_open() {
        cx.options.limits.max_payload as usize + TOPIC_MAX
    } else {
        UNAUTHENTICATED_PACKET_MAX
    }
}

/// Logs a protocol violation and returns the error that closes the connection.
pub(super) fn protocol_violation(
    cx: &Context,
    conns: &Connections,
    slot: ConnSlot,
    why: impl fmt::Display,
) -> Disconnect {
    conns.log(cx).error(slot, why);
    Disconnect { reason: CloseReason::ProtocolViolation, error: None }
}
