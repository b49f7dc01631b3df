//! Protocol size limits.
//!
//! Constants named `DEFAULT` are configurable; the others are fixed.

/// The longest argument list of a control line, in bytes, unless `max_control_line` says otherwise.
pub const MAX_CONTROL_LINE_DEFAULT: usize = 4096;

/// The longest argument of a client's CONNECT, in bytes, on a server with an operator or an auth
/// callout, unless `max_connect_line` says otherwise.
pub const MAX_CONNECT_LINE_DEFAULT: u32 = 64 * 1024;

/// The largest message (headers and payload), in bytes, unless `max_payload` says otherwise.
pub const MAX_PAYLOAD_DEFAULT: u32 = 1024 * 1024;

/// Above this `max_payload`, in bytes, the server warns at start: large messages cost latency.
pub const MAX_PAYLOAD_WARN: u32 = 8 * 1024 * 1024;

/// A size on the wire has at most this many digits, leading zeros included.
///
/// So it always fits `u32`, and the parser needs no overflow check.
pub const SIZE_DIGITS_MAX: usize = 9;

/// The longest argument list of a control line between servers, in bytes.
///
/// That is enough for the longest subject that a client can send, an account name, and a long list
/// of queue groups.
pub const ROUTE_CONTROL_LINE_MAX: usize = 16 * MAX_CONTROL_LINE_DEFAULT;

/// The overhead of a control line: the longest operation with its separator (`CONNECT `) and CRLF.
pub const CONTROL_LINE_FRAME_MAX: usize = 8 + 2;

/// The buffer size needed for any control line that `max_control_line` allows.
pub const fn control_line_bytes_max(max_control_line: usize) -> usize {
    max_control_line.saturating_add(CONTROL_LINE_FRAME_MAX)
}

const _: () = assert!(SIZE_DIGITS_MAX == 9 && 999_999_999_u64 < 1 << 32, "a size fits u32");

/// The largest header block that a stream stores, in bytes.
pub const STORED_HEADERS_MAX: u32 = 65_535;

/// The largest message that a file stream stores, in bytes, as the stream's state counts them.
pub const FILE_MESSAGE_MAX: u64 = 32 << 20;

/// The header size of a no-responders (503) message.
#[must_use]
pub(crate) const fn no_responders_size(subject_len: usize) -> usize {
    "NATS/1.0 503\r\nNats-Subject: \r\n\r\n".len() + subject_len
}

/// An upper bound on the size of a no-responders message. `text_len` is the combined length of
/// reply, sid and subject.
#[must_use]
pub const fn no_responders_len_max(text_len: usize) -> usize {
    64 + no_responders_size(text_len)
}
