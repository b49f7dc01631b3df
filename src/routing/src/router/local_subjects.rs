//! JetStream and MQTT subjects that do not leave their domain through leaf node connections or
//! gateways.
//!
//! A *domain* is a set of servers that form one JetStream. A leaf node and its hub can each have a
//! domain, and both then serve `$JS.API.>`. If that subject crossed the connection, both sides
//! would execute every request. The same goes for buckets of the same name, and for MQTT sessions
//! with the same client id.

use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject;

use crate::outbound::LinkTable;
use crate::sublist::{Owner, Subscription};

/// The JetStream API and the bucket subjects. Another domain's are addressed with its domain
/// prefix.
const STREAMS: [&str; 3] = ["$JS.API.>", "$KV.>", "$OBJ.>"];
/// Replication traffic in the system account.
const REPLICATION: [&str; 3] = ["$JSC.>", "$NRG.>", "$RM.>"];

/// MQTT session state, which is per domain because client ids may collide.
pub const SESSIONS: [&str; 4] = ["$MQTT.sess.>", "$MQTT.qos2.>", "$MQTT.out.>", "$MQTT.JSA.>"];

/// The prefix of object store chunks, which is the same for all domains.
pub(super) const OBJECTS: &[u8] = b"$O.";

/// Which of the subjects that [stay in their domain](stays_in_domain) cross a gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Sharing {
    /// None, because each side may have a JetStream of its own.
    #[default]
    Nothing,
    /// All but Ringmesh's replication: the peer is a nats-server, and there is only one JetStream.
    Access,
    /// All: both ends are Ringmesh servers of one JetStream.
    Everything,
}

impl Sharing {
    /// Whether a subject or filter crosses.
    #[must_use]
    pub fn admits(self, account: AccountId, subject: &[u8]) -> bool {
        match self {
            Self::Nothing => !stays_in_domain(account, subject),
            Self::Access => account != AccountId::SYSTEM || !subject.starts_with(b"$RM."),
            Self::Everything => true,
        }
    }
}

/// Whether a subject or filter may cross the gateway in `slot`.
#[must_use]
pub fn crosses_gateway(
    links: &LinkTable,
    slot: ConnSlot,
    account: AccountId,
    subject: &[u8],
) -> bool {
    !stays_in_domain(account, subject)
        || links.at(slot).is_some_and(|link| link.kind.sharing().admits(account, subject))
}

/// Whether a subject or filter crosses only the gateways that share JetStream.
#[must_use]
pub fn stays_in_domain(account: AccountId, subject: &[u8]) -> bool {
    is_jetstream_subject(account, subject)
        || is_mqtt_session_subject(subject)
        || subject.starts_with(OBJECTS)
}

/// Whether a subject or filter lies within the MQTT session subjects.
#[must_use]
pub fn is_mqtt_session_subject(subject: &[u8]) -> bool {
    subject.first() == Some(&b'$')
        && SESSIONS.iter().any(|filter| subject::covers(filter.as_bytes(), subject))
}

/// Whether a message belongs to an object store (`$O.`) that a stream of this cluster stores. Such
/// a message is withheld from leaf nodes and hubs, which may have another bucket of the same name.
pub(super) fn is_stored_here<'a>(
    subject: &[u8],
    mut subscribers: impl Iterator<Item = &'a Subscription>,
) -> bool {
    let is_stream = |subscription: &Subscription| {
        let may_be_stream = match subscription.owner {
            Owner::Internal(_) => true,
            // Remote interest does not say whether the subscriber is a stream. The stream of an
            // object store is recognized by its filters, `$O.<bucket>.C.>` and `$O.<bucket>.M.>`.
            Owner::Route(_) | Owner::ShardRoutes(_) | Owner::Shard(_) => {
                subscription.subject.ends_with(b".C.>") || subscription.subject.ends_with(b".M.>")
            }
            Owner::Client(_)
            | Owner::Import(_)
            | Owner::RouteLeafs(..)
            | Owner::Leaf(_)
            | Owner::Gateway(_)
            | Owner::ShardRouteLeafs(..)
            | Owner::ShardLeafs(..)
            | Owner::ShardGateway(..) => false,
        };
        may_be_stream && subscription.subject.starts_with(OBJECTS)
    };
    subject.starts_with(OBJECTS) && subscribers.any(is_stream)
}

/// The JetStream filters that are local to a domain.
pub fn jetstream_subjects(account: AccountId) -> impl Iterator<Item = &'static str> {
    let replication = if account == AccountId::SYSTEM { &REPLICATION[..] } else { &[] };
    STREAMS.iter().chain(replication).copied()
}

/// Whether a subject or filter lies within [`jetstream_subjects`].
#[must_use]
pub fn is_jetstream_subject(account: AccountId, subject: &[u8]) -> bool {
    subject.first() == Some(&b'$')
        && jetstream_subjects(account).any(|filter| subject::covers(filter.as_bytes(), subject))
}
