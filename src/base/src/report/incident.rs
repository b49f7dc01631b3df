//! The incidents that `/slowz` lists.
//!
//! A shard records an incident when a connection does not read its messages fast enough: the
//! connection falls behind, is closed as a slow consumer, or has messages dropped. The incident
//! says who the peer was and which subjects filled its queue, so that an operator can find the
//! cause after the connection is gone. A publisher that has to wait for such a connection is an
//! incident too.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_ring::{TcpStats, Time};

use crate::close::CloseReason;

/// The incidents that a shard retains, and that `/slowz` lists.
pub const INCIDENTS_MAX: usize = 256;

/// What has happened to a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IncidentKind {
    /// The recipient has been late with its output for a while, however little that is.
    Lag,
    /// The recipient has fallen behind.
    Stall,
    /// The recipient was closed.
    SlowConsumer(CloseReason),
    /// A link to a server has dropped this many messages since its previous incident of this kind.
    Shed(u64),
    /// A publisher has been paused for a queue. [`Incident::lag`] says for how long.
    Held(Arc<Awaited>),
}

/// The owner of the queue for which a publisher waits.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Awaited {
    /// The [kind](Incident::kind) of the connection, or `JetStream`.
    pub kind: &'static str,
    /// The connection id; `None` for JetStream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cid: Option<u64>,
    /// The name of the client or server, if it has one. For JetStream, the account.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
}

/// A recipient that did not keep up, or its publisher. Texts that peers choose are truncated.
#[derive(Clone, Debug)]
pub struct Incident {
    /// When the incident happened.
    pub at: Time,
    /// What has happened.
    pub what: IncidentKind,
    /// The connection id.
    pub cid: u64,
    /// `Client`, `Leafnode`, `Gateway` or `Router`.
    pub kind: &'static str,
    /// The peer's address.
    pub peer: SocketAddr,
    /// The name of the client or server, if it has one.
    pub name: String,
    /// The user that a client logged in as, if any.
    pub user: String,
    /// The account whose messages were dropped, or else the connection's account. Empty if the
    /// connection carries several accounts.
    pub account: String,
    /// The bytes not yet sent.
    pub pending_bytes: usize,
    /// The age of the oldest output that the peer has not taken.
    pub lag: Duration,
    /// The subjects with the most pending bytes, the largest first.
    pub subjects: Vec<PendingSubject>,
    /// The state of the socket.
    pub tcp: Option<TcpStats>,
}

/// A subject's share of a connection's pending bytes.
#[derive(Clone, Debug, serde::Serialize)]
pub struct PendingSubject {
    /// The account, if the connection carries several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The subject, or the MQTT topic.
    pub subject: String,
    /// The estimated number of pending bytes.
    #[serde(rename = "pending_bytes")]
    pub bytes: usize,
}

impl PendingSubject {
    /// Whether both are the same subject of the same account.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.subject == other.subject && self.account == other.account
    }
}
