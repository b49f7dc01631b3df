//! The subjects that a message's headers make a stream read, write or purge.

use std::borrow::Cow;

use ringmesh_base::subject;
use ringmesh_proto::headers;

use super::namespace;

/// Bounds the checks per message. Only duplicate headers can exceed it.
const ACCESSES_MAX: usize = 16;

/// An access beyond storing the message under its own subject.
pub enum StreamAccess<'a> {
    /// Messages that match this filter are added or removed.
    Write(Cow<'a, [u8]>),
    /// The last message on this subject is copied.
    Read(&'a [u8]),
}

impl<'a> StreamAccess<'a> {
    /// Whether `is_allowed` accepts every access that a header block requests. `subject` must be
    /// normalized.
    pub fn authorize(
        subject: &'a [u8],
        block: &'a [u8],
        is_allowed: impl Fn(Self) -> bool,
    ) -> bool {
        let mut accesses = Self::requested(subject, block);
        accesses.by_ref().take(ACCESSES_MAX).all(is_allowed) && accesses.next().is_none()
    }

    fn requested(subject: &'a [u8], block: &'a [u8]) -> impl Iterator<Item = Self> {
        let pairs = headers::pairs(block).filter(|(_, value)| !value.is_empty());
        let has_wildcard = subject::has_wildcard(subject);
        pairs.filter_map(move |(name, value)| match name {
            b"Nats-Schedule-Target" | b"Nats-Scheduler" => Some(Self::Write(value.into())),
            b"Nats-Schedule-Source" => Some(Self::Read(value)),
            // Only for buckets do the stream's subjects follow from the message's.
            b"Nats-Rollup" if value.eq_ignore_ascii_case(b"all") => {
                namespace::bucket_filter(subject).map(|bucket| Self::Write(bucket.into()))
            }
            // A schedule is an implicit roll-up of its subject.
            b"Nats-Rollup" | b"Nats-Schedule" if has_wildcard => Some(Self::Write(subject.into())),
            _ => None,
        })
    }
}
