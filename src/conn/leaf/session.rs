//! Per-connection state of a leaf node.

use crate::proto::leaf_handshake::LeafConnect;
use crate::transport::Compression;

/// The part of a session that only a leaf node has.
#[derive(Debug, Default)]
pub struct Leaf {
    /// Its description of itself.
    pub connect: LeafConnect,
    /// The number of its cluster among those of all leaf nodes.
    pub cluster: u32,
    /// It has been let in: interest and messages flow.
    pub has_joined: bool,
    /// How many entries its interest has.
    pub subscriptions: u32,
    /// The connection is one by WebSocket.
    pub is_framed: bool,
    /// Both sides have streams, so that each keeps the sessions of its clients of MQTT.
    pub keeps_sessions: bool,
    /// How the connection is compressed, once both ends have agreed on it.
    pub compression: Option<Compression>,
    /// The bytes behind its last line are compressed, and so are those for it from now on.
    pub is_switching: bool,
}
