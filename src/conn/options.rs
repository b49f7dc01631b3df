//! The options under which a shard serves its connections. A reload replaces them as a whole.

use std::sync::Arc;
use std::time::Duration;

use crate::auth::Authenticator;
use crate::auth::account::Accounts;
use crate::jetstream::JetStreamOptions;
use crate::proto::info::InfoTemplate;
use crate::routing::outbound::OutboundLimits;
use crate::transport::tls::{HandshakeFirst, TlsAcceptor};
use crate::transport::websocket::upgrade::Rules;

use super::gateway::{GatewayRules, ping_interval};
use super::kind::ConnectionKind;
use super::leaf::LeafnodeRules;
use super::mqtt::MqttRules;
use super::route::RouteOptions;
use super::session::Client;

/// Limits on what clients may do.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    /// Bytes of headers and payload of one message.
    pub max_payload: u32,
    /// Bytes of a control line's arguments.
    pub max_control_line: usize,
    /// Clients of the whole server.
    pub max_connections: usize,
    /// Subscriptions of one client; 0 for any number.
    pub max_subscriptions: usize,
    /// Tokens of a subscription's subject; 0 for any number.
    pub max_sub_tokens: usize,
}

/// How long bytes may wait for connections of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteLimit {
    /// The time without progress after which they end.
    pub deadline: Duration,
    /// They end, too, when one batch takes longer.
    pub closes_late: bool,
}

/// An engine's share of the options.
pub struct EngineOptions {
    /// Limits on what clients may do.
    pub limits: ClientLimits,
    /// Limits on the bytes that wait for one client.
    pub outbound: OutboundLimits,
    /// Bytes that may wait for all clients of the server.
    pub max_pending_total: usize,
    /// Between PINGs.
    pub ping_interval: Duration,
    /// PINGs without an answer after which a client is stale.
    pub ping_max: u32,
    /// Decides which clients may log in.
    pub auth: Arc<Authenticator>,
    /// Whether messages may have headers.
    pub headers: bool,
    /// Whether a proxy may say where a client is.
    pub takes_proxies: bool,
    /// Work that a turn may do, in the unit of [`work`](crate::base::work), before the rest waits for the next one.
    pub work_a_turn: u64,
    /// The facts about the server that clients are told.
    pub info: InfoTemplate,
    /// Messages for slow recipients are dropped, publishers never wait (`no_fast_producer_stall`).
    pub drop_for_slow: bool,
    /// Closed connections that are remembered for monitoring.
    pub max_closed: usize,
    /// The part of the traffic that is logged, if any.
    pub trace: Option<TraceOptions>,
    /// Clients end that take longer than the deadline for one batch, although bytes leave
    /// (`write_timeout: close`).
    pub closes_late: bool,
    /// Whether subscriptions' match results are cached.
    pub sublist_cache: bool,
    /// The server's id.
    pub server_id: Arc<str>,
    /// The server's name.
    pub server_name: Arc<str>,
    /// The cluster's name; empty where there is none.
    pub cluster_name: Arc<str>,
    /// The accounts.
    pub accounts: Arc<Accounts>,
    /// How clients speak TLS, where they do.
    pub tls: Option<Arc<ClientTls>>,
    /// How clients connect by WebSocket, where they do.
    pub websocket: Option<Arc<WebSocketRules>>,
    /// How leaf nodes connect, where they do.
    pub leafnodes: Option<Arc<LeafnodeRules>>,
    /// How clients connect that speak MQTT, where they do.
    pub mqtt: Option<Arc<MqttRules>>,
    /// How servers of other clusters connect, where there are gateways.
    pub gateways: Option<Arc<GatewayRules>>,
    /// It is a leaf node of others.
    pub has_hubs: bool,
    /// How long bytes may wait for leaf nodes and hubs; `None` where that is as for clients.
    pub leaf_writes: Option<WriteLimit>,
    /// Options for connections to other servers.
    pub routes: RouteOptions,
    /// Options for JetStream of this server; `None` leaves it to others.
    pub jetstream: Option<Arc<JetStreamOptions>>,
}

impl EngineOptions {
    /// Whether there are gateways to other clusters.
    #[must_use]
    pub const fn has_gateways(&self) -> bool {
        self.gateways.is_some()
    }

    /// Whether others than this server's cluster are told of interest. Beside them, the first shard has all routes.
    #[must_use]
    pub const fn has_neighbours(&self) -> bool {
        self.has_leafs() || self.has_gateways()
    }

    /// Whether interest is told to leaf nodes or hubs.
    #[must_use]
    pub const fn has_leafs(&self) -> bool {
        self.has_hubs || self.leafnodes.is_some()
    }

    /// Whether requests to JetStream are for this server, and not for others of the cluster.
    #[must_use]
    pub fn answers_jetstream(&self) -> bool {
        let answers = |it: &Arc<JetStreamOptions>| !it.is_grouped;
        self.jetstream.as_ref().is_some_and(answers)
    }

    /// How a client speaks TLS, where it does.
    #[must_use]
    pub fn tls_of(&self, kind: ConnectionKind) -> Option<&Arc<ClientTls>> {
        match kind {
            ConnectionKind::Client => self.tls.as_ref(),
            ConnectionKind::WebSocket | ConnectionKind::MqttWebSocket => {
                self.websocket.as_ref()?.tls.as_ref()
            }
            ConnectionKind::InboundLeaf => self.leafnodes.as_ref()?.tls.as_ref(),
            ConnectionKind::Mqtt => self.mqtt.as_ref()?.tls.as_ref(),
            ConnectionKind::InboundGateway => self.gateways.as_ref()?.tls.as_ref(),
            ConnectionKind::OutboundLeaf | ConnectionKind::OutboundGateway => None,
        }
    }

    /// The authenticator for a client's listener and protocol.
    #[must_use]
    pub fn auth_of(&self, client: &Client) -> &Authenticator {
        let websocket = self.websocket.as_ref();
        let own = match client.kind {
            ConnectionKind::Client
            | ConnectionKind::OutboundLeaf
            | ConnectionKind::OutboundGateway => None,
            ConnectionKind::WebSocket => websocket.map(|it| &it.auth),
            ConnectionKind::MqttWebSocket => websocket.and_then(|it| it.mqtt_auth.as_ref()),
            ConnectionKind::InboundLeaf if client.is_tunnelled() => {
                websocket.and_then(|it| it.leaf_auth.as_ref())
            }
            ConnectionKind::InboundLeaf => self.leafnodes.as_ref().map(|leafnodes| &leafnodes.auth),
            ConnectionKind::InboundGateway => self.gateways.as_ref().map(|gateways| &gateways.auth),
            ConnectionKind::Mqtt => self.mqtt.as_ref().map(|mqtt| &mqtt.auth),
        };
        own.unwrap_or(&self.auth)
    }

    /// The time between PINGs to a client.
    #[must_use]
    pub fn ping_interval_of(&self, client: &Client) -> Duration {
        if client.kind.is_gateway() {
            return ping_interval(self.ping_interval);
        }
        let websocket =
            self.websocket.as_ref().filter(|_| client.kind == ConnectionKind::WebSocket);
        websocket.map_or(self.ping_interval, |websocket| websocket.ping_interval)
    }

    /// The INFO for a client.
    #[must_use]
    pub fn info_of(&self, client: &Client) -> &InfoTemplate {
        let websocket =
            self.websocket.as_ref().filter(|_| client.kind == ConnectionKind::WebSocket);
        websocket.map_or(&self.info, |websocket| &websocket.info)
    }
}

/// How clients connect by WebSocket.
pub struct WebSocketRules {
    /// The demands on requests.
    pub rules: Rules,
    /// TLS, where it is used.
    pub tls: Option<Arc<ClientTls>>,
    /// The INFO for these clients.
    pub info: InfoTemplate,
    /// How long a request may take to come.
    pub timeout: Duration,
    /// Decides which of these clients may log in.
    pub auth: Arc<Authenticator>,
    /// Authenticates tunnelled MQTT clients, if MQTT is enabled.
    pub mqtt_auth: Option<Arc<Authenticator>>,
    /// Authenticates tunnelled leaf nodes, if leaf nodes are enabled.
    pub leaf_auth: Option<Arc<Authenticator>>,
    /// Between PINGs.
    pub ping_interval: Duration,
}

/// How clients speak TLS.
pub struct ClientTls {
    /// The server's certificates, and the demands on those of clients.
    pub acceptor: TlsAcceptor,
    /// How long a handshake may take.
    pub timeout: Duration,
    /// The side that speaks first.
    pub first: HandshakeFirst,
    /// Clients may do without.
    pub is_optional: bool,
    /// Clients' certificates say who they are.
    pub maps_users: bool,
    /// Handshakes that may begin in a second; 0 for any number.
    pub rate: u32,
    /// The public keys that clients may have, as digests; any when there are none.
    pub pins: Vec<String>,
    /// When the server's certificate ends, in seconds of the Unix epoch.
    pub not_after: Option<i64>,
}

/// The part of the traffic that is logged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TraceOptions {
    /// Payloads are cut to this many bytes; 0 for whole ones.
    pub payload_bytes_max: usize,
    /// Of messages only the headers, not the payload.
    pub headers_only: bool,
    /// Also what the server itself subscribes to and publishes.
    pub verbose: bool,
}
