//! Delivery to MQTT clients: turns a routed message into a PUBLISH or PUBREL packet.
//!
//! A session has three kinds of subscriptions: for QoS 0 messages directly from publishers, for QoS
//! 1 and 2 messages from a stream, and for PUBREL packets from another stream. The server generates
//! each subscription's sid and encodes the kind and the granted QoS in it, so that a delivery need
//! not consult the session.
//!
//! The router calls this code while it routes a message, when nothing else may be published.
//! Whatever a delivery needs to publish, such as an acknowledgement, is queued as a `FollowUp` for
//! the shard.
//!
//! The `Outlet` is the router's handle for one delivery: it has the message, the client's
//! permissions and its output queue.

use std::any::Any;
use std::sync::{Arc, Mutex, MutexGuard};

use ringmesh_auth::permissions::Rule;
use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::Subject;
use ringmesh_proto::headers;
use ringmesh_proto::mqtt::{AckKind, PublishHead, Qos, acknowledge, sparkplug, topic};
use ringmesh_ring::Token;
use ringmesh_routing::outbound::{Destination, Frame, Link, LinkKind};
use ringmesh_routing::router::{Adapter, Message, Outlet};

use crate::link::{MqttLink, OnRelease};

/// The header with the QoS of a message.
pub(crate) const QOS_HEADER: &str = "Nmqtt-Pub";
/// The header with the QoS and flags of a retained message.
pub(crate) const FLAGS_HEADER: &str = "Nmqtt-RFlags";
/// The header with the packet id of a PUBREL.
pub(crate) const RELEASE_HEADER: &str = "Nmqtt-PubRel";
/// The header of a stored PUBREL with the ack subject of its message. nats-server ignores it.
pub(crate) const ACK_HEADER: &str = "Nmqtt-Ack";
/// The subject prefix of stored QoS 1 and 2 messages.
pub(crate) const STORED: &str = "$MQTT.msgs.";
/// The subject prefix of retained messages.
pub(crate) const RETAINED: &str = "$MQTT.rmsgs.";

/// What the shard has to do after a delivery, because nothing can be published during a delivery.
#[derive(Debug)]
pub enum FollowUp {
    /// Acknowledge a delivery that was withheld from the client, because the client will never
    /// acknowledge it.
    Ack {
        /// The account of the consumer.
        account: AccountId,
        /// The ack subject of the delivery.
        subject: Box<[u8]>,
    },
    /// Ask the consumer to repeat a QoS 2 delivery that was dropped as stale: it was so old that
    /// the client may have completed the message since. But the client may also never have had it.
    Nak {
        /// The account of the consumer.
        account: AccountId,
        /// The ack subject of the delivery.
        subject: Box<[u8]>,
    },
    /// Call [`Session::on_pubrel_delivered`](crate::Session::on_pubrel_delivered), which
    /// acknowledges the message before it sends the PUBREL.
    Release {
        /// The connection that has got a stored PUBREL.
        conn: Token,
        /// The packet id.
        packet: u16,
    },
    /// Call [`Session::save_ids`](crate::Session::save_ids) for this connection. It holds back a
    /// QoS 2 delivery until its packet ids are saved.
    SaveIds(Token),
}

/// The queue of [`FollowUp`]s that a shard shares with the [`MqttAdapter`]s of its connections.
#[derive(Clone, Debug, Default)]
pub struct FollowUps(Arc<Mutex<Vec<FollowUp>>>);

impl FollowUps {
    fn push(&self, follow_up: FollowUp) {
        self.lock().push(follow_up);
    }

    /// Empties the queue, oldest first.
    #[must_use]
    pub fn take(&self) -> Vec<FollowUp> {
        std::mem::take(&mut self.lock())
    }

    /// Whether nothing is queued.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// The lock is never contended. It only lets the shard's engine change threads.
    fn lock(&self) -> MutexGuard<'_, Vec<FollowUp>> {
        self.0.lock().expect("nothing panics with the lock")
    }
}

/// Where the messages of a subscription come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// Messages come directly from their publishers, and are delivered with QoS 0.
    Publishers,
    /// Messages come from the stream of QoS 1 and 2 messages.
    Stream,
    /// Like `Stream`, for a filter that starts with a wildcard. The subscription is on the
    /// consumer's deliver subject, so only the sid can tell that the filter was of this kind.
    WideStream,
    /// PUBREL packets come from their own stream.
    Releases,
}

impl Source {
    const fn tag(self) -> u8 {
        match self {
            Self::Publishers => b'p',
            Self::Stream => b's',
            Self::WideStream => b'w',
            Self::Releases => b'x',
        }
    }

    /// The sid of a subscription: the source's tag, the QoS as a digit, and the subject, such as
    /// `p1a.b`.
    pub(crate) fn sid(self, qos: Qos, subject: &str) -> Vec<u8> {
        [&[self.tag(), b'0' + qos.bits()], subject.as_bytes()].concat()
    }

    fn of(sid: &[u8]) -> Option<(Self, Qos)> {
        let all = [Self::Publishers, Self::Stream, Self::WideStream, Self::Releases];
        let source = all.into_iter().find(|source| Some(&source.tag()) == sid.first())?;
        Some((source, Qos::from_bits(sid.get(1)?.checked_sub(b'0')?)?))
    }
}

/// Whether a filter is *wide*: it starts with a wildcard. In MQTT, such a filter matches no topic
/// that starts with `$`.
pub(crate) const fn is_wide(filter: &[u8]) -> bool {
    matches!(filter, [b'*' | b'>'] | [b'*', b'.', ..])
}

/// The QoS with which a message was published; 0 unless it came from an MQTT client.
#[must_use]
pub fn published_qos(message: &Message<'_>) -> Qos {
    level(number(message.headers(), QOS_HEADER))
}

/// Parses a numeric header.
fn number(block: &[u8], header: &str) -> Option<u16> {
    std::str::from_utf8(headers::value(block, header.as_bytes())?).ok()?.parse().ok()
}

/// The QoS for a header value; 0 if it is missing or invalid.
fn level(bits: Option<u16>) -> Qos {
    let bits = bits.and_then(|bits| u8::try_from(bits).ok());
    bits.and_then(Qos::from_bits).unwrap_or_default()
}

/// The router's [`Adapter`] for a client that has been sent its CONNACK.
#[derive(Debug)]
pub struct MqttAdapter {
    link: Box<MqttLink>,
    follow_ups: FollowUps,
    /// A scratch buffer for topics.
    topic: Vec<u8>,
}

impl MqttAdapter {
    /// Lets a connection take deliveries, which continue with the packet ids of `link`.
    pub fn attach(conn: &mut Link, link: Box<MqttLink>, follow_ups: FollowUps) {
        conn.kind = LinkKind::Adapted(Box::new(Self { link, follow_ups, topic: Vec::new() }));
    }

    /// The packet ids of a connection; `None` unless it has been [attached](Self::attach).
    pub fn link_of(conn: &mut Link) -> Option<&mut MqttLink> {
        let adapter: &mut dyn Any = conn.kind.adapter_mut()?;
        adapter.downcast_mut::<Self>().map(|encoder| &mut *encoder.link)
    }

    /// Takes the packet ids of an MQTT connection that is closing.
    pub fn detach(conn: &mut Link) -> Option<Box<MqttLink>> {
        let adapter: Box<dyn Any> = conn.kind.take_adapter()?;
        adapter.downcast::<Self>().ok().map(|encoder| encoder.link)
    }

    /// Queues a PUBLISH packet, subject to permissions and pending limits.
    ///
    /// Returns false if the client will never get the message. Returns true if the packet is
    /// queued, and also if it is dropped for now and the message's consumer will deliver it again.
    fn publish(
        &mut self,
        outlet: &mut Outlet<'_>,
        subject: &[u8],
        qos: Qos,
        ack: Option<&[u8]>,
    ) -> bool {
        if outlet.guard().is_some_and(|guard| guard.withholds(subject, None)) {
            return false;
        }
        // Check that the client has room, counting the packets that wait in the link. A message
        // with an ack subject is not lost if there is no room: its consumer delivers it again.
        if !outlet.admit(self.link.held_bytes(), ack.is_none()) {
            return ack.is_some();
        }
        // Not every subject can be written as an MQTT topic.
        if !topic::write(subject, &mut self.topic) {
            outlet.withhold(Rule::NoTopic);
            return false;
        }
        // A message that is in flight with QoS 2 keeps that QoS, even if the subscription has been
        // lowered to QoS 1 since. Otherwise the client would never get the PUBREL.
        let has_qos2_id =
            qos == Qos::AtLeastOnce && ack.is_some_and(|ack| self.link.qos2_id(ack).is_some());
        let qos = if has_qos2_id { Qos::ExactlyOnce } else { qos };
        let numbered = match qos {
            Qos::AtMostOnce => Some((0, false)),
            Qos::AtLeastOnce | Qos::ExactlyOnce => self.link.number(ack, qos),
        };
        // Without a packet id, the message cannot be sent now. Its consumer will redeliver it,
        // unless it has been acknowledged by then.
        let Some((id, is_duplicate)) = numbered else {
            if let Some(ack) = ack.filter(|ack| self.link.is_stale(ack, qos)) {
                let account = outlet.message.account;
                self.follow_ups.push(FollowUp::Nak { account, subject: ack.into() });
            }
            return ack.is_some();
        };
        let payload = outlet.payload();
        let size = payload.len();
        // Sparkplug requires the RETAIN flag on its birth certificates, even for existing
        // subscriptions.
        let is_retained = qos == Qos::AtMostOnce && sparkplug::birth_of(subject).is_some();
        let head = PublishHead { topic: &self.topic, qos, is_retained, is_duplicate, id, size };
        // `hold` returns true if the link keeps the packet until the session's QoS 2 packet ids are
        // saved. The packet is then not written now.
        if !self.link.hold(&head, payload) {
            outlet.write_with_payload(head.len_max(), |out| head.encode(out));
        } else if qos == Qos::ExactlyOnce {
            self.follow_ups.push(FollowUp::SaveIds(outlet.token));
        }
        outlet.count_delivery();
        true
    }

    /// Handles the delivery of a stored PUBREL. Returns false if it lacks a packet id or an ack
    /// subject.
    fn release(&mut self, outlet: &mut Outlet<'_>) -> bool {
        let account = outlet.message.account;
        let block = outlet.message.headers();
        let (Some(packet @ 1..), Some(ack)) = (number(block, RELEASE_HEADER), outlet.reply) else {
            return false;
        };
        let ack = ack.as_bytes();
        // Anyone in the account can forge this header, and the link keeps its value in memory.
        // Accept only a valid subject, which bounds the length.
        let message_ack = headers::value(block, ACK_HEADER.as_bytes());
        let message_ack = message_ack.filter(|ack| Subject::parse(ack).is_ok());
        match self.link.on_release(packet, ack, message_ack) {
            OnRelease::AckMessage => {
                self.follow_ups.push(FollowUp::Release { conn: outlet.token, packet });
            }
            OnRelease::Resend => outlet.write(4, |out| acknowledge(out, AckKind::Released, packet)),
            OnRelease::Discard => {
                self.follow_ups.push(FollowUp::Ack { account, subject: ack.into() });
            }
            OnRelease::Wait => {}
        }
        true
    }
}

impl Adapter for MqttAdapter {
    /// Returns whether the message had a recipient. A message from a stream counts as received even
    /// if it is withheld from the client.
    fn deliver(&mut self, outlet: &mut Outlet<'_>) -> bool {
        let Outlet { subscription, message, subject, reply, .. } = *outlet;
        let Some((source, wanted)) = Source::of(&subscription.sid) else { return false };
        let is_wide = source == Source::WideStream || is_wide(&subscription.subject);
        let is_match = |subject: &[u8]| !(is_wide && subject.starts_with(b"$"));
        match source {
            Source::Releases => self.release(outlet),
            Source::Publishers => {
                // Skip a message that is also stored, because the session's consumer will deliver
                // it with its QoS. That does not apply to a message from a stream import, which is
                // stored only in the exporting account.
                let is_duplicate = subscription.account == message.account
                    && wanted > Qos::AtMostOnce
                    && published_qos(message) > Qos::AtMostOnce;
                is_match(subject)
                    && !is_duplicate
                    && self.publish(outlet, subject, Qos::AtMostOnce, None)
            }
            Source::Stream | Source::WideStream => {
                let subject = subject.strip_prefix(STORED.as_bytes()).unwrap_or(subject);
                let ack = reply.map(Subject::as_bytes);
                // Authorize every delivery. Anyone in the account could have changed the consumer's
                // filter since the subscription was authorized.
                let is_taken = is_match(subject)
                    && outlet.guard().is_none_or(|guard| guard.may_receive(subject))
                    && self.publish(outlet, subject, published_qos(message).min(wanted), ack);
                // The client will never acknowledge a withheld message, so the server does.
                // Otherwise the consumer would redeliver it.
                if !is_taken && let Some(ack) = ack {
                    let account = message.account;
                    self.follow_ups.push(FollowUp::Ack { account, subject: ack.into() });
                }
                is_taken || ack.is_some()
            }
        }
    }

    fn held_bytes(&self) -> usize {
        self.link.held_bytes()
    }

    fn parse_frame<'a>(&self, bytes: &'a [u8]) -> Option<Frame<'a>> {
        parse_packet(bytes)
    }
}

/// The length of the packet that starts `bytes`, and its topic if it is a PUBLISH.
fn parse_packet(bytes: &[u8]) -> Option<Frame<'_>> {
    const PUBLISH: u8 = 3;
    let (head_len, size) = ringmesh_proto::mqtt::frame(bytes, usize::MAX).ok()??;
    let topic = match bytes[head_len..].split_first_chunk() {
        Some((len, rest)) if bytes[0] >> 4 == PUBLISH => {
            rest.get(..u16::from_be_bytes(*len).into())
        }
        _ => None,
    };
    let destination = topic.map(|subject| Destination { account: None, subject });
    Some(Frame { destination, len: head_len + size })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queued_packet_yields_its_topic_and_its_length() {
        let parse = |bytes| {
            let Frame { destination, len } = parse_packet(bytes).unwrap();
            (destination.map(|destination| destination.subject), len)
        };
        assert_eq!(parse(b"\x30\x85\x01\x00\x03a/b"), (Some(&b"a/b"[..]), 136));
        assert_eq!(parse(b"\xd0\x00"), (None, 2));
    }
}
