//! Per-account statistics, shared by `/accstatz` and system account events.

use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_base::report::AccountReport;
use serde::Serialize;

/// Statistics of one account, in nats-server's format.
#[derive(Debug, Serialize)]
pub struct AccountStats {
    pub(super) acc: String,
    pub(super) name: String,
    pub(super) conns: u64,
    pub(super) leafnodes: u64,
    pub(super) total_conns: u64,
    pub(super) num_subscriptions: u64,
    pub(super) sent: ByKind,
    pub(super) received: ByKind,
    pub(super) slow_consumers: u64,
    /// How long the account's connections have waited for their rate limits. Only `/metrics`
    /// reports this.
    #[serde(skip)]
    pub(super) throttled: Duration,
}

/// Total traffic, and its parts. The replication of streams counts as sent to `routes`.
#[derive(Debug, Default, Serialize)]
pub(super) struct ByKind {
    #[serde(flatten)]
    pub(super) all: Traffic,
    gateways: Traffic,
    routes: Traffic,
    leafs: Traffic,
}

/// Message and byte counts.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Traffic {
    /// Messages.
    pub msgs: u64,
    /// Payload bytes, including headers.
    pub bytes: u64,
}

impl AccountStats {
    /// Builds the statistics from a report that has been merged across shards.
    #[must_use]
    pub fn new(accounts: &Accounts, report: &AccountReport) -> Self {
        let kinds = |msgs, bytes| ByKind { all: Traffic { msgs, bytes }, ..ByKind::default() };
        let mut sent = [report.to_routes, report.to_gateways, report.to_leafs];
        sent[0].count(report.replicated_msgs, report.replicated_bytes);
        let sent = sent.map(|part| Traffic { msgs: part.msgs, bytes: part.bytes });
        let [routes, gateways, leafs] =
            [report.from_routes, report.from_gateways, report.from_leafs]
                .map(|part| Traffic { msgs: part.msgs, bytes: part.bytes });
        Self {
            acc: accounts.name(report.account).to_owned(),
            name: accounts.title(report.account).to_owned(),
            conns: report.clients,
            leafnodes: report.leafs,
            total_conns: report.clients + report.leafs,
            num_subscriptions: report.subscriptions,
            sent: ByKind {
                routes: sent[0],
                gateways: sent[1],
                leafs: sent[2],
                ..kinds(
                    report.out_msgs + sent.iter().map(|part| part.msgs).sum::<u64>(),
                    report.out_bytes + sent.iter().map(|part| part.bytes).sum::<u64>(),
                )
            },
            received: ByKind {
                gateways,
                routes,
                leafs,
                ..kinds(
                    // `in_msgs` and `in_bytes` already include leaf nodes.
                    report.in_msgs + routes.msgs + gateways.msgs,
                    report.in_bytes + routes.bytes + gateways.bytes,
                )
            },
            slow_consumers: report.slow_consumers,
            throttled: report.throttled,
        }
    }
}
