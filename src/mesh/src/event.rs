//! Inputs ([`Event`]) and outputs ([`Action`]) of the membership state machine.
//!
//! The mesh does no I/O. Its caller reports what has happened on the route connections and in DNS,
//! and carries out the actions.

use std::net::SocketAddr;

use ringmesh_auth::HashJob;
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_conn::route::{Redial, RouteEvent};
use ringmesh_proto::route_info::SubjectRules;
use ringmesh_transport::Mode;

use super::gateways::{RemoteGateway, RemoteGateways};
use super::options::MeshOptions;
use super::urls::ClientUrls;

/// An input to the mesh.
///
/// A connection starts with [`Accepted`](RouteEvent::Accepted) or [`Dialed`](RouteEvent::Dialed),
/// after any TLS handshake. Events for connections that the mesh has closed are ignored.
#[derive(Debug)]
pub enum Event {
    /// A route event reported by a shard.
    Route(RouteEvent),
    /// The result of [`CheckPassword`](Action::CheckPassword).
    Verdict {
        /// The connection.
        conn: ConnId,
        /// Whether the password matched.
        accepted: bool,
    },
    /// The result of [`Resolve`](Action::Resolve).
    Resolved {
        /// The lookup id.
        lookup: u64,
        /// The addresses, or the resolver's error.
        addresses: Result<Vec<SocketAddr>, String>,
    },
    /// This server's advertised URLs changed.
    ClientUrls(ClientUrls),
    /// The set of known remote gateways changed.
    Gateways(RemoteGateways),
    /// This server entered lame duck mode; peers must stop advertising it to clients.
    LameDuck,
    /// A server published a shutdown event, so its routes will not be reported as missing.
    PeerShutdown {
        /// The server's id.
        id: String,
    },
    /// The configuration was reloaded.
    Options(Box<MeshOptions>),
}

impl From<RouteEvent> for Event {
    fn from(event: RouteEvent) -> Self {
        Self::Route(event)
    }
}

/// An output of the mesh. Actions must be executed in order.
#[derive(Debug)]
pub enum Action {
    /// Resolve a hostname.
    Resolve {
        /// The lookup id, returned in [`Event::Resolved`].
        lookup: u64,
        /// The hostname.
        host: String,
        /// The port of the resulting addresses.
        port: u16,
    },
    /// Open a connection, with a timeout of one second.
    Dial {
        /// The dial id.
        dial: u64,
        /// The address to connect to.
        address: SocketAddr,
        /// The server name to verify; `None` without TLS.
        tls_name: Option<String>,
        /// The expected pool index, used to choose a shard.
        shard_hint: u16,
    },
    /// Verify a bcrypt password on a worker thread.
    CheckPassword {
        /// The connection.
        conn: ConnId,
        /// The verification to run.
        job: HashJob,
    },
    /// Send complete protocol lines.
    Send {
        /// The connection.
        conn: ConnId,
        /// The lines.
        bytes: Vec<u8>,
    },
    /// Enable compression in both directions. Output that is already queued stays uncompressed;
    /// input switches immediately after the current line.
    Compress {
        /// The connection.
        conn: ConnId,
        /// The mode; [`Mode::Auto`] adapts to the RTT.
        mode: Mode,
    },
    /// The handshake is complete: send interest and resume reading.
    Register {
        /// The connection.
        conn: ConnId,
        /// The properties of the connection.
        registration: Box<Registration>,
    },
    /// Send a PING, whose PONG must come back as an [event](RouteEvent::Pong).
    Ping {
        /// The connection.
        conn: ConnId,
    },
    /// Resume reading. During the handshake, and after every INFO, the shard pauses the connection
    /// until the mesh has handled the line.
    Continue {
        /// The connection.
        conn: ConnId,
    },
    /// Close the connection.
    Close {
        /// The connection.
        conn: ConnId,
        /// The close reason.
        reason: CloseReason,
        /// The `-ERR` text to send before closing.
        error: Option<String>,
    },
    /// Drop the interest received on this route for an account that moves to a dedicated route.
    DropAccountInterest {
        /// The connection.
        conn: ConnId,
        /// The account.
        account: String,
    },
    /// Replace the set of accounts whose interest is not sent over the pool.
    SetPinnedAccounts {
        /// The connection.
        conn: ConnId,
        /// The accounts.
        accounts: Vec<String>,
    },
    /// Update the `solicited` and `configured` flags of the route's `Registration`.
    SetSolicited {
        /// The connection.
        conn: ConnId,
        /// Whether this server dials the peer.
        solicited: bool,
        /// Whether the peer is a configured route.
        configured: bool,
    },
    /// The peer changed its route permissions.
    PeerPermissions {
        /// The connection.
        conn: ConnId,
        /// The subjects for which the peer sends interest.
        import: Option<SubjectRules>,
        /// The subjects for which the peer accepts interest.
        export: Option<SubjectRules>,
    },
    /// Advertise these URLs to clients. This server's come first.
    ClientUrls(ClientUrls),
    /// The cluster name changed.
    ClusterName(String),
    /// A peer gossiped a remote gateway.
    Gateway {
        /// The cluster.
        name: String,
        /// Its addresses and servers.
        gateway: RemoteGateway,
    },
    /// The JetStream servers of the cluster changed.
    JetStreamPeers(ringmesh_base::jetstream::Peers),
    /// The first route to a server registered, or a server that had left has resumed a route.
    RemoteJoined {
        /// The server's id.
        id: String,
        /// The server's name.
        name: String,
    },
    /// The last route to a server closed, or all its routes have failed and not resumed in time.
    RemoteLeft {
        /// The server's id.
        id: String,
    },
}

/// The properties of a registered connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The peer's id.
    pub remote_id: String,
    /// The peer's name.
    pub remote_name: String,
    /// The peer's JetStream domain; empty for none.
    pub domain: String,
    /// Whether the peer runs Ringmesh.
    pub ringmesh: bool,
    /// The accounts that the connection carries.
    pub lane: Lane,
    /// The negotiated pool size.
    pub pool_size: u16,
    /// Pinned accounts, whose interest is not sent over the pool.
    pub pinned_accounts: Vec<String>,
    /// Whether both servers support headers.
    pub headers: bool,
    /// The peer's protocol level.
    pub proto: i64,
    /// Whether the peer keeps the interest of its clients and of each leaf node cluster apart.
    pub keeps_origins: bool,
    /// Whether the peer has JetStream enabled.
    pub jetstream: bool,
    /// The subjects for which the peer sends interest.
    pub import: Option<SubjectRules>,
    /// The subjects for which the peer accepts interest.
    pub export: Option<SubjectRules>,
    /// Whether this server redials the peer on loss.
    pub solicited: bool,
    /// Whether the peer is a configured route.
    pub configured: bool,
    /// The peer's route URL.
    pub url: String,
    /// The negotiated compression.
    pub compression: Mode,
    /// What the shard dials if the route's connection fails and it tries to resume the route.
    /// `None` if the peer has dialled, and its listener's IP address is not known.
    pub redial: Option<Redial>,
}

/// The accounts that a connection carries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// A pooled route: the accounts that hash to this index.
    Pool(u16),
    /// A dedicated route for one pinned account.
    Account(String),
    /// All accounts, because at least one side does not use pooling.
    Unpooled,
}
