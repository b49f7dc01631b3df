//! The QoS 2 exchange with a subscriber, from its PUBREC to PUBREL.
//!
//! Two writes precede the PUBREL packet, each of which must commit before the next step:
//!
//! 1. The PUBREL is stored in `$MQTT_out`, so that any later connection sends it. Without it, the
//!    client would discard the next message with that packet id.
//! 2. The message is acknowledged. A redelivery after PUBREL would be a new message to the client.
//!
//! The stored PUBREL names the message's ack subject, so that a later connection can repeat the
//! second step. [`MqttLink`](crate::MqttLink) tracks the step of each packet id.
//!
//! Below, `env.link` is that `MqttLink`, and `self.record` is the stored form of the session.
//! `record.releases` describes the session's consumer on `$MQTT_out`, which delivers the stored
//! PUBRELs. `repeats` counts the earlier attempts of a request that got no response.

use ringmesh_proto::mqtt::{AckKind, acknowledge};
use serde_json::json;

use crate::delivery::{ACK_HEADER, RELEASE_HEADER};
use crate::link::{OnPubrec, consumer_of_ack, sequence_of_ack};
use crate::pending::Purpose;
use crate::request::MESSAGES;
use crate::response::{NO_MESSAGE, STREAM_NOT_FOUND};
use crate::{Env, Reply, Request, Session};

impl Session {
    /// Whether the session has had a subscription with QoS 2.
    pub(crate) const fn has_qos2(&self) -> bool {
        self.record.releases.is_some()
    }

    /// Handles PUBREC.
    pub fn on_pubrec(&mut self, env: &mut Env<'_>, packet: u16) {
        let Some(link) = &mut env.link else { return };
        match link.on_pubrec(packet) {
            OnPubrec::Store(ack) if self.record.releases.is_some() => {
                self.store_pubrel(env, packet, ack, 0);
            }
            // This session has no consumer on `$MQTT_out`, so that stream would drop a stored
            // PUBREL. Skip step 1.
            OnPubrec::Store(ack) => self.on_pubrel_stored(env, packet, &ack),
            OnPubrec::Release => env.send(|out| acknowledge(out, AckKind::Released, packet)),
            OnPubrec::Wait => {}
        }
    }

    /// Stores a PUBREL. `ack` is the JetStream ack subject of its message.
    ///
    /// Does nothing if the session's consumer has delivered the stored PUBREL meanwhile, which
    /// shows that an earlier attempt succeeded. Storing it twice does no harm, because clients
    /// answer any PUBREL.
    pub(crate) fn store_pubrel(
        &mut self,
        env: &mut Env<'_>,
        packet: u16,
        ack: Box<[u8]>,
        repeats: u8,
    ) {
        if !env.link.as_ref().is_some_and(|link| link.is_received(packet, &ack)) {
            return;
        }
        let headers = vec![
            (RELEASE_HEADER, packet.to_string().into()),
            (ACK_HEADER, String::from_utf8_lossy(&ack).into_owned().into()),
        ];
        let subject = format!("$MQTT.out.pubrel.{}", self.hash);
        let request = Request::Store { subject, headers, payload: Vec::new().into() };
        self.requests.repeat(env, Purpose::StorePubrel { packet, ack }, request, repeats);
    }

    pub(crate) fn on_pubrel_stored(&mut self, env: &mut Env<'_>, packet: u16, ack: &[u8]) {
        if env.link.as_mut().is_some_and(|link| link.on_pubrel_stored(packet, ack)) {
            self.ack_message(env, packet, 0);
        }
    }

    /// Continues with step 2 after the session's consumer has delivered a stored PUBREL; see
    /// [`FollowUp::Release`](crate::FollowUp::Release).
    pub fn on_pubrel_delivered(&mut self, env: &mut Env<'_>, packet: u16) {
        self.ack_message(env, packet, 0);
    }

    /// Acknowledges a message whose PUBREL is stored.
    pub(crate) fn ack_message(&mut self, env: &mut Env<'_>, packet: u16, repeats: u8) {
        let Some(link) = env.link.as_ref().filter(|link| link.is_acking(packet)) else { return };
        let Some(ack) = link.ack_subject(packet) else { return release(env, packet) };
        // Acknowledge only to one of the session's current consumers. A deleted consumer would
        // never respond, but will not redeliver either. And anyone in the account can forge a
        // stored PUBREL with any ack subject.
        let name = consumer_of_ack(ack);
        let is_own = self.record.consumers.values().any(|own| own.durable_name.as_bytes() == name);
        let request = if is_own { Request::ack(env.account, ack.into()) } else { None };
        match request {
            Some(request) => {
                self.requests.repeat(env, Purpose::AckMessage(packet), request, repeats)
            }
            None => release(env, packet),
        }
    }

    /// Checks whether the message still exists, after its acknowledgement has stayed unconfirmed.
    ///
    /// If the stream has lost the message, no confirmation will ever come, and PUBREL can be sent.
    /// If the stream is only unavailable, PUBREL must wait, or a redelivery could follow it.
    pub(crate) fn find_unconfirmed(&mut self, env: &mut Env<'_>, packet: u16) {
        let Some(link) = env.link.as_ref().filter(|link| link.is_acking(packet)) else { return };
        let Some(seq) = link.ack_subject(packet).and_then(sequence_of_ack) else {
            return release(env, packet);
        };
        let request =
            Request::api(format!("STREAM.MSG.GET.{MESSAGES}"), json!({ "seq": seq }).to_string());
        self.requests.send(env, Purpose::FindUnconfirmed(packet), request);
    }

    pub(crate) fn on_unconfirmed_reply(&mut self, env: &mut Env<'_>, packet: u16, reply: &Reply) {
        match reply.error.as_ref().map(|error| error.err_code) {
            Some(NO_MESSAGE | STREAM_NOT_FOUND) => release(env, packet),
            Some(_) | None => self.ack_message(env, packet, 0),
        }
    }
}

/// Sends the PUBREL for a message that will not be delivered again.
pub(crate) fn release(env: &mut Env<'_>, packet: u16) {
    if env.link.as_mut().is_some_and(|link| link.release(packet)) {
        env.send(|out| acknowledge(out, AckKind::Released, packet));
    }
}
