//! The messages of an outbound leaf node connection, on which this server is the leaf node and the
//! other server is its *hub*: the INFO that we read, and the CONNECT that we send.

use serde::{Deserialize, Serialize};

use super::info::COMPATIBLE_VERSION;
use super::leaf_handshake::{ExtensionRequest, ExtensionVerdict};
use super::route_info::{MESSAGE_TRACES, SubjectRules, is_default, lenient, line};

/// The relevant fields of a hub's INFO. A leaf node also sends such an INFO, to negotiate
/// compression.
#[derive(Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct HubInfo {
    /// The hub's public nkey.
    #[serde(deserialize_with = "lenient")]
    pub server_id: String,
    /// The hub's name.
    #[serde(deserialize_with = "lenient")]
    pub server_name: String,
    /// Whether messages may have headers.
    #[serde(deserialize_with = "lenient")]
    pub headers: bool,
    /// The protocol level.
    #[serde(deserialize_with = "lenient")]
    pub proto: i64,
    /// The hub's maximum payload.
    #[serde(deserialize_with = "lenient")]
    pub max_payload: u32,
    /// Whether leaf nodes must use TLS.
    #[serde(deserialize_with = "lenient")]
    pub tls_required: bool,
    /// The nonce to sign.
    #[serde(deserialize_with = "lenient")]
    pub nonce: String,
    /// The connection id on the hub.
    #[serde(deserialize_with = "lenient")]
    pub client_id: u64,
    /// The hub's cluster.
    #[serde(deserialize_with = "lenient")]
    pub cluster: String,
    /// Whether the hub has JetStream enabled.
    #[serde(deserialize_with = "lenient")]
    pub jetstream: bool,
    /// The hub's JetStream domain.
    #[serde(deserialize_with = "lenient")]
    pub domain: String,
    /// The hub's compression mode.
    #[serde(deserialize_with = "lenient")]
    pub compression: String,
    /// Whether the hub sends a second INFO after CONNECT.
    #[serde(deserialize_with = "lenient")]
    pub info_on_connect: bool,
    /// Where else leaf nodes can connect.
    #[serde(deserialize_with = "lenient")]
    pub leafnode_urls: Vec<String>,
    /// Where else leaf nodes can connect by WebSocket.
    #[serde(deserialize_with = "lenient")]
    pub ws_connect_urls: Vec<String>,
    /// Whether this is the INFO that follows CONNECT.
    #[serde(deserialize_with = "lenient")]
    pub connect_info: bool,
    /// The bound account on the hub.
    #[serde(deserialize_with = "lenient")]
    pub remote_account: String,
    /// This server's subscribe permissions.
    #[serde(deserialize_with = "lenient")]
    pub import: SubjectRules,
    /// This server's publish permissions.
    #[serde(deserialize_with = "lenient")]
    pub export: SubjectRules,
    /// The bound account is the hub's system account.
    #[serde(deserialize_with = "lenient")]
    pub acc_is_sys: bool,
    /// The response to this server's request to extend JetStream.
    pub ringmesh_extension: Option<ExtensionVerdict>,
    /// See [`MemberInfo`](super::leaf_handshake::MemberInfo).
    pub ringmesh_member: Option<String>,
    /// The hub confirms [`HubConnect::ringmesh_fences`].
    #[serde(deserialize_with = "lenient")]
    pub ringmesh_fences: bool,
    /// The hub confirms [`HubConnect::ringmesh_queues_only`].
    #[serde(deserialize_with = "lenient")]
    pub ringmesh_queues_only: bool,
}

impl HubInfo {
    /// Reads the JSON of an INFO; `None` if it is invalid.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    /// Whether this INFO comes from a leaf node listener, rather than a client or route listener.
    #[must_use]
    pub const fn is_for_leafs(&self) -> bool {
        self.client_id > 0 && (self.info_on_connect || !self.leafnode_urls.is_empty())
    }
}

/// A leaf node's CONNECT, in nats-server's field order.
#[derive(Clone, Serialize)]
pub struct HubConnect {
    /// The version of this server.
    pub version: &'static str,
    /// The user's public nkey.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nkey: Option<String>,
    /// The user's JWT.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwt: Option<String>,
    /// The signature of the nonce.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sig: Option<String>,
    /// The user to log in as.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The user's password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pass: Option<String>,
    /// The token, from a URL with a user but no password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth_token: Option<String>,
    /// This server's public nkey.
    pub server_id: String,
    /// The leaf node's JetStream domain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    /// The leaf node's name.
    pub name: String,
    /// The soliciting server acts as the hub.
    #[serde(skip_serializing_if = "is_default")]
    pub is_hub: bool,
    /// The leaf node's cluster; its name, if it has none.
    pub cluster: String,
    /// Whether messages may have headers.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: bool,
    /// Whether the leaf node has JetStream enabled.
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// Subjects that the leaf node accepts no messages for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny_pub: Vec<String>,
    /// Whether the leaf node declines the interest of other leaf nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub isolate: bool,
    /// How the connection is compressed.
    pub compress_mode: &'static str,
    /// The bound local account.
    pub remote_account: String,
    /// The server protocol version.
    pub protocol: i64,
    /// The request to extend the hub's JetStream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ringmesh_extension: Option<ExtensionRequest>,
    /// This server wants to exchange the fence groups of streams.
    #[serde(skip_serializing_if = "is_default")]
    pub ringmesh_fences: bool,
    /// This server understands messages that are marked as being for queue groups only.
    #[serde(skip_serializing_if = "is_default")]
    pub ringmesh_queues_only: bool,
    /// The [request](crate::resume::Request) for a resumable session; empty for none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ringmesh_session: String,
}

impl Default for HubConnect {
    fn default() -> Self {
        Self {
            version: COMPATIBLE_VERSION,
            nkey: None,
            jwt: None,
            sig: None,
            user: None,
            pass: None,
            auth_token: None,
            server_id: String::new(),
            domain: String::new(),
            name: String::new(),
            is_hub: false,
            cluster: String::new(),
            headers: false,
            jetstream: false,
            deny_pub: Vec::new(),
            isolate: false,
            compress_mode: "off",
            remote_account: String::new(),
            protocol: MESSAGE_TRACES,
            ringmesh_extension: None,
            ringmesh_fences: false,
            ringmesh_queues_only: true,
            ringmesh_session: String::new(),
        }
    }
}

impl HubConnect {
    /// Appends the line, with its line end.
    pub fn encode(&self, out: &mut Vec<u8>) {
        line(out, b"CONNECT ", self, b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leaf_handshake::{LeafBinding, LeafConnect, LeafInfo};

    #[test]
    fn connect_and_info_round_trip_between_leaf_and_hub() {
        let connect = HubConnect {
            name: "SP".into(),
            cluster: "SPK".into(),
            remote_account: "L".into(),
            ..HubConnect::default()
        };
        let mut out = Vec::new();
        connect.encode(&mut out);
        let json = out.strip_prefix(b"CONNECT ").unwrap();
        let read = LeafConnect::parse(json).unwrap();
        assert_eq!((&*read.name, &*read.cluster, &*read.remote_account), ("SP", "SPK", "L"));
        let info = LeafInfo { server_name: "HUB".into(), client_id: 7, ..LeafInfo::default() };
        let joined = Some(LeafBinding::to("A", false));
        for info in [info.clone(), LeafInfo { joined, ..info }] {
            let mut out = Vec::new();
            info.encode(&mut out);
            let read = HubInfo::parse(out.strip_prefix(b"INFO ").unwrap()).unwrap();
            assert!(read.is_for_leafs() && read.server_name == "HUB");
            assert_eq!(read.connect_info, info.joined.is_some());
        }
    }

    #[test]
    fn info_of_other_listeners_is_detected() {
        for json in [r#"{"client_id":7}"#, r#"{"info_on_connect":true}"#, "{}"] {
            assert!(!HubInfo::parse(json.as_bytes()).unwrap().is_for_leafs(), "{json}");
        }
        assert_eq!(HubInfo::parse(b"[1]x"), None);
    }
}
