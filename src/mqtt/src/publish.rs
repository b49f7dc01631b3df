//! Messages that an MQTT client publishes, and their acknowledgements.
//!
//! An inbound message is handled according to its QoS:
//!
//! - QoS 0: it is delivered to subscribers.
//! - QoS 1: it is also stored in `$MQTT_msgs`. PUBACK waits for that stream's PubAck, and for a
//!   retained message also for the PubAck of `$MQTT_rmsgs`.
//! - QoS 2: it is *staged*, that is, stored in `$MQTT_qos2in` under the client id and packet id,
//!   and then PUBREC is sent. The client's PUBREL *releases* it: it is loaded, handled like QoS 1,
//!   and *unstaged* (deleted from that stream). Then PUBCOMP is sent.
//!
//! If a write gets no response, the connection is closed and the client repeats its packet. The
//! streams recognize a QoS 2 message that is staged or released twice.
//!
//! A write without a response may only be late, though. For example, message A with packet id 7 is
//! stuck on a route. The client repeats A and completes it, and then the first copy is staged. When
//! the client sends message B with id 7, the staging stream reports a duplicate. The session
//! therefore compares the contents, and counts a message as staged twice only if they are equal.
//!
//! The session numbers its requests to JetStream consecutively. Whatever waits for responses keeps
//! the range of their request ids, which `next_ids` predicts before the requests are sent.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use ringmesh_proto::headers;
use ringmesh_proto::mqtt::record::StagedId;
use ringmesh_proto::mqtt::{AckKind, Publish, Qos, acknowledge};
use serde_json::json;

use crate::delivery::QOS_HEADER;
use crate::jobs::Target;
use crate::pending::{Purpose, Step};
use crate::response::NO_MESSAGE;
use crate::session::{IN_FLIGHT_MAX, Phase};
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
    /// The packet ids of the QoS 2 messages that this connection has staged and not released.
    staged: BTreeSet<u16>,
    /// The PUBRELs whose messages are not published yet, in order: each packet id, with the id of
    /// the request that loads its message. The request of the first entry is always unanswered.
    loading: VecDeque<(u16, Range<u64>)>,
    /// The subjects whose retained messages are being purged, and the ids of the purge requests.
    /// The connection's input waits meanwhile. A publish takes a shorter path to the stream than a
    /// purge does, so a new retained message could otherwise arrive first and be purged.
    clearing: Vec<(Box<str>, Range<u64>)>,
}

/// An unsent PUBACK or PUBREC.
#[derive(Debug)]
struct PendingAck {
    id: u16,
    kind: AckKind,
    /// The ids of the requests that store the message, if any.
    writes: Range<u64>,
}

/// A QoS 2 message whose PUBREC waits for the staging stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Staging {
    packet: u16,
    /// The id of the latest request for the message, which its [`PendingAck`] waits for.
    request: u64,
    digest: u64,
}

/// Identifies the contents of a staged message, which are not kept in memory.
fn digest(subject: &[u8], is_retained: bool, payload: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (subject, is_retained, payload).hash(&mut hasher);
    hasher.finish()
}

impl Inbound {
    /// Whether the connection's input must wait: too many packets are unacknowledged, or a retained
    /// message is being purged.
    #[inline]
    pub(crate) fn is_blocked(&self) -> bool {
        self.acks.len().max(self.loading.len()) >= IN_FLIGHT_MAX || !self.clearing.is_empty()
    }
}

/// The reply subjects for the writes of a message; `None` if the session does not wait for one.
#[derive(Debug, Default)]
pub struct Replies {
    /// The reply subject for [`Request::retain`].
    pub retain: Option<String>,
    /// The reply subject for [`Request::store`].
    pub store: Option<String>,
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
    /// The sequence in the staging stream.
    seq: u64,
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
    /// Registers the writes for a message that was published to `subject`, and returns their reply
    /// subjects. `released` is set for a QoS 2 message.
    pub fn on_published(
        &mut self,
        env: &mut Env<'_>,
        subject: &str,
        packet: &Publish<'_>,
        released: Option<&Released>,
    ) -> Replies {
        let clears = packet.is_retained && packet.payload.is_empty();
        let is_stored = packet.qos > Qos::AtMostOnce;
        // Whether we wait for a write to `$MQTT_rmsgs`. We do not for a QoS 0 message, unless its
        // empty payload clears the retained message.
        let is_retained = clears || (packet.is_retained && is_stored);
        // The acknowledgement waits for both writes, because the two streams commit independently.
        let writes = self.requests.next_ids(u64::from(is_retained) + u64::from(is_stored));
        if is_retained {
            // Cancel any job for this subject, which could overwrite the newer message.
            env.node.jobs.cancel(env.account, || Target::Retained(subject.into()));
        }
        if clears {
            self.inbound.clearing.push((subject.into(), self.requests.next_ids(1)));
        }
        let purpose = match released {
            Some(released) => {
                Purpose::StoreReleased { packet: packet.id, staged_seq: released.seq, writes }
            }
            None if is_stored => {
                let ack = PendingAck { id: packet.id, kind: AckKind::Acknowledged, writes };
                self.inbound.acks.push_back(ack);
                Purpose::Store
            }
            None => Purpose::ClearRetained,
        };
        Replies {
            retain: is_retained.then(|| self.requests.begin(env, purpose.clone(), 0)),
            store: is_stored.then(|| self.requests.begin(env, purpose, 0)),
        }
    }

    /// Stores a *tombstone* for each retained message whose purge has ended: a short-lived marker
    /// that says that the subject was cleared.
    pub(crate) fn finish_clearing(&mut self, env: &mut Env<'_>) {
        let is_purged = |(_, purge): &mut (_, Range<u64>)| !self.requests.waits_for(purge);
        for (subject, _) in self.inbound.clearing.extract_if(.., is_purged) {
            env.node.submit_tombstone(env.now, env.account, &subject);
        }
    }

    /// Acknowledges a PUBLISH that was not authorized, because MQTT 3.1.1 has no way to reject it.
    pub fn on_denied(&mut self, packet: &Publish<'_>) {
        let kind = match packet.qos {
            Qos::AtMostOnce => return,
            Qos::AtLeastOnce => AckKind::Acknowledged,
            Qos::ExactlyOnce => AckKind::Received,
        };
        self.inbound.acks.push_back(PendingAck { id: packet.id, kind, writes: 0..0 });
    }

    /// Stages an authorized QoS 2 message until its PUBREL. Returns `None` for a retransmission.
    pub fn stage<'a>(
        &mut self,
        env: &mut Env<'_>,
        subject: &'a str,
        packet: &Publish<'a>,
    ) -> Option<Stage<'a>> {
        // A retransmission needs no write. Acknowledgements are sent in order, so its PUBREC still
        // waits for the PUBREC of the original.
        let is_new = self.inbound.staged.insert(packet.id);
        let writes = self.requests.next_ids(is_new.into());
        let first_write = writes.start;
        self.inbound.acks.push_back(PendingAck { id: packet.id, kind: AckKind::Received, writes });
        if !is_new {
            return None;
        }
        // The first digit is the QoS. The second is the flags of the PUBLISH packet: 4 for QoS 2,
        // plus 1 if the message is retained.
        let flags = if packet.is_retained { "25" } else { "24" };
        let request = Request::Store {
            subject: self.staging_subject(packet.id),
            headers: vec![(QOS_HEADER, flags.into()), (SUBJECT_HEADER, subject.into())],
            payload: packet.payload.into(),
        };
        let digest = digest(subject.as_bytes(), packet.is_retained, packet.payload);
        let staging = Staging { packet: packet.id, request: first_write, digest };
        Some(Stage { request, reply: self.requests.begin(env, Purpose::Stage(staging), 0) })
    }

    /// Takes the next PUBACK or PUBREC and its packet id, unless its message is not stored yet.
    #[inline]
    pub fn next_ack(&mut self) -> Option<(AckKind, u16)> {
        let ack = self.inbound.acks.front()?;
        let is_closing = matches!(self.phase, Phase::Failed | Phase::Replaced);
        if is_closing || self.requests.waits_for(&ack.writes) {
            return None;
        }
        self.inbound.acks.pop_front().map(|ack| (ack.kind, ack.id))
    }

    /// Handles the staging stream's response to a QoS 2 message. Success needs no action here,
    /// because `next_ack` releases the PUBREC once its request is answered.
    pub(crate) fn on_staged(&mut self, env: &mut Env<'_>, staging: Staging, reply: &Reply) {
        let Some(error) = &reply.error else { return };
        if error.description != DUPLICATE_QOS2 {
            return self.fail(env, &error.description);
        }
        let request = self.await_next_request(staging);
        let purpose = Purpose::CompareStaged(Staging { request, ..staging });
        self.requests.send(env, purpose, self.get_staged(staging.packet));
    }

    /// Lets the PUBREC go if the staged message equals the client's. Otherwise removes the staged
    /// message and then closes the connection, so that the client sends its own message again.
    pub(crate) fn on_staged_compared(
        &mut self,
        env: &mut Env<'_>,
        staging: Staging,
        reply: &Reply,
    ) {
        let Some(stored) = &reply.message else {
            return self.fail(env, reply.error.as_ref().map_or("", |error| &error.description));
        };
        let block = stored.headers();
        let header = |name: &str| headers::value(&block, name.as_bytes()).unwrap_or_default();
        // `stage` writes "25" for a retained message, and otherwise "24".
        let is_retained = header(QOS_HEADER).ends_with(b"5");
        if digest(header(SUBJECT_HEADER), is_retained, &stored.payload()) != staging.digest {
            self.await_next_request(staging);
            let subject = self.staging_subject(staging.packet);
            let request = Request::purge("$MQTT_qos2in", &subject, stored.seq);
            self.requests.send(env, Purpose::DiscardStaged, request);
        }
    }

    /// Makes a message's PUBREC wait for the session's next request, and returns that request's id.
    fn await_next_request(&mut self, staging: Staging) -> u64 {
        let next = self.requests.next_ids(1);
        let mut acks = self.inbound.acks.iter_mut();
        if let Some(ack) = acks.find(|ack| ack.writes.contains(&staging.request)) {
            ack.writes = next.clone();
        }
        next.start
    }

    fn get_staged(&self, packet: impl Display) -> Request<'static> {
        let body = json!({ "last_by_subj": self.staging_subject(packet) }).to_string();
        Request::api("STREAM.MSG.GET.$MQTT_qos2in", body)
    }

    /// Handles PUBREL by loading the staged message.
    pub fn on_pubrel(&mut self, env: &mut Env<'_>, packet: u16) {
        self.inbound.loading.push_back((packet, self.requests.next_ids(1)));
        self.load_staged(env, packet);
    }

    fn load_staged(&mut self, env: &mut Env<'_>, packet: u16) {
        self.requests.send(env, Purpose::LoadStaged(packet), self.get_staged(packet));
    }

    pub(crate) fn on_staged_loaded(&mut self, env: &mut Env<'_>, packet: u16, reply: &Reply) {
        if let Some(error) = reply.error.as_ref().filter(|error| error.err_code != NO_MESSAGE) {
            return self.fail(env, &error.description);
        }
        // Messages must be published in the order of their PUBRELs, but nats-server answers loads
        // in any order. Drop a message that has overtaken an earlier message, and load it again
        // when it is first in line. Keeping such messages would let the client use any amount of
        // memory.
        if self.inbound.loading.front().is_some_and(|(_, load)| self.requests.waits_for(load)) {
            return;
        }
        self.inbound.loading.pop_front();
        // If the load of the next message has been answered already, that answer was dropped above.
        if let Some((next, load)) = self.inbound.loading.front_mut()
            && !self.requests.waits_for(load)
        {
            *load = self.requests.next_ids(1);
            let next = *next;
            self.load_staged(env, next);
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
            message_id: StagedId { seq: stored.seq, time: stored.stored_at().unix_nanos() }
                .to_string(),
            id: packet,
            seq: stored.seq,
            is_retained: text(QOS_HEADER).is_some_and(|flags| flags.ends_with('5')),
            payload: stored.payload(),
        }));
    }

    /// Removes a released message from the staging stream, after the shard has failed to publish
    /// it.
    pub fn unstage(&mut self, env: &mut Env<'_>, released: &Released) {
        self.unstage_up_to(env, released.id, released.seq);
    }

    pub(crate) fn unstage_up_to(&mut self, env: &mut Env<'_>, packet: u16, seq: u64) {
        self.requests.send(env, Purpose::Unstage(packet), self.unstage_request(packet, seq));
    }

    pub(crate) fn unstage_request(&self, packet: u16, seq: u64) -> Request<'static> {
        Request::purge("$MQTT_qos2in", &self.staging_subject(packet), seq)
    }

    /// Sends PUBCOMP, after which the client may reuse the packet id. The removal of the staged
    /// message must have committed, or the next message with that id would collide with it.
    pub(crate) fn complete(&mut self, env: &mut Env<'_>, packet: u16) {
        self.inbound.staged.remove(&packet);
        env.send(|out| acknowledge(out, AckKind::Completed, packet));
    }

    /// Starts to remove what an earlier session has staged, which would make a new message with the
    /// same packet id look like a retransmission.
    pub(crate) fn discard_staged(&mut self, env: &mut Env<'_>) {
        self.requests.send(env, Purpose::Step(Step::FindStaged), self.get_staged('*'));
    }

    pub(crate) fn on_staged_found(&mut self, env: &mut Env<'_>, reply: &Reply) {
        if let Some(error) = reply.error.as_ref().filter(|error| error.err_code != NO_MESSAGE) {
            self.fail_step(env, error);
        } else if let Some(last) = &reply.message {
            let request = Request::purge("$MQTT_qos2in", &self.staging_subject('*'), last.seq);
            self.requests.send(env, Purpose::Step(Step::PurgeStaged), request);
        }
    }

    fn staging_subject(&self, packet: impl Display) -> String {
        format!("$MQTT.qos2.in.{}.{packet}", self.record.id)
    }
}
