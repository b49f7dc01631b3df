//! `allowed_connection_types` of users.

/// A set of connection types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionTypes(u8);

/// Type names, indexed by bit.
const NAMES: [&str; 7] =
    ["STANDARD", "WEBSOCKET", "LEAFNODE", "LEAFNODE_WS", "MQTT", "MQTT_WS", "IN_PROCESS"];

impl ConnectionTypes {
    /// A client by TCP or TLS.
    pub const STANDARD: Self = Self(1);
    /// A client by WebSocket.
    pub const WEBSOCKET: Self = Self(2);
    /// A leaf node by TCP or TLS.
    pub const LEAFNODE: Self = Self(4);
    /// A leaf node over WebSocket.
    pub const LEAFNODE_WS: Self = Self(8);
    /// A client by MQTT.
    pub const MQTT: Self = Self(16);
    /// An MQTT client over WebSocket.
    pub const MQTT_WS: Self = Self(32);
    /// All types.
    pub const ALL: Self = Self((1 << NAMES.len()) - 1);
    /// The empty set.
    pub const NONE: Self = Self(0);

    /// Parses an uppercase type name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        NAMES.iter().position(|own| *own == name).map(|bit| Self(1 << bit))
    }

    /// The union of both sets.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether `other` is a subset.
    #[must_use]
    pub const fn allow(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

impl Default for ConnectionTypes {
    fn default() -> Self {
        Self::ALL
    }
}
