//! The lines by which a server asks a peer to slow down its publishers.
//!
//! Say a client of server A floods a slow subscriber on server B. B cannot simply stop reading the
//! route, which other publishers share. Instead B reports the state of its recipients, and A pauses
//! the client.
//!
//! ```text
//! +OK BACKLOG lag     all recent recipients of this connection's messages lag
//! +OK BACKLOG full    all of them lag, and one is about to overflow
//! +OK BACKLOG -       one of them keeps up
//! +OK HOLD ACC        the messages of account ACC go on to a link that is at its limit
//! +OK RELEASE ACC     that link has room again
//! ```
//!
//! nats-server ignores the rest of a line that begins with `+OK`, so nothing is negotiated.

use super::RouteOp;

/// What a server tells a peer about the messages that the peer sends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backlog<'a> {
    /// How the recipients of the whole connection are doing.
    Recipients(Recipients),
    /// Whether the publishers of one account must pause, even if other recipients of their messages
    /// keep up. A server asks for this while it forwards those messages to a further server, and
    /// that connection's queue is at its limit.
    Hold {
        /// The account's name, not validated.
        account: &'a [u8],
        /// False ends the hold.
        is_held: bool,
    },
}

/// How the recent recipients of a connection's messages are doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Recipients {
    /// At least one keeps up.
    #[default]
    KeepUp,
    /// All of them lag.
    Lag,
    /// All of them lag, and one is about to overflow.
    Full,
}

/// Appends the line for a report.
pub fn encode_backlog(out: &mut Vec<u8>, backlog: Backlog<'_>) {
    let (verb, argument): (&[u8], &[u8]) = match backlog {
        Backlog::Recipients(Recipients::KeepUp) => (b"+OK BACKLOG ", b"-"),
        Backlog::Recipients(Recipients::Lag) => (b"+OK BACKLOG ", b"lag"),
        Backlog::Recipients(Recipients::Full) => (b"+OK BACKLOG ", b"full"),
        Backlog::Hold { account, is_held: true } => (b"+OK HOLD ", account),
        Backlog::Hold { account, is_held: false } => (b"+OK RELEASE ", account),
    };
    out.extend_from_slice(verb);
    out.extend_from_slice(argument);
    out.extend_from_slice(b"\r\n");
}

/// Parses the arguments of `+OK`; `None` if they are no report.
pub(super) fn parse(args: &[u8]) -> Option<RouteOp<'_>> {
    let mut words = args.trim_ascii().splitn(2, |byte| *byte == b' ');
    Some(RouteOp::Backlog(match (words.next()?, words.next()?) {
        (b"BACKLOG", b"-") => Backlog::Recipients(Recipients::KeepUp),
        (b"BACKLOG", b"lag") => Backlog::Recipients(Recipients::Lag),
        (b"BACKLOG", b"full") => Backlog::Recipients(Recipients::Full),
        (b"HOLD", account) => Backlog::Hold { account, is_held: true },
        (b"RELEASE", account) => Backlog::Hold { account, is_held: false },
        _ => return None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::{Step, next, next_of_leaf};

    #[test]
    fn reports_are_parsed_and_other_arguments_ignored() {
        let recipients = [Recipients::KeepUp, Recipients::Lag, Recipients::Full];
        let holds = [true, false].map(|is_held| Backlog::Hold { account: b"$G", is_held });
        for backlog in recipients.map(Backlog::Recipients).into_iter().chain(holds) {
            let mut line = Vec::new();
            encode_backlog(&mut line, backlog);
            let expected = Step::Op { op: RouteOp::Backlog(backlog), line_len: line.len() };
            assert_eq!([next(&line, true), next_of_leaf(&line)], [expected; 2]);
        }
        assert_eq!([parse(b""), parse(b"HOLD"), parse(b"BACKLOG x")], [None; 3]);
    }
}
