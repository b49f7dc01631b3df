//! Parsing and writing of JetStream's message headers.

use std::io::Write;
use std::sync::LazyLock;
use std::time::Duration;

use memchr::memmem::Finder;
use ringmesh_proto::encode::{decimal, single_line};
use ringmesh_proto::headers;
use ringmesh_ring::WallTime;
use ringmesh_routing::router::Delivered;

use crate::error::{ApiError, TTL_INVALID};
use crate::json::Stamp;
use crate::time::{SECOND, duration};

/// The headers that control how a message is stored. The first occurrence of each wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PublishHeaders<'a> {
    pub(crate) msg_id: Option<&'a [u8]>,
    pub(crate) stream: Option<&'a [u8]>,
    pub(crate) last_seq: Option<&'a [u8]>,
    pub(crate) last_subject_seq: Option<&'a [u8]>,
    pub(crate) last_subject: Option<&'a [u8]>,
    pub(crate) last_msg_id: Option<&'a [u8]>,
    pub(crate) ttl: Option<&'a [u8]>,
    pub(crate) rollup: Option<&'a [u8]>,
    pub(crate) increment: Option<&'a [u8]>,
    pub(crate) counter_sources: Option<&'a [u8]>,
    pub(crate) batch: Option<&'a [u8]>,
    pub(crate) batch_seq: Option<&'a [u8]>,
    pub(crate) batch_commit: Option<&'a [u8]>,
    pub(crate) schedule: Option<&'a [u8]>,
    pub(crate) schedule_zone: Option<&'a [u8]>,
    pub(crate) schedule_target: Option<&'a [u8]>,
    pub(crate) schedule_source: Option<&'a [u8]>,
    pub(crate) schedule_ttl: Option<&'a [u8]>,
    pub(crate) schedule_rollup: Option<&'a [u8]>,
    /// The schedule that produced the message, and its next firing time.
    pub(crate) scheduler: Option<&'a [u8]>,
    pub(crate) schedule_next: Option<&'a [u8]>,
    pub(crate) source: Option<&'a [u8]>,
    /// Set if the message records a removal: it has `Nats-Marker-Reason`, or `KV-Operation: PURGE`.
    /// When such a message expires, the stream writes no delete marker for it.
    pub(crate) marker: Option<&'a [u8]>,
}

impl<'a> PublishHeaders<'a> {
    /// Parses a header block in one pass.
    #[inline]
    pub(crate) fn of(block: &'a [u8]) -> Self {
        if block.is_empty() { Self::default() } else { Self::parse(block) }
    }

    fn parse(block: &'a [u8]) -> Self {
        let mut headers = Self::default();
        for line in headers::lines(block) {
            if let Some(operation) = line.strip_prefix(b"KV-Operation:") {
                let purge =
                    Some(operation.trim_ascii_start()).filter(|operation| operation == b"PURGE");
                headers.marker = headers.marker.or(purge);
            }
            let Some(rest) = line.strip_prefix(b"Nats-") else { continue };
            let Some(colon) = rest.iter().position(|byte| *byte == b':') else { continue };
            let value = rest[colon + 1..].trim_ascii_start();
            let field = match &rest[..colon] {
                b"Msg-Id" => &mut headers.msg_id,
                b"Expected-Stream" => &mut headers.stream,
                b"Expected-Last-Sequence" => &mut headers.last_seq,
                b"Expected-Last-Subject-Sequence" => &mut headers.last_subject_seq,
                b"Expected-Last-Subject-Sequence-Subject" => &mut headers.last_subject,
                b"Expected-Last-Msg-Id" => &mut headers.last_msg_id,
                b"TTL" => &mut headers.ttl,
                b"Rollup" => &mut headers.rollup,
                b"Incr" => &mut headers.increment,
                b"Counter-Sources" => &mut headers.counter_sources,
                b"Batch-Id" => &mut headers.batch,
                b"Batch-Sequence" => &mut headers.batch_seq,
                b"Batch-Commit" => &mut headers.batch_commit,
                b"Schedule" => &mut headers.schedule,
                b"Schedule-Time-Zone" => &mut headers.schedule_zone,
                b"Schedule-Target" => &mut headers.schedule_target,
                b"Schedule-Source" => &mut headers.schedule_source,
                b"Schedule-TTL" => &mut headers.schedule_ttl,
                b"Schedule-Rollup" => &mut headers.schedule_rollup,
                b"Scheduler" => &mut headers.scheduler,
                b"Schedule-Next" => &mut headers.schedule_next,
                b"Stream-Source" => &mut headers.source,
                b"Marker-Reason" => &mut headers.marker,
                _ => continue,
            };
            field.get_or_insert(value);
        }
        headers.rollup = headers.rollup.map(canonical_rollup);
        headers.without_empty_values()
    }

    /// An empty value counts as absent. Otherwise all messages with an empty id are duplicates.
    fn without_empty_values(mut self) -> Self {
        for field in [
            &mut self.msg_id,
            &mut self.stream,
            &mut self.last_seq,
            &mut self.last_subject_seq,
            &mut self.last_subject,
            &mut self.last_msg_id,
            &mut self.ttl,
            &mut self.rollup,
            &mut self.increment,
            &mut self.batch,
            &mut self.source,
            &mut self.marker,
        ] {
            field.take_if(|value| value.is_empty());
        }
        self
    }
}

/// The lowercase form of a valid `Nats-Rollup` value, which is case-insensitive.
fn canonical_rollup(value: &[u8]) -> &[u8] {
    let valid: [&[u8]; 2] = [b"sub", b"all"];
    valid.into_iter().find(|valid| valid.eq_ignore_ascii_case(value)).unwrap_or(value)
}

/// Removes `Nats-Request-Info`, which service imports add and streams must not store.
pub(crate) fn strip_request_info(message: &mut Delivered) {
    static BEFORE: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\r\nNats-Request-Info:"));
    const EMPTY: &[u8] = b"NATS/1.0\r\n\r\n";
    let block = &message.body[..message.header_len as usize];
    let Some(at) = BEFORE.find(block) else { return };
    let Some(len) = memchr::memmem::find(&block[at + 2..], b"\r\n") else { return };
    let left = [&block[..at], &block[at + 2 + len..]].concat();
    let left = if left == EMPTY { &[][..] } else { &left };
    let payload = &message.body[message.header_len as usize..];
    message.header_len = u32::try_from(left.len()).unwrap_or(0);
    message.body = [left, payload].concat().into();
}

/// Appends a header to a message. Returns the new header length and body.
pub(crate) fn with_header(
    body: &[u8],
    header_len: u32,
    name: &str,
    value: &str,
) -> (u32, Box<[u8]>) {
    let (block, payload) = body.split_at(header_len as usize);
    let mut out = Vec::with_capacity(body.len() + name.len() + value.len() + 16);
    let header_len = extend_headers(&mut out, block, |lines| line(lines, name, value));
    out.extend_from_slice(payload);
    (header_len, out.into())
}

/// Parses a decimal header value.
pub(crate) fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// A per-message TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ttl {
    /// Exempt from `max_age`. Other limits still apply.
    Never,
    /// Whole seconds.
    After(Duration),
}

/// Parses `never` in any case, a number of seconds, or a duration such as `1h30m`.
pub(crate) fn ttl(text: &[u8]) -> Result<Ttl, ApiError> {
    let text = std::str::from_utf8(text).map_err(|_| TTL_INVALID)?.trim();
    if text.eq_ignore_ascii_case("never") {
        return Ok(Ttl::Never);
    }
    let seconds = match text.parse::<u64>() {
        Ok(seconds) => seconds,
        Err(_) => duration(text).ok_or(TTL_INVALID)?.as_secs(),
    };
    match seconds.checked_mul(SECOND) {
        Some(1..) => Ok(Ttl::After(Duration::from_secs(seconds))),
        Some(0) | None => Err(TTL_INVALID),
    }
}

/// Appends `block` extended by the lines from `write`. Returns the new block's length.
pub(crate) fn extend_headers(
    out: &mut Vec<u8>,
    block: &[u8],
    write: impl FnOnce(&mut Vec<u8>),
) -> u32 {
    let from = out.len();
    let lines = block.strip_suffix(b"\r\n").unwrap_or(block);
    out.extend_from_slice(if lines.is_empty() { b"NATS/1.0\r\n" } else { lines });
    write(out);
    out.extend_from_slice(b"\r\n");
    u32::try_from(out.len() - from).unwrap_or(u32::MAX)
}

pub(crate) fn line(out: &mut Vec<u8>, name: &str, value: &(impl AsRef<[u8]> + ?Sized)) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    single_line(out, value.as_ref());
    out.extend_from_slice(b"\r\n");
}

pub(crate) fn number_line(out: &mut Vec<u8>, name: &str, value: u64) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    decimal(out, value);
    out.extend_from_slice(b"\r\n");
}

/// Writes the stream, subject, sequence and timestamp headers.
pub(crate) fn write_origin_headers(
    out: &mut Vec<u8>,
    stream: &str,
    subject: &[u8],
    seq: u64,
    time: WallTime,
) {
    line(out, "Nats-Stream", stream);
    line(out, "Nats-Subject", subject);
    number_line(out, "Nats-Sequence", seq);
    write!(out, "Nats-Time-Stamp: {}\r\n", Stamp(time)).expect("a vector has no size limit");
}

/// Whether `Nats-Required-Api-Level` is absent or at most `ours`.
pub(crate) fn has_level(block: &[u8], ours: u64) -> bool {
    let level = headers::value(block, b"Nats-Required-Api-Level");
    level.is_none_or(|text| number(text).is_some_and(|level| level <= ours))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_is_any_positive_duration_in_the_notation_of_go() {
        for text in ["5", "+5s", "5000000µs", "0m5.5s"] {
            let found = ttl(text.as_bytes());
            assert!(matches!(found, Ok(Ttl::After(span)) if span.as_secs() == 5), "{text}");
        }
        for text in ["-5s", "5x", "0s"] {
            assert!(ttl(text.as_bytes()).is_err(), "{text}");
        }
    }

    #[test]
    fn header_names_are_case_sensitive_and_the_first_wins() {
        let block = b"NATS/1.0\r\nNats-Msg-Id:  a b \r\nNats-Msg-Id: c\r\nnats-ttl: 1\r\n\
                      Nats-Rollup:sub\r\n\r\n";
        let expected = PublishHeaders {
            msg_id: Some(b"a b "),
            rollup: Some(b"sub"),
            ..PublishHeaders::default()
        };
        assert_eq!(PublishHeaders::of(block), expected);
        assert_eq!(PublishHeaders::of(b""), PublishHeaders::default());
    }

    #[test]
    fn ttls_are_whole_seconds() {
        let check = |text: &str, expected: Option<Ttl>| {
            assert_eq!(ttl(text.as_bytes()).ok(), expected, "{text}");
        };
        check("never", Some(Ttl::Never));
        check("Never", Some(Ttl::Never));
        check("2", Some(Ttl::After(Duration::from_secs(2))));
        check("1m30s", Some(Ttl::After(Duration::from_secs(90))));
        check("1.9s", Some(Ttl::After(Duration::from_secs(1))));
        for text in ["", "0", "-1", "500ms", "abc", "1x"] {
            check(text, None);
        }
    }

    #[test]
    fn request_info_is_stripped_before_storing() {
        let check = |block: &str, expected: &str| {
            let mut message = Delivered {
                subscription: crate::bus::Subscription::Stream(0).id(),
                account: ringmesh_base::ids::AccountId::GLOBAL,
                subject: Box::default(),
                reply: None,
                header_len: u32::try_from(block.len()).unwrap(),
                body: format!("{block}hi\r\n").into_bytes().into(),
                requester: None,
                principal: ringmesh_auth::permissions::Principal::User,
                traced: None,
            };
            strip_request_info(&mut message);
            assert_eq!(&*message.body, format!("{expected}hi\r\n").as_bytes());
            assert_eq!(message.header_len as usize, expected.len());
        };
        let info = "Nats-Request-Info: {\"acc\":\"A\"}\r\n";
        check(&format!("NATS/1.0\r\n{info}\r\n"), "");
        check(&format!("NATS/1.0\r\nA: b\r\n{info}\r\n"), "NATS/1.0\r\nA: b\r\n\r\n");
        check(&format!("NATS/1.0\r\n{info}A: b\r\n\r\n"), "NATS/1.0\r\nA: b\r\n\r\n");
        check("NATS/1.0\r\nA: b\r\n\r\n", "NATS/1.0\r\nA: b\r\n\r\n");
        check("", "");
    }
}
