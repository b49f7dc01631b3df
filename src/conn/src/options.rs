//! The options under which a shard serves its connections. A reload replaces them as a whole.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_auth::account::mapping::{self, WeightedDestination};
use ringmesh_auth::permissions::Enforcement;
use ringmesh_auth::permissions::namespace::split_domain;
use ringmesh_auth::{AuthConfig, AuthMethod, Authenticator};
use ringmesh_base::ids::AccountId;
use ringmesh_base::jetstream::JetStreamOptions;
use ringmesh_base::memory::{MemoryShare, ProcessMemory};
use ringmesh_proto::client::may_be_connect;
use ringmesh_proto::info::{InfoTemplate, ServerInfo};
use ringmesh_routing::outbound::OutboundLimits;
use ringmesh_transport::tls::{HandshakeFirst, TlsAcceptor};
use ringmesh_transport::websocket::upgrade::Rules;

use super::gateway::GatewayRules;
use super::kind::ConnectionKind;
use super::leaf::LeafnodeRules;
use super::route::RouteOptions;
use super::session::Session;
use crate::watermarks::WritePolicy;

/// Server-wide client limits.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    /// Maximum bytes of headers and payload per message.
    pub max_payload: u32,
    /// Maximum bytes of arguments per control line.
    pub max_control_line: usize,
    /// Replaces `max_control_line` for a client's CONNECT.
    pub max_connect_line: usize,
    /// Maximum client connections across all shards.
    pub max_connections: usize,
    /// Maximum subscriptions per client; 0 is unlimited.
    pub max_subscriptions: usize,
    /// Maximum tokens in a subscription subject; 0 is unlimited.
    pub max_sub_tokens: usize,
}

impl ClientLimits {
    /// The limit for the client's control line at the start of `bytes`.
    #[inline]
    #[must_use]
    pub const fn line_max(&self, bytes: &[u8]) -> usize {
        if may_be_connect(bytes) { self.max_connect_line } else { self.max_control_line }
    }
}

/// The write deadline of one connection kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteLimit {
    /// A connection is closed after this long without write progress.
    pub deadline: Duration,
    /// What a missed deadline leads to.
    pub policy: WritePolicy,
}

/// The part of the server configuration that shards use.
pub struct EngineOptions {
    /// Client limits.
    pub limits: ClientLimits,
    /// Limits on the pending bytes of one client.
    pub outbound: OutboundLimits,
    /// Maximum pending bytes across all clients.
    pub max_pending_total: usize,
    /// Whether that is the default, which shrinks while memory streams and JetStream's state need
    /// the memory.
    pub pending_total_yields: bool,
    /// The memory from which the limits of queues and tables follow.
    pub memory: ProcessMemory,
    /// The PING interval.
    pub ping_interval: Duration,
    /// Outstanding PINGs after which a connection is stale.
    pub ping_max: u32,
    /// The PINGs of leaf node connections, inbound and outbound.
    pub leaf_pings: PingRules,
    /// The PINGs of gateways.
    pub gateway_pings: PingRules,
    /// The authenticator of the client listener.
    pub auth: Arc<Authenticator>,
    /// Whether permissions also apply to the subjects that wildcards, replies and headers lead to
    /// (`strict_permissions`).
    pub enforcement: Enforcement,
    /// Whether messages may have headers.
    pub headers: bool,
    /// Whether the PROXY protocol is accepted.
    pub accepts_proxy_protocol: bool,
    /// The budget of one event loop turn, in units of [`work`](ringmesh_base::work).
    pub work_per_turn: u64,
    /// The INFO sent to clients.
    pub info: InfoTemplate,
    /// Drop messages for slow consumers instead of stalling publishers (`no_fast_producer_stall`).
    pub drop_for_slow: bool,
    /// A client's full queue slows the clients that add to it (`stall_for_slow_consumers`).
    pub stall_for_slow: bool,
    /// How the member of a queue group is selected for a request.
    pub queue_balance: ringmesh_routing::balance::Policy,
    /// How many closed connections are kept for monitoring. Each shard keeps an equal part.
    pub max_closed: usize,
    /// Protocol tracing, if enabled.
    pub trace: Option<TraceOptions>,
    /// The top-level `write_timeout`.
    pub write_policy: WritePolicy,
    /// Whether subscriptions' match results are cached.
    pub sublist_cache: bool,
    /// The server's id.
    pub server_id: Arc<str>,
    /// The server's name.
    pub server_name: Arc<str>,
    /// The cluster name; empty for a standalone server.
    pub cluster_name: Arc<str>,
    /// The accounts.
    pub accounts: Arc<Accounts>,
    /// TLS on the client listener, if enabled.
    pub tls: Option<Arc<ClientTls>>,
    /// The WebSocket listener, if enabled.
    pub websocket: Option<Arc<WebSocketRules>>,
    /// The leaf node listener, if enabled.
    pub leafnodes: Option<Arc<LeafnodeRules>>,
    /// The MQTT listener, if enabled.
    pub mqtt: Option<Arc<MqttRules>>,
    /// The gateway listener, if enabled.
    pub gateways: Option<Arc<GatewayRules>>,
    /// Whether leaf node remotes are configured.
    pub has_hubs: bool,
    /// The write deadline of leaf node connections; with `None`, the clients' deadline applies.
    pub leaf_write_limit: Option<WriteLimit>,
    /// Route options.
    pub routes: RouteOptions,
    /// JetStream, if enabled on this server.
    pub jetstream: Option<Arc<JetStreamOptions>>,
}

/// A standalone server without authentication, as a base for tests. A real server derives its
/// options from its configuration.
impl Default for EngineOptions {
    fn default() -> Self {
        let auth = AuthConfig {
            method: AuthMethod::None,
            no_auth_user: None,
            allows_anonymous: false,
            permissions: None,
            timeout: Duration::from_secs(2),
        };
        Self {
            tls: None,
            websocket: None,
            mqtt: None,
            leafnodes: None,
            gateways: None,
            has_hubs: false,
            enforcement: Enforcement::default(),
            leaf_write_limit: None,
            limits: ClientLimits {
                max_payload: 1 << 20,
                max_control_line: 4096,
                max_connect_line: 4096,
                max_connections: 1024,
                max_subscriptions: 0,
                max_sub_tokens: 0,
            },
            outbound: OutboundLimits {
                max_pending: 64 << 20,
                write_deadline: Duration::from_secs(10),
                is_strict: false,
            },
            max_pending_total: 1 << 30,
            pending_total_yields: false,
            memory: ProcessMemory::default(),
            ping_interval: Duration::from_secs(120),
            ping_max: 2,
            leaf_pings: PingRules { interval: Duration::from_secs(120), max: 2 },
            gateway_pings: PingRules { interval: Duration::from_secs(15), max: 2 },
            auth: Arc::new(Authenticator::new(auth)),
            headers: true,
            accepts_proxy_protocol: false,
            work_per_turn: 1_000_000,
            info: InfoTemplate::new(&ServerInfo { headers: true, ..ServerInfo::default() }),
            drop_for_slow: false,
            stall_for_slow: true,
            queue_balance: ringmesh_routing::balance::Policy::default(),
            jetstream: None,
            max_closed: 0,
            write_policy: WritePolicy::Default,
            sublist_cache: true,
            server_name: "ringmesh".into(),
            server_id: "NRINGMESH".into(),
            cluster_name: "".into(),
            accounts: Arc::default(),
            routes: RouteOptions::default(),
            trace: None,
        }
    }
}

impl EngineOptions {
    /// Whether there are gateways to other clusters.
    #[must_use]
    pub const fn has_gateways(&self) -> bool {
        self.gateways.is_some()
    }

    /// Whether interest propagates beyond the cluster.
    #[must_use]
    pub const fn has_leafs_or_gateways(&self) -> bool {
        self.has_leafs() || self.has_gateways()
    }

    /// Whether the server accepts or solicits leaf node connections.
    #[must_use]
    pub(crate) const fn has_leafs(&self) -> bool {
        self.has_hubs || self.leafnodes.is_some()
    }

    /// Whether this server serves the JetStream API by itself, outside a replication group.
    #[must_use]
    pub fn has_standalone_jetstream(&self) -> bool {
        let is_standalone = |options: &Arc<JetStreamOptions>| !options.is_replicated;
        self.jetstream.as_ref().is_some_and(is_standalone)
    }

    /// Whether routes, gateways or leaf nodes can connect this server to others.
    #[must_use]
    pub fn has_peers(&self) -> bool {
        !self.cluster_name.is_empty()
            || self.gateways.is_some()
            || self.leafnodes.is_some()
            || self.has_hubs
    }

    /// The part of the memory budget of each of `shards` shards. Only JetStream sets a budget.
    #[must_use]
    pub fn memory_share(&self, shards: usize) -> MemoryShare {
        MemoryShare::of(self.jetstream.as_ref().and_then(|options| options.memory_budget), shards)
    }

    /// The JetStream domain of an account's MQTT streams; empty for none.
    #[must_use]
    pub fn mqtt_domain(&self, account: AccountId) -> &str {
        let default = self.accounts.get(account).default_js_domain.as_deref();
        let configured = self.mqtt.as_ref().map(|mqtt| &*mqtt.js_domain);
        let named = default.into_iter().chain(configured).find(|domain| !domain.is_empty());
        // An empty default stands for a JetStream without a domain, across a leaf node connection.
        named.or(default).unwrap_or_else(|| self.own_domain())
    }

    /// Whether an account's MQTT streams are in a named domain other than this server's.
    #[must_use]
    pub fn has_remote_mqtt_store(&self, account: AccountId) -> bool {
        self.mqtt.is_some() && !["", self.own_domain()].contains(&self.mqtt_domain(account))
    }

    /// Whether this server has JetStream, and would keep an account's MQTT streams there.
    #[must_use]
    pub(crate) fn has_local_mqtt_store(&self, account: AccountId) -> bool {
        let settings = self.accounts.get(account);
        let uses_other_side = settings.shares_jetstream_api() && !settings.jetstream;
        self.jetstream.is_some()
            && !uses_other_side
            && !self.has_remote_mqtt_store(account)
            && !self.maps_mqtt_store_away(account)
    }

    /// Whether a mapping sends the request that creates an account's stream of MQTT sessions to
    /// another domain. The sessions are then stored there, so their subjects must be allowed to
    /// cross a leaf node connection.
    fn maps_mqtt_store_away(&self, account: AccountId) -> bool {
        const REQUEST: &[u8] = b"$JS.API.STREAM.CREATE.$MQTT_sess";
        let is_elsewhere = |to: WeightedDestination| {
            // The destination's wildcards need not be filled in: `$JS.hub.API.>` already names its
            // domain. A destination without a domain is local only under `$JS.API.`.
            split_domain(to.subject.as_bytes()).map_or_else(
                || !to.subject.starts_with("$JS.API."),
                |(domain, _)| domain != self.own_domain().as_bytes(),
            )
        };
        self.mqtt.is_some()
            && mapping::find(&self.accounts.get(account).mappings, REQUEST)
                .is_some_and(|mapping| mapping.destinations().any(is_elsewhere))
    }

    /// The JetStream domain of this server; empty for none.
    #[must_use]
    pub(crate) fn own_domain(&self) -> &str {
        self.jetstream.as_ref().map_or("", |jetstream| &jetstream.domain)
    }

    /// The TLS options of the listener that accepts this kind of connection.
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

    /// The authenticator for the listener and the protocol of a connection. A `Session` is the
    /// state of any connection other than a route.
    #[must_use]
    pub fn auth_of(&self, session: &Session) -> &Authenticator {
        let websocket = self.websocket.as_ref();
        let own = match session.kind {
            ConnectionKind::Client
            | ConnectionKind::OutboundLeaf
            | ConnectionKind::OutboundGateway => None,
            ConnectionKind::WebSocket => websocket.map(|rules| &rules.auth),
            ConnectionKind::MqttWebSocket => websocket.and_then(|rules| rules.mqtt_auth.as_ref()),
            ConnectionKind::InboundLeaf if session.is_tunnelled() => {
                websocket.and_then(|rules| rules.leaf_auth.as_ref())
            }
            ConnectionKind::InboundLeaf => self.leafnodes.as_ref().map(|leafnodes| &leafnodes.auth),
            ConnectionKind::InboundGateway => self.gateways.as_ref().map(|gateways| &gateways.auth),
            ConnectionKind::Mqtt => self.mqtt.as_ref().map(|mqtt| &mqtt.auth),
        };
        own.unwrap_or(&self.auth)
    }

    /// The PING settings of a connection.
    #[must_use]
    pub fn pings_of(&self, session: &Session) -> PingRules {
        let rules = if session.kind.is_gateway() {
            self.gateway_pings
        } else if session.kind.is_leaf() {
            self.leaf_pings
        } else {
            PingRules { interval: self.ping_interval, max: self.ping_max }
        };
        let is_websocket = session.kind == ConnectionKind::WebSocket || session.is_websocket_leaf();
        let websocket = self.websocket.as_ref().filter(|_| is_websocket);
        let interval = websocket.and_then(|websocket| websocket.ping_interval);
        PingRules { interval: interval.unwrap_or(rules.interval), ..rules }
    }

    /// The INFO for a client.
    #[must_use]
    pub fn info_of(&self, session: &Session) -> &InfoTemplate {
        match &self.websocket {
            Some(websocket) if session.kind == ConnectionKind::WebSocket => &websocket.info,
            _ => &self.info,
        }
    }
}

/// Options of the WebSocket listener.
pub struct WebSocketRules {
    /// Requirements for the HTTP upgrade request.
    pub rules: Rules,
    /// TLS, if enabled.
    pub tls: Option<Arc<ClientTls>>,
    /// The INFO for these clients.
    pub info: InfoTemplate,
    /// The timeout for the upgrade request.
    pub timeout: Duration,
    /// Authenticates NATS clients.
    pub auth: Arc<Authenticator>,
    /// Authenticates tunnelled MQTT clients, if MQTT is enabled.
    pub mqtt_auth: Option<Arc<Authenticator>>,
    /// Authenticates tunnelled leaf nodes, if leaf nodes are enabled.
    pub leaf_auth: Option<Arc<Authenticator>>,
    /// The PING interval of clients and leaf nodes over WebSocket, if they have their own.
    pub ping_interval: Option<Duration>,
}

/// How a kind of connection is checked for a silent peer.
#[derive(Clone, Copy, Debug)]
pub struct PingRules {
    /// The time between PINGs.
    pub interval: Duration,
    /// Outstanding PINGs after which the connection is stale.
    pub max: u32,
}

/// Options of the MQTT listener.
pub struct MqttRules {
    /// Authenticates MQTT clients.
    pub auth: Arc<Authenticator>,
    /// TLS, if enabled.
    pub tls: Option<Arc<ClientTls>>,
    /// The JetStream domain for accounts without a `default_js_domain`; empty for the local domain.
    pub js_domain: String,
    /// The options for MQTT sessions.
    pub sessions: ringmesh_base::mqtt::Options,
}

/// The TLS options of a listener.
pub struct ClientTls {
    /// The server certificates and the verification of client certificates.
    pub acceptor: TlsAcceptor,
    /// The handshake timeout.
    pub timeout: Duration,
    /// Whether the handshake precedes INFO.
    pub first: HandshakeFirst,
    /// Whether plaintext connections are also accepted.
    pub is_optional: bool,
    /// Whether certificates map to users (`verify_and_map`).
    pub maps_users: bool,
    /// Maximum handshakes per second; 0 is unlimited.
    pub rate: u32,
    /// SHA-256 digests of the accepted public keys; empty accepts all.
    pub pins: Vec<String>,
    /// The expiry of the server certificate, in Unix seconds.
    pub not_after: Option<i64>,
}

/// Protocol tracing options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TraceOptions {
    /// Payloads are truncated to this many bytes; 0 is unlimited.
    pub payload_bytes_max: usize,
    /// Log headers but no payloads.
    pub headers_only: bool,
    /// Also trace the server's internal subscriptions and messages.
    pub verbose: bool,
}
