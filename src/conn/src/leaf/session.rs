//! Per-connection state of a leaf node.
//!
//! If a leaf node extends its hub's JetStream, the servers' Raft traffic crosses the system
//! account's connection, on the *replication subjects*.

use ringmesh_base::subject::FilterBuf;
use ringmesh_proto::leaf_handshake::LeafConnect;
use ringmesh_transport::Compression;

use super::extension::Extension;

/// What the handshake has established about a leaf node connection, in either direction.
#[derive(Debug, Default)]
pub struct Leaf {
    /// The peer's CONNECT. A hub sends none, so its INFO supplies the fields that apply.
    pub connect: LeafConnect,
    /// The id of the peer's origin cluster, valid if `has_joined`.
    pub cluster: u32,
    /// The connection was admitted, and holds a reference to its origin cluster until teardown.
    pub has_joined: bool,
    /// The number of the peer's subscriptions.
    pub subscriptions: u32,
    /// The permissions have changed since the handshake. What the peer had sent by then can violate
    /// them, so a violation no longer closes the connection.
    pub has_new_permissions: bool,
    /// The connection uses WebSocket.
    pub is_websocket: bool,
    /// The compression setting, once negotiated.
    pub compression: Option<Compression>,
    /// The peer has sent `LS+` at least once.
    pub(super) has_subscribed: bool,
    /// The account's loop detection subject, once it has been advertised to the peer.
    pub(super) loop_subject: Option<FilterBuf>,
    /// Both sides run JetStream, so each stores its own MQTT sessions.
    pub(super) has_local_mqtt_sessions: bool,
    /// JetStream subjects without a domain prefix cross this connection.
    pub(super) shares_jetstream_api: bool,
    /// Set if both ends have agreed that the leaf node may extend the hub's JetStream.
    pub(super) extension: Option<Box<Extension>>,
    /// The prefix of the replication subjects that cross this connection, if any do.
    pub(super) replication: Option<Box<str>>,
}

impl Leaf {
    /// Whether a subject or filter is replication traffic that crosses this connection.
    #[inline]
    pub fn replicates(&self, subject: &[u8]) -> bool {
        self.replication.as_ref().is_some_and(|prefix| subject.starts_with(prefix.as_bytes()))
    }
}
