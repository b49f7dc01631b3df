//! The path of a PUBLISH or a will, and the delivery of retained messages.
//!
//! A message first goes through the ordinary publish pipeline, which maps and authorizes it, and
//! delivers it to NATS subscribers and QoS 0 subscriptions. With QoS 1 or 2 it is then stored in a
//! stream, from which the subscriptions of those levels receive it. With the retain flag it is also
//! stored as the topic's retained message. A QoS 2 message does all this only after its PUBREL;
//! until then it is staged in another stream.
//!
//! A Sparkplug B birth is also retained under another topic, as its certificate.

use std::sync::Arc;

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

use super::authorize::retaining_user;
use super::jetstream::{self, internal_message};
use super::read::protocol_violation;
use super::{account_at, session_mut};
use crate::drivers::{MqttDriver, Pipeline};
use crate::owners::Context;

/// An authorized message on its way to the streams.
#[derive(Clone, Copy)]
struct Outgoing<'a> {
    account: AccountId,
    /// The subject after mappings.
    subject: &'a str,
    packet: &'a Publish<'a>,
    /// The publisher, if it is a configured user. A retained message is no longer delivered once
    /// that user loses the permission to publish it.
    user: Option<&'a str>,
}

impl MqttDriver<'_> {
    pub(super) fn on_publish_packet(
        &mut self,
        slot: ConnSlot,
        packet: &Publish<'_>,
    ) -> Result<(), Disconnect> {
        let subject = topic::subject(packet.topic)
            .map_err(|refusal| self.refuse_packet(slot, PacketError::Topic(refusal)))?;
        if packet.payload.len() > self.conns.publish_limits(self.cx, slot).max_payload as usize {
            self.conns.log(self.cx).error(slot, "maximum payload exceeded");
            return Err(CloseReason::MaxPayloadExceeded.into());
        }
        self.recorder().count_in(slot, 1, packet.payload.len() as u64);
        let is_allowed = match packet.qos {
            Qos::AtMostOnce | Qos::AtLeastOnce => self.publish_packet(slot, &subject, packet, None),
            Qos::ExactlyOnce => self.stage(slot, &subject, packet)?,
        };
        if packet.qos > Qos::AtMostOnce {
            // MQTT 3.1.1 cannot reject a PUBLISH, so a denied message is acknowledged too.
            if !is_allowed && let Some(session) = session_mut(self.conns, slot) {
                session.on_denied(packet);
            }
            self.pause_if_blocked(slot);
            self.flush_acks(slot);
        }
        Ok(())
    }

    /// Sends the PUBACKs and PUBRECs that are due.
    pub(super) fn flush_acks(&mut self, slot: ConnSlot) {
        while let Some((kind, id)) = session_mut(self.conns, slot).and_then(Session::next_ack) {
            self.conns.send(slot, |out| acknowledge(out, kind, id));
        }
    }

    /// Stages a QoS 2 message until its PUBREL. Returns whether the message is authorized.
    fn stage(
        &mut self,
        slot: ConnSlot,
        subject: &str,
        packet: &Publish<'_>,
    ) -> Result<bool, Disconnect> {
        if self.cx.options.mqtt.as_ref().is_some_and(|rules| rules.sessions.rejects_qos2) {
            return Err(protocol_violation(
                self.cx,
                self.conns,
                slot,
                "QoS2 messages are not accepted by the server",
            ));
        }
        let Some(account) = account_at(self.conns, slot) else { return Ok(false) };
        if !self.authorize_qos2(slot, subject) {
            return Ok(false);
        }
        let stage = self.drive(slot, |session, env| session.stage(env, subject, packet));
        if let Some(stage) = stage.flatten() {
            jetstream::send(&mut self.pipeline(), account, &stage.request, Some(&stage.reply));
        }
        Ok(true)
    }

    /// Publishes a staged message after its PUBREL.
    pub(super) fn publish_released(&mut self, slot: ConnSlot, released: &Released) {
        let packet = released.packet();
        if !self.publish_packet(slot, &released.subject, &packet, Some(released)) {
            self.drive(slot, |session, env| session.unstage(env, released));
        }
    }

    /// Submits a message to the publish pipeline, which maps, authorizes and delivers it. Only then
    /// is it stored or retained. Returns whether it was published.
    ///
    /// `named` is the subject before mappings. `released` is set for a QoS 2 message, which is
    /// published after its PUBREL.
    fn publish_packet(
        &mut self,
        slot: ConnSlot,
        named: &str,
        packet: &Publish<'_>,
        released: Option<&Released>,
    ) -> bool {
        let stamped = stamp_death(self.cx, named, packet.payload);
        let packet = &Publish { payload: stamped.as_deref().unwrap_or(packet.payload), ..*packet };
        let Ok(subject) = Subject::parse(named.as_bytes()) else {
            self.conns.log(self.cx).error(slot, "invalid subject in a stored MQTT message");
            return false;
        };
        // A QoS 2 message is published only after a response from JetStream, and the client may
        // have disconnected meanwhile.
        let Some(client) = self.conns.sessions.get(slot) else { return false };
        let account = client.account;
        let origin = Origin::Client { slot, echo: client.options.echo };
        let mut body = std::mem::take(&mut self.services.mqtt.body);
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
        let outcome = self.pipeline().ingest(slot, Policy::CLIENT, &message);
        self.services.mqtt.body = body;
        let Ingested::Published { mapped, .. } = outcome else { return false };
        let mapped = mapped.as_ref().map(|subject| String::from_utf8_lossy(subject));
        let subject = mapped.as_deref().unwrap_or(named);
        if is_birth(subject, packet.payload) {
            let user = retaining_user(self.cx, self.conns, slot, subject);
            self.publish_certificate(Outgoing { account, subject, packet, user: user.as_deref() });
        }
        if packet.qos > Qos::AtMostOnce || packet.is_retained {
            // The session chooses reply subjects for the writes whose results it will wait for.
            let replies = self
                .drive(slot, |session, env| session.on_published(env, subject, packet, released));
            let replies = replies.unwrap_or_default();
            self.pause_if_blocked(slot);
            let user = if packet.is_retained {
                retaining_user(self.cx, self.conns, slot, subject)
            } else {
                None
            };
            let message = Outgoing { account, subject, packet, user: user.as_deref() };
            let id = released.map(|released| &*released.message_id);
            if packet.is_retained {
                self.retain(message, replies.retain.as_deref(), id);
            }
            if let Some(request) = Request::store(subject, packet, id) {
                jetstream::send(&mut self.pipeline(), account, &request, replies.store.as_deref());
            }
        }
        true
    }

    /// Publishes an authorized will.
    pub(super) fn publish_will(&mut self, account: AccountId, will: &Will) {
        let subject = &*will.subject;
        let stamped = stamp_death(self.cx, subject, &will.payload);
        let payload = stamped.as_deref().unwrap_or(&will.payload);
        let mut body = Vec::new();
        let header_len = write_message(&mut body, &[qos_header(will.qos)], payload);
        let Some(bare) = internal_message(account, subject.as_bytes(), None, &body) else { return };
        self.pipeline()
            .publish_internal(&Message { header_len, ..bare.sent_by(Policy::CLIENT.principal) });
        let packet = &Publish {
            qos: will.qos,
            is_retained: will.is_retained,
            payload,
            ..Publish::default()
        };
        let message = Outgoing { account, subject, packet, user: will.user.as_deref() };
        if is_birth(subject, payload) {
            self.publish_certificate(message);
        }
        if will.is_retained {
            self.retain(message, None, None);
        }
        let id = random_message_id(&mut self.pipeline());
        if let Some(request) = Request::store(subject, packet, Some(&id)) {
            jetstream::submit(&mut self.pipeline(), account, Job::new(request));
        }
    }

    /// Stores or deletes a topic's retained message.
    ///
    /// With a `reply` subject, a session waits for the result. Otherwise the write becomes a job.
    /// `id` lets the stream recognize a QoS 2 message that is released a second time, which would
    /// otherwise replace a newer retained message.
    fn retain(&mut self, message: Outgoing<'_>, reply: Option<&str>, id: Option<&str>) {
        let Outgoing { account, subject, packet, user } = message;
        let origin = Arc::clone(self.services.mqtt.node.origin());
        if reply.is_some() {
            let request = Request::retain(subject, packet, &origin, user).with_id(id);
            jetstream::send(&mut self.pipeline(), account, &request, reply);
        } else {
            let job = Job::retain(subject, packet, &origin, user, self.cx.wall);
            jetstream::submit(&mut self.pipeline(), account, job);
        }
    }

    /// Retains and publishes the certificate of a birth. As in nats-server, the permission for a
    /// birth covers its certificate.
    fn publish_certificate(&mut self, birth: Outgoing<'_>) {
        let subject = format!("{}{}", sparkplug::CERTIFICATES, birth.subject);
        self.retain(Outgoing { subject: &subject, ..birth }, None, None);
        let mut body = Vec::new();
        let header_len = write_message(&mut body, &[], birth.packet.payload);
        if let Some(bare) = internal_message(birth.account, subject.as_bytes(), None, &body) {
            let message = Message { header_len, ..bare.sent_by(Policy::CLIENT.principal) };
            jetstream::publish(&mut self.pipeline(), &message);
        }
    }

    /// Continues the scans for the retained messages of a connection's new subscriptions.
    pub(super) fn read_retained(&mut self, slot: ConnSlot) {
        let Some(account) = account_at(self.conns, slot) else { return };
        let marks = &self.routing.router.marks;
        let link = self.conns.links.at(slot);
        let is_slow = link.is_some_and(|link| {
            link.is_slow(account, marks) || link.held_bytes() > marks.high_water
        });
        self.drive(slot, |session, env| session.read_retained(env, is_slow));
        // A SUBACK may have stopped waiting.
        self.resume_if_unblocked(slot);
    }

    /// Sends a retained message if its publisher and the subscriber are both allowed its topic.
    pub(super) fn deliver_retained(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        retained: &Retained,
    ) {
        if retained.is_revoked(&self.cx.options.auth, account) {
            return;
        }
        let Retained { subject, qos, payload, .. } = retained;
        let Some((link, pool)) = self.conns.links.known_writer(slot) else { return };
        if link.guard.as_ref().is_some_and(|guard| !guard.may_receive(subject.as_bytes())) {
            return;
        }
        let mut name = Vec::new();
        // Skip a subject that cannot be written as an MQTT topic.
        if !topic::write(subject.as_bytes(), &mut name) {
            return;
        }
        let id = match MqttAdapter::link_of(link) {
            Some(ids) if *qos > Qos::AtMostOnce => {
                // If all packet ids are in use, the message is dropped.
                let Some((id, _)) = ids.number(None, *qos) else { return };
                id
            }
            Some(_) | None => 0,
        };
        let size = payload.len();
        let head = PublishHead {
            topic: &name,
            qos: *qos,
            is_retained: true,
            is_duplicate: false,
            id,
            size,
        };
        link.count_out(1, size as u64);
        // A persistent session must save the id of a QoS 2 packet before the client sees it. This
        // packet may have to wait for such a save, or behind a packet that does.
        if MqttAdapter::link_of(link).is_some_and(|ids| ids.hold(&head, payload)) {
            self.drive(slot, Session::save_ids);
            return;
        }
        link.queue.write(pool, head.len_max() + size, |out| {
            head.encode(out);
            out.extend_from_slice(payload);
        });
    }
}

/// Stores a QoS 1 or 2 message that a service import has republished, because subscriptions of
/// that QoS receive it only from their own account's stream. Its other headers are dropped.
pub(crate) fn store_imported(pipeline: &mut Pipeline<'_>, message: &Message<'_>) {
    let qos = published_qos(message);
    if qos == Qos::AtMostOnce || message.traced.is_some_and(|trace| trace.is_trace_only) {
        return;
    }
    let Ok(subject) = std::str::from_utf8(message.subject) else { return };
    let payload = &message.body[message.headers().len()..message.body.len() - CRLF.len()];
    let packet = &Publish { qos, payload, ..Publish::default() };
    // Only QoS 2 gets a message id, with which the stream drops a repeated write. The ids take
    // memory in the stream, and QoS 1 allows duplicates.
    let id = (qos == Qos::ExactlyOnce).then(|| random_message_id(pipeline));
    let Some(request) = Request::store(subject, packet, id.as_deref()) else { return };
    // The message is now in the account that exports the service. Most such accounts have no MQTT
    // streams, so nothing would answer, and a job would be repeated in vain. We therefore use a job
    // only if this shard already does MQTT work in the account, or something subscribes to the
    // subjects of the MQTT message stream. Otherwise we send the request once.
    let account = message.account;
    let has_streams = pipeline.services.mqtt.node.is_listening(account)
        || pipeline.routing.router.has_subscription_to(account, b"$MQTT.msgs.>", None);
    if has_streams && pipeline.cx.options.mqtt.is_some() {
        jetstream::submit(pipeline, account, Job::new(request));
    } else {
        jetstream::send(pipeline, account, &request, None);
    }
}

/// An id by which the stream recognizes a repeated write.
fn random_message_id(pipeline: &mut Pipeline<'_>) -> String {
    format!("{:032x}", pipeline.cx.random.u128(..))
}

/// Whether a message is a Sparkplug B birth. An empty message does not count, because retaining it
/// would delete the certificate.
fn is_birth(subject: &str, payload: &[u8]) -> bool {
    sparkplug::is_birth(subject.as_bytes()) && !payload.is_empty()
}

/// The payload of a Sparkplug B death with the current time; `None` for any other message.
fn stamp_death(cx: &Context, subject: &str, payload: &[u8]) -> Option<Vec<u8>> {
    sparkplug::stamp_death(subject.as_bytes(), payload, cx.wall.unix_nanos() / 1_000_000)
}
