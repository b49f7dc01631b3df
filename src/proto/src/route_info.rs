//! The INFO and CONNECT of the route protocol.
//!
//! Fields are written in nats-server's order, and empty ones are omitted. Parsing is lenient: keys
//! are case-insensitive, unknown ones are ignored, `null` means absent, and a key may be repeated.
//! A value of the wrong type closes the connection.
//!
//! Invariant: encoding and parsing round-trip.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_base::json::{self, is_default};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use super::gateway_handshake::JetStreamRole;

/// The protocol version that introduced message tracing.
pub const MESSAGE_TRACES: i64 = 3;

/// The INFO of a route or gateway: in the handshake, as an update, or forwarded as gossip.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteInfo {
    /// The server's public key, new at each start.
    #[serde_with(skip_apply)]
    pub server_id: String,
    /// The server's name, unique in the cluster.
    #[serde_with(skip_apply)]
    pub server_name: String,
    /// The server's version.
    #[serde_with(skip_apply)]
    pub version: String,
    /// The protocol version: 2 adds accounts, 3 message tracing.
    #[serde_with(skip_apply)]
    pub proto: i64,
    /// The server's commit; not normally sent on routes.
    pub git_commit: String,
    /// The server's language.
    #[serde_with(skip_apply)]
    pub go: String,
    /// The advertised route host.
    #[serde_with(skip_apply)]
    pub host: String,
    /// The advertised route port.
    #[serde_with(skip_apply)]
    pub port: i64,
    /// Whether the server supports headers.
    #[serde_with(skip_apply)]
    pub headers: bool,
    /// Whether routes must authenticate.
    pub auth_required: bool,
    /// Whether routes use TLS.
    pub tls_required: bool,
    /// Whether routes must present a certificate.
    pub tls_verify: bool,
    /// The maximum payload.
    #[serde_with(skip_apply)]
    pub max_payload: i64,
    /// Whether JetStream is enabled.
    pub jetstream: bool,
    /// The server's route URL, set by the server that forwards the INFO.
    pub ip: String,
    /// Random, in the first INFO of a connection; nothing uses it.
    pub nonce: String,
    /// The name of the cluster.
    pub cluster: String,
    /// Whether that name was generated.
    pub cluster_dynamic: bool,
    /// The JetStream domain.
    pub domain: String,
    /// Where clients may connect.
    pub connect_urls: Vec<String>,
    /// Where clients may connect by websocket.
    pub ws_connect_urls: Vec<String>,
    /// Whether the server is in lame duck mode.
    pub ldm: bool,
    /// The compression mode: the configured mode from the acceptor, or the selected mode from the
    /// solicitor.
    pub compression: Option<String>,
    /// The route import permissions.
    pub import: Option<SubjectRules>,
    /// The route export permissions.
    pub export: Option<SubjectRules>,
    /// Whether the server supports `LS+` on routes, which announces a leaf node's subscription with
    /// the name of its origin cluster.
    pub lnoc: bool,
    /// Whether the server supports `LS-` with an origin.
    pub lnocu: bool,
    /// Whether the server supports leaf interest without an origin; implies `lnoc` and `lnocu`.
    pub ln: bool,
    /// The route pool size; 0 if pooling is unsupported.
    pub route_pool_size: i64,
    /// This connection's pool index, sent by the solicitor.
    pub route_pool_idx: i64,
    /// The account of a dedicated route.
    pub route_account: String,
    /// Correlates the request to pin an account with its response.
    pub route_acc_add_reqid: String,
    /// Whether the receiver of this gossip announces the server to its own peers: 0 by the default
    /// rules, 1 never, and 2 even though it learned of the server by gossip.
    pub gossip_mode: i64,
    /// The name of a gateway; then the INFO is not about routes.
    pub gateway: String,
    /// Where the servers of that cluster listen for gateways.
    pub gateway_urls: Vec<String>,
    /// The gateway URL of this server.
    pub gateway_url: String,
    /// The gateway command.
    pub gateway_cmd: i64,
    /// The command's account, in base64.
    pub gateway_cmd_payload: String,
    /// Whether the server supports the `_GR_.` reply prefix.
    pub gateway_nrp: bool,
    /// Whether the server uses interest-only mode.
    pub gateway_iom: bool,
    /// The server's part in JetStream; `None` for nats-server.
    pub ringmesh_jetstream: Option<JetStreamRole>,
    /// The server's leaf node URL, if any.
    pub leafnode_urls: Vec<String>,
    /// The ids of the servers that listen at `gateway_urls`; empty for nats-server.
    pub ringmesh_servers: Vec<String>,
    /// The server's `routes`. Only an update on a registered route has them.
    pub ringmesh_entries: Option<RouteEntries>,
    /// Present if the server is Ringmesh.
    pub ringmesh: Option<Ringmesh>,
}

/// What a server has found by dialling its `routes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteEntries {
    /// The `host:port` of each URL, with the ids of the servers to which it has led.
    pub servers: BTreeMap<String, BTreeSet<String>>,
    /// The ids of the peers to which no URL has led, and which the server has dialled in vain.
    pub unreachable: BTreeSet<String>,
}

/// Ringmesh's extension of the route INFO.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ringmesh {
    /// Whether the sender takes part in Ringmesh's JetStream replication.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "std::ops::Not::not")]
    pub jetstream: bool,
}

/// Subject permissions. Deny takes precedence, and an empty allow list allows everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SubjectRules {
    /// The allow list.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// The deny list.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<String>,
}

/// The CONNECT of a soliciting server. `Debug` omits the secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("RouteConnect {{ name: {name:?}, cluster: {cluster:?}, user: {user:?}, .. }}")]
#[serde(default)]
pub struct RouteConnect {
    /// Always true.
    pub echo: bool,
    /// Always false.
    pub verbose: bool,
    /// Always false.
    pub pedantic: bool,
    /// User of the URL.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Password of the URL.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pass: String,
    /// Whether the connection uses TLS.
    pub tls_required: bool,
    /// Whether the server supports headers.
    pub headers: bool,
    /// The id of the server, not its name.
    pub name: String,
    /// The name of the cluster.
    pub cluster: String,
    /// Whether that name was generated.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_dynamic: bool,
    /// As in INFO.
    #[serde(skip_serializing_if = "is_default")]
    pub lnoc: bool,
    /// As in INFO.
    #[serde(skip_serializing_if = "is_default")]
    pub lnocu: bool,
    /// As in INFO.
    #[serde(skip_serializing_if = "is_default")]
    pub ln: bool,
    /// Set by gateways; on a route it indicates the wrong port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway: String,
    /// Set by clients, which indicates the wrong port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lang: String,
    /// Obsolete, and rejected.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// Obsolete, and rejected.
    #[serde(skip_serializing_if = "is_default")]
    pub new_account: bool,
    /// The [request](crate::resume::Request) that this route survive a broken TCP connection
    /// without losing messages; empty for none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ringmesh_session: String,
}

/// Invalid JSON, which closes the connection without `-ERR`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a JSON object with the known keys")]
pub struct RouteInfoError;

impl RouteInfo {
    /// Reads the JSON of a route INFO. The keys that only gateways have count as unknown, and so
    /// are not passed on as gossip.
    ///
    /// # Errors
    /// When it is not a JSON object, or a known key has the wrong type.
    pub fn parse(json: &[u8]) -> Result<Self, RouteInfoError> {
        let of_gateways =
            ["gateway_cmd_payload", "gateway_nrp", "gateway_iom", "ringmesh_jetstream"];
        let mut info: Self = parse_keys(json, |key| !of_gateways.contains(&key))?;
        info.lnocu |= info.ln;
        info.lnoc |= info.ln;
        Ok(info)
    }

    /// Appends a server's own INFO, which has a trailing space.
    pub fn encode_info_line(&self, out: &mut Vec<u8>) {
        line(out, b"INFO ", self, b" \r\n");
    }

    /// Appends a forwarded INFO or a gateway INFO, which has no trailing space.
    pub fn encode(&self, out: &mut Vec<u8>) {
        line(out, b"INFO ", self, b"\r\n");
    }
}

impl RouteConnect {
    /// Reads the JSON of a CONNECT.
    ///
    /// # Errors
    /// When it is not a JSON object, or a known key has the wrong type. `null` is accepted, as with
    /// clients.
    pub fn parse(json: &[u8]) -> Result<Self, RouteInfoError> {
        if json.trim_ascii() == b"null" { Ok(Self::default()) } else { parse(json) }
    }

    /// Appends the line.
    pub fn encode_line(&self, out: &mut Vec<u8>) {
        line(out, b"CONNECT ", self, b"\r\n");
    }
}

/// Like [`parse_keys`], with all keys of `T`.
pub(super) fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, RouteInfoError> {
    parse_keys(json, |_| true)
}

/// Parses through a map, so that a repeated key is not an error. The last value of a key wins, and
/// of two spellings such as `Port` and `port`, the lower-case spelling wins.
pub(super) fn parse_keys<T: DeserializeOwned>(
    json: &[u8],
    is_known: impl Fn(&str) -> bool,
) -> Result<T, RouteInfoError> {
    // Invalid UTF-8 is replaced, not rejected.
    let text = String::from_utf8_lossy(json);
    let Ok(Value::Object(map)) = serde_json::from_str(&text) else {
        return Err(RouteInfoError);
    };
    let folded = map.into_iter().map(|(key, value)| (key.to_ascii_lowercase(), value));
    let mut known: Map<_, _> = folded.filter(|(key, _)| is_known(key)).collect();
    // Go reads `null` like an absent key.
    known.retain(|_, value| !value.is_null());
    serde_json::from_value(Value::Object(known)).map_err(|_| RouteInfoError)
}

/// Treats `null` as the default value.
pub(super) fn lenient<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

pub(super) fn line(out: &mut Vec<u8>, verb: &[u8], value: &impl Serialize, end: &[u8]) {
    out.extend_from_slice(verb);
    json::write(out, value);
    out.extend_from_slice(end);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded from nats-server, with permissions and a leaf node listener.
    const REAL: &str = concat!(
        r#"{"server_id":"NB25","server_name":"A","version":"2.15.1","proto":3,"go":"go1.27.2","#,
        r#""host":"127.0.0.1","port":37839,"headers":true,"auth_required":true,"#,
        r#""max_payload":1048576,"nonce":"Sxhy2v53AM2AuVg","cluster":"C1","#,
        r#""connect_urls":["192.0.2.2:41643","[fd00::2]:41643"],"compression":"off","#,
        r#""import":{"allow":["a.\u003e"],"deny":["b"]},"export":{"allow":["c.\u003e"]},"#,
        r#""lnoc":true,"lnocu":true,"ln":true,"route_pool_size":3,"route_account":"$SYS","#,
        r#""leafnode_urls":["127.0.0.1:37027"]}"#
    );

    #[test]
    fn nats_server_info_round_trips() {
        let info = RouteInfo::parse(REAL.as_bytes()).unwrap();
        let mut out = Vec::new();
        info.encode_info_line(&mut out);
        assert_eq!(String::from_utf8(out).unwrap(), format!("INFO {REAL} \r\n"));
        let mut out = Vec::new();
        info.encode(&mut out);
        assert_eq!(String::from_utf8(out).unwrap(), format!("INFO {REAL}\r\n"));
    }

    #[test]
    fn nats_server_connect_round_trips() {
        let json = concat!(
            r#"{"echo":true,"verbose":false,"pedantic":false,"user":"u","pass":"p","#,
            r#""tls_required":false,"headers":true,"name":"NB25","cluster":"C1","#,
            r#""lnoc":true,"ln":true}"#
        );
        let connect = RouteConnect::parse(json.as_bytes()).unwrap();
        let mut out = Vec::new();
        connect.encode_line(&mut out);
        assert_eq!(String::from_utf8(out).unwrap(), format!("CONNECT {json}\r\n"));
        assert!(!format!("{connect:?}").contains("\"p\""));
    }

    #[test]
    fn unknown_null_and_duplicate_keys_are_accepted() {
        let json = br#"{"Server_ID":"A","server_id":"B","x":{"y":[1]},"cluster":null,"ln":true}"#;
        let info = RouteInfo::parse(json).unwrap();
        assert!(info.lnoc && info.lnocu, "the newest kind of leaf interest implies the others");
        assert_eq!((info.server_id.as_str(), info.cluster.as_str()), ("B", ""));
        assert!(RouteInfo::parse(br#"{"connect_urls":null,"import":null}"#).is_ok());
    }

    #[test]
    fn non_object_or_wrong_type_is_rejected() {
        for json in ["", "null", "[]", "{", "{}x", r#"{"port":"1"}"#, r#"{"connect_urls":[1]}"#] {
            assert_eq!(RouteInfo::parse(json.as_bytes()), Err(RouteInfoError), "{json}");
        }
        assert_eq!(RouteConnect::parse(br#"{"name":1}"#), Err(RouteInfoError));
        assert_eq!(RouteConnect::parse(b"null"), Ok(RouteConnect::default()));
    }

    #[test]
    fn our_own_key_comes_last() {
        let ringmesh = Some(Ringmesh { jetstream: true });
        let mut out = Vec::new();
        RouteInfo { ringmesh, ..RouteInfo::default() }.encode_info_line(&mut out);
        let text = String::from_utf8(out).unwrap();
        let end = "\"ringmesh\":{\"jetstream\":true}} \r\n";
        assert!(text.ends_with(end), "{text}");
    }
}
