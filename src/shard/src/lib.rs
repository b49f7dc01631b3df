//! A shard: one thread's event loop, and the connections that it serves.
//!
//! [`event_loop::Shard`] drives the ring, and one iteration of its loop is a *turn*. [`Engine`] is
//! sans-io, so it runs unchanged in simulations: a turn is [`Engine::begin_turn`], one
//! [`Engine::complete`] per completion, and [`Engine::end_turn`], after which
//! [`Engine::take_ops`] holds the operations to submit. The control plane sends
//! [`ShardCommand`]s and receives [`ShardEvent`]s.
//!
//! | module | responsibility |
//! |---|---|
//! | `dispatch` | selects the protocol of a connection |
//! | `protocols` | one driver per protocol, which feeds a state machine of [`ringmesh_conn`] |
//! | `handshake`, `auth` | connection setup and authentication |
//! | `io` | reads, writes and closes |
//! | `scheduling` | the budget of a turn, backpressure and timers |
//! | `pipeline` | the publish path |
//! | `imports` | requests, responses and streams that cross accounts |
//! | `subscriptions` | subscriptions, interest propagation and barriers |
//! | `jetstream` | hosts JetStream as an internal subscriber |
//! | `mailbox`, `control` | messages from other shards and from the control plane |
//! | `telemetry` | logs, traces and monitoring reports |
//!
//! In `imports`, `scheduling` and `telemetry`, state and decisions belong to types that borrow only
//! the tables they need and return what should happen. Each has a `driver` module, the only one
//! that knows the engine, which carries that out.
//!
//! Without the Cargo feature `jetstream` or `mqtt`, a small `absent.rs` takes the place of the
//! module of that name. Nothing else in the crate depends on the features.
//!
//! Publishing, closing and resuming are re-entrant: each can run other handlers and close any
//! connection. Look a connection up again after such a call.
//!
//! Invariant: a connection's link and session have the same slot. A slot is freed only when no
//! operation is in flight on its socket and no table refers to it.

#![forbid(unsafe_code)]
#![cfg_attr(
    not(feature = "mqtt"),
    allow(dead_code, unused_imports, reason = "some items serve only JetStream or MQTT")
)]

mod auth;
mod control;
mod dispatch;
pub mod event_loop;
mod handshake;
mod imports;
mod io;
#[cfg_attr(not(feature = "jetstream"), path = "jetstream/absent.rs")]
mod jetstream;
mod mailbox;
mod pipeline;
mod protocols;
mod scheduling;
mod subscriptions;
mod telemetry;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use protocols::gateway::Gateways;
use protocols::route::Routes;
use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_base::report::MessageTrace;
use ringmesh_base::secrets::Secrets;
use ringmesh_base::stats::Counters;
use ringmesh_base::system::ClientEvent;
use ringmesh_conn::gateway::GatewayEvent;
use ringmesh_conn::leaf::{HubEvent, Leafs};
use ringmesh_conn::peer::InterestTables;
use ringmesh_conn::route::RouteEvent;
use ringmesh_conn::{EngineOptions, SessionTable};
use ringmesh_ring::{Clocks, Completion, Op, Outcome, RegisteredPool, Time, Token, WallTime};
use ringmesh_routing::mailbox::{Inbound, Mailboxes};
use ringmesh_routing::outbound::LinkTable;
use ringmesh_routing::router::{Delivered, Router};

pub use auth::callout::{CalloutOutcome, CalloutRequest};
pub use auth::lookup::AccountRequest;
pub use control::internal_client::{
    CALLOUT_RESPONSES, DASHBOARD_MESSAGES, InternalCommand, LOOKUP_RESPONSES,
};
pub use control::messages::{HashRequest, HashWaiter, JetStreamOpener, ShardCommand, Shared};
pub use handshake::descriptors::{DescriptorReserve, ReservePolicy};
pub use handshake::tls::{HandshakeOffload, HandshakeRate, HandshakeStep, HandshakeStepDone};
pub use jetstream::JetStream;

/// The token of timers and operations that belong to no connection.
const NO_CONNECTION: Token = Token::new(u32::MAX, 1);

/// An event that a shard reports to the control plane.
#[derive(Debug)]
pub enum ShardEvent {
    /// A route event.
    Route(RouteEvent),
    /// An event of an outbound leaf node connection.
    Hub {
        /// The [index](ringmesh_conn::leaf::Hub::index) of the remote.
        index: usize,
        /// The event.
        event: HubEvent,
    },
    /// A gateway event.
    Gateway(GatewayEvent),
    /// Messages for the control plane's subscriptions.
    Deliveries(Inbound<Delivered>),
    /// Accounts whose connection count has changed.
    Accounts(BTreeSet<AccountId>),
    /// Client connects and disconnects.
    Clients(Inbound<ClientEvent>),
    /// An auth callout request, which gets exactly one result unless its login is abandoned.
    Callout(Box<CalloutRequest>),
    /// A request for an account that is not known yet.
    Account(Box<AccountRequest>),
    /// A connection has closed while it waited for a callout or an account.
    LoginAbandoned(ShardId, Token),
    /// An account that JetStream needs, by its public key. There is no response.
    MissingAccount(Box<str>),
    /// Completed message traces.
    Traces(Inbound<MessageTrace>),
}

/// Sends an event to the control plane without blocking.
pub type EventSink = Box<dyn Fn(ShardEvent) + Send>;

/// The state of a shard, without I/O.
pub struct Engine {
    options: Arc<EngineOptions>,
    shared: Arc<Shared>,
    /// When this turn began.
    now: Time,
    /// The date of `now`.
    wall: WallTime,
    /// The secret key of hash tables whose keys peers choose.
    seed: u64,
    /// For choices that peers may predict.
    random: fastrand::Rng,
    secrets: Secrets,
    /// Operations to submit at the end of the turn.
    ops: Vec<(Token, Op)>,
    links: LinkTable,
    sessions: SessionTable,
    router: Router,
    mail: Mailboxes<ShardCommand>,
    incoming: mailbox::Incoming,
    memory: io::read::ReadMemory,
    input_sources: io::read::InputSources,
    starved: io::receive::Starved,
    budget: scheduling::budget::Budget,
    churn: scheduling::churn::Churn,
    teardowns: subscriptions::teardown::Teardowns,
    backpressure: scheduling::backpressure::Backpressure,
    memory_limit: scheduling::memory_limit::MemoryLimit,
    sends: io::flush::Sends,
    interest: InterestTables,
    leafs: Leafs,
    gateways: Gateways,
    routes: Routes,
    dials: handshake::dial::Dials,
    barriers: subscriptions::cluster_barrier::Barriers,
    own_fences: subscriptions::fences::OwnFences,
    relays: subscriptions::shard_barrier::Relays,
    watches: subscriptions::watches::Watches,
    imports: imports::Imports,
    requests: pipeline::no_responders::Requests,
    jetstream_host: jetstream::JetStreamHost,
    traces: pipeline::message_trace::MessageTraces,
    mqtt: protocols::mqtt::MqttState,
    /// The number of internal subscriptions.
    internal_subscriptions: usize,
    events: control::events::PendingEvents,
    rechecks: auth::reload::Rechecks,
    handshakes: handshake::tls::Handshakes,
    proxied: handshake::proxy_protocol::Proxied,
    upgrades: handshake::websocket::Upgrades,
    timers: scheduling::timers::Timers,
    accepting: handshake::accept::Accepting,
    descriptors: handshake::descriptors::DescriptorGuard,
    account_counters: telemetry::account_stats::AccountCounters,
    counters: Counters,
    telemetry: telemetry::Telemetry,
}

impl Engine {
    /// An engine without clients.
    #[must_use]
    pub fn new(
        options: Arc<EngineOptions>,
        shared: Arc<Shared>,
        mail: Mailboxes<ShardCommand>,
        hashing: Sender<HashRequest>,
        mut secrets: Secrets,
        clocks: Clocks,
    ) -> Self {
        let Clocks { now, wall } = clocks;
        let seed = secrets.number();
        let mut router = Router::new(
            ringmesh_conn::watermarks::marks(&options.outbound),
            Arc::clone(&options.accounts),
            seed,
        );
        router.seed_choices(secrets.number());
        options.apply_to(&mut router);
        router.set_cached(options.sublist_cache);
        let replicas = if options.routes.enabled { 3 } else { 1 };
        let mqtt = protocols::mqtt::MqttState::new(replicas, &options.server_name);
        Self {
            options,
            shared,
            now,
            wall,
            seed,
            random: fastrand::Rng::with_seed(secrets.number()),
            secrets,
            ops: Vec::new(),
            links: LinkTable::default(),
            sessions: SessionTable::default(),
            router,
            mail,
            incoming: mailbox::Incoming::default(),
            memory: io::read::ReadMemory::default(),
            input_sources: io::read::InputSources::default(),
            starved: io::receive::Starved::default(),
            budget: scheduling::budget::Budget::new(),
            churn: scheduling::churn::Churn::default(),
            teardowns: subscriptions::teardown::Teardowns::default(),
            backpressure: scheduling::backpressure::Backpressure::new(now),
            memory_limit: scheduling::memory_limit::MemoryLimit::default(),
            sends: io::flush::Sends::default(),
            interest: InterestTables::new(seed),
            leafs: Leafs::default(),
            gateways: Gateways::new(seed),
            routes: Routes::default(),
            dials: handshake::dial::Dials::default(),
            barriers: subscriptions::cluster_barrier::Barriers::default(),
            own_fences: subscriptions::fences::OwnFences::default(),
            relays: subscriptions::shard_barrier::Relays::default(),
            watches: subscriptions::watches::Watches::default(),
            imports: imports::Imports::default(),
            requests: pipeline::no_responders::Requests::default(),
            jetstream_host: jetstream::JetStreamHost::default(),
            traces: pipeline::message_trace::MessageTraces::default(),
            mqtt,
            internal_subscriptions: 0,
            events: control::events::PendingEvents::default(),
            rechecks: auth::reload::Rechecks::new(seed, hashing),
            handshakes: handshake::tls::Handshakes::new(seed),
            proxied: handshake::proxy_protocol::Proxied::default(),
            upgrades: handshake::websocket::Upgrades::new(seed),
            timers: scheduling::timers::Timers::new(now),
            accepting: handshake::accept::Accepting::default(),
            descriptors: handshake::descriptors::DescriptorGuard::default(),
            account_counters: telemetry::account_stats::AccountCounters::default(),
            counters: Counters::default(),
            telemetry: telemetry::Telemetry::default(),
        }
    }

    /// Both clocks, as of the beginning of this turn.
    const fn clocks(&self) -> Clocks {
        Clocks { now: self.now, wall: self.wall }
    }

    /// Starts a turn. Latencies are measured from `arrived_at`.
    pub fn begin_turn(&mut self, clocks: Clocks, arrived_at: Time) {
        let Clocks { now, wall } = clocks;
        self.now = now;
        self.wall = wall;
        self.mail.now = now;
        self.router.now = now;
        self.router.load.now = now;
        self.telemetry.latency.begin_turn(arrived_at);
        self.counters.turns += 1;
        self.input_sources = io::read::InputSources::default();
        self.churn.begin_turn(self.bulk_work());
        self.continue_teardowns();
        protocols::route::decode_deferred(self);
    }

    /// Handles a completion from the ring.
    pub fn complete(&mut self, completion: Completion) {
        let Completion { token, outcome } = completion;
        if let Outcome::Received { bytes } = &outcome {
            self.note_receive(token, bytes.len());
        }
        match outcome {
            Outcome::Received { bytes } if self.is_bulk(token) => {
                self.budget.postpone(token, bytes);
            }
            Outcome::Received { bytes } => self.received(token, &bytes),
            Outcome::ReceiveEnded { reason } => self.receive_ended(token, reason),
            Outcome::Sent { batch, bytes, error, copied, timely } => {
                self.sent(token, io::flush::Sent { batch, bytes, error, copied, timely });
            }
            Outcome::Writable => self.on_writable(token),
            Outcome::Connected { socket } => self.connected(token, Ok(socket)),
            Outcome::ConnectFailed { error } => self.connected(token, Err(error)),
            Outcome::File(outcome) => self.file_completed(token, outcome),
            Outcome::Accepted { .. } | Outcome::AcceptEnded { .. } => {}
        }
    }

    /// Ends a turn: runs deferred work and timers, resumes publishers and flushes. Bulk input and
    /// JetStream may be left for the next turn. `clock` only measures transport encoding.
    pub fn end_turn(&mut self, clock: &dyn Fn() -> Time) {
        let should_yield = self.should_yield();
        if !should_yield {
            self.continue_churn();
            self.serve_waiting();
        }
        self.expire();
        self.router.balancer.sweep(self.now);
        if !should_yield || self.jetstream_host.is_overdue(self.now) {
            self.run_jetstream();
        }
        // MQTT sessions publish next, and must not be paused for the previous publisher.
        self.router.load.clear();
        protocols::mqtt::process_responses(self);
        protocols::mqtt::finish_disconnects(self);
        self.close_overflowed();
        self.enforce_memory_limit();
        self.resume_paused();
        self.rearm_starved();
        self.emit_events();
        self.update_watches();
        self.sync_interest();
        self.ping_for_barriers();
        self.flush(clock);
        let had_backlog = self.mail.has_backlog();
        let is_waiting = self.mail.flush();
        if had_backlog && !self.mail.has_backlog() {
            self.backpressure.note_progress();
        }
        self.incoming.set_outbox_blocked(is_waiting);
    }

    /// The operations to submit. Drain the vector, so that its capacity is reused.
    pub fn take_ops(&mut self) -> &mut Vec<(Token, Op)> {
        &mut self.ops
    }

    /// How long the next turn may wait.
    #[must_use]
    pub fn wait(&self) -> Duration {
        /// The maximum sleep.
        const LONGEST: Duration = Duration::from_secs(60);
        if !self.is_idle() || self.sends.is_awaited() || self.accepting.is_closing() {
            return Duration::ZERO;
        }
        let deadlines =
            [self.timers.next_deadline(self.clocks()), self.jetstream_host.next_deadline()];
        let deadlines = deadlines
            .into_iter()
            .chain([self.mqtt.next_deadline(), self.router.balancer.next_sweep()])
            .chain([self.watches.next_deadline()]);
        let timer = deadlines.flatten().min().map_or(LONGEST, |at| at - self.now);
        let is_polling = self.backpressure.is_awaited() || self.holds_much_memory();
        if is_polling { timer.min(scheduling::TICK) } else { timer }
    }

    /// Whether no work is pending. A late stage of `end_turn` can create work for an earlier one.
    fn is_idle(&self) -> bool {
        let is_read = self.incoming.is_idle()
            && self.routes.is_idle()
            && self.starved.is_empty()
            && self.budget.is_empty()
            && self.churn.is_empty()
            && self.teardowns.is_empty()
            && self.jetstream_host.is_idle(self.backpressure.full_routes())
            && self.mqtt.is_idle()
            && self.backpressure.is_idle();
        let is_sent = self.events.is_empty() && self.leafs.is_idle() && self.gateways.is_idle();
        is_read && is_sent && !self.barriers.has_waiters() && !self.links.has_dirty()
    }

    /// Whether shutdown is complete.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.accepting.is_shutting_down()
            && self.links.is_empty()
            && self.churn.is_empty()
            && self.jetstream_host.has_ended()
    }

    /// Records the duration of a turn that ended at `clock`.
    pub(crate) fn measure_turn(&mut self, clock: Time) {
        self.telemetry.latency.end_turn(self.now, clock);
        self.budget.note_turn_length(clock - self.now);
    }

    /// Copies the ring's counters.
    pub(crate) fn note_ring(&mut self, ring: &ringmesh_ring::Counters) {
        self.counters.spins = ring.spins;
        self.counters.sleeps = ring.sleeps;
        self.counters.spin_backoffs = ring.spin_backoffs;
        self.counters.enters = ring.enters;
        self.counters.fixed_buffer_sends = ring.fixed_sends;
        self.counters.fallback_sends = ring.fallback_sends;
        self.counters.fixed_buffer_writes = ring.fixed_writes;
    }

    /// Uses the ring's pool for large payloads and WAL blocks.
    fn set_registered_pool(&mut self, pool: RegisteredPool) {
        self.jetstream_host.set_registered_pool(&pool);
        self.links.pool.registered.set_pool(pool);
    }

    /// Counts an accept error.
    pub(crate) fn note_accept_error(&mut self) {
        self.counters.accept_errors += 1;
    }
}
