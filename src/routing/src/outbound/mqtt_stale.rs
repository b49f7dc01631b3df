//! Recognizes stale QoS 2 deliveries: those that a consumer sent before a position that the
//! connection already knows it to have reached.
//!
//! A stalled route can hold a delivery until the stream has another leader, which delivers the
//! message again. Once the client has had the PUBREL, it would take the late copy for a new message.
//!
//! A stale delivery may also be the only one so far, so it is not merely dropped, but answered with
//! a NAK. The consumer ignores that for an acknowledged message, and otherwise repeats the message.

use std::collections::BTreeMap;

use super::mqtt::fields_of_ack;

/// The consumers that are remembered. A session can replace its consumers any number of times.
const CONSUMERS_MAX: usize = 1024;

/// A position that a consumer has recorded. It holds until the consumer is recreated or reset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsumerPosition {
    /// No message up to this sequence will have a first delivery.
    pub stream_seq: u64,
    /// Every later redelivery has a higher consumer sequence.
    pub consumer_seq: u64,
    /// A time at which those messages had been stored, in nanoseconds of the Unix epoch. It tells
    /// them from the messages of a stream that has restarted empty, and reuses their sequences.
    pub time: u64,
}

/// The positions of a session's consumers, by name.
#[derive(Debug, Default)]
pub(super) struct Positions(BTreeMap<Box<[u8]>, ConsumerPosition>);

impl Positions {
    pub(super) fn set(&mut self, consumer: &[u8], position: ConsumerPosition) {
        if self.0.len() == CONSUMERS_MAX && !self.0.contains_key(consumer) {
            self.0.pop_first();
        }
        self.0.insert(consumer.into(), position);
    }

    /// Notes that the consumer has confirmed the acknowledgement of a delivery.
    pub(super) fn on_confirmed(&mut self, ack: &[u8]) {
        let Some((consumer, _, confirmed)) = parse(ack) else { return };
        match self.0.get_mut(consumer) {
            // A later message replaces all values, since the others fall if the consumer or the
            // stream has started over.
            Some(known)
                if confirmed.stream_seq > known.stream_seq || confirmed.time > known.time =>
            {
                *known = confirmed;
            }
            Some(known) => known.consumer_seq = known.consumer_seq.max(confirmed.consumer_seq),
            None => self.set(consumer, confirmed),
        }
    }

    pub(super) fn is_stale(&self, ack: &[u8]) -> bool {
        let Some((consumer, deliveries, own)) = parse(ack) else { return false };
        self.0.get(consumer).is_some_and(|known| {
            // A new leader may reuse the consumer sequence of a first delivery.
            let is_earlier = deliveries == 1 || own.consumer_seq <= known.consumer_seq;
            is_earlier && own.stream_seq <= known.stream_seq && own.time <= known.time
        })
    }
}

/// The consumer, the delivery count and the position in an ack subject.
fn parse(ack: &[u8]) -> Option<(&[u8], u64, ConsumerPosition)> {
    let mut fields = fields_of_ack(ack);
    let consumer = fields.next()?;
    let mut number = || std::str::from_utf8(fields.next()?).ok()?.parse().ok();
    let deliveries = number()?;
    let position =
        ConsumerPosition { stream_seq: number()?, consumer_seq: number()?, time: number()? };
    Some((consumer, deliveries, position))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deliveries_from_before_a_confirmed_one_are_stale() {
        let mut positions = Positions::default();
        positions.on_confirmed(b"$JS.ACK.S.C.2.7.20.700.0");
        for (ack, expected, what) in [
            ("C.1.7.25.700", true, "a first delivery that the new leader does not know"),
            ("C.2.6.19.600", true, "an earlier redelivery"),
            ("C.2.6.21.600", false, "a later redelivery"),
            ("C.1.8.19.800", false, "a later message"),
            ("C.1.8.21.100", false, "a later message, after the clock was set back"),
            ("C.1.1.1.900", false, "a stream that has restarted"),
            ("D.1.7.1.700", false, "another consumer"),
        ] {
            let ack = format!("$JS.ACK.S.{ack}.0");
            assert_eq!(positions.is_stale(ack.as_bytes()), expected, "{what}");
        }
        assert!(!positions.is_stale(b""), "a retained message");
    }

    #[test]
    fn a_position_starts_over_with_its_stream() {
        let mut positions = Positions::default();
        positions.on_confirmed(b"$JS.ACK.S.C.1.7.20.700.0");
        positions.on_confirmed(b"$JS.ACK.S.C.1.2.2.900.0");
        assert!(!positions.is_stale(b"$JS.ACK.S.C.2.1.3.800.0"));
    }

    #[test]
    fn a_position_starts_over_with_its_consumer() {
        let mut positions = Positions::default();
        positions.on_confirmed(b"$JS.ACK.S.C.1.7.5000.700.0");
        positions.on_confirmed(b"$JS.ACK.S.C.1.9.2.900.0");
        assert!(!positions.is_stale(b"$JS.ACK.S.C.2.8.3.800.0"));
    }

    #[test]
    fn the_number_of_consumers_is_bounded() {
        let mut positions = Positions::default();
        for name in 0..2 * CONSUMERS_MAX {
            positions.set(name.to_string().as_bytes(), ConsumerPosition::default());
        }
        assert_eq!(positions.0.len(), CONSUMERS_MAX);
    }
}
