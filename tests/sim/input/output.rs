//! Parses and validates the server's output.

use ringmesh_ring::sim::PeerEnd;

/// The output without INFO and PING, which are asynchronous.
pub struct Output {
    /// Lines, each with its payload.
    ops: Vec<Vec<u8>>,
    /// How the connection ended, if the server ended it.
    pub end: Option<PeerEnd>,
}

/// Errors that close the connection.
const FATAL_ERRORS: &[&str] = &[
    "Unknown Protocol Operation",
    "maximum control line exceeded",
    "Maximum Payload Violation",
    "invalid client protocol",
    "no responders requires headers support",
    "Authorization Violation",
];

/// Prefixes of errors that leave the connection open.
const NON_FATAL_ERRORS: &[&str] =
    &["Invalid Subject", "Invalid Publish Subject", "Permissions Violation for "];

impl Output {
    /// Splits the output into operations.
    ///
    /// # Panics
    /// On invalid server output.
    #[track_caller]
    pub fn parse(mut bytes: &[u8], end: Option<PeerEnd>) -> Self {
        assert!(bytes.starts_with(b"INFO {"), "INFO comes first");
        let mut ops = Vec::new();
        // The server's first PING may be partly received.
        while !b"PING\r\n".starts_with(bytes) {
            let (op, rest) = bytes.split_at(len(bytes));
            if !op.starts_with(b"INFO ") && op != b"PING\r\n" {
                ops.push(op.to_vec());
            }
            bytes = rest;
        }
        // Between two responses, messages are ordered only within a subscription.
        for messages in ops.chunk_by_mut(|one, other| is_message(one) && is_message(other)) {
            messages.sort_by(|one, other| sid(one).cmp(sid(other)));
        }
        let received = Self { ops, end };
        received.check_errors();
        received
    }

    /// The escaped output, for comparison and display.
    pub fn shown(&self) -> String {
        self.ops.concat().escape_ascii().to_string()
    }

    /// The number of PONGs.
    pub fn pongs(&self) -> usize {
        self.ops.iter().filter(|op| *op == b"PONG\r\n").count()
    }

    pub fn messages(&self) -> usize {
        let is_message = |op: &&Vec<u8>| op.starts_with(b"MSG ") || op.starts_with(b"HMSG ");
        self.ops.iter().filter(is_message).count()
    }

    pub fn errors(&self) -> usize {
        self.ops.iter().filter(|op| error(op).is_some()).count()
    }

    /// The `-ERR` that came right before the close. `Invalid Publish Subject` is fatal for a
    /// control character but not for a pedantic client's wildcard, so it counts if `expected`.
    pub fn last_error(&self, expected: Option<&str>) -> Option<&str> {
        let text = error(self.ops.last()?)?;
        (FATAL_ERRORS.contains(&text) || expected == Some(text)).then_some(text)
    }

    /// Checks that every error is documented and that nothing follows a fatal one.
    #[track_caller]
    fn check_errors(&self) {
        for (at, text) in self.ops.iter().map(|op| error(op)).enumerate() {
            let Some(text) = text else { continue };
            let is_last = at + 1 == self.ops.len() && self.end.is_some();
            let is_known = FATAL_ERRORS.contains(&text) && is_last
                || NON_FATAL_ERRORS.iter().any(|words| text.starts_with(words));
            assert!(is_known, "-ERR '{text}'");
        }
    }
}

fn is_message(op: &[u8]) -> bool {
    op.starts_with(b"MSG ") || op.starts_with(b"HMSG ")
}

/// The id of the subscription that a message is for.
fn sid(message: &[u8]) -> &[u8] {
    message.split(|byte| *byte == b' ').nth(2).unwrap_or_default()
}

fn error(op: &[u8]) -> Option<&str> {
    let text = op.strip_prefix(b"-ERR '")?.strip_suffix(b"'\r\n")?;
    Some(std::str::from_utf8(text).expect("errors are text"))
}

/// The length of the first operation in `bytes`.
#[track_caller]
fn len(bytes: &[u8]) -> usize {
    let end = bytes.iter().position(|byte| *byte == b'\n').expect("whole lines") + 1;
    let line = bytes[..end].strip_suffix(b"\r\n").expect("CRLF behind a line");
    let words: Vec<_> = line.split(|byte| *byte == b' ').collect();
    let shown = line.escape_ascii();
    match words[..] {
        [b"INFO", ..] | [b"PING"] | [b"PONG"] | [b"+OK"] | [b"-ERR", ..] => end,
        [b"MSG", _subject, _sid, size] | [b"MSG", _subject, _sid, _, size] => {
            message(bytes, end, number(size))
        }
        [b"HMSG", _subject, _sid, headers, size] | [b"HMSG", _subject, _sid, _, headers, size] => {
            assert!(number(headers) <= number(size), "{shown}");
            message(bytes, end, number(size))
        }
        _ => panic!("unexpected server output: {shown}"),
    }
}

#[track_caller]
fn message(bytes: &[u8], start: usize, size: usize) -> usize {
    let end = start + size;
    assert_eq!(bytes.get(end..end + 2), Some(&b"\r\n"[..]), "CRLF behind a payload");
    end + 2
}

#[track_caller]
fn number(word: &[u8]) -> usize {
    std::str::from_utf8(word).unwrap().parse().expect("a size")
}
