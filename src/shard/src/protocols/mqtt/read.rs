//! Packet dispatch and protocol errors.

use std::fmt;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::{Disconnect, Phase, ProtocolState};
use ringmesh_mqtt::{Change, MqttAdapter, Rejection, Session};
use ringmesh_proto::mqtt::{AckKind, Connect, Filters, Packet, PacketError, Step, connack, next};

use super::authorize::authorize_filter;
use super::jetstream::ack_delivery;
use super::publish::on_publish_packet;
use super::{account_at, drive, pause_if_blocked, session_mut};
use crate::Engine;

/// Maximum packet length before authentication.
const UNAUTHENTICATED_PACKET_MAX: usize = 64 << 10;
/// Allowance for the topic and packet id on top of the maximum payload.
const TOPIC_MAX: usize = 65_544;

/// Handles one packet. Returns its length, or 0 if it is incomplete or has to wait.
pub(crate) fn read_packet(
    engine: &mut Engine,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    // Another pause reason may have replaced the wait for JetStream.
    pause_if_blocked(engine, slot);
    let client = engine.sessions.get(slot).filter(|client| !client.is_paused());
    let Some(client) = client else { return Ok(0) };
    let is_first = client.phase == Phase::Unauthenticated;
    match next(bytes, max_packet_len(engine, client)) {
        Step::Incomplete => Ok(0),
        Step::Failed(refusal) => Err(refuse_packet(engine, slot, refusal)),
        Step::Packet(packet, len) => {
            engine.budget.spend(work::OPERATION);
            ringmesh_mqtt::check_packet(&packet, is_first)
                .map_err(|rejection| reject(engine, slot, &rejection))?;
            engine.mqtt.publisher = Some(slot);
            let outcome = on_packet(engine, slot, &packet);
            engine.mqtt.publisher = None;
            outcome?;
            if !engine.sessions.is_paused(slot) {
                engine.pause_if_slow(slot);
            }
            Ok(len)
        }
    }
}

/// How many more bytes the incomplete packet in `waiting` needs, as far as is known.
pub(crate) fn missing(engine: &Engine, client: &ringmesh_conn::Session, waiting: &[u8]) -> usize {
    ringmesh_proto::mqtt::missing(waiting, max_packet_len(engine, client))
}

/// The packet length limit, which depends on whether the client is authenticated.
fn max_packet_len(engine: &Engine, client: &ringmesh_conn::Session) -> usize {
    if client.is_open() {
        engine.options.limits.max_payload as usize + TOPIC_MAX
    } else {
        UNAUTHENTICATED_PACKET_MAX
    }
}

fn on_packet(engine: &mut Engine, slot: ConnSlot, packet: &Packet<'_>) -> Result<(), Disconnect> {
    match packet {
        Packet::Connect(connect) => return on_connect(engine, slot, connect),
        Packet::Publish(publish) => return on_publish_packet(engine, slot, publish),
        Packet::Ack(kind, id) => on_ack(engine, slot, *kind, *id),
        Packet::Subscribe { id, filters } => on_subscribe(engine, slot, *id, *filters),
        Packet::Unsubscribe { id, filters } => {
            for (filter, _) in *filters {
                engine.budget.spend_change();
                drive(engine, slot, |session, env| session.unsubscribe(env, filter));
            }
            drive(engine, slot, |session, env| session.commit(env, Change::unsubscribe(*id)));
        }
        Packet::Ping => {
            drive(engine, slot, Session::on_ping);
        }
        Packet::Disconnect => {
            if let Some(session) = session_mut(engine, slot) {
                session.on_disconnect_packet();
            }
            return Err(CloseReason::ClientClosed.into());
        }
    }
    Ok(())
}

/// Creates the session and starts authentication.
fn on_connect(engine: &mut Engine, slot: ConnSlot, packet: &Connect<'_>) -> Result<(), Disconnect> {
    let Some(rules) = &engine.options.mqtt else {
        return Err(protocol_violation(engine, slot, "MQTT is not enabled"));
    };
    let session = Session::connect(packet, &rules.sessions, &engine.mqtt.node, &mut engine.secrets)
        .map_err(|rejection| reject(engine, slot, &rejection))?;
    let Some(client) = engine.sessions.get_mut(slot) else { return Ok(()) };
    let mut connect = ringmesh_mqtt::credentials(packet);
    client.state = ProtocolState::Mqtt(Box::new(session));
    client.describe(&mut connect);
    client.connect(&connect, true, engine.now);
    engine.authenticate(slot, connect)
}

fn on_subscribe(engine: &mut Engine, slot: ConnSlot, id: u16, filters: Filters<'_>) {
    let mut change = Change::subscribe(id);
    for (filter, qos) in filters {
        engine.budget.spend_change();
        match ringmesh_mqtt::subject_filter(filter)
            .filter(|filter| authorize_filter(engine, slot, filter))
        {
            Some(filter) => {
                drive(engine, slot, |session, env| {
                    session.subscribe(env, &mut change, &filter, qos)
                });
            }
            None => change.reject(),
        }
    }
    drive(engine, slot, |session, env| session.commit(env, change));
}

/// Handles PUBACK, PUBREC, PUBREL and PUBCOMP.
fn on_ack(engine: &mut Engine, slot: ConnSlot, kind: AckKind, id: u16) {
    let Some(account) = account_at(engine, slot) else { return };
    let link = engine.links.at_mut(slot).and_then(MqttAdapter::link_of);
    match kind {
        AckKind::Acknowledged => {
            if let Some(ack) = link.and_then(|link| link.on_puback(id)) {
                ack_delivery(engine, account, ack);
            }
        }
        AckKind::Completed => {
            if let Some(ack) = link.and_then(|link| link.on_pubcomp(id)) {
                ack_delivery(engine, account, ack);
            }
            drive(engine, slot, Session::save_ids);
        }
        AckKind::Received => {
            drive(engine, slot, |session, env| session.on_pubrec(env, id));
        }
        AckKind::Released => {
            drive(engine, slot, |session, env| session.on_pubrel(env, id));
        }
    }
}

/// Rejects an invalid packet, with a CONNACK if the protocol defines one.
pub(super) fn refuse_packet(
    engine: &mut Engine,
    slot: ConnSlot,
    refusal: PacketError,
) -> Disconnect {
    if let Some(ack) = refusal.connack() {
        engine.send(slot, |out| connack(out, ack));
    }
    protocol_violation(engine, slot, refusal)
}

/// Rejects a well-formed packet that the session does not accept.
fn reject(engine: &mut Engine, slot: ConnSlot, rejection: &Rejection) -> Disconnect {
    if let Some(ack) = rejection.connack {
        engine.send(slot, |out| connack(out, ack));
    }
    protocol_violation(engine, slot, rejection.why)
}

/// Logs a protocol violation and returns the error that closes the connection.
pub(super) fn protocol_violation(
    engine: &Engine,
    slot: ConnSlot,
    why: impl fmt::Display,
) -> Disconnect {
    engine.log_error(slot, why);
    Disconnect { reason: CloseReason::ProtocolViolation, error: None }
}
