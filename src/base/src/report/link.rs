//! The health of route, gateway and leaf node connections.

/// How well a route, gateway or leaf node connection works, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkHealth {
    /// Input arrives.
    Connected,
    /// The connection has failed or is silent. Queue groups prefer their other members.
    Suspected,
}

impl LinkHealth {
    /// All states.
    pub const ALL: [Self; 2] = [Self::Connected, Self::Suspected];

    /// The name in the monitoring endpoints and in `/metrics`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Suspected => "suspected",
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

/// A link that is [suspected](LinkHealth::Suspected).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SuspectedLink {
    /// The route id or connection id, which is unique within the server.
    pub id: u64,
    /// The link's protocol.
    pub protocol: LinkProtocol,
}
