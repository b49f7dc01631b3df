//! The subjects that a message's headers make a stream read, write or purge.
//!
//! Permission to publish to a subject is not enough to authorize every message on it. For example,
//! a message on `jobs.a` with `Nats-Schedule-Target: billing.x` makes the stream store messages
//! under `billing.x`. This module lists such accesses, so that the caller can check each against
//! the publisher's permissions or an account's imports.

use std::borrow::Cow;

use ringmesh_base::subject;
use ringmesh_proto::headers;

use super::{Permissions, namespace};

/// The most accesses that are checked per message. Only a message with duplicate headers can have
/// more, and it is refused.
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
    /// normalized, that is, without a gateway or JetStream domain prefix.
    pub fn authorize(
        subject: &'a [u8],
        block: &'a [u8],
        is_allowed: impl Fn(Self) -> bool,
    ) -> bool {
        let mut accesses = Self::requested(subject, block);
        accesses.by_ref().take(ACCESSES_MAX).all(is_allowed) && accesses.next().is_none()
    }

    /// Whether a user may make this access. `translate` gives a filter as the user's permissions
    /// spell it. If it cannot, the user needs permission for all subjects.
    pub fn is_permitted(
        &self,
        permissions: &Permissions,
        translate: impl Fn(&[u8]) -> Option<Vec<u8>>,
    ) -> bool {
        match self {
            Self::Write(filter) => {
                permissions.may_publish_to_all(translate(filter).as_deref().unwrap_or(b">"))
            }
            Self::Read(source) => translate(source).map_or_else(
                || permissions.may_publish_to_all(b">"),
                |source| {
                    permissions.may_receive(&source, None)
                        || (permissions.may_publish(&source)
                            && !permissions.withholds(&source, None))
                },
            ),
        }
    }

    fn requested(subject: &'a [u8], block: &'a [u8]) -> impl Iterator<Item = Self> {
        let pairs = headers::pairs(block).filter(|(_, value)| !value.is_empty());
        let has_wildcard = subject::has_wildcard(subject);
        pairs.filter_map(move |(name, value)| match name {
            b"Nats-Schedule-Target" | b"Nats-Scheduler" => Some(Self::Write(value.into())),
            b"Nats-Schedule-Source" => Some(Self::Read(value)),
            // This purges the whole stream, whose subjects we do not know here. A bucket is the
            // exception: a message on `$KV.b.key` goes to the stream of `$KV.b.>`. For any other
            // stream, the purge is not checked.
            b"Nats-Rollup" if value.eq_ignore_ascii_case(b"all") => {
                namespace::bucket_filter(subject).map(|bucket| Self::Write(bucket.into()))
            }
            // These purge the earlier messages on the message's own subject, because a schedule is
            // an implicit roll-up. That needs a check only if the subject has a wildcard: a roll-up
            // on `jobs.*` also purges `jobs.a`.
            b"Nats-Rollup" | b"Nats-Schedule" if has_wildcard => Some(Self::Write(subject.into())),
            _ => None,
        })
    }
}
