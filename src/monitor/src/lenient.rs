//! Tolerates unescaped characters in request lines, as in `/subsz?subs=1&test=foo.>`.
//!
//! nats-server accepts them, but hyper rejects such requests before our handler runs. This adapter
//! percent-encodes them first.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// A stream that percent-encodes request lines as they are read. Assumes requests have no body.
pub(super) struct Lenient<S> {
    stream: S,
    state: RequestPart,
    /// Encoded bytes that did not fit in the caller's buffer.
    rest: Vec<u8>,
}

/// The part of a request that the next byte belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestPart {
    RequestLine,
    Header {
        /// Whether the line is empty so far, apart from CR. An empty line ends the request.
        is_empty: bool,
    },
}

impl<S> Lenient<S> {
    pub(super) const fn new(stream: S) -> Self {
        Self { stream, state: RequestPart::RequestLine, rest: Vec::new() }
    }
}

impl RequestPart {
    /// Appends `byte`, encoded if necessary, and advances the state.
    fn push(&mut self, byte: u8, out: &mut Vec<u8>) {
        let is_escaped = *self == Self::RequestLine && !is_passed_through(byte);
        if is_escaped {
            out.extend_from_slice(format!("%{byte:02X}").as_bytes());
        } else {
            out.push(byte);
        }
        *self = match (*self, byte) {
            (Self::RequestLine, b'\n') => Self::Header { is_empty: true },
            (Self::Header { is_empty: true }, b'\n') => Self::RequestLine,
            (Self::Header { .. }, b'\n') => Self::Header { is_empty: true },
            (state @ (Self::RequestLine | Self::Header { .. }), b'\r') => state,
            (Self::Header { .. }, _) => Self::Header { is_empty: false },
            (Self::RequestLine, _) => Self::RequestLine,
        };
    }
}

/// Whether a byte is passed through unencoded. Control characters are passed through, so that hyper
/// still rejects them.
const fn is_passed_through(byte: u8) -> bool {
    !matches!(byte, b'"' | b'<' | b'>' | b'\\' | b'^' | b'`' | b'{' | b'|' | b'}' | 0x80..)
}

impl<S: AsyncRead + Unpin> AsyncRead for Lenient<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, state, rest } = &mut *self;
        if rest.is_empty() {
            let mut bytes = [0; 1024];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(Pin::new(stream).poll_read(context, &mut read))?;
            read.filled().iter().for_each(|byte| state.push(*byte, rest));
        }
        let len = rest.len().min(buffer.remaining());
        buffer.put_slice(&rest[..len]);
        rest.drain(..len);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_request_lines_are_escaped() {
        let mut state = RequestPart::RequestLine;
        let mut out = Vec::new();
        let requests = "GET /a?b=\"c>é%3E HTTP/1.1\r\nX: <y>\r\n\r\nGET /|\r\n\r\n";
        requests.bytes().for_each(|byte| state.push(byte, &mut out));
        let expected = "GET /a?b=%22c%3E%C3%A9%3E HTTP/1.1\r\nX: <y>\r\n\r\nGET /%7C\r\n\r\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }
}
