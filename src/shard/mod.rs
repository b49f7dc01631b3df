//! One shard's core, sans-io: completions in, operations out.
//!
//! The engine knows no ring and no clock: completions and the time come in, operations collect in
//! [`Engine::take_ops`]. Its parts are borrowed side by side. Each has a module, which alone knows the fields of
//! its part and adds the functions that need others, too. In the order of a message:
//!
//! | module | job |
//! |---|---|
//! | `accept`, `proxied`, `handshakes`, `websocket`, `login`, `callouts` | a connection, until it may speak |
//! | `receive`, `read`, `budget` | bytes, cut into operations and shared out over turns |
//! | `publish`, `pipeline`, `mappings` | a message on its way to its recipients |
//! | `subscribe`, `shadows`, `interest` | subscriptions, and what others are told of them |
//! | `imports`, `services`, `request_info`, `answers` | requests to other accounts, and their answers |
//! | `backpressure` | slow recipients, and the publishers that wait for them |
//! | `flush`, `close` | bytes that leave, and connections that end |
//! | `mqtt` | clients that speak MQTT |
//! | `shard_messages`, `commands`, `events` | other shards and the control plane |
//!
//! Invariant: a connection's link and its session stand in the same slot. A slot is freed only when nothing is
//! in flight on its socket and nothing in the tables names it.

mod accept;
mod answers;
mod backpressure;
mod barrier;
mod budget;
mod callouts;
mod client_log;
mod close;
mod commands;
mod context;
mod dials;
mod dispatch;
pub mod event_loop;
mod events;
mod expiry;
mod flush;
mod handshakes;
mod imports;
mod interest;
mod internal;
mod jetstream_inbox;
mod latency;
mod login;
mod mappings;
mod message_traces;
mod options;
mod permissions;
mod pipeline;
mod proxied;
mod publish;
mod read;
mod receive;
mod recheck;
mod relay;
mod replies;
mod report;
mod request_info;
mod requests;
mod services;
mod shadows;
mod shard_messages;
mod storing;
mod subscribe;
mod tallies;
mod teardown;
mod timers;
mod trace;
mod websocket;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use ring::{Completion, Op, Outcome, Time, Token};

use crate::base::ids::AccountId;
use crate::base::report::{ConnectionReport, MessageTrace};
use crate::base::stats::Counters;
use crate::conn::gateway::{GatewayEvent, Gateways};
use crate::conn::leaf::{HubEvent, Leafs};
use crate::conn::mqtt::MqttState;
use crate::conn::peer::InterestTables;
use crate::conn::route::{RouteEvent, Routes};
use crate::conn::{self, EngineOptions, SessionTable};
use crate::routing::mailbox::{Inbound, Mailboxes};
use crate::routing::outbound::LinkTable;
use crate::routing::router::{Delivered, Router};

pub use callouts::{CalloutOutcome, CalloutRequest};
pub use events::{ClientChange, ClientEvent};
pub use handshakes::{HandshakeStep, HandshakeStepDone, Rate, ShakeHands};
pub use internal::{CALLOUT_ANSWERS, InternalCommand, Scope};
pub use options::{ClientCommand, HashRequest, HashWaiter, ShardCommand, Shared};

/// An event that a shard reports to the control plane.
#[derive(Debug)]
pub enum ShardEvent {
    /// Something happened to a route.
    Route(RouteEvent),
    /// Something happened to a hub of which this server is a leaf node.
    Hub {
        /// The hub's place among all of them.
        place: usize,
        /// The event.
        event: HubEvent,
    },
    /// Something happened to a gateway.
    Gateway(GatewayEvent),
    /// Messages that the control plane wanted.
    Deliveries(Inbound<Delivered>),
    /// These accounts have more clients now, or fewer.
    Accounts(BTreeSet<AccountId>),
    /// Clients came and went, and a subscriber wants to know.
    Clients(Inbound<ClientEvent>),
    /// A service is to decide about a client; exactly one answer must come.
    Callout(Box<CalloutRequest>),
    /// Ways of messages that subscribers want to hear of.
    Traces(Inbound<MessageTrace>),
}

/// How a shard tells the control plane something; it does not wait.
pub type EventSink = Box<dyn Fn(ShardEvent) + Send>;

/// See the module's documentation.
pub struct Engine {
    options: Arc<EngineOptions>,
    shared: Arc<Shared>,
    /// When this turn began.
    now: Time,
    seed: u64,
    random: fastrand::Rng,
    /// Operations that the ring gets when the turn ends.
    ops: Vec<(Token, Op)>,
    links: LinkTable,
    sessions: SessionTable,
    router: Router,
    mail: Mailboxes<ShardCommand>,
    incoming: shard_messages::Incoming,
    memory: read::ReadMemory,
    heard: read::Heard,
    starved: receive::Starved,
    budget: budget::Budget,
    teardowns: teardown::Teardowns,
    backpressure: backpressure::Backpressure,
    sends: flush::Sends,
    interest: InterestTables,
    leafs: Leafs,
    gateways: Gateways,
    routes: Routes,
    dials: dials::Dials,
    barriers: barrier::Barriers,
    relays: relay::Relays,
    imports: imports::Imports,
    answers: answers::AwaitedAnswers,
    requests: requests::Requests,
    storing: storing::Storing,
    traces: message_traces::MessageTraces,
    mqtt: MqttState,
    /// Subscriptions of the server itself.
    internal_subscriptions: usize,
    events: events::PendingEvents,
    closed: VecDeque<ConnectionReport>,
    rechecks: recheck::Rechecks,
    /// Clients about whom a service was asked, and has not answered.
    callouts: usize,
    handshakes: handshakes::Handshakes,
    proxied: proxied::Proxied,
    upgrades: websocket::Upgrades,
    timers: timers::Timers,
    accepting: accept::Accepting,
    tallies: tallies::Tallies,
    counters: Counters,
    latency: latency::Latencies,
    log_throttle: client_log::LogThrottle,
}

impl Engine {
    /// An engine without clients.
    #[must_use]
    pub fn new(
        options: Arc<EngineOptions>,
        shared: Arc<Shared>,
        mail: Mailboxes<ShardCommand>,
        hashing: SyncSender<HashRequest>,
        seed: u64,
        now: Time,
    ) -> Self {
        let mut router = Router::new(
            backpressure::marks(&options.outbound),
            Arc::clone(&options.accounts),
            seed,
        );
        options.apply_to(&mut router);
        router.set_cached(options.sublist_cache);
        let copies = if options.routes.enabled { 3 } else { 1 };
        Self {
            options,
            shared,
            now,
            seed,
            random: fastrand::Rng::with_seed(seed.rotate_left(17)),
            ops: Vec::new(),
            links: LinkTable::default(),
            sessions: SessionTable::default(),
            router,
            mail,
            incoming: shard_messages::Incoming::default(),
            memory: read::ReadMemory::default(),
            heard: read::Heard::default(),
            starved: receive::Starved::default(),
            budget: budget::Budget::new(),
            teardowns: teardown::Teardowns::default(),
            backpressure: backpressure::Backpressure::new(now),
            sends: flush::Sends::default(),
            interest: InterestTables::new(seed),
            leafs: Leafs::default(),
            gateways: Gateways::new(seed),
            routes: Routes::default(),
            dials: dials::Dials::default(),
            barriers: barrier::Barriers::default(),
            relays: relay::Relays::default(),
            imports: imports::Imports::default(),
            answers: answers::AwaitedAnswers::default(),
            requests: requests::Requests::default(),
            storing: storing::Storing::default(),
            traces: message_traces::MessageTraces::default(),
            mqtt: MqttState::new(copies, seed),
            internal_subscriptions: 0,
            events: events::PendingEvents::default(),
            closed: VecDeque::new(),
            rechecks: recheck::Rechecks::new(seed, hashing),
            callouts: 0,
            handshakes: handshakes::Handshakes::new(seed),
            proxied: proxied::Proxied::default(),
            upgrades: websocket::Upgrades::new(seed),
            timers: timers::Timers::new(now),
            accepting: accept::Accepting::default(),
            tallies: tallies::Tallies::default(),
            counters: Counters::default(),
            latency: latency::Latencies::default(),
            log_throttle: client_log::LogThrottle::default(),
        }
    }

    /// A turn begins; what it handles came in at `arrived_at` at the latest.
    pub fn begin_turn(&mut self, now: Time, arrived_at: Time) {
        self.now = now;
        self.mail.now = now;
        self.router.now = now;
        self.latency.begin_turn(arrived_at);
        self.counters.turns += 1;
        self.heard = read::Heard::default();
        self.continue_teardowns();
        conn::route::decode_deferred(self);
    }

    /// Something that was pushed has come back.
    pub fn complete(&mut self, completion: Completion) {
        let Completion { token, outcome } = completion;
        match outcome {
            Outcome::Received { bytes } if self.is_bulk(token) => {
                self.budget.postpone(token, bytes);
            }
            Outcome::Received { bytes } => self.received(token, &bytes),
            Outcome::ReceiveEnded { reason } => self.receive_ended(token, reason),
            Outcome::Sent { batch, bytes, error, copied, timely } => {
                self.sent(token, flush::Sent { batch, bytes, error, copied, timely });
            }
            Outcome::Writable => self.has_room(token),
            Outcome::Connected { socket } => self.connected(token, Ok(socket)),
            Outcome::ConnectFailed { error } => self.connected(token, Err(error)),
            Outcome::File(outcome) => self.file_completed(token, outcome),
            Outcome::Accepted { .. } | Outcome::AcceptEnded { .. } => {}
        }
    }

    /// The turn's work is done: bytes that it queued leave, and clients that may go on go on. A clock is
    /// read to measure what sealing costs, and for nothing else. Bulk and streams may be left for the next turn.
    pub fn end_turn(&mut self, clock: &dyn Fn() -> Time) {
        let gives_way = self.gives_way();
        if !gives_way {
            self.serve_waiting();
        }
        self.expire();
        if !gives_way {
            self.run_jetstream();
        }
        // MQTT sessions publish next, and must not be paused for the previous publisher.
        self.router.load.clear();
        conn::mqtt::process_responses(self);
        conn::mqtt::finish_disconnects(self);
        self.settle_overflowed();
        self.resume_paused();
        self.rearm_starved();
        self.emit_events();
        self.sync_interest();
        self.ping_for_barriers();
        self.flush(clock);
        let is_waiting = self.mail.flush();
        self.incoming.note_waiting(is_waiting);
    }

    /// The operations that the turn asked for; the vector keeps its memory here.
    pub fn take_ops(&mut self) -> &mut Vec<(Token, Op)> {
        &mut self.ops
    }

    /// How long the next turn may wait.
    #[must_use]
    pub fn wait(&self) -> Duration {
        /// Nothing is so far away that a turn now and then would hurt.
        const LONGEST: Duration = Duration::from_secs(60);
        if !self.is_at_rest() || self.sends.is_awaited() || self.accepting.is_closing() {
            return Duration::ZERO;
        }
        let deadlines = [self.timers.next_deadline(), self.storing.next_deadline()];
        let timer = deadlines.into_iter().flatten().min().map_or(LONGEST, |at| at - self.now);
        timer.min(self.backpressure.tick().unwrap_or(LONGEST))
    }

    /// Whether nothing is left for another turn; what is left may come up after its part of a turn's end.
    fn is_at_rest(&self) -> bool {
        let is_read = self.incoming.is_at_rest()
            && self.routes.is_at_rest()
            && self.starved.is_empty()
            && self.budget.is_empty()
            && self.teardowns.is_empty()
            && self.storing.is_at_rest()
            && self.mqtt.is_at_rest()
            && self.router.settled.is_empty()
            && self.backpressure.is_at_rest();
        let is_told =
            self.events.is_empty() && self.leafs.is_at_rest() && self.gateways.is_at_rest();
        is_read && is_told && !self.barriers.is_asked() && !self.links.has_dirty()
    }

    /// Whether the shard was told to end, and has.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.accepting.is_ending() && self.links.is_empty() && self.storing.is_durable()
    }

    /// A turn's work is done and handed to the ring, at `clock`.
    pub fn measure_turn(&mut self, clock: Time) {
        self.latency.end_turn(self.now, clock);
    }

    /// Takes over what the ring has counted.
    pub fn note_ring(&mut self, ring: &ring::Counters) {
        self.counters.spins = ring.spins;
        self.counters.sleeps = ring.sleeps;
        self.counters.spin_backoffs = ring.spin_backoffs;
        self.counters.enters = ring.enters;
    }

    /// An accept ended with an error.
    pub fn note_accept_error(&mut self) {
        self.counters.accept_errors += 1;
    }
}
