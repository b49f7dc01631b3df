//! How the publish pipeline differs between connection kinds.
//!
//! All connections publish through one pipeline, which maps, authorizes and delivers each message.
//! The connection's `Policy` says how far it is trusted. For example, a client's message is checked
//! in full, whereas a route's message was already checked by the server that it came from.

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::SubjectBuf;

/// The pipeline settings of one connection kind.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The authority that the connection's messages carry, which limits the reserved subjects that
    /// they may reach.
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
    /// The peer is a leaf node, and may relay subjects and replies that only servers create. We
    /// have sent it its permissions, so a violation closes the connection. The permissions apply to
    /// the subject before mappings.
    Leaf,
    /// The peer is a hub: this server is its leaf node. It is trusted like `Leaf`, but may also
    /// assert `Nats-Request-Info`, and a violation only drops the message.
    Hub,
    /// The peer is a route or a gateway, and is trusted with everything. The server to which the
    /// message was first published has already mapped, authorized and imported it.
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
    /// A route. Pausing it would stall every account that shares it, so it is paused only when a
    /// mailbox to another shard or JetStream's inbox is full.
    pub const ROUTE: Self =
        Self { principal: Principal::Server, trust: Trust::Peer, has_backpressure: false };
    /// An inbound gateway.
    pub const GATEWAY: Self =
        Self { principal: Principal::Server, trust: Trust::Peer, has_backpressure: true };
    /// Replication messages, and only those, on a leaf node connection through which the leaf node
    /// joins its hub's JetStream cluster.
    ///
    /// These messages have their own flow control, and pausing the connection for one slow server
    /// would stop the heartbeats of all Raft groups.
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
        /// The message only had to be matched and delivered, and so will any other with the same
        /// control line, as long as the sender may publish to its subject.
        is_plain: bool,
    },
    /// The message was not authorized.
    Dropped,
    /// The message was not authorized, and the connection must be closed.
    Fatal,
}
