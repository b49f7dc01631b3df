//! Options and commands that an engine gets from outside, and work that it asks of the control thread.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use ring::Token;

use crate::auth::HashJob;
use crate::base::close::CloseReason;
use crate::base::ids::ShardId;
use crate::base::report::{ReportRequest, ShardReport};
use crate::conn::gateway::RemoteCluster;
use crate::conn::leaf::Hub;
use crate::conn::route::RouteCommand;
use crate::conn::{self, EngineOptions};
use crate::jetstream::Participation;
use crate::routing::router::Router;
use crate::shard::scheduling::backpressure;
use crate::shard::{CalloutOutcome, HandshakeStepDone, InternalCommand, Rate};

/// Counts that all shards of a server keep together.
#[derive(Debug, Default)]
pub struct Shared {
    /// The next client's number.
    pub next_cid: AtomicU64,
    /// Clients that are connected.
    pub clients: AtomicUsize,
    /// Bytes that wait for clients.
    pub pending_bytes: AtomicUsize,
    /// Handshakes of clients.
    pub handshakes: Rate,
    /// Bytes that shards have handed to the control plane and it has not looked at.
    pub inbound_bytes: Arc<AtomicUsize>,
}

/// A command or an answer of the control thread to a shard.
pub enum ShardCommand {
    /// Whether a password is right.
    Verdict {
        /// The client that logs in; none for clients that are checked again.
        token: Option<Token>,
        /// The password and its hash.
        job: HashJob,
        /// Whether the password is right.
        is_right: bool,
    },
    /// A service has decided about a client, or had its time.
    Callout(Box<CalloutOutcome>),
    /// The outcome of a step of a client's TLS handshake.
    Handshake(Box<HandshakeStepDone>),
    /// Answer with a report.
    Report {
        /// What is asked for.
        request: ReportRequest,
        /// Where the answer goes.
        answer: Box<dyn FnOnce(ShardReport) + Send>,
    },
    /// These options hold from now on.
    Options {
        /// The options.
        options: Arc<EngineOptions>,
        /// Log-ins are judged again.
        recheck: bool,
        /// Clients that understand it are sent the new INFO.
        announce: bool,
    },
    /// Something about routes.
    Route(RouteCommand),
    /// Dial a hub, to be a leaf node of it. For the first shard.
    DialHub {
        /// A number that no other dial has.
        dial: u64,
        /// The address to dial.
        address: SocketAddr,
        /// The hub, and this server's introduction to it.
        hub: Arc<Hub>,
    },
    /// Dial a server of another cluster. For the first shard.
    DialGateway {
        /// A number that no other dial has.
        dial: u64,
        /// The address to dial.
        address: SocketAddr,
        /// The cluster, and this server's introduction to it.
        cluster: Arc<RemoteCluster>,
    },
    /// Something about the server's own messages.
    Internal(InternalCommand),
    /// Accept no more connections, and say when the listener is closed. For the shard that has it.
    StopAccepting(Box<dyn FnOnce() + Send>),
    /// Tell clients that wait for messages of streams that the server ends. For the shard that has them.
    DismissPulls,
    /// Answer clients that use streams, or leave them to another member of the cluster. For the shard that has them.
    ServeStreams(Participation),
    /// Whether JetStream serves its API only under its domain prefix.
    RequireDomainPrefix(bool),
    /// Something about one client.
    Client {
        /// Its number.
        cid: u64,
        /// The command to carry out.
        command: ClientCommand,
        /// Whether it is here.
        answer: Box<dyn FnOnce(bool) + Send>,
    },
    /// Close clients, as many as are left to close.
    CloseSome {
        /// How many; all shards that are told count down the same number.
        left: Arc<AtomicUsize>,
        /// Why; it decides what they are told.
        reason: CloseReason,
    },
    /// Close all clients, and end.
    End,
}

/// A command that concerns one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCommand {
    /// It is closed.
    Kick,
    /// It is told to find another server, as if this one were about to stop.
    Warn,
}

/// A password that a shard wants hashed.
pub struct HashRequest {
    /// The shard that asks.
    pub shard: ShardId,
    /// The client that logs in; none for clients that are checked again.
    pub token: Option<Token>,
    /// Whether the client still waits.
    pub waiter: Arc<HashWaiter>,
    /// The work.
    pub job: HashJob,
}

/// A client that waits for its password to be hashed, as far as the thread that does it must know.
#[derive(Debug, Default)]
pub struct HashWaiter {
    address: Option<IpAddr>,
    has_ended: AtomicBool,
    is_gone: AtomicBool,
}

// Relaxed: what is seen late costs a hash, and no more.
impl HashWaiter {
    /// A client with this address.
    #[must_use]
    pub fn new(address: IpAddr) -> Self {
        Self { address: Some(address), ..Self::default() }
    }

    /// Its address; none where clients are checked again.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }

    /// It has sent its last byte, and may have left.
    pub fn note_end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    /// The outcome is not needed any more.
    pub fn note_gone(&self) {
        self.is_gone.store(true, Ordering::Relaxed);
    }

    /// Whether it has sent its last byte.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    /// Whether the outcome is not needed any more.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.is_gone.load(Ordering::Relaxed)
    }
}

impl EngineOptions {
    /// Sets the part of the options that a router needs for each message.
    pub(crate) fn apply_to(&self, router: &mut Router) {
        router.marks = backpressure::marks(&self.outbound);
        router.route_marks = backpressure::marks(&self.routes.outbound);
        router.drop_for_slow = self.drop_for_slow;
        router.trace = self.trace.is_some();
        router.keep_here(&self.routes.export.deny);
        router.has_gateways = self.has_gateways();
        if let Some(rules) = &self.gateways {
            let (cluster, server) = (
                conn::gateway::name_hash(&rules.info.gateway),
                conn::gateway::name_hash(&self.server_id),
            );
            router.replies.set_prefix(format!("_GR_.{cluster}.{server}.").as_bytes());
        }
    }
}
