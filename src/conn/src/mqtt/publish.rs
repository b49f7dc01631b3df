//! PUBLISH and its acknowledgements.
//!
//! An inbound message is handled according to its QoS:
//! - 0: delivered to subscribers.
//! - 1: also stored in `$MQTT_msgs`. PUBACK follows the stream's acknowledgement, and for a retained
//!   message also that of `$MQTT_rmsgs`.
//! - 2: staged in `$MQTT_qos2in`, then PUBREC. After PUBREL it is handled as QoS 1 and unstaged,
//!   then PUBCOMP.

use std::fmt::Display;

use base::close::CloseReason;
use base::ids::{AccountId, ConnSlot};
use base::subject::Subject;
use proto::encode::CRLF;
use proto::headers;
use proto::mqtt::{self, AckKind, PacketError, Publish, Qos, topic};
use routing::router::mqtt::{
    FLAGS_HEADER, QOS_HEADER, RELEASE_HEADER, RETAINED, STORED, published_qos,
};
use routing::router::{Message, Origin};
use serde_json::json;

use super::authorize::{authorize_and_publish, authorize_qos2, retaining_user};
use super::connect::pause_if_blocked;
use super::context::{MqttContext, account_at, mqtt_mut};
use super::jetstream::{
    NO_MESSAGE, Purpose, Reply, ack_delivery, begin_purge, begin_request, fail, internal_message,
    publish_with_headers, request_api, write_message,
};
use super::read::{protocol_violation, refuse_packet};
use super::retained::{ORIGIN_HEADER, SOURCE_HEADER};
use super::session::{PendingAck, Will};
use super::sparkplug::{is_birth, publish_certificate, stamp_death};
use crate::{Disconnect, Ingested, Policy};

/// A PUBLISH with its translated subject and an optional deduplication id.
#[derive(Clone, Copy)]
struct Outgoing<'a> {
    subject: &'a str,
    packet: &'a Publish<'a>,
    id: Option<&'a str>,
}

const SUBJECT_HEADER: &str = "Nmqtt-Subject";
/// The JetStream error for a retransmitted QoS 2 message.
const DUPLICATE_QOS2: &str = "maximum messages per subject exceeded";

pub(super) fn on_publish_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    packet: &Publish<'_>,
) -> Result<(), Disconnect> {
    let subject = topic::subject(packet.topic)
        .map_err(|refusal| refuse_packet(ctx, slot, PacketError::Topic(refusal)))?;
    if packet.payload.len() > ctx.publish_limits(slot).max_payload as usize {
        ctx.log_error(slot, "maximum payload exceeded");
        return Err(CloseReason::MaxPayloadExceeded.into());
    }
    ctx.count_in(slot, 1, packet.payload.len() as u64);
    if packet.qos == Qos::ExactlyOnce {
        return stage_qos2(ctx, slot, packet, &subject);
    }
    let message = Outgoing { subject: &subject, packet, id: None };
    let is_stored = publish_packet(ctx, slot, &message, Purpose::Stored);
    if packet.qos == Qos::AtLeastOnce {
        queue_ack(ctx, slot, packet.id, AckKind::Acknowledged, !is_stored);
    }
    Ok(())
}

/// Authorizes and publishes a message. Returns whether a stream acknowledgement will follow.
fn publish_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    message: &Outgoing<'_>,
    purpose: Purpose,
) -> bool {
    let (packet, named) = (message.packet, message.subject);
    let stamped = stamp_death(ctx, named, packet.payload);
    let packet = &Publish { payload: stamped.as_deref().unwrap_or(packet.payload), ..*packet };
    let Ok(subject) = Subject::parse(named.as_bytes()) else {
        ctx.log_error(slot, "invalid subject in a stored MQTT message");
        return false;
    };
    let Some(client) = ctx.sessions().get(slot) else { return false };
    let (account, origin) = (client.account, Origin::Client { slot, echo: client.options.echo });
    let mut body = std::mem::take(&mut ctx.state_mut().body);
    let header_len = write_message(&mut body, &qos_header(packet.qos), packet.payload);
    let publish = Message {
        account,
        subject,
        reply: None,
        header_len,
        body: &body,
        block: None,
        origin,
        principal: Policy::CLIENT.principal,
        traced: None,
    };
    let outcome = authorize_and_publish(ctx, slot, &publish);
    ctx.state_mut().body = body;
    let Ingested::Published { mapped } = outcome else { return false };
    let mapped = mapped.as_ref().map(|it| String::from_utf8_lossy(it));
    let subject = mapped.as_deref().unwrap_or(named);
    if is_birth(subject, packet.payload) {
        let user = retaining_user(ctx, slot, subject);
        publish_certificate(ctx, account, user.as_deref(), subject, packet);
    }
    let is_stored = packet.qos > Qos::AtMostOnce;
    if is_stored || packet.is_retained {
        let reply = if packet.is_retained && packet.payload.is_empty() {
            if let Some(mqtt) = mqtt_mut(ctx, slot) {
                mqtt.cleared = Some(subject.into());
            }
            let purpose = if is_stored { purpose } else { Purpose::Purged };
            Some(begin_purge(ctx, slot, purpose, packet.id))
        } else {
            is_stored.then(|| begin_request(ctx, slot, purpose, packet.id))
        };
        if is_stored && packet.is_retained {
            // The two streams commit independently, and both respond to the same subject.
            begin_request(ctx, slot, purpose, packet.id);
            if let Some(mqtt) = mqtt_mut(ctx, slot) {
                mqtt.retaining.push(packet.id);
            }
        }
        let user = packet.is_retained.then(|| retaining_user(ctx, slot, subject)).flatten();
        store_message(
            ctx,
            account,
            user.as_deref(),
            &Outgoing { subject, packet, id: message.id },
            reply.as_deref(),
        );
    }
    is_stored
}

/// Publishes an authorized will.
pub(super) fn publish_will(ctx: &mut impl MqttContext, account: AccountId, will: &Will) {
    let (subject, mut body) = (&*will.subject, Vec::new());
    let stamped = stamp_death(ctx, subject, &will.payload);
    let payload = stamped.as_deref().unwrap_or(&will.payload);
    let header_len = write_message(&mut body, &qos_header(will.qos), payload);
    let Some(plain) = internal_message(account, subject.as_bytes(), None, &body) else { return };
    ctx.publish_internal(&Message { header_len, ..plain.sent_by(Policy::CLIENT.principal) });
    let (qos, is_retained) = (will.qos, will.is_retained);
    let packet = &Publish { qos, is_retained, payload, ..Publish::default() };
    if is_birth(subject, payload) {
        publish_certificate(ctx, account, will.user.as_deref(), subject, packet);
    }
    store_message(
        ctx,
        account,
        will.user.as_deref(),
        &Outgoing { subject, packet, id: None },
        None,
    );
}

/// Stores a QoS 1 or 2 message that a service import has republished, because subscriptions of
/// that QoS receive it only from their own account's stream. Its other headers are dropped.
pub fn store_imported(ctx: &mut impl MqttContext, message: &Message<'_>) {
    let qos = published_qos(message);
    if qos == Qos::AtMostOnce || message.traced.is_some_and(|it| it.is_trace_only) {
        return;
    }
    let Ok(subject) = std::str::from_utf8(message.subject) else { return };
    let payload = &message.body[message.headers().len()..message.body.len() - CRLF.len()];
    let packet = &Publish { qos, payload, ..Publish::default() };
    store_message(ctx, message.account, None, &Outgoing { subject, packet, id: None }, None);
}

/// Updates the retained message and, for QoS 1 and 2, stores the message. Each is acknowledged on
/// `reply`.
fn store_message(
    ctx: &mut impl MqttContext,
    account: AccountId,
    user: Option<&str>,
    message: &Outgoing<'_>,
    reply: Option<&str>,
) {
    let Outgoing { subject, packet: Publish { qos, is_retained, payload, .. }, id } = *message;
    if *is_retained {
        retain(ctx, account, user, subject, message.packet, reply);
    }
    if *qos > Qos::AtMostOnce {
        let mut headers = qos_header(*qos).to_vec();
        headers.extend(id.map(|id| ("Nats-Msg-Id", id)));
        let subject = format!("{STORED}{subject}");
        publish_with_headers(ctx, account, &subject, reply, &headers, payload);
    }
}

/// Replaces the retained message of a subject. An empty payload deletes it.
pub(super) fn retain(
    ctx: &mut impl MqttContext,
    account: AccountId,
    user: Option<&str>,
    subject: &str,
    packet: &Publish<'_>,
    reply: Option<&str>,
) {
    let Publish { qos, payload, .. } = *packet;
    let retained_subject = format!("{RETAINED}{subject}");
    if payload.is_empty() {
        let body = json!({ "filter": retained_subject }).to_string();
        request_api(ctx, account, "STREAM.PURGE.$MQTT_rmsgs", reply, &body);
    } else {
        let mut topic = Vec::new();
        let _ = topic::write(subject.as_bytes(), &mut topic);
        let (topic, name) = (String::from_utf8_lossy(&topic), ctx.state().origin.clone());
        let flags = (qos.bits() << 1 | 1).to_string();
        let mut headers =
            vec![("Nmqtt-RTopic", &*topic), (FLAGS_HEADER, &flags), (ORIGIN_HEADER, &name)];
        headers.extend(user.map(|user| (SOURCE_HEADER, user)));
        publish_with_headers(ctx, account, &retained_subject, reply, &headers, payload);
    }
}

/// Stages a QoS 2 message until its PUBREL.
fn stage_qos2(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    packet: &Publish<'_>,
    subject: &str,
) -> Result<(), Disconnect> {
    if ctx.options().mqtt.as_ref().is_some_and(|rules| rules.rejects_qos2) {
        return Err(protocol_violation(ctx, slot, "QoS2 messages are not accepted by the server"));
    }
    let Some((account, staged)) = staging_subject(ctx, slot, packet.id) else { return Ok(()) };
    // Acknowledgements are ordered, so that of a retransmission waits for the original.
    if !authorize_qos2(ctx, slot, subject)
        || mqtt_mut(ctx, slot).is_some_and(|mqtt| !mqtt.staged.insert(packet.id))
    {
        queue_ack(ctx, slot, packet.id, AckKind::Received, true);
        return Ok(());
    }
    let flags = format!("2{}", 4 | u8::from(packet.is_retained));
    let headers = [(QOS_HEADER, &*flags), (SUBJECT_HEADER, subject)];
    let reply = begin_request(ctx, slot, Purpose::Stored, packet.id);
    publish_with_headers(ctx, account, &staged, Some(&reply), &headers, packet.payload);
    queue_ack(ctx, slot, packet.id, AckKind::Received, false);
    Ok(())
}

/// The account and subject under which a QoS 2 message is staged.
fn staging_subject(
    ctx: &impl MqttContext,
    slot: ConnSlot,
    packet: impl Display,
) -> Option<(AccountId, String)> {
    let client = ctx.sessions().get(slot)?;
    let id = &client.state.mqtt()?.record.id;
    Some((client.account, format!("$MQTT.qos2.in.{id}.{packet}")))
}

/// Removes what an earlier session has staged. It would make a new message with the same packet id
/// look like a retransmission.
pub(super) fn discard_staged(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let reply = begin_purge(ctx, slot, Purpose::Purged, 0);
    purge_staged(ctx, slot, '*', &reply);
}

fn purge_staged(ctx: &mut impl MqttContext, slot: ConnSlot, packet: impl Display, reply: &str) {
    let Some((account, staged)) = staging_subject(ctx, slot, packet) else { return };
    let body = json!({ "filter": staged }).to_string();
    request_api(ctx, account, "STREAM.PURGE.$MQTT_qos2in", Some(reply), &body);
}

/// Queues a PUBACK or PUBREC. MQTT requires them in the order of the publishes.
fn queue_ack(ctx: &mut impl MqttContext, slot: ConnSlot, id: u16, kind: AckKind, is_done: bool) {
    if let Some(mqtt) = mqtt_mut(ctx, slot) {
        mqtt.pending_acks.push_back(PendingAck { id, kind, is_done });
    }
    pause_if_blocked(ctx, slot);
    flush_acks(ctx, slot);
}

/// Sends queued acknowledgements up to the first message that is not yet stored.
fn flush_acks(ctx: &mut impl MqttContext, slot: ConnSlot) {
    while let Some(mqtt) = mqtt_mut(ctx, slot)
        && let Some(ack) = mqtt.pending_acks.front().copied().filter(|it| it.is_done)
    {
        mqtt.pending_acks.pop_front();
        ctx.send(slot, |out| mqtt::acknowledge(out, ack.kind, ack.id));
    }
}

/// Handles the stream's response to an inbound message.
pub(super) fn on_stored(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16, reply: &Reply) {
    if let Some(error) = reply.error.as_ref().filter(|error| error.description != DUPLICATE_QOS2) {
        return fail(ctx, slot, &error.description);
    }
    if is_last_response(ctx, slot, packet) {
        mark_stored(ctx, slot, packet);
        flush_acks(ctx, slot);
    }
}

/// Counts a stream's response. Returns false for the first of a retained message's two.
fn is_last_response(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16) -> bool {
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return false };
    let position = mqtt.retaining.iter().position(|id| *id == packet);
    position.map(|at| mqtt.retaining.swap_remove(at)).is_none()
}

fn mark_stored(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16) {
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    let mut waiting = mqtt.pending_acks.iter_mut().filter(|ack| !ack.is_done);
    if let Some(ack) = waiting.find(|ack| ack.id == packet) {
        ack.is_done = true;
    }
}

/// Handles PUBACK, PUBREC, PUBREL and PUBCOMP.
pub(super) fn on_ack_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    kind: AckKind,
    packet: u16,
) {
    let Some(account) = account_at(ctx, slot) else { return };
    match kind {
        AckKind::Acknowledged | AckKind::Completed => {
            let link = ctx.links_mut().at_mut(slot).and_then(|link| link.kind.mqtt_mut());
            let ack = link.and_then(|link| link.answered(packet));
            if let Some(ack) = ack.filter(|ack| !ack.is_empty()) {
                ack_delivery(ctx, account, &ack, b"");
            }
        }
        AckKind::Received => release_packet(ctx, slot, account, packet),
        AckKind::Released => {
            let Some((account, staged)) = staging_subject(ctx, slot, packet) else { return };
            let reply = begin_request(ctx, slot, Purpose::Released, packet);
            let body = json!({ "last_by_subj": staged }).to_string();
            request_api(ctx, account, "STREAM.MSG.GET.$MQTT_qos2in", Some(&reply), &body);
        }
    }
}

/// Handles PUBREC. The PUBREL goes through a stream so that it is redelivered after a reconnect.
fn release_packet(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId, packet: u16) {
    let link = ctx.links_mut().at_mut(slot).and_then(|link| link.kind.mqtt_mut());
    let ack = link.and_then(|link| {
        let ack = link.answered(packet)?;
        link.take(packet, b"");
        Some(ack)
    });
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    let (Some(ack), Some(_)) = (ack, &mqtt.record.releases) else {
        return ctx.send(slot, |out| mqtt::acknowledge(out, AckKind::Released, packet));
    };
    let subject = format!("$MQTT.out.pubrel.{}", mqtt.hash);
    let headers = [(RELEASE_HEADER, &*packet.to_string())];
    publish_with_headers(ctx, account, &subject, None, &headers, b"");
    if !ack.is_empty() {
        ack_delivery(ctx, account, &ack, b"");
    }
}

/// Publishes the staged message that was loaded after a PUBREL.
pub(super) fn on_released(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16, reply: &Reply) {
    if let Some(error) = reply.error.as_ref().filter(|error| error.err_code != NO_MESSAGE) {
        return fail(ctx, slot, &error.description);
    }
    let Some(stored) = &reply.message else {
        // A retransmitted PUBREL: the message is already published.
        return complete(ctx, slot, packet);
    };
    let block = stored.headers();
    let text =
        |header: &str| headers::value(&block, header.as_bytes()).map(String::from_utf8_lossy);
    let is_retained = text(QOS_HEADER).is_some_and(|flags| flags.ends_with('5'));
    let (subject, payload) = (text(SUBJECT_HEADER).unwrap_or_default(), stored.payload());
    let (qos, payload) = (Qos::ExactlyOnce, &*payload);
    let publish = &Publish { qos, is_retained, id: packet, payload, ..Publish::default() };
    let id = format!("q2-{}", stored.seq);
    let message = Outgoing { subject: &subject, packet: publish, id: Some(&id) };
    if !publish_packet(ctx, slot, &message, Purpose::Completed) {
        unstage(ctx, slot, packet);
    }
}

/// Handles the response of a stream that stores a released message.
pub(super) fn on_completed(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16, reply: &Reply) {
    match &reply.error {
        Some(error) => fail(ctx, slot, &error.description),
        None if is_last_response(ctx, slot, packet) => unstage(ctx, slot, packet),
        None => {}
    }
}

fn unstage(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16) {
    let reply = begin_request(ctx, slot, Purpose::Unstaged, packet);
    purge_staged(ctx, slot, packet, &reply);
}

/// Sends PUBCOMP. It frees the packet id, so the removal of the staged message must have committed.
pub(super) fn on_unstaged(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16, reply: &Reply) {
    match &reply.error {
        Some(error) => fail(ctx, slot, &error.description),
        None => complete(ctx, slot, packet),
    }
}

fn complete(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16) {
    if let Some(mqtt) = mqtt_mut(ctx, slot) {
        mqtt.staged.remove(&packet);
    }
    ctx.send(slot, |out| mqtt::acknowledge(out, AckKind::Completed, packet));
}

/// The header that records the QoS of a publish.
const fn qos_header(qos: Qos) -> [(&'static str, &'static str); 1] {
    let level = match qos {
        Qos::AtMostOnce => "0",
        Qos::AtLeastOnce => "1",
        Qos::ExactlyOnce => "2",
    };
    [(QOS_HEADER, level)]
}
