//! `/varz`: general server information.

use std::collections::BTreeMap;
use std::time::Duration;

use data_encoding::HEXLOWER;
use ringmesh_auth::jwt;
use ringmesh_base::jetstream::AckFormat;
use ringmesh_base::json::is_default;
use ringmesh_base::report::{OcspCacheReport, ServerDetails, ShardReport};
use ringmesh_base::stats::Counters;
use ringmesh_config::{LeafRemote, Options, RouteUrl, TLS_TIMEOUT_DEFAULT, TlsOptions};
use ringmesh_proto::info::{COMPATIBLE_VERSION, LANGUAGE, OWN_VERSION};
use ringmesh_ring::Clocks;
use serde::Serialize;

use super::RequestCounts;
use super::format::{Float, nanos, time, time_of_seconds, uptime};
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
    feature_flags: BTreeMap<&'static str, bool>,
    #[serde(skip_serializing_if = "str::is_empty")]
    system_account: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    trusted_operators_jwt: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    trusted_operators_claim: Vec<serde_json::Value>,
    #[serde(skip_serializing_if = "is_default")]
    pinned_account_fails: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    ocsp_peer_cache: Option<OcspCache>,
    slow_consumer_stats: KindCounts,
    stale_connection_stats: KindCounts,
    registered_buffers: RegisteredBuffers,
    disk_io_wait_stats: DiskWaits,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_cert_not_after: Option<String>,
}

/// The cache of OCSP responses.
#[derive(Debug, Serialize)]
struct OcspCache {
    cache_type: &'static str,
    #[serde(skip_serializing_if = "is_default")]
    cache_hits: u64,
    #[serde(skip_serializing_if = "is_default")]
    cache_misses: u64,
    #[serde(skip_serializing_if = "is_default")]
    cached_responses: u64,
    #[serde(skip_serializing_if = "is_default")]
    cached_revoked_responses: u64,
    #[serde(skip_serializing_if = "is_default")]
    cached_good_responses: u64,
    #[serde(skip_serializing_if = "is_default")]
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

/// The zero-copy sends of all shards, and their pools of memory that is registered with io_uring.
/// nats-server has no such section.
#[derive(Debug, Serialize)]
struct RegisteredBuffers {
    /// The highest `PoolState` among the shards, so `registered` if any shard's pool is registered.
    state: &'static str,
    size: usize,
    used: usize,
    /// Registrations that the kernel has refused.
    refusals: u64,
    zero_copy_sends: u64,
    /// Zero-copy sends from a pool.
    fixed_buffer_sends: u64,
    /// Zero-copy sends from ordinary memory.
    fallback_sends: u64,
    /// Zero-copy sends that the kernel copied after all.
    copied_sends: u64,
    /// Writes to the write-ahead log from a pool.
    fixed_buffer_writes: u64,
    /// Payloads that went to ordinary memory because the pool was exhausted.
    misses: u64,
    /// Payloads of slow connections that were moved out of an exhausted pool.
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
    #[serde(skip_serializing_if = "is_default")]
    auth_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    tls_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    tls_verify: bool,
    #[serde(skip_serializing_if = "is_default")]
    tls_ocsp_peer_verify: bool,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    connect_urls: &'a [String],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    ws_connect_urls: &'a [String],
    max_connections: u32,
    #[serde(skip_serializing_if = "is_default")]
    max_subscriptions: u64,
    ping_interval: u64,
    ping_max: u32,
    http_host: &'a str,
    http_port: u16,
    http_base_path: &'a str,
    https_port: u16,
    auth_timeout: Float,
    max_control_line: u32,
    max_connect_line: u32,
    key_algorithms: [&'static str; 1],
    max_payload: u32,
    max_pending: i64,
    cluster: Cluster<'a>,
    gateway: Gateway<'a>,
    leaf: Leaf<'a>,
    mqtt: Mqtt<'a>,
    websocket: WebSocket<'a>,
    jetstream: Summary,
    tls_timeout: Float,
    write_deadline: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    write_timeout: String,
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
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Default, Serialize)]
struct Gateway<'a> {
    name: &'a str,
    host: &'a str,
    port: u64,
    auth_timeout: Float,
    tls_timeout: Float,
    tls_required: bool,
    tls_verify: bool,
    advertise: String,
    connect_retries: u64,
    gateways: Vec<RemoteGateway<'a>>,
    reject_unknown: bool,
    tls_cert_not_after: Option<String>,
}

/// A remote gateway.
#[derive(Debug, PartialEq, Serialize)]
struct RemoteGateway<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "is_default")]
    tls_timeout: Float,
    urls: Vec<String>,
}

impl<'a> Gateway<'a> {
    fn new(info: &'a ServerDetails, options: &'a Options) -> Self {
        let Some(gateway) = &options.gateway else { return Self::default() };
        let tls = gateway.tls.as_ref();
        let remote = |(name, urls): (&'a String, &Vec<RouteUrl>)| RemoteGateway {
            name,
            tls_timeout: tls.map_or(Float(0.0), |tls| seconds(tls.timeout)),
            urls: info.gateway_urls.get(name).cloned().unwrap_or_else(|| addresses(urls)),
        };
        let remotes = gateway.remotes.iter().map(|remote| (&remote.name, &remote.urls));
        // This cluster is listed among the gateways too, if the configuration has URLs for it.
        let own = Some((&gateway.name, &gateway.own_urls)).filter(|(_, urls)| !urls.is_empty());
        let advertise = gateway.advertise.as_ref();
        Self {
            name: &gateway.name,
            host: &gateway.host,
            port: gateway.port.into(),
            auth_timeout: seconds(gateway.effective_auth_timeout()),
            tls_timeout: seconds(tls_timeout(tls)),
            tls_required: tls.is_some(),
            tls_verify: tls.is_some(),
            advertise: advertise.map_or_else(String::new, |to| to.address(gateway.port)),
            connect_retries: gateway.connect_retries.into(),
            gateways: remotes.chain(own).map(remote).collect(),
            reject_unknown: gateway.rejects_unknown,
            tls_cert_not_after: info.not_after.gateways.map(time_of_seconds),
        }
    }
}

/// The leaf node listener and remotes; empty if there are none.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Default, Serialize)]
struct Leaf<'a> {
    host: &'a str,
    port: u64,
    auth_timeout: Float,
    tls_timeout: Float,
    tls_required: bool,
    tls_verify: bool,
    tls_ocsp_peer_verify: bool,
    remotes: Vec<Remote<'a>>,
    tls_cert_not_after: Option<String>,
}

impl<'a> Leaf<'a> {
    fn new(info: &'a ServerDetails, options: &'a Options) -> Self {
        let remotes = options.leaf_remotes.iter().map(Remote::new).collect();
        let Some(listener) = &options.leafnodes else { return Self { remotes, ..Self::default() } };
        let tls = listener.tls.as_ref();
        Self {
            host: &listener.host,
            port: listener.port.into(),
            auth_timeout: seconds(listener.effective_auth_timeout()),
            tls_timeout: seconds(tls_timeout(tls)),
            tls_required: tls.is_some(),
            tls_verify: tls.is_some_and(|tls| tls.verify.is_required()),
            tls_ocsp_peer_verify: has_ocsp_peer(tls),
            remotes,
            tls_cert_not_after: info.not_after.leafnodes.map(time_of_seconds),
        }
    }
}

/// A leaf node remote.
#[derive(Debug, PartialEq, Serialize)]
struct Remote<'a> {
    #[serde(skip_serializing_if = "is_default")]
    tls_timeout: Float,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    deny: BTreeMap<&'static str, &'a [String]>,
    local_account: &'a str,
    urls: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    tls_ocsp_peer_verify: bool,
}

impl<'a> Remote<'a> {
    fn new(remote: &'a LeafRemote) -> Self {
        let deny = [("exports", &*remote.deny_exports), ("imports", &*remote.deny_imports)];
        let tls = remote.tls.as_ref();
        Self {
            tls_timeout: tls.map_or(Float(0.0), |tls| seconds(tls.timeout)),
            deny: deny.into_iter().filter(|(_, subjects)| !subjects.is_empty()).collect(),
            local_account: &remote.account,
            urls: addresses(&remote.urls),
            tls_ocsp_peer_verify: has_ocsp_peer(tls),
        }
    }
}

/// The cluster configuration; empty outside a cluster.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Default, Serialize)]
struct Cluster<'a> {
    name: &'a str,
    addr: &'a str,
    cluster_port: u64,
    auth_timeout: Float,
    urls: Vec<String>,
    tls_timeout: Float,
    tls_required: bool,
    tls_verify: bool,
    pool_size: Option<i64>,
    write_deadline: u64,
    write_timeout: String,
    tls_cert_not_after: Option<String>,
}

/// The WebSocket configuration; empty if disabled.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Default, Serialize)]
struct WebSocket<'a> {
    host: &'a str,
    port: u64,
    advertise: &'a str,
    no_auth_user: &'a str,
    handshake_timeout: u64,
    auth_timeout: Float,
    no_tls: bool,
    tls_map: bool,
    tls_ocsp_peer_verify: bool,
    tls_pinned_certs: Vec<String>,
    same_origin: bool,
    allowed_origins: Vec<String>,
    compression: bool,
    tls_cert_not_after: Option<String>,
}

impl<'a> WebSocket<'a> {
    fn new(info: &'a ServerDetails, options: &'a Options) -> Self {
        let Some(websocket) = &options.websocket else { return Self::default() };
        let tls = websocket.tls.as_ref();
        Self {
            host: &websocket.host,
            port: websocket.port.into(),
            advertise: websocket.advertise.as_ref().map_or("", |advertise| &advertise.text),
            no_auth_user: websocket.auth.no_auth_user.as_deref().unwrap_or_default(),
            handshake_timeout: websocket.handshake_timeout.map_or(0, nanos),
            auth_timeout: seconds(websocket.auth.timeout.unwrap_or_default()),
            no_tls: tls.is_none(),
            tls_map: tls.is_some_and(|tls| tls.verify_and_map),
            tls_ocsp_peer_verify: has_ocsp_peer(tls),
            tls_pinned_certs: pins(tls),
            same_origin: websocket.same_origin,
            allowed_origins: websocket.allowed_origins.iter().map(ToString::to_string).collect(),
            compression: websocket.compression,
            tls_cert_not_after: info.not_after.websockets.map(time_of_seconds),
        }
    }
}

/// The MQTT configuration; empty if disabled.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Default, Serialize)]
struct Mqtt<'a> {
    js_domain: &'a str,
    host: &'a str,
    port: u64,
    no_auth_user: &'a str,
    auth_timeout: Float,
    tls_map: bool,
    tls_ocsp_peer_verify: bool,
    tls_timeout: Float,
    tls_pinned_certs: Vec<String>,
    ack_wait: u64,
    max_ack_pending: u64,
    tls_cert_not_after: Option<String>,
}

impl<'a> Mqtt<'a> {
    fn new(info: &'a ServerDetails, options: &'a Options) -> Self {
        let Some(mqtt) = &options.mqtt else { return Self::default() };
        let tls = mqtt.tls.as_ref();
        Self {
            host: &mqtt.host,
            port: mqtt.port.into(),
            no_auth_user: mqtt.auth.no_auth_user.as_deref().unwrap_or_default(),
            auth_timeout: seconds(mqtt.auth.timeout.unwrap_or_default()),
            tls_map: tls.is_some_and(|tls| tls.verify_and_map),
            tls_ocsp_peer_verify: has_ocsp_peer(tls),
            tls_timeout: seconds(tls_timeout(tls)),
            tls_pinned_certs: pins(tls),
            js_domain: &mqtt.js_domain,
            ack_wait: nanos(mqtt.ack_wait),
            max_ack_pending: mqtt.max_ack_pending.into(),
            tls_cert_not_after: info.not_after.mqtt.map(time_of_seconds),
        }
    }
}

/// A number of connections, by their kind.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct KindCounts {
    clients: u64,
    routes: u64,
    gateways: u64,
    leafs: u64,
}

impl KindCounts {
    /// The connections that were closed as slow consumers.
    #[must_use]
    pub const fn slow_consumers(counters: &Counters) -> Self {
        Self {
            clients: counters.slow_consumers_clients,
            routes: counters.slow_consumers_routes,
            gateways: counters.slow_consumers_gateways,
            leafs: counters.slow_consumers_leafs,
        }
    }

    /// The connections that were closed as stale.
    #[must_use]
    pub const fn stale(counters: &Counters) -> Self {
        Self {
            clients: counters.stale_clients,
            routes: counters.stale_routes,
            gateways: counters.stale_gateways,
            leafs: counters.stale_leafs,
        }
    }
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
        options: &'a Options,
        process: ProcessStats,
        requests: &'a RequestCounts,
        (reports, remotes): (&[ShardReport], u64),
        ocsp_cache: Option<OcspCacheReport>,
        clocks: Clocks,
    ) -> Self {
        let counters = merged(reports);
        let operators = options.operator.as_ref().map_or(&[][..], |operator| &operator.operators);
        Self {
            settings: Settings::new(info, options, reports),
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
            tags: &options.server_tags,
            metadata: &options.server_metadata,
            feature_flags: [(AckFormat::FLAG, options.ack_format == AckFormat::V2)].into(),
            system_account: &info.system_account,
            trusted_operators_jwt: operators,
            trusted_operators_claim: operators
                .iter()
                .map(|text| jwt::raw_claims(text).unwrap_or_default())
                .collect(),
            pinned_account_fails: counters.pinned_account_fails,
            ocsp_peer_cache: ocsp_cache.map(OcspCache::new),
            slow_consumer_stats: KindCounts::slow_consumers(&counters),
            stale_connection_stats: KindCounts::stale(&counters),
            registered_buffers: RegisteredBuffers::new(&counters, reports),
            disk_io_wait_stats: DiskWaits::default(),
            tls_cert_not_after: info.not_after.clients.map(time_of_seconds),
        }
    }
}

impl<'a> Settings<'a> {
    fn new(info: &'a ServerDetails, options: &'a Options, reports: &[ShardReport]) -> Self {
        let tls = options.tls.as_ref();
        Self {
            server_id: &info.server_id,
            server_name: &info.server_name,
            version: COMPATIBLE_VERSION,
            proto: 1,
            git_commit: &info.git_commit,
            go: LANGUAGE,
            ringmesh: OWN_VERSION,
            io: &info.io,
            io_reason: &info.io_reason,
            host: &info.host,
            port: info.port,
            auth_required: info.auth_required,
            tls_required: info.tls_required,
            tls_verify: tls.is_some_and(|tls| tls.verify.is_required()),
            tls_ocsp_peer_verify: has_ocsp_peer(tls),
            connect_urls: &info.connect_urls,
            ws_connect_urls: &info.ws_connect_urls,
            max_connections: options.max_connections,
            max_subscriptions: options.max_subscriptions.map_or(0, u64::from),
            ping_interval: nanos(options.ping_interval),
            ping_max: options.ping_max,
            http_host: &options.http_host,
            http_port: info.http_port,
            http_base_path: &info.http_base_path,
            https_port: info.https_port,
            auth_timeout: seconds(options.authorization.timeout),
            max_control_line: options.max_control_line,
            max_connect_line: options.effective_max_connect_line(),
            key_algorithms: ["ed25519"],
            max_payload: options.max_payload,
            max_pending: i64::try_from(options.max_pending).unwrap_or(i64::MAX),
            cluster: Cluster::new(info, options),
            gateway: Gateway::new(info, options),
            leaf: Leaf::new(info, options),
            mqtt: Mqtt::new(info, options),
            websocket: WebSocket::new(info, options),
            jetstream: Summary::new(reports),
            tls_timeout: seconds(tls_timeout(tls)),
            write_deadline: nanos(options.write_deadline),
            write_timeout: options.write_timeout.to_string(),
        }
    }
}

impl<'a> Cluster<'a> {
    fn new(info: &'a ServerDetails, options: &'a Options) -> Self {
        let Some(cluster) = &options.cluster else { return Self::default() };
        let name = match &*info.cluster_name {
            "" => cluster.name.as_deref().unwrap_or_default(),
            agreed => agreed,
        };
        let Some(port) = cluster.port else { return Self { name, ..Self::default() } };
        let tls = cluster.tls.as_ref();
        let is_overridden = cluster.write_deadline != options.write_deadline;
        Self {
            name,
            addr: &cluster.host,
            cluster_port: port.into(),
            auth_timeout: seconds(cluster.auth_timeout),
            urls: addresses(&cluster.routes),
            tls_timeout: seconds(tls_timeout(tls)),
            tls_required: tls.is_some(),
            tls_verify: tls.is_some(),
            pool_size: Some(cluster.pool_size.map_or(-1, i64::from)).filter(|size| *size != 0),
            write_deadline: if is_overridden { nanos(cluster.write_deadline) } else { 0 },
            write_timeout: cluster.write_timeout.to_string(),
            tls_cert_not_after: info.not_after.routes.map(time_of_seconds),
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

const fn seconds(duration: Duration) -> Float {
    Float(duration.as_secs_f64())
}

fn tls_timeout(tls: Option<&TlsOptions>) -> Duration {
    tls.map_or(TLS_TIMEOUT_DEFAULT, |tls| tls.timeout)
}

fn has_ocsp_peer(tls: Option<&TlsOptions>) -> bool {
    tls.is_some_and(|tls| tls.ocsp_peer.is_some())
}

fn pins(tls: Option<&TlsOptions>) -> Vec<String> {
    tls.iter().flat_map(|tls| &tls.pinned_certs).map(|pin| HEXLOWER.encode(pin)).collect()
}

fn addresses(urls: &[RouteUrl]) -> Vec<String> {
    urls.iter().map(RouteUrl::address).collect()
}

/// Sums the counters of all shards.
fn merged(reports: &[ShardReport]) -> Counters {
    let mut sum = Counters::default();
    reports.iter().for_each(|report| sum.merge(&report.counters));
    sum
}
