//! The subscribers inside the server.
//!
//! JetStream, MQTT sessions and the control plane subscribe like clients, but have no socket. The
//! router copies each message for them into a [`Delivered`](super::Delivered), together with the
//! [`InternalId`] of the subscription, by which the shard finds the handler.
//!
//! The ids carry no logic, and the handlers are in other crates. Their slots refer to one of
//! JetStream's tables on this shard: of streams, of jobs, or of the links from mirrors and sources
//! to their upstreams.

use ringmesh_base::jetstream::AckFormat;

/// What an internal subscription receives. Several subscriptions can have the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InternalId {
    /// Requests and events of `$SYS`, by the number of their topic in `system-account`.
    System(u32),
    /// Responses to the requests that have crossed a service import.
    ImportResponses,
    /// The latencies that the responders of a service report.
    LatencyReports,
    /// The responses of an auth callout service.
    CalloutResponses,
    /// The responses to account lookups.
    LookupResponses,
    /// Messages between the dashboards of servers.
    Dashboard,
    /// JetStream's responses to the MQTT sessions of this shard.
    MqttResponses,
    /// The PubAcks for stored MQTT session records, from any shard or server. They reveal that
    /// another connection has taken over a session.
    MqttTakeovers,
    /// Messages for JetStream. Only these keep the CRLF at the end of their body.
    JetStream(JetStreamSubscription),
}

/// What an internal subscription of JetStream receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum JetStreamSubscription {
    /// API requests.
    Api,
    /// API requests with a domain prefix.
    DomainApi,
    /// Acknowledgements in this format.
    Ack(AckFormat),
    /// Flow control responses in this format.
    FlowControl(AckFormat),
    /// Pull and reset requests to the consumers of one stream.
    Consumer,
    /// Direct gets on one stream.
    DirectGet,
    /// Replication messages from other servers.
    Replication,
    /// No subscription has this id. It replaces the id of a queued message whose stream was
    /// deleted. JetStream then only completes the message's trace, if it has one.
    Discarded,
    /// API requests that another shard or server has forwarded.
    Forwarded,
    /// The copies that every server receives of `META.RESCUE`, an operator's request to continue
    /// the cluster's metadata without a quorum.
    Rescue,
    /// The PubAcks for dead letters: messages that a consumer has given up on, and has copied to
    /// another stream.
    DeadLetterAck,
    /// Messages published to the stream in this slot.
    Stream(u32),
    /// Acknowledgements of chunks, for the snapshot job in this slot.
    Snapshot(u32),
    /// Chunks for the restore job in this slot.
    Restore(u32),
    /// Direct gets that the mirror in this slot serves for its origin.
    MirrorGet(u32),
    /// Deliveries to the mirror or source link with this number.
    Upstream(u32),
    /// Receives nothing. A stream's leader may get its messages through a [fence](super::fence)
    /// group, a queue group that not every server is told of. This subscription shows those servers
    /// that there is interest in the stream's subjects.
    InterestOnly,
}

impl InternalId {
    /// The id of a subscription that expresses interest, but receives nothing.
    pub const INTEREST_ONLY: Self = JetStreamSubscription::InterestOnly.id();

    /// Whether the subscription belongs to JetStream.
    #[must_use]
    pub const fn is_jetstream(self) -> bool {
        matches!(self, Self::JetStream(_))
    }

    /// Whether the subscription captures the subjects of a stream.
    #[must_use]
    pub const fn is_stream(self) -> bool {
        matches!(self, Self::JetStream(JetStreamSubscription::Stream(_)) | Self::INTEREST_ONLY)
    }
}

impl JetStreamSubscription {
    /// The subscription that has received a message.
    ///
    /// # Panics
    /// If the message is not [for JetStream](InternalId::is_jetstream).
    #[must_use]
    pub const fn of(message: &super::Delivered) -> Self {
        let InternalId::JetStream(subscription) = message.subscription else {
            panic!("the shard passes JetStream only its own messages")
        };
        subscription
    }

    /// The id by which the router knows the subscription.
    #[must_use]
    pub const fn id(self) -> InternalId {
        InternalId::JetStream(self)
    }

    /// Whether the id contains a slot, which another stream, job or link can take over.
    #[must_use]
    pub const fn has_slot(self) -> bool {
        matches!(
            self,
            Self::Stream(_)
                | Self::Snapshot(_)
                | Self::Restore(_)
                | Self::MirrorGet(_)
                | Self::Upstream(_)
        )
    }
}
