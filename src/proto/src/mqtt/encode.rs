//! Encoders for server-to-client packets.

use ringmesh_base::varint;

use super::{AckKind, Qos};

/// A CONNACK return code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Connack {
    /// Connection accepted.
    Accepted {
        /// The Session Present flag.
        session_present: bool,
    },
    /// Unacceptable protocol version.
    Version,
    /// Identifier rejected.
    ClientId,
    /// Bad user name or password.
    BadLogin,
    /// Not authorized.
    Refused,
    /// The will has QoS 2, which the configuration rejects. MQTT 3.1.1 has no return code for that,
    /// so the code is outside the standard range.
    Will,
}

/// Appends CONNACK.
pub fn connack(out: &mut Vec<u8>, ack: Connack) {
    let (session_present, code) = match ack {
        Connack::Accepted { session_present } => (u8::from(session_present), 0),
        Connack::Version => (0, 1),
        Connack::ClientId => (0, 2),
        Connack::BadLogin => (0, 4),
        Connack::Refused => (0, 5),
        Connack::Will => (0, 0x10),
    };
    out.extend_from_slice(&[0x20, 2, session_present, code]);
}

/// Appends PUBACK, PUBREC, PUBREL or PUBCOMP.
pub fn acknowledge(out: &mut Vec<u8>, ack: AckKind, id: u16) {
    let [high, low] = id.to_be_bytes();
    out.extend_from_slice(&[ack.head(), 2, high, low]);
}

/// Appends SUBACK, with the granted QoS or a failure for each filter. Without a list, appends
/// UNSUBACK.
pub fn suback(out: &mut Vec<u8>, id: u16, granted: Option<&[Option<Qos>]>) {
    let levels = granted.unwrap_or_default();
    out.push(if granted.is_some() { 0x90 } else { 0xb0 });
    write_len(out, 2 + levels.len());
    out.extend_from_slice(&id.to_be_bytes());
    out.extend(levels.iter().map(|level| level.map_or(0x80, Qos::bits)));
}

/// Appends PINGRESP.
pub fn pong(out: &mut Vec<u8>) {
    out.extend_from_slice(&[0xd0, 0]);
}

/// The fixed and variable headers of a PUBLISH.
#[derive(Clone, Copy, Debug)]
pub struct PublishHead<'a> {
    /// The topic name.
    pub topic: &'a [u8],
    /// The QoS level.
    pub qos: Qos,
    /// The RETAIN flag.
    pub is_retained: bool,
    /// The DUP flag.
    pub is_duplicate: bool,
    /// The packet id, for QoS 1 and 2.
    pub id: u16,
    /// The length of the payload.
    pub size: usize,
}

impl PublishHead<'_> {
    /// The maximum encoded length.
    #[must_use]
    pub const fn len_max(&self) -> usize {
        // Type and flags (1), remaining length (up to 4), topic length (2) and packet id (2).
        self.topic.len() + 9
    }

    /// Appends the headers. The topic must not exceed 65,535 bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let flags = u8::from(self.is_duplicate) << 3 | self.qos.bits() << 1;
        out.push(0x30 | flags | u8::from(self.is_retained));
        let id = if self.qos == Qos::AtMostOnce { &[][..] } else { &self.id.to_be_bytes()[..] };
        write_len(out, 2 + self.topic.len() + id.len() + self.size);
        let len = u16::try_from(self.topic.len()).unwrap_or(u16::MAX);
        out.extend_from_slice(&len.to_be_bytes());
        out.extend_from_slice(self.topic);
        out.extend_from_slice(id);
    }
}

fn write_len(out: &mut Vec<u8>, len: usize) {
    varint::encode(out, len as u64);
}
