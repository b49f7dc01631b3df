//! Message headers.
//!
//! A block is `NATS/1.0[ status[ text]]`, `Key: value` lines and an empty line, each ending in
//! CRLF. The broker forwards malformed blocks unchanged, so these functions never fail.
//!
//! Parse headers only with this module. If authorization missed a header that a later stage acts
//! on, such as a trace destination, that header would escape the permissions. For the same reason
//! the parser is as lenient as any client library. A bare LF ends a line, and so does the end of
//! the block.

const VERSION_LINE: &[u8] = b"NATS/1.0";

use super::encode::single_line;

/// The value of the first header called `key`, without the white space around it.
///
/// Keys are case-sensitive, as in nats-server.
pub fn value<'a>(block: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    lines(block).find_map(|line| line.strip_prefix(key)?.strip_prefix(b":")).map(<[u8]>::trim_ascii)
}

/// The header with the subject for trace events.
pub const TRACE_DEST: &str = "Nats-Trace-Dest";
/// The value of that header that disables tracing.
pub const TRACE_DISABLED: &[u8] = b"trace disabled";
/// The header with the hop id.
pub const TRACE_HOP: &str = "Nats-Trace-Hop";
/// The account in which an older nats-server would publish the trace events.
pub const TRACE_ORIGIN_ACCOUNT: &str = "Nats-Trace-Origin-Account";
/// The header that identifies the requester to a service in another account.
pub const REQUEST_INFO: &str = "Nats-Request-Info";

/// Whether a block may have a *directive*: a header that needs authorization or starts a trace.
/// Most blocks have none, and for them this is the only scan.
pub fn has_directives(block: &[u8]) -> bool {
    has_line_with(block, |start| is_nats_directive(start) || start.eq_ignore_ascii_case(b"tracepa"))
}

/// Like [`has_directives`], for an account without `msg_trace`, in which `traceparent` has no
/// effect.
#[inline]
pub fn has_nats_directives(block: &[u8]) -> bool {
    has_line_with(block, is_nats_directive)
}

/// Whether `is_match` accepts the first 7 bytes of any line after the version line.
#[inline]
fn has_line_with(block: &[u8], is_match: impl Fn(&[u8; 7]) -> bool) -> bool {
    memchr::memchr_iter(b'\n', block).filter_map(|end| block[end + 1..].first_chunk()).any(is_match)
}

/// Whether a line may be a header such as `Nats-Trace-Dest`, `Nats-Request-Info`, `Nats-Rollup` or
/// `Nats-Schedule`. The test for the dash is a shortcut that rejects most other lines.
#[inline]
fn is_nats_directive(start: &[u8; 7]) -> bool {
    start[4] == b'-'
        && [b"Nats-Tr", b"Nats-Re", b"Nats-Ro", b"Nats-Sc"]
            .iter()
            .any(|prefix| start.eq_ignore_ascii_case(*prefix))
}

/// Whether a block has a header, ignoring case as some clients do.
pub fn contains(block: &[u8], name: &str) -> bool {
    lines(block).any(|line| is_named(line, name))
}

/// Every trace destination in a block. If the header occurs twice, servers may disagree on which
/// value counts, so all values must be authorized.
pub fn trace_dests(block: &[u8]) -> impl Iterator<Item = &[u8]> {
    lines(block)
        .filter_map(|line| line.strip_prefix(TRACE_DEST.as_bytes())?.strip_prefix(b":"))
        .filter_map(|value| value.trim_ascii().split(|byte| *byte == b'\r').next())
        .filter(|dest| !dest.is_empty() && *dest != TRACE_DISABLED)
}

/// Whether a block names a trace destination.
pub fn requests_trace(block: &[u8]) -> bool {
    trace_dests(block).next().is_some()
}

/// The trace destination, if any.
pub fn trace_dest(block: &[u8]) -> Option<&[u8]> {
    value(block, TRACE_DEST.as_bytes()).filter(|subject| !subject.is_empty())
}

/// Whether a message is trace-only, and must not be delivered.
pub fn is_trace_only(block: &[u8]) -> bool {
    let only = value(block, b"Nats-Trace-Only").unwrap_or_default();
    let is_set = ["1", "true", "on"].iter().any(|on| only.eq_ignore_ascii_case(on.as_bytes()));
    is_set && trace_dest(block).is_some()
}

/// Whether the W3C `traceparent` header, in any case, has the sampled flag.
pub fn is_sampled(block: &[u8]) -> bool {
    let parent = lines(block).find_map(|line| {
        let (name, value) = line.split_at_checked(12)?;
        name.eq_ignore_ascii_case(b"traceparent:").then_some(value.trim_ascii())
    });
    let flags = parent.and_then(|parent| parent.rsplit(|byte| *byte == b'-').next());
    let flags = flags.and_then(|flags| std::str::from_utf8(flags).ok());
    flags.and_then(|flags| u8::from_str_radix(flags, 16).ok()).is_some_and(|flags| flags & 1 == 1)
}

/// The names and values of all headers, in their order.
pub fn pairs(block: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    lines(block).filter_map(|line| {
        let colon = memchr::memchr(b':', line)?;
        Some((&line[..colon], line[colon + 1..].trim_ascii()))
    })
}

/// Replaces all headers of this name with a single header, or appends the header if there is none.
pub fn set(block: &mut Vec<u8>, name: &str, value: &[u8]) {
    let mut out = Vec::with_capacity(block.len() + name.len() + value.len() + 4);
    rewrite(&mut out, block, name, Some(value));
    *block = out;
}

/// The header length and body of a message after [`set`].
pub fn with(body: &[u8], header_len: u32, name: &str, value: &[u8]) -> (u32, Vec<u8>) {
    rewrite_message(body, header_len, name, Some(value))
}

/// The header length and body of a message without any header of this name.
pub fn without(body: &[u8], header_len: u32, name: &str) -> (u32, Vec<u8>) {
    rewrite_message(body, header_len, name, None)
}

fn rewrite_message(
    body: &[u8],
    header_len: u32,
    name: &str,
    value: Option<&[u8]>,
) -> (u32, Vec<u8>) {
    let (block, payload) = body.split_at(header_len as usize);
    let mut out = Vec::with_capacity(body.len() + name.len() + value.map_or(0, <[u8]>::len) + 16);
    rewrite(&mut out, block, name, value);
    let header_len = u32::try_from(out.len()).unwrap_or(u32::MAX);
    out.extend_from_slice(payload);
    (header_len, out)
}

/// Copies `block` to `out`, with `value` as the only header called `name`, or without that header
/// if `value` is `None`. The copy is well-formed, so that every parser reads it the same way.
fn rewrite(out: &mut Vec<u8>, block: &[u8], name: &str, mut value: Option<&[u8]>) {
    let mut write_line = |parts: &[&[u8]]| {
        parts.iter().for_each(|part| single_line(out, part));
        out.extend_from_slice(b"\r\n");
    };
    let version = all_lines(block).next().filter(|line| line.starts_with(VERSION_LINE));
    write_line(&[version.unwrap_or(VERSION_LINE)]);
    for line in lines(block).filter(|line| !line.is_empty()) {
        if !is_named(line, name) {
            write_line(&[line]);
        } else if let Some(value) = value.take() {
            let has_space = line.get(name.len() + 1) == Some(&b' ');
            write_line(&[name.as_bytes(), if has_space { b": " } else { b":" }, value]);
        }
    }
    if let Some(value) = value {
        write_line(&[name.as_bytes(), b": ", value]);
    }
    write_line(&[]);
}

fn is_named(line: &[u8], name: &str) -> bool {
    line.split_at_checked(name.len()).is_some_and(|(key, rest)| {
        key.eq_ignore_ascii_case(name.as_bytes()) && rest.trim_ascii_start().starts_with(b":")
    })
}

/// The payload without its headers; empty if the message is shorter than `header_len`.
pub fn strip(message: &[u8], header_len: u32) -> &[u8] {
    message.get(header_len as usize..).unwrap_or_default()
}

/// The lines after the version line, without terminators.
pub fn lines(block: &[u8]) -> impl Iterator<Item = &[u8]> {
    all_lines(block).skip(1)
}

fn all_lines(block: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut start = 0;
    memchr::memchr_iter(b'\n', block).chain([block.len()]).map(move |end| {
        let line = &block[start..end];
        start = end + 1;
        line.strip_suffix(b"\r").unwrap_or(line)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(block: &str, key: &str, expected: Option<&str>) {
        let found = value(block.as_bytes(), key.as_bytes());
        assert_eq!(found, expected.map(str::as_bytes), "key {key:?} block {block:?}");
    }

    #[test]
    fn a_header_is_found_by_its_exact_key() {
        let block = "NATS/1.0\r\nA: 1\r\nAb:2\r\nc:  x: y \r\nA: 3\r\nEmpty:\r\n\r\n";
        check(block, "A", Some("1"));
        check(block, "Ab", Some("2"));
        check(block, "c", Some("x: y"));
        check(block, "Empty", Some(""));
        check(block, "C", None);
        check(block, "NATS/1.0", None);
    }

    #[test]
    fn malformed_block_has_no_headers() {
        for block in ["", "\r", "\r\n", "A: 1\r\n", "NATS/1.0 503\r\n\r\n"] {
            check(block, "A", None);
        }
    }

    #[test]
    fn trace_only_needs_a_destination_and_the_flag() {
        for (dest, only, expected) in [
            ("tr", "true", true),
            ("tr", " On ", true),
            ("tr", "1", true),
            ("tr", "false", false),
            ("", "true", false),
        ] {
            let block =
                format!("NATS/1.0\r\nNats-Trace-Dest:{dest}\r\nNats-Trace-Only:{only}\r\n\r\n");
            assert_eq!(is_trace_only(block.as_bytes()), expected, "{block:?}");
        }
        assert!(!is_trace_only(b"NATS/1.0\r\nNats-Trace-Only: true\r\n\r\n"));
    }

    #[test]
    fn set_replaces_or_appends() {
        let body = b"NATS/1.0\r\nA: 1\r\nB:2\r\n\r\nhi\r\n";
        let set = |name| with(body, 23, name, b"new");
        let expected = |text: &str, len| (len, text.as_bytes().to_vec());
        assert_eq!(set("A"), expected("NATS/1.0\r\nA: new\r\nB:2\r\n\r\nhi\r\n", 25));
        assert_eq!(set("C"), expected("NATS/1.0\r\nA: 1\r\nB:2\r\nC: new\r\n\r\nhi\r\n", 31));
    }

    #[test]
    fn set_replaces_headers_hidden_by_malformed_lines() {
        check("NATS/1.0\r\nA: 1", "A", Some("1"));
        let mut block = b"NATS/1.0\r\nX: y\nA: 1\r\n\r\na: 2\r\nA: 3".to_vec();
        set(&mut block, "A", b"new");
        assert_eq!(block, b"NATS/1.0\r\nX: y\r\nA: new\r\n\r\n");
    }

    #[test]
    fn sampled_is_the_lowest_traceparent_flag() {
        for (line, expected) in [
            ("traceparent: 00-4bf9-00f0-01", true),
            ("TraceParent:00-4bf9-00f0-03", true),
            ("traceparent: 00-4bf9-00f0-00", false),
            ("traceparent: 00-4bf9-00f0-", false),
            ("tracestate: 01", false),
        ] {
            let block = format!("NATS/1.0\r\n{line}\r\n\r\n");
            assert_eq!(is_sampled(block.as_bytes()), expected, "{line}");
        }
    }

    #[test]
    fn stripping_leaves_the_payload() {
        assert_eq!(strip(b"NATS/1.0\r\n\r\nhello", 12), b"hello");
        assert_eq!(strip(b"hello", 0), b"hello");
        assert_eq!(strip(b"hello", 9), b"");
    }
}
