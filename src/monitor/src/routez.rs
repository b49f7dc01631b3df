//! `/routez`: connected and missing routes.
//!
//! The list `mesh` has one entry for each other server, with the routes that are expected and the
//! routes that are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_base::report::{
    LinkHealth, ReportRequest, RouteReport, ShardReport, SubscriptionReport,
};
use ringmesh_ring::Clocks;
use serde::{Deserialize, Serialize};

use super::format::{Float, duration, ratio, time, uptime};
use super::mesh::{Member, MeshView, RouteRules};
use super::query::{Query, Subs};
use super::subsz::SubscriptionDetail;
use super::timing::{LinkOrder, TimingFields};
use super::{Source, gather};

/// The shortest silence that is reported. It exceeds the RTT of any usable network.
const SILENCE_MIN: Duration = Duration::from_millis(1500);

/// The request options.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    subscriptions: bool,
    subscriptions_detail: bool,
    /// Whether to send a PING on each route, so that the next request shows a fresh RTT.
    ping: bool,
    sort: LinkOrder,
}

impl Params {
    /// Parses the HTTP query.
    ///
    /// # Errors
    /// The error text for an invalid parameter.
    pub(super) fn from_query(query: &Query) -> Result<Self, String> {
        let subs = query.subs()?;
        Ok(Self {
            subscriptions: subs == Subs::Subjects,
            subscriptions_detail: subs == Subs::Detail,
            ping: query.boolean("ping")?,
            sort: LinkOrder::from_query(query),
        })
    }

    /// Whether the request scans the subscription tables.
    pub(super) const fn scans(&self) -> bool {
        self.subscriptions || self.subscriptions_detail
    }
}

/// Builds the response.
pub(super) async fn routez(source: &dyn Source, params: &Params) -> Routez {
    let mut reports = routes(source, params.ping).await;
    reports.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
    params.sort.sort(&mut reports, |report| report.timing.lag);
    let subs = Subs::new(params.subscriptions, params.subscriptions_detail);
    let mut subscriptions = match subs {
        Subs::No => BTreeMap::new(),
        Subs::Subjects | Subs::Detail => {
            let rids: BTreeSet<_> = reports.iter().map(|report| report.rid).collect();
            gather::remote_subscriptions(source, |sub| rids.contains(&sub.cid)).await
        }
    };
    let info = source.details();
    let clocks = source.clocks();
    let mesh = source.mesh().map(|mesh| mesh.with_routes(&reports));
    let rules = |rid| mesh.as_ref().and_then(|mesh| mesh.remote_rules.get(&rid)).cloned();
    let routes = reports.into_iter().map(|report| {
        let of_route = subscriptions.remove(&report.rid).unwrap_or_default();
        Route::new(&report, rules(report.rid).unwrap_or_default(), lists(of_route, subs), clocks)
    });
    let routes: Vec<_> = routes.collect();
    Routez {
        server_id: info.server_id.clone(),
        server_name: info.server_name.clone(),
        now: time(clocks.wall),
        own_rules: mesh.as_ref().map(|mesh| mesh.own_rules.clone()).unwrap_or_default(),
        num_routes: routes.len(),
        routes,
        missing_links: mesh.as_ref().map(MeshView::missing_links),
        mesh: mesh
            .map(|mesh| mesh.members.into_iter().map(|member| Pair::new(member, clocks)).collect()),
    }
}

/// All routes of all shards. `probe_routes` also sends a PING on each, to refresh its RTT.
pub(super) async fn routes(source: &dyn Source, probe_routes: bool) -> Vec<RouteReport> {
    let request = ReportRequest { routes: true, probe_routes, ..ReportRequest::default() };
    let reports = source.reports(request).await;
    reports.into_iter().flat_map(|report: ShardReport| report.routes).collect()
}

/// Orders by server, then pooled routes by index, then dedicated routes by account.
fn sort_key(route: &RouteReport) -> (&str, bool, Option<u16>, Option<&str>, u64) {
    let account = route.account.as_deref();
    (&route.remote_id, account.is_some(), route.pool_index, account, route.rid)
}

/// Fills the subscription list that `subs` selects.
pub(super) fn lists(subscriptions: Vec<SubscriptionReport>, subs: Subs) -> Lists {
    let mut lists = Lists::default();
    match subs {
        Subs::No => {}
        Subs::Subjects => {
            lists.subjects = subscriptions.into_iter().map(|sub| sub.subject).collect();
        }
        Subs::Detail => {
            let detail = subscriptions.into_iter().map(SubscriptionDetail::without_account);
            lists.detail = detail.collect();
        }
    }
    lists
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Lists {
    #[serde(rename = "subscriptions_list", skip_serializing_if = "Vec::is_empty")]
    subjects: Vec<String>,
    #[serde(rename = "subscriptions_list_detail", skip_serializing_if = "Vec::is_empty")]
    detail: Vec<SubscriptionDetail>,
}

/// The `/routez` response. `mesh` and `missing_links` are Ringmesh extensions.
#[derive(Debug, Serialize)]
pub(super) struct Routez {
    server_id: String,
    server_name: String,
    now: String,
    /// This server's route permissions: `import` and `export`.
    #[serde(flatten)]
    own_rules: RouteRules,
    num_routes: usize,
    routes: Vec<Route>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mesh: Option<Vec<Pair>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    missing_links: Option<usize>,
}

/// The routes between this server and one other.
#[derive(Debug, Serialize)]
struct Pair {
    #[serde(flatten)]
    member: Member,
    state: &'static str,
    since: String,
}

impl Pair {
    fn new(member: Member, clocks: Clocks) -> Self {
        Self { state: member.state.as_str(), since: time(clocks.wall_at(member.since)), member }
    }
}

/// One route. `timing` and `ringmesh` are extensions.
#[derive(Debug, Serialize)]
struct Route {
    rid: u64,
    remote_id: String,
    remote_name: String,
    did_solicit: bool,
    is_configured: bool,
    ip: String,
    port: u16,
    start: String,
    last_activity: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    rtt: String,
    uptime: String,
    idle: String,
    /// The peer's route permissions.
    #[serde(flatten)]
    rules: RouteRules,
    pending_size: u64,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    subscriptions: u32,
    #[serde(flatten)]
    lists: Lists,
    #[serde(skip_serializing_if = "Option::is_none")]
    account: Option<String>,
    compression: &'static str,
    #[serde(flatten)]
    timing: TimingFields,
    ringmesh: RouteExtensions,
}

/// Route statistics that nats-server does not report.
#[derive(Debug, Serialize)]
struct RouteExtensions {
    /// The route's position among the pooled routes to its peer; `None` for a route that is
    /// dedicated to one account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pool_index: Option<u16>,
    /// The outbound compression ratio; 1 for an uncompressed connection.
    ratio: Float,
    /// The recent cost of compression and encryption; 0 where there is neither.
    ns_per_byte: Float,
    /// The latency added by compression and encryption.
    added_delay_us: Float,
    /// How long a PING has been outstanding without any input; absent below [`SILENCE_MIN`].
    #[serde(skip_serializing_if = "Option::is_none")]
    silence: Option<String>,
    /// `connected` or `suspected`.
    state: &'static str,
}

impl Route {
    fn new(report: &RouteReport, rules: RouteRules, lists: Lists, clocks: Clocks) -> Self {
        Self {
            rid: report.rid,
            remote_id: report.remote_id.clone(),
            remote_name: report.remote_name.clone(),
            did_solicit: report.did_solicit,
            is_configured: report.is_configured,
            ip: report.peer.ip().to_canonical().to_string(),
            port: report.peer.port(),
            start: time(clocks.wall_at(report.start)),
            last_activity: time(clocks.wall_at(report.last_activity)),
            rtt: if report.rtt.is_zero() { String::new() } else { duration(report.rtt) },
            uptime: uptime(clocks.now.since(report.start)),
            idle: uptime(clocks.now.since(report.last_activity)),
            rules,
            pending_size: report.pending_bytes,
            in_msgs: report.in_msgs,
            out_msgs: report.out_msgs,
            in_bytes: report.in_bytes,
            out_bytes: report.out_bytes,
            subscriptions: report.subscriptions,
            lists,
            account: report.account.clone(),
            compression: report.compression,
            timing: report.timing.into(),
            ringmesh: RouteExtensions::new(report),
        }
    }
}

impl RouteExtensions {
    fn new(report: &RouteReport) -> Self {
        let wire = &report.wire;
        let sealing = &report.sealing;
        let none = wire.wire_out == 0;
        Self {
            pool_index: report.pool_index,
            ratio: if none {
                Float(1.0)
            } else {
                ratio(wire.protocol_out, wire.wire_out).rounded()
            },
            ns_per_byte: ratio(sealing.nanos, sealing.bytes).rounded(),
            added_delay_us: Float(sealing.delay().as_secs_f64() * 1e6).rounded(),
            silence: (report.silence >= SILENCE_MIN).then(|| duration(report.silence)),
            state: report
                .suspected_since
                .map_or(LinkHealth::Connected, |_| LinkHealth::Suspected)
                .as_str(),
        }
    }
}
