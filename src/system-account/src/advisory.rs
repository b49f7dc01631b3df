//! The JSON payloads of the advisories about clients: connects, disconnects and failed revocation
//! checks. Their fields are named as in nats-server, because tools parse them.

use std::time::Duration;

use data_encoding::BASE64;
use ringmesh_base::report::{ConnectionKind, ConnectionReport};
use ringmesh_base::system::{CertificateSummary, OcspEvent, OcspFinding};
use ringmesh_monitor::{Traffic, time};
use ringmesh_ring::Clocks;
use serde::Serialize;

use super::server_info::ServerInfo;

/// A client has logged in.
#[derive(Debug, Serialize)]
pub(super) struct Connected<'a> {
    r#type: &'static str,
    id: String,
    timestamp: String,
    server: ServerInfo<'a>,
    client: Client<'a>,
}

/// A client disconnected or failed to authenticate.
#[derive(Debug, Serialize)]
pub(super) struct Disconnected<'a> {
    #[serde(flatten)]
    who: Connected<'a>,
    sent: Traffic,
    received: Traffic,
    reason: &'a str,
}

/// A leaf node has connected to a server that has gateways. On this event, the other servers
/// load the account, and nats-server starts to track its interest exactly across the gateways.
#[derive(Debug, Serialize)]
pub(super) struct LeafConnected<'a> {
    pub(super) server: ServerInfo<'a>,
    pub(super) acc: &'a str,
}

/// `ocsp_peer` has rejected a peer, or one certificate in its chain.
#[derive(Debug, Serialize)]
pub(super) struct OcspFailure<'a> {
    r#type: &'static str,
    id: String,
    timestamp: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    /// The certificate of the peer's chain that has failed; `None` in the advisory about the peer.
    link: Option<Certificate<'a>>,
    peer: Certificate<'a>,
    server: ServerInfo<'a>,
    reason: &'a str,
}

#[derive(Debug, Serialize)]
struct Certificate<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    subject: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    issuer: &'a str,
    fingerprint: &'a str,
    raw: String,
}

/// Client information, in nats-server's field order.
#[derive(Debug, Serialize)]
struct Client<'a> {
    start: String,
    host: String,
    id: u64,
    acc: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    user: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    lang: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    ver: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    rtt: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stop: Option<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    issuer_key: &'a str,
    name_tag: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    tags: &'a [Box<str>],
    kind: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    client_type: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    client_id: &'a str,
}

impl<'a> Connected<'a> {
    pub(super) fn new(
        client: &'a ConnectionReport,
        id: String,
        clocks: Clocks,
        server: ServerInfo<'a>,
    ) -> Self {
        let r#type = "io.nats.server.advisory.v1.client_connect";
        let timestamp = time(client.end.map_or(clocks.wall, |end| clocks.wall_at(end.at)));
        Self { r#type, id, timestamp, server, client: Client::new(client, clocks) }
    }
}

impl<'a> Disconnected<'a> {
    pub(super) fn new(
        client: &'a ConnectionReport,
        id: String,
        clocks: Clocks,
        server: ServerInfo<'a>,
    ) -> Self {
        let r#type = "io.nats.server.advisory.v1.client_disconnect";
        Self {
            who: Connected { r#type, ..Connected::new(client, id, clocks, server) },
            // The advisory takes the client's view: what the client has sent is the server's input.
            sent: Traffic { msgs: client.in_msgs, bytes: client.in_bytes },
            received: Traffic { msgs: client.out_msgs, bytes: client.out_bytes },
            reason: client.end.map_or("", |end| end.reason),
        }
    }

    pub(super) fn with_reason(self, reason: &'a str) -> Self {
        Self { reason, ..self }
    }
}

impl<'a> OcspFailure<'a> {
    pub(super) fn new(
        event: &'a OcspEvent,
        id: String,
        clocks: Clocks,
        server: ServerInfo<'a>,
    ) -> Self {
        let (r#type, kind, link) = match &event.finding {
            OcspFinding::InvalidLink(link) => {
                ("io.nats.server.advisory.v1.ocsp_peer_link_invalid", None, Some(link.into()))
            }
            OcspFinding::Rejected(kind) => {
                ("io.nats.server.advisory.v1.ocsp_peer_reject", Some(kind.name()), None)
            }
        };
        let timestamp = time(clocks.wall);
        let peer = (&event.peer).into();
        Self { r#type, id, timestamp, kind, link, peer, server, reason: &event.reason }
    }
}

impl<'a> From<&'a CertificateSummary> for Certificate<'a> {
    fn from(
        CertificateSummary { subject, issuer, fingerprint, der }: &'a CertificateSummary,
    ) -> Self {
        Self { subject, issuer, fingerprint, raw: BASE64.encode(der) }
    }
}

impl<'a> Client<'a> {
    fn new(client: &'a ConnectionReport, clocks: Clocks) -> Self {
        Self {
            start: time(clocks.wall_at(client.start)),
            host: client.peer.ip().to_canonical().to_string(),
            id: client.cid,
            acc: &client.account,
            user: &client.authorized_user,
            name: &client.name,
            lang: &client.lang,
            ver: &client.version,
            // Reported only on disconnect.
            rtt: client.end.and_then(|_| nanos(client.rtt)),
            stop: client.end.map(|end| time(clocks.wall_at(end.at))),
            issuer_key: &client.issuer,
            name_tag: client.account_tag(),
            tags: &client.tags,
            kind: client.kind.name(),
            client_type: if client.kind == ConnectionKind::Client {
                client.client_type
            } else {
                ""
            },
            client_id: &client.mqtt_client,
        }
    }
}

/// `None` for zero, which means not measured.
fn nanos(span: Duration) -> Option<u64> {
    (!span.is_zero()).then(|| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX))
}
