//! The links that are suspected or away, for `/routez`, `/gatewayz` and `/leafz`.
//!
//! A *link* is a route, gateway or leaf node connection. It is *suspected* if its connection has
//! failed or is silent. It is *away* once nats-server would have closed it. This server then acts
//! as if the link were closed, but keeps its messages in case the peer returns. Both states count
//! as *impaired*.
//!
//! Tools that were written for nats-server take every entry of an endpoint's usual list for a
//! working connection. A link that is away is therefore only in a list of its own, `away`. The
//! other links have a `state` in the usual list.

use std::collections::BTreeSet;

use ringmesh_base::report::{ImpairedLink, LinkHealth, LinkProtocol, ShardReport};
use ringmesh_ring::Clocks;
use serde::Serialize;

use super::format::time;

/// The impaired links of one protocol.
pub(super) struct Impaired {
    /// The connection ids of the suspected links.
    suspected: BTreeSet<u64>,
    pub(super) away: Vec<AwayLink>,
}

/// An entry of the list `away`.
#[derive(Debug, Serialize)]
pub(super) struct AwayLink {
    id: u64,
    pub(super) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) account: String,
    ip: String,
    port: u16,
    state: &'static str,
    /// When the fault began.
    since: String,
    /// The bytes that are queued for the peer, or that it has not acknowledged.
    backlog_bytes: u64,
}

impl Impaired {
    pub(super) fn new(reports: &[ShardReport], protocol: LinkProtocol, clocks: Clocks) -> Self {
        let with = |health| {
            let links = reports.iter().flat_map(|report| &report.impaired);
            links.filter(move |link| link.protocol == protocol && link.health == health)
        };
        let describe = |link: &ImpairedLink| AwayLink {
            id: link.id,
            name: link.name.clone(),
            account: link.account.clone(),
            ip: link.peer.ip().to_canonical().to_string(),
            port: link.peer.port(),
            state: link.health.as_str(),
            since: time(clocks.wall_at(link.since)),
            backlog_bytes: link.backlog_bytes,
        };
        Self {
            suspected: with(LinkHealth::Suspected).map(|link| link.id).collect(),
            away: with(LinkHealth::Away).map(describe).collect(),
        }
    }

    /// The `state` of a link in the usual list.
    pub(super) fn state(&self, id: u64) -> &'static str {
        let is_suspected = self.suspected.contains(&id);
        if is_suspected { LinkHealth::Suspected } else { LinkHealth::Connected }.as_str()
    }
}
