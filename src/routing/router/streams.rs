//! Subjects of streams, which stay on their side of a leaf node, a hub or a gateway.

use crate::base::ids::AccountId;
use crate::base::subject;
use crate::routing::sublist::{Owner, Subscription};

/// A client reaches the streams of the other side by their domain.
const STREAMS: [&str; 3] = ["$JS.API.>", "$KV.>", "$OBJ.>"];
/// In the system account, servers with copies of the same streams talk within their cluster.
const COPIES: [&str; 3] = ["$JSC.>", "$NRG.>", "$RM.>"];

/// Each side that has streams keeps the sessions of its clients of MQTT: those of another one may have the same names.
pub const SESSIONS: [&str; 4] = ["$MQTT.sess.>", "$MQTT.qos2.>", "$MQTT.out.>", "$MQTT.JSA.>"];

/// Parts of objects are published here, also by clients that mean the streams of another domain.
const OBJECTS: &[u8] = b"$O.";

/// Whether a subject, or all that a filter matches, stays in its cluster.
#[must_use]
pub fn stays_in_cluster(account: AccountId, subject: &[u8]) -> bool {
    is_of_streams(account, subject) || is_of_sessions(subject) || subject.starts_with(OBJECTS)
}

/// Whether a subject, or all that a filter matches, is about sessions of MQTT.
#[must_use]
pub fn is_of_sessions(subject: &[u8]) -> bool {
    subject.first() == Some(&b'$')
        && SESSIONS.iter().any(|filter| subject::covers(filter.as_bytes(), subject))
}

/// Whether a message is a part of an object that a stream of this side stores. Leaf nodes and hubs do not get it, as they
/// may have a stream of the same name.
pub(super) fn is_stored_here<'a>(
    subject: &[u8],
    mut subscribers: impl Iterator<Item = &'a Subscription>,
) -> bool {
    let is_stream = |it: &Subscription| {
        matches!(it.owner, Owner::Internal(_) | Owner::Route(_)) && it.subject.starts_with(OBJECTS)
    };
    subject.starts_with(OBJECTS) && subscribers.any(is_stream)
}

/// The subjects of an account that stay on their side.
pub fn subjects_of_streams(account: AccountId) -> impl Iterator<Item = &'static str> {
    let copies = if account == AccountId::SYSTEM { &COPIES[..] } else { &[] };
    STREAMS.iter().chain(copies).copied()
}

/// Whether a subject, or all that a filter matches, is of streams of one side.
#[must_use]
pub fn is_of_streams(account: AccountId, subject: &[u8]) -> bool {
    subject.first() == Some(&b'$')
        && subjects_of_streams(account).any(|filter| subject::covers(filter.as_bytes(), subject))
}
