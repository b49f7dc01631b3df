//! The acknowledgements of PUBLISH.
//!
//! An inbound message is handled according to its QoS:
//! - 0: delivered to subscribers.
//! - 1: also stored in `$MQTT_msgs`. PUBACK follows the stream's acknowledgement, and for a retained
//!   message also that of `$MQTT_rmsgs`.
//! - 2: staged in `$MQTT_qos2in`, then PUBREC. After PUBREL it is handled as QoS 1 and unstaged,
//!   then PUBCOMP.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;

use proto::headers;
use proto::mqtt::{AckKind, Publish, Qos, acknowledge};
use routing::outbound::MqttLink;
use routing::router::mqtt::{QOS_HEADER, RELEASE_HEADER};
use serde_json::json;

use crate::response::{NO_MESSAGE, Purpose};
use crate::session::IN_FLIGHT_MAX;
use crate::{Action, Env, Reply, Request, Session};

/// The header with the subject of a staged message.
const SUBJECT_HEADER: &str = "Nmqtt-Subject";
/// The JetStream error for a retransmitted QoS 2 message.
const DUPLICATE_QOS2: &str = "maximum messages per subject exceeded";

/// The messages from a client that are not completely handled.
#[derive(Debug, Default)]
pub(crate) struct Inbound {
    /// Unsent acknowledgements. MQTT requires them in the order of the publishes.
    acks: VecDeque<PendingAck>,
    /// The packet ids of retained messages for which neither of their two streams has responded.
    /// Each has two requests in flight.
    retaining: Vec<u16>,
    /// The packet ids of the QoS 2 messages that this connection has staged and not released.
    staged: BTreeSet<u16>,
    /// The subject whose retained message is being purged.
    pub(crate) cleared: Option<Box<str>>,
}

/// An unsent PUBACK or PUBREC.
#[derive(Debug)]
struct PendingAck {
    id: u16,
    kind: AckKind,
    /// Whether the message is stored, or needs no storing.
    is_done: bool,
}

impl Inbound {
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.acks.len() >= IN_FLIGHT_MAX
    }

    /// Counts a stream's response. Returns false for the first of a retained message's two.
    fn is_last_response(&mut self, packet: u16) -> bool {
        let position = self.retaining.iter().position(|id| *id == packet);
        position.map(|at| self.retaining.swap_remove(at)).is_none()
    }
}

/// A QoS 2 message on its way to the staging stream.
#[derive(Debug)]
pub struct Stage<'a> {
    /// The request that stores the message.
    pub request: Request<'a>,
    /// The subject of the response.
    pub reply: String,
}

/// A staged QoS 2 message, loaded after its PUBREL.
#[derive(Debug, PartialEq, Eq)]
pub struct Released {
    /// The translated topic, before mappings. The tenant controls the stream, so it may be invalid.
    pub subject: String,
    /// The id by which the stream recognizes a message that is released twice.
    pub message_id: String,
    id: u16,
    is_retained: bool,
    payload: Vec<u8>,
}

impl Released {
    /// The packet that the client sent, without its topic.
    #[must_use]
    pub fn packet(&self) -> Publish<'_> {
        Publish {
            qos: Qos::ExactlyOnce,
            is_retained: self.is_retained,
            id: self.id,
            payload: &self.payload,
            ..Publish::default()
        }
    }
}

impl Session {
    /// Registers the writes for a message that was published to `subject`. Returns the reply
    /// subject for [`Request::retain`] and [`Request::store`]; `None` if nothing waits for them.
    pub fn on_published(
        &mut self,
        env: &mut Env<'_>,
        subject: &str,
        packet: &Publish<'_>,
    ) -> Option<String> {
        let clears = packet.is_retained && packet.payload.is_empty();
        let purpose = match packet.qos {
            Qos::AtMostOnce if clears => Purpose::Purged,
            Qos::AtMostOnce => return None,
            Qos::AtLeastOnce => Purpose::Stored,
            Qos::ExactlyOnce => Purpose::Completed,
        };
        if clears {
            self.inbound.cleared = Some(subject.into());
            self.requests.block_for_purge();
        }
        if packet.is_retained && packet.qos > Qos::AtMostOnce {
            // The two streams commit independently, and both respond to the same subject.
            self.requests.begin(env, purpose, packet.id);
            self.inbound.retaining.push(packet.id);
        }
        if packet.qos == Qos::AtLeastOnce {
            let ack = PendingAck { id: packet.id, kind: AckKind::Acknowledged, is_done: false };
            self.inbound.acks.push_back(ack);
        }
        Some(self.requests.begin(env, purpose, packet.id))
    }

    /// Acknowledges a PUBLISH that was not authorized, because MQTT 3.1.1 cannot reject one.
    pub fn on_denied(&mut self, packet: &Publish<'_>) {
        let kind = match packet.qos {
            Qos::AtMostOnce => return,
            Qos::AtLeastOnce => AckKind::Acknowledged,
            Qos::ExactlyOnce => AckKind::Received,
        };
        self.inbound.acks.push_back(PendingAck { id: packet.id, kind, is_done: true });
    }

    /// Stages an authorized QoS 2 message until its PUBREL. Returns `None` for a retransmission.
    pub fn stage<'a>(
        &mut self,
        env: &mut Env<'_>,
        subject: &'a str,
        packet: &Publish<'a>,
    ) -> Option<Stage<'a>> {
        // Acknowledgements are ordered, so that of a retransmission waits for the original.
        let is_done = !self.inbound.staged.insert(packet.id);
        self.inbound.acks.push_back(PendingAck { id: packet.id, kind: AckKind::Received, is_done });
        if is_done {
            return None;
        }
        let flags = if packet.is_retained { "25" } else { "24" };
        let request = Request::Store {
            subject: self.staging_subject(packet.id),
            headers: vec![(QOS_HEADER, flags.into()), (SUBJECT_HEADER, subject.into())],
            payload: packet.payload.into(),
        };
        Some(Stage { request, reply: self.requests.begin(env, Purpose::Stored, packet.id) })
    }

    /// Takes the next PUBACK or PUBREC and its packet id, unless its message is not stored yet.
    #[inline]
    pub fn next_ack(&mut self) -> Option<(AckKind, u16)> {
        self.inbound.acks.front().filter(|ack| ack.is_done)?;
        self.inbound.acks.pop_front().map(|ack| (ack.kind, ack.id))
    }

    /// Handles a stream's response to an inbound message.
    pub(crate) fn on_stored(&mut self, env: &mut Env<'_>, packet: u16, reply: &Reply) {
        if let Some(error) =
            reply.error.as_ref().filter(|error| error.description != DUPLICATE_QOS2)
        {
            return self.fail(env, &error.description);
        }
        if self.inbound.is_last_response(packet)
            && let Some(ack) =
                self.inbound.acks.iter_mut().find(|ack| !ack.is_done && ack.id == packet)
        {
            ack.is_done = true;
        }
    }

    /// Handles PUBREL by loading the staged message.
    pub fn on_pubrel(&mut self, env: &mut Env<'_>, packet: u16) {
        let body = json!({ "last_by_subj": self.staging_subject(packet) }).to_string();
        let request = Request::api("STREAM.MSG.GET.$MQTT_qos2in", body);
        self.requests.send(env, Purpose::Released, packet, request);
    }

    pub(crate) fn on_staged_loaded(&mut self, env: &mut Env<'_>, packet: u16, reply: &Reply) {
        if let Some(error) = reply.error.as_ref().filter(|error| error.err_code != NO_MESSAGE) {
            return self.fail(env, &error.description);
        }
        let Some(stored) = &reply.message else {
            // The PUBREL is a retransmission, and its message is already published.
            return self.complete(env, packet);
        };
        let block = stored.headers();
        let text =
            |name: &str| headers::value(&block, name.as_bytes()).map(String::from_utf8_lossy);
        env.push(Action::Publish(Released {
            subject: text(SUBJECT_HEADER).unwrap_or_default().into_owned(),
            message_id: format!("q2-{}", stored.seq),
            id: packet,
            is_retained: text(QOS_HEADER).is_some_and(|flags| flags.ends_with('5')),
            payload: stored.payload(),
        }));
    }

    pub(crate) fn on_released_stored(&mut self, env: &mut Env<'_>, packet: u16, reply: &Reply) {
        if let Some(error) = &reply.error {
            self.fail(env, &error.description);
        } else if self.inbound.is_last_response(packet) {
            self.unstage(env, packet);
        }
    }

    /// Removes a released message from the staging stream. The shard calls this only for a message
    /// that it could not publish.
    pub fn unstage(&mut self, env: &mut Env<'_>, packet: u16) {
        let request = self.purge_staged(packet);
        self.requests.send(env, Purpose::Unstaged, packet, request);
    }

    /// Sends PUBCOMP. That frees the packet id, so the removal of the staged message must have
    /// committed.
    pub(crate) fn on_unstaged(&mut self, env: &mut Env<'_>, packet: u16, reply: &Reply) {
        match &reply.error {
            Some(error) => self.fail(env, &error.description),
            None => self.complete(env, packet),
        }
    }

    fn complete(&mut self, env: &mut Env<'_>, packet: u16) {
        self.inbound.staged.remove(&packet);
        env.send(|out| acknowledge(out, AckKind::Completed, packet));
    }

    /// Removes what an earlier session has staged, which would make a new message with the same
    /// packet id look like a retransmission.
    pub(crate) fn discard_staged(&mut self, env: &mut Env<'_>) {
        let request = self.purge_staged('*');
        self.requests.block_for_purge();
        self.requests.send(env, Purpose::Purged, 0, request);
    }

    fn purge_staged(&self, packet: impl Display) -> Request<'static> {
        let body = json!({ "filter": self.staging_subject(packet) }).to_string();
        Request::api("STREAM.PURGE.$MQTT_qos2in", body)
    }

    fn staging_subject(&self, packet: impl Display) -> String {
        format!("$MQTT.qos2.in.{}.{packet}", self.record.id)
    }

    /// Handles PUBREC, given the reply subject of the delivery from [`Self::take_received`]. The
    /// PUBREL goes through a stream so that it is redelivered after a reconnect.
    pub fn on_pubrec(&self, env: &mut Env<'_>, packet: u16, ack: Option<Box<[u8]>>) {
        let (Some(ack), Some(_)) = (ack, &self.record.releases) else {
            return env.send(|out| acknowledge(out, AckKind::Released, packet));
        };
        env.notify(Request::Store {
            subject: format!("$MQTT.out.pubrel.{}", self.hash),
            headers: vec![(RELEASE_HEADER, packet.to_string().into())],
            payload: Vec::new().into(),
        });
        if let Some(request) = Request::ack(env.account, ack) {
            env.notify(request);
        }
    }

    /// Takes the reply subject of the delivery that a PUBREC answers. The packet id stays reserved
    /// until PUBCOMP.
    pub fn take_received(link: &mut MqttLink, packet: u16) -> Option<Box<[u8]>> {
        let ack = link.answered(packet)?;
        link.take(packet, b"");
        Some(ack)
    }
}
