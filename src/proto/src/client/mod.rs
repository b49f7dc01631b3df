//! The parser for the client protocol.
//!
//! [`next`] parses one control line, such as `PUB orders.new 5`, and is stateless: an incomplete
//! line is parsed again when more input arrives. After a [`ClientOp::Publish`] the caller consumes
//! [`Publish::size`] bytes and calls [`payload_end`].
//!
//! Nearly all lines are a PUB or HPUB in *canonical* form, with single spaces and CRLF, so `next`
//! first tries a fast parser for that form. Anything else goes to the general parser.
//!
//! The limits of a connection, such as `max_payload`, are checked separately, by
//! [`Publish::check`].
//!
//! Invariant: the result does not depend on how the input is fragmented. An unknown verb fails at
//! its first wrong byte, so a peer that speaks another protocol gets its error at once.

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::subject::{Subject, SubjectError};

use super::info;
use super::line::{
    Opening, Sizes, TooLong, VerbName, Words, canonical_size, canonical_sizes, find_line_end,
    find_verb, is_blank, is_blank_or_cr, parse_size, space_after_word,
};

/// One operation of a client. All slices borrow the receive buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientOp<'a> {
    /// `CONNECT {json}`, with the unparsed JSON.
    Connect(&'a [u8]),
    /// `PUB` or `HPUB`; the message follows in the input.
    Publish(Publish<'a>),
    /// `SUB subject [queue] sid`. The subject is not validated here.
    Subscribe {
        /// The filter as the client wrote it.
        subject: &'a [u8],
        /// The queue group to join.
        queue: Option<&'a [u8]>,
        /// The subscription id: any token.
        sid: &'a [u8],
    },
    /// `UNSUB sid [max]`.
    Unsubscribe {
        /// The subscription id.
        sid: &'a [u8],
        /// The auto-unsubscribe limit, counted from SUB. 0 or an invalid number unsubscribes
        /// immediately.
        max: u64,
    },
    /// `PING`.
    Ping,
    /// `PONG`.
    Pong,
    /// `INFO {json}`, which a client has no reason to send and which is ignored.
    Info,
    /// `+OK`, ignored.
    Ok,
    /// `-ERR text`, which closes the connection with [`CloseReason::ParseError`].
    Err(&'a [u8]),
}

/// The control line of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publish<'a> {
    /// The subject, which may contain empty tokens and wildcards.
    pub subject: &'a Subject,
    /// The reply subject.
    pub reply: Option<&'a Subject>,
    /// How many of the `size` bytes are headers; `None` is PUB, `Some(0)` an HPUB without any.
    pub header_len: Option<u32>,
    /// The size of headers and payload, excluding the CRLF. Below 1,000,000,000.
    pub size: u32,
}

/// The limits on one connection's messages.
#[derive(Clone, Copy, Debug)]
pub struct PublishLimits {
    /// The largest `size`, in bytes.
    pub max_payload: u32,
    /// Whether CONNECT enabled headers.
    pub headers: bool,
}

impl Publish<'_> {
    /// Checks the message against the connection's limits, before its payload is read.
    ///
    /// # Errors
    /// [`ParseError::HeadersNotSupported`] for an HPUB of a client without headers,
    /// [`ParseError::PayloadTooLarge`] above `max_payload`.
    #[inline]
    pub fn check(&self, limits: &PublishLimits) -> Result<(), ParseError> {
        if self.header_len.is_some() && !limits.headers {
            return Err(ParseError::HeadersNotSupported);
        }
        if self.size > limits.max_payload {
            return Err(ParseError::PayloadTooLarge { size: self.size, max: limits.max_payload });
        }
        Ok(())
    }
}

/// The result of parsing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// A whole control line.
    Op {
        /// The operation.
        op: ClientOp<'a>,
        /// The line's length in bytes, with the line end.
        line_len: usize,
    },
    /// More input is needed.
    Incomplete,
    /// A fatal protocol error.
    Failed(ParseError),
}

/// A protocol error by a client, which closes its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// An unknown verb, or a payload without its CRLF.
    #[error("unknown protocol operation")]
    UnknownOperation,
    /// The arguments are longer than `max_control_line`.
    #[error("maximum control line exceeded")]
    ControlLineTooLong {
        /// The limit, in bytes.
        max: usize,
    },
    /// A wrong number of arguments, an invalid size or invalid JSON.
    #[error("wrong number or form of arguments")]
    BadArguments,
    /// The subject or reply subject of a message is invalid.
    #[error("publish subject or reply {0}")]
    InvalidSubject(SubjectError),
    /// HPUB from a client that did not announce headers.
    #[error("message headers not supported")]
    HeadersNotSupported,
    /// The message is larger than `max_payload`.
    #[error("maximum payload exceeded: {size} vs {max}")]
    PayloadTooLarge {
        /// The declared size, in bytes.
        size: u32,
        /// The limit, in bytes.
        max: u32,
    },
}

impl ParseError {
    /// The reason under which the connection is reported as closed.
    pub const fn close_reason(self) -> CloseReason {
        match self {
            Self::UnknownOperation
            | Self::BadArguments
            | Self::InvalidSubject(_)
            | Self::HeadersNotSupported => CloseReason::ProtocolViolation,
            Self::ControlLineTooLong { .. } => CloseReason::MaxControlLineExceeded,
            Self::PayloadTooLarge { .. } => CloseReason::MaxPayloadExceeded,
        }
    }

    /// The `-ERR` to send before the close; most violations close silently.
    pub const fn error(self) -> Option<ErrorText> {
        match self {
            Self::UnknownOperation => Some(ErrorText::UnknownProtocolOperation),
            Self::BadArguments | Self::HeadersNotSupported => None,
            Self::InvalidSubject(_) => Some(ErrorText::InvalidPublishSubject),
            Self::ControlLineTooLong { .. } => Some(ErrorText::MaxControlLineExceeded),
            Self::PayloadTooLarge { .. } => Some(ErrorText::MaxPayloadViolation),
        }
    }
}

/// Parses the control line at the start of `bytes`.
///
/// `max_control_line` limits the arguments, in bytes. Extra whitespace after the verb and ignored
/// text after PING count too, so the caller never buffers more than
/// [`control_line_bytes_max`](ringmesh_base::limits::control_line_bytes_max).
#[inline(always)]
pub fn next(bytes: &[u8], max_control_line: usize) -> Step<'_> {
    match canonical_publish(bytes, max_control_line) {
        Some((publish, line_len)) => Step::Op { op: ClientOp::Publish(publish), line_len },
        None => any_line(bytes, max_control_line),
    }
}

/// Checks for the CRLF after a payload.
///
/// Returns true if it is present, and false if more input is needed.
///
/// # Errors
/// [`ParseError::UnknownOperation`] where something else follows; a bare LF is not enough here.
#[inline(always)]
pub const fn payload_end(bytes: &[u8]) -> Result<bool, ParseError> {
    match bytes {
        [b'\r', b'\n', ..] => Ok(true),
        [] | [b'\r'] => Ok(false),
        _other => Err(ParseError::UnknownOperation),
    }
}

/// The upper-case verb and the raw arguments of the first line, for logging.
#[must_use]
pub fn verb_and_args(bytes: &[u8]) -> Option<(&'static [u8], &[u8])> {
    let Opening::Verb(_, args_start) = find_verb(bytes, &VERBS) else { return None };
    let same = |verb: &[u8]| bytes.get(..verb.len()).is_some_and(|b| b.eq_ignore_ascii_case(verb));
    let (verb, ..) = VERBS.iter().find(|(verb, ..)| same(verb))?;
    let line = find_line_end(&bytes[args_start..], usize::MAX).ok()??;
    let blanks = line.args.iter().take_while(|byte| is_blank(byte)).count();
    Some((*verb, &line.args[blanks..]))
}

/// Whether the first byte allows the line to become a CONNECT.
///
/// Before authentication, any other first byte is an immediate authorization violation.
pub const fn may_be_connect(bytes: &[u8]) -> bool {
    matches!(bytes, [] | [b'C' | b'c', ..])
}

/// The fast path: a complete PUB or HPUB line in canonical form.
///
/// Returns `None` for anything else, including errors, which [`any_line`] handles. The function and
/// its helpers are inlined. Otherwise the helpers return their offsets through memory, which
/// measurably cost a quarter of the parse time.
#[inline(always)]
fn canonical_publish(bytes: &[u8], max_control_line: usize) -> Option<(Publish<'_>, usize)> {
    const PUB: u32 = u32::from_le_bytes(*b"pub ");
    const HPUB: u32 = u32::from_le_bytes(*b"hpub");
    let verb = u32::from_le_bytes(*bytes.first_chunk()?);
    // Setting bit 5 lowers the case of letters. It also turns NUL into a space, which is why the
    // guard tests the separator again.
    let (publish, start, line_len) = match verb | 0x2020_2020 {
        PUB if bytes[3] == b' ' => canonical_arguments(bytes, 4, canonical_size)?,
        HPUB if bytes.get(4) == Some(&b' ') => canonical_arguments(bytes, 5, canonical_sizes)?,
        _other => return None,
    };
    (line_len - 2 - start <= max_control_line).then_some((publish, line_len))
}

/// Parses the arguments that begin at `start`. Returns them, `start`, and the length of the line.
#[inline(always)]
fn canonical_arguments(
    bytes: &[u8],
    start: usize,
    sizes_at: impl Fn(&[u8], usize) -> Option<Sizes>,
) -> Option<(Publish<'_>, usize, usize)> {
    let subject_end = space_after_word(bytes, start)?;
    let subject = &bytes[start..subject_end];
    let (reply, Sizes { header_len, size, line_len }) = match sizes_at(bytes, subject_end + 1) {
        Some(sizes) => (None, sizes),
        None => {
            let reply_end = space_after_word(bytes, subject_end + 1)?;
            (Some(&bytes[subject_end + 1..reply_end]), sizes_at(bytes, reply_end + 1)?)
        }
    };
    let (subject, reply) = subjects(subject, reply).ok()?;
    Some((Publish { subject, reply, header_len, size }, start, line_len))
}

#[derive(Clone, Copy)]
enum Verb {
    Connect,
    Pub,
    Hpub,
    Sub,
    Unsub,
    Ping,
    Pong,
    Info,
    Ok,
    Err,
}

/// The flag says whether whitespace must follow the verb.
const VERBS: [VerbName<Verb>; 10] = [
    (b"PUB", Verb::Pub, true),
    (b"HPUB", Verb::Hpub, true),
    (b"SUB", Verb::Sub, true),
    (b"UNSUB", Verb::Unsub, true),
    (b"PING", Verb::Ping, false),
    (b"PONG", Verb::Pong, false),
    (b"CONNECT", Verb::Connect, false),
    (b"INFO", Verb::Info, false),
    (b"+OK", Verb::Ok, false),
    (b"-ERR", Verb::Err, true),
];

/// The general parser for any control line.
fn any_line(bytes: &[u8], max_control_line: usize) -> Step<'_> {
    let (verb, args_start) = match find_verb(bytes, &VERBS) {
        Opening::Verb(verb, args_start) => (verb, args_start),
        Opening::Unfinished => return Step::Incomplete,
        Opening::Unknown => return Step::Failed(ParseError::UnknownOperation),
    };
    match find_line_end(&bytes[args_start..], max_control_line) {
        Ok(Some(line)) => match operation(verb, line.args) {
            Ok(op) => Step::Op { op, line_len: args_start + line.len },
            Err(error) => Step::Failed(error),
        },
        Ok(None) => Step::Incomplete,
        Err(TooLong) => Step::Failed(ParseError::ControlLineTooLong { max: max_control_line }),
    }
}

fn operation(verb: Verb, args: &[u8]) -> Result<ClientOp<'_>, ParseError> {
    match verb {
        Verb::Connect => Ok(ClientOp::Connect(args.trim_ascii())),
        Verb::Pub => publish(args),
        Verb::Hpub => publish_with_headers(args),
        Verb::Sub => subscribe(args),
        Verb::Unsub => unsubscribe(args),
        Verb::Ping => Ok(ClientOp::Ping),
        Verb::Pong => Ok(ClientOp::Pong),
        Verb::Info if info::is_readable(args) => Ok(ClientOp::Info),
        Verb::Info => Err(ParseError::BadArguments),
        Verb::Ok => Ok(ClientOp::Ok),
        Verb::Err => Ok(ClientOp::Err(args.trim_ascii())),
    }
}

fn publish(args: &[u8]) -> Result<ClientOp<'_>, ParseError> {
    let words = words(args, is_blank)?;
    let (subject, reply, size) = match *words.as_slice() {
        [subject, size] => (subject, None, size),
        [subject, reply, size] => (subject, Some(reply), size),
        _ => return Err(ParseError::BadArguments),
    };
    let size = parse_size(size).ok_or(ParseError::BadArguments)?;
    let (subject, reply) = subjects(subject, reply).map_err(ParseError::InvalidSubject)?;
    Ok(ClientOp::Publish(Publish { subject, reply, header_len: None, size }))
}

fn publish_with_headers(args: &[u8]) -> Result<ClientOp<'_>, ParseError> {
    let words = words(args, is_blank)?;
    let (subject, reply, header_len, size) = match *words.as_slice() {
        [subject, header_len, size] => (subject, None, header_len, size),
        [subject, reply, header_len, size] => (subject, Some(reply), header_len, size),
        _ => return Err(ParseError::BadArguments),
    };
    let header_len = parse_size(header_len).ok_or(ParseError::BadArguments)?;
    let size = parse_size(size).ok_or(ParseError::BadArguments)?;
    if header_len > size {
        return Err(ParseError::BadArguments);
    }
    let (subject, reply) = subjects(subject, reply).map_err(ParseError::InvalidSubject)?;
    Ok(ClientOp::Publish(Publish { subject, reply, header_len: Some(header_len), size }))
}

fn subscribe(args: &[u8]) -> Result<ClientOp<'_>, ParseError> {
    let words = words(args, is_blank_or_cr)?;
    match *words.as_slice() {
        [subject, sid] => Ok(ClientOp::Subscribe { subject, queue: None, sid }),
        [subject, queue, sid] => Ok(ClientOp::Subscribe { subject, queue: Some(queue), sid }),
        _ => Err(ParseError::BadArguments),
    }
}

fn unsubscribe(args: &[u8]) -> Result<ClientOp<'_>, ParseError> {
    let words = words(args, is_blank_or_cr)?;
    match *words.as_slice() {
        [sid] => Ok(ClientOp::Unsubscribe { sid, max: 0 }),
        [sid, max] => {
            Ok(ClientOp::Unsubscribe { sid, max: u64::from(parse_size(max).unwrap_or(0)) })
        }
        _ => Err(ParseError::BadArguments),
    }
}

/// Splits up to four arguments. SUB and UNSUB also split at a lone CR; PUB and HPUB do not.
fn words(args: &[u8], is_separator: fn(&u8) -> bool) -> Result<Words<'_, 4>, ParseError> {
    Words::split(args, is_separator).ok_or(ParseError::BadArguments)
}

#[inline(always)]
fn subjects<'a>(
    subject: &'a [u8],
    reply: Option<&'a [u8]>,
) -> Result<(&'a Subject, Option<&'a Subject>), SubjectError> {
    Ok((Subject::parse(subject)?, reply.map(Subject::parse).transpose()?))
}

#[cfg(test)]
mod tests;
