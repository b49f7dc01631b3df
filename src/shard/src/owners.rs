//! The state of a shard, divided among eight owners.
//!
//! With all state in one struct, every method could change everything. Instead, `Engine` has one
//! field per owner, and each of the [drivers](crate::drivers) that do the work borrows only the
//! owners that it needs. For example, the driver that dials other servers borrows `Context` and
//! `Connections`, and so cannot touch subscriptions.
//!
//! Seven owners are defined here. The eighth is [`Telemetry`](crate::telemetry::Telemetry).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::secrets::Secrets;
use ringmesh_conn::leaf::Leafs;
use ringmesh_conn::peer::InterestTables;
use ringmesh_conn::{EngineOptions, SessionTable};
use ringmesh_ring::{Clocks, Op, Time, Token, WallTime};
use ringmesh_routing::mailbox::Mailboxes;
use ringmesh_routing::outbound::{LinkTable, QueueMemory};
use ringmesh_routing::router::Router;

use crate::auth::callout_recheck::CalloutRechecks;
use crate::auth::long_logins::LongLogins;
use crate::auth::reload::Rechecks;
use crate::control::events::PendingEvents;
use crate::control::resolvers::ResolverLinks;
use crate::handshake::accept::Accepting;
use crate::handshake::descriptors::DescriptorGuard;
use crate::handshake::dial::Dials;
use crate::handshake::proxy_protocol::Proxied;
use crate::handshake::tls::Handshakes;
use crate::handshake::websocket::Upgrades;
use crate::imports::Imports;
use crate::inline::Turn;
use crate::io::drain::Drains;
use crate::io::flush::Sends;
use crate::io::read::ReadMemory;
use crate::io::receive::Starved;
use crate::jetstream::JetStreamHost;
use crate::mailbox::Incoming;
use crate::pipeline::no_responders::Requests;
use crate::protocols::gateway::Gateways;
use crate::protocols::mqtt::MqttState;
use crate::protocols::route::Routes;
use crate::resume::Resumptions;
use crate::scheduling::backpressure::Backpressure;
use crate::scheduling::budget::Budget;
use crate::scheduling::churn::Churn;
use crate::scheduling::memory_limit::MemoryLimit;
use crate::scheduling::timers::Timers;
use crate::subscriptions::cluster_barrier::Barriers;
use crate::subscriptions::fences::OwnFences;
use crate::subscriptions::followers::Followers;
use crate::subscriptions::shard_barrier::Relays;
use crate::subscriptions::teardown::Teardowns;
use crate::telemetry::log::RuleThrottle;
use crate::{HashRequest, ShardCommand, Shared};

/// What surrounds a shard: its options, the time, randomness, and the other threads.
pub(crate) struct Context {
    pub(crate) options: Arc<EngineOptions>,
    pub(crate) shared: Arc<Shared>,
    /// The limit on the output that all connections of the server have queued.
    pub(crate) pending_limit: usize,
    /// The kind of this turn.
    pub(crate) turn: Turn,
    /// When this turn began.
    pub(crate) now: Time,
    /// The wall-clock time at `now`.
    pub(crate) wall: WallTime,
    /// The secret key of hash tables whose keys peers choose.
    pub(crate) seed: u64,
    /// For choices that need not be secret. Its output is predictable.
    pub(crate) random: fastrand::Rng,
    /// The cryptographic random generator, for values that peers must not guess.
    pub(crate) secrets: Secrets,
    /// The queues to and from the other shards, and from the control plane.
    pub(crate) mail: Mailboxes<ShardCommand>,
    /// The events for the control plane.
    pub(crate) events: PendingEvents,
    pub(crate) rule_throttle: RuleThrottle,
}

impl Context {
    pub(crate) fn new(
        options: Arc<EngineOptions>,
        shared: Arc<Shared>,
        mail: Mailboxes<ShardCommand>,
        mut secrets: Secrets,
        Clocks { now, wall }: Clocks,
    ) -> Self {
        let seed = secrets.number();
        let random = fastrand::Rng::with_seed(secrets.number());
        let events = PendingEvents::default();
        let rule_throttle = RuleThrottle::default();
        Self {
            pending_limit: options.max_pending_total,
            options,
            shared,
            turn: Turn::Own,
            now,
            wall,
            seed,
            random,
            secrets,
            mail,
            events,
            rule_throttle,
        }
    }

    /// The budget of this turn.
    pub(crate) fn work_per_turn(&self) -> u64 {
        match self.turn {
            Turn::Own => self.options.work_per_turn,
            Turn::Inline { budget } => budget.min(self.options.work_per_turn),
        }
    }

    /// The queued output of the whole server. All shards write that counter, so reading it costs a
    /// cache miss.
    pub(crate) fn queue_memory(&self) -> QueueMemory {
        // Relaxed ordering is enough, because no other data is published through the counter.
        let used = self.shared.pending_bytes.load(Ordering::Relaxed);
        QueueMemory { used, limit: self.pending_limit }
    }

    /// Both clocks, as of the beginning of this turn.
    pub(crate) const fn clocks(&self) -> Clocks {
        Clocks { now: self.now, wall: self.wall }
    }
}

/// The connections of a shard. Each has a link and a session.
///
/// Invariant: a connection's link and session have the same slot. A slot is freed only when no I/O
/// is in flight on its socket and no table refers to it.
pub(crate) struct Connections {
    /// The output side of each connection.
    pub(crate) links: LinkTable,
    /// The input side and the protocol state of each open connection.
    pub(crate) sessions: SessionTable,
    /// The I/O operations to submit to the ring at the end of the turn.
    pub(crate) ops: Vec<(Token, Op)>,
    pub(crate) timers: Timers,
    /// Connections whose pause has ended, in the order in which they continue.
    pub(crate) woken: VecDeque<Token>,
    /// Connections whose receive found no free buffer, and must be submitted again.
    pub(crate) starved: Starved,
    /// Spare input buffers.
    pub(crate) memory: ReadMemory,
    pub(crate) sends: Sends,
    pub(crate) drains: Drains,
    pub(crate) accepting: Accepting,
    /// Keeps clients from using up the file descriptors.
    pub(crate) descriptors: DescriptorGuard,
    pub(crate) dials: Dials,
    /// New connections that replace a failed connection to another Ringmesh server.
    pub(crate) resumptions: Resumptions,
}

impl Connections {
    pub(crate) fn new(cx: &Context) -> Self {
        let mut links = LinkTable::default();
        links.pool.memory = cx.options.memory_share(cx.mail.shards());
        Self {
            links,
            sessions: SessionTable::default(),
            ops: Vec::new(),
            timers: Timers::new(cx.now),
            woken: VecDeque::new(),
            starved: Starved::default(),
            memory: ReadMemory::default(),
            sends: Sends::default(),
            drains: Drains::default(),
            accepting: Accepting::default(),
            descriptors: DescriptorGuard::default(),
            dials: Dials::default(),
            resumptions: Resumptions::default(),
        }
    }
}

/// The state of connections that have not logged in yet, in the order of their steps: the PROXY
/// header, TLS, the WebSocket upgrade, and password checks.
pub(crate) struct Logins {
    pub(crate) proxied: Proxied,
    pub(crate) handshakes: Handshakes,
    pub(crate) upgrades: Upgrades,
    pub(crate) long: LongLogins,
    /// The bcrypt checks that worker threads have yet to finish.
    pub(crate) rechecks: Rechecks,
    pub(crate) callout_rechecks: CalloutRechecks,
}

impl Logins {
    pub(crate) fn new(cx: &Context, hashing: Sender<HashRequest>) -> Self {
        Self {
            proxied: Proxied::default(),
            handshakes: Handshakes::new(cx.seed),
            upgrades: Upgrades::new(cx.seed),
            long: LongLogins::default(),
            rechecks: Rechecks::new(cx.seed, hashing),
            callout_rechecks: CalloutRechecks::default(),
        }
    }
}

/// Who is interested in what, and the messages and barriers that are under way.
pub(crate) struct Routing {
    pub(crate) router: Router,
    /// The interest that other shards and servers are told about.
    pub(crate) interest: InterestTables,
    /// The other shards that need this shard's plain interest for their routes.
    pub(crate) followers: Followers,
    /// Whether the other shards have read the interest that was posted to them.
    pub(crate) unread: crate::subscriptions::indexing::Unread,
    /// The number of subscriptions that the server itself holds, for example for JetStream.
    pub(crate) internal_subscriptions: usize,
    /// The control plane's subscriptions that only this shard's publishers can reach.
    pub(crate) shard_scoped: BTreeMap<AccountId, Vec<SubscriptionId>>,
    /// The fence groups in which this server's stream leaders subscribe.
    pub(crate) own_fences: OwnFences,
    /// Closed connections whose subscriptions are still being removed.
    pub(crate) teardowns: Teardowns,
    /// The progress of reading the messages from other shards.
    pub(crate) incoming: Incoming,
    /// Requests for which other shards may yet report that they have no responder.
    pub(crate) requests: Requests,
    /// The requests that have crossed to another account through a service import.
    pub(crate) imports: Imports,
    /// Clients whose PONG waits until all routes have answered a PING.
    pub(crate) barriers: Barriers,
    /// Barriers of other shards that wait for messages which this shard has passed on.
    pub(crate) relays: Relays,
}

impl Routing {
    pub(crate) fn new(cx: &mut Context) -> Self {
        let options = &cx.options;
        let marks = ringmesh_conn::watermarks::marks(&options.outbound);
        let index = &cx.shared.interest;
        let mut router = Router::new(marks, Arc::clone(&options.accounts), index.seed(cx.seed));
        if let Ok(shards @ 2..) = u16::try_from(cx.mail.shards()) {
            router.join(Arc::clone(index), cx.mail.shard, shards);
        }
        router.seed_choices(cx.secrets.number());
        router.detours.set_shard(cx.mail.shard);
        options.apply_to(&mut router);
        router.set_cached(options.sublist_cache);
        Self {
            router,
            interest: InterestTables::new(cx.seed),
            followers: Followers::new(options),
            unread: crate::subscriptions::indexing::Unread::default(),
            internal_subscriptions: 0,
            shard_scoped: BTreeMap::new(),
            own_fences: OwnFences::default(),
            teardowns: Teardowns::default(),
            incoming: Incoming::default(),
            requests: Requests::default(),
            imports: Imports::default(),
            barriers: Barriers::default(),
            relays: Relays::default(),
        }
    }
}

/// The connections to other servers, by kind.
pub(crate) struct Peers {
    pub(crate) routes: Routes,
    pub(crate) leafs: Leafs,
    pub(crate) gateways: Gateways,
    pub(crate) resolvers: ResolverLinks,
}

impl Peers {
    pub(crate) fn new(cx: &Context) -> Self {
        Self {
            routes: Routes::default(),
            leafs: Leafs::default(),
            gateways: Gateways::new(cx.seed),
            resolvers: ResolverLinks::default(),
        }
    }
}

/// Flow control: how much work a turn does, and which connections wait.
pub(crate) struct Flow {
    pub(crate) budget: Budget,
    /// Spreads the opening and closing of many connections over several turns.
    pub(crate) churn: Churn,
    pub(crate) backpressure: Backpressure,
    pub(crate) memory_limit: MemoryLimit,
}

impl Flow {
    pub(crate) fn new() -> Self {
        Self {
            budget: Budget::new(),
            churn: Churn::default(),
            backpressure: Backpressure::default(),
            memory_limit: MemoryLimit::default(),
        }
    }
}

/// The subscribers inside the server, with the messages that wait for them.
pub(crate) struct Services {
    pub(crate) jetstream_host: JetStreamHost,
    pub(crate) mqtt: MqttState,
}

impl Services {
    pub(crate) fn new(cx: &Context) -> Self {
        let replicas = if cx.options.routes.enabled { 3 } else { 1 };
        let mqtt = MqttState::new(replicas, &cx.options.server_name);
        Self { jetstream_host: JetStreamHost::default(), mqtt }
    }
}
