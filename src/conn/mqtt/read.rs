//! Packet dispatch, protocol errors and keep-alive.

use std::fmt;

use ring::Token;

use crate::base::close::{CloseReason, ErrorText};
use crate::base::ids::ConnSlot;
use crate::base::work;
use crate::conn::{Client, Disconnect, Phase, Timer};
use crate::proto::mqtt::{self, Connack, Packet, Refusal, Step};

use super::connect::{on_mqtt_connect, pause_mqtt};
use super::context::{MqttContext, mqtt_mut};
use super::publish::{on_answer_packet, on_publish_packet};
use super::subscribe::{on_subscribe_packet, on_unsubscribe_packet};

/// The longest packet of a client that has not logged in.
const STRANGERS_PACKET_MAX: usize = 64 << 10;
/// Filters of one packet.
const FILTERS_MAX: usize = 1000;
/// Bytes that a packet may have beside the largest payload: its topic and its id.
const TOPIC_MAX: usize = 65_544;

/// Carries out one packet of a client. Returns how many bytes it had; 0 when it is not whole.
pub(crate) fn read_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    // It may have waited for something else meanwhile.
    pause_mqtt(ctx, slot);
    let client = ctx.sessions().client(slot).filter(|client| !client.is_paused());
    let Some(client) = client else { return Ok(0) };
    match mqtt::next(bytes, max_packet_len(ctx, client)) {
        Step::Incomplete => Ok(0),
        Step::Failed(refusal) => Err(refuse_packet(ctx, slot, refusal)),
        Step::Packet(packet, len) => {
            on_packet(ctx, slot, &packet)?;
            // The server publishes to the session's streams on the client's behalf.
            if ctx.router().load.congested.is_some() && !ctx.sessions().is_paused(slot) {
                ctx.pause_if_slow(slot);
            }
            Ok(len)
        }
    }
}

/// The longest packet that a client may send now.
pub(crate) fn max_packet_len(ctx: &impl MqttContext, client: &Client) -> usize {
    match client.phase {
        Phase::Open(_) => ctx.options().limits.max_payload as usize + TOPIC_MAX,
        Phase::Greeted | Phase::Verifying | Phase::Judged => STRANGERS_PACKET_MAX,
    }
}

/// A packet of a client ends its connection.
pub(super) fn refuse_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    refusal: Refusal,
) -> Disconnect {
    if let Some(answer) = refusal.answer() {
        ctx.write(slot, |out| mqtt::connack(out, answer));
    }
    break_off(ctx, slot, refusal)
}

/// A client has broken the rules.
pub(super) fn break_off(
    ctx: &impl MqttContext,
    slot: ConnSlot,
    why: impl fmt::Display,
) -> Disconnect {
    ctx.log_error(slot, why);
    Disconnect { reason: CloseReason::ProtocolViolation, error: None }
}

/// Whether a client has yet to say who it is.
fn is_greeted(ctx: &impl MqttContext, slot: ConnSlot) -> bool {
    ctx.sessions().client(slot).is_some_and(|client| client.phase == Phase::Greeted)
}

/// A client takes its leave: it leaves no will.
fn forget_will(ctx: &mut impl MqttContext, slot: ConnSlot) {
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
    let is_greeted = is_greeted(ctx, slot);
    match packet {
        Packet::Connect(connect) if is_greeted => return on_mqtt_connect(ctx, slot, connect),
        _ if is_greeted => {
            return Err(break_off(ctx, slot, "the first packet should be a CONNECT"));
        }
        Packet::Connect(_) => {
            return Err(break_off(ctx, slot, "received a second CONNECT packet"));
        }
        Packet::Publish(publish) => return on_publish_packet(ctx, slot, publish),
        Packet::Answer(answer, id) => on_answer_packet(ctx, slot, *answer, *id),
        Packet::Subscribe { filters, .. } | Packet::Unsubscribe { filters, .. }
            if filters.count() > FILTERS_MAX =>
        {
            return Err(break_off(ctx, slot, "too many topic filters in a packet"));
        }
        Packet::Subscribe { id, filters } => on_subscribe_packet(ctx, slot, *id, *filters),
        Packet::Unsubscribe { id, filters } => on_unsubscribe_packet(ctx, slot, *id, *filters),
        Packet::Ping => ctx.write(slot, mqtt::pong),
        Packet::Disconnect => {
            forget_will(ctx, slot);
            return Err(CloseReason::ClientClosed.into());
        }
    }
    Ok(())
}

/// Tells a client that has not come in why; all others see only the end.
pub(crate) fn reject_connect(ctx: &mut impl MqttContext, slot: ConnSlot, text: ErrorText) {
    let is_out = ctx.sessions().client(slot).is_some_and(|client| !client.is_open());
    let is_known = ctx.sessions().client(slot).is_some_and(|client| client.state.mqtt().is_some());
    if is_out && is_known && text == ErrorText::AuthorizationViolation {
        ctx.write(slot, |out| mqtt::connack(out, Connack::Refused));
    }
}

/// A client says something in time, if it has promised that.
pub(crate) fn check_keep_alive(ctx: &mut impl MqttContext, token: Token) {
    let slot = ConnSlot::of(token);
    let Some(client) = ctx.sessions().client(slot) else { return };
    let Some(mqtt) = client.state.mqtt() else { return };
    let patience = mqtt.keep_alive.mul_f64(1.5);
    if patience.is_zero() {
        return;
    }
    // A paused client is not read from: its silence is ours.
    let heard_at = if client.is_paused() { ctx.now() } else { client.publisher.heard_at };
    if ctx.now() - heard_at >= patience {
        return ctx.close(slot, CloseReason::ReadError.into());
    }
    ctx.schedule(heard_at + patience, token, Timer::KeepAlive);
}
