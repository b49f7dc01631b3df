//! `/slowz`: the latest lags, stalls and slow consumers. nats-server has no such endpoint.
//!
//! Each shard keeps its latest incidents, and apart from them its pauses. This module merges the
//! shards' lists.

use std::cmp::Reverse;
use std::net::IpAddr;

use ringmesh_base::report::{
    Awaited, INCIDENTS_MAX, Incident, IncidentKind, PendingSubject, ReportRequest,
};
use ringmesh_ring::{Bottleneck, Clocks, TcpStats};
use serde::Serialize;

use super::format::{duration, time};
use super::timing::micros;
use super::{Source, pauses};

/// Builds the response.
pub(super) async fn slowz(source: &dyn Source) -> Slowz {
    let reports = source.reports(ReportRequest { incidents: true, ..Default::default() }).await;
    // Incidents from one iteration of a shard's event loop have the same time. The sort is stable,
    // so reversing each shard's list puts those newest first too.
    let mut all: Vec<_> = reports.iter().flat_map(|report| report.incidents.iter().rev()).collect();
    all.sort_by_key(|incident| Reverse(incident.at));
    let clocks = source.clocks();
    let entry = |incident: &Incident| {
        (incident.at, Listed::Connection(Box::new(Entry::new(incident, clocks))))
    };
    let pauses = pauses::latest(&reports, clocks).map(|(at, pause)| (at, Listed::Pause(pause)));
    // The pauses of a starved server must not push out the other incidents.
    let mut listed: Vec<_> = pauses.collect();
    let room = INCIDENTS_MAX - listed.len();
    listed.extend(all.into_iter().take(room).map(|incident| entry(incident)));
    listed.sort_by_key(|(at, _)| Reverse(*at));
    Slowz {
        server_id: source.details().server_id.clone(),
        now: time(clocks.wall),
        incidents: listed.into_iter().map(|(_, listed)| listed).collect(),
    }
}

/// The `/slowz` response.
#[derive(Debug, Serialize)]
pub(super) struct Slowz {
    server_id: String,
    now: String,
    /// Newest first.
    incidents: Vec<Listed>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Listed {
    Connection(Box<Entry>),
    Pause(pauses::Entry),
}

#[derive(Debug, Serialize)]
struct Entry {
    time: String,
    r#type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shed_msgs: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    waits_for: Option<Awaited>,
    cid: u64,
    kind: &'static str,
    ip: IpAddr,
    port: u16,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    authorized_user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    account: String,
    pending_bytes: usize,
    lag_us: u64,
    /// The subjects of the messages that were waiting for the recipient.
    subjects: Vec<PendingSubject>,
    /// What the kernel's TCP statistics blame: `receiver`, `network` or `unknown`.
    cause: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tcp: Option<Tcp>,
}

impl Entry {
    fn new(incident: &Incident, clocks: Clocks) -> Self {
        let mut waits_for = None;
        let (r#type, reason, shed_msgs) = match incident.what {
            IncidentKind::Lag => ("lag", None, None),
            IncidentKind::Stall => ("stall", None, None),
            IncidentKind::SlowConsumer(reason) => ("slow_consumer", Some(reason.as_str()), None),
            IncidentKind::Shed(messages) => ("shed", None, Some(messages)),
            IncidentKind::Held(ref awaited) => {
                waits_for = Some(Awaited::clone(awaited));
                ("held", None, None)
            }
        };
        Self {
            time: time(clocks.wall_at(incident.at)),
            r#type,
            reason,
            shed_msgs,
            waits_for,
            cid: incident.cid,
            kind: incident.kind,
            ip: incident.peer.ip().to_canonical(),
            port: incident.peer.port(),
            name: incident.name.clone(),
            authorized_user: incident.user.clone(),
            account: incident.account.clone(),
            pending_bytes: incident.pending_bytes,
            lag_us: micros(incident.lag),
            subjects: incident.subjects.clone(),
            cause: match incident.tcp.and_then(|tcp| tcp.bottleneck()) {
                Some(Bottleneck::Receiver) => "receiver",
                Some(Bottleneck::Network) => "network",
                None => "unknown",
            },
            tcp: incident.tcp.as_ref().map(Tcp::new),
        }
    }
}

#[derive(Debug, Serialize)]
struct Tcp {
    rtt: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer_window: Option<u32>,
    unacked_bytes: u32,
    unsent_bytes: u32,
    retransmits: u32,
    busy: String,
    window_limited: String,
}

impl Tcp {
    fn new(tcp: &TcpStats) -> Self {
        Self {
            rtt: duration(tcp.rtt),
            peer_window: tcp.peer_window,
            unacked_bytes: tcp.unacked_bytes,
            unsent_bytes: tcp.unsent_bytes,
            retransmits: tcp.retransmits,
            busy: duration(tcp.busy),
            window_limited: duration(tcp.window_limited),
        }
    }
}
