//! The parser for the route and gateway protocols.
//!
//! [`next`] parses one control line and is stateless. After a [`RouteOp::Message`] the caller
//! consumes [`Routed::size`] bytes and calls [`payload_end`].
//!
//! For example, `RMSG ACC orders.new + _INBOX.1 workers 5` is a message of 5 bytes in the account
//! `ACC`. The *indicator* `+` says that a reply subject and a list of queue groups follow; `|`
//! introduces a list without a reply subject. A route that is dedicated to one account omits the
//! account, and the caller says which form to expect.
//!
//! Invariant: the result does not depend on how the input is fragmented. Parsed names contain no
//! whitespace.

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::limits::ROUTE_CONTROL_LINE_MAX;
use ringmesh_base::subject::Subject;

use super::client;
use super::line::{
    Opening, Sizes, TooLong, VerbName, Words, canonical_size, canonical_sizes, find_line_end,
    find_verb, is_blank_or_cr, parse_size, space_after_word,
};
use super::resume::SessionLine;

mod backlog;
mod encode;
mod leaf;
mod naming;
mod queues;

pub use backlog::{Backlog, Recipients, encode_backlog};
pub use encode::{RoutedHead, encode_interest, encode_leaf_interest, interest_len_max};
pub use leaf::{next_of_leaf, next_of_leaf_handshake};
pub use naming::{RouteLane, ack_scope, node_hash, pool_index};
pub use queues::{QueueNames, Queues};

/// One operation of another server. All slices borrow the receive buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteOp<'a> {
    /// `CONNECT {json}`, with the unparsed JSON.
    Connect(&'a [u8]),
    /// `INFO {json}`, in the handshake and whenever something changes.
    Info(&'a [u8]),
    /// `RS+`, `RS-`, `LS+` or `LS-`.
    Interest(Interest<'a>),
    /// `RMSG`, `HMSG` or `LMSG`; the message follows in the stream.
    Message(Routed<'a>),
    /// `PING`.
    Ping,
    /// `PONG`.
    Pong,
    /// `+OK`, ignored.
    Ok,
    /// `+OK` with a report on slow recipients, by which the peer asks us to pause or resume our
    /// publishers. A Ringmesh extension.
    Backlog(Backlog<'a>),
    /// `+OK SESSION` or `+OK RESUMED`, a Ringmesh extension: see [`resume`](crate::resume).
    Session(SessionLine),
    /// `-ERR text`, which closes the connection with [`CloseReason::ParseError`].
    Err(&'a [u8]),
    /// `SUB`, `A+` or `A-`, which mean something to clients and gateways only.
    Ignored,
}

/// A change of a peer's interest.
///
/// All fields but `add` and `weight` form its key. A repeated `add` replaces the weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interest<'a> {
    /// Whether the interest is added or removed.
    pub add: bool,
    /// Whether the interest belongs to a leaf node of the peer.
    pub leaf: bool,
    /// The cluster of that leaf node, if it names one.
    pub origin: Option<&'a [u8]>,
    /// The account; `None` on a dedicated route.
    pub account: Option<&'a [u8]>,
    /// The filter, not validated.
    pub subject: &'a [u8],
    /// The queue group.
    pub queue: Option<&'a [u8]>,
    /// The number of queue members; 0 for plain interest and for removals.
    ///
    /// The value is untrusted and can reach 999,999,999, so no work may be proportional to it.
    pub weight: u32,
}

/// The control line of a message from another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Routed<'a> {
    /// The cluster of the leaf node that the message came through, if it names one.
    pub origin: Option<&'a [u8]>,
    /// The account; `None` on a dedicated route.
    pub account: Option<&'a [u8]>,
    /// The subject, not validated.
    pub subject: &'a [u8],
    /// The reply subject.
    pub reply: Option<&'a [u8]>,
    /// The queue groups to serve. Other groups do not receive the message.
    pub queues: Queues<'a>,
    /// Whether the line has a queue list, even an empty one.
    pub has_queue_list: bool,
    /// Plain subscriptions do not receive it. A Ringmesh extension, encoded as `||` or `++`.
    pub queues_only: bool,
    /// How many of the `size` bytes are headers; `None` for an RMSG, which has no headers.
    pub header_len: Option<u32>,
    /// The size of headers and payload, excluding the CRLF. Below 1,000,000,000; `max_payload` is
    /// enforced by the first server.
    pub size: u32,
}

impl<'a> Routed<'a> {
    /// The validated subject and reply. If either is invalid the message is dropped, but the
    /// connection stays: other accounts share it, and the peer may have laxer limits.
    #[inline]
    #[must_use]
    pub fn subjects(&self) -> Option<(&'a Subject, Option<&'a Subject>)> {
        Subject::with_reply(self.subject, self.reply).ok()
    }
}

/// The result of parsing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// A whole control line.
    Op {
        /// The operation.
        op: RouteOp<'a>,
        /// The line's length in bytes, with the line end.
        line_len: usize,
    },
    /// More input is needed.
    Incomplete,
    /// A fatal protocol error.
    Failed(RouteError),
}

/// A protocol error by a server, which closes its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// An unknown verb, or a payload without its CRLF.
    #[error("unknown protocol operation")]
    UnknownOperation,
    /// The arguments are longer than [`ROUTE_CONTROL_LINE_MAX`].
    #[error("maximum control line exceeded: more than {ROUTE_CONTROL_LINE_MAX} bytes")]
    ControlLineTooLong,
    /// A wrong number of arguments, or an invalid size.
    #[error("wrong number or form of arguments")]
    BadArguments,
}

impl RouteError {
    /// The reason under which the connection is reported as closed.
    pub const fn close_reason(self) -> CloseReason {
        match self {
            Self::UnknownOperation | Self::BadArguments => CloseReason::ProtocolViolation,
            Self::ControlLineTooLong => CloseReason::MaxControlLineExceeded,
        }
    }

    /// The `-ERR` to send before the close; wrong arguments close silently.
    pub const fn error(self) -> Option<ErrorText> {
        match self {
            Self::UnknownOperation => Some(ErrorText::UnknownProtocolOperation),
            Self::ControlLineTooLong => Some(ErrorText::MaxControlLineExceeded),
            Self::BadArguments => None,
        }
    }
}

/// Parses the control line at the start of `bytes`.
///
/// `accounts_in_lines` says whether the lines of this connection name the account. The arguments
/// are bound by [`ROUTE_CONTROL_LINE_MAX`].
#[inline(always)]
pub fn next(bytes: &[u8], accounts_in_lines: bool) -> Step<'_> {
    match canonical_message(bytes, accounts_in_lines) {
        Some((routed, line_len)) => Step::Op { op: RouteOp::Message(routed), line_len },
        None => any_line(bytes, accounts_in_lines),
    }
}

/// Like [`next`], for a route to nats-server up to 2.10.22, which lacks the capability `lnocu`.
///
/// Such a server names the origin cluster of a leaf node in `LS+`, but not in `LS-`. Its `LS-`
/// therefore has the arguments of `RS-`, and is parsed as `RS-`.
pub fn next_of_merged_route(bytes: &[u8], accounts_in_lines: bool) -> Step<'_> {
    const UNSUBSCRIBE: VerbName<Verb> = (b"LS-", Verb::Interest { add: false, leaf: false }, true);
    if bytes.get(..3).is_some_and(|verb| verb.eq_ignore_ascii_case(UNSUBSCRIBE.0)) {
        line_with(bytes, &[UNSUBSCRIBE], accounts_in_lines)
    } else {
        next(bytes, accounts_in_lines)
    }
}

/// Checks for the CRLF after a payload.
///
/// Returns true if it is present, and false if more input is needed.
///
/// # Errors
/// [`RouteError::UnknownOperation`] where something else follows; a bare LF is not enough here.
#[inline(always)]
pub const fn payload_end(bytes: &[u8]) -> Result<bool, RouteError> {
    match client::payload_end(bytes) {
        Ok(whole) => Ok(whole),
        Err(_no_line_end) => Err(RouteError::UnknownOperation),
    }
}

/// The fast path: a complete RMSG or HMSG line with single spaces and CRLF.
///
/// Returns `None` for anything else, including errors, which [`any_line`] handles.
#[inline(always)]
fn canonical_message(bytes: &[u8], accounts_in_lines: bool) -> Option<(Routed<'_>, usize)> {
    const RMSG: u32 = u32::from_le_bytes(*b"rmsg");
    const HMSG: u32 = u32::from_le_bytes(*b"hmsg");
    const START: usize = "RMSG ".len();
    let verb = u32::from_le_bytes(*bytes.first_chunk()?);
    if bytes.get(START - 1) != Some(&b' ') {
        return None;
    }
    // Setting bit 5 of each byte converts the four letters to lower case.
    let (routed, line_len) = match verb | 0x2020_2020 {
        RMSG => canonical_arguments(bytes, START, accounts_in_lines, canonical_size)?,
        HMSG => canonical_arguments(bytes, START, accounts_in_lines, canonical_sizes)?,
        _other => return None,
    };
    (line_len - 2 - START <= ROUTE_CONTROL_LINE_MAX).then_some((routed, line_len))
}

#[inline(always)]
fn canonical_arguments(
    bytes: &[u8],
    start: usize,
    accounts_in_lines: bool,
    sizes_at: impl Fn(&[u8], usize) -> Option<Sizes>,
) -> Option<(Routed<'_>, usize)> {
    let (account, subject_start) = if accounts_in_lines {
        let end = space_after_word(bytes, start)?;
        (Some(&bytes[start..end]), end + 1)
    } else {
        (None, start)
    };
    let subject_end = space_after_word(bytes, subject_start)?;
    let subject = &bytes[subject_start..subject_end];
    let at = subject_end + 1;
    // After the subject come the sizes alone, or a reply subject and the sizes, or a queue list.
    // `sizes_at` succeeds only where the rest of the line is nothing but the sizes.
    let (target, sizes) = match sizes_at(bytes, at) {
        Some(sizes) => (Target::default(), sizes),
        None => {
            let end = space_after_word(bytes, at)?;
            match sizes_at(bytes, end + 1) {
                Some(sizes) => (Target::reply(&bytes[at..end]), sizes),
                None => canonical_queues(bytes, at, end, sizes_at)?,
            }
        }
    };
    let Sizes { header_len, size, line_len } = sizes;
    Some((target.of(None, account, subject, header_len, size), line_len))
}

/// Parses a queue list whose indicator is `bytes[at..end]`, and the sizes that end the line.
#[inline]
fn canonical_queues(
    bytes: &[u8],
    at: usize,
    end: usize,
    sizes_at: impl Fn(&[u8], usize) -> Option<Sizes>,
) -> Option<(Target<'_>, Sizes)> {
    let indicator = &bytes[at..end];
    let (reply, start) = match indicator {
        b"|" | b"||" => (None, end + 1),
        b"+" | b"++" => {
            let reply_end = space_after_word(bytes, end + 1)?;
            (Some(&bytes[end + 1..reply_end]), reply_end + 1)
        }
        _no_indicator => return None,
    };
    let mut here = start;
    let mut end = start;
    let sizes = loop {
        match sizes_at(bytes, here) {
            Some(sizes) => break sizes,
            None => end = space_after_word(bytes, here)?,
        }
        here = end + 1;
    };
    let queues = Queues::new(&bytes[start..end]);
    let queues_only = indicator.len() == 2;
    Some((Target { reply, queues, has_queue_list: true, queues_only }, sizes))
}

/// The part of a line between the subject and the sizes.
#[derive(Clone, Copy, Default)]
struct Target<'a> {
    reply: Option<&'a [u8]>,
    queues: Queues<'a>,
    has_queue_list: bool,
    queues_only: bool,
}

impl<'a> Target<'a> {
    #[inline(always)]
    fn reply(reply: &'a [u8]) -> Self {
        Self { reply: Some(reply), ..Self::default() }
    }

    /// Parses the words between the subject and the sizes. A single word is always a reply subject,
    /// even if it is `+` or `|`. With more words, the first must be an indicator.
    fn parse(mut words: &'a [u8]) -> Result<Self, RouteError> {
        let Some(first) = take_word(&mut words) else { return Ok(Self::default()) };
        let Some(second) = take_word(&mut { words }) else { return Ok(Self::reply(first)) };
        let reply = match first {
            b"|" | b"||" => None,
            b"+" | b"++" => {
                take_word(&mut words);
                Some(second)
            }
            _no_indicator => return Err(RouteError::BadArguments),
        };
        let queues = Queues::new(trim_blanks(words));
        Ok(Self { reply, queues, has_queue_list: true, queues_only: first.len() == 2 })
    }

    #[inline(always)]
    fn of(
        self,
        origin: Option<&'a [u8]>,
        account: Option<&'a [u8]>,
        subject: &'a [u8],
        header_len: Option<u32>,
        size: u32,
    ) -> Routed<'a> {
        let Self { reply, queues, has_queue_list, queues_only } = self;
        Routed {
            origin,
            account,
            subject,
            reply,
            queues,
            has_queue_list,
            queues_only,
            header_len,
            size,
        }
    }
}

/// What a verb says about its line. `headers` means that the line has a header length, and `leaf`
/// that it begins with the origin cluster of a leaf node.
#[derive(Clone, Copy)]
enum Verb {
    Interest { add: bool, leaf: bool },
    Message { headers: bool, leaf: bool },
    Ping,
    Pong,
    Info,
    Connect,
    Ok,
    Err,
    Ignored,
}

/// Each verb's name, its meaning, and whether whitespace must follow it.
///
/// PUB and HPUB are omitted: nats-server ignores them on routes, and never sends them.
const VERBS: [VerbName<Verb>; 17] = [
    (b"RS+", Verb::Interest { add: true, leaf: false }, true),
    (b"RS-", Verb::Interest { add: false, leaf: false }, true),
    (b"RMSG", Verb::Message { headers: false, leaf: false }, true),
    (b"HMSG", Verb::Message { headers: true, leaf: false }, true),
    (b"LMSG", Verb::Message { headers: true, leaf: true }, true),
    (b"LS+", Verb::Interest { add: true, leaf: true }, true),
    (b"LS-", Verb::Interest { add: false, leaf: true }, true),
    (b"PING", Verb::Ping, false),
    (b"PONG", Verb::Pong, false),
    (b"INFO", Verb::Info, false),
    (b"CONNECT", Verb::Connect, false),
    (b"+OK", Verb::Ok, false),
    (b"-ERR", Verb::Err, true),
    (b"UNSUB", Verb::Interest { add: false, leaf: false }, true),
    (b"SUB", Verb::Ignored, true),
    (b"A+", Verb::Ignored, true),
    (b"A-", Verb::Ignored, true),
];

/// The general parser for any control line.
fn any_line(bytes: &[u8], accounts_in_lines: bool) -> Step<'_> {
    line_with(bytes, &VERBS, accounts_in_lines)
}

/// Parses a control line with the given verb table.
fn line_with<'a>(bytes: &'a [u8], verbs: &[VerbName<Verb>], accounts_in_lines: bool) -> Step<'a> {
    line_within(bytes, verbs, accounts_in_lines, ROUTE_CONTROL_LINE_MAX)
}

/// Like [`line_with`], for arguments of at most `args_max` bytes.
fn line_within<'a>(
    bytes: &'a [u8],
    verbs: &[VerbName<Verb>],
    accounts_in_lines: bool,
    args_max: usize,
) -> Step<'a> {
    let (verb, args_start) = match find_verb(bytes, verbs) {
        Opening::Verb(verb, args_start) => (verb, args_start),
        Opening::Unfinished => return Step::Incomplete,
        Opening::Unknown => return Step::Failed(RouteError::UnknownOperation),
    };
    match find_line_end(&bytes[args_start..], args_max) {
        Ok(Some(line)) => match operation(verb, line.args, accounts_in_lines) {
            Ok(op) => Step::Op { op, line_len: args_start + line.len },
            Err(error) => Step::Failed(error),
        },
        Ok(None) => Step::Incomplete,
        Err(TooLong) => Step::Failed(RouteError::ControlLineTooLong),
    }
}

fn operation(verb: Verb, args: &[u8], accounts: bool) -> Result<RouteOp<'_>, RouteError> {
    match verb {
        Verb::Interest { add, leaf } => interest(args, add, leaf, accounts).map(RouteOp::Interest),
        Verb::Message { headers, leaf } => {
            message(args, headers, leaf, accounts).map(RouteOp::Message)
        }
        Verb::Ping => Ok(RouteOp::Ping),
        Verb::Pong => Ok(RouteOp::Pong),
        Verb::Info => Ok(RouteOp::Info(args.trim_ascii())),
        Verb::Connect => Ok(RouteOp::Connect(args.trim_ascii())),
        Verb::Ok => Ok(backlog::parse(args)
            .or_else(|| SessionLine::parse(args).map(RouteOp::Session))
            .unwrap_or(RouteOp::Ok)),
        Verb::Err => Ok(RouteOp::Err(args.trim_ascii())),
        Verb::Ignored => Ok(RouteOp::Ignored),
    }
}

/// Origin, account, subject, queue and weight.
const INTEREST_WORDS_MAX: usize = 5;

fn interest(
    args: &[u8],
    add: bool,
    leaf: bool,
    accounts: bool,
) -> Result<Interest<'_>, RouteError> {
    let words =
        Words::<INTEREST_WORDS_MAX>::split(args, is_blank_or_cr).ok_or(RouteError::BadArguments)?;
    let mut words = words.as_slice();
    let mut head = || words.split_off_first().copied().ok_or(RouteError::BadArguments);
    let origin = if leaf { named_origin(head()?) } else { None };
    let account = if accounts { Some(head()?) } else { None };
    let subject = head()?;
    let (queue, weight) = match *words {
        [] => (None, 0),
        [queue, weight] if add => (Some(queue), parse_size(weight).unwrap_or(0)),
        [queue] if !add => (Some(queue), 0),
        _ => return Err(RouteError::BadArguments),
    };
    Ok(Interest { add, leaf, origin, account, subject, queue, weight })
}

fn message(
    mut args: &[u8],
    headers: bool,
    leaf: bool,
    accounts: bool,
) -> Result<Routed<'_>, RouteError> {
    let mut head = || take_word(&mut args).ok_or(RouteError::BadArguments);
    let origin = if leaf { named_origin(head()?) } else { None };
    let account = if accounts { Some(head()?) } else { None };
    let subject = head()?;
    let mut tail = || {
        let word = take_last_word(&mut args).and_then(parse_size);
        word.ok_or(RouteError::BadArguments)
    };
    let size = tail()?;
    let header_len = if headers { Some(tail()?) } else { None };
    if header_len.is_some_and(|header_len| header_len > size) {
        return Err(RouteError::BadArguments);
    }
    Ok(Target::parse(args)?.of(origin, account, subject, header_len, size))
}

/// A leaf node without a cluster is called `_`.
fn named_origin(word: &[u8]) -> Option<&[u8]> {
    (word != b"_").then_some(word)
}

fn trim_blanks(words: &[u8]) -> &[u8] {
    let is_word = |byte: &u8| !is_blank_or_cr(byte);
    match (words.iter().position(is_word), words.iter().rposition(is_word)) {
        (Some(first), Some(last)) => &words[first..=last],
        (None, _) | (_, None) => &[],
    }
}

/// Takes the first word from `args`.
fn take_word<'a>(args: &mut &'a [u8]) -> Option<&'a [u8]> {
    let start = args.iter().position(|byte| !is_blank_or_cr(byte))?;
    let rest = &args[start..];
    let len = rest.iter().position(is_blank_or_cr).unwrap_or(rest.len());
    let (word, rest) = rest.split_at(len);
    *args = rest;
    Some(word)
}

/// Takes the last word from `args`.
fn take_last_word<'a>(args: &mut &'a [u8]) -> Option<&'a [u8]> {
    let end = args.iter().rposition(|byte| !is_blank_or_cr(byte))? + 1;
    let start = args[..end].iter().rposition(is_blank_or_cr).map_or(0, |at| at + 1);
    let word = &args[start..end];
    *args = &args[..start];
    Some(word)
}

#[cfg(test)]
mod tests;
