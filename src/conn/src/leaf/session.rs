//! Per-connection state of a leaf node.

use auth::permissions::Permissions;
use proto::leaf_handshake::LeafConnect;
use transport::Compression;

use super::extension::Accepted;

/// The session state that is specific to leaf nodes.
#[derive(Debug, Default)]
pub struct Leaf {
    /// The peer's CONNECT.
    pub connect: LeafConnect,
    /// The id of its origin cluster.
    pub cluster: u32,
    /// The handshake is complete.
    pub has_joined: bool,
    /// The number of subscriptions.
    pub subscriptions: u32,
    /// What a hub lets this server subscribe to, if that depends on queue groups.
    pub granted: Option<Box<Permissions>>,
    /// It has sent `LS+` at least once.
    pub has_subscribed: bool,
    /// The connection uses WebSocket.
    pub is_websocket: bool,
    /// Both sides run JetStream, so each stores its own MQTT sessions.
    pub has_local_mqtt_sessions: bool,
    /// JetStream subjects without a domain prefix cross this connection.
    pub shares_jetstream_api: bool,
    /// Set if both ends have agreed that the leaf node may extend the hub's JetStream.
    pub(super) extension: Option<Box<Accepted>>,
    /// The prefix of the replication subjects that cross this connection, if any do.
    pub replication: Option<Box<str>>,
    /// The compression setting, once negotiated.
    pub compression: Option<Compression>,
    /// Compression starts after the line that was just parsed.
    pub is_switching: bool,
}

impl Leaf {
    /// Whether a subject or filter is replication traffic that crosses this connection.
    pub(super) fn replicates(&self, subject: &[u8]) -> bool {
        self.replication.as_ref().is_some_and(|prefix| subject.starts_with(prefix.as_bytes()))
    }
}
