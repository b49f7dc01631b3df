//! Parses what a server sends to a client.
//!
//! Subjects and headers stay bytes. Servers store both without checking that they are UTF-8, or
//! that a header has a valid name, and a copy must have them as they are.

use bytes::{Buf, BytesMut};

use crate::error::{Error, Result};

/// The longest control line. An INFO with the addresses of a large cluster is the longest by far.
const LINE_MAX: usize = 1 << 20;
/// The largest message. It is several times the largest `max_payload`, because a response can have
/// a message in Base64.
const MESSAGE_MAX: usize = 512 << 20;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// The JSON of an INFO.
    Info(Vec<u8>),
    /// A message for the subscription with this id.
    Message(u64, Delivery),
    Ping,
    Pong,
    Ok,
    Error(String),
}

/// A message as a subscriber receives it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Delivery {
    pub(crate) subject: Vec<u8>,
    pub(crate) reply: Option<String>,
    /// The header block; empty if there is none.
    pub(crate) headers: Vec<u8>,
    pub(crate) payload: Vec<u8>,
}

impl Delivery {
    /// The code and the description in the first line of the headers, such as `408 No Interest`.
    pub(crate) fn status(&self) -> Option<&str> {
        let line = self.headers.split(|byte| *byte == b'\n').next()?.strip_prefix(b"NATS/1.0")?;
        std::str::from_utf8(line.trim_ascii()).ok().filter(|status| !status.is_empty())
    }
}

/// Removes the first operation from `input`. `None` if it is incomplete.
pub(crate) fn take(input: &mut BytesMut) -> Result<Option<Operation>> {
    let invalid = || Error::unavailable("the server does not speak the NATS protocol");
    let Some(end) = input.iter().take(LINE_MAX).position(|byte| *byte == b'\n') else {
        return if input.len() < LINE_MAX { Ok(None) } else { Err(invalid()) };
    };
    let line = input[..end].trim_ascii_end();
    let (verb, rest) =
        line.split_at(line.iter().position(|byte| *byte == b' ').unwrap_or(line.len()));
    let mut len = end + 1;
    let operation = match verb {
        b"MSG" | b"HMSG" => {
            let head = Head::parse(rest, verb == b"HMSG").ok_or_else(invalid)?;
            let Some(body) = input.get(len..len + head.len + 2) else { return Ok(None) };
            len += body.len();
            let (headers, payload) = body[..head.len].split_at(head.header_len);
            let delivery = Delivery {
                subject: head.subject.to_vec(),
                reply: head.reply.map(|reply| String::from_utf8_lossy(reply).into_owned()),
                headers: headers.to_vec(),
                payload: payload.to_vec(),
            };
            Operation::Message(head.sid, delivery)
        }
        b"INFO" => Operation::Info(rest.to_vec()),
        b"PING" => Operation::Ping,
        b"PONG" => Operation::Pong,
        b"+OK" => Operation::Ok,
        b"-ERR" => Operation::Error(String::from_utf8_lossy(rest).trim_matches([' ', '\'']).into()),
        _ => return Err(invalid()),
    };
    input.advance(len);
    Ok(Some(operation))
}

/// The arguments of MSG or HMSG.
struct Head<'a> {
    subject: &'a [u8],
    sid: u64,
    reply: Option<&'a [u8]>,
    header_len: usize,
    /// The bytes of the headers and the payload.
    len: usize,
}

impl<'a> Head<'a> {
    fn parse(arguments: &'a [u8], has_headers: bool) -> Option<Self> {
        let mut words = arguments.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
        let subject = words.next()?;
        let sid = number(words.next()?)?;
        let len = number(words.next_back()?)?;
        let header_len = if has_headers { number(words.next_back()?)? } else { 0 };
        let reply = words.next();
        let is_valid = words.next().is_none() && header_len <= len && len <= MESSAGE_MAX;
        is_valid.then_some(Self { subject, sid, reply, header_len, len })
    }
}

pub(crate) fn number<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_keeps_its_bytes_wherever_it_is_cut() {
        let wire = b"HMSG caf\xe9 7 to 21 22\r\nNATS/1.0\r\nA b: \xf6l\r\n\r\nx\r\n";
        for cut in 0..wire.len() {
            assert_eq!(take(&mut BytesMut::from(&wire[..cut])).unwrap(), None);
        }
        let expected = Delivery {
            subject: b"caf\xe9".into(),
            reply: Some("to".into()),
            headers: b"NATS/1.0\r\nA b: \xf6l\r\n\r\n".into(),
            payload: b"x".into(),
        };
        assert_eq!(expected.status(), None);
        let mut input = BytesMut::from(&wire[..]);
        assert_eq!(take(&mut input).unwrap(), Some(Operation::Message(7, expected)));
        assert!(input.is_empty());
    }

    #[test]
    fn invalid_lines_are_errors() {
        let huge = "MSG a 1 18446744073709551615";
        for line in ["HTTP/1.1 400", "MSG a", "MSG a 1 b c 0", "HMSG a 1 5 4", huge, ""] {
            assert!(take(&mut BytesMut::from(&*format!("{line}\r\n"))).is_err(), "{line}");
        }
    }
}
