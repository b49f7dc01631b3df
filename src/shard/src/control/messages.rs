//! Commands from the control plane, and work that a shard offloads.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ringmesh_auth::HashJob;
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_base::jetstream::Peers;
use ringmesh_base::pool::Pools;
use ringmesh_base::report::{ReportRequest, ShardReport};
use ringmesh_base::system::ClientCommand;
use ringmesh_conn::gateway::RemoteCluster;
use ringmesh_conn::leaf::Hub;
use ringmesh_conn::route::RouteCommand;
use ringmesh_conn::{ConnectionKind, EngineOptions};
use ringmesh_ring::{Clocks, Token};
use ringmesh_routing::mailbox::BarrierGuard;
use ringmesh_routing::router::Delivery;

use crate::auth::domains::ClusterDomains;
use crate::handshake::descriptors::LentDescriptors;
use crate::{
    CalloutOutcome, CalloutResult, HandshakeRate, HandshakeStepDone, HubConnection,
    InternalCommand, JetStream,
};

/// The counters and registries that all shards share.
#[derive(Debug, Default)]
pub struct Shared {
    /// The plain interest of all shards.
    pub(crate) interest: Arc<ringmesh_routing::sublist::InterestIndex>,
    /// The next connection id.
    pub next_cid: AtomicU64,
    /// Connections that count towards `max_connections`.
    pub clients: AtomicUsize,
    /// Leaf node connections of both directions, which have a separate limit.
    pub leaf_nodes: AtomicUsize,
    /// Pending outbound bytes.
    pub pending_bytes: AtomicUsize,
    /// For each shard, the most outbound bytes that one of its connections has pending. It is kept
    /// up to date only while `pending_bytes` is near its limit.
    pub(crate) largest_backlogs: Mutex<Vec<usize>>,
    /// The TLS handshake rate limiter.
    pub handshakes: HandshakeRate,
    /// The size in bytes of the system account's messages that are queued for the control plane.
    pub inbound_bytes: Arc<AtomicUsize>,
    /// Likewise for client events. With one backlog, a mass disconnect would displace requests.
    pub(crate) client_event_bytes: Arc<AtomicUsize>,
    /// The memory of each account's pending requests.
    pub(crate) pools: Pools,
    /// The file descriptors that inbound routes and gateways have borrowed from the reserve which
    /// the server keeps for its own use.
    pub(crate) lent_descriptors: LentDescriptors,
    /// The leaf node connections.
    pub(crate) leafs: Mutex<ringmesh_conn::leaf::Registry>,
    /// How far closed connections were over their rate limit. A user's next connection starts with
    /// that excess, so that reconnecting does not escape the limit.
    rate_debts: Mutex<ringmesh_conn::RateDebts>,
    /// The MQTT sessions.
    pub(crate) mqtt: Mutex<crate::protocols::mqtt::Registry>,
    /// The JetStream domains of the other cluster members.
    pub(crate) cluster_domains: ClusterDomains,
}

impl Shared {
    pub(crate) fn rate_debts(&self) -> MutexGuard<'_, ringmesh_conn::RateDebts> {
        self.rate_debts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The counter for connections of this kind, which must be clients or leaf nodes.
    pub(crate) const fn open_connections(&self, kind: ConnectionKind) -> &AtomicUsize {
        if kind.is_leaf() { &self.leaf_nodes } else { &self.clients }
    }
}

/// Recovers a shard's store on its thread, given the cluster name and the time.
pub type JetStreamOpener = Box<dyn FnOnce(&str, Clocks) -> JetStream + Send>;

/// A message from the control plane to a shard.
pub enum ShardCommand {
    /// The result of a bcrypt check.
    Verdict {
        /// The connection that is logging in; `None` for a check after a reload.
        token: Option<Token>,
        /// The password and its hash.
        job: HashJob,
        /// Whether the password matches.
        is_right: bool,
    },
    /// The result or timeout of an auth callout.
    Callout(Box<CalloutOutcome>),
    /// The response to the [`AccountRequest`](crate::AccountRequest) or the
    /// [`AccountReservation`](crate::AccountReservation) of a connection.
    AccountResolved(Token),
    /// Closes an account's newest clients until it is within its connection limit.
    CloseExcess(AccountId),
    /// The outcome of a step of a client's TLS handshake.
    Handshake(Box<HandshakeStepDone>),
    /// The response to a [`PeerCheckRequest`](crate::PeerCheckRequest), which asks whether a peer's
    /// certificate is revoked.
    PeerChecked {
        /// The connection that waits.
        token: Token,
        /// Whether the peer is admitted.
        is_cleared: bool,
    },
    /// Requests a monitoring report.
    Report {
        /// The sections to include.
        request: ReportRequest,
        /// Receives the report.
        respond: Box<dyn FnOnce(ShardReport) + Send>,
    },
    /// Asks how long the shard has worked. Unlike a report, this visits no connection.
    BusyTime(Box<dyn FnOnce(std::time::Duration) + Send>),
    /// Posts the guard to every other shard, behind all that earlier commands have posted.
    Barrier(BarrierGuard),
    /// Applies reloaded options.
    Options {
        /// The options.
        options: Arc<EngineOptions>,
        /// Reauthenticate the open connections.
        recheck: bool,
        /// Send the new INFO to the clients that support asynchronous INFO.
        announce: bool,
    },
    /// Closes the clients that an auth callout service has admitted, or asks it about them again.
    RecheckCalloutClients,
    /// The result or timeout of an auth callout for a client that is already logged in.
    CalloutRechecked(Box<CalloutResult>),
    /// A command for routes.
    Route(RouteCommand),
    /// Solicits a leaf node connection.
    DialHub {
        /// A unique id of the attempt.
        dial: u64,
        /// The address to dial.
        address: SocketAddr,
        /// The remote's options.
        hub: Arc<Hub>,
        /// The silent link, if this dial looks for that link's peer at another URL, or for a
        /// server to replace the peer. `None` for an ordinary dial.
        resumes: Option<Token>,
    },
    /// Starts a leaf node connection that the control plane has made.
    AdoptHub {
        /// The connection.
        connection: Box<HubConnection>,
        /// The remote's options.
        hub: Arc<Hub>,
        /// The resumable session that has asked for the connection, if any.
        resumes: Option<Token>,
    },
    /// The connection that this resumable session has asked for could not be made.
    RedialFailed(Token),
    /// Closes the connection of a leaf node remote, or cancels its dial.
    CloseHub {
        /// The [index](Hub::index) of the remote.
        index: usize,
    },
    /// Solicits a gateway connection.
    DialGateway {
        /// A unique id of the attempt.
        dial: u64,
        /// The address to dial.
        address: SocketAddr,
        /// The remote gateway's options.
        cluster: Arc<RemoteCluster>,
        /// The silent link, if this dial looks for that link's peer at another URL, or for a
        /// server to replace the peer. `None` for an ordinary dial.
        resumes: Option<Token>,
    },
    /// A request of the server's own internal client, such as a publish or a subscription.
    Internal(InternalCommand),
    /// Stops accepting, and calls back once the client listener is closed.
    StopAccepting(Box<dyn FnOnce() + Send>),
    /// Stops accepting, and closes MQTT clients for a shutdown, which publishes their wills.
    CloseMqttClients {
        /// How many clients of each account to close, less one for each request that JetStream has
        /// yet to answer for earlier clients. `None` closes all.
        window: Option<usize>,
        /// Receives whether no client and no such request is left.
        respond: Box<dyn FnOnce(bool) + Send>,
    },
    /// Starts JetStream, which a reload has enabled.
    StartJetStream(JetStreamOpener),
    /// Hands JetStream's leaderships to other servers.
    ResignJetStream,
    /// Hands over JetStream's leaderships, terminates pending pull requests, and calls back.
    StopJetStream(Box<dyn FnOnce(()) + Send>),
    /// The JetStream servers of the cluster changed.
    JetStreamPeers(Peers),
    /// The remote clusters with whose nats-servers JetStream's subjects are now exchanged.
    OpenClusters(BTreeSet<String>),
    /// Asks one resolver behind a connection for all its account JWTs.
    RequestPack {
        /// The connection, as reported by [`ShardEvent::ResolverLink`](crate::ShardEvent).
        link: Token,
        /// The reply subject, which must be valid.
        reply: Vec<u8>,
        /// The digest of this server's JWTs.
        digest: Vec<u8>,
    },
    /// Asks all resolvers for the JWT of one account.
    RequestAccount {
        /// The account's public key, which must be valid.
        account: Box<str>,
        /// The reply subject, which must be valid.
        reply: Vec<u8>,
        /// Receives the recipients of the request.
        respond: Box<dyn FnOnce(Delivery) + Send>,
    },
    /// A command for one client.
    Client {
        /// The connection id.
        cid: u64,
        /// The command.
        command: ClientCommand,
        /// Receives whether the client is on this shard.
        respond: Box<dyn FnOnce(bool) + Send>,
    },
    /// Closes a number of clients.
    CloseSome {
        /// How many clients remain to be closed. All shards count down this one counter.
        left: Arc<AtomicUsize>,
        /// The close reason, which determines the `-ERR`.
        reason: CloseReason,
    },
    /// Closes all connections and shuts down.
    End,
}

/// A bcrypt check for the hashing threads.
pub struct HashRequest {
    /// The requesting shard.
    pub shard: ShardId,
    /// The connection that is logging in; `None` for a check after a reload.
    pub token: Option<Token>,
    /// Whether the client still waits.
    pub waiter: Arc<HashWaiter>,
    /// The password and its hash.
    pub job: HashJob,
}

/// The state of a client that awaits a bcrypt check, shared with the hashing threads.
#[derive(Debug, Default)]
pub struct HashWaiter {
    address: Option<IpAddr>,
    has_ended: AtomicBool,
    is_cancelled: AtomicBool,
}

// Relaxed ordering suffices: a stale read only costs an unnecessary hash.
impl HashWaiter {
    /// A client with this address.
    #[must_use]
    pub fn new(address: IpAddr) -> Self {
        Self { address: Some(address), ..Self::default() }
    }

    /// The client's address; `None` for a check after a reload.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }

    /// Records that the client has sent EOF. Its check then waits behind the checks of other
    /// clients.
    pub fn note_end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    /// Cancels the check.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// Whether the client has sent EOF.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    /// Whether the check is cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}
