//! `/gatewayz`, the gateways to other clusters.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_auth::account::GLOBAL;
use ringmesh_base::json::is_default;
use ringmesh_base::report::{
    AccountInterest, ConnectionReport, GatewayReport, ReportRequest, SubscriptionReport,
};
use ringmesh_ring::Clocks;
use serde::{Deserialize, Serialize};

use super::format::{duration, time, uptime};
use super::query::{Query, Subs};
use super::routez::{Lists, lists};
use super::suspected::Suspected;
use super::timing::{LinkOrder, TimingFields};
use super::{Source, gather};

/// The request options.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    /// Restricts the response to this cluster.
    name: String,
    /// Whether to include per-account interest.
    accounts: bool,
    /// Restricts the reported interest to this account.
    account_name: String,
    /// Whether the accounts of outbound gateways list their subjects.
    subscriptions: bool,
    subscriptions_detail: bool,
    /// The order of the inbound connections of each cluster.
    sort: LinkOrder,
}

impl Params {
    /// Parses the HTTP query.
    ///
    /// # Errors
    /// The error text for an invalid parameter.
    pub(super) fn from_query(query: &Query) -> Result<Self, String> {
        let subs = query.subs()?;
        let accounts = query.boolean("accs")?;
        let name = query.text("gw_name");
        let account_name = query.text("acc_name");
        Ok(Self {
            name: name.to_owned(),
            accounts,
            account_name: account_name.to_owned(),
            subscriptions: subs == Subs::Subjects,
            subscriptions_detail: subs == Subs::Detail,
            sort: LinkOrder::from_query(query),
        })
    }

    /// Whether the response lists subscriptions, for which the shards must scan their tables.
    pub(super) const fn scans(&self) -> bool {
        self.subscriptions || self.subscriptions_detail
    }

    /// Whether the response lists this account's interest. Naming an account overrides `accounts`.
    fn selects(&self, account: &str) -> bool {
        if self.account_name.is_empty() { self.accounts } else { self.account_name == account }
    }
}

/// Builds the response.
pub(super) async fn gatewayz(source: &dyn Source, params: &Params) -> Gatewayz {
    let info = source.details();
    let request = ReportRequest { gateways: true, ..ReportRequest::default() };
    let reports = source.reports(request).await;
    let suspected = Suspected::new(&reports);
    let mut reports: Vec<_> = reports.into_iter().flat_map(|report| report.gateways).collect();
    reports.retain(|report| params.name.is_empty() || params.name == report.cluster);
    params.sort.sort(&mut reports, |report| report.connection.timing.lag);
    let cids: BTreeSet<_> = reports.iter().map(|report| report.connection.cid).collect();
    let is_wanted =
        |sub: &SubscriptionReport| cids.contains(&sub.cid) && params.selects(&sub.account);
    let mut subscriptions = if params.scans() {
        gather::remote_subscriptions(source, is_wanted).await
    } else {
        BTreeMap::new()
    };
    let clocks = source.clocks();
    let options = source.options();
    let settings = options.gateway.as_ref();
    let mut body = Gatewayz {
        server_id: info.server_id.clone(),
        now: time(clocks.wall),
        name: settings.map_or_else(String::new, |gateway| gateway.name.clone()),
        host: settings.map_or_else(String::new, |gateway| gateway.host.clone()),
        port: settings.map_or(0, |gateway| gateway.port.into()),
        outbound_gateways: BTreeMap::new(),
        inbound_gateways: BTreeMap::new(),
    };
    for report in reports {
        let listed = subscriptions.remove(&report.connection.cid).unwrap_or_default();
        let cluster = report.cluster.clone();
        let is_outbound = report.is_outbound;
        let gateway = Gateway::new(report, listed, params, &suspected, clocks);
        if is_outbound {
            body.outbound_gateways.insert(cluster, gateway);
        } else {
            body.inbound_gateways.entry(cluster).or_default().push(gateway);
        }
    }
    body
}

/// The `/gatewayz` response.
#[derive(Debug, Serialize)]
pub(super) struct Gatewayz {
    server_id: String,
    now: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    host: String,
    #[serde(skip_serializing_if = "is_default")]
    port: u64,
    outbound_gateways: BTreeMap<String, Gateway>,
    inbound_gateways: BTreeMap<String, Vec<Gateway>>,
}

/// One gateway connection.
#[derive(Debug, Serialize)]
struct Gateway {
    configured: bool,
    /// `connected` or `suspected` (Ringmesh only).
    state: &'static str,
    connection: Connection,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    accounts: Vec<Account>,
}

impl Gateway {
    fn new(
        mut report: GatewayReport,
        listed: Vec<SubscriptionReport>,
        params: &Params,
        suspected: &Suspected,
        clocks: Clocks,
    ) -> Self {
        // Every server has the global account, and nats-server always has interest in it.
        if report.accounts.iter().all(|account| account.name != GLOBAL) {
            let global =
                AccountInterest { name: GLOBAL.into(), subscriptions: 0, queue_subscriptions: 0 };
            report.accounts.insert(0, global);
        }
        let mut by_account = BTreeMap::<_, Vec<_>>::new();
        for subscription in listed {
            by_account.entry(subscription.account.clone()).or_default().push(subscription);
        }
        let subs = Subs::new(params.subscriptions, params.subscriptions_detail);
        let is_outbound = report.is_outbound;
        // Only an outbound gateway reports subscription counts: they are the remote cluster's
        // interest, which decides what this server sends on that connection.
        let subscriptions = report.accounts.iter().map(|account| account.subscriptions).sum();
        let accounts = report.accounts.into_iter().filter(|account| params.selects(&account.name));
        let accounts = accounts.map(|account| {
            let listed = by_account.remove(&account.name).unwrap_or_default();
            Account::new(account, lists(listed, subs), is_outbound)
        });
        Self {
            configured: report.is_configured,
            state: suspected.state(report.connection.cid),
            accounts: accounts.collect(),
            connection: Connection::new(
                report.connection,
                if is_outbound { subscriptions } else { 0 },
                clocks,
            ),
        }
    }
}

#[derive(Debug, Serialize)]
struct Connection {
    cid: u64,
    kind: &'static str,
    ip: String,
    port: u16,
    start: String,
    last_activity: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    rtt: String,
    uptime: String,
    idle: String,
    pending_bytes: u64,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    subscriptions: u32,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(flatten)]
    timing: TimingFields,
}

impl Connection {
    fn new(report: ConnectionReport, subscriptions: u32, clocks: Clocks) -> Self {
        Self {
            cid: report.cid,
            kind: report.kind.name(),
            ip: report.peer.ip().to_canonical().to_string(),
            port: report.peer.port(),
            start: time(clocks.wall_at(report.start)),
            last_activity: time(clocks.wall_at(report.last_activity)),
            rtt: if report.rtt.is_zero() { String::new() } else { duration(report.rtt) },
            uptime: uptime(clocks.now.since(report.start)),
            idle: uptime(clocks.now.since(report.last_activity)),
            pending_bytes: report.pending_bytes,
            in_msgs: report.in_msgs,
            out_msgs: report.out_msgs,
            in_bytes: report.in_bytes,
            out_bytes: report.out_bytes,
            subscriptions,
            name: report.name,
            timing: report.timing.into(),
        }
    }
}

/// An account's interest. Gateways always use interest-only mode.
#[derive(Debug, Serialize)]
struct Account {
    name: String,
    interest_mode: &'static str,
    /// nats-server's default, reported for compatibility only.
    interest_only_threshold: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    num_subs: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    num_queue_subs: Option<u32>,
    #[serde(flatten)]
    lists: Lists,
}

impl Account {
    fn new(interest: AccountInterest, lists: Lists, is_outbound: bool) -> Self {
        let reported = |number: u32| Some(number).filter(|number| is_outbound && *number > 0);
        Self {
            name: interest.name,
            interest_mode: "Interest-Only",
            interest_only_threshold: 1000,
            num_subs: reported(interest.subscriptions),
            num_queue_subs: reported(interest.queue_subscriptions),
            lists,
        }
    }
}
