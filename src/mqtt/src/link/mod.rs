//! The packets that an MQTT connection has sent to its client, and that await acknowledgement.
//!
//! Each delivery with QoS 1 or 2 gets a packet id. The link maps that id to the delivery's
//! JetStream ack subject, so that the client's acknowledgement can be passed on to the consumer.
//! There are at most 65,535 ids, and consumers also limit each subscription to `max_ack_pending`.
//!
//! A QoS 2 message must reach the application only once, even if the client moves to another
//! server. The client recognizes a repeated message by its packet id, but only until it gets the
//! PUBREL. That leads to three rules.
//!
//! First, a redelivery must have the same id, so a persistent session saves the id before the
//! packet is sent. Second, no redelivery may follow the PUBREL. So we acknowledge the message to
//! its consumer, and send PUBREL only when the consumer has confirmed that. Third, the PUBREL must
//! survive the connection, because the message will not come again to prompt it. So before we
//! acknowledge the message, we *store* the PUBREL in a stream, from which another consumer delivers
//! it until the client sends PUBCOMP.
//!
//! ```text
//! Published ─ PUBREC ─▶ Received ─ PUBREL is stored ─▶ Acking ─ confirmed ─▶ Released ─ PUBCOMP
//! ```

mod held;
mod stale;

use std::collections::BTreeMap;

use ringmesh_proto::mqtt::{IDS, PublishHead, Qos};

use self::held::Held;
pub(crate) use self::stale::ConsumerPosition;
use self::stale::Positions;

/// Allocates packet ids and maps them to JetStream ack subjects.
#[derive(Debug, Default)]
pub struct MqttLink {
    in_flight: BTreeMap<u16, InFlight>,
    /// The consumer of each QoS 2 message in flight, by stream sequence and packet id. A retained
    /// message has the sequence 0 and an empty name.
    qos2: BTreeMap<(u64, u16), Box<[u8]>>,
    /// The ack subjects of QoS 2 messages for which the client has sent PUBCOMP before the consumer
    /// has delivered the stored PUBREL to us. That delivery is then discarded.
    completed: BTreeMap<u16, Box<[u8]>>,
    /// How far each consumer is known to have got, by which `is_stale` recognizes a late copy of a
    /// delivery.
    positions: Positions,
    /// The last packet id that was allocated.
    last: u16,
    /// The packets that wait until their ids are saved. `None` for a clean session, whose ids end
    /// with its connection.
    held: Option<Held>,
}

/// What the link of a persistent session takes over from its earlier connections.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Resumption {
    /// The position of each consumer before this connection subscribed. Deliveries up to there were
    /// for earlier connections.
    pub(crate) positions: Vec<(String, ConsumerPosition)>,
    /// The packet id after which to continue.
    pub(crate) last_id: Option<u16>,
    /// The QoS 2 ids that the client may still hold.
    pub(crate) reservations: Vec<Reservation>,
}

/// A packet id that an earlier connection has given to a QoS 2 message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Reservation {
    /// The packet id.
    pub(crate) id: u16,
    /// An ack subject with the message's consumer and stream sequence, if it has a consumer.
    pub(crate) ack: Option<Box<[u8]>>,
    /// Whether the message will not be delivered again, so that PUBREL follows CONNACK.
    pub(crate) is_released: bool,
}

/// A message that holds a packet id.
#[derive(Debug)]
struct InFlight {
    step: Step,
    /// The ack subject of the message. `None` if no consumer is known, as for a retained message.
    ack: Option<Box<[u8]>>,
    /// The ack subject of the stored PUBREL, once its consumer has delivered it.
    release: Option<Box<[u8]>>,
}

/// The progress of a message. With QoS 1 it ends after the first step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// An earlier connection gave the message this id. This connection waits for a redelivery or a
    /// stored PUBREL.
    Reserved,
    /// PUBLISH has been sent, or waits until the packet ids are saved.
    Published,
    /// PUBREC has arrived, and the PUBREL is being stored.
    Received,
    /// The PUBREL is stored, and the message is being acknowledged.
    Acking,
    /// PUBREL has been sent.
    Released,
}

/// What a PUBREC calls for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OnPubrec {
    /// Store the PUBREL of the message with this ack subject.
    Store(Box<[u8]>),
    /// Send PUBREL at once, because there is no message to acknowledge first.
    Release,
    /// Do nothing yet. The PUBREL is being prepared, or must wait until the message is redelivered.
    Wait,
}

/// What the delivery of a stored PUBREL calls for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OnRelease {
    /// Acknowledge the message, and then call [`MqttLink::release`].
    AckMessage,
    /// Send PUBREL again.
    Resend,
    /// Acknowledge the delivery, because the client has already sent PUBCOMP.
    Discard,
    /// Nothing.
    Wait,
}

impl MqttLink {
    /// Assigns a packet id to the delivery with ack subject `ack`. A retained message has none.
    ///
    /// Returns the id and the DUP flag, or `None` if all ids are in use, the client has confirmed
    /// the message with PUBREC, or the delivery is outdated (see `is_stale`).
    pub fn number(&mut self, ack: Option<&[u8]>, qos: Qos) -> Option<(u16, bool)> {
        let Ack { message, is_redelivery } = ack.map(Ack::parse).unwrap_or_default();
        let is_qos2 = qos == Qos::ExactlyOnce;
        // A redelivered message keeps its packet id, as MQTT requires. A QoS 2 message is looked up
        // even if it does not look like a redelivery, because a new leader may not know of the
        // first delivery.
        let is_same = |pending: &InFlight| pending.message() == message;
        let mut known = if is_qos2 { ack.and_then(|ack| self.qos2_id(ack)) } else { None };
        if known.is_none() && is_redelivery {
            known = self.in_flight.iter().find(|(_, pending)| is_same(pending)).map(|(id, _)| *id);
        }
        let id = match known.map(|id| (id, self.in_flight[&id].step)) {
            Some((id, Step::Published)) => id,
            Some((id, Step::Received | Step::Acking | Step::Released)) => {
                // The client has the message already, so send nothing. Only note the ack subject of
                // this latest delivery.
                self.in_flight.get_mut(&id)?.ack = ack.map(Box::from);
                return None;
            }
            Some((_, Step::Reserved)) | None if ack.is_some_and(|ack| self.is_stale(ack, qos)) => {
                return None;
            }
            Some((id, Step::Reserved)) => id,
            None => self.next_id()?,
        };
        self.in_flight
            .insert(id, InFlight { step: Step::Published, ack: ack.map(Box::from), release: None });
        if is_qos2 && self.qos2.insert(qos2_key(id, ack), message.consumer.into()).is_none() {
            self.mark_ids_unsaved();
        }
        Some((id, is_redelivery || known.is_some()))
    }

    /// The packet id of a message that is in flight with QoS 2. Its redeliveries must keep that
    /// QoS, even if the subscription has changed, or the client would never get the PUBREL.
    #[inline]
    pub(crate) fn qos2_id(&self, ack: &[u8]) -> Option<u16> {
        if self.qos2.is_empty() {
            return None;
        }
        let (seq, name) = (sequence_of_ack(ack)?, consumer_of_ack(ack));
        let mut messages = self.qos2.range((seq, 0)..=(seq, IDS));
        messages.find(|(_, consumer)| ***consumer == *name).map(|((_, id), _)| *id)
    }

    /// Whether a QoS 2 delivery was sent so long ago that the client may have completed its message
    /// since. The caller should answer it with a NAK.
    pub(crate) fn is_stale(&self, ack: &[u8], qos: Qos) -> bool {
        qos == Qos::ExactlyOnce && self.positions.is_stale(ack)
    }

    /// How many more packets can be in flight.
    pub(crate) fn unused_ids(&self) -> usize {
        usize::from(IDS).saturating_sub(self.in_flight.len())
    }

    /// The next unused id, if there is one. 0 is not a valid id.
    fn next_id(&mut self) -> Option<u16> {
        while self.in_flight.len() < IDS.into() {
            self.last = self.last % IDS + 1;
            if !self.in_flight.contains_key(&self.last) {
                return Some(self.last);
            }
        }
        None
    }

    /// Handles PUBACK. Returns the ack subject of the message, if it has one.
    pub fn on_puback(&mut self, id: u16) -> Option<Box<[u8]>> {
        self.remove(id, Step::Published)?.ack
    }

    /// Handles PUBREC.
    pub(crate) fn on_pubrec(&mut self, id: u16) -> OnPubrec {
        // Answer an unknown id too, because the client keeps an id until it gets the PUBREL.
        let Some(pending) = self.in_flight.get_mut(&id) else { return OnPubrec::Release };
        match (pending.step, &pending.ack) {
            // A retained message is not redelivered, so its PUBREL has nothing to wait for.
            (Step::Published, None) => {
                pending.step = Step::Released;
                OnPubrec::Release
            }
            (Step::Published, Some(ack)) => {
                pending.step = Step::Received;
                OnPubrec::Store(ack.clone())
            }
            (Step::Reserved | Step::Received | Step::Acking, _) => OnPubrec::Wait,
            (Step::Released, _) => OnPubrec::Release,
        }
    }

    /// Whether the message with ack subject `ack` waits for its PUBREL to be stored.
    pub(crate) fn is_received(&self, id: u16, ack: &[u8]) -> bool {
        let pending = self.in_flight.get(&id);
        pending.is_some_and(|pending| {
            pending.step == Step::Received && pending.message() == MessageId::of(ack)
        })
    }

    /// Notes that the PUBREL of a message is stored. Returns false if that was known.
    pub(crate) fn on_pubrel_stored(&mut self, id: u16, ack: &[u8]) -> bool {
        self.is_received(id, ack) && self.advance(id, Step::Received, Step::Acking)
    }

    /// Whether the PUBREL of a message waits for the message's acknowledgement.
    pub(crate) fn is_acking(&self, id: u16) -> bool {
        self.in_flight.get(&id).is_some_and(|pending| pending.step == Step::Acking)
    }

    /// The ack subject of a message in flight, if it has one.
    pub(crate) fn ack_subject(&self, id: u16) -> Option<&[u8]> {
        self.in_flight.get(&id)?.ack.as_deref()
    }

    /// Notes that the consumer has confirmed the acknowledgement of a message.
    ///
    /// If the consumer may have redelivered the message meanwhile, it reports its `consumer_seq`,
    /// so that `is_stale` can recognize that redelivery.
    pub(crate) fn on_confirmed(&mut self, id: u16, consumer_seq: Option<u64>) {
        if let Some(InFlight { step: Step::Acking, ack: Some(ack), .. }) = self.in_flight.get(&id) {
            self.positions.on_confirmed(ack, consumer_seq);
        }
    }

    /// Notes that a message will not be delivered again. Returns whether PUBREL is due.
    pub(crate) fn release(&mut self, id: u16) -> bool {
        self.advance(id, Step::Acking, Step::Released)
    }

    /// Handles the delivery of a stored PUBREL. `release` is the ack subject of the PUBREL itself.
    /// `ack` is the ack subject of its message, or `None` if a nats-server stored the PUBREL.
    pub(crate) fn on_release(&mut self, id: u16, release: &[u8], ack: Option<&[u8]>) -> OnRelease {
        let message = ack.map(MessageId::of).unwrap_or_default();
        let completed = self.completed.remove(&id);
        if completed.is_some_and(|completed| MessageId::of(&completed) == message) {
            return OnRelease::Discard;
        }
        match self.in_flight.get_mut(&id) {
            Some(pending) if pending.message() == message => {
                let is_repeated = pending.release.replace(release.into()).is_some();
                match pending.step {
                    Step::Reserved | Step::Published | Step::Received => {
                        pending.step = Step::Acking;
                        pending.ack = ack.map(Box::from);
                        OnRelease::AckMessage
                    }
                    // The consumer has delivered the PUBREL a second time, and the client still has
                    // not sent PUBCOMP.
                    Step::Released if is_repeated => OnRelease::Resend,
                    Step::Acking | Step::Released => OnRelease::Wait,
                }
            }
            // The id now belongs to another message. Only a PUBCOMP frees an id, so the client has
            // completed this PUBREL already.
            Some(_) if ack.is_some() => OnRelease::Discard,
            // A nats-server stored this PUBREL, and another message with the same id is reserved or
            // past its PUBREC. The consumer repeats this PUBREL later.
            Some(pending) if pending.step != Step::Published => OnRelease::Wait,
            // The PUBREL is from an earlier connection. If that connection was to a nats-server,
            // which saves no ids, we may have given the id to another message. The client has then
            // discarded that message as a duplicate, so take the id back, and let the consumer
            // redeliver the message.
            Some(_) | None => {
                let release = Some(release.into());
                self.insert_qos2(
                    id,
                    InFlight { step: Step::Acking, ack: ack.map(Box::from), release },
                );
                OnRelease::AckMessage
            }
        }
    }

    /// Handles PUBCOMP. Returns the ack subject of the stored PUBREL, if that has been delivered.
    pub fn on_pubcomp(&mut self, id: u16) -> Option<Box<[u8]>> {
        let pending = self.remove(id, Step::Released)?;
        if self.qos2.is_empty() {
            // Save that no id is in use. The next connection would otherwise send a PUBREL for
            // every id in the last save.
            self.mark_ids_unsaved();
        }
        // The stored PUBREL has yet to be delivered. A retained message has no stored PUBREL.
        if pending.release.is_none()
            && let Some(ack) = pending.ack
        {
            self.completed.insert(id, ack);
        }
        pending.release
    }

    /// Ends the connection. Returns the ack subjects of the deliveries that the next connection
    /// must get again. QoS 1 deliveries keep their ids in this link, and QoS 2 deliveries in the
    /// session's saved ids.
    pub(crate) fn suspend(&mut self) -> Vec<Box<[u8]>> {
        self.completed.clear();
        self.held = None;
        let mut acks = Vec::new();
        for pending in self.in_flight.values_mut() {
            if !matches!(pending.step, Step::Reserved | Step::Released) {
                acks.extend(pending.ack.clone());
            }
            acks.extend(pending.release.take());
            pending.step = Step::Published;
        }
        for (_, id) in std::mem::take(&mut self.qos2).into_keys() {
            self.in_flight.remove(&id);
        }
        acks
    }

    /// Whether all packets are acknowledged.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    fn advance(&mut self, id: u16, from: Step, to: Step) -> bool {
        let pending = self.in_flight.get_mut(&id).filter(|pending| pending.step == from);
        pending.map(|pending| pending.step = to).is_some()
    }

    fn remove(&mut self, id: u16, step: Step) -> Option<InFlight> {
        self.in_flight.get(&id).filter(|pending| pending.step == step)?;
        self.take(id)
    }

    fn take(&mut self, id: u16) -> Option<InFlight> {
        let pending = self.in_flight.remove(&id)?;
        if !self.qos2.is_empty() {
            self.qos2.remove(&qos2_key(id, pending.ack.as_deref()));
        }
        Some(pending)
    }

    /// Gives an id to a QoS 2 message, and drops any other message that had the id.
    fn insert_qos2(&mut self, id: u16, pending: InFlight) {
        self.take(id);
        self.qos2.insert(qos2_key(id, pending.ack.as_deref()), pending.message().consumer.into());
        self.in_flight.insert(id, pending);
    }
}

/// The saved packet ids of a persistent session.
impl MqttLink {
    /// Makes this the link of a persistent session, whose QoS 2 packets wait for their ids to be
    /// saved.
    pub fn resume(&mut self, resumption: Resumption) {
        self.held = Some(Held::default());
        self.last = resumption.last_id.unwrap_or(self.last);
        for (name, position) in resumption.positions {
            self.positions.set(name.as_bytes(), position);
        }
        for Reservation { id, ack, is_released } in resumption.reservations {
            let step = if is_released { Step::Released } else { Step::Reserved };
            self.insert_qos2(id, InFlight { step, ack, release: None });
        }
    }

    /// Keeps a packet if it must wait until the packet ids are saved. Returns false if the caller
    /// may send it now.
    #[inline]
    #[must_use]
    pub fn hold(&mut self, head: &PublishHead<'_>, payload: &[u8]) -> bool {
        self.held.as_mut().is_some_and(|held| held.hold(head, payload))
    }

    /// The memory of the packets that wait, in bytes.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held.as_ref().map_or(0, Held::bytes)
    }

    /// Makes [`unsaved_ids`](Self::unsaved_ids) ask for a save, if the session is persistent.
    pub(crate) const fn mark_ids_unsaved(&mut self) {
        if let Some(held) = &mut self.held {
            held.on_change();
        }
    }

    /// The version number of the set of QoS 2 ids in use, if that set has to be saved.
    pub(crate) fn unsaved_ids(&self) -> Option<u64> {
        self.held.as_ref()?.unsaved()
    }

    /// The consumer, the stream sequence and the packet id of each QoS 2 message in flight, ordered
    /// by sequence. A retained message has an empty consumer name.
    pub(crate) fn qos2_ids(&self) -> impl Iterator<Item = (&[u8], u64, u16)> {
        self.qos2.iter().map(|(&(seq, id), consumer)| (&**consumer, seq, id))
    }

    /// The last packet id that was allocated.
    pub(crate) const fn last_id(&self) -> u16 {
        self.last
    }

    /// Notes that a version of the ids is saved. Returns the encoded packets to send now, in order.
    pub(crate) fn on_ids_saved(&mut self, version: u64) -> Vec<Vec<u8>> {
        let Some(held) = &mut self.held else { return Vec::new() };
        // Drop a held redelivery if the client has sent PUBREC meanwhile. It could otherwise follow
        // the PUBREL, and the client would take it for a new message.
        let is_published =
            |id| self.in_flight.get(&id).is_some_and(|pending| pending.step == Step::Published);
        let packets = held.on_saved(version).into_iter();
        packets
            .filter(|packet| packet.qos2_id.is_none_or(is_published))
            .map(|packet| packet.bytes)
            .collect()
    }
}

impl InFlight {
    fn message(&self) -> MessageId<'_> {
        self.ack.as_deref().map(MessageId::of).unwrap_or_default()
    }
}

/// The name of the consumer in an ack subject.
pub(crate) fn consumer_of_ack(ack: &[u8]) -> &[u8] {
    MessageId::of(ack).consumer
}

/// The stream sequence in an ack subject; `None` if the subject is malformed.
pub(crate) fn sequence_of_ack(ack: &[u8]) -> Option<u64> {
    std::str::from_utf8(MessageId::of(ack).sequence).ok()?.parse().ok()
}

/// The entry of a QoS 2 message in [`MqttLink::qos2`].
fn qos2_key(id: u16, ack: Option<&[u8]>) -> (u64, u16) {
    (ack.and_then(sequence_of_ack).unwrap_or(0), id)
}

/// The tokens of `$JS.ACK.[domain.account.]stream.consumer.deliveries.sequence.…`, from the
/// consumer's name on.
fn fields_of_ack(ack: &[u8]) -> impl Iterator<Item = &[u8]> {
    let tokens = ack.split(|byte| *byte == b'.');
    // The number of tokens before the consumer's name. The short form of the subject has nine
    // tokens; the long form adds a domain and an account hash.
    let names = if tokens.clone().count() > 9 { 5 } else { 3 };
    tokens.skip(names)
}

/// What the ack subjects of all deliveries of a message have in common. All messages without an ack
/// subject have the default id.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct MessageId<'a> {
    consumer: &'a [u8],
    /// The stream sequence, in decimal.
    sequence: &'a [u8],
}

impl<'a> MessageId<'a> {
    fn of(ack: &'a [u8]) -> Self {
        Ack::parse(ack).message
    }
}

/// What an ack subject says about a delivery. Missing tokens are empty.
#[derive(Default)]
struct Ack<'a> {
    message: MessageId<'a>,
    is_redelivery: bool,
}

impl<'a> Ack<'a> {
    fn parse(ack: &'a [u8]) -> Self {
        let mut tokens = fields_of_ack(ack);
        let mut next = || tokens.next().unwrap_or_default();
        let consumer = next();
        let is_redelivery = !matches!(next(), b"" | b"1");
        Self { message: MessageId { consumer, sequence: next() }, is_redelivery }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(deliveries: u32, seq: u32) -> Vec<u8> {
        format!("$JS.ACK.S.C.{deliveries}.{seq}.1.1.0").into_bytes()
    }

    #[test]
    fn redelivery_reuses_the_packet_id() {
        let mut link = MqttLink::default();
        let qos = Qos::AtLeastOnce;
        assert_eq!(link.number(Some(&ack(1, 7)), qos), Some((1, false)));
        assert_eq!(link.number(Some(&ack(1, 8)), qos), Some((2, false)));
        assert_eq!(link.number(Some(&ack(2, 7)), qos), Some((1, true)));
        assert_eq!(link.on_puback(1).as_deref(), Some(&ack(2, 7)[..]));
        assert_eq!(link.number(Some(&ack(3, 7)), qos), Some((3, true)), "the connection is new");
        assert_eq!(link.number(Some(b"$JS.ACK.D.A.S.C.2.8.1.1.0.x"), qos), Some((2, true)));
    }

    #[test]
    fn in_flight_packet_ids_are_unique() {
        let mut link = MqttLink::default();
        for id in 1..=IDS {
            assert_eq!(link.number(None, Qos::AtLeastOnce), Some((id, false)));
        }
        assert_eq!(link.number(None, Qos::AtLeastOnce), None);
        link.on_puback(77);
        assert_eq!(link.number(Some(&ack(1, 5)), Qos::ExactlyOnce), Some((77, false)));
    }

    /// A persistent link, whose earlier connection has given message 7 the id 1.
    fn resumed() -> MqttLink {
        let mut link = MqttLink::default();
        let reservations =
            vec![Reservation { id: 1, ack: Some(ack(1, 7).into()), is_released: false }];
        let position = ConsumerPosition { stream_seq: 7, consumer_seq: 0, time: 1 };
        link.resume(Resumption {
            positions: vec![("C".into(), position)],
            last_id: None,
            reservations,
        });
        link
    }

    /// Delivers a message, and returns whether it is held. Its payload is its packet id.
    fn deliver(link: &mut MqttLink, ack: &[u8], qos: Qos) -> bool {
        let (id, is_duplicate) = link.number(Some(ack), qos).unwrap();
        let head = PublishHead { topic: b"t", qos, is_retained: false, is_duplicate, id, size: 1 };
        link.hold(&head, &id.to_le_bytes()[..1])
    }

    fn save(link: &mut MqttLink, version: u64) -> Vec<u8> {
        link.on_ids_saved(version).iter().map(|packet| packet[packet.len() - 1]).collect()
    }

    #[test]
    fn a_reserved_id_is_only_for_a_current_delivery_of_its_message() {
        let mut link = resumed();
        let mut number = |ack: &[u8]| link.number(Some(ack), Qos::ExactlyOnce);
        assert_eq!(number(b"$JS.ACK.S.OTHER.1.7.1.1.0"), Some((2, false)));
        assert_eq!(
            number(b"$JS.ACK.S.OTHER.1.7.1.1.0"),
            Some((2, true)),
            "a new leader counts from 1"
        );
        assert_eq!(number(&ack(1, 7)), None, "the client may have completed it since");
        assert_eq!(number(&ack(2, 7)), Some((1, true)));
    }

    #[test]
    fn packets_wait_in_order_until_their_ids_are_saved() {
        let mut link = resumed();
        assert!(!deliver(&mut link, &ack(2, 7), Qos::ExactlyOnce), "its id is saved");
        assert!(!deliver(&mut link, &ack(1, 8), Qos::AtLeastOnce));
        assert!(deliver(&mut link, &ack(1, 9), Qos::ExactlyOnce));
        let first = link.unsaved_ids().unwrap();
        let qos = Qos::AtMostOnce;
        let head = PublishHead {
            topic: b"t",
            qos,
            is_retained: false,
            is_duplicate: false,
            id: 0,
            size: 0,
        };
        assert!(!link.hold(&head, b""), "a stalled save does not stop the client's other traffic");
        assert!(deliver(&mut link, &ack(1, 10), Qos::AtLeastOnce));
        assert!(deliver(&mut link, &ack(1, 11), Qos::ExactlyOnce));
        assert!(deliver(&mut link, &ack(3, 7), Qos::ExactlyOnce));
        assert_eq!(save(&mut link, first), [3, 4]);
        link.on_pubrec(1);
        let second = link.unsaved_ids().unwrap();
        assert_eq!(save(&mut link, second), [5], "the client has confirmed message 7");
        assert_eq!((link.unsaved_ids(), link.held_bytes()), (None, 0));
    }

    #[test]
    fn a_stored_pubrel_that_arrives_after_pubcomp_is_discarded() {
        let mut link = MqttLink::default();
        link.number(Some(&ack(1, 7)), Qos::ExactlyOnce);
        assert_eq!(link.on_pubrec(1), OnPubrec::Store(ack(1, 7).into()));
        assert_eq!(link.number(Some(&ack(2, 7)), Qos::ExactlyOnce), None);
        assert!(link.on_pubrel_stored(1, &ack(1, 7)) && link.release(1));
        assert_eq!(link.on_pubcomp(1), None);
        assert_eq!(link.on_release(1, b"release", Some(&ack(1, 7))), OnRelease::Discard);
        assert!(link.is_idle());
    }

    #[test]
    fn a_repeated_pubrel_does_not_release_the_next_message_with_its_id() {
        let mut link = MqttLink::default();
        link.number(Some(&ack(1, 70_000)), Qos::ExactlyOnce);
        assert_eq!(link.on_release(1, b"release", Some(&ack(1, 7))), OnRelease::Discard);
        assert_eq!(link.on_pubrec(1), OnPubrec::Store(ack(1, 70_000).into()));
    }

    #[test]
    fn a_message_that_has_taken_an_unreleased_id_of_nats_server_is_not_acknowledged() {
        let mut link = MqttLink::default();
        link.number(Some(&ack(1, 7)), Qos::ExactlyOnce);
        assert_eq!(link.on_release(1, b"release", None), OnRelease::AckMessage);
        assert_eq!(link.on_pubrec(1), OnPubrec::Wait);
        assert!(link.is_acking(1));
        assert_eq!(link.ack_subject(1), None);
    }
}
