//! What the router needs to know about the peer of a link to encode messages for it.
//!
//! For example, a route usually wants the account's name in each `RMSG`, a leaf node never does,
//! and only some servers understand Ringmesh's protocol extensions.

use std::cell::Cell;
use std::collections::VecDeque;

use ringmesh_base::subject::{Name, SharedName};
use ringmesh_ring::Time;

use crate::router::{Adapter, Sharing};

/// The kind of peer of a [`Link`](super::Link), with what its handshake has negotiated.
#[derive(Default)]
pub enum LinkKind {
    /// A NATS client. Other clients, leaf nodes and gateways also have this kind until their
    /// handshake is complete; no message is routed to them before that.
    #[default]
    Client,
    /// A client of another protocol.
    Adapted(Box<dyn Adapter>),
    /// A leaf node or a hub.
    Leaf(Box<LeafLink>),
    /// Another server of this cluster.
    Route(RouteLink),
    /// A connection to another cluster. It carries our messages and the peer's interest.
    OutboundGateway {
        /// Which of JetStream's subjects cross this gateway.
        sharing: Sharing,
        /// Whether the peer understands trace-only messages, and so does not deliver them.
        supports_trace_only: bool,
        /// Whether the peer [is Ringmesh](Self::is_ringmesh).
        is_ringmesh: bool,
    },
    /// A connection from another cluster. It carries the peer's messages and our interest.
    InboundGateway {
        /// Which of JetStream's subjects cross this gateway.
        sharing: Sharing,
    },
}

impl LinkKind {
    /// The adapter of a client of another protocol.
    #[must_use]
    pub fn adapter(&self) -> Option<&dyn Adapter> {
        if let Self::Adapted(adapter) = self { Some(&**adapter) } else { None }
    }

    /// The adapter of a client of another protocol.
    pub fn adapter_mut(&mut self) -> Option<&mut dyn Adapter> {
        if let Self::Adapted(adapter) = self { Some(&mut **adapter) } else { None }
    }

    /// Removes the adapter. Other kinds stay as they are.
    pub fn take_adapter(&mut self) -> Option<Box<dyn Adapter>> {
        self.adapter()?;
        if let Self::Adapted(adapter) = std::mem::take(self) { Some(adapter) } else { None }
    }

    /// The rules for messages to a leaf node or hub.
    #[must_use]
    pub fn leaf(&self) -> Option<&LeafLink> {
        if let Self::Leaf(leaf) = self { Some(leaf) } else { None }
    }

    /// The rules for messages to a leaf node or hub.
    pub fn leaf_mut(&mut self) -> Option<&mut LeafLink> {
        if let Self::Leaf(leaf) = self { Some(leaf) } else { None }
    }

    /// Whether this is a gateway that messages are sent to.
    #[must_use]
    pub const fn is_outbound_gateway(&self) -> bool {
        matches!(self, Self::OutboundGateway { .. })
    }

    /// Which of JetStream's subjects cross, if this is a gateway.
    #[must_use]
    pub const fn sharing(&self) -> Sharing {
        if let Self::OutboundGateway { sharing, .. } | Self::InboundGateway { sharing } = self {
            *sharing
        } else {
            Sharing::Nothing
        }
    }

    /// Changes which of JetStream's subjects cross a gateway. Other kinds stay as they are.
    pub const fn set_sharing(&mut self, new: Sharing) {
        if let Self::OutboundGateway { sharing, .. } | Self::InboundGateway { sharing } = self {
            *sharing = new;
        }
    }

    /// Whether the control line of a message to the peer includes the account's name.
    #[must_use]
    pub const fn names_accounts(&self) -> bool {
        matches!(
            self,
            Self::Route(RouteLink { names_accounts: true, .. }) | Self::OutboundGateway { .. }
        )
    }

    /// Whether the peer is a Ringmesh server to which we send messages. Only such a peer
    /// understands [fence groups](crate::router::fence), and the flag that restricts a message to
    /// queue groups. A nats-server would also deliver that message to its other subscribers.
    #[must_use]
    pub fn is_ringmesh(&self) -> bool {
        match self {
            Self::Leaf(leaf) => leaf.is_ringmesh,
            Self::Route(route) => route.is_ringmesh,
            Self::OutboundGateway { is_ringmesh, .. } => *is_ringmesh,
            Self::Client | Self::Adapted(_) | Self::InboundGateway { .. } => false,
        }
    }

    /// Whether the peer is a server that understands trace-only messages. Any other peer would
    /// deliver them.
    #[must_use]
    pub fn supports_trace_only(&self) -> bool {
        match self {
            Self::Leaf(leaf) => leaf.supports_trace_only,
            Self::Route(route) => route.supports_trace_only,
            Self::OutboundGateway { supports_trace_only, .. } => *supports_trace_only,
            Self::Client | Self::Adapted(_) | Self::InboundGateway { .. } => false,
        }
    }
}

/// What the two ends of a route have negotiated.
#[derive(Clone, Copy, Debug)]
pub struct RouteLink {
    /// Whether control lines include the account's name. A route that is dedicated to one account
    /// omits it.
    pub names_accounts: bool,
    /// Whether the peer [is Ringmesh](LinkKind::is_ringmesh).
    pub is_ringmesh: bool,
    /// Whether the peer understands trace-only messages, and so does not deliver them.
    pub supports_trace_only: bool,
}

impl Default for RouteLink {
    /// A route before its handshake, which assumes the protocol without extensions.
    fn default() -> Self {
        Self { names_accounts: true, is_ringmesh: false, supports_trace_only: false }
    }
}

/// Link state specific to leaf node connections.
#[derive(Debug, Default)]
pub struct LeafLink {
    /// The id of the remote cluster, used to avoid sending a message back to its origin.
    pub cluster: u32,
    /// The remote cluster's name, as sent to other servers; `None` for a hub.
    pub cluster_name: Option<SharedName>,
    /// Whether the remote is a hub. Every member of our cluster has its own connection to it.
    pub is_hub: bool,
    /// The cluster name that a hub has advertised, if any.
    pub hub_cluster: Option<SharedName>,
    /// Whether the remote gets no messages that came from other leaf nodes or hubs.
    pub is_isolated: bool,
    /// Whether isolation has withheld a message. That is its purpose, so only the first is logged.
    pub has_withheld: Cell<bool>,
    /// Subject filters that must not be sent to the remote.
    pub denied: Vec<String>,
    /// The remote's `max_payload`, if it advertised one.
    pub max_payload: Option<u32>,
    /// The prefix of the replication subjects, which cross despite `denied` and `max_payload`. Set
    /// only in the system account, while the leaf node is a member of its hub's JetStream cluster.
    pub replication: Option<Box<str>>,
    /// Whether the remote [is Ringmesh](LinkKind::is_ringmesh).
    pub is_ringmesh: bool,
    /// Whether the remote may get [stranded](crate::router::Redirect::Stranded) messages. Ringmesh
    /// without trails would drop those that it cannot deliver, where it expects them to wait here.
    pub takes_stranded: bool,
    /// The PINGs that a hub [without fences](crate::router::fence::Unconfirmed) has not answered.
    pub pings: VecDeque<HubPing>,
    /// Whether the remote understands trace-only messages, and so does not deliver them.
    pub supports_trace_only: bool,
}

/// An unanswered PING to a hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HubPing {
    /// It checks that the hub is alive.
    KeepAlive,
    /// It was sent at this time, to confirm fence groups.
    Fences(Time),
}

impl LeafLink {
    /// Whether the remote is a hub that does not understand fence groups, and so gets a PING
    /// instead.
    #[must_use]
    pub const fn is_fenced_by_ping(&self) -> bool {
        self.is_hub && !self.is_ringmesh
    }

    /// Whether the remote is a hub that may be in the hub cluster `name`. If either name is
    /// unknown, the answer is yes: nats-server does not advertise a cluster name that it has
    /// generated.
    #[must_use]
    pub(crate) fn may_belong_to_hub(&self, name: Option<&Name>) -> bool {
        let names = name.zip(self.hub_cluster.as_deref());
        // Only a hub has no `cluster_name`.
        self.cluster_name.is_none() && names.is_none_or(|(one, other)| one == other)
    }
}
