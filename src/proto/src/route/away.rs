//! The lines by which a server tells a peer that its interest in a subject leads nowhere.
//!
//! A link is *away* if it has failed, but keeps its subscriptions in case it resumes. Say a leaf
//! node of server B is away. B still advertises that leaf node's interest to server A, so that no
//! message is lost. A request from a client of A thus goes to B, and would time out there. With
//! nats-server the interest would be gone, and the client would get "no responders" at once. These
//! lines let A give the same answer.
//!
//! ```text
//! +OK AWAY orders.new ACC     all my subscribers of orders.new in account ACC are away
//! +OK BACK orders.new ACC     that no longer holds
//! ```
//!
//! A leaf node connection has one account, so its lines name none.

/// The content of `+OK AWAY` or `+OK BACK`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AwayNotice<'a> {
    /// The subject of a request that the receiver has sent; not validated.
    pub subject: &'a [u8],
    /// The account's name; not validated. `None` on a leaf node connection.
    pub account: Option<&'a [u8]>,
    /// False withdraws the notice.
    pub is_away: bool,
}

impl<'a> AwayNotice<'a> {
    /// The line, with its CRLF.
    #[must_use]
    pub fn line(self) -> Vec<u8> {
        let verb: &[u8] = if self.is_away { b"+OK AWAY" } else { b"+OK BACK" };
        let words: Vec<_> = [verb, self.subject].into_iter().chain(self.account).collect();
        [&words.join(&b' ')[..], b"\r\n"].concat()
    }

    /// Parses the arguments of `+OK`; `None` if they are no notice.
    pub(super) fn parse(args: &'a [u8]) -> Option<Self> {
        let mut words = args.trim_ascii().splitn(3, |byte| *byte == b' ');
        let is_away = match words.next()? {
            b"AWAY" => true,
            b"BACK" => false,
            _ => return None,
        };
        Some(Self { subject: words.next()?, account: words.next(), is_away })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::{RouteOp, Step, next, next_of_leaf};

    #[test]
    fn notices_are_parsed_as_they_were_encoded() {
        for (account, is_away) in [(Some(&b"$G"[..]), true), (None, false)] {
            let notice = AwayNotice { subject: b"orders.new", account, is_away };
            let line = notice.line();
            let expected = Step::Op { op: RouteOp::Away(notice), line_len: line.len() };
            assert_eq!([next(&line, true), next_of_leaf(&line)], [expected; 2]);
        }
        assert_eq!([b"", &b"AWAY"[..], b"GONE x"].map(AwayNotice::parse), [None; 3]);
    }
}
