//! The path of a PUBLISH or a will, and the delivery of retained messages.

use std::rc::Rc;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::Subject;
use ringmesh_conn::{Disconnect, Ingested, Policy};
use ringmesh_mqtt::{
    Job, MqttAdapter, Released, Request, Retained, Session, Will, published_qos, qos_header,
    write_message,
};
use ringmesh_proto::encode::CRLF;
use ringmesh_proto::mqtt::{PacketError, Publish, PublishHead, Qos, acknowledge, sparkplug, topic};
use ringmesh_routing::router::{Message, Origin};

use super::authorize::{authorize_qos2, retaining_user};
use super::jetstream::{self, internal_message};
use super::read::{protocol_violation, refuse_packet};
use super::{account_at, drive, pause_if_blocked, session_mut};
use crate::Engine;

/// An authorized message on its way to the streams.
#[derive(Clone, Copy)]
struct Outgoing<'a> {
    account: AccountId,
    /// The subject after mappings.
    subject: &'a str,
    packet: &'a Publish<'a>,
    /// The configured user on whose permission the message depends once it is retained.
    user: Option<&'a str>,
}

pub(super) fn on_publish_packet(
    engine: &mut Engine,
    slot: ConnSlot,
    packet: &Publish<'_>,
) -> Result<(), Disconnect> {
    let subject = topic::subject(packet.topic)
        .map_err(|refusal| refuse_packet(engine, slot, PacketError::Topic(refusal)))?;
    if packet.payload.len() > engine.publish_limits(slot).max_payload as usize {
        engine.log_error(slot, "maximum payload exceeded");
        return Err(CloseReason::MaxPayloadExceeded.into());
    }
    engine.count_in(slot, 1, packet.payload.len() as u64);
    let is_allowed = match packet.qos {
        Qos::AtMostOnce | Qos::AtLeastOnce => publish_packet(engine, slot, &subject, packet, None),
        Qos::ExactlyOnce => stage(engine, slot, &subject, packet)?,
    };
    if packet.qos > Qos::AtMostOnce {
        if !is_allowed && let Some(session) = session_mut(engine, slot) {
            session.on_denied(packet);
        }
        pause_if_blocked(engine, slot);
        flush_acks(engine, slot);
    }
    Ok(())
}

/// Sends the PUBACKs and PUBRECs that are due.
pub(super) fn flush_acks(engine: &mut Engine, slot: ConnSlot) {
    while let Some((kind, id)) = session_mut(engine, slot).and_then(Session::next_ack) {
        engine.send(slot, |out| acknowledge(out, kind, id));
    }
}

/// Stages a QoS 2 message until its PUBREL. Returns whether the message is authorized.
fn stage(
    engine: &mut Engine,
    slot: ConnSlot,
    subject: &str,
    packet: &Publish<'_>,
) -> Result<bool, Disconnect> {
    if engine.options.mqtt.as_ref().is_some_and(|rules| rules.sessions.rejects_qos2) {
        return Err(protocol_violation(
            engine,
            slot,
            "QoS2 messages are not accepted by the server",
        ));
    }
    let Some(account) = account_at(engine, slot) else { return Ok(false) };
    if !authorize_qos2(engine, slot, subject) {
        return Ok(false);
    }
    let stage = drive(engine, slot, |session, env| session.stage(env, subject, packet));
    if let Some(stage) = stage.flatten() {
        jetstream::send(engine, account, &stage.request, Some(&stage.reply));
    }
    Ok(true)
}

/// Publishes a staged message after its PUBREL.
pub(super) fn publish_released(engine: &mut Engine, slot: ConnSlot, released: &Released) {
    let packet = released.packet();
    if !publish_packet(engine, slot, &released.subject, &packet, Some(released)) {
        drive(engine, slot, |session, env| session.unstage(env, released));
    }
}

/// Submits a message to the publish pipeline, which maps, authorizes and delivers it. Only then is
/// it stored or retained. Returns whether it was published. A QoS 2 message has been `released`.
fn publish_packet(
    engine: &mut Engine,
    slot: ConnSlot,
    named: &str,
    packet: &Publish<'_>,
    released: Option<&Released>,
) -> bool {
    let stamped = stamp_death(engine, named, packet.payload);
    let packet = &Publish { payload: stamped.as_deref().unwrap_or(packet.payload), ..*packet };
    let Ok(subject) = Subject::parse(named.as_bytes()) else {
        engine.log_error(slot, "invalid subject in a stored MQTT message");
        return false;
    };
    let Some(client) = engine.sessions.get(slot) else { return false };
    let account = client.account;
    let origin = Origin::Client { slot, echo: client.options.echo };
    let mut body = std::mem::take(&mut engine.mqtt.body);
    let header_len = write_message(&mut body, &[qos_header(packet.qos)], packet.payload);
    let message = Message {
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
    let outcome = engine.ingest(slot, Policy::CLIENT, &message);
    engine.mqtt.body = body;
    let Ingested::Published { mapped } = outcome else { return false };
    let mapped = mapped.as_ref().map(|subject| String::from_utf8_lossy(subject));
    let subject = mapped.as_deref().unwrap_or(named);
    if is_birth(subject, packet.payload) {
        let user = retaining_user(engine, slot, subject);
        publish_certificate(engine, Outgoing { account, subject, packet, user: user.as_deref() });
    }
    if packet.qos > Qos::AtMostOnce || packet.is_retained {
        let replies = drive(engine, slot, |session, env| {
            session.on_published(env, subject, packet, released)
        });
        let replies = replies.unwrap_or_default();
        pause_if_blocked(engine, slot);
        let user = if packet.is_retained { retaining_user(engine, slot, subject) } else { None };
        let message = Outgoing { account, subject, packet, user: user.as_deref() };
        let id = released.map(|released| &*released.message_id);
        if packet.is_retained {
            retain(engine, message, replies.retain.as_deref(), id);
        }
        if let Some(request) = Request::store(subject, packet, id) {
            jetstream::send(engine, account, &request, replies.store.as_deref());
        }
    }
    true
}

/// Publishes an authorized will.
pub(super) fn publish_will(engine: &mut Engine, account: AccountId, will: &Will) {
    let subject = &*will.subject;
    let stamped = stamp_death(engine, subject, &will.payload);
    let payload = stamped.as_deref().unwrap_or(&will.payload);
    let mut body = Vec::new();
    let header_len = write_message(&mut body, &[qos_header(will.qos)], payload);
    let Some(bare) = internal_message(account, subject.as_bytes(), None, &body) else { return };
    engine.publish_internal(&Message { header_len, ..bare.sent_by(Policy::CLIENT.principal) });
    let packet =
        &Publish { qos: will.qos, is_retained: will.is_retained, payload, ..Publish::default() };
    let message = Outgoing { account, subject, packet, user: will.user.as_deref() };
    if is_birth(subject, payload) {
        publish_certificate(engine, message);
    }
    if will.is_retained {
        retain(engine, message, None, None);
    }
    let id = random_message_id(engine);
    if let Some(request) = Request::store(subject, packet, Some(&id)) {
        jetstream::submit(engine, account, Job::new(request));
    }
}

/// Stores a QoS 1 or 2 message that a service import has republished, because subscriptions of
/// that QoS receive it only from their own account's stream. Its other headers are dropped.
pub(crate) fn store_imported(engine: &mut Engine, message: &Message<'_>) {
    let qos = published_qos(message);
    if qos == Qos::AtMostOnce || message.traced.is_some_and(|trace| trace.is_trace_only) {
        return;
    }
    let Ok(subject) = std::str::from_utf8(message.subject) else { return };
    let payload = &message.body[message.headers().len()..message.body.len() - CRLF.len()];
    let packet = &Publish { qos, payload, ..Publish::default() };
    // Message ids take memory in the stream, and QoS 1 allows duplicates.
    let id = (qos == Qos::ExactlyOnce).then(|| random_message_id(engine));
    let Some(request) = Request::store(subject, packet, id.as_deref()) else { return };
    // Most exporters have no MQTT streams, and would never respond.
    let account = message.account;
    let has_streams = engine.mqtt.node.is_listening(account)
        || engine.router.has_subscription_to(account, b"$MQTT.msgs.>", None);
    if has_streams && engine.options.mqtt.is_some() {
        jetstream::submit(engine, account, Job::new(request));
    } else {
        jetstream::send(engine, account, &request, None);
    }
}

/// An id by which the stream recognizes a repeated write.
fn random_message_id(engine: &mut Engine) -> String {
    format!("{:032x}", engine.random.u128(..))
}

/// Updates a retained message. Without a `reply` subject of a session, that is a job. With an
/// `id`, a message that is released again does not replace one that was retained in between.
fn retain(engine: &mut Engine, message: Outgoing<'_>, reply: Option<&str>, id: Option<&str>) {
    let Outgoing { account, subject, packet, user } = message;
    let origin = Rc::clone(engine.mqtt.node.origin());
    if reply.is_some() {
        let request = Request::retain(subject, packet, &origin, user).with_id(id);
        jetstream::send(engine, account, &request, reply);
    } else {
        let job = Job::retain(subject, packet, &origin, user, engine.wall);
        jetstream::submit(engine, account, job);
    }
}

/// Whether a message is a Sparkplug B birth. An empty one is not, or it would delete the
/// certificate.
fn is_birth(subject: &str, payload: &[u8]) -> bool {
    sparkplug::is_birth(subject.as_bytes()) && !payload.is_empty()
}

/// Retains and publishes the certificate of a birth. As in nats-server, the permission for a birth
/// covers its certificate.
fn publish_certificate(engine: &mut Engine, birth: Outgoing<'_>) {
    let subject = format!("{}{}", sparkplug::CERTIFICATES, birth.subject);
    retain(engine, Outgoing { subject: &subject, ..birth }, None, None);
    let mut body = Vec::new();
    let header_len = write_message(&mut body, &[], birth.packet.payload);
    if let Some(bare) = internal_message(birth.account, subject.as_bytes(), None, &body) {
        let message = Message { header_len, ..bare.sent_by(Policy::CLIENT.principal) };
        jetstream::publish(engine, &message);
    }
}

/// The payload of a Sparkplug B death with the current time; `None` for any other message.
fn stamp_death(engine: &Engine, subject: &str, payload: &[u8]) -> Option<Vec<u8>> {
    sparkplug::stamp_death(subject.as_bytes(), payload, engine.wall.unix_nanos() / 1_000_000)
}

/// Continues the scans for the retained messages of a connection's new subscriptions.
pub(super) fn read_retained(engine: &mut Engine, slot: ConnSlot) {
    let Some(account) = account_at(engine, slot) else { return };
    let marks = &engine.router.marks;
    let link = engine.links.at(slot);
    let is_slow = link
        .is_some_and(|link| link.is_slow(account, marks) || link.held_bytes() > marks.high_water);
    drive(engine, slot, |session, env| session.read_retained(env, is_slow));
}

/// Sends a retained message if its publisher and the subscriber are both allowed its topic.
pub(super) fn deliver_retained(
    engine: &mut Engine,
    slot: ConnSlot,
    account: AccountId,
    retained: &Retained,
) {
    if retained.is_revoked(&engine.options.auth, account) {
        return;
    }
    let Retained { subject, qos, payload, .. } = retained;
    let Some((link, pool)) = engine.links.writer(slot) else { return };
    if link.guard.as_ref().is_some_and(|guard| !guard.may_receive(subject.as_bytes())) {
        return;
    }
    let mut name = Vec::new();
    if !topic::write(subject.as_bytes(), &mut name) {
        return;
    }
    let id = match MqttAdapter::link_of(link) {
        Some(ids) if *qos > Qos::AtMostOnce => {
            // Retained messages have no JetStream acknowledgement subject.
            let Some((id, _)) = ids.number(b"", *qos) else { return };
            id
        }
        Some(_) | None => 0,
    };
    let size = payload.len();
    let head =
        PublishHead { topic: &name, qos: *qos, is_retained: true, is_duplicate: false, id, size };
    link.count_out(1, size as u64);
    if MqttAdapter::link_of(link).is_some_and(|ids| ids.hold(&head, payload)) {
        drive(engine, slot, Session::save_ids);
        return;
    }
    link.queue.write(pool, head.len_max() + size, |out| {
        head.encode(out);
        out.extend_from_slice(payload);
    });
}
