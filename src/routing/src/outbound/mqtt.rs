//! MQTT link state: outbound packets that await acknowledgement.
//!
//! Bounded by the packet id space. Consumers also limit each subscription to `max_ack_pending`.

use std::collections::BTreeMap;

use proto::mqtt::IDS;

/// Allocates packet ids and maps them to JetStream ack subjects.
#[derive(Debug, Default)]
pub struct MqttLink {
    /// The ack subject by packet id; empty if no JetStream ack is needed.
    in_flight: BTreeMap<u16, Box<[u8]>>,
    /// The last allocated packet id.
    last: u16,
    /// Scratch buffer for outbound topics.
    pub topic: Vec<u8>,
}

impl MqttLink {
    /// Assigns a packet id to the delivery with ack subject `ack`. Returns the id and the DUP flag,
    /// or `None` if all ids are in use.
    pub fn number(&mut self, ack: &[u8]) -> Option<(u16, bool)> {
        let (message, is_redelivery) = split(ack);
        // A redelivery of an unacknowledged message keeps its packet id, as MQTT requires. Only the
        // ack subject changes.
        if is_redelivery
            && let Some((id, before)) =
                self.in_flight.iter_mut().find(|(_, pending)| split(pending).0 == message)
        {
            *before = ack.into();
            return Some((*id, true));
        }
        if self.in_flight.len() >= IDS.into() {
            return None;
        }
        loop {
            // Packet ids run from 1 to `IDS`; 0 is not a valid id.
            self.last = self.last % IDS + 1;
            if !self.in_flight.contains_key(&self.last) {
                self.in_flight.insert(self.last, ack.into());
                return Some((self.last, is_redelivery));
            }
        }
    }

    /// Reserves an id for a packet from a resumed session, or for the next step of a QoS 2
    /// exchange.
    pub fn take(&mut self, id: u16, ack: &[u8]) {
        self.in_flight.insert(id, ack.into());
    }

    /// Releases an acknowledged packet id and returns its ack subject.
    pub fn answered(&mut self, id: u16) -> Option<Box<[u8]>> {
        self.in_flight.remove(&id)
    }

    /// Whether packet `id` is unacknowledged.
    #[must_use]
    pub fn waits(&self, id: u16) -> bool {
        self.in_flight.contains_key(&id)
    }

    /// Whether all packets are acknowledged.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// The ack subjects of the unacknowledged packets.
    pub fn acks(&self) -> impl Iterator<Item = &[u8]> {
        self.in_flight.values().map(|ack| &**ack).filter(|ack| !ack.is_empty())
    }
}

/// Extracts the consumer, the stream sequence and whether this is a redelivery from
/// `$JS.ACK.[domain.account.]stream.consumer.deliveries.sequence.…`.
fn split(ack: &[u8]) -> ((&[u8], &[u8]), bool) {
    let tokens = ack.split(|byte| *byte == b'.');
    // The number of tokens before the consumer's name. The short form of the subject has nine
    // tokens; the long form adds a domain and an account hash.
    let names = if tokens.clone().count() > 9 { 5 } else { 3 };
    let mut tokens = tokens.skip(names);
    let mut next = || tokens.next().unwrap_or_default();
    let consumer = next();
    let deliveries = next();
    let sequence = next();
    ((consumer, sequence), !matches!(deliveries, b"" | b"1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redelivery_reuses_the_packet_id() {
        let mut link = MqttLink::default();
        let ack = |deliveries: u32, seq: u32| format!("$JS.ACK.S.C.{deliveries}.{seq}.1.1.0");
        assert_eq!(link.number(ack(1, 7).as_bytes()), Some((1, false)));
        assert_eq!(link.number(ack(1, 8).as_bytes()), Some((2, false)));
        assert_eq!(link.number(ack(2, 7).as_bytes()), Some((1, true)));
        assert_eq!(link.answered(1).as_deref(), Some(ack(2, 7).as_bytes()));
        assert_eq!(link.number(ack(3, 7).as_bytes()), Some((3, true)), "the connection is new");
        let domain = b"$JS.ACK.D.A.S.C.2.8.1.1.0.x";
        assert_eq!(link.number(domain), Some((2, true)));
    }

    #[test]
    fn in_flight_packet_ids_are_unique() {
        let mut link = MqttLink::default();
        for id in 1..=IDS {
            assert_eq!(link.number(b""), Some((id, false)));
        }
        assert_eq!(link.number(b""), None);
        link.answered(77);
        assert_eq!(link.number(b""), Some((77, false)));
    }
}
