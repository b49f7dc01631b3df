//! The MQTT 3.1.1 codec.
//!
//! [`next`] is stateless and parses a packet once it is complete. [`missing`] returns how many more
//! bytes that takes.

mod encode;
pub mod import;
pub mod record;
pub mod sparkplug;
pub mod topic;

#[cfg(test)]
mod tests;

pub use encode::{Connack, PublishHead, acknowledge, connack, pong, suback};

use std::fmt;

use ringmesh_base::varint::{self, VarintError};

/// The largest packet id. Ids start at 1, so this is also the number of ids that a session has.
pub const IDS: u16 = u16::MAX;
/// The maximum size of the Remaining Length field.
const LENGTH_BYTES: usize = 4;

/// A quality of service level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Qos {
    /// At most once.
    #[default]
    AtMostOnce,
    /// At least once.
    AtLeastOnce,
    /// Exactly once.
    ExactlyOnce,
}

impl Qos {
    /// Decodes the two QoS bits.
    #[must_use]
    pub const fn from_bits(bits: u8) -> Option<Self> {
        match bits {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }

    /// The level as a number.
    #[must_use]
    pub const fn bits(self) -> u8 {
        self as u8
    }
}

/// One packet of a client. All slices borrow the receive buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet<'a> {
    /// CONNECT.
    Connect(Connect<'a>),
    /// PUBLISH.
    Publish(Publish<'a>),
    /// An acknowledgement and its packet id.
    Ack(AckKind, u16),
    /// SUBSCRIBE.
    Subscribe {
        /// The id of the packet.
        id: u16,
        /// The topic filters and their requested QoS.
        filters: Filters<'a>,
    },
    /// UNSUBSCRIBE.
    Unsubscribe {
        /// The id of the packet.
        id: u16,
        /// The topic filters. Their QoS is meaningless.
        filters: Filters<'a>,
    },
    /// PINGREQ.
    Ping,
    /// DISCONNECT.
    Disconnect,
}

/// The acknowledgement packets of QoS 1 and 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckKind {
    /// PUBACK: a message of QoS 1 has arrived.
    Acknowledged,
    /// PUBREC: a message of QoS 2 has arrived.
    Received,
    /// PUBREL: the QoS 2 message will not be sent again.
    Released,
    /// PUBCOMP: the packet id may be used again.
    Completed,
}

impl AckKind {
    /// The first byte of the packet: its type and fixed flags.
    const fn head(self) -> u8 {
        match self {
            Self::Acknowledged => 0x40,
            Self::Received => 0x50,
            Self::Released => 0x62,
            Self::Completed => 0x70,
        }
    }
}

/// A CONNECT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connect<'a> {
    /// The client identifier, which may be empty.
    pub client_id: &'a str,
    /// The Clean Session flag.
    pub is_clean: bool,
    /// The keep-alive interval in seconds; 0 disables it.
    pub keep_alive: u16,
    /// The will message.
    pub will: Option<Publish<'a>>,
    /// The user.
    pub user: Option<&'a str>,
    /// The password.
    pub password: Option<&'a [u8]>,
}

/// A PUBLISH, or a will.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Publish<'a> {
    /// The topic name.
    pub topic: &'a str,
    /// The QoS level.
    pub qos: Qos,
    /// The RETAIN flag.
    pub is_retained: bool,
    /// The DUP flag.
    pub is_duplicate: bool,
    /// The id of the packet; 0 without one.
    pub id: u16,
    /// The payload.
    pub payload: &'a [u8],
}

/// The validated filters of a SUBSCRIBE or UNSUBSCRIBE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filters<'a> {
    bytes: &'a [u8],
    /// Whether a QoS byte follows each filter, as in SUBSCRIBE but not in UNSUBSCRIBE.
    has_levels: bool,
}

impl<'a> Iterator for Filters<'a> {
    type Item = (&'a str, Qos);

    fn next(&mut self) -> Option<Self::Item> {
        let mut rest = Cursor(self.bytes);
        let filter = rest.text().ok()?;
        let qos = if self.has_levels { Qos::from_bits(rest.byte().ok()?)? } else { Qos::default() };
        self.bytes = rest.0;
        Some((filter, qos))
    }
}

impl Filters<'_> {
    /// Whether no filter is left.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }
}

/// A copy of [`Filters`] that outlives its packet.
#[derive(Debug)]
pub struct FiltersBuf {
    bytes: Box<[u8]>,
    /// The offset of the first filter that has not been read.
    start: usize,
    has_levels: bool,
}

impl FiltersBuf {
    /// Lets `read` take some filters. The next call continues after those filters.
    pub fn read<T>(&mut self, read: impl FnOnce(&mut Filters<'_>) -> T) -> T {
        let mut filters = Filters { bytes: &self.bytes[self.start..], has_levels: self.has_levels };
        let result = read(&mut filters);
        self.start = self.bytes.len() - filters.bytes.len();
        result
    }
}

impl From<Filters<'_>> for FiltersBuf {
    fn from(Filters { bytes, has_levels }: Filters<'_>) -> Self {
        Self { bytes: bytes.into(), start: 0, has_levels }
    }
}

/// The result of parsing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// More bytes are needed.
    Incomplete,
    /// A whole packet, and its length in bytes.
    Packet(Packet<'a>, usize),
    /// A fatal protocol error.
    Failed(PacketError),
}

/// An invalid packet, which closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketError {
    /// The packet exceeds the size limit.
    TooLong,
    /// The contents do not match the Remaining Length.
    Truncated,
    /// The packet type or its flags are invalid for a client.
    Unexpected(u8),
    /// A string is not valid UTF-8, or contains NUL.
    InvalidUtf8,
    /// A client of another protocol, or of an older version of this one.
    Protocol,
    /// An unsupported newer version; reported in CONNACK.
    Version(u8),
    /// An invalid client identifier; reported in CONNACK.
    ClientId,
    /// A reserved flag is set, or flags contradict each other.
    Flags,
    /// An empty user name; reported in CONNACK.
    EmptyUser,
    /// An invalid QoS.
    Qos,
    /// The packet id is 0.
    NoId,
    /// A list of filters, or a filter, is empty.
    NoFilter,
    /// An invalid topic.
    Topic(topic::TopicError),
}

impl PacketError {
    /// The CONNACK to send before closing, if any.
    #[must_use]
    pub const fn connack(self) -> Option<Connack> {
        match self {
            Self::Version(_) => Some(Connack::Version),
            Self::ClientId => Some(Connack::ClientId),
            Self::EmptyUser => Some(Connack::BadLogin),
            _ => None,
        }
    }
}

impl fmt::Display for PacketError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLong => f.write_str("maximum packet size exceeded"),
            Self::Truncated => f.write_str("packet is truncated"),
            // The first byte of an HTTP GET request.
            Self::Unexpected(b'G') => f.write_str(
                "MQTT clients over websocket must connect to the Websocket port, not the MQTT port",
            ),
            Self::Unexpected(head) => write!(f, "unexpected packet {:#04x}", head),
            Self::InvalidUtf8 => f.write_str("invalid utf8 in a text"),
            Self::Protocol => f.write_str("expected connect packet with protocol name \"MQTT\""),
            Self::Version(version) => write!(f, "unacceptable protocol version of {version}"),
            Self::ClientId => f.write_str("invalid client ID"),
            Self::Flags => f.write_str("invalid flags in the connect packet"),
            Self::EmptyUser => f.write_str("empty user name not allowed"),
            Self::Qos => f.write_str("invalid QoS"),
            Self::NoId => f.write_str("packet identifier cannot be 0"),
            Self::NoFilter => f.write_str("packet must contain at least one topic filter"),
            Self::Topic(error) => error.fmt(f),
        }
    }
}

/// A lower bound on the bytes that the first packet lacks; 0 if it is complete or too long.
#[must_use]
pub fn missing(bytes: &[u8], max: usize) -> usize {
    match frame(bytes, max) {
        Ok(Some((head_len, len))) => (head_len + len).saturating_sub(bytes.len()),
        Ok(None) => 1,
        Err(_) => 0,
    }
}

/// The length of the first packet's fixed header, and its Remaining Length; `None` if incomplete.
///
/// # Errors
/// If the Remaining Length is malformed or above `max`.
pub fn frame(bytes: &[u8], max: usize) -> Result<Option<(usize, usize)>, PacketError> {
    let mut rest = bytes.get(1..).unwrap_or_default();
    match varint::parse_within(&mut rest, LENGTH_BYTES).map(usize::try_from) {
        Ok(Ok(len)) if len <= max => Ok(Some((bytes.len() - rest.len(), len))),
        Err(VarintError::Truncated) => Ok(None),
        Ok(_) | Err(VarintError::TooLong) => Err(PacketError::TooLong),
    }
}

/// Parses the first packet. `max` limits its Remaining Length.
#[must_use]
pub fn next(bytes: &[u8], max: usize) -> Step<'_> {
    let (head_len, len) = match frame(bytes, max) {
        Ok(Some(frame)) => frame,
        Ok(None) => return Step::Incomplete,
        Err(error) => return Step::Failed(error),
    };
    let Some(contents) = bytes.get(head_len..head_len + len) else { return Step::Incomplete };
    match packet(bytes[0], Cursor(contents)) {
        Ok(packet) => Step::Packet(packet, head_len + len),
        Err(error) => Step::Failed(error),
    }
}

fn packet(head: u8, mut rest: Cursor<'_>) -> Result<Packet<'_>, PacketError> {
    let parse_ack = |ack: AckKind, mut rest: Cursor<'_>| {
        let id = rest.id()?;
        rest.end()?;
        Ok(Packet::Ack(ack, id))
    };
    match head {
        0x10 => connect(rest).map(Packet::Connect),
        0x30..=0x3f => publish(head, rest).map(Packet::Publish),
        0x40 => parse_ack(AckKind::Acknowledged, rest),
        0x50 => parse_ack(AckKind::Received, rest),
        0x62 => parse_ack(AckKind::Released, rest),
        0x70 => parse_ack(AckKind::Completed, rest),
        0x82 => Ok(Packet::Subscribe { id: rest.id()?, filters: filters(rest, true)? }),
        0xa2 => Ok(Packet::Unsubscribe { id: rest.id()?, filters: filters(rest, false)? }),
        0xc0 => rest.end().map(|()| Packet::Ping),
        0xe0 => rest.end().map(|()| Packet::Disconnect),
        head => Err(PacketError::Unexpected(head)),
    }
}

fn publish(head: u8, mut rest: Cursor<'_>) -> Result<Publish<'_>, PacketError> {
    let qos = Qos::from_bits(head >> 1 & 3).ok_or(PacketError::Qos)?;
    let topic = rest.text()?;
    let id = if qos == Qos::AtMostOnce { 0 } else { rest.id()? };
    let is_retained = head & 1 != 0;
    let is_duplicate = head & 8 != 0;
    Ok(Publish { topic, qos, is_retained, is_duplicate, id, payload: rest.0 })
}

fn filters(mut rest: Cursor<'_>, has_levels: bool) -> Result<Filters<'_>, PacketError> {
    let bytes = rest.0;
    while !rest.0.is_empty() {
        if rest.text()?.is_empty() {
            return Err(PacketError::NoFilter);
        }
        if has_levels {
            Qos::from_bits(rest.byte()?).ok_or(PacketError::Qos)?;
        }
    }
    if bytes.is_empty() { Err(PacketError::NoFilter) } else { Ok(Filters { bytes, has_levels }) }
}

/// The flags of a CONNECT.
const CLEAN: u8 = 0x02;
const WILL: u8 = 0x04;
const WILL_RETAINED: u8 = 0x20;
const PASSWORD: u8 = 0x40;
const USER: u8 = 0x80;

fn connect(mut rest: Cursor<'_>) -> Result<Connect<'_>, PacketError> {
    if rest.text()? != "MQTT" {
        return Err(PacketError::Protocol);
    }
    let version = rest.byte()?;
    // Protocol level 4 is MQTT 3.1.1.
    match version {
        4 => {}
        5.. => return Err(PacketError::Version(version)),
        _ => return Err(PacketError::Protocol),
    }
    let flags = rest.byte()?;
    let has = |flag: u8| flags & flag != 0;
    let qos = Qos::from_bits(flags >> 3 & 3).ok_or(PacketError::Qos)?;
    let has_stray_will_flags = !has(WILL) && (qos != Qos::AtMostOnce || has(WILL_RETAINED));
    // Bit 0 of the flags is reserved and must be zero.
    if has(1) || has_stray_will_flags || (has(PASSWORD) && !has(USER)) {
        return Err(PacketError::Flags);
    }
    let is_clean = has(CLEAN);
    let keep_alive = rest.number()?;
    let client_id = rest.text()?;
    // The client id becomes a subject token, so it must be valid as a token. MQTT allows an empty
    // id only with a clean session.
    let is_invalid = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '.' | '*' | '>');
    if (client_id.is_empty() && !is_clean)
        || client_id.contains(is_invalid)
        || client_id.len() > topic::BOUNDS.bytes
    {
        return Err(PacketError::ClientId);
    }
    let mut will = None;
    if has(WILL) {
        let topic = rest.text()?;
        let payload = rest.bytes()?;
        topic::check(topic).map_err(PacketError::Topic)?;
        let is_retained = has(WILL_RETAINED);
        will = Some(Publish { topic, qos, is_retained, payload, ..Publish::default() });
    }
    let user = if has(USER) { Some(rest.text()?) } else { None };
    if user == Some("") {
        return Err(PacketError::EmptyUser);
    }
    let password = if has(PASSWORD) { Some(rest.bytes()?) } else { None };
    rest.end()?;
    Ok(Connect { client_id, is_clean, keep_alive, will, user, password })
}

/// A cursor over a packet's contents.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn byte(&mut self) -> Result<u8, PacketError> {
        let (byte, rest) = self.0.split_first().ok_or(PacketError::Truncated)?;
        self.0 = rest;
        Ok(*byte)
    }

    fn number(&mut self) -> Result<u16, PacketError> {
        Ok(u16::from_be_bytes([self.byte()?, self.byte()?]))
    }

    fn id(&mut self) -> Result<u16, PacketError> {
        self.number().and_then(|id| if id == 0 { Err(PacketError::NoId) } else { Ok(id) })
    }

    fn bytes(&mut self) -> Result<&'a [u8], PacketError> {
        let len = self.number()?.into();
        let (bytes, rest) = self.0.split_at_checked(len).ok_or(PacketError::Truncated)?;
        self.0 = rest;
        Ok(bytes)
    }

    fn text(&mut self) -> Result<&'a str, PacketError> {
        let text = std::str::from_utf8(self.bytes()?).map_err(|_| PacketError::InvalidUtf8)?;
        if text.contains('\0') { Err(PacketError::InvalidUtf8) } else { Ok(text) }
    }

    fn end(&self) -> Result<(), PacketError> {
        if self.0.is_empty() { Ok(()) } else { Err(PacketError::Truncated) }
    }
}
