//! Encoders for the server protocols: message control lines and interest updates.
//!
//! They append to the caller's buffer, whose capacity the publish path reserves first.

use ringmesh_base::limits::ROUTE_CONTROL_LINE_MAX;
use ringmesh_base::subject::{Bounds, Filter, Name, Subject};

use crate::encode::{CRLF, U32_DIGITS_MAX, decimal};

/// The most bytes of a message line beside its subjects and names: the verb, the marker of queue
/// groups (such as `++`), the sizes and the line end.
const HEAD_FIXED: usize = "HMSG".len() + " ++".len() + 2 * (1 + U32_DIGITS_MAX) + CRLF.len();

const _: () = assert!(
    HEAD_FIXED + 2 * (1 + Bounds::WIRE.bytes) + 3 * (1 + Bounds::NAME.bytes)
        <= ROUTE_CONTROL_LINE_MAX,
    "a line holds any subject, reply, origin and account, and at least one queue group"
);

/// The control line of a message: `RMSG`, or `HMSG` if there are headers.
#[derive(Clone, Debug)]
pub struct RoutedHead<'a, Q> {
    /// The origin cluster of a message from a leaf node, which selects `LMSG`.
    pub origin: Option<&'a Name>,
    /// The account; `None` on a connection whose lines carry none.
    pub account: Option<&'a Name>,
    /// The subject that was published to.
    pub subject: &'a Subject,
    /// The reply subject.
    pub reply: Option<&'a Subject>,
    /// The queue groups of which the peer is to choose one member each.
    /// Names beyond the line limit are left out; see [`overflow`](Self::overflow).
    pub queues: Q,
    /// Whether subscribers outside the groups in `queues` must not get the message. A Ringmesh
    /// extension; ignored if there are no groups.
    pub queues_only: bool,
    /// How many of the `size` bytes are headers; `None` makes an RMSG.
    pub header_len: Option<u32>,
    /// The size of headers and payload, excluding the CRLF.
    pub size: u32,
}

impl<'q, Q: Iterator<Item = &'q Name> + Clone> RoutedHead<'_, Q> {
    /// Appends the head with its line end.
    #[inline]
    pub fn encode(&self, out: &mut Vec<u8>) {
        if let Some(origin) = self.origin {
            out.reserve(self.len_max());
            out.extend_from_slice(b"LMSG");
            word(out, origin);
            // This form always has a header length.
            return self.encode_words(self.header_len.or(Some(0)), out);
        }
        self.encode_as(b"RMSG", out);
    }

    /// Appends the head as leaf nodes get it: with `LMSG`.
    pub fn encode_for_leaf(&self, out: &mut Vec<u8>) {
        self.encode_as(b"LMSG", out);
    }

    #[inline]
    fn encode_as(&self, verb: &[u8; 4], out: &mut Vec<u8>) {
        out.reserve(self.len_max());
        out.extend_from_slice(if self.header_len.is_some() { b"HMSG" } else { verb });
        self.encode_words(self.header_len, out);
    }

    #[inline]
    fn encode_words(&self, header_len: Option<u32>, out: &mut Vec<u8>) {
        if let Some(account) = self.account {
            word(out, account);
        }
        word(out, self.subject);
        let has_queues = self.queues.clone().next().is_some();
        if has_queues {
            // `+` announces a reply subject and groups, and `|` only groups. For `queues_only`, the
            // character is doubled.
            let indicator = if self.reply.is_some() { b"++" } else { b"||" };
            word(out, &indicator[..if self.queues_only { 2 } else { 1 }]);
        }
        if let Some(reply) = self.reply {
            word(out, reply);
        }
        if has_queues {
            self.fitting().for_each(|queue| word(out, queue));
        }
        if let Some(header_len) = header_len {
            out.push(b' ');
            decimal(out, header_len.into());
        }
        out.push(b' ');
        decimal(out, self.size.into());
        out.extend_from_slice(CRLF);
    }

    /// The maximum number of bytes that [`encode`](Self::encode) appends.
    #[inline]
    pub fn len_max(&self) -> usize {
        self.len_without_queues() + self.fitting().map(|queue| word_len(queue)).sum::<usize>()
    }

    /// The queue groups that do not fit this line and need another one.
    #[inline]
    pub fn overflow(&self) -> Option<Q> {
        let mut rest = self.queues.clone();
        rest.nth(self.fitting().count().checked_sub(1)?);
        rest.clone().next().map(|_| rest)
    }

    /// The queue groups that fit the peer's line limit.
    #[inline]
    fn fitting(&self) -> impl Iterator<Item = &'q Name> {
        let mut len = self.len_without_queues();
        self.queues.clone().take_while(move |queue| {
            len += word_len(queue);
            len <= ROUTE_CONTROL_LINE_MAX
        })
    }

    #[inline]
    fn len_without_queues(&self) -> usize {
        let reply = self.reply.map_or(0, |reply| word_len(reply));
        HEAD_FIXED + name_len(self.origin) + name_len(self.account) + word_len(self.subject) + reply
    }
}

/// Appends an interest update: `RS+` or `RS-`, or with an `origin` cluster `LS+` or `LS-`.
///
/// `account` is `None` on a dedicated route. `weight` is the queue group's total, not a delta.
pub fn encode_interest(
    out: &mut Vec<u8>,
    add: bool,
    origin: Option<&Name>,
    account: Option<&Name>,
    subject: &Filter,
    queue: Option<&Name>,
    weight: u32,
) {
    out.reserve(interest_len_max(origin, account, subject, queue));
    out.push(if origin.is_some() { b'L' } else { b'R' });
    out.extend_from_slice(if add { b"S+" } else { b"S-" });
    if let Some(origin) = origin {
        word(out, origin);
    }
    if let Some(account) = account {
        word(out, account);
    }
    wanted(out, add, subject, queue, weight);
}

/// Appends `LS+` for a leaf node, or `LS-` if the weight is 0.
pub fn encode_leaf_interest(
    out: &mut Vec<u8>,
    subject: &Filter,
    queue: Option<&Name>,
    weight: u32,
) {
    out.reserve(interest_len_max(None, None, subject, queue));
    out.extend_from_slice(if weight > 0 { b"LS+" } else { b"LS-" });
    wanted(out, weight > 0, subject, queue, weight);
}

/// Appends the subject, queue group and weight of an interest update.
fn wanted(out: &mut Vec<u8>, add: bool, subject: &Filter, queue: Option<&Name>, weight: u32) {
    word(out, subject);
    if let Some(queue) = queue {
        word(out, queue);
        if add {
            out.push(b' ');
            decimal(out, weight.into());
        }
    }
    out.extend_from_slice(CRLF);
}

/// The maximum number of bytes that [`encode_interest`] appends.
pub fn interest_len_max(
    origin: Option<&Name>,
    account: Option<&Name>,
    subject: &Filter,
    queue: Option<&Name>,
) -> usize {
    const FIXED: usize = "RS+".len() + 1 + U32_DIGITS_MAX + CRLF.len();
    FIXED + name_len(origin) + name_len(account) + word_len(subject) + name_len(queue)
}

#[inline]
fn name_len(name: Option<&Name>) -> usize {
    name.map_or(0, |name| word_len(name))
}

#[inline]
fn word(out: &mut Vec<u8>, word: &[u8]) {
    out.push(b' ');
    out.extend_from_slice(word);
}

#[inline]
const fn word_len(word: &[u8]) -> usize {
    1 + word.len()
}
