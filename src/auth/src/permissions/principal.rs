//! The *principal* of a message: on whose authority it is published.
//!
//! Tenants choose many of the subjects that the server publishes to: reply subjects, deliver
//! subjects, republish and trace destinations, and the API prefixes of sources. For example, a user
//! who may not delete streams sends a request with the reply subject `$JS.API.STREAM.DELETE.S`. If
//! the server sent its response there with its own authority, it could delete the stream for that
//! user. The response therefore has the principal `Response`, which may not address the JetStream
//! API.
//!
//! A subject's `Namespace` is the part of the server that acts on it, such as the JetStream API.
//! Every principal may address the subjects of applications. `may_enter` lists the other namespaces
//! that each principal may address.
//!
//! The wire protocols cannot carry a principal. So the server where a message originates enforces
//! it, before it matches the message against subscriptions.

use ringmesh_base::ids::AccountId;

use super::namespace::{self, Namespace};

/// The authority under which a message is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Principal {
    /// A NATS or MQTT client.
    User,
    /// A leaf node or hub, which relays its own clients and MQTT sessions.
    Leaf,
    /// This server, publishing to a subject of its own choice, or a route or gateway peer.
    Server,
    /// The MQTT implementation, using its streams.
    Mqtt,
    /// A mirror or source, managing its consumer on the origin stream.
    Source,
    /// The server responding to a request, including pulled messages and status messages.
    Response,
    /// The server forwarding data: push deliveries, republished messages, advisories, traces and
    /// responses of imported services.
    Delivery,
}

/// Something that a stream does for certain principals, and never for an ordinary client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Privilege {
    /// The message may exceed the storage limits by a small reserve. An MQTT subscriber has to
    /// write its session's state before it can acknowledge anything, so a backlog that fills the
    /// store could otherwise never drain.
    StorageReserve,
    /// The stream remembers the message's id beyond its duplicate window, if that id belongs to a
    /// QoS 2 message that was stored to await its PUBREL.
    ///
    /// An MQTT publisher can repeat such a message days later, and it must not be stored twice.
    LastingMessageId,
}

impl Principal {
    /// All principals, indexed by discriminant.
    pub const ALL: [Self; 7] = [
        Self::User,
        Self::Leaf,
        Self::Server,
        Self::Mqtt,
        Self::Source,
        Self::Response,
        Self::Delivery,
    ];

    /// Whether this principal may address a subject. User permissions apply in addition.
    #[inline]
    #[must_use]
    pub fn may_address(self, account: AccountId, subject: &[u8]) -> bool {
        match Namespace::of(account, subject) {
            Namespace::Application => true,
            // A NATS client may publish QoS and retained messages to MQTT's streams, but never
            // session state.
            Namespace::MqttStore if self == Self::User => namespace::mqtt_topic(subject).is_some(),
            reserved => self.may_enter(reserved),
        }
    }

    fn may_enter(self, namespace: Namespace<'_>) -> bool {
        const SOURCE_CALLS: [&[u8]; 3] =
            [b"CONSUMER.CREATE.", b"CONSUMER.DELETE.", b"CONSUMER.RESET."];
        match self {
            Self::Server => true,
            Self::Leaf => namespace != Namespace::Replication,
            Self::User => {
                !matches!(namespace, Namespace::Replication | Namespace::DeadLetterAck)
                    && !namespace.is_mqtt()
            }
            Self::Mqtt => matches!(
                namespace,
                Namespace::JetStreamApi(_) | Namespace::Ack | Namespace::MqttStore
            ),
            Self::Source => {
                if let Namespace::JetStreamApi(call) = namespace {
                    SOURCE_CALLS.iter().any(|prefix| call.starts_with(prefix))
                } else {
                    namespace == Namespace::FlowControl
                }
            }
            // Parts of the server make requests of their own, and these namespaces hold their reply
            // subjects.
            Self::Response => matches!(
                namespace,
                Namespace::MqttResponse | Namespace::MqttInbox | Namespace::DeadLetterAck
            ),
            Self::Delivery => namespace == Namespace::MqttInbox,
        }
    }

    /// Whether a request comes from the MQTT implementation, judging by its principal and its reply
    /// subject.
    ///
    /// A request from the MQTT sessions of another server arrives with the principal of that
    /// server's connection. We recognize it by its reply subject, which is in MQTT's namespace for
    /// responses. The other server has not let any client use such a reply subject.
    #[must_use]
    pub fn is_mqtt(self, account: AccountId, reply: Option<&[u8]>) -> bool {
        match self {
            Self::Mqtt => true,
            Self::Server | Self::Leaf => {
                reply.is_some_and(|reply| Namespace::of(account, reply) == Namespace::MqttResponse)
            }
            Self::User | Self::Source | Self::Response | Self::Delivery => false,
        }
    }

    /// What a stream does for this publish beyond what it does for any client.
    ///
    /// MQTT's privileges are for its own bookkeeping, so they do not cover everything that it
    /// stores: a retained message has a payload of its publisher's choice. A leaf node may belong
    /// to a tenant, and so gets no privilege that would lift a limit.
    #[inline]
    #[must_use]
    pub fn privilege(
        self,
        account: AccountId,
        subject: &[u8],
        reply: Option<&[u8]>,
    ) -> Option<Privilege> {
        // MQTT stores its messages under `$MQTT.msgs.`. The state of a session is under
        // `$MQTT.sess.`, and its pending PUBRELs are under `$MQTT.out.`.
        let store = subject.strip_prefix(b"$MQTT.")?;
        if !self.is_mqtt(account, reply) {
            None
        } else if store.starts_with(b"msgs.") {
            Some(Privilege::LastingMessageId)
        } else if self != Self::Leaf && (store.starts_with(b"sess.") || store.starts_with(b"out."))
        {
            Some(Privilege::StorageReserve)
        } else {
            None
        }
    }

    /// Whether a stream may store the message. If responses were stored, a client could write to
    /// any stream of its account by naming that stream's subject as its reply subject.
    #[must_use]
    pub const fn may_be_stored(self) -> bool {
        !matches!(self, Self::Response | Self::Source)
    }
}

#[cfg(test)]
mod tests {
    use super::Principal::{Leaf, Mqtt, Response, Server, Source, User};
    use super::*;

    #[test]
    fn principals_are_listed_by_discriminant() {
        assert!(
            Principal::ALL
                .iter()
                .enumerate()
                .all(|(index, principal)| *principal as usize == index)
        );
    }

    #[test]
    fn only_mqtt_has_privileges_and_only_for_its_bookkeeping() {
        use Privilege::{LastingMessageId, StorageReserve};
        let own = "$MQTT.JSA.node.SP.1";
        let cases: [(&str, &str, Privilege, &[Principal]); 6] = [
            ("$MQTT.sess.x", own, StorageReserve, &[Server, Mqtt]),
            ("$MQTT.out.pubrel.x", own, StorageReserve, &[Server, Mqtt]),
            ("$MQTT.msgs.a", own, LastingMessageId, &[Leaf, Server, Mqtt]),
            ("$MQTT.msgs.a", "_INBOX.x", LastingMessageId, &[Mqtt]),
            ("$MQTT.rmsgs.a", own, StorageReserve, &[]),
            ("orders", own, StorageReserve, &[]),
        ];
        for (subject, reply, privilege, holders) in cases {
            for principal in Principal::ALL {
                let found = principal.privilege(
                    AccountId::GLOBAL,
                    subject.as_bytes(),
                    Some(reply.as_bytes()),
                );
                let expected = holders.contains(&principal).then_some(privilege);
                assert_eq!(found, expected, "{principal:?} {subject} {reply}");
            }
        }
    }

    #[test]
    fn prefixes_do_not_change_who_may_address_a_subject() {
        let cases: [(&str, &[Principal]); 11] = [
            ("orders", &Principal::ALL),
            ("$JS.EVENT.ADVISORY.API", &Principal::ALL),
            ("$JS.API.STREAM.DELETE.S", &[User, Leaf, Server, Mqtt]),
            ("$JS.hub.API.STREAM.DELETE.S", &[User, Leaf, Server, Mqtt]),
            ("$JS.hub.API.CONSUMER.CREATE.S", &[User, Leaf, Server, Mqtt, Source]),
            ("$JS.FC.S.C.x", &[User, Leaf, Server, Source]),
            ("$JS.DEAD.secret.0.0.1.1", &[Leaf, Server, Response]),
            ("$JS.DEAD.API.INFO", &[User, Leaf, Server, Mqtt]),
            ("$SYS.REQ.SERVER.N.RELOAD", &[User, Leaf, Server]),
            ("$MQTT.sess.x", &[Leaf, Server, Mqtt]),
            ("$RM.STREAMS", &[Server]),
        ];
        for (subject, allowed) in cases {
            for depth in 0..3 {
                let subject = "_GR_.aaaaaa.bbbbbb.".repeat(depth) + subject;
                for principal in Principal::ALL {
                    let may = principal.may_address(AccountId::SYSTEM, subject.as_bytes());
                    assert_eq!(may, allowed.contains(&principal), "{principal:?} {subject}");
                }
            }
        }
    }
}
