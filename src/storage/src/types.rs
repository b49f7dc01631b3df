//! The vocabulary that all modules of the crate share.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The highest sequence. A stream that has skipped ahead to sequence 2^63 still has room for 2^62
/// messages.
pub const SEQ_MAX: u64 = 3 << 62;

/// Identifies a partition on its server. The caller chooses it and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PartitionId(pub u64);

/// The data is being loaded. Retry when [`Store::take_ready`](crate::Store::take_ready) names the
/// partition. A caller with many waiting reads can skip the reads whose data [is still
/// loading](crate::Partition::is_loading).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pending {
    /// The number of the segment load that the read waits for. A retry before that load ends is
    /// useless.
    pub(crate) load: Option<u64>,
}

impl Pending {
    /// A wait for no particular load: retry whenever the partition is ready.
    pub const UNSPECIFIED: Self = Self { load: None };
}

/// A stored message without its body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The sequence, from 1.
    pub seq: u64,
    /// Nanoseconds since the Unix epoch.
    pub time: u64,
    /// The subject.
    pub subject: Rc<[u8]>,
    /// The length of the header block at the start of the body.
    pub header_len: u32,
    /// The length of the body.
    pub body_len: u32,
    /// The caller's expiry value, which this crate does not interpret; 0 takes no space.
    pub expires: u64,
    /// The caller's flags, which this crate does not interpret.
    pub flags: u8,
}

impl Meta {
    /// The message's share of the totals.
    #[must_use]
    pub const fn footprint(&self) -> Footprint {
        Footprint { body_len: self.body_len, has_headers: self.header_len > 0 }
    }
}

/// What a message adds to the [`Totals`], apart from its subject. A caller that knows the footprint
/// and the subject can remove the message without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footprint {
    /// The length of the body.
    pub body_len: u32,
    /// Whether the body starts with a header block.
    pub has_headers: bool,
}

impl Footprint {
    /// The number that the subject index and log entries store. It is never 0, and a body is short
    /// enough for it to fit.
    pub(crate) fn pack(self) -> u32 {
        (self.body_len << 1 | u32::from(self.has_headers)) + 1
    }

    /// The inverse of [`pack`](Self::pack).
    pub(crate) fn unpack(packed: u64) -> Option<Self> {
        let bits = u32::try_from(packed).ok()?.checked_sub(1)?;
        Some(Self { body_len: bits >> 1, has_headers: bits & 1 == 1 })
    }
}

/// A message to append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    /// The sequence: above the partition's last sequence, and at most [`SEQ_MAX`].
    pub seq: u64,
    /// Nanoseconds since the Unix epoch. It decreases if the clock is stepped back. A lookup by
    /// time is a binary search, which may then miss messages from before the last decrease.
    pub time: u64,
    /// The subject, shorter than 64 KiB.
    pub subject: &'a [u8],
    /// The length of the header block at the start of the body.
    pub header_len: u32,
    /// The caller's expiry value, which this crate does not interpret; 0 takes no space.
    pub expires: u64,
    /// The caller's flags, which this crate does not interpret.
    pub flags: u8,
    /// The headers and the payload, up to 64 MiB.
    pub body: &'a [u8],
}

impl Message<'_> {
    pub(crate) fn footprint(&self) -> Footprint {
        let body_len = u32::try_from(self.body.len()).expect("bodies are bounded");
        Footprint { body_len, has_headers: self.header_len > 0 }
    }
}

/// The counters of a partition. They are always in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// The number of messages.
    pub messages: u64,
    /// The sum of their subject and body lengths.
    pub bytes: u64,
    /// The number of messages whose `header_len` is not 0.
    pub with_headers: u64,
    /// The sequence of the first message, or 0 if there is none.
    pub first_seq: u64,
    /// The last sequence that was appended or skipped to.
    pub last_seq: u64,
    /// The time of the last message appended, even if it was removed since.
    pub last_time: u64,
}

/// The messages of one subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubjectState {
    /// The number of messages, at least 1.
    pub count: u64,
    /// The lowest sequence.
    pub first: u64,
    /// The highest sequence.
    pub last: u64,
}

/// How an iteration over subjects continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Visit {
    /// Continue with the next subject.
    Next,
    /// Continue with the first subject that does not sort before the given subject. The given
    /// subject must sort after the current subject.
    Seek(Vec<u8>),
    /// End the iteration.
    Stop,
}

/// The result of a bounded search for a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scan {
    /// The first match.
    Found(Meta),
    /// The search has reached its limit of work. Nothing below this sequence matches.
    Paused(u64),
    /// Data is being loaded. Nothing below this sequence matches.
    Pending(u64),
    /// Nothing matches.
    End,
}

/// What a message with this subject counts towards the limit of a search backwards.
pub(crate) const fn search_cost(subject: &[u8]) -> usize {
    1 + subject.len() / 64
}

/// A range of sequences whose messages were dropped because they were corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// The first sequence.
    pub first: u64,
    /// The last sequence, inclusive.
    pub last: u64,
    /// The subject and body bytes that were lost, as far as known.
    pub bytes: u64,
}

/// An entry of a partition's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's position in the log, from 1.
    pub index: u64,
    /// The term of the leader that proposed it.
    pub term: u64,
    /// The caller's type of entry, which the log does not interpret.
    pub kind: u8,
    /// The caller's hash of the log up to this entry, which the log keeps like the term.
    pub hash: u64,
    /// The payload, which the log does not interpret.
    pub data: Bytes,
}

/// A position in the sequence of a partition's log writes, which become durable in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogMark(pub u64);

thread_local! {
    #[expect(clippy::disallowed_types, reason = "a flag that is set only during one call")]
    static IS_BLOCKING: Cell<bool> = const { Cell::new(false) };
}

/// Runs `read` with synchronous disk reads, so that no partition returns [`Pending`] inside it.
///
/// It stalls the shard on a cache miss, so it is the safety net for rare paths only.
///
/// # Panics
/// If `read` returns a `Pending` of its own.
pub fn blocking<T>(read: impl FnOnce() -> Result<T, Pending>) -> T {
    let was_blocking = IS_BLOCKING.replace(true);
    let result = read();
    IS_BLOCKING.set(was_blocking);
    result.expect("blocking reads are never pending")
}

/// Whether the caller runs inside [`blocking`].
pub(crate) fn is_blocking() -> bool {
    IS_BLOCKING.get()
}

/// A position in the series of a partition's erasures, valid until the process ends. An erasure is
/// a removal that also destroys the message's bytes, in both the log and the segment files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ErasureMark {
    pub(crate) log: u64,
    pub(crate) segments: u64,
}

/// How many erasures have been requested of a log or of segments, and how many are complete.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ErasureCounts {
    pub(crate) requested: u64,
    pub(crate) completed: u64,
}
