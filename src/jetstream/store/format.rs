//! The kinds of journal records.

use crate::storage::RecordKind;

/// The type of a record. The discriminants are part of the on-disk format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// A stream's configuration and unfinished removals.
    Stream = 1,
    Message,
    /// The last sequence, when no message implies it.
    Last,
    /// A consumer's configuration and delivery state.
    Consumer,
    Delivered,
    Acked,
    /// The progress of one source.
    Source,
    /// The first sequence. It deletes all earlier messages.
    First,
    /// The end of a Raft entry.
    Entry,
    /// This server's Raft term and vote.
    Vote,
    /// The cursor of a consumer without acknowledgements.
    Advanced,
    /// A cumulative acknowledgement.
    AckedUpTo,
    /// A NAK.
    Delayed,
    /// An in-progress acknowledgement.
    InProgress,
    /// A message that has reached `max_deliver`.
    Exhausted,
    /// A consumer's position after a purge.
    Purged,
    StreamDeleted = RecordKind::FIRST_TOMBSTONE,
    ConsumerDeleted,
    /// The tombstone of a message.
    Removed,
}

impl Kind {
    pub(crate) fn of(kind: RecordKind) -> Option<Self> {
        let all = [
            Self::Stream,
            Self::StreamDeleted,
            Self::Message,
            Self::Removed,
            Self::Last,
            Self::Consumer,
            Self::ConsumerDeleted,
            Self::Delivered,
            Self::Acked,
            Self::Source,
            Self::First,
            Self::Entry,
            Self::Vote,
            Self::Advanced,
            Self::AckedUpTo,
            Self::Delayed,
            Self::InProgress,
            Self::Exhausted,
            Self::Purged,
        ];
        all.into_iter().find(|known| *known as u8 == kind.0)
    }
}

/// The body of a message record, which is its last `length` bytes.
pub(crate) fn body_of(record: &[u8], length: u32) -> Option<&[u8]> {
    record.len().checked_sub(length as usize).map(|before| &record[before..])
}
