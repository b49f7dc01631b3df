//! How the publish pipeline differs between connection kinds.

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::SubjectBuf;

/// The pipeline settings of one connection kind.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The principal of the connection's messages.
    pub principal: Principal,
    /// What the connection is trusted with.
    pub trust: Trust,
    /// Slow recipients pause the connection.
    pub has_backpressure: bool,
}

/// What a connection is trusted with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Nothing. A violation drops the message, and a NATS client gets `-ERR`.
    Client,
    /// The peer may relay subjects and replies that only servers create. It was sent its
    /// permissions, so a violation closes the connection. They apply to the subject before
    /// mappings.
    Leaf,
    /// Like a leaf node, but it may assert `Nats-Request-Info`, and a violation only drops the
    /// message.
    Hub,
    /// Everything: the first server has already mapped, authorized and imported the message.
    Peer,
}

impl Policy {
    /// NATS and MQTT clients, over any transport.
    pub const CLIENT: Self =
        Self { principal: Principal::User, trust: Trust::Client, has_backpressure: true };
    /// A leaf node that has connected to this server.
    pub const LEAF: Self =
        Self { principal: Principal::Leaf, trust: Trust::Leaf, has_backpressure: true };
    /// A hub that this server has connected to.
    pub const HUB: Self =
        Self { principal: Principal::Leaf, trust: Trust::Hub, has_backpressure: true };
    /// Pausing a route stalls every account that shares it, so only a full mailbox does.
    pub const ROUTE: Self =
        Self { principal: Principal::Server, trust: Trust::Peer, has_backpressure: false };
    /// An inbound gateway.
    pub const GATEWAY: Self =
        Self { principal: Principal::Server, trust: Trust::Peer, has_backpressure: true };
    /// Replication messages, and no others, on a leaf node connection that extends JetStream. They
    /// have end-to-end flow control, and a pause for one slow server would stop all heartbeats.
    pub const EXTENSION: Self = Self::ROUTE;
}

/// The connection that publishes a message.
#[derive(Clone, Copy)]
pub struct Sender {
    /// The connection's slot.
    pub slot: ConnSlot,
    /// The account in which the message is published.
    pub account: AccountId,
    /// The settings of the connection's kind.
    pub policy: Policy,
}

/// The outcome of a publish from a connection.
pub enum Ingested {
    /// The message was published.
    Published {
        /// The new subject, if a mapping changed it.
        mapped: Option<SubjectBuf>,
    },
    /// The message was not authorized.
    Dropped,
    /// The message was not authorized, and the connection must be closed.
    Fatal,
}
