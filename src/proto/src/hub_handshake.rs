//! The CONNECT that we send to a hub, on an outbound leaf node connection.

use ringmesh_base::json::is_default;
use serde::Serialize;
use smart_default::SmartDefault;

use super::info::COMPATIBLE_VERSION;
use super::leaf_handshake::ExtensionRequest;
use super::route_info::{MESSAGE_TRACES, line};

/// A leaf node's CONNECT, in nats-server's field order.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Clone, Serialize, SmartDefault)]
pub struct HubConnect {
    /// The version of this server.
    #[serde_with(skip_apply)]
    #[default(COMPATIBLE_VERSION)]
    pub version: &'static str,
    /// The user's public nkey.
    pub nkey: Option<String>,
    /// The user's JWT.
    pub jwt: Option<String>,
    /// The signature of the nonce.
    pub sig: Option<String>,
    /// The user to log in as.
    pub user: Option<String>,
    /// The user's password.
    pub pass: Option<String>,
    /// The token, from a URL with a user but no password.
    pub auth_token: Option<String>,
    /// This server's public nkey.
    #[serde_with(skip_apply)]
    pub server_id: String,
    /// The leaf node's JetStream domain.
    pub domain: String,
    /// The leaf node's name.
    #[serde_with(skip_apply)]
    pub name: String,
    /// The roles are reversed (`hub: true`): this server acts as the hub, although it has dialled.
    pub is_hub: bool,
    /// The name of the leaf node's cluster, or its `server_name` if it is in no cluster; empty if
    /// it has neither.
    pub cluster: String,
    /// Whether messages may have headers.
    pub headers: bool,
    /// Whether the leaf node has JetStream enabled.
    pub jetstream: bool,
    /// Subjects that the leaf node accepts no messages for.
    pub deny_pub: Vec<String>,
    /// Whether the leaf node declines the interest of other leaf nodes.
    pub isolate: bool,
    /// How the connection is compressed.
    #[serde_with(skip_apply)]
    #[default("off")]
    pub compress_mode: &'static str,
    /// The account that the connection belongs to on this server, which is remote to the hub.
    #[serde_with(skip_apply)]
    pub remote_account: String,
    /// The server protocol version.
    #[serde_with(skip_apply)]
    #[default(MESSAGE_TRACES)]
    pub protocol: i64,
    /// The request to extend the hub's JetStream. `None` if the leaf node does not ask for that.
    pub ringmesh_extension: Option<ExtensionRequest>,
    /// Tells the hub that this server is Ringmesh.
    #[serde(rename = "ringmesh")]
    #[default(true)]
    pub is_ringmesh: bool,
    /// This server understands the trail of a queue message that a failed link has stranded.
    #[default(true)]
    pub ringmesh_trails: bool,
    /// This server sends its clients' `$JS.API` requests to the hub, because the account has an
    /// empty `default_js_domain`.
    pub ringmesh_uses_api: bool,
    /// The [request](crate::resume::Request) for a resumable session, which survives the failure of
    /// its TCP connection; empty for none.
    pub ringmesh_session: String,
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
    use crate::leaf_handshake::{LeafConnect, LeafInfo};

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
        let info = LeafInfo { server_name: "HUB".into(), client_id: 7, ..LeafInfo::own() };
        for info in [info.clone(), LeafInfo { connect_info: true, ..info }] {
            let mut out = Vec::new();
            info.encode(&mut out);
            let read = LeafInfo::parse(out.strip_prefix(b"INFO ").unwrap()).unwrap();
            assert!(read.is_for_leafs() && read.server_name == "HUB");
            assert_eq!(read.connect_info, info.connect_info);
        }
    }

    #[test]
    fn info_of_other_listeners_is_detected() {
        for json in [r#"{"client_id":7}"#, r#"{"info_on_connect":true}"#, "{}"] {
            assert!(!LeafInfo::parse(json.as_bytes()).unwrap().is_for_leafs(), "{json}");
        }
        assert_eq!(LeafInfo::parse(b"[1]x"), None);
    }
}
