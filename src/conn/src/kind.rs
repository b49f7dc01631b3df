//! Connection kinds, and the state that is specific to each.

use super::MqttSession;
use super::gateway::Gateway;
use super::leaf::Leaf;

/// The protocol, transport and direction of a connection. Routes have their own session type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConnectionKind {
    /// A NATS client over TCP or TLS.
    #[default]
    Client,
    /// A NATS client over WebSocket, or a WebSocket connection before its upgrade.
    WebSocket,
    /// An accepted leaf node connection.
    InboundLeaf,
    /// An MQTT client over TCP or TLS.
    Mqtt,
    /// An MQTT client over WebSocket.
    MqttWebSocket,
    /// A leaf node connection that this server has dialled.
    OutboundLeaf,
    /// An accepted gateway connection, on which this server receives messages.
    InboundGateway,
    /// A gateway connection that this server has dialled, and on which it sends messages.
    OutboundGateway,
}

/// The protocol of a [`ConnectionKind`], which selects the module that handles it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The NATS client protocol.
    Client,
    /// MQTT 3.1.1.
    Mqtt,
    /// The leaf node protocol.
    Leaf,
    /// The gateway protocol.
    Gateway,
}

/// How the shard's generic connection handling differs between kinds.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the properties are independent")]
pub struct Profile {
    /// The connection carries the traffic of many accounts. It is therefore never paused for one
    /// slow recipient or JetStream backlog, and is left out of account statistics.
    pub is_multiplexed: bool,
    /// The connection is counted among the server's clients or leaf nodes, appears in connection
    /// reports, and is closed in lame duck mode. False only for gateways.
    pub is_counted: bool,
    /// The connection may start with a PROXY protocol header.
    pub allows_proxy_header: bool,
    /// The peer sends the first bytes, so no INFO is sent on accept.
    pub peer_sends_first: bool,
    /// INFO has a nonce even if no user has an nkey.
    pub always_has_nonce: bool,
    /// CONNECT is mandatory even if authentication is not.
    pub requires_connect: bool,
    /// The server sends PINGs to the peer.
    pub is_pinged: bool,
    /// The `type` in `/connz`.
    pub client_type: &'static str,
}

impl Profile {
    const CLIENT: Self = Self {
        is_multiplexed: false,
        is_counted: true,
        allows_proxy_header: true,
        peer_sends_first: false,
        always_has_nonce: false,
        requires_connect: false,
        is_pinged: true,
        client_type: "nats",
    };
    const WEBSOCKET: Self = Self {
        allows_proxy_header: false,
        peer_sends_first: true,
        client_type: "websocket",
        ..Self::CLIENT
    };
    const MQTT: Self = Self {
        allows_proxy_header: false,
        peer_sends_first: true,
        requires_connect: true,
        is_pinged: false,
        client_type: "mqtt",
        ..Self::CLIENT
    };
    const LEAF: Self = Self {
        allows_proxy_header: false,
        always_has_nonce: true,
        requires_connect: true,
        ..Self::CLIENT
    };
    const GATEWAY: Self = Self {
        is_multiplexed: true,
        is_counted: false,
        allows_proxy_header: false,
        requires_connect: true,
        ..Self::CLIENT
    };
}

impl ConnectionKind {
    /// The properties of this kind.
    #[inline]
    pub const fn profile(self) -> Profile {
        match self {
            Self::Client => Profile::CLIENT,
            Self::WebSocket => Profile::WEBSOCKET,
            Self::Mqtt | Self::MqttWebSocket => Profile::MQTT,
            Self::InboundLeaf | Self::OutboundLeaf => Profile::LEAF,
            Self::InboundGateway | Self::OutboundGateway => Profile::GATEWAY,
        }
    }

    /// The protocol, regardless of transport and direction.
    pub const fn protocol(self) -> Protocol {
        match self {
            Self::Client | Self::WebSocket => Protocol::Client,
            Self::Mqtt | Self::MqttWebSocket => Protocol::Mqtt,
            Self::InboundLeaf | Self::OutboundLeaf => Protocol::Leaf,
            Self::InboundGateway | Self::OutboundGateway => Protocol::Gateway,
        }
    }

    /// The kind whose configuration block applies to this kind of connection. For example, the
    /// `mqtt` block applies to MQTT over WebSocket.
    #[must_use]
    pub const fn native(self) -> Self {
        match self {
            Self::MqttWebSocket => Self::Mqtt,
            Self::OutboundGateway => Self::InboundGateway,
            other => other,
        }
    }

    /// Whether this kind uses the leaf node protocol.
    #[must_use]
    pub const fn is_leaf(self) -> bool {
        matches!(self, Self::InboundLeaf | Self::OutboundLeaf)
    }

    /// Whether this kind uses the gateway protocol.
    #[must_use]
    pub const fn is_gateway(self) -> bool {
        matches!(self, Self::InboundGateway | Self::OutboundGateway)
    }

    /// Whether this kind uses MQTT.
    #[must_use]
    pub const fn is_mqtt(self) -> bool {
        matches!(self, Self::Mqtt | Self::MqttWebSocket)
    }
}

/// The state that only one protocol needs. It is boxed to keep client sessions small.
#[derive(Debug, Default)]
pub enum ProtocolState {
    /// A NATS client, which needs only the common state, or a peer before its handshake.
    #[default]
    None,
    /// A leaf node connection, in either direction.
    Leaf(Box<Leaf>),
    /// A gateway connection, in either direction.
    Gateway(Box<Gateway>),
    /// An MQTT client that has sent CONNECT.
    Mqtt(Box<MqttSession>),
}

impl ProtocolState {
    /// The leaf node state, if any.
    #[must_use]
    pub fn leaf(&self) -> Option<&Leaf> {
        if let Self::Leaf(state) = self { Some(state) } else { None }
    }

    /// The leaf node state, if any.
    pub(crate) fn leaf_mut(&mut self) -> Option<&mut Leaf> {
        if let Self::Leaf(state) = self { Some(state) } else { None }
    }

    /// The leaf node state, created on first use.
    pub fn init_leaf(&mut self) -> &mut Leaf {
        if self.leaf().is_none() {
            debug_assert!(matches!(self, Self::None), "a connection never changes its protocol");
            *self = Self::Leaf(Box::default());
        }
        self.leaf_mut().expect("the state was just created")
    }

    /// The gateway state, if any.
    #[must_use]
    pub fn gateway(&self) -> Option<&Gateway> {
        if let Self::Gateway(state) = self { Some(state) } else { None }
    }

    /// The gateway state, if any.
    pub fn gateway_mut(&mut self) -> Option<&mut Gateway> {
        if let Self::Gateway(state) = self { Some(state) } else { None }
    }

    /// The gateway state, created on first use.
    pub fn init_gateway(&mut self) -> &mut Gateway {
        if self.gateway().is_none() {
            debug_assert!(matches!(self, Self::None), "a connection never changes its protocol");
            *self = Self::Gateway(Box::default());
        }
        self.gateway_mut().expect("the state was just created")
    }

    /// The MQTT state, if any.
    #[must_use]
    pub fn mqtt(&self) -> Option<&MqttSession> {
        if let Self::Mqtt(state) = self { Some(state) } else { None }
    }

    /// The MQTT state, if any.
    pub fn mqtt_mut(&mut self) -> Option<&mut MqttSession> {
        if let Self::Mqtt(state) = self { Some(state) } else { None }
    }

    /// Removes the MQTT state from a closing connection.
    pub fn take_mqtt(&mut self) -> Option<Box<MqttSession>> {
        match std::mem::take(self) {
            Self::Mqtt(state) => Some(state),
            other => {
                *self = other;
                None
            }
        }
    }
}
