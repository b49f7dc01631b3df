//! What the leaf node state machines ask of their shard, the thread that serves the connection.
//!
//! The state machines do no I/O. They push `Action`s, and the shard that owns the connection
//! carries them out.
//!
//! If a leaf node extends its hub's JetStream, subjects that normally stay on their side cross the
//! connection.

use std::sync::Arc;

use ringmesh_auth::Identity;
use ringmesh_auth::permissions::Permissions;
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_base::subject::SharedName;
use ringmesh_proto::connect::Connect;
use ringmesh_proto::encode;
use ringmesh_ring::Time;
use ringmesh_routing::outbound::LeafLink;
use ringmesh_transport::Compression;
use ringmesh_transport::websocket::upgrade::{ClientHandshake, Key};

use super::outbound::HubEvent;
use crate::Disconnect;
use crate::peer::OutboundTls;

/// An effect on one connection. The shard applies actions in order, and drops the remainder if one
/// of them fails or closes the connection.
pub enum Action {
    /// Queue protocol lines.
    Send(Vec<u8>),
    /// Log a line with the connection's prefix.
    Log(Severity, String),
    /// Call [`Outbound::on_timeout`](super::Outbound::on_timeout) at this time.
    SetTimer(Time),
    /// Start a TLS client handshake.
    StartTls(OutboundTls),
    /// Send a WebSocket upgrade request.
    RequestUpgrade(ClientHandshake, Key),
    /// Stop parsing, because the rest of the input is compressed, and then call
    /// [`Inbound::on_input_paused`](super::Inbound::on_input_paused).
    PauseInput,
    /// Pass the queued output through the transport now, so that a following
    /// [`Compress`](Self::Compress) does not apply to it.
    SealOutput,
    /// Compress both directions, including the buffered input.
    Compress(Compression),
    /// Answer a PING.
    Pong,
    /// Set whether the messages to the peer may have headers.
    SetHeaders(bool),
    /// Check the credentials, and call
    /// [`Inbound::on_authenticated`](super::Inbound::on_authenticated) if they are accepted.
    Authenticate(Box<Connect>),
    /// Bind an outbound connection to its account and permissions, and start its keepalive.
    OpenSession(Box<Identity>),
    /// Replace the permissions of the open connection, and bring the peer's view of our interest in
    /// line with them.
    SetPermissions(Option<Arc<Permissions>>),
    /// Close the previous connection of the same leaf node, which may be on another shard.
    Evict(ConnId),
    /// Record which origin cluster the peer belongs to, and let the connection carry messages.
    Join {
        /// The origin cluster; `None` if the peer is a hub.
        origin: Option<SharedName>,
        /// The delivery rules, to which the shard adds the origin cluster.
        link: Box<LeafLink>,
    },
    /// Send our interest in the loop detection subject (`$LDS.…`), which reveals a cycle of leaf
    /// nodes if it comes back to us. Then send the interest of the account.
    Advertise,
    /// The leaf node now extends its hub's JetStream. Let these subjects cross the connection, and
    /// send the interest in them that was withheld so far.
    Extend(Extended),
    /// Tell JetStream that a hub has agreed to let this server extend the hub's JetStream.
    NotifyJetStream,
    /// Send an event about a hub to the control plane. The number is the [index](super::Hub::index)
    /// by which the control plane knows that hub.
    Report(usize, HubEvent),
    /// Publish the connect event of an outbound connection.
    PublishConnectEvent,
}

/// The level of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are the usual log levels")]
pub enum Severity {
    Debug,
    Info,
    Warning,
    Error,
}

/// What a connection carries once it extends JetStream.
#[derive(Debug, PartialEq, Eq)]
pub enum Extended {
    /// The replication subjects with this prefix. Only the system account has them.
    Replication(Box<str>),
    /// The JetStream subjects of the account.
    Api {
        /// The filters that remain barred.
        denied: Vec<String>,
    },
}

impl Action {
    /// Sends what `encode` writes.
    pub(super) fn send(encode: impl FnOnce(&mut Vec<u8>)) -> Self {
        let mut bytes = Vec::new();
        encode(&mut bytes);
        Self::Send(bytes)
    }

    pub(super) fn log_error(text: impl Into<String>) -> Self {
        Self::Log(Severity::Error, text.into())
    }

    /// Logs the text of a peer's `-ERR`.
    pub(super) fn log_peer_error(text: &str) -> Self {
        Self::log_error(format!("Leafnode Error {text}"))
    }
}

/// Closes a connection without the `-ERR` that `reason` would otherwise imply.
pub(super) const fn close_silently(reason: CloseReason) -> Disconnect {
    Disconnect { reason, error: None }
}

/// Sends `-ERR` with `text`, and returns the matching disconnect.
pub(super) fn reject(reason: CloseReason, text: &str, out: &mut Vec<Action>) -> Disconnect {
    out.push(Action::send(|bytes| encode::error_text(bytes, text)));
    close_silently(reason)
}

/// Like [`reject`], and also logs `text`.
pub(super) fn log_and_reject(reason: CloseReason, text: &str, out: &mut Vec<Action>) -> Disconnect {
    out.push(Action::log_error(text));
    reject(reason, text, out)
}
