//! Recognizes *stale* QoS 2 deliveries: those that a JetStream consumer sent before it reached a
//! position that the MQTT connection already knows of.
//!
//! For example, the delivery of message 7 is stuck on a route. The stream gets another leader,
//! which delivers 7 again, and the client completes it. Then the route recovers and the first copy
//! arrives. The client has had its PUBREL, and would take the copy for a new message. The
//! connection knows that the consumer has confirmed the acknowledgement of 7, so it does not pass
//! the copy on.
//!
//! A stale delivery may also be the only delivery of its message so far. It is therefore answered
//! with a NAK, not merely dropped. The consumer ignores the NAK if the message is acknowledged, and
//! otherwise delivers the message again.

use std::collections::BTreeMap;

use super::fields_of_ack;

/// The most consumers that are remembered. A session can replace its consumers any number of times.
const CONSUMERS_MAX: usize = 1024;

/// A position that a consumer has recorded. It holds until the consumer is recreated or reset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConsumerPosition {
    /// No message up to this sequence will have a first delivery.
    pub(crate) stream_seq: u64,
    /// Every later redelivery has a higher consumer sequence.
    pub(crate) consumer_seq: u64,
    /// A time by which the messages up to `stream_seq` had been stored, in nanoseconds of the Unix
    /// epoch. If the stream restarts empty and reuses their sequences, the new messages are later
    /// than this.
    pub(crate) time: u64,
}

/// The positions of a session's consumers, by name.
#[derive(Debug, Default)]
pub(super) struct Positions {
    by_consumer: BTreeMap<Box<[u8]>, Known>,
}

#[derive(Debug)]
struct Known {
    position: ConsumerPosition,
    /// The first delivery of any message after `position` has a consumer sequence above this. A
    /// first delivery that breaks this rule shows that the consumer has started over.
    first_deliveries_after: u64,
}

impl Positions {
    pub(super) fn set(&mut self, consumer: &[u8], position: ConsumerPosition) {
        if self.by_consumer.len() == CONSUMERS_MAX && !self.by_consumer.contains_key(consumer) {
            self.by_consumer.pop_first();
        }
        let known = Known { position, first_deliveries_after: position.consumer_seq };
        self.by_consumer.insert(consumer.into(), known);
    }

    /// Notes that the consumer has confirmed the acknowledgement of the delivery whose ack subject
    /// is `ack`.
    ///
    /// If the consumer may have redelivered the message meanwhile, it has `reported` its own
    /// consumer sequence. Redeliveries up to that sequence may still be in transit.
    pub(super) fn on_confirmed(&mut self, ack: &[u8], reported: Option<u64>) {
        let Some((consumer, deliveries, own)) = parse(ack) else { return };
        if !self.by_consumer.contains_key(consumer) {
            self.set(consumer, ConsumerPosition::default());
        }
        let Some(Known { position, first_deliveries_after }) = self.by_consumer.get_mut(consumer)
        else {
            return;
        };
        // A message is later if either its sequence or its time is higher, and it then replaces
        // both. The sequence falls if the stream has started over, and the time falls if the clock
        // was set back.
        if own.stream_seq > position.stream_seq || own.time > position.time {
            position.stream_seq = own.stream_seq;
            position.time = own.time;
            // A consumer that is recreated or reset counts its deliveries from 1 again. If message
            // 7 was first delivered with consumer sequence 40, and message 8 with 1, then 40 no
            // longer applies. Keeping it would make redeliveries of 8 look stale.
            if deliveries == 1
                && own.consumer_seq <= std::mem::replace(first_deliveries_after, own.consumer_seq)
            {
                position.consumer_seq = 0;
            }
        }
        position.consumer_seq =
            position.consumer_seq.max(own.consumer_seq).max(reported.unwrap_or(0));
    }

    /// Whether the delivery with the ack subject `ack` lies at or before the known position of its
    /// consumer.
    pub(super) fn is_stale(&self, ack: &[u8]) -> bool {
        let Some((consumer, deliveries, own)) = parse(ack) else { return false };
        self.by_consumer.get(consumer).is_some_and(|Known { position: known, .. }| {
            // For a first delivery, ignore the consumer sequence, because a new leader may have
            // reused it.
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
        positions.on_confirmed(b"$JS.ACK.S.C.2.7.20.700.0", None);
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
    fn a_reported_redelivery_stays_stale_after_later_confirmations() {
        let mut positions = Positions::default();
        positions.on_confirmed(b"$JS.ACK.S.C.1.7.20.700.0", Some(30));
        positions.on_confirmed(b"$JS.ACK.S.C.2.8.25.800.0", None);
        positions.on_confirmed(b"$JS.ACK.S.C.1.9.22.900.0", None);
        assert!(positions.is_stale(b"$JS.ACK.S.C.2.7.30.700.0"));
        assert!(!positions.is_stale(b"$JS.ACK.S.C.2.6.31.600.0"));
    }

    #[test]
    fn a_position_starts_over_with_its_stream() {
        let mut positions = Positions::default();
        positions.on_confirmed(b"$JS.ACK.S.C.1.7.20.700.0", None);
        positions.on_confirmed(b"$JS.ACK.S.C.1.2.2.900.0", None);
        assert!(!positions.is_stale(b"$JS.ACK.S.C.2.1.3.800.0"));
    }

    #[test]
    fn a_position_starts_over_with_its_consumer() {
        let mut positions = Positions::default();
        positions.on_confirmed(b"$JS.ACK.S.C.1.7.5000.700.0", None);
        positions.on_confirmed(b"$JS.ACK.S.C.1.9.2.900.0", None);
        assert!(!positions.is_stale(b"$JS.ACK.S.C.2.8.3.800.0"));
    }

    #[test]
    fn the_number_of_consumers_is_bounded() {
        let mut positions = Positions::default();
        for name in 0..2 * CONSUMERS_MAX {
            positions.set(name.to_string().as_bytes(), ConsumerPosition::default());
        }
        assert_eq!(positions.by_consumer.len(), CONSUMERS_MAX);
    }
}
