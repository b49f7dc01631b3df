//! Fencing of publishes to replicated streams.
//!
//! A message goes to every server with interest in its subject: also to a deposed leader whose
//! unsubscription is still in transit, and to a follower with an ordinary subscriber. If such a
//! copy were delayed until that server leads the stream, the stream would store the message twice.
//!
//! Each newly elected leader therefore subscribes in a queue group, the *fence group*, whose random
//! name acts as a fencing token. A routed message reaches only the groups that it names, so a
//! leader accepts only messages routed after its election, which no earlier leader can commit.
//!
//! Fence groups are advertised only to Ringmesh servers: those of the cluster, and hubs, which also
//! send a copy to each member. Everything else sees a plain subscription that delivers nothing
//! ([`INTEREST_ONLY`]), and the first of those servers that a message reaches selects its groups.

use auth::account::imports::StreamImport;
use base::secrets::Secrets;
use base::subject::{Name, NameBuf};

/// The id of an internal subscription that expresses interest, but receives nothing.
pub const INTEREST_ONLY: u32 = u32::MAX;

const PREFIX: &str = "_js_fence_";

/// The fence group of a leader's term. Its name is secret, because groups of equal name compete for
/// messages.
#[must_use]
pub fn group(secrets: &mut Secrets) -> NameBuf {
    let token = secrets.number();
    NameBuf::new(format!("{PREFIX}{token:016x}")).expect("it is a valid name")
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

/// The fence group in the exporting account. It differs between imports, because a stream that
/// imports a message under two subjects stores both.
pub(super) fn imported_group(own: &Name, import: &StreamImport) -> NameBuf {
    let subjects = format!("{} {}", import.subject(), import.local());
    let suffix = format!("_{:08x}", crc32c::crc32c(subjects.as_bytes()));
    NameBuf::new([own.as_bytes(), suffix.as_bytes()].concat()).expect("it is a valid name")
}
