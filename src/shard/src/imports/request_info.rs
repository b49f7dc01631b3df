//! The `Nats-Request-Info` header, which identifies a requester to a service in another account.
//!
//! The header holds JSON. By default it discloses little more than the requester's account
//! (`Disclosure::Account`). If the import shares client information, it also has the address, user
//! and client name (`Disclosure::Client`). Services trust the header, so we always overwrite
//! whatever the client has sent.

use std::net::SocketAddr;

use ringmesh_auth::account::crossing::{self, Disclosure};
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{EngineOptions, SessionTable};
use ringmesh_proto::headers;
use ringmesh_ring::{Clocks, WallTime};
use ringmesh_routing::router::Message;

/// Describes requesters.
pub(crate) struct RequestInfo<'a> {
    sessions: &'a SessionTable,
    options: &'a EngineOptions,
    clocks: Clocks,
}

impl<'a> RequestInfo<'a> {
    pub(crate) const fn new(
        sessions: &'a SessionTable,
        options: &'a EngineOptions,
        clocks: Clocks,
    ) -> Self {
        Self { sessions, options, clocks }
    }

    /// The description of a client, for a latency metric.
    pub(super) fn json(&self, slot: ConnSlot, disclosure: Disclosure) -> serde_json::Value {
        serde_json::from_slice(&self.header_value(slot, disclosure)).unwrap_or_default()
    }

    /// The header length and body with `Nats-Request-Info` set, replacing any that the client sent.
    /// Without a `slot`, the server publishes on behalf of the message's account.
    pub(crate) fn identify(
        &self,
        slot: Option<ConnSlot>,
        message: &Message<'_>,
        disclosure: Disclosure,
    ) -> (u32, Vec<u8>) {
        let header_len = message.header_len.unwrap_or(0);
        let Some(slot) = slot else {
            let accounts = &self.options.accounts;
            return crossing::on_behalf_of(accounts, message.account, header_len, message.body);
        };
        let info = self.header_value(slot, disclosure);
        headers::with(message.body, header_len, headers::REQUEST_INFO, &info)
    }

    /// The header length and body with which a request enters the service's account.
    ///
    /// If the request is traced, its trace destination is replaced by `trace_dest`, because the
    /// original destination was authorized only in the requester's account.
    pub(super) fn export(
        &self,
        slot: Option<ConnSlot>,
        message: &Message<'_>,
        disclosure: Disclosure,
        trace_dest: &[u8],
    ) -> (u32, Vec<u8>) {
        let (header_len, body) = self.identify(slot, message, disclosure);
        if message.traced.is_some() || headers::requests_trace(message.headers()) {
            return headers::with(&body, header_len, headers::TRACE_DEST, trace_dest);
        }
        (header_len, body)
    }

    fn header_value(&self, slot: ConnSlot, disclosure: Disclosure) -> Vec<u8> {
        // A request that came over a route has no client on this server.
        let Some(client) = self.sessions.get(slot) else { return Vec::new() };
        let accounts = &self.options.accounts;
        let acc = accounts.name(client.account);
        let rtt = u64::try_from(client.pings.rtt.as_nanos()).unwrap_or(u64::MAX);
        if let Disclosure::Account { by } = disclosure {
            // `by` is the last account that imported the service. It is named only if it is not the
            // client's own account.
            let svc = if by == client.account { "" } else { accounts.name(by) };
            return serde_json::to_vec(&AccountInfo { acc, svc, rtt }).unwrap_or_default();
        }
        let metadata = client.metadata.as_deref();
        let owned = |text: Option<&str>| text.unwrap_or_default().to_owned();
        let info = ClientInfo {
            start: format_time(self.clocks.wall_at(client.start)),
            host: host(client.peer),
            id: client.cid,
            acc,
            user: owned(metadata.map(|metadata| &*metadata.user)),
            name: owned(metadata.map(|metadata| &*metadata.name)),
            lang: owned(metadata.map(|metadata| &*metadata.lang)),
            ver: owned(metadata.map(|metadata| &*metadata.version)),
            rtt,
            server: &self.options.server_name,
            cluster: &self.options.cluster_name,
            issuer_key: metadata.map_or("", |metadata| &metadata.issuer),
            name_tag: accounts
                .get(client.account)
                .jwt
                .as_ref()
                .map_or("", |issued| &issued.jwt.name),
            tags: metadata.map_or(&[], |metadata| &metadata.tags),
            kind: if client.kind.is_leaf() { "Leafnode" } else { "Client" },
            client_type: if client.kind.is_leaf() { "" } else { client.kind.profile().client_type },
        };
        serde_json::to_vec(&info).unwrap_or_default()
    }
}

/// The header length and body of a message whose `Nats-Request-Info` names `account`, and keeps its
/// other fields.
pub(crate) fn with_account(message: &Message<'_>, account: &str) -> (u32, Vec<u8>) {
    let sent = headers::value(message.headers(), headers::REQUEST_INFO.as_bytes());
    let mut info: serde_json::Map<_, _> =
        sent.and_then(|sent| serde_json::from_slice(sent).ok()).unwrap_or_default();
    // A service in Go would also read `ACC` as the account.
    info.retain(|key, _| !key.eq_ignore_ascii_case("acc"));
    info.insert("acc".into(), account.into());
    let info = serde_json::Value::Object(info).to_string();
    headers::with(
        message.body,
        message.header_len.unwrap_or(0),
        headers::REQUEST_INFO,
        info.as_bytes(),
    )
}

/// The header value for [`Disclosure::Account`].
#[derive(serde::Serialize)]
struct AccountInfo<'a> {
    acc: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    svc: &'a str,
    #[serde(skip_serializing_if = "is_unknown")]
    rtt: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_unknown(rtt: &u64) -> bool {
    *rtt == 0
}

/// The header value for [`Disclosure::Client`].
#[derive(serde::Serialize)]
struct ClientInfo<'a> {
    start: String,
    host: String,
    id: u64,
    acc: &'a str,
    #[serde(skip_serializing_if = "String::is_empty")]
    user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    lang: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    ver: String,
    rtt: u64,
    server: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    cluster: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    issuer_key: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    name_tag: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    tags: &'a [Box<str>],
    kind: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    client_type: &'static str,
}

fn host(peer: SocketAddr) -> String {
    peer.ip().to_string()
}

pub(super) fn format_time(time: WallTime) -> String {
    let nanos = i128::from(time.unix_nanos());
    jiff::Timestamp::from_nanosecond(nanos).map_or_else(|_| String::new(), |at| at.to_string())
}
