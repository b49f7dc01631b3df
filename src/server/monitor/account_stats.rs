//! Per-account statistics, shared by `/accstatz` and system account events.

use serde::Serialize;

use crate::auth::account::Accounts;
use crate::base::report::AccountReport;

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
}

/// Total traffic. Of the outbound breakdowns, only the replication of streams is tracked, under
/// `routes`.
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
        let replicated = Traffic { msgs: report.replicated_msgs, bytes: report.replicated_bytes };
        let [routes, gateways, leafs] =
            [report.from_routes, report.from_gateways, report.from_leafs]
                .map(|it| Traffic { msgs: it.msgs, bytes: it.bytes });
        Self {
            acc: accounts.name(report.account).to_owned(),
            name: accounts.title(report.account).to_owned(),
            conns: report.clients,
            leafnodes: report.leafs,
            total_conns: report.clients + report.leafs,
            num_subscriptions: report.subscriptions,
            sent: ByKind {
                routes: replicated,
                ..kinds(report.out_msgs + replicated.msgs, report.out_bytes + replicated.bytes)
            },
            received: ByKind {
                gateways,
                routes,
                leafs,
                ..kinds(
                    report.in_msgs + routes.msgs + gateways.msgs,
                    report.in_bytes + routes.bytes + gateways.bytes,
                )
            },
            slow_consumers: report.slow_consumers,
        }
    }
}
