//! The line by which a server tells a peer that the recipients of its messages are lagging.
//!
//! ```text
//! +OK BACKLOG 7     all recipients lag, and the fullest queue is at 7/16 of its pause mark
//! +OK BACKLOG -     a recipient keeps up
//! ```
//!
//! nats-server ignores the rest of a line that begins with `+OK`, so nothing is negotiated.

use super::RouteOp;

/// How far a lagging recipient's queue has grown, in sixteenths of the size at which publishers
/// wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fill(u8);

impl Fill {
    /// The recipient is no reason to wait.
    pub const EMPTY: Self = Self(0);
    /// The recipient is at its pause mark, or beyond.
    pub const FULL: Self = Self(16);

    /// This many sixteenths, or [`FULL`](Self::FULL) if that is less.
    #[must_use]
    pub fn new(sixteenths: usize) -> Self {
        u8::try_from(sixteenths).map_or(Self::FULL, Self).min(Self::FULL)
    }

    /// The number of sixteenths.
    #[must_use]
    pub const fn get(self) -> usize {
        self.0 as usize
    }
}

/// Appends the line that reports the fill of the peer's recipients; `None` if one keeps up.
pub fn encode_backlog(out: &mut Vec<u8>, fill: Option<Fill>) {
    out.extend_from_slice(b"+OK BACKLOG ");
    match fill {
        None => out.push(b'-'),
        Some(Fill(digit @ 0..10)) => out.push(b'0' + digit),
        Some(Fill(number)) => out.extend_from_slice(&[b'0' + number / 10, b'0' + number % 10]),
    }
    out.extend_from_slice(b"\r\n");
}

/// Parses the arguments of `+OK`; `None` if they are no report.
pub(super) fn parse(args: &[u8]) -> Option<RouteOp<'static>> {
    let fill = match args.trim_ascii().strip_prefix(b"BACKLOG ")? {
        b"-" => None,
        digits => Some(Fill::new(str::from_utf8(digits).ok()?.parse().ok()?)),
    };
    Some(RouteOp::Backlog(fill))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::{Step, next, next_of_leaf};

    #[test]
    fn reports_are_parsed_and_other_arguments_ignored() {
        for fill in (0..=16).map(Fill::new).map(Some).chain([None]) {
            let mut line = Vec::new();
            encode_backlog(&mut line, fill);
            let expected = Step::Op { op: RouteOp::Backlog(fill), line_len: line.len() };
            assert_eq!([next(&line, true), next_of_leaf(&line)], [expected; 2]);
        }
        assert_eq!(parse(b"BACKLOG 1000"), Some(RouteOp::Backlog(Some(Fill::FULL))));
        assert_eq!([parse(b""), parse(b"BACKLOG"), parse(b"BACKLOG x")], [None; 3]);
    }
}
