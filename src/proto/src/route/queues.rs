//! The list of queue groups in a message from another server, such as `workers auditors` in
//! `RMSG ACC orders | workers auditors 5`. The receiving server delivers the message to one member
//! of each listed group.

/// A borrowed list of queue groups, split lazily.
#[derive(Clone, Copy, Debug, Default)]
pub struct Queues<'a> {
    raw: &'a [u8],
}

impl<'a> Queues<'a> {
    /// Wraps a whitespace-separated list.
    #[inline]
    pub const fn new(raw: &'a [u8]) -> Self {
        Self { raw }
    }

    /// The raw list.
    #[inline]
    pub const fn raw(self) -> &'a [u8] {
        self.raw
    }

    /// Whether no group is named.
    #[inline]
    pub const fn is_empty(self) -> bool {
        self.raw.is_empty()
    }

    /// The names, in order. The same name may come twice.
    #[inline]
    pub const fn iter(self) -> QueueNames<'a> {
        QueueNames { rest: self.raw }
    }
}

/// Two lists are equal if they name the same groups in the same order.
impl PartialEq for Queues<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Queues<'_> {}

impl<'a> IntoIterator for Queues<'a> {
    type Item = &'a [u8];
    type IntoIter = QueueNames<'a>;

    #[inline]
    fn into_iter(self) -> QueueNames<'a> {
        self.iter()
    }
}

/// Iterates over the names of [`Queues`].
#[derive(Clone, Debug)]
pub struct QueueNames<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for QueueNames<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        super::take_word(&mut self.rest)
    }
}
