//! Fencing of publishes to the streams of a cluster.
//!
//! A publisher does not address a stream's leader. Its message goes to every server with interest
//! in the subject, and the leader is one of those servers. Without fencing, a stream could store a
//! message twice:
//!
//! 1. Server A leads a stream on `orders`, and a client of server B subscribes to `orders` too. A
//!    publish on server C is therefore sent to both. The route to B is stalled.
//! 2. A stores the message and acknowledges it. Then A fails, and B is elected.
//! 3. The route recovers. B receives its copy, which now matches the stream, and stores it again.
//!
//! The same can happen without B's client. B may be a former leader whose unsubscription had not
//! yet reached C, and then be elected again. Similarly, a delayed message for a deleted stream
//! could land in a new stream with the same subject.
//!
//! Each newly elected leader therefore subscribes in a queue group, the *fence group*, whose random
//! name acts as a fencing token. A routed message lists the queue groups that the publisher's
//! server has chosen for it, and reaches no other groups. In step 1, C cannot know the name that B
//! will choose, so in step 3 only B's client gets the copy. A leader thus accepts only messages
//! that were routed after its election, which no earlier leader can commit.
//!
//! Fence groups are advertised only to Ringmesh servers that can send copies to several members of
//! the cluster: the other members, and the hubs to which the members connect as leaf nodes. All
//! other servers see a plain subscription, which attracts messages but delivers nothing
//! ([`INTEREST_ONLY`](super::InternalId::INTEREST_ONLY)). The first server on a message's way that
//! knows the fence group then selects it.
//!
//! A nats-server that is a member or a hub also sends several copies, but names no fence groups.
//! Its messages are fenced by their order on the connection instead; see [`Unconfirmed`].

use std::collections::BTreeMap;

use ringmesh_auth::account::imports::StreamImport;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::secrets::Secrets;
use ringmesh_base::subject::{Name, NameBuf};
use ringmesh_proto::headers;
use ringmesh_ring::Time;

use super::Message;

const PREFIX: &str = "_js_fence_";
const FIRST_PREFIX: &str = "_js_fence_first_";

/// Which fence groups take a message from a route or a leaf node connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fencing {
    /// The groups that the message names.
    ByName,
    /// Every fence group, except that a group which is still [`Unconfirmed`] on this connection may
    /// refuse the message.
    ByPing(ConnSlot),
}

impl Fencing {
    /// The fencing for the peer in `slot`.
    #[must_use]
    pub const fn of(slot: ConnSlot, names_fences: bool) -> Self {
        if names_fences { Self::ByName } else { Self::ByPing(slot) }
    }
}

/// The fence groups that are newer than the last PING that a peer has answered.
///
/// After an election we send the peer a PING. A message that arrives before the PONG may have been
/// routed before the election, so an earlier leader may have stored another copy. A message that
/// arrives after the PONG was routed after the election, and is safe.
///
/// Usually no other copy was stored, and nats-server would keep the message. So an unconfirmed
/// group refuses only the messages that could repeat an acknowledged write.
#[derive(Debug, Default)]
#[expect(clippy::box_collection, reason = "every connection has this field, and few use it")]
pub struct Unconfirmed(Option<Box<BTreeMap<Box<[u8]>, Time>>>);

impl Unconfirmed {
    /// Adds a group whose leader has been elected by `now`.
    pub fn add(&mut self, group: &Name, now: Time) {
        self.0.get_or_insert_default().entry(group.as_bytes().into()).or_insert(now);
    }

    /// Forgets a group that has ended.
    pub fn remove(&mut self, group: &Name) {
        self.0.take_if(|groups| groups.remove(group.as_bytes()).is_some() && groups.is_empty());
    }

    /// Handles the PONG for a PING that was sent at `sent_at`.
    pub fn confirm(&mut self, sent_at: Time) {
        self.0.take_if(|groups| {
            groups.retain(|_, added_at| *added_at > sent_at);
            groups.is_empty()
        });
    }

    /// Whether all groups are confirmed.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether `group` must not take a message. An unconfirmed group still takes a message without
    /// a reply subject, which nobody can have acknowledged, and a message with a `Nats-Msg-Id`,
    /// which the stream deduplicates. It refuses any other message, whose publisher gets a timeout.
    pub(super) fn refuses(&self, group: &[u8], message: &Message<'_>) -> bool {
        self.0.as_ref().is_some_and(|groups| groups.contains_key(group))
            && message.reply.is_some()
            && headers::value(message.headers(), b"Nats-Msg-Id").is_none()
    }
}

/// A new fence group for a leader's term. The name is unguessable, because a subscriber in a group
/// of the same name would compete with the stream for messages. `is_first` says that the stream has
/// never stored a message.
#[must_use]
pub fn group(secrets: &mut Secrets, is_first: bool) -> NameBuf {
    let (prefix, token) = (if is_first { FIRST_PREFIX } else { PREFIX }, secrets.number());
    NameBuf::new(format!("{prefix}{token:016x}")).expect("it is a valid name")
}

/// Whether a fence group's stream had no messages when its leader was elected, so that no earlier
/// leader can have stored a copy of anything.
#[must_use]
pub fn is_first(group: &Name) -> bool {
    group.as_bytes().starts_with(FIRST_PREFIX.as_bytes())
}

/// Whether a queue group is a fence group, which clients cannot join.
#[must_use]
#[inline]
pub fn is_group(name: &[u8]) -> bool {
    name.starts_with(PREFIX.as_bytes())
}

/// The queue group to which permissions apply. A fence group stands for a plain subscription.
#[must_use]
#[inline]
pub fn for_permissions(queue: Option<&[u8]>) -> Option<&[u8]> {
    queue.filter(|name| !is_group(name))
}

/// The fence group in which a stream subscribes in the exporting account of `import`. Each import
/// gets its own group. A group receives a message only once, but a stream that imports the message
/// under two subjects must store it twice.
pub(super) fn imported_group(own: &Name, import: &StreamImport) -> NameBuf {
    let subjects = format!("{} {}", import.subject(), import.local());
    let suffix = format!("_{:08x}", crc_fast::crc32_iscsi(subjects.as_bytes()));
    NameBuf::new([own.as_bytes(), suffix.as_bytes()].concat()).expect("it is a valid name")
}
