//! The messages of an inbound leaf node connection, on which this server is the *hub*: the CONNECT
//! that we read, and the INFO that we send.
//!
//! We send INFO twice. The first opens the handshake. The second follows a successful CONNECT, and
//! has the leaf node's account and permissions. Fields that begin with `ringmesh_` are extensions,
//! which nats-server ignores. With one of them, a leaf node asks to *extend* the hub's JetStream,
//! that is, to join it.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::info::{API_LEVEL, COMPATIBLE_VERSION, LANGUAGE};
use super::route_info::{MESSAGE_TRACES, SubjectRules, is_default, lenient, line};

/// The version of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self([major, minor, patch]) = self;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// The part of a leaf node's CONNECT that clients do not have.
#[derive(Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct LeafConnect {
    /// Set only by clients, which indicates the wrong port.
    #[serde(deserialize_with = "lenient")]
    pub lang: String,
    /// The server's version.
    #[serde(deserialize_with = "lenient")]
    pub version: String,
    /// Set by gateways only.
    #[serde(deserialize_with = "lenient")]
    pub gateway: String,
    /// The server's name.
    #[serde(deserialize_with = "lenient")]
    pub name: String,
    /// The server's cluster; its name, if it has none.
    #[serde(deserialize_with = "lenient")]
    pub cluster: String,
    /// The bound account on the leaf node.
    #[serde(deserialize_with = "lenient")]
    pub remote_account: String,
    /// The server wants to be the hub.
    #[serde(deserialize_with = "lenient")]
    pub is_hub: bool,
    /// The leaf node declines the interest of other leaf nodes.
    #[serde(deserialize_with = "lenient")]
    pub isolate: bool,
    /// The leaf node has JetStream enabled.
    #[serde(deserialize_with = "lenient")]
    pub jetstream: bool,
    /// How the leaf node compresses the connection.
    #[serde(deserialize_with = "lenient")]
    pub compress_mode: String,
    /// Subjects that the leaf node accepts no messages for.
    #[serde(deserialize_with = "lenient")]
    pub deny_pub: Vec<String>,
    /// The protocol level.
    #[serde(deserialize_with = "lenient")]
    pub protocol: i64,
    /// The leaf node's JetStream domain.
    #[serde(deserialize_with = "lenient")]
    pub domain: String,
    /// Set by a Ringmesh server that is configured to extend this server's JetStream.
    pub ringmesh_extension: Option<ExtensionRequest>,
    /// The server wants to exchange the fence groups of streams.
    #[serde(deserialize_with = "lenient")]
    pub ringmesh_fences: bool,
    /// The server understands messages that are marked as being for queue groups only.
    #[serde(deserialize_with = "lenient")]
    pub ringmesh_queues_only: bool,
}

/// A leaf node's request to extend the JetStream of its hub.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(default)]
pub struct ExtensionRequest {
    /// The connection is bound to the leaf node's system account.
    pub is_system: bool,
}

/// A hub's response to an [`ExtensionRequest`].
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ExtensionVerdict {
    /// The connection may carry JetStream's subjects.
    Accepted,
    /// The hub has no JetStream.
    NoJetStream,
    /// The hub's JetStream has no metadata group that others can join.
    Standalone,
    /// The domains differ.
    OtherDomain,
    /// Only one end is bound to its system account.
    OtherAccount,
    /// Permissions, deny lists, isolation or reversed roles restrict the connection.
    Restricted,
    /// The hub gave no verdict that this version knows.
    #[serde(other)]
    Unsupported,
}

impl fmt::Display for ExtensionVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Accepted => "accepted",
            Self::NoJetStream => "the hub has no JetStream",
            Self::Standalone => "the hub is not a cluster",
            Self::OtherDomain => "the domains differ",
            Self::OtherAccount => "the connection is bound to the system account on one side only",
            Self::Restricted => "permissions, deny lists, isolation or hub restrict the connection",
            Self::Unsupported => "the hub is a nats-server, or another version of Ringmesh",
        })
    }
}

/// The INFO with which each end starts to share JetStream over an accepted connection.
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

/// The INFO for leaf nodes, in nats-server's field order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LeafInfo {
    /// The server's public nkey.
    pub server_id: String,
    /// The server's name.
    pub server_name: String,
    /// The fields that are the same for all servers.
    #[serde(flatten)]
    pub version: LeafVersion,
    /// The commit that the server was built from.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub git_commit: String,
    /// The advertised host.
    pub host: String,
    /// The advertised port.
    pub port: u16,
    /// Whether messages may have headers.
    pub headers: bool,
    /// Set in the INFO of a listener, because CONNECT is mandatory even without credentials.
    pub auth_required: bool,
    /// Whether TLS is required.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_required: bool,
    /// Whether leaf nodes must present a certificate.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_verify: bool,
    /// The maximum payload, in bytes.
    pub max_payload: u32,
    /// Whether this server has JetStream enabled.
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// The connection id.
    pub client_id: u64,
    /// The nonce to sign; in the first INFO only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nonce: Option<String>,
    /// The server's cluster; its name, if it has none and is a leaf node itself.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// The JetStream domain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    /// The compression that the connection may have; in the first INFO only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compression: Option<&'static str>,
    /// Where else leaf nodes can connect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub leafnode_urls: Vec<String>,
    /// Where else leaf nodes can connect by WebSocket.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ws_connect_urls: Vec<String>,
    /// The result of authentication; in the second INFO only.
    #[serde(flatten)]
    pub joined: Option<LeafBinding>,
}

/// This server's version and capabilities.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LeafVersion {
    version: &'static str,
    proto: i64,
    go: &'static str,
    api_lvl: u64,
    info_on_connect: bool,
}

impl Default for LeafVersion {
    fn default() -> Self {
        Self {
            version: COMPATIBLE_VERSION,
            proto: MESSAGE_TRACES,
            go: LANGUAGE,
            api_lvl: API_LEVEL,
            info_on_connect: true,
        }
    }
}

/// The account and permissions of an authenticated leaf node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LeafBinding {
    connect_info: bool,
    /// The bound account.
    pub remote_account: String,
    /// Whether that is the system account.
    #[serde(rename = "acc_is_sys", skip_serializing_if = "is_default")]
    pub is_system: bool,
    /// The leaf node's subscribe permissions.
    #[serde(skip_serializing_if = "is_default")]
    pub import: SubjectRules,
    /// The leaf node's publish permissions.
    #[serde(skip_serializing_if = "is_default")]
    pub export: SubjectRules,
    /// The response to the leaf node's request to extend JetStream, if it made one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ringmesh_extension: Option<ExtensionVerdict>,
    /// Confirms [`LeafConnect::ringmesh_fences`].
    #[serde(skip_serializing_if = "is_default")]
    pub ringmesh_fences: bool,
    /// Confirms [`LeafConnect::ringmesh_queues_only`].
    #[serde(skip_serializing_if = "is_default")]
    pub ringmesh_queues_only: bool,
}

impl LeafInfo {
    /// Appends the line, with its line end.
    pub fn encode(&self, out: &mut Vec<u8>) {
        line(out, b"INFO ", self, b"\r\n");
    }
}

impl LeafBinding {
    /// A binding to an account, without restrictions.
    #[must_use]
    pub fn to(remote_account: &str, is_system: bool) -> Self {
        let remote_account = remote_account.to_owned();
        Self { connect_info: true, remote_account, is_system, ..Self::default() }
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
        let first =
            LeafInfo { nonce: Some("n".into()), compression: Some("off"), ..LeafInfo::default() };
        let line = text(&first);
        assert!(line.starts_with("INFO {\"server_id\":") && line.ends_with("}\r\n"), "{line}");
        assert!(
            line.contains(r#""info_on_connect":true"#)
                && !line.contains("connect_info\":true,\"remote")
        );
        let joined = Some(LeafBinding::to("A", false));
        let line = text(&LeafInfo { joined, ..LeafInfo::default() });
        assert!(line.contains(r#""connect_info":true,"remote_account":"A"}"#), "{line}");
    }
}
