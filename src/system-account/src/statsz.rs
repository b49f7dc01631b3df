//! The JSON payload of `STATSZ`: the server's statistics, which it publishes as its heartbeat and
//! returns on request. The fields are nats-server's, because other servers and tools parse them.

use ringmesh_base::json::is_default;
use ringmesh_monitor::{KindCounts, Traffic, time};
use ringmesh_proto::info::OWN_VERSION;
use ringmesh_ring::WallTime;
use serde::Serialize;
use serde_json::Value;

use super::event::{GatewayTraffic, RouteTraffic, Statistics};

/// Server statistics, in nats-server's field order.
#[derive(Debug, Serialize)]
pub(super) struct Statsz {
    start: String,
    mem: u64,
    cores: u64,
    cpu: f64,
    connections: u64,
    total_connections: u64,
    active_accounts: usize,
    subscriptions: u64,
    sent: Traffic,
    sent_to_clients: Traffic,
    received: Traffic,
    received_from_clients: Traffic,
    slow_consumers: u64,
    #[serde(skip_serializing_if = "is_default")]
    slow_consumer_stats: KindCounts,
    #[serde(skip_serializing_if = "is_default")]
    stale_connections: u64,
    #[serde(skip_serializing_if = "is_default")]
    stale_connection_stats: KindCounts,
    #[serde(skip_serializing_if = "is_default")]
    stalled_clients: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    routes: Vec<RouteTraffic>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    gateways: Vec<GatewayTraffic>,
    active_servers: usize,
    #[serde(skip_serializing_if = "Value::is_null")]
    jetstream: Value,
    gomaxprocs: u16,
    /// The Ringmesh version. nats-server has no such field.
    ringmesh: &'static str,
}

impl Statsz {
    /// Statistics of a server that started at `start` and knows of this many servers, itself
    /// included.
    pub(super) fn new(statistics: Statistics, start: WallTime, active_servers: usize) -> Self {
        let count = &statistics.counters;
        Self {
            start: time(start),
            mem: statistics.memory_bytes,
            cores: statistics.cores,
            cpu: statistics.cpu_percent,
            connections: statistics.connections,
            total_connections: count.total_connections,
            active_accounts: statistics.active_accounts,
            subscriptions: statistics.subscriptions,
            sent: Traffic { msgs: count.out_msgs, bytes: count.out_bytes },
            sent_to_clients: Traffic { msgs: count.out_client_msgs, bytes: count.out_client_bytes },
            received: Traffic { msgs: count.in_msgs, bytes: count.in_bytes },
            received_from_clients: Traffic {
                msgs: count.in_client_msgs,
                bytes: count.in_client_bytes,
            },
            slow_consumers: count.slow_consumers(),
            slow_consumer_stats: KindCounts::slow_consumers(count),
            stale_connections: count.stale_connections(),
            stale_connection_stats: KindCounts::stale(count),
            stalled_clients: count.stalled_clients,
            routes: statistics.routes,
            gateways: statistics.gateways,
            active_servers,
            jetstream: statistics.jetstream,
            gomaxprocs: statistics.shards,
            ringmesh: OWN_VERSION,
        }
    }
}
