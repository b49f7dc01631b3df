//! `/leafz`, the leaf nodes.
//!
//! The list has both inbound and outbound leaf node connections.

use std::collections::BTreeMap;

use ringmesh_base::json::is_default;
use ringmesh_base::report::{ConnectionKind, ConnectionReport, ReportRequest};
use serde::{Deserialize, Serialize};

use super::format::{duration, time};
use super::query::Query;
use super::suspected::Suspected;
use super::timing::{LinkOrder, TimingFields};
use super::{Source, gather};

/// The `/leafz` options.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct LeafParams {
    /// Whether to list subscriptions.
    subscriptions: bool,
    /// Only leaf nodes bound to this account.
    account: String,
    sort: LinkOrder,
}

impl LeafParams {
    /// Parses the HTTP query.
    ///
    /// # Errors
    /// The error text for an invalid parameter.
    pub(super) fn from_query(query: &Query) -> Result<Self, String> {
        let account = query.text("acc").to_owned();
        Ok(Self {
            subscriptions: query.boolean("subs")?,
            account,
            sort: LinkOrder::from_query(query),
        })
    }
}

/// The body of `/leafz`.
pub(super) async fn leafz(source: &dyn Source, params: &LeafParams) -> Leafz {
    let shards = source.reports(ReportRequest::default()).await;
    let suspected = Suspected::new(&shards);
    let mut leafs = Vec::new();
    let is_selected = |report: &ConnectionReport| {
        report.kind != ConnectionKind::Client
            && (params.account.is_empty() || params.account == report.account)
    };
    gather::connections(source, false, |report| {
        if is_selected(&report) {
            leafs.push(Leaf::new(report, &suspected));
        }
    })
    .await;
    if params.subscriptions && !leafs.is_empty() {
        let indexes = leafs.iter().enumerate().map(|(index, leaf)| (leaf.id, index));
        let indexes: BTreeMap<u64, usize> = indexes.collect();
        gather::subscriptions(source, |report| {
            if let Some(index) = indexes.get(&report.cid) {
                leafs[*index].subscriptions_list.get_or_insert_default().push(report.subject);
            }
        })
        .await;
    }
    params.sort.sort(&mut leafs, |leaf| leaf.timing.lag_us);
    Leafz {
        server_id: source.details().server_id.clone(),
        now: time(source.clocks().wall),
        leafnodes: leafs.len(),
        leafs,
    }
}

/// The `/leafz` response.
#[derive(Debug, Serialize)]
pub(super) struct Leafz {
    server_id: String,
    now: String,
    leafnodes: usize,
    leafs: Vec<Leaf>,
}

/// One leaf node connection.
#[derive(Debug, Serialize)]
struct Leaf {
    id: u64,
    name: String,
    is_spoke: bool,
    #[serde(skip_serializing_if = "is_default")]
    is_isolated: bool,
    account: String,
    ip: String,
    port: u16,
    rtt: String,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    subscriptions: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    subscriptions_list: Option<Vec<String>>,
    compression: &'static str,
    #[serde(skip_serializing_if = "is_default")]
    websocket: bool,
    /// The peer is connected through a Unix socket (Ringmesh only).
    #[serde(skip_serializing_if = "is_default")]
    unix_socket: bool,
    /// `connected` or `suspected` (Ringmesh only).
    state: &'static str,
    #[serde(flatten)]
    timing: TimingFields,
}

impl Leaf {
    fn new(report: ConnectionReport, suspected: &Suspected) -> Self {
        Self {
            state: suspected.state(report.cid),
            timing: report.timing.into(),
            id: report.cid,
            name: report.name,
            is_spoke: report.kind == ConnectionKind::Hub,
            is_isolated: report.is_isolated,
            websocket: report.is_websocket,
            unix_socket: report.peer == ringmesh_ring::socket::UNIX_PEER,
            account: report.account,
            ip: report.peer.ip().to_canonical().to_string(),
            port: report.peer.port(),
            rtt: duration(report.rtt),
            in_msgs: report.in_msgs,
            out_msgs: report.out_msgs,
            in_bytes: report.in_bytes,
            out_bytes: report.out_bytes,
            subscriptions: report.subscriptions,
            subscriptions_list: None,
            compression: report.compression,
        }
    }
}
