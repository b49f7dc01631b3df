//! Delivery to MQTT clients.
//!
//! A session has three kinds of subscriptions: for QoS 0 messages directly from publishers, for QoS
//! 1 and 2 messages from a stream, and for PUBREL packets from another stream. The server generates
//! the sid, which encodes the kind.

use ringmesh_base::ids::{AccountId, ConnSlot, SubscriptionId};
use ringmesh_base::subject::Subject;
use ringmesh_proto::encode::CRLF;
use ringmesh_proto::headers;
use ringmesh_proto::mqtt::{self, AckKind, PublishHead, Qos, sparkplug, topic};
use ringmesh_ring::Token;

use super::Message;
use super::publish::FanOut;
use crate::outbound::{Link, OnRelease, SHARE_BYTES_MIN};

/// The header with the QoS of a message.
pub const QOS_HEADER: &str = "Nmqtt-Pub";
/// The header with the QoS and flags of a retained message.
pub const FLAGS_HEADER: &str = "Nmqtt-RFlags";
/// The header with the packet id of a PUBREL.
pub const RELEASE_HEADER: &str = "Nmqtt-PubRel";
/// The header of a stored PUBREL with the ack subject of its message. nats-server ignores it.
pub const ACK_HEADER: &str = "Nmqtt-Ack";
/// The subject prefix of stored QoS 1 and 2 messages.
pub const STORED: &str = "$MQTT.msgs.";
/// The subject prefix of retained messages.
pub const RETAINED: &str = "$MQTT.rmsgs.";

/// What the server has to do after a delivery to an MQTT client.
#[derive(Debug)]
pub enum Settlement {
    /// The delivery with this ack subject was withheld, so the client will not acknowledge it.
    Withheld(AccountId, Box<[u8]>),
    /// A stale QoS 2 delivery was dropped. The server asks for another, in case it was the only one.
    Stale(AccountId, Box<[u8]>),
    /// This connection has got the stored PUBREL for a packet id. Its session acknowledges the
    /// message before it sends the PUBREL.
    Release(Token, u16),
    /// This connection holds a QoS 2 delivery until its session has saved the packet id.
    SaveIds(Token),
}

/// Where the messages of a subscription come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// Messages come directly from their publishers, and are delivered with QoS 0.
    Publishers,
    /// Messages come from the stream of QoS 1 and 2 messages.
    Stream,
    /// Like `Stream`, for a filter that starts with a wildcard.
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

    /// The sid of a subscription.
    #[must_use]
    pub fn sid(self, qos: Qos, subject: &str) -> Vec<u8> {
        [&[self.tag(), b'0' + qos.bits()], subject.as_bytes()].concat()
    }

    fn of(sid: &[u8]) -> Option<(Self, Qos)> {
        let all = [Self::Publishers, Self::Stream, Self::WideStream, Self::Releases];
        let source = all.into_iter().find(|source| Some(&source.tag()) == sid.first())?;
        Some((source, Qos::from_bits(sid.get(1)?.checked_sub(b'0')?)?))
    }
}

/// Whether a filter starts with a wildcard. It then matches no topic that starts with `$`.
#[must_use]
pub const fn is_wide(filter: &[u8]) -> bool {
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

impl FanOut<'_> {
    /// Delivers a message to an MQTT client. Returns whether it did; a stored message counts even
    /// if it is withheld.
    pub(super) fn publish_to_mqtt(
        &mut self,
        id: SubscriptionId,
        slot: ConnSlot,
        message: &Message<'_>,
    ) -> bool {
        let (subject, ack) = self.renamed.unwrap_or((message.subject, message.reply));
        let ack = ack.map(Subject::as_bytes);
        let subscription = &self.subscriptions[id.index()];
        let Some((source, wanted)) = Source::of(&subscription.sid) else { return false };
        let is_wide = source == Source::WideStream || is_wide(&subscription.subject);
        // A message from a stream import is stored in the exporting account only.
        let is_imported = subscription.account != message.account;
        let published = || published_qos(message);
        let (prefix, qos) = match source {
            Source::Releases => return self.release(slot, message, ack),
            Source::Publishers if is_wide && subject.first() == Some(&b'$') => return false,
            // The message is also stored, and the session's consumer will deliver it with its QoS.
            // Delivering it here too would duplicate it.
            Source::Publishers
                if !is_imported && wanted > Qos::AtMostOnce && published() > Qos::AtMostOnce =>
            {
                return false;
            }
            Source::Publishers => ("", Qos::AtMostOnce),
            Source::Stream | Source::WideStream => (STORED, published().min(wanted)),
        };
        let subject = subject.strip_prefix(prefix.as_bytes()).unwrap_or(subject);
        // Only stored messages are acknowledged.
        let ack = ack.filter(|_| source != Source::Publishers);
        // A consumer's filter is tenant-controlled state, so each delivery is authorized.
        let guard = self.links.at(slot).and_then(|link| link.guard.as_ref());
        let is_allowed =
            source == Source::Publishers || guard.is_none_or(|guard| guard.may_receive(subject));
        let is_match = !(is_wide && subject.first() == Some(&b'$'));
        let is_taken =
            is_match && is_allowed && self.write_mqtt(id, slot, message, subject, qos, ack);
        // The client will never acknowledge a withheld message, so the server does. Otherwise the
        // consumer would redeliver it.
        if let (Some(ack), false) = (ack, is_taken) {
            self.settled.push(Settlement::Withheld(message.account, ack.into()));
        }
        is_taken || ack.is_some()
    }

    /// Queues a PUBLISH packet, subject to permissions and pending limits.
    fn write_mqtt(
        &mut self,
        id: SubscriptionId,
        slot: ConnSlot,
        message: &Message<'_>,
        subject: &[u8],
        qos: Qos,
        ack: Option<&[u8]>,
    ) -> bool {
        let token = self.links.token(slot);
        let Some((link, pool)) = self.links.writer(slot) else { return false };
        if link.guard.as_ref().is_some_and(|guard| guard.withholds(subject, None)) {
            return false;
        }
        let slow =
            link.is_slow(message.account, self.marks) || link.held_bytes() > self.marks.high_water;
        let pending = link.queue.pending_bytes() + link.held_bytes();
        if self.drop_for_slow && pending > self.marks.drop && ack.is_none() {
            *self.dropped += 1;
            return false;
        }
        if pending + message.body.len() > self.marks.max {
            self.overflowed.push(slot);
            return ack.is_some();
        }
        self.load.note(slot, link, message.account, slow && !self.drop_for_slow);
        let Some(mqtt) = link.kind.mqtt_mut() else { return false };
        if !topic::write(subject, &mut mqtt.topic) {
            return false;
        }
        let has_qos2_id =
            qos == Qos::AtLeastOnce && ack.is_some_and(|ack| mqtt.qos2_id(ack).is_some());
        let qos = if has_qos2_id { Qos::ExactlyOnce } else { qos };
        let (packet, is_duplicate) = match qos {
            Qos::AtMostOnce => (0, false),
            // If the message gets no packet id, the consumer redelivers it unless it is acknowledged.
            _ => match mqtt.number(ack.unwrap_or_default(), qos) {
                Some(number) => number,
                None => {
                    if let Some(ack) = ack.filter(|ack| mqtt.is_stale(ack, qos)) {
                        self.settled.push(Settlement::Stale(message.account, ack.into()));
                    }
                    return ack.is_some();
                }
            },
        };
        let topic = std::mem::take(&mut mqtt.topic);
        let from = message.header_len.unwrap_or(0);
        let payload = &message.body[from as usize..message.body.len() - CRLF.len()];
        let size = payload.len();
        // Sparkplug requires the flag on certificates even for existing subscriptions.
        let is_retained = qos == Qos::AtMostOnce && sparkplug::birth_of(subject).is_some();
        let head = PublishHead { topic: &topic, qos, is_retained, is_duplicate, id: packet, size };
        if mqtt.hold(&head, payload) {
            self.settled.extend((qos == Qos::ExactlyOnce).then_some(Settlement::SaveIds(token)));
        } else {
            let shared = message.block.filter(|_| size >= SHARE_BYTES_MIN);
            let copied = if shared.is_some() { 0 } else { size };
            link.queue.write(pool, head.len_max() + copied, |out| {
                head.encode(out);
                out.extend_from_slice(&payload[..copied]);
            });
            if let Some(block) = shared {
                #[expect(
                    clippy::cast_possible_truncation,
                    reason = "a message's size fits 32 bits"
                )]
                link.queue.share(pool, block, from, from + size as u32);
            }
        }
        link.count_out(1, size as u64);
        if let Some(mqtt) = link.kind.mqtt_mut() {
            mqtt.topic = topic;
        }
        self.subscriptions[id.index()].delivered += 1;
        self.bytes += size as u64;
        self.note_offer(id)
    }

    /// Handles the delivery of a stored PUBREL.
    fn release(&mut self, slot: ConnSlot, message: &Message<'_>, ack: Option<&[u8]>) -> bool {
        let block = message.headers();
        let (Some(packet @ 1..), Some(ack)) = (number(block, RELEASE_HEADER), ack) else {
            return false;
        };
        // The link keeps the subject, so a forged header must not be longer than one.
        let message_ack = headers::value(block, ACK_HEADER.as_bytes());
        let message_ack = message_ack.filter(|ack| Subject::parse(ack).is_ok()).unwrap_or_default();
        let token = self.links.token(slot);
        let Some((link, pool)) = self.links.writer(slot) else { return false };
        let Some(mqtt) = link.kind.mqtt_mut() else { return false };
        match mqtt.on_release(packet, ack, message_ack) {
            OnRelease::Settle => self.settled.push(Settlement::Release(token, packet)),
            OnRelease::Resend => write_ack(link, pool, AckKind::Released, packet),
            OnRelease::Discard => {
                self.settled.push(Settlement::Withheld(message.account, ack.into()))
            }
            OnRelease::Wait => {}
        }
        true
    }
}

fn write_ack(link: &mut Link, pool: &mut crate::outbound::Pool, ack: AckKind, packet: u16) {
    link.queue.write(pool, 4, |out| mqtt::acknowledge(out, ack, packet));
}
