//! The control line that a publisher used last, and the recipients of its messages.
//!
//! A stream of messages mostly repeats its line byte for byte; then comparing is all the parsing there is, and
//! the recipients need not be looked up again. The router fills them in.

use std::ops::Range;

use crate::base::ids::{AccountId, ConnSlot, SubscriptionId};

/// A control line that was seen, and what it leads to.
#[derive(Default)]
pub struct CachedPublish {
    /// The line as it came, with its end. Empty: none.
    pub(crate) bytes: Vec<u8>,
    /// Bytes of payload that follow it.
    pub(crate) size: u32,
    /// The account in which its messages are published.
    pub(crate) account: AccountId,
    /// The state of interest for which the rest holds; `None` before it is known.
    pub(crate) generation: Option<u64>,
    /// Whether messages with this line may take the short way.
    pub(crate) simple: bool,
    /// The cost of one of its messages, in the unit of [`work`](crate::base::work).
    pub(crate) work: u64,
    /// Encoded heads of messages, one a group.
    pub(crate) heads: Vec<u8>,
    pub(crate) groups: Vec<RecipientGroup>,
    pub(crate) members: Vec<Recipient>,
}

/// Recipients that get the same bytes.
pub(crate) struct RecipientGroup {
    /// Its part of the line's heads.
    pub(crate) head: Range<usize>,
    /// Its part of the line's members.
    pub(crate) members: Range<usize>,
}

/// A subscription of a client or a route of this shard.
#[derive(Clone, Copy)]
pub(crate) struct Recipient {
    /// Its link.
    pub(crate) slot: ConnSlot,
    /// The subscription.
    pub(crate) subscription: SubscriptionId,
    /// It is a route or a gateway.
    pub(crate) is_route: bool,
}

impl CachedPublish {
    /// How many messages with this very line stand at the beginning of `bytes`, up to `most`, and the
    /// length of one.
    #[must_use]
    pub fn count(&self, bytes: &[u8], most: usize) -> (usize, usize) {
        let (line, size) = (&self.bytes[..], self.size as usize);
        let stride = line.len() + size + 2;
        let mut count = 0;
        let mut rest = bytes;
        while count < most
            && rest.len() >= stride
            && rest.starts_with(line)
            && rest[stride - 2] == b'\r'
            && rest[stride - 1] == b'\n'
        {
            count += 1;
            rest = &rest[stride..];
        }
        (count, stride)
    }

    /// Whether `bytes` begin with this very line.
    #[must_use]
    pub fn begins(&self, bytes: &[u8]) -> bool {
        bytes.starts_with(&self.bytes)
    }

    /// Whether this is the line.
    #[must_use]
    pub fn is(&self, line: &[u8]) -> bool {
        self.bytes == line
    }

    /// Whether a line is there to compare with.
    #[must_use]
    pub const fn is_set(&self) -> bool {
        !self.bytes.is_empty()
    }

    /// Remembers a line; what it leads to is found out when it comes again.
    pub fn remember(&mut self, line: &[u8], size: u32, account: AccountId) {
        self.bytes.clear();
        self.bytes.extend_from_slice(line);
        (self.size, self.account) = (size, account);
        self.generation = None;
    }

    /// Forgets the line.
    pub fn forget(&mut self) {
        self.bytes.clear();
    }
}
