//! Options and commands that an engine gets from outside, and work that it asks of the control thread.

use crate::base::ids::ShardId;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use ring::Token;

use crate::auth::account::Accounts;
use crate::auth::{Authenticator, HashJob};
use crate::base::close::CloseReason;
use crate::base::report::{ReportRequest, ShardReport};
use crate::conn::SubjectRule;
use crate::jetstream::{JetStreamOptions, Part};
use crate::proto::info::InfoTemplate;
use crate::routing::outbound::OutboundLimits;
use crate::routing::router::Router;
use crate::transport::Mode;
use crate::transport::tls::{TlsAcceptor, TlsConnector};

use super::gateways::short_name;
use super::{
    CalloutOutcome, ClientTls, GatewayRules, HandshakeStepDone, Hub, InternalCommand,
    LeafnodeRules, MqttRules, OtherCluster, Rate, RouteCommand, TraceOptions, WebSocketRules,
    backpressure,
};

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

/// How long bytes may wait for connections of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteLimit {
    /// The time without progress after which they end.
    pub deadline: Duration,
    /// They end, too, when one batch takes longer.
    pub closes_late: bool,
}

impl EngineOptions {
    /// Sets the part of the options that a router needs for each message.
    pub(super) fn apply_to(&self, router: &mut Router) {
        router.marks = backpressure::marks(&self.outbound);
        router.route_marks = backpressure::marks(&self.routes.outbound);
        router.drop_for_slow = self.drop_for_slow;
        router.trace = self.trace.is_some();
        router.keep_here(&self.routes.export.deny);
        router.has_gateways = self.has_gateways();
        if let Some(rules) = &self.gateways {
            let (cluster, server) = (short_name(&rules.info.gateway), short_name(&self.server_id));
            router.replies.set_prefix(format!("_GR_.{cluster}.{server}.").as_bytes());
        }
    }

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
}

impl Default for RouteOptions {
    /// A server that stands alone.
    fn default() -> Self {
        Self {
            enabled: false,
            outbound: OutboundLimits {
                max_pending: 256 << 20,
                write_deadline: Duration::from_secs(10),
            },
            closes_late: false,
            auth_timeout: None,
            ping_interval: Duration::from_secs(30),
            ping_max: 2,
            pool_size: 1,
            import: SubjectRule::default(),
            export: SubjectRule::default(),
            compression: Mode::Accept,
            thresholds: Vec::new(),
            barrier: false,
            tls: None,
        }
    }
}

/// Certificates that connections to other servers show and want to see.
pub struct RouteTls {
    /// For those that dial.
    pub acceptor: TlsAcceptor,
    /// For those that are dialled.
    pub connector: TlsConnector,
    /// SHA-256 digests of the accepted public keys; empty accepts all.
    pub pins: Vec<String>,
    /// How long a handshake may take.
    pub timeout: Duration,
    /// When the server's certificate ends, in seconds of the Unix epoch.
    pub not_after: Option<i64>,
}

/// Options for connections to other servers.
#[derive(Clone)]
pub struct RouteOptions {
    /// Whether there are any.
    pub enabled: bool,
    /// Limits on the bytes that wait for one of them.
    pub outbound: OutboundLimits,
    /// The same as for clients: `cluster.write_timeout: close`.
    pub closes_late: bool,
    /// How long a server that dials may take to send CONNECT, where it must log in.
    pub auth_timeout: Option<Duration>,
    /// Between PINGs.
    pub ping_interval: Duration,
    /// PINGs without an answer after which a route is stale.
    pub ping_max: u32,
    /// How many places of a pool this server's accounts are shared out over.
    pub pool_size: u16,
    /// The part of its interest that this server announces.
    pub import: SubjectRule,
    /// The part of other servers' interest that it accepts.
    pub export: SubjectRule,
    /// How this server compresses where a connection is compressed; a mode that does not compress
    /// leaves it to what was agreed.
    pub compression: Mode,
    /// Round trips for `s2_auto`.
    pub thresholds: Vec<Duration>,
    /// A PONG tells a client that its subscriptions are known in the whole cluster.
    pub barrier: bool,
    /// Certificates, where connections use TLS.
    pub tls: Option<Arc<RouteTls>>,
}

impl RouteOptions {
    /// Whether the same interest crosses the same connections by both options.
    #[must_use]
    pub fn carries_alike(&self, other: &Self) -> bool {
        self.pool_size == other.pool_size
            && self.import == other.import
            && self.export == other.export
    }
}

/// Counts that all shards of a server keep together.
#[derive(Debug, Default)]
pub struct Shared {
    /// The next client's number.
    pub next_cid: AtomicU64,
    /// Clients that are connected.
    pub clients: AtomicUsize,
    /// Bytes that wait for clients.
    pub pending_bytes: AtomicUsize,
    /// Handshakes of clients.
    pub handshakes: Rate,
    /// Bytes that shards have handed to the control plane and it has not looked at.
    pub inbound_bytes: Arc<AtomicUsize>,
}

/// A command or an answer of the control thread to a shard.
pub enum ShardCommand {
    /// Whether a password is right.
    Verdict {
        /// The client that logs in; none for clients that are checked again.
        token: Option<Token>,
        /// The password and its hash.
        job: HashJob,
        /// Whether the password is right.
        is_right: bool,
    },
    /// A service has decided about a client, or had its time.
    Callout(Box<CalloutOutcome>),
    /// The outcome of a step of a client's TLS handshake.
    Handshake(Box<HandshakeStepDone>),
    /// Answer with a report.
    Report {
        /// What is asked for.
        request: ReportRequest,
        /// Where the answer goes.
        answer: Box<dyn FnOnce(ShardReport) + Send>,
    },
    /// These options hold from now on.
    Options {
        /// The options.
        options: Arc<EngineOptions>,
        /// Log-ins are judged again.
        recheck: bool,
        /// Clients that understand it are sent the new INFO.
        announce: bool,
    },
    /// Something about routes.
    Route(RouteCommand),
    /// Dial a hub, to be a leaf node of it. For the first shard.
    DialHub {
        /// A number that no other dial has.
        dial: u64,
        /// The address to dial.
        address: SocketAddr,
        /// The hub, and this server's introduction to it.
        hub: Arc<Hub>,
    },
    /// Dial a server of another cluster. For the first shard.
    DialCluster {
        /// A number that no other dial has.
        dial: u64,
        /// The address to dial.
        address: SocketAddr,
        /// The cluster, and this server's introduction to it.
        cluster: Arc<OtherCluster>,
    },
    /// Something about the server's own messages.
    Internal(InternalCommand),
    /// Accept no more connections, and say when the listener is closed. For the shard that has it.
    StopAccepting(Box<dyn FnOnce() + Send>),
    /// Tell clients that wait for messages of streams that the server ends. For the shard that has them.
    DismissPulls,
    /// Answer clients that use streams, or leave them to another member of the cluster. For the shard that has them.
    ServeStreams(Part),
    /// Whether JetStream serves its API only under its domain prefix.
    RequireDomainPrefix(bool),
    /// Something about one client.
    Client {
        /// Its number.
        cid: u64,
        /// The command to carry out.
        command: ClientCommand,
        /// Whether it is here.
        answer: Box<dyn FnOnce(bool) + Send>,
    },
    /// Close clients, as many as are left to close.
    CloseSome {
        /// How many; all shards that are told count down the same number.
        left: Arc<AtomicUsize>,
        /// Why; it decides what they are told.
        reason: CloseReason,
    },
    /// Close all clients, and end.
    End,
}

/// A command that concerns one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCommand {
    /// It is closed.
    Kick,
    /// It is told to find another server, as if this one were about to stop.
    Warn,
}

/// A password that a shard wants hashed.
pub struct HashRequest {
    /// The shard that asks.
    pub shard: ShardId,
    /// The client that logs in; none for clients that are checked again.
    pub token: Option<Token>,
    /// Whether the client still waits.
    pub waiter: Arc<HashWaiter>,
    /// The work.
    pub job: HashJob,
}

/// A client that waits for its password to be hashed, as far as the thread that does it must know.
#[derive(Debug, Default)]
pub struct HashWaiter {
    address: Option<IpAddr>,
    has_ended: AtomicBool,
    is_gone: AtomicBool,
}

// Relaxed: what is seen late costs a hash, and no more.
impl HashWaiter {
    /// A client with this address.
    #[must_use]
    pub fn new(address: IpAddr) -> Self {
        Self { address: Some(address), ..Self::default() }
    }

    /// Its address; none where clients are checked again.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }

    /// It has sent its last byte, and may have left.
    pub fn note_end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    /// The outcome is not needed any more.
    pub fn note_gone(&self) {
        self.is_gone.store(true, Ordering::Relaxed);
    }

    /// Whether it has sent its last byte.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    /// Whether the outcome is not needed any more.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.is_gone.load(Ordering::Relaxed)
    }
}
