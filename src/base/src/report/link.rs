//! Links to other servers that do not work at the moment.
//!
//! A *link* is a route, gateway or leaf node connection. Between Ringmesh servers, a link outlasts
//! a network fault: it keeps its output, and continues on a new TCP connection. Meanwhile it is
//! first *suspected*, and then *away*. Monitoring lists such links, so that an operator can see who
//! is unreachable and how much is waiting for them.

use std::net::SocketAddr;

use ringmesh_ring::Time;

/// How well a route, gateway or leaf node connection works, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkHealth {
    /// Input arrives.
    Connected,
    /// The connection has failed or is silent. Queue groups prefer their other members.
    Suspected,
    /// nats-server would have closed the link by now. The server acts as if it had, except that it
    /// keeps the link's messages in case the peer returns.
    Away,
}

impl LinkHealth {
    /// All states.
    pub const ALL: [Self; 3] = [Self::Connected, Self::Suspected, Self::Away];

    /// The name in the monitoring endpoints and in `/metrics`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Suspected => "suspected",
            Self::Away => "away",
        }
    }
}

/// The protocol of a link to another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkProtocol {
    /// A route.
    Route,
    /// An inbound or outbound gateway.
    Gateway,
    /// A connection to a leaf node or to a hub.
    Leaf,
}

/// A link that is suspected or away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImpairedLink {
    /// The route id or connection id, which is unique within the server.
    pub id: u64,
    /// The link's protocol.
    pub protocol: LinkProtocol,
    /// The name of the other server, or of its cluster for a gateway.
    pub name: String,
    /// The account of a leaf node connection or of a dedicated route; otherwise empty.
    pub account: String,
    /// The address at the other end of the latest connection.
    pub peer: SocketAddr,
    /// Never [`LinkHealth::Connected`].
    pub health: LinkHealth,
    /// When the fault began.
    pub since: Time,
    /// The bytes that are queued for the peer, or that it has not acknowledged.
    pub backlog_bytes: u64,
}
