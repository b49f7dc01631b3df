//! MQTT link state: outbound packets that await acknowledgement.
//!
//! Bounded by the packet id space. Consumers also limit each subscription to `max_ack_pending`.
//!
//! A client recognizes a repeated QoS 2 message by its packet id, until it gets the PUBREL. Two
//! rules therefore prevent duplicates, also if the client moves to another server. The id follows
//! from the message's stream sequence, and PUBREL waits until the consumer has confirmed the
//! acknowledgement of the message:
//!
//! ```text
//! Published ─ PUBREC ─▶ Received ─ PUBREL is stored ─▶ Settling ─ confirmed ─▶ Released ─ PUBCOMP
//! ```

use std::collections::BTreeMap;

use proto::mqtt::{IDS, Qos};

use super::mqtt_stale::{ConsumerPosition, Positions};

/// The packet ids that a QoS 2 message may get. Overlapping subscriptions need one each.
const CANDIDATES: u16 = 4;
/// The packet ids up to this one are derived from stream sequences. The rest are spare.
const DERIVED_IDS: u16 = 61_440;

/// Allocates packet ids and maps them to JetStream ack subjects.
#[derive(Debug, Default)]
pub struct MqttLink {
    in_flight: BTreeMap<u16, InFlight>,
    /// The ack subjects of QoS 2 messages whose PUBCOMP has overtaken their stored PUBREL.
    completed: BTreeMap<u16, Box<[u8]>>,
    positions: Positions,
    /// The last packet id that was allocated in sequence.
    last: u16,
    /// Whether the client may hold QoS 2 ids from another server.
    is_resumed: bool,
    /// Scratch buffer for outbound topics.
    pub topic: Vec<u8>,
}

/// A message that holds a packet id.
#[derive(Debug)]
struct InFlight {
    step: Step,
    /// The ack subject of the message; empty for a retained message.
    ack: Box<[u8]>,
    /// The ack subject of the stored PUBREL, once its consumer has delivered it.
    release: Option<Box<[u8]>>,
}

/// The progress of a message. With QoS 1 it ends after the first step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// PUBLISH has been sent.
    Published,
    /// PUBREC has arrived, and the PUBREL is being stored.
    Received,
    /// The PUBREL is stored, and the message is being acknowledged.
    Settling,
    /// PUBREL has been sent.
    Released,
}

/// What a PUBREC calls for.
#[derive(Debug, PartialEq, Eq)]
pub enum OnPubrec {
    /// Store the PUBREL of the message with this ack subject.
    Store(Box<[u8]>),
    /// Send PUBREL at once, because no message waits for it.
    Release,
    /// Nothing, because PUBREL is being prepared.
    Wait,
}

/// What the delivery of a stored PUBREL calls for.
#[derive(Debug, PartialEq, Eq)]
pub enum OnRelease {
    /// Acknowledge the message, and then call [`MqttLink::release`].
    Settle,
    /// Send PUBREL again.
    Resend,
    /// Acknowledge the delivery, because the client has already sent PUBCOMP.
    Discard,
    /// Nothing.
    Wait,
}

impl MqttLink {
    /// Assigns a packet id to the delivery with ack subject `ack`. Returns the id and the DUP flag,
    /// or `None` if all ids are in use, the client has confirmed the message with PUBREC, or the
    /// delivery [is stale](Self::is_stale).
    pub fn number(&mut self, ack: &[u8], qos: Qos) -> Option<(u16, bool)> {
        let (message, is_redelivery) = split(ack);
        let derived = (qos == Qos::ExactlyOnce).then(|| derived_ids(ack)).flatten();
        let mut derived = derived.into_iter().flatten();
        // An unacknowledged message keeps its packet id, as MQTT requires. A new leader may not know
        // of the first delivery, so the derived ids are checked in any case.
        let is_same = |pending: &InFlight| split(&pending.ack).0 == message;
        let mut known = derived.clone().find(|id| self.in_flight.get(id).is_some_and(is_same));
        if known.is_none() && is_redelivery {
            known = self.in_flight.iter().find(|(_, pending)| is_same(pending)).map(|(id, _)| *id);
        }
        if let Some(id) = known {
            let pending = self.in_flight.get_mut(&id)?;
            pending.ack = ack.into();
            return (pending.step == Step::Published).then_some((id, true));
        }
        if self.is_stale(ack, qos) || self.in_flight.len() >= IDS.into() {
            return None;
        }
        let next = self.next_id();
        let id = derived.find(|id| !self.in_flight.contains_key(id)).unwrap_or(next);
        self.in_flight
            .insert(id, InFlight { step: Step::Published, ack: ack.into(), release: None });
        Some((id, is_redelivery))
    }

    /// Whether a QoS 2 delivery was sent so long ago that the client may have completed its message
    /// since. The caller should answer it with a NAK.
    #[must_use]
    pub fn is_stale(&self, ack: &[u8], qos: Qos) -> bool {
        qos == Qos::ExactlyOnce
            && self.positions.is_stale(ack)
            && !base::planted::is("a late QoS 2 delivery is new")
    }

    /// Notes that the connection resumes a session with QoS 2. Other messages then get spare ids,
    /// because one that took the id of a pending redelivery would make that arrive twice.
    ///
    /// `consumers` has the position of each consumer before this connection subscribed. Deliveries
    /// up to there were for earlier connections.
    pub fn resume_qos2(&mut self, consumers: &[(String, ConsumerPosition)]) {
        self.is_resumed = true;
        for (name, position) in consumers {
            self.positions.set(name.as_bytes(), *position);
        }
    }

    /// The next unused id, of which there must be one. 0 is not a valid id.
    fn next_id(&mut self) -> u16 {
        let has_spare = self.in_flight.len() < usize::from(IDS - DERIVED_IDS);
        let first = if self.is_resumed && has_spare { DERIVED_IDS + 1 } else { 1 };
        loop {
            self.last = (self.last % IDS + 1).max(first);
            if !self.in_flight.contains_key(&self.last) {
                return self.last;
            }
        }
    }

    /// Handles PUBACK. Returns the ack subject of the message.
    pub fn on_puback(&mut self, id: u16) -> Option<Box<[u8]>> {
        self.remove(id, Step::Published).map(|pending| pending.ack)
    }

    /// Handles PUBREC.
    pub fn on_pubrec(&mut self, id: u16) -> OnPubrec {
        let Some(pending) = self.in_flight.get_mut(&id) else { return OnPubrec::Release };
        match pending.step {
            Step::Published => {
                pending.step = Step::Received;
                OnPubrec::Store(pending.ack.clone())
            }
            Step::Received | Step::Settling => OnPubrec::Wait,
            Step::Released => OnPubrec::Release,
        }
    }

    /// Whether the message with ack subject `ack` waits for its PUBREL to be stored.
    #[must_use]
    pub fn is_received(&self, id: u16, ack: &[u8]) -> bool {
        let pending = self.in_flight.get(&id);
        pending.is_some_and(|pending| pending.step == Step::Received && pending.is_for(ack))
    }

    /// Notes that the PUBREL of a message is stored. Returns false if that was known.
    pub fn settle(&mut self, id: u16, ack: &[u8]) -> bool {
        self.is_received(id, ack) && self.advance(id, Step::Received, Step::Settling)
    }

    /// The ack subject of a message whose PUBREL waits for its acknowledgement.
    #[must_use]
    pub fn settling(&self, id: u16) -> Option<&[u8]> {
        let pending = self.in_flight.get(&id)?;
        (pending.step == Step::Settling).then_some(&pending.ack)
    }

    /// Notes that the consumer has confirmed the acknowledgement of a message.
    pub fn on_confirmed(&mut self, id: u16) {
        if let Some(pending) =
            self.in_flight.get(&id).filter(|pending| pending.step == Step::Settling)
        {
            self.positions.on_confirmed(&pending.ack);
        }
    }

    /// Notes that a message will not be delivered again. Returns whether PUBREL is due.
    pub fn release(&mut self, id: u16) -> bool {
        self.advance(id, Step::Settling, Step::Released)
    }

    /// Handles the delivery of a stored PUBREL. `release` is the ack subject of that delivery, and
    /// `ack` that of the message, which is empty if nats-server has stored the PUBREL.
    pub fn on_release(&mut self, id: u16, release: &[u8], ack: &[u8]) -> OnRelease {
        if self.completed.remove(&id).is_some_and(|completed| split(&completed).0 == split(ack).0) {
            return OnRelease::Discard;
        }
        match self.in_flight.get_mut(&id).filter(|pending| pending.step != Step::Published) {
            // The id is busy. The consumer repeats this PUBREL later.
            Some(pending) if !pending.is_for(ack) => OnRelease::Wait,
            Some(pending) => {
                let is_repeated = pending.release.replace(release.into()).is_some();
                match pending.step {
                    Step::Published | Step::Received => {
                        pending.step = Step::Settling;
                        OnRelease::Settle
                    }
                    Step::Released if is_repeated => OnRelease::Resend,
                    Step::Settling | Step::Released => OnRelease::Wait,
                }
            }
            // The PUBREL is from an earlier connection. If another message has taken its id, the
            // client has discarded that as a duplicate, so it is left to be redelivered.
            None => {
                let release = Some(release.into());
                self.in_flight
                    .insert(id, InFlight { step: Step::Settling, ack: ack.into(), release });
                OnRelease::Settle
            }
        }
    }

    /// Handles PUBCOMP. Returns the ack subject of the stored PUBREL, if that has been delivered.
    pub fn on_pubcomp(&mut self, id: u16) -> Option<Box<[u8]>> {
        let pending = self.remove(id, Step::Released)?;
        if pending.release.is_none() {
            self.completed.insert(id, pending.ack);
        }
        pending.release
    }

    /// Ends the connection. Returns the ack subjects of the deliveries that the next connection must
    /// get again. Their ids stay reserved, and their exchanges start over with those deliveries.
    pub fn suspend(&mut self) -> Vec<Box<[u8]>> {
        self.completed.clear();
        let mut acks = Vec::new();
        for pending in self.in_flight.values_mut() {
            if pending.step != Step::Released && !pending.ack.is_empty() {
                acks.push(pending.ack.clone());
            }
            acks.extend(pending.release.take());
            pending.step = Step::Published;
        }
        acks
    }

    /// Whether all packets are acknowledged.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    fn advance(&mut self, id: u16, from: Step, to: Step) -> bool {
        let pending = self.in_flight.get_mut(&id).filter(|pending| pending.step == from);
        pending.map(|pending| pending.step = to).is_some()
    }

    fn remove(&mut self, id: u16, step: Step) -> Option<InFlight> {
        self.in_flight.get(&id).filter(|pending| pending.step == step)?;
        self.in_flight.remove(&id)
    }
}

impl InFlight {
    /// Whether `ack` belongs to any delivery of this message.
    fn is_for(&self, ack: &[u8]) -> bool {
        split(&self.ack).0 == split(ack).0
    }
}

/// The name of the consumer in an ack subject.
#[must_use]
pub fn consumer_of_ack(ack: &[u8]) -> &[u8] {
    split(ack).0.0
}

/// The stream sequence in an ack subject; `None` if the subject is malformed.
#[must_use]
pub fn sequence_of_ack(ack: &[u8]) -> Option<u64> {
    std::str::from_utf8(split(ack).0.1).ok()?.parse().ok()
}

/// The packet ids for the message with an ack subject, in order of preference.
fn derived_ids(ack: &[u8]) -> Option<impl Iterator<Item = u16> + Clone + use<>> {
    let first = sequence_of_ack(ack)?.checked_sub(1)? % u64::from(DERIVED_IDS);
    Some((0..CANDIDATES).filter_map(move |candidate| {
        let offset = u64::from(DERIVED_IDS / CANDIDATES * candidate);
        u16::try_from((first + offset) % u64::from(DERIVED_IDS) + 1).ok()
    }))
}

/// The tokens of `$JS.ACK.[domain.account.]stream.consumer.deliveries.sequence.…`, from the
/// consumer's name on.
pub(super) fn fields_of_ack(ack: &[u8]) -> impl Iterator<Item = &[u8]> {
    let tokens = ack.split(|byte| *byte == b'.');
    // The number of tokens before the consumer's name. The short form of the subject has nine
    // tokens; the long form adds a domain and an account hash.
    let names = if tokens.clone().count() > 9 { 5 } else { 3 };
    tokens.skip(names)
}

/// Extracts the consumer, the stream sequence and whether this is a redelivery.
fn split(ack: &[u8]) -> ((&[u8], &[u8]), bool) {
    let mut tokens = fields_of_ack(ack);
    let mut next = || tokens.next().unwrap_or_default();
    let consumer = next();
    let deliveries = next();
    let sequence = next();
    ((consumer, sequence), !matches!(deliveries, b"" | b"1"))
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
        assert_eq!(link.number(&ack(1, 7), qos), Some((1, false)));
        assert_eq!(link.number(&ack(1, 8), qos), Some((2, false)));
        assert_eq!(link.number(&ack(2, 7), qos), Some((1, true)));
        assert_eq!(link.on_puback(1).as_deref(), Some(&ack(2, 7)[..]));
        assert_eq!(link.number(&ack(3, 7), qos), Some((3, true)), "the connection is new");
        assert_eq!(link.number(b"$JS.ACK.D.A.S.C.2.8.1.1.0.x", qos), Some((2, true)));
    }

    #[test]
    fn in_flight_packet_ids_are_unique() {
        let mut link = MqttLink::default();
        for id in 1..=IDS {
            assert_eq!(link.number(b"", Qos::AtLeastOnce), Some((id, false)));
        }
        assert_eq!(link.number(b"", Qos::AtLeastOnce), None);
        link.on_puback(77);
        assert_eq!(link.number(&ack(1, 5), Qos::ExactlyOnce), Some((77, false)));
    }

    #[test]
    fn qos_2_ids_follow_from_the_stream_sequence() {
        let mut link = MqttLink::default();
        let mut number = |ack: &[u8]| link.number(ack, Qos::ExactlyOnce);
        assert_eq!(number(&ack(2, 61_440)), Some((61_440, true)));
        assert_eq!(number(&ack(1, 61_447)), Some((7, false)));
        assert_eq!(number(&ack(1, 61_447)), Some((7, true)), "a new leader counts from 1");
        assert_eq!(number(b"$JS.ACK.S.OTHER.1.61447.1.1.0"), Some((15_367, false)));
    }

    #[test]
    fn a_resumed_session_leaves_the_id_of_a_redelivery_free() {
        // The client has had message 7 from another server, and still holds its id.
        let mut link = MqttLink::default();
        link.resume_qos2(&[]);
        for seq in 8..100 {
            link.number(&ack(1, seq), Qos::AtLeastOnce);
            link.number(b"", Qos::ExactlyOnce);
        }
        assert_eq!(link.number(&ack(2, 7), Qos::ExactlyOnce), Some((7, true)));
    }

    #[test]
    fn a_stored_pubrel_that_arrives_after_pubcomp_is_discarded() {
        let mut link = MqttLink::default();
        link.number(&ack(1, 7), Qos::ExactlyOnce);
        assert_eq!(link.on_pubrec(7), OnPubrec::Store(ack(1, 7).into()));
        assert_eq!(link.number(&ack(2, 7), Qos::ExactlyOnce), None);
        assert!(link.settle(7, &ack(1, 7)) && link.release(7));
        assert_eq!(link.on_pubcomp(7), None);
        assert_eq!(link.on_release(7, b"release", &ack(1, 7)), OnRelease::Discard);
        assert!(link.is_idle());
    }

    #[test]
    fn a_message_that_has_taken_an_unreleased_id_is_not_acknowledged() {
        let mut link = MqttLink::default();
        link.number(&ack(1, 61_447), Qos::ExactlyOnce);
        assert_eq!(link.on_release(7, b"release", &ack(1, 7)), OnRelease::Settle);
        assert_eq!(link.on_pubrec(7), OnPubrec::Wait);
        assert_eq!(link.settling(7), Some(&ack(1, 7)[..]));
    }
}
