//! The framing of a stream backup of nats-server 2.15 and later, before compression.
//!
//! After [`MAGIC`] come records: the stream's [`STATE`], its [`CONSUMERS`], its messages, and
//! [`Record::END`]. A record is five varints (name length, timestamp, sequence, header length,
//! payload length) and then those three byte strings. JetStream and `ringmesh migrate` each have
//! their own types for the JSON payloads.

pub mod block;
pub mod legacy;

use crate::varint::{self, VarintError};

/// The first bytes of a backup.
pub const MAGIC: &[u8] = b"NATSARC1";
/// The name of the record with the stream's state.
pub const STATE: &str = "state.json";
/// What precedes a consumer's name in the name of its record.
pub const CONSUMERS: &str = "consumers/";

/// A message, or a document that describes the stream or a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The subject of a message, or the name of a document.
    pub name: &'a [u8],
    /// Nanoseconds since the Unix epoch.
    pub time: u64,
    /// The stream sequence of a message; 0 for a document.
    pub seq: u64,
    /// The header block of a message.
    pub headers: &'a [u8],
    /// The payload of a message, or the JSON of a document.
    pub payload: &'a [u8],
}

impl<'a> Record<'a> {
    /// The last record of a backup.
    pub const END: Self = Self { name: b"", time: 0, seq: 0, headers: b"", payload: b"" };

    /// A record that is not a message.
    #[must_use]
    pub const fn document(name: &'a str, time: u64, json: &'a [u8]) -> Self {
        Self { name: name.as_bytes(), time, payload: json, ..Self::END }
    }

    /// Appends the record.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let strings = [self.name, self.headers, self.payload];
        let [name_len, header_len, payload_len] = strings.map(|bytes| bytes.len() as u64);
        // The timestamp is signed, and therefore zigzag-encoded.
        for number in [name_len, self.time << 1, self.seq, header_len, payload_len] {
            varint::encode(out, number);
        }
        for bytes in strings {
            out.extend_from_slice(bytes);
        }
    }
}

/// The numbers that begin a [`Record`]. With them, a reader can refuse a record that is too long
/// before it has buffered it.
#[derive(Clone, Copy, Debug)]
pub struct RecordHead {
    /// The bytes of [`Record::name`].
    pub name_len: u64,
    time: u64,
    /// See [`Record::seq`].
    pub seq: u64,
    /// The bytes of [`Record::headers`].
    pub header_len: u64,
    /// The bytes of [`Record::payload`].
    pub payload_len: u64,
}

impl RecordHead {
    /// Consumes a head from the front of `input`. Returns `None`, and consumes nothing, while it is
    /// incomplete.
    ///
    /// # Errors
    /// If one of its numbers is too long.
    pub fn parse(input: &mut &[u8]) -> Result<Option<Self>, VarintError> {
        let mut rest = *input;
        let mut numbers = [0; 5];
        for number in &mut numbers {
            *number = match varint::parse(&mut rest) {
                Err(VarintError::Truncated) => return Ok(None),
                parsed => parsed?,
            };
        }
        *input = rest;
        let [name_len, time, seq, header_len, payload_len] = numbers;
        Ok(Some(Self { name_len, time: time >> 1, seq, header_len, payload_len }))
    }

    /// Consumes the rest of the record from the front of `input`. Returns `None`, and consumes
    /// nothing, while it is incomplete.
    pub fn parse_record<'a>(self, input: &mut &'a [u8]) -> Option<Record<'a>> {
        let mut rest = *input;
        let mut take = |len: u64| rest.split_off(..usize::try_from(len).ok()?);
        let record = Record {
            name: take(self.name_len)?,
            time: self.time,
            seq: self.seq,
            headers: take(self.header_len)?,
            payload: take(self.payload_len)?,
        };
        *input = rest;
        Some(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_can_arrive_byte_by_byte() {
        let record =
            Record { name: b"a.b", time: 1 << 60, seq: 300, headers: b"hh", payload: b"payload" };
        let mut bytes = Vec::new();
        record.encode(&mut bytes);

        let (mut consumed, mut head, mut parsed) = (0, None, None);
        for arrived in 0..=bytes.len() {
            let mut input = &bytes[consumed..arrived];
            head = head.or_else(|| RecordHead::parse(&mut input).unwrap());
            parsed = head.and_then(|head| head.parse_record(&mut input));
            consumed = arrived - input.len();
        }
        assert_eq!(parsed, Some(record));
        assert_eq!(consumed, bytes.len());
    }
}
