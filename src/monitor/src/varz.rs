//! `/varz`: general server information.

use std::collections::BTreeMap;

use ringmesh_base::report::{
    ClusterSettings, GatewaySettings, HubSettings, MqttSettings, OcspCacheReport, ServerDetails,
    ShardReport, WebSocketSettings,
};
use ringmesh_base::stats::Counters;
use ringmesh_ring::Clocks;
use serde::Serialize;

use super::RequestCounts;
use super::format::{Float, is_false, is_zero, nanos, time, time_of_seconds, uptime};
use super::jsz::Summary;

/// Resource usage of the process.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProcessStats {
    /// Bytes of resident memory.
    pub(super) resident_bytes: u64,
    /// Percent of a core.
    pub(super) cpu_percent: f64,
    /// Cores the process may use.
    pub(super) cores: u64,
}

/// The `/varz` response.
#[derive(Debug, Serialize)]
pub(super) struct Varz<'a> {
    #[serde(flatten)]
    settings: Settings<'a>,
    start: String,
    now: String,
    uptime: String,
    mem: u64,
    cores: u64,
    gomaxprocs: u16,
    cpu: Float,
    #[serde(flatten)]
    traffic: Traffic,
    http_req_stats: &'a RequestCounts,
    config_load_time: String,
    config_digest: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    tags: &'a [String],
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: &'a BTreeMap<String, String>,
    feature_flags: &'a BTreeMap<String, bool>,
    #[serde(skip_serializing_if = "str::is_empty")]
    system_account: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    trusted_operators_jwt: Vec<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    trusted_operators_claim: Vec<&'a serde_json::Value>,
    #[serde(skip_serializing_if = "is_zero")]
    pinned_account_fails: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    ocsp_peer_cache: Option<OcspCache>,
    slow_consumer_stats: ByKind,
    stale_connection_stats: ByKind,
    registered_buffers: RegisteredBuffers,
    disk_io_wait_stats: DiskWaits,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_cert_not_after: Option<String>,
}

/// The cache of OCSP responses.
#[derive(Debug, Serialize)]
struct OcspCache {
    cache_type: &'static str,
    #[serde(skip_serializing_if = "is_zero")]
    cache_hits: u64,
    #[serde(skip_serializing_if = "is_zero")]
    cache_misses: u64,
    #[serde(skip_serializing_if = "is_zero")]
    cached_responses: u64,
    #[serde(skip_serializing_if = "is_zero")]
    cached_revoked_responses: u64,
    #[serde(skip_serializing_if = "is_zero")]
    cached_good_responses: u64,
    #[serde(skip_serializing_if = "is_zero")]
    cached_unknown_responses: u64,
}

impl OcspCache {
    const fn new(report: OcspCacheReport) -> Self {
        Self {
            cache_type: "local",
            cache_hits: report.hits,
            cache_misses: report.misses,
            cached_responses: report.revoked + report.good + report.unknown,
            cached_revoked_responses: report.revoked,
            cached_good_responses: report.good,
            cached_unknown_responses: report.unknown,
        }
    }
}

/// The registered buffer pools and zero-copy sends of all shards. Our own addition.
#[derive(Debug, Serialize)]
struct RegisteredBuffers {
    /// The state of the pool that is most in use.
    state: &'static str,
    size: usize,
    used: usize,
    refusals: u64,
    zero_copy_sends: u64,
    fixed_buffer_sends: u64,
    fallback_sends: u64,
    copied_sends: u64,
    fixed_buffer_writes: u64,
    misses: u64,
    evictions: u64,
}

impl RegisteredBuffers {
    fn new(counters: &Counters, reports: &[ShardReport]) -> Self {
        let pools = || reports.iter().map(|report| report.registered_pool);
        Self {
            state: pools().map(|pool| pool.state).max().unwrap_or_default().as_str(),
            size: pools().map(|pool| pool.capacity).sum(),
            used: pools().map(|pool| pool.used).sum(),
            refusals: pools().map(|pool| pool.refusals).sum(),
            zero_copy_sends: counters.zero_copy_sends,
            fixed_buffer_sends: counters.fixed_buffer_sends,
            fallback_sends: counters.fallback_sends,
            copied_sends: counters.zero_copy_copied,
            fixed_buffer_writes: counters.fixed_buffer_writes,
            misses: counters.registered_pool_misses,
            evictions: counters.registered_pool_evictions,
        }
    }
}

/// The identity and configuration of the server. `ringmesh`, `io` and `io_reason` are our own
/// additions.
#[derive(Debug, Serialize)]
struct Settings<'a> {
    server_id: &'a str,
    server_name: &'a str,
    version: &'a str,
    proto: u64,
    git_commit: &'a str,
    go: &'a str,
    ringmesh: &'a str,
    io: &'a str,
    io_reason: &'a str,
    host: &'a str,
    port: u16,
    #[serde(skip_serializing_if = "is_false")]
    auth_required: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_required: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_verify: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_ocsp_peer_verify: bool,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    connect_urls: &'a [String],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    ws_connect_urls: &'a [String],
    max_connections: i64,
    #[serde(skip_serializing_if = "is_zero")]
    max_subscriptions: u64,
    ping_interval: u64,
    ping_max: i64,
    http_host: &'a str,
    http_port: u16,
    http_base_path: &'a str,
    https_port: u16,
    auth_timeout: Float,
    max_control_line: i64,
    max_payload: i64,
    max_pending: i64,
    cluster: Cluster<'a>,
    gateway: Gateway<'a>,
    leaf: Leaf<'a>,
    mqtt: Mqtt<'a>,
    websocket: WebSocket<'a>,
    jetstream: Summary,
    tls_timeout: Float,
    write_deadline: u64,
    #[serde(skip_serializing_if = "str::is_empty")]
    write_timeout: &'a str,
}

/// The traffic that passes through the server.
#[derive(Debug, Serialize)]
struct Traffic {
    connections: u64,
    total_connections: u64,
    routes: u64,
    remotes: u64,
    leafnodes: u64,
    in_msgs: u64,
    in_bytes: u64,
    in_client_msgs: u64,
    in_client_bytes: u64,
    out_msgs: u64,
    out_bytes: u64,
    out_client_msgs: u64,
    out_client_bytes: u64,
    slow_consumers: u64,
    stale_connections: u64,
    stalled_clients: u64,
    subscriptions: u64,
}

/// The gateway configuration; empty if disabled.
#[derive(Debug, Default, Serialize)]
struct Gateway<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    host: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    port: u64,
    #[serde(skip_serializing_if = "Float::is_zero")]
    auth_timeout: Float,
    #[serde(skip_serializing_if = "Float::is_zero")]
    tls_timeout: Float,
    #[serde(skip_serializing_if = "is_false")]
    tls_required: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_verify: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    advertise: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    connect_retries: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    gateways: Vec<RemoteGateway<'a>>,
    #[serde(skip_serializing_if = "is_false")]
    reject_unknown: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_cert_not_after: Option<String>,
}

/// A remote gateway.
#[derive(Debug, Serialize)]
struct RemoteGateway<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Float::is_zero")]
    tls_timeout: Float,
    urls: &'a [String],
}

impl<'a> Gateway<'a> {
    fn new(settings: &'a GatewaySettings) -> Self {
        let seconds = if settings.is_secure { settings.tls_timeout } else { 0.0 };
        let remote = |(name, urls): &'a (String, Vec<String>)| RemoteGateway {
            name,
            tls_timeout: Float(seconds),
            urls,
        };
        Self {
            name: &settings.name,
            host: &settings.host,
            port: settings.port.into(),
            auth_timeout: Float(settings.auth_timeout),
            tls_timeout: Float(settings.tls_timeout),
            tls_required: settings.is_secure,
            tls_verify: settings.is_secure,
            advertise: &settings.advertise,
            connect_retries: settings.connect_retries.into(),
            gateways: settings.remotes.iter().map(remote).collect(),
            reject_unknown: settings.rejects_unknown,
            tls_cert_not_after: settings.tls_cert_not_after.map(time_of_seconds),
        }
    }
}

/// The leaf node listener and remotes; empty if there are none.
#[derive(Debug, Default, Serialize)]
struct Leaf<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    host: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    port: u64,
    #[serde(skip_serializing_if = "Float::is_zero")]
    auth_timeout: Float,
    #[serde(skip_serializing_if = "Float::is_zero")]
    tls_timeout: Float,
    #[serde(skip_serializing_if = "is_false")]
    tls_required: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_verify: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_ocsp_peer_verify: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    remotes: Vec<Remote<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_cert_not_after: Option<String>,
}

impl<'a> Leaf<'a> {
    fn new(info: &'a ServerDetails) -> Self {
        let remotes = info.hubs.iter().map(Remote::new).collect();
        let Some(listener) = &info.leafnodes else { return Self { remotes, ..Self::default() } };
        Self {
            host: &listener.host,
            port: listener.port.into(),
            auth_timeout: Float(listener.auth_timeout),
            tls_timeout: Float(listener.tls_timeout),
            tls_required: listener.tls_required,
            tls_verify: listener.tls_verify,
            tls_ocsp_peer_verify: listener.tls_ocsp_peer_verify,
            remotes,
            tls_cert_not_after: listener.tls_cert_not_after.map(time_of_seconds),
        }
    }
}

/// A leaf node remote.
#[derive(Debug, Serialize)]
struct Remote<'a> {
    #[serde(skip_serializing_if = "Float::is_zero")]
    tls_timeout: Float,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    deny: BTreeMap<&'static str, &'a [String]>,
    local_account: &'a str,
    urls: &'a [String],
    #[serde(skip_serializing_if = "is_false")]
    tls_ocsp_peer_verify: bool,
}

impl<'a> Remote<'a> {
    fn new(hub: &'a HubSettings) -> Self {
        let deny = [("exports", &*hub.deny_exports), ("imports", &*hub.deny_imports)];
        let deny = deny.into_iter().filter(|(_, subjects)| !subjects.is_empty()).collect();
        let tls_timeout = Float(hub.tls_timeout);
        Self {
            tls_timeout,
            deny,
            local_account: &hub.account,
            urls: &hub.urls,
            tls_ocsp_peer_verify: hub.tls_ocsp_peer_verify,
        }
    }
}

/// The cluster configuration; empty outside a cluster.
#[derive(Debug, Default, Serialize)]
struct Cluster<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    addr: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    cluster_port: u64,
    #[serde(skip_serializing_if = "Float::is_zero")]
    auth_timeout: Float,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    urls: &'a [String],
    #[serde(skip_serializing_if = "Float::is_zero")]
    tls_timeout: Float,
    #[serde(skip_serializing_if = "is_false")]
    tls_required: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_verify: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pool_size: Option<i64>,
    #[serde(skip_serializing_if = "is_zero")]
    write_deadline: u64,
    #[serde(skip_serializing_if = "str::is_empty")]
    write_timeout: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_cert_not_after: Option<String>,
}

/// The WebSocket configuration; empty if disabled.
#[derive(Debug, Default, Serialize)]
struct WebSocket<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    host: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    port: u64,
    #[serde(skip_serializing_if = "str::is_empty")]
    advertise: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    no_auth_user: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    handshake_timeout: u64,
    #[serde(skip_serializing_if = "Float::is_zero")]
    auth_timeout: Float,
    #[serde(skip_serializing_if = "is_false")]
    no_tls: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_map: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_ocsp_peer_verify: bool,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    tls_pinned_certs: &'a [String],
    #[serde(skip_serializing_if = "is_false")]
    same_origin: bool,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    allowed_origins: &'a [String],
    #[serde(skip_serializing_if = "is_false")]
    compression: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_cert_not_after: Option<String>,
}

impl<'a> WebSocket<'a> {
    fn new(settings: &'a WebSocketSettings) -> Self {
        Self {
            host: &settings.host,
            port: settings.port.into(),
            advertise: &settings.advertise,
            no_auth_user: &settings.no_auth_user,
            handshake_timeout: nanos(settings.handshake_timeout),
            auth_timeout: Float(settings.auth_timeout),
            no_tls: settings.no_tls,
            tls_map: settings.tls_map,
            tls_ocsp_peer_verify: settings.tls_ocsp_peer_verify,
            tls_pinned_certs: &settings.tls_pinned_certs,
            same_origin: settings.same_origin,
            allowed_origins: &settings.allowed_origins,
            compression: settings.compression,
            tls_cert_not_after: settings.tls_cert_not_after.map(time_of_seconds),
        }
    }
}

/// The MQTT configuration; empty if disabled.
#[derive(Debug, Default, Serialize)]
struct Mqtt<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    js_domain: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    host: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    port: u64,
    #[serde(skip_serializing_if = "str::is_empty")]
    no_auth_user: &'a str,
    #[serde(skip_serializing_if = "Float::is_zero")]
    auth_timeout: Float,
    #[serde(skip_serializing_if = "is_false")]
    tls_map: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_ocsp_peer_verify: bool,
    #[serde(skip_serializing_if = "Float::is_zero")]
    tls_timeout: Float,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    tls_pinned_certs: &'a [String],
    #[serde(skip_serializing_if = "is_zero")]
    ack_wait: u64,
    #[serde(skip_serializing_if = "is_zero")]
    max_ack_pending: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_cert_not_after: Option<String>,
}

impl<'a> Mqtt<'a> {
    fn new(settings: &'a MqttSettings) -> Self {
        Self {
            host: &settings.host,
            port: settings.port.into(),
            no_auth_user: &settings.no_auth_user,
            auth_timeout: Float(settings.auth_timeout),
            tls_map: settings.tls_map,
            tls_ocsp_peer_verify: settings.tls_ocsp_peer_verify,
            tls_timeout: Float(settings.tls_timeout),
            tls_pinned_certs: &settings.tls_pinned_certs,
            js_domain: &settings.js_domain,
            ack_wait: nanos(settings.ack_wait),
            max_ack_pending: settings.max_ack_pending.into(),
            tls_cert_not_after: settings.tls_cert_not_after.map(time_of_seconds),
        }
    }
}

/// A count for each kind of connection.
#[derive(Debug, Serialize)]
struct ByKind {
    clients: u64,
    routes: u64,
    gateways: u64,
    leafs: u64,
}

/// Disk I/O wait statistics. Always zero; reported for compatibility.
#[derive(Debug, Default, Serialize)]
struct DiskWaits {
    waiters: u64,
    waits: u64,
    wait_time: u64,
    max_wait_time: u64,
}

impl<'a> Varz<'a> {
    /// Combines the configuration, process statistics and shard reports.
    pub(super) fn new(
        info: &'a ServerDetails,
        process: ProcessStats,
        requests: &'a RequestCounts,
        (reports, remotes): (&[ShardReport], u64),
        ocsp_cache: Option<OcspCacheReport>,
        clocks: Clocks,
    ) -> Self {
        let counters = merged(reports);
        Self {
            settings: Settings::new(info, reports),
            start: time(info.start.wall),
            now: time(clocks.wall),
            uptime: uptime(clocks.now.since(info.start.now)),
            mem: process.resident_bytes,
            cores: process.cores,
            gomaxprocs: info.shards,
            cpu: Float(process.cpu_percent),
            traffic: Traffic::new(&counters, reports, remotes),
            http_req_stats: requests,
            config_load_time: time(info.config_load_time),
            config_digest: &info.config_digest,
            tags: &info.tags,
            metadata: &info.metadata,
            feature_flags: &info.feature_flags,
            system_account: &info.system_account,
            trusted_operators_jwt: info.operators.iter().map(|(text, _)| &**text).collect(),
            trusted_operators_claim: info.operators.iter().map(|(_, claims)| claims).collect(),
            pinned_account_fails: counters.pinned_account_fails,
            ocsp_peer_cache: ocsp_cache.map(OcspCache::new),
            slow_consumer_stats: slow_consumers_by_kind(&counters),
            stale_connection_stats: stale_by_kind(&counters),
            registered_buffers: RegisteredBuffers::new(&counters, reports),
            disk_io_wait_stats: DiskWaits::default(),
            tls_cert_not_after: info.tls_cert_not_after.map(time_of_seconds),
        }
    }
}

impl<'a> Settings<'a> {
    fn new(info: &'a ServerDetails, reports: &[ShardReport]) -> Self {
        Self {
            server_id: &info.server_id,
            server_name: &info.server_name,
            version: &info.version,
            proto: 1,
            git_commit: &info.git_commit,
            go: &info.runtime,
            ringmesh: &info.ringmesh,
            io: &info.io,
            io_reason: &info.io_reason,
            host: &info.host,
            port: info.port,
            auth_required: info.auth_required,
            tls_required: info.tls_required,
            tls_verify: info.tls_verify,
            tls_ocsp_peer_verify: info.tls_ocsp_peer_verify,
            connect_urls: &info.connect_urls,
            ws_connect_urls: &info.ws_connect_urls,
            max_connections: info.max_connections,
            max_subscriptions: info.max_subscriptions,
            ping_interval: nanos(info.ping_interval),
            ping_max: info.ping_max,
            http_host: &info.http_host,
            http_port: info.http_port,
            http_base_path: &info.http_base_path,
            https_port: info.https_port,
            auth_timeout: Float(info.auth_timeout),
            max_control_line: info.max_control_line,
            max_payload: info.max_payload,
            max_pending: info.max_pending,
            cluster: info.cluster.as_ref().map_or_else(Cluster::default, Cluster::new),
            gateway: info.gateway.as_ref().map(Gateway::new).unwrap_or_default(),
            leaf: Leaf::new(info),
            mqtt: info.mqtt.as_ref().map_or_else(Mqtt::default, Mqtt::new),
            websocket: info.websocket.as_ref().map_or_else(WebSocket::default, WebSocket::new),
            jetstream: Summary::new(reports),
            tls_timeout: Float(info.tls_timeout),
            write_deadline: nanos(info.write_deadline),
            write_timeout: &info.write_timeout,
        }
    }
}

impl<'a> Cluster<'a> {
    fn new(settings: &'a ClusterSettings) -> Self {
        Self {
            name: &settings.name,
            addr: &settings.addr,
            cluster_port: settings.cluster_port.into(),
            auth_timeout: Float(settings.auth_timeout),
            urls: &settings.urls,
            tls_timeout: Float(settings.tls_timeout),
            tls_required: settings.tls_required,
            tls_verify: settings.tls_verify,
            pool_size: Some(settings.pool_size).filter(|size| *size != 0),
            write_deadline: nanos(settings.write_deadline),
            write_timeout: &settings.write_timeout,
            tls_cert_not_after: settings.tls_cert_not_after.map(time_of_seconds),
        }
    }
}

impl Traffic {
    fn new(counters: &Counters, reports: &[ShardReport], remotes: u64) -> Self {
        let sum = |of: fn(&ShardReport) -> u64| reports.iter().map(of).sum::<u64>();
        Self {
            connections: sum(|report| report.connections_open),
            total_connections: counters.total_connections,
            routes: sum(|report| report.routes_open),
            remotes,
            leafnodes: sum(|report| report.leafs_open),
            in_msgs: counters.in_msgs,
            in_bytes: counters.in_bytes,
            in_client_msgs: counters.in_client_msgs,
            in_client_bytes: counters.in_client_bytes,
            out_msgs: counters.out_msgs,
            out_bytes: counters.out_bytes,
            out_client_msgs: counters.out_client_msgs,
            out_client_bytes: counters.out_client_bytes,
            slow_consumers: counters.slow_consumers(),
            stale_connections: counters.stale_connections(),
            stalled_clients: counters.stalled_clients,
            subscriptions: sum(ShardReport::subscriptions),
        }
    }
}

/// Sums the counters of all shards.
fn merged(reports: &[ShardReport]) -> Counters {
    let mut sum = Counters::default();
    reports.iter().for_each(|report| sum.merge(&report.counters));
    sum
}

const fn slow_consumers_by_kind(counters: &Counters) -> ByKind {
    ByKind {
        clients: counters.slow_consumers_clients,
        routes: counters.slow_consumers_routes,
        gateways: counters.slow_consumers_gateways,
        leafs: counters.slow_consumers_leafs,
    }
}

const fn stale_by_kind(counters: &Counters) -> ByKind {
    ByKind {
        clients: counters.stale_clients,
        routes: counters.stale_routes,
        gateways: counters.stale_gateways,
        leafs: counters.stale_leafs,
    }
}
