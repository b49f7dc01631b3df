//! The messages of an inbound leaf node connection, on which this server is the hub: the CONNECT
//! that we read, and the INFO that we send.
//!
//! We send INFO twice. The first opens the handshake. The second follows a successful CONNECT, and
//! has the leaf node's account and permissions. Fields that begin with `ringmesh_` are extensions,
//! which nats-server ignores. With one of them, a leaf node asks to extend the hub's JetStream.

use ringmesh_base::json::is_default;
use serde::{Deserialize, Serialize};

use super::info::{API_LEVEL, COMPATIBLE_VERSION, LANGUAGE};
use super::route_info::{MESSAGE_TRACES, SubjectRules, lenient, line};

/// The version of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}.{}.{}", _0[0], _0[1], _0[2])]
pub struct Version(pub [u32; 3]);

impl Version {
    /// Parses `2.10.0`, ignoring a suffix such as `-beta`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let end = text.find(['-', '+']).unwrap_or(text.len());
        let mut parts = text[..end].split('.').map(|part| {
            let is_number = part.bytes().all(|byte| byte.is_ascii_digit());
            if is_number { part.parse().ok() } else { None }
        });
        let version = Self([parts.next()??, parts.next()??, parts.next()??]);
        parts.next().is_none().then_some(version)
    }
}

/// The part of a leaf node's CONNECT that clients do not have.
#[serde_with::apply(_ => #[serde(deserialize_with = "lenient")])]
#[derive(Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct LeafConnect {
    /// Set only by clients, which indicates the wrong port.
    pub lang: String,
    /// The server's version.
    pub version: String,
    /// Set by gateways only.
    pub gateway: String,
    /// The server's name.
    pub name: String,
    /// The name of the server's cluster, or the server's own name if it is in no cluster.
    pub cluster: String,
    /// The bound account on the leaf node.
    pub remote_account: String,
    /// The server wants to be the hub.
    pub is_hub: bool,
    /// The leaf node declines the interest of other leaf nodes.
    pub isolate: bool,
    /// The leaf node has JetStream enabled.
    pub jetstream: bool,
    /// How the leaf node compresses the connection.
    pub compress_mode: String,
    /// Subjects that the leaf node accepts no messages for.
    pub deny_pub: Vec<String>,
    /// The protocol level.
    pub protocol: i64,
    /// The leaf node's JetStream domain.
    pub domain: String,
    /// Set by a Ringmesh server that is configured to extend this server's JetStream.
    pub ringmesh_extension: Option<ExtensionRequest>,
    /// The server is Ringmesh.
    #[serde(rename = "ringmesh")]
    pub is_ringmesh: bool,
    /// The server understands the trail of a queue message that a failed link has stranded.
    pub ringmesh_trails: bool,
    /// The server asks for the hub's interest in `$JS.API.>`.
    pub ringmesh_uses_api: bool,
}

/// A leaf node's request to extend the JetStream of its hub.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(default)]
pub struct ExtensionRequest {
    /// The connection is bound to the leaf node's system account.
    pub is_system: bool,
}

/// A hub's response to an [`ExtensionRequest`].
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum ExtensionVerdict {
    /// The connection may carry JetStream's subjects.
    #[display("accepted")]
    Accepted,
    /// The hub has no JetStream.
    #[display("the hub has no JetStream")]
    NoJetStream,
    /// The hub's JetStream has no metadata group that others can join.
    #[display("the hub is not a cluster")]
    Standalone,
    /// The domains differ.
    #[display("the domains differ")]
    OtherDomain,
    /// Only one end is bound to its system account.
    #[display("the connection is bound to the system account on one side only")]
    OtherAccount,
    /// Permissions, deny lists, isolation or reversed roles restrict the connection.
    #[display("permissions, deny lists, isolation or hub restrict the connection")]
    Restricted,
    /// The hub gave no verdict that this version knows.
    #[serde(other)]
    #[display("the hub is a nats-server, or another version of Ringmesh")]
    Unsupported,
}

/// The INFO with which each end starts to share JetStream over a connection whose verdict was
/// `Accepted`.
#[derive(Debug, Serialize)]
pub struct MemberInfo<'a> {
    /// Shows that the sender belongs to the receiver's JetStream cluster.
    pub ringmesh_member: &'a str,
}

impl MemberInfo<'_> {
    /// Appends the line, with its line end.
    pub fn encode(&self, out: &mut Vec<u8>) {
        line(out, b"INFO ", self, b"\r\n");
    }
}

impl LeafConnect {
    /// Reads the JSON of a CONNECT; `None` if it is invalid.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }
}

/// The INFO that a hub sends to a leaf node. A leaf node also sends one, to negotiate compression.
///
/// The fields that this server has no use for are written, but not read.
#[serde_with::apply(_ => #[serde(deserialize_with = "lenient")])]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeafInfo {
    /// The server's public nkey.
    pub server_id: String,
    /// The server's name.
    pub server_name: String,
    /// The advertised version of nats-server.
    #[serde(skip_deserializing)]
    pub version: &'static str,
    /// The protocol level.
    pub proto: i64,
    /// The server's language.
    #[serde(skip_deserializing)]
    pub go: &'static str,
    /// The level of the JetStream API.
    #[serde(skip_deserializing)]
    pub api_lvl: u64,
    /// Whether the hub sends a second INFO after CONNECT.
    pub info_on_connect: bool,
    /// The commit that the server was built from.
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub git_commit: String,
    /// The advertised host.
    #[serde(skip_deserializing)]
    pub host: String,
    /// The advertised port.
    #[serde(skip_deserializing)]
    pub port: u16,
    /// Whether messages may have headers.
    pub headers: bool,
    /// Set in the INFO of a listener, because CONNECT is mandatory even without credentials.
    #[serde(skip_deserializing)]
    pub auth_required: bool,
    /// Whether leaf nodes must use TLS.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_required: bool,
    /// Whether leaf nodes must present a certificate.
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub tls_verify: bool,
    /// The maximum payload, in bytes.
    pub max_payload: u32,
    /// Whether the server has JetStream enabled.
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// The id of this connection on the sender.
    pub client_id: u64,
    /// The nonce to sign; in the first INFO only.
    #[serde(skip_serializing_if = "is_default")]
    pub nonce: String,
    /// The name of the server's cluster. A server that is in no cluster and is a leaf node itself
    /// sends its own name.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: String,
    /// The JetStream domain.
    #[serde(skip_serializing_if = "is_default")]
    pub domain: String,
    /// The compression that the connection may have; in the first INFO only.
    #[serde(skip_serializing_if = "is_default")]
    pub compression: String,
    /// Where else leaf nodes can connect. The list is sent even if `no_advertise` leaves it empty:
    /// without it, nats-server before 2.15 concludes that it has dialled the wrong port.
    pub leafnode_urls: Vec<String>,
    /// Where else leaf nodes can connect by WebSocket.
    #[serde(skip_serializing_if = "is_default")]
    pub ws_connect_urls: Vec<String>,
    /// The ids of the servers that listen at those URLs; empty for nats-server.
    #[serde(skip_serializing_if = "is_default")]
    pub ringmesh_servers: Vec<String>,
    /// Whether this is the second INFO, which answers CONNECT with the fields below.
    #[serde(skip_serializing_if = "is_default")]
    pub connect_info: bool,
    /// The account on the hub to which the leaf node is bound.
    #[serde(skip_serializing_if = "is_default")]
    pub remote_account: String,
    /// Whether `remote_account` is the hub's system account.
    #[serde(skip_serializing_if = "is_default")]
    pub acc_is_sys: bool,
    /// The leaf node's subscribe permissions.
    #[serde(skip_serializing_if = "is_default")]
    pub import: SubjectRules,
    /// The leaf node's publish permissions.
    #[serde(skip_serializing_if = "is_default")]
    pub export: SubjectRules,
    /// The response to the leaf node's request to extend JetStream, if it made one.
    #[serde(skip_serializing_if = "is_default")]
    pub ringmesh_extension: Option<ExtensionVerdict>,
    /// The hub is Ringmesh. It says so only in response to [`LeafConnect::is_ringmesh`].
    #[serde(rename = "ringmesh", skip_serializing_if = "is_default")]
    pub is_ringmesh: bool,
    /// The hub understands trails. It says so only in response to [`LeafConnect::ringmesh_trails`].
    #[serde(skip_serializing_if = "is_default")]
    pub ringmesh_trails: bool,
    /// Set if this is a [`MemberInfo`].
    #[serde(skip_serializing)]
    pub ringmesh_member: Option<String>,
}

impl LeafInfo {
    /// An INFO with the fields that are the same for every Ringmesh server.
    #[must_use]
    pub fn own() -> Self {
        Self {
            version: COMPATIBLE_VERSION,
            proto: MESSAGE_TRACES,
            go: LANGUAGE,
            api_lvl: API_LEVEL,
            info_on_connect: true,
            ..Self::default()
        }
    }

    /// Reads the JSON of an INFO; `None` if it is invalid.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    /// Appends the line, with its line end.
    pub fn encode(&self, out: &mut Vec<u8>) {
        line(out, b"INFO ", self, b"\r\n");
    }

    /// Whether this INFO comes from a leaf node listener, rather than a client or route listener.
    #[must_use]
    pub const fn is_for_leafs(&self) -> bool {
        self.client_id > 0 && (self.info_on_connect || !self.leafnode_urls.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_have_an_order() {
        let version = |text| Version::parse(text);
        assert_eq!(version("2.10.1").map(|parsed| parsed.to_string()).as_deref(), Some("2.10.1"));
        assert!(
            version("2.9.21-beta") < version("2.10.0") && version("2.8.0") == version("2.8.0+x")
        );
        for text in ["", "2", "2.9", "v2.9.1", "2.9.1.3", "2..1", "2.9.+1", "x"] {
            assert_eq!(version(text), None, "{text}");
        }
    }

    #[test]
    fn leaf_connect_is_parsed() {
        let json =
            br#"{"version":"2.15.1","user":"bob","name":"SP","cluster":"SPK","deny_pub":["di.>"],
            "is_hub":null,"isolate":true,"remote_account":"L","protocol":3}"#;
        let connect = LeafConnect::parse(json).unwrap();
        assert_eq!(
            (&*connect.name, &*connect.cluster, &*connect.remote_account),
            ("SP", "SPK", "L")
        );
        assert!(connect.isolate && !connect.is_hub && connect.deny_pub == ["di.>"]);
        for json in ["", "[1]", "{", r#"{"name":1}"#, r#"{"deny_pub":"a"}"#] {
            assert_eq!(LeafConnect::parse(json.as_bytes()), None, "{json}");
        }
    }

    #[test]
    fn only_the_second_info_has_the_account() {
        let text = |info: &LeafInfo| {
            let mut out = Vec::new();
            info.encode(&mut out);
            String::from_utf8(out).unwrap()
        };
        let first = LeafInfo { nonce: "n".into(), compression: "off".into(), ..LeafInfo::own() };
        let line = text(&first);
        assert!(line.starts_with("INFO {\"server_id\":") && line.ends_with("}\r\n"), "{line}");
        assert!(
            line.contains(r#""info_on_connect":true"#)
                && !line.contains("connect_info\":true,\"remote")
        );
        let line =
            text(&LeafInfo { connect_info: true, remote_account: "A".into(), ..LeafInfo::own() });
        assert!(line.contains(r#""connect_info":true,"remote_account":"A"}"#), "{line}");
    }
}
