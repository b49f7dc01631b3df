//! MQTT 3.1.1: packets of clients, one at a time, and those that they get.
//!
//! [`next`] looks at the first bytes of a buffer and keeps no state, so that a packet cut in two is simply looked at
//! again when more of it is there. It is parsed once it is whole, and [`missing`] says how much it lacks.

mod answers;
pub mod record;
pub mod topic;

#[cfg(test)]
mod tests;

pub use answers::{Connack, PublishHead, acknowledge, connack, pong, suback};

use std::fmt;

/// The largest packet id, and how many a session has.
pub const IDS: u16 = u16::MAX;
/// The most bytes that a packet's length takes.
const LENGTH_BYTES: usize = 4;

/// How surely a message arrives.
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
    /// The level that two bits stand for.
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
    /// The client introduces itself.
    Connect(Connect<'a>),
    /// A message.
    Publish(Publish<'a>),
    /// An answer to a message, by its id.
    Answer(Answer, u16),
    /// The client wants messages.
    Subscribe {
        /// The id of the packet.
        id: u16,
        /// The messages that it wants.
        filters: Filters<'a>,
    },
    /// The client does not want them any more.
    Unsubscribe {
        /// The id of the packet.
        id: u16,
        /// The messages that it wanted; the levels mean nothing.
        filters: Filters<'a>,
    },
    /// The client asks whether the server is there.
    Ping,
    /// The client leaves.
    Disconnect,
}

/// The answers by which both sides agree on what has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// PUBACK: a message of QoS 1 has arrived.
    Acknowledged,
    /// PUBREC: a message of QoS 2 has arrived.
    Received,
    /// PUBREL: it will not be sent again.
    Released,
    /// PUBCOMP: its id may be used again.
    Completed,
}

impl Answer {
    /// The first byte of its packet.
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
    /// Its name for its session; it may be empty.
    pub client_id: &'a str,
    /// The session ends with the connection.
    pub is_clean: bool,
    /// Seconds within which it says something; 0 for no such promise.
    pub keep_alive: u16,
    /// The message that others get when it is lost.
    pub will: Option<Publish<'a>>,
    /// The user.
    pub user: Option<&'a str>,
    /// The password.
    pub password: Option<&'a [u8]>,
}

/// A PUBLISH, or a will.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Publish<'a> {
    /// Where it is published.
    pub topic: &'a str,
    /// How surely it arrives.
    pub qos: Qos,
    /// Those who subscribe later get it, too.
    pub is_retained: bool,
    /// It may have come before.
    pub is_repeated: bool,
    /// The id of the packet; 0 without one.
    pub id: u16,
    /// The message.
    pub payload: &'a [u8],
}

/// The filters of a SUBSCRIBE or an UNSUBSCRIBE, which were checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filters<'a> {
    bytes: &'a [u8],
    has_levels: bool,
}

impl<'a> Iterator for Filters<'a> {
    type Item = (&'a str, Qos);

    fn next(&mut self) -> Option<Self::Item> {
        let mut rest = Rest(self.bytes);
        let filter = rest.text().ok()?;
        let qos = if self.has_levels { Qos::from_bits(rest.byte().ok()?)? } else { Qos::default() };
        self.bytes = rest.0;
        Some((filter, qos))
    }
}

/// The outcome of one look at the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// More bytes are needed.
    Incomplete,
    /// A whole packet, and its length in bytes.
    Packet(Packet<'a>, usize),
    /// The client is not served any more.
    Failed(Refusal),
}

/// Why a client is not served any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The packet is longer than it may be.
    TooLong,
    /// The packet does not say what its length says.
    Truncated,
    /// No such packet comes from a client, or not with these flags.
    Unexpected(u8),
    /// A text is no UTF-8.
    NoText,
    /// A client of another protocol, or of an older version of this one.
    Protocol,
    /// The version is one that the server does not speak; the client is told.
    Version(u8),
    /// The client's name for its session is not usable; the client is told.
    ClientId,
    /// A reserved flag is set, or flags contradict each other.
    Flags,
    /// A user has no name; the client is told.
    EmptyUser,
    /// No such quality of service exists.
    Qos,
    /// A packet that needs an id has none.
    NoId,
    /// A list of filters, or a filter, is empty.
    NoFilter,
    /// A topic is not usable.
    Topic(topic::Refusal),
}

impl Refusal {
    /// The code by which a CONNECT is answered, if it is.
    #[must_use]
    pub const fn answer(self) -> Option<Connack> {
        match self {
            Self::Version(_) => Some(Connack::Version),
            Self::ClientId => Some(Connack::ClientId),
            Self::EmptyUser => Some(Connack::BadLogin),
            _ => None,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLong => f.write_str("maximum packet size exceeded"),
            Self::Truncated => f.write_str("packet is shorter than what it says"),
            Self::Unexpected(head) => write!(f, "unexpected packet {:#04x}", head),
            Self::NoText => f.write_str("invalid utf8 in a text"),
            Self::Protocol => f.write_str("expected connect packet with protocol name \"MQTT\""),
            Self::Version(version) => write!(f, "unacceptable protocol version of {version}"),
            Self::ClientId => f.write_str("invalid client ID"),
            Self::Flags => f.write_str("invalid flags in the connect packet"),
            Self::EmptyUser => f.write_str("empty user name not allowed"),
            Self::Qos => f.write_str("invalid QoS"),
            Self::NoId => f.write_str("packet identifier cannot be 0"),
            Self::NoFilter => f.write_str("packet must contain at least one topic filter"),
            Self::Topic(refusal) => refusal.fmt(f),
        }
    }
}

/// How many bytes the packet lacks that `bytes` begin with, as far as they say it; 0 when it is whole or too long.
#[must_use]
pub fn missing(bytes: &[u8], max: usize) -> usize {
    match frame(bytes, max) {
        Ok(Some((head_len, len))) => (head_len + len).saturating_sub(bytes.len()),
        Ok(None) => 1,
        Err(_) => 0,
    }
}

/// Where a packet's contents begin, and how long they are; `None` while that is not known.
fn frame(bytes: &[u8], max: usize) -> Result<Option<(usize, usize)>, Refusal> {
    let mut len = 0;
    for (at, byte) in bytes.iter().skip(1).take(LENGTH_BYTES).enumerate() {
        len |= usize::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return if len > max { Err(Refusal::TooLong) } else { Ok(Some((at + 2, len))) };
        }
    }
    if bytes.len() > LENGTH_BYTES { Err(Refusal::TooLong) } else { Ok(None) }
}

/// Looks at the packet that `bytes` begin with. Its contents have at most `max` bytes.
#[must_use]
pub fn next(bytes: &[u8], max: usize) -> Step<'_> {
    let (head_len, len) = match frame(bytes, max) {
        Ok(Some(frame)) => frame,
        Ok(None) => return Step::Incomplete,
        Err(refusal) => return Step::Failed(refusal),
    };
    let Some(contents) = bytes.get(head_len..head_len + len) else { return Step::Incomplete };
    match packet(bytes[0], Rest(contents)) {
        Ok(packet) => Step::Packet(packet, head_len + len),
        Err(refusal) => Step::Failed(refusal),
    }
}

fn packet(head: u8, mut rest: Rest<'_>) -> Result<Packet<'_>, Refusal> {
    let answer = |answer: Answer, mut rest: Rest<'_>| {
        let id = rest.id()?;
        rest.end()?;
        Ok(Packet::Answer(answer, id))
    };
    match head {
        0x10 => connect(rest).map(Packet::Connect),
        0x30..=0x3f => publish(head, rest).map(Packet::Publish),
        0x40 => answer(Answer::Acknowledged, rest),
        0x50 => answer(Answer::Received, rest),
        0x62 => answer(Answer::Released, rest),
        0x70 => answer(Answer::Completed, rest),
        0x82 => Ok(Packet::Subscribe { id: rest.id()?, filters: filters(rest, true)? }),
        0xa2 => Ok(Packet::Unsubscribe { id: rest.id()?, filters: filters(rest, false)? }),
        0xc0 => rest.end().map(|()| Packet::Ping),
        0xe0 => rest.end().map(|()| Packet::Disconnect),
        head => Err(Refusal::Unexpected(head)),
    }
}

fn publish(head: u8, mut rest: Rest<'_>) -> Result<Publish<'_>, Refusal> {
    let qos = Qos::from_bits(head >> 1 & 3).ok_or(Refusal::Qos)?;
    let topic = rest.text()?;
    let id = if qos == Qos::AtMostOnce { 0 } else { rest.id()? };
    let (is_retained, is_repeated) = (head & 1 != 0, head & 8 != 0);
    Ok(Publish { topic, qos, is_retained, is_repeated, id, payload: rest.0 })
}

fn filters(mut rest: Rest<'_>, has_levels: bool) -> Result<Filters<'_>, Refusal> {
    let bytes = rest.0;
    while !rest.0.is_empty() {
        if rest.text()?.is_empty() {
            return Err(Refusal::NoFilter);
        }
        if has_levels {
            Qos::from_bits(rest.byte()?).ok_or(Refusal::Qos)?;
        }
    }
    if bytes.is_empty() { Err(Refusal::NoFilter) } else { Ok(Filters { bytes, has_levels }) }
}

/// The flags of a CONNECT.
const CLEAN: u8 = 0x02;
const WILL: u8 = 0x04;
const WILL_RETAINED: u8 = 0x20;
const PASSWORD: u8 = 0x40;
const USER: u8 = 0x80;

fn connect(mut rest: Rest<'_>) -> Result<Connect<'_>, Refusal> {
    if rest.text()? != "MQTT" {
        return Err(Refusal::Protocol);
    }
    let version = rest.byte()?;
    match version {
        4 => {}
        5.. => return Err(Refusal::Version(version)),
        _ => return Err(Refusal::Protocol),
    }
    let flags = rest.byte()?;
    let has = |flag: u8| flags & flag != 0;
    let qos = Qos::from_bits(flags >> 3 & 3).ok_or(Refusal::Qos)?;
    let is_will_odd = !has(WILL) && (qos != Qos::AtMostOnce || has(WILL_RETAINED));
    if has(1) || is_will_odd || (has(PASSWORD) && !has(USER)) {
        return Err(Refusal::Flags);
    }
    let (is_clean, keep_alive) = (has(CLEAN), rest.number()?);
    let client_id = rest.text()?;
    // It is a part of subjects.
    let is_odd = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '.' | '*' | '>');
    if (client_id.is_empty() && !is_clean)
        || client_id.contains(is_odd)
        || client_id.len() > topic::BOUNDS.bytes
    {
        return Err(Refusal::ClientId);
    }
    let mut will = None;
    if has(WILL) {
        let (topic, payload) = (rest.text()?, rest.bytes()?);
        topic::check(topic).map_err(Refusal::Topic)?;
        let is_retained = has(WILL_RETAINED);
        will = Some(Publish { topic, qos, is_retained, payload, ..Publish::default() });
    }
    let user = if has(USER) { Some(rest.text()?) } else { None };
    if user == Some("") {
        return Err(Refusal::EmptyUser);
    }
    let password = if has(PASSWORD) { Some(rest.bytes()?) } else { None };
    rest.end()?;
    Ok(Connect { client_id, is_clean, keep_alive, will, user, password })
}

/// The contents of a packet that have not been looked at.
struct Rest<'a>(&'a [u8]);

impl<'a> Rest<'a> {
    fn byte(&mut self) -> Result<u8, Refusal> {
        let (byte, rest) = self.0.split_first().ok_or(Refusal::Truncated)?;
        self.0 = rest;
        Ok(*byte)
    }

    fn number(&mut self) -> Result<u16, Refusal> {
        Ok(u16::from_be_bytes([self.byte()?, self.byte()?]))
    }

    fn id(&mut self) -> Result<u16, Refusal> {
        self.number().and_then(|id| if id == 0 { Err(Refusal::NoId) } else { Ok(id) })
    }

    fn bytes(&mut self) -> Result<&'a [u8], Refusal> {
        let len = self.number()?.into();
        let (bytes, rest) = self.0.split_at_checked(len).ok_or(Refusal::Truncated)?;
        self.0 = rest;
        Ok(bytes)
    }

    fn text(&mut self) -> Result<&'a str, Refusal> {
        let text = std::str::from_utf8(self.bytes()?).map_err(|_| Refusal::NoText)?;
        if text.contains('\0') { Err(Refusal::NoText) } else { Ok(text) }
    }

    fn end(&self) -> Result<(), Refusal> {
        if self.0.is_empty() { Ok(()) } else { Err(Refusal::Truncated) }
    }
}
