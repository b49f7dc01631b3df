//! Monitoring data: the requests that the monitor sends to shards, and their reports.
//!
//! The monitor, which serves `/connz` and the other endpoints on another thread, cannot read a
//! shard's state. It sends each shard a `ReportRequest`, and merges the `ShardReport`s that come
//! back.
//!
//! A shard that listed 100,000 connections in one turn would delay all its clients, so large tables
//! are read in pages. The monitor asks for one range of [`Slots`] after another, until it reaches
//! the end that the shard reports, such as [`ShardReport::connection_slots`]. An entry never moves
//! to another slot, so it is never reported twice.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_ring::{Clocks, PoolUsage, Time, WallTime};

use crate::hist::Hist;
use crate::ids::{AccountId, ShardId};
use crate::stats::Counters;

mod gateway;
mod incident;
mod jetstream;
mod link;
mod metrics;
mod route;
mod service;
mod timing;
mod trace;

pub use gateway::{AccountInterest, GatewayReport};
pub use incident::{Awaited, INCIDENTS_MAX, Incident, IncidentKind, PendingSubject};
pub use jetstream::{
    JetStreamAccount, JetStreamProblem, JetStreamReport, JetStreamRequest, MissingAsset,
};
pub use link::{LinkHealth, LinkProtocol, SuspectedLink};
pub use metrics::{
    BlockedLetters, BrokenSources, Children, ConsumerDelays, ConsumerMetrics, ConsumerPosition,
    DeadLetterMetrics, FollowerMetrics, LeaderMetrics, METRICS_ACCOUNTS_MAX, METRICS_PAGE_WORK,
    MetricsPage, MetricsRequest, OldestJob, Placement, ReplicaHealth, ServerMetrics, SourceMetrics,
    StoreMetrics, StreamFaults, StreamMetrics,
};
pub use route::{RouteReport, TransportCost, WireCounts};
pub use service::{MemberReport, SERVICES_MAX, ServiceReport};
pub use timing::{HighestLags, PAUSES_MAX, Pause, Timing, WorkerReport, WorkerRequest};
pub use trace::{MessageTrace, Peer, Step};

/// Selects the optional parts of a [`ShardReport`]. Counters, gauges and sublist statistics are
/// always included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportRequest {
    /// Reports of the open connections in these slots.
    pub connections: Option<Slots>,
    /// Also sends a PING to the clients among them, so that a later report shows who has stopped.
    pub probe_clients: bool,
    /// Reports of the closed connections at these indexes of the ring buffer.
    pub closed: Option<Slots>,
    /// Reports of the subscriptions in these slots.
    pub subscriptions: Option<Slots>,
    /// All routes, unpaged.
    pub routes: bool,
    /// Also sends a PING on each route, so that the next report has a fresh round-trip time.
    pub probe_routes: bool,
    /// All gateways, unpaged.
    pub gateways: bool,
    /// Reports of the remote subscriptions in these slots.
    pub route_subscriptions: Option<Slots>,
    /// The latency histograms (4 KiB each).
    pub latency: bool,
    /// Statistics of the services (queue groups that answer requests) in these slots, 8 KiB each.
    pub services: Option<Slots>,
    /// Statistics of the members of services in these slots.
    pub members: Option<Slots>,
    /// Statistics of the JetStream workers among the connections in these slots.
    pub jobs: Option<Slots>,
    /// The senders of some pull requests.
    pub workers: Option<WorkerRequest>,
    /// The latest stalls (publishers paused by backpressure) and slow consumers.
    pub incidents: bool,
    /// Per-account statistics.
    pub accounts: bool,
    /// JetStream statistics.
    pub jetstream: Option<JetStreamRequest>,
    /// A page of JetStream metrics.
    pub jetstream_metrics: Option<MetricsRequest>,
}

impl ReportRequest {
    /// Whether this request asks for a later page of a table. The report then omits the totals that
    /// take a pass over all connections or accounts, because one such pass per page would make the
    /// whole scan quadratic.
    #[must_use]
    pub fn is_continuation(&self) -> bool {
        let tables = [self.connections, self.closed, self.subscriptions, self.route_subscriptions];
        let searches =
            [self.members, self.jobs, self.workers.as_ref().map(|request| request.slots)];
        tables.into_iter().chain(searches).flatten().any(|slots| slots.from > 0)
            || self.jetstream.as_ref().is_some_and(|request| request.page.is_some())
    }
}

/// The slots `from..to` of a slab. Vacant and out-of-range slots are skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slots {
    /// The first slot.
    pub from: u32,
    /// One past the last slot.
    pub to: u32,
}

/// The report of one shard.
#[derive(Clone, Debug, Default)]
pub struct ShardReport {
    /// The shard's number, from 0.
    pub shard: ShardId,
    /// The shard's counters.
    pub counters: Counters,
    /// Open client connections.
    pub connections_open: u64,
    /// Open routes.
    pub routes_open: u64,
    /// Open inbound and outbound gateways.
    pub gateways_open: u64,
    /// Open leaf node connections.
    pub leafs_open: u64,
    /// The open links to other servers that are [suspected](LinkHealth::Suspected).
    pub suspected: Vec<SuspectedLink>,
    /// Subscriptions of the shard's own connections.
    pub subscriptions_open: u64,
    /// Subscriptions of other servers over the shard's routes and leaf connections.
    pub subscriptions_routed: u64,
    /// Bytes queued for all of the shard's connections.
    pub pending_bytes: u64,
    /// The highest lags of the shard's connections, as of their last regular measurement.
    pub lags: HighestLags,
    /// The use of the memory that the shard has registered with io_uring as a fixed buffer.
    pub registered_pool: PoolUsage,
    /// Publishers currently paused by backpressure.
    pub paused_publishers: u64,
    /// The CPU time of the shard's thread since its start, without busy polling.
    pub busy: Duration,
    /// How long the shard's thread could not run, since its start.
    pub paused: Duration,
    /// Statistics of the subscription table.
    pub sublist: SublistStats,
    /// One past the last slot in use by a connection; where [`ReportRequest::connections`] ends.
    pub connection_slots: u32,
    /// The reports that [`ReportRequest::connections`] selected.
    pub connections: Vec<ConnectionReport>,
    /// How many closed connections are kept; where [`ReportRequest::closed`] ends.
    pub closed_slots: u32,
    /// The reports that [`ReportRequest::closed`] selected, with `end` set.
    pub closed: Vec<ConnectionReport>,
    /// One past the last slot in use by a subscription; where [`ReportRequest::subscriptions`]
    /// ends.
    pub subscription_slots: u32,
    /// The reports that [`ReportRequest::subscriptions`] selected.
    pub subscriptions: Vec<SubscriptionReport>,
    /// The routes, if requested.
    pub routes: Vec<RouteReport>,
    /// The gateways, if requested.
    pub gateways: Vec<GatewayReport>,
    /// The reports that [`ReportRequest::route_subscriptions`] selected.
    pub route_subscriptions: Vec<SubscriptionReport>,
    /// Latencies by stage, if requested.
    pub latency: Vec<(Stage, Hist)>,
    /// The part of `latency` that is from the [last minute](crate::recent).
    pub latency_last_minute: Vec<(Stage, Hist)>,
    /// How many services have statistics; where [`ReportRequest::services`] ends.
    pub service_slots: u32,
    /// The reports that [`ReportRequest::services`] selected.
    pub services: Vec<ServiceReport>,
    /// Where [`ReportRequest::members`] ends.
    pub member_slots: u32,
    /// The reports that [`ReportRequest::members`] selected.
    pub members: Vec<MemberReport>,
    /// The reports that [`ReportRequest::jobs`] selected.
    pub jobs: Vec<MemberReport>,
    /// The connections that [`ReportRequest::workers`] has found.
    pub workers: Vec<WorkerReport>,
    /// The latest stalls and slow consumers, oldest first, if requested.
    pub incidents: Vec<Arc<Incident>>,
    /// The latest pauses, oldest first, if incidents were requested.
    pub pauses: Vec<Pause>,
    /// Accounts that have or had clients, ordered by id, if requested.
    pub accounts: Vec<AccountReport>,
    /// Sublist statistics indexed by account id, if accounts were requested. The subscription
    /// counts include cross-shard interest.
    pub account_sublists: Vec<SublistStats>,
    /// JetStream statistics, if requested and this shard runs JetStream.
    pub jetstream: Option<JetStreamReport>,
    /// The requested page of JetStream metrics, unless the shard has no more.
    pub jetstream_metrics: Option<MetricsPage>,
}

impl ShardReport {
    /// Subscriptions of its own connections and of other servers.
    #[must_use]
    pub fn subscriptions(&self) -> u64 {
        self.subscriptions_open + self.subscriptions_routed
    }
}

/// Statistics of one account. Traffic counters include closed connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AccountReport {
    /// The account.
    pub account: AccountId,
    /// Clients that are connected.
    pub clients: u64,
    /// Leaf nodes that are connected.
    pub leafs: u64,
    /// The subscriptions of the account's connections.
    pub subscriptions: u64,
    /// Messages that the account's connections published.
    pub in_msgs: u64,
    /// Payload bytes that the account's connections published.
    pub in_bytes: u64,
    /// Messages that the account's connections received.
    pub out_msgs: u64,
    /// Payload bytes that the account's connections received.
    pub out_bytes: u64,
    /// Messages that the leaders of the account's streams sent to other replicas.
    pub replicated_msgs: u64,
    /// The stored size of the replicated messages.
    pub replicated_bytes: u64,
    /// Connections closed as slow consumers.
    pub slow_consumers: u64,
    /// How long the account's connections have waited for their rate limits, in total.
    pub throttled: Duration,
    /// What routes have sent in this account. It is not part of `in_msgs` and `in_bytes`.
    pub from_routes: PeerTraffic,
    /// What gateways have sent in this account. It is not part of `in_msgs` and `in_bytes`.
    pub from_gateways: PeerTraffic,
    /// The part of `in_msgs` and `in_bytes` that leaf node connections have sent.
    pub from_leafs: PeerTraffic,
    /// What was forwarded to routes in this account. It is not part of `out_msgs` and `out_bytes`.
    pub to_routes: PeerTraffic,
    /// What was forwarded to gateways, counted like `to_routes`.
    pub to_gateways: PeerTraffic,
    /// What was forwarded to leaf node connections, counted like `to_routes`.
    pub to_leafs: PeerTraffic,
}

/// Traffic from or to other servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerTraffic {
    /// Messages.
    pub msgs: u64,
    /// The header and payload bytes of the messages.
    pub bytes: u64,
}

impl PeerTraffic {
    /// Counts messages.
    #[inline]
    pub const fn count(&mut self, msgs: u64, bytes: u64) {
        self.msgs += msgs;
        self.bytes += bytes;
    }
}

impl AccountReport {
    /// An all-zero report.
    #[must_use]
    pub fn blank(account: AccountId) -> Self {
        Self { account, ..Self::default() }
    }

    /// Counts messages that its clients have published.
    #[inline]
    pub const fn count_in(&mut self, msgs: u64, bytes: u64) {
        self.in_msgs += msgs;
        self.in_bytes += bytes;
    }

    /// Counts messages delivered to its clients.
    #[inline]
    pub const fn count_out(&mut self, msgs: u64, bytes: u64) {
        self.out_msgs += msgs;
        self.out_bytes += bytes;
    }

    /// Merges the reports of all shards by account, ordered by id.
    #[must_use]
    pub fn joined(reports: &[ShardReport]) -> Vec<Self> {
        let mut joined: BTreeMap<AccountId, Self> = BTreeMap::new();
        for report in reports.iter().flat_map(|report| &report.accounts) {
            let sum = joined.entry(report.account).or_insert_with(|| Self::blank(report.account));
            sum.merge(report);
        }
        joined.into_values().collect()
    }

    /// Looks up an account in the result of [`joined`](Self::joined). All zero if it is absent.
    #[must_use]
    pub fn find(joined: &[Self], account: AccountId) -> Self {
        match joined.binary_search_by_key(&account, |report| report.account) {
            Ok(index) => joined[index],
            Err(_) => Self::blank(account),
        }
    }

    /// Adds what another shard reports of the same account.
    pub fn merge(&mut self, other: &Self) {
        self.clients += other.clients;
        self.leafs += other.leafs;
        self.subscriptions += other.subscriptions;
        self.in_msgs += other.in_msgs;
        self.in_bytes += other.in_bytes;
        self.out_msgs += other.out_msgs;
        self.out_bytes += other.out_bytes;
        self.replicated_msgs += other.replicated_msgs;
        self.replicated_bytes += other.replicated_bytes;
        self.slow_consumers += other.slow_consumers;
        self.throttled += other.throttled;
        self.from_routes.count(other.from_routes.msgs, other.from_routes.bytes);
        self.from_gateways.count(other.from_gateways.msgs, other.from_gateways.bytes);
        self.from_leafs.count(other.from_leafs.msgs, other.from_leafs.bytes);
        self.to_routes.count(other.to_routes.msgs, other.to_routes.bytes);
        self.to_gateways.count(other.to_gateways.msgs, other.to_gateways.bytes);
        self.to_leafs.count(other.to_leafs.msgs, other.to_leafs.bytes);
    }
}

/// The stage that a latency was measured over. The names are those of `/latencyz` and `/metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// From the end of the previous turn (the earliest possible arrival) to send completion.
    Delivery,
    /// From the end of the previous turn to the end of the turn that handled the input: time spent
    /// in the broker.
    Processing,
    /// From the end of the turn that handled the input to send completion: time spent in the
    /// kernel.
    Send,
    /// The busy time of one turn of the event loop, excluding sleep and kernel work.
    Turn,
    /// Time spent in the mailbox between two shards.
    Mailbox,
    /// A write to the WAL, with its fsync.
    Fsync,
    /// From the turn that changed a stream to the turn that learns of its commit.
    Commit,
}

impl Stage {
    /// The stage's name in JSON and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Delivery => "delivery",
            Self::Processing => "processing",
            Self::Send => "send",
            Self::Turn => "turn",
            Self::Mailbox => "mailbox",
            Self::Fsync => "fsync",
            Self::Commit => "commit",
        }
    }
}

/// Statistics of one shard's subscription table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SublistStats {
    /// Subscriptions in the table.
    pub subscriptions: u64,
    /// Results in the match cache.
    pub cache_entries: u64,
    /// Subscriptions inserted since the start.
    pub inserts: u64,
    /// Subscriptions removed since the start.
    pub removes: u64,
    /// Matches since the start, cached ones included.
    pub matches: u64,
    /// Matches served from the cache.
    pub cache_hits: u64,
    /// The largest number of subscriptions in one cached result.
    pub fanout_max: u64,
    /// The sum of the subscriptions of all cached results.
    pub fanout_total: u64,
}

impl SublistStats {
    /// Adds another table's statistics.
    pub fn merge(&mut self, other: &Self) {
        self.subscriptions += other.subscriptions;
        self.cache_entries += other.cache_entries;
        self.inserts += other.inserts;
        self.removes += other.removes;
        self.matches += other.matches;
        self.cache_hits += other.cache_hits;
        self.fanout_max = self.fanout_max.max(other.fanout_max);
        self.fanout_total += other.fanout_total;
    }
}

/// The kind of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConnectionKind {
    /// A client.
    #[default]
    Client,
    /// A leaf node.
    Leafnode,
    /// A hub of which this server is a leaf node.
    Hub,
    /// A server of another cluster.
    Gateway,
}

impl ConnectionKind {
    /// The kind as `/connz` names it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Client => "Client",
            Self::Leafnode | Self::Hub => "Leafnode",
            Self::Gateway => "Gateway",
        }
    }
}

/// What monitoring cannot read from the options: the server's identity, and what it has derived or
/// learned since it started.
#[derive(Clone, Debug, Default)]
pub struct ServerDetails {
    /// The server's public nkey.
    pub server_id: String,
    /// The server's name; the id when none is configured.
    pub server_name: String,
    /// The I/O backend.
    pub io: String,
    /// Why that backend was selected.
    pub io_reason: String,
    /// The commit that was built, if known.
    pub git_commit: String,
    /// The host advertised to clients.
    pub host: String,
    /// The port advertised to clients.
    pub port: u16,
    /// Whether a client must authenticate.
    pub auth_required: bool,
    /// Whether clients must use TLS.
    pub tls_required: bool,
    /// The name of the cluster, which may have been generated; empty for none.
    pub cluster_name: String,
    /// The cluster's client URLs.
    pub connect_urls: Vec<String>,
    /// The cluster's WebSocket URLs.
    pub ws_connect_urls: Vec<String>,
    /// The addresses of each known gateway, by name, including those learned by gossip.
    pub gateway_urls: BTreeMap<String, Vec<String>>,
    /// The port that the monitor has bound; zero when it does not listen.
    pub http_port: u16,
    /// The TLS port that the monitor has bound; zero when it does not listen.
    pub https_port: u16,
    /// The path prefix of all endpoints: empty, or with a leading and no trailing slash.
    pub http_base_path: String,
    /// When the certificates in use expire.
    pub not_after: CertificateExpiries,
    /// When the server started.
    pub start: Clocks,
    /// The number of shards, reported as `gomaxprocs`.
    pub shards: u16,
    /// When the configuration was last loaded.
    pub config_load_time: WallTime,
    /// The configuration's digest; empty without a file.
    pub config_digest: String,
    /// The system account's name; empty without one.
    pub system_account: String,
}

/// When the certificate of each listener expires, in Unix seconds.
#[derive(Clone, Copy, Debug, Default)]
#[expect(missing_docs, reason = "each field is named after its listener")]
pub struct CertificateExpiries {
    pub clients: Option<i64>,
    pub routes: Option<i64>,
    pub gateways: Option<i64>,
    pub leafnodes: Option<i64>,
    pub websockets: Option<i64>,
    pub mqtt: Option<i64>,
}

/// One connection, open or closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionReport {
    /// The client id, unique in the server.
    pub cid: u64,
    /// The connection kind.
    pub kind: ConnectionKind,
    /// The peer's address.
    pub peer: SocketAddr,
    /// When the connection was accepted.
    pub start: Time,
    /// When the connection last published, received a message, subscribed or unsubscribed.
    pub last_activity: Time,
    /// When and why it ended; only for closed connections.
    pub end: Option<End>,
    /// The last measured round trip; zero when none was measured.
    pub rtt: Duration,
    /// Bytes queued for the connection.
    pub pending_bytes: u64,
    /// Messages the connection published.
    pub in_msgs: u64,
    /// Messages the connection received.
    pub out_msgs: u64,
    /// Payload bytes the connection published.
    pub in_bytes: u64,
    /// Payload bytes the connection received.
    pub out_bytes: u64,
    /// How often the connection was paused by backpressure.
    pub stalls: u64,
    /// How long the connection has waited for its rate limit.
    pub throttled: Duration,
    /// The connection's shard, lag and cost.
    pub timing: Timing,
    /// The number of the connection's subscriptions.
    pub subscriptions: u32,
    /// How a leaf node's connection is compressed now.
    pub compression: &'static str,
    /// `name` of the client's CONNECT.
    pub name: String,
    /// `lang` of the client's CONNECT.
    pub lang: String,
    /// `version` of the client's CONNECT.
    pub version: String,
    /// The protocol: `nats`, `websocket` or `mqtt`.
    pub client_type: &'static str,
    /// The MQTT client id, if any.
    pub mqtt_client: String,
    /// TLS details, if the connection uses TLS.
    pub tls: Option<Box<TlsReport>>,
    /// The `user` from CONNECT, even if authentication is disabled. Tokens are redacted.
    pub authorized_user: String,
    /// The connection's account; `$G` for the global one.
    pub account: String,
    /// The account's display name; empty if it has none.
    pub account_display_name: String,
    /// The issuer of the user JWT, if any.
    pub issuer: String,
    /// The tags in the user JWT.
    pub tags: Vec<Box<str>>,
    /// The TLS handshake has preceded INFO.
    pub is_tls_first: bool,
    /// Whether this is a leaf node that receives no interest of other leaf nodes.
    pub is_isolated: bool,
    /// Whether this is a leaf node that is connected by WebSocket.
    pub is_websocket: bool,
    /// The subscriptions that the connection had when it closed. The subscriptions of open
    /// connections are requested separately. The list is shared, so that a shard need not copy it.
    pub closed_subscriptions: Option<Arc<Vec<SubscriptionReport>>>,
}

impl ConnectionReport {
    /// The account's display name, falling back to its name.
    #[must_use]
    pub fn account_tag(&self) -> &str {
        if self.account_display_name.is_empty() {
            &self.account
        } else {
            &self.account_display_name
        }
    }
}

/// The state of the cache of OCSP responses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OcspCacheReport {
    /// Lookups that found a current response.
    pub hits: u64,
    /// Lookups that did not.
    pub misses: u64,
    /// Cached responses with the status `good`.
    pub good: u64,
    /// Cached responses with the status `revoked`.
    pub revoked: u64,
    /// Cached responses with the status `unknown`.
    pub unknown: u64,
}

/// The TLS parameters of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsReport {
    /// The version.
    pub version: &'static str,
    /// The cipher suite.
    pub cipher_suite: &'static str,
    /// The peer's certificate chain, leaf first.
    pub certificates: Vec<CertificateReport>,
}

/// A peer certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct CertificateReport {
    /// The certificate's subject.
    pub subject: String,
    /// The digest of the certificate's public key, by which it may be pinned.
    pub spki_sha256: String,
    /// The digest of the certificate.
    pub cert_sha256: String,
}

/// When and why a connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct End {
    /// The time of the close.
    pub at: Time,
    /// The close reason, as shown in `/connz`.
    pub reason: &'static str,
}

/// One subscription of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionReport {
    /// The subscription's account; `$G` for the global one.
    pub account: String,
    /// The subject filter.
    pub subject: String,
    /// The queue group; empty when there is none.
    pub queue: String,
    /// The id that the client gave the subscription.
    pub sid: String,
    /// Messages delivered to the subscription.
    pub msgs: u64,
    /// The auto-unsubscribe limit; zero if there is none.
    pub max: u64,
    /// The id of the client that the subscription belongs to.
    pub cid: u64,
    /// Whether this is a shadow subscription.
    pub is_shadow: bool,
}
