//! Packet dispatch, protocol errors and keep-alive.

use std::fmt;

use base::close::{CloseReason, ErrorText};
use base::ids::ConnSlot;
use base::work;
use proto::mqtt::{self, Connack, Packet, PacketError, Step};
use ring::Token;

use super::barrier::send_after_barrier;
use super::connect::{on_connect, pause_if_blocked};
use super::context::{MqttContext, mqtt_mut};
use super::publish::{on_ack_packet, on_publish_packet};
use super::subscribe::{on_subscribe_packet, on_unsubscribe_packet};
use crate::{Disconnect, Phase, Session, Timer};

/// Maximum packet length before authentication.
const UNAUTHENTICATED_PACKET_MAX: usize = 64 << 10;
/// Maximum topic filters per packet.
const FILTERS_MAX: usize = 1000;
/// Allowance for the topic and packet id on top of the maximum payload.
const TOPIC_MAX: usize = 65_544;

/// Handles one packet. Returns its length, or 0 if it is incomplete or has to wait.
pub fn read_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    // Another pause reason may have replaced the wait for JetStream.
    pause_if_blocked(ctx, slot);
    let client = ctx.sessions().get(slot).filter(|client| !client.is_paused());
    let Some(client) = client else { return Ok(0) };
    match mqtt::next(bytes, max_packet_len(ctx, client)) {
        Step::Incomplete => Ok(0),
        Step::Failed(refusal) => Err(refuse_packet(ctx, slot, refusal)),
        Step::Packet(packet, len) => {
            ctx.state_mut().publisher = Some(slot);
            let outcome = on_packet(ctx, slot, &packet);
            ctx.state_mut().publisher = None;
            outcome?;
            if !ctx.sessions().is_paused(slot) {
                ctx.pause_if_slow(slot);
            }
            Ok(len)
        }
    }
}

/// The packet length limit, which depends on whether the client is authenticated.
pub fn max_packet_len(ctx: &impl MqttContext, client: &Session) -> usize {
    match client.phase {
        Phase::Open(_) => ctx.options().limits.max_payload as usize + TOPIC_MAX,
        Phase::Unauthenticated | Phase::Verifying | Phase::Callout => UNAUTHENTICATED_PACKET_MAX,
    }
}

/// Rejects an invalid packet, with a CONNACK if the protocol defines one.
pub(super) fn refuse_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    refusal: PacketError,
) -> Disconnect {
    if let Some(ack) = refusal.connack() {
        ctx.send(slot, |out| mqtt::connack(out, ack));
    }
    protocol_violation(ctx, slot, refusal)
}

/// Logs a protocol violation and returns the error that closes the connection.
pub(super) fn protocol_violation(
    ctx: &impl MqttContext,
    slot: ConnSlot,
    why: impl fmt::Display,
) -> Disconnect {
    ctx.log_error(slot, why);
    Disconnect { reason: CloseReason::ProtocolViolation, error: None }
}

/// Whether CONNECT is still expected.
fn awaits_connect(ctx: &impl MqttContext, slot: ConnSlot) -> bool {
    ctx.sessions().get(slot).is_some_and(|client| client.phase == Phase::Unauthenticated)
}

/// A graceful DISCONNECT discards the will.
fn discard_will(ctx: &mut impl MqttContext, slot: ConnSlot) {
    if let Some(mqtt) = mqtt_mut(ctx, slot) {
        mqtt.will = None;
    }
}

fn on_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    packet: &Packet<'_>,
) -> Result<(), Disconnect> {
    ctx.spend(work::OPERATION);
    let awaits_connect = awaits_connect(ctx, slot);
    match packet {
        Packet::Connect(connect) if awaits_connect => return on_connect(ctx, slot, connect),
        _ if awaits_connect => {
            return Err(protocol_violation(ctx, slot, "the first packet should be a CONNECT"));
        }
        Packet::Connect(_) => {
            return Err(protocol_violation(ctx, slot, "received a second CONNECT packet"));
        }
        Packet::Publish(publish) => return on_publish_packet(ctx, slot, publish),
        Packet::Ack(ack, id) => on_ack_packet(ctx, slot, *ack, *id),
        Packet::Subscribe { filters, .. } | Packet::Unsubscribe { filters, .. }
            if filters.count() > FILTERS_MAX =>
        {
            return Err(protocol_violation(ctx, slot, "too many topic filters in a packet"));
        }
        Packet::Subscribe { id, filters } => on_subscribe_packet(ctx, slot, *id, *filters),
        Packet::Unsubscribe { id, filters } => on_unsubscribe_packet(ctx, slot, *id, *filters),
        Packet::Ping => {
            let mut packet = Vec::new();
            mqtt::pong(&mut packet);
            send_after_barrier(ctx, slot, packet);
        }
        Packet::Disconnect => {
            discard_will(ctx, slot);
            return Err(CloseReason::ClientClosed.into());
        }
    }
    Ok(())
}

/// Reports an authentication failure in CONNACK. Other errors just close the connection.
pub fn reject_connect(ctx: &mut impl MqttContext, slot: ConnSlot, text: ErrorText) {
    let is_connecting = ctx.sessions().get(slot).is_some_and(|client| !client.is_open());
    let has_connected =
        ctx.sessions().get(slot).is_some_and(|client| client.state.mqtt().is_some());
    if is_connecting && has_connected && text == ErrorText::AuthorizationViolation {
        ctx.send(slot, |out| mqtt::connack(out, Connack::Refused));
    }
}

/// Closes a connection that has been idle for 1.5 keep-alive periods, or rearms the timer.
pub fn check_keep_alive(ctx: &mut impl MqttContext, token: Token) {
    let slot = ConnSlot::of(token);
    let Some(client) = ctx.sessions().get(slot) else { return };
    let Some(mqtt) = client.state.mqtt() else { return };
    let timeout = mqtt.keep_alive.mul_f64(1.5);
    if timeout.is_zero() {
        return;
    }
    // A paused connection is not read, so it cannot be considered idle.
    let last_read_at = if client.is_paused() { ctx.now() } else { client.publisher.last_read_at };
    if ctx.now() - last_read_at >= timeout {
        return ctx.close(slot, CloseReason::ReadError.into());
    }
    ctx.schedule(last_read_at + timeout, token, Timer::MqttKeepAlive);
}
