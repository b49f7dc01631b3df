//! The topics and payloads of Sparkplug B (Eclipse Sparkplug 3.0) that a server interprets.
//!
//! Topics have the form `spBv1.0/<group>/<type>/<node>[/<device>]`. The functions here take the
//! NATS subject that a topic maps to.
//!
//! A *birth* (NBIRTH, DBIRTH) announces that a node or device is online, and a *death* (NDEATH,
//! DDEATH) that it is offline. The server retains a copy of each birth, its *certificate*, and sets
//! the timestamp of each death.

use ringmesh_base::varint;

/// The subject prefix under which the latest birth of each node and device is retained.
pub const CERTIFICATES: &str = "$sparkplug.certificates.";
/// The topic level `spBv1.0`, as a subject prefix. A dot in a topic becomes `//` in the subject.
const NAMESPACE: &[u8] = b"spBv1//0.";
/// The protobuf key of a payload's `timestamp`: field 1, a varint.
const TIMESTAMP_KEY: u8 = 1 << 3;

/// Whether this is the subject of an NBIRTH or DBIRTH message.
#[must_use]
pub fn is_birth(subject: &[u8]) -> bool {
    matches!(message_type(subject), Some(b"NBIRTH" | b"DBIRTH"))
}

/// The subject of the birth that a certificate copies; `None` for any other subject.
#[must_use]
pub fn birth_of(certificate: &[u8]) -> Option<&[u8]> {
    certificate.strip_prefix(CERTIFICATES.as_bytes()).filter(|birth| is_birth(birth))
}

/// The payload of an NDEATH or DDEATH message with its timestamp set to `unix_millis`. `None` for
/// other subjects, and for a payload that is empty or not a protobuf message.
#[must_use]
pub fn stamp_death(subject: &[u8], payload: &[u8], unix_millis: u64) -> Option<Vec<u8>> {
    // An empty payload deletes a retained message.
    if payload.is_empty() || !matches!(message_type(subject)?, b"NDEATH" | b"DDEATH") {
        return None;
    }
    let mut stamped = Vec::with_capacity(payload.len() + 1 + varint::LEN_MAX);
    let mut rest = payload;
    let mut is_stamped = false;
    while !rest.is_empty() {
        let (key, after) = parse_field(rest)?;
        if key != u64::from(TIMESTAMP_KEY) {
            stamped.extend_from_slice(&rest[..rest.len() - after.len()]);
        } else if !std::mem::replace(&mut is_stamped, true) {
            // Repetitions are dropped, because a decoder would take the last.
            encode_timestamp(&mut stamped, unix_millis);
        }
        rest = after;
    }
    if !is_stamped {
        encode_timestamp(&mut stamped, unix_millis);
    }
    Some(stamped)
}

fn message_type(subject: &[u8]) -> Option<&[u8]> {
    let mut tokens = subject.strip_prefix(NAMESPACE)?.split(|byte| *byte == b'.');
    let message_type = tokens.nth(1)?;
    matches!(tokens.count(), 1 | 2).then_some(message_type)
}

/// The key of the first field, and the bytes after that field.
fn parse_field(mut bytes: &[u8]) -> Option<(u64, &[u8])> {
    let key = varint::parse(&mut bytes).ok().filter(|key| key >> 3 != 0)?;
    // The protobuf wire types: varint, 64-bit, length-delimited and 32-bit.
    let len = match key & 7 {
        0 => varint::parse(&mut bytes).map(|_| 0).ok()?,
        1 => 8,
        2 => usize::try_from(varint::parse(&mut bytes).ok()?).ok()?,
        5 => 4,
        _ => return None,
    };
    Some((key, bytes.get(len..)?))
}

fn encode_timestamp(out: &mut Vec<u8>, value: u64) {
    out.push(TIMESTAMP_KEY);
    varint::encode(out, value);
}
