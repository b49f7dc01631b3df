//! JetStream on one shard (event loop thread): a replication node, the streams that it leads, and
//! the routing of API requests. A standalone server runs the same code as a cluster.
//!
//! A client can send an API request to any server, but the request must be handled by a leader: the
//! leader of its stream, or the metadata leader. Either may be on another shard or server.
//!
//! A server's first shard receives the API requests of its clients, and has a replica of the
//! catalog. `frontend` keeps the requests in order and chooses each one's destination. `calls`
//! finds that leader, retries and times out. At the leader, `metadata` decides a change of the
//! catalog, or `replicas` passes the request to its stream. `responses` returns the result to the
//! server that asked.
//!
//! | module | role | shard |
//! |---|---|---|
//! | `subscriptions`, `frontend`, `rescue` | receive API requests and route them | first |
//! | `metadata`, `definitions`, `admin`, `gather` | the metadata leader's API | first |
//! | `replicas` | starts and stops streams, and serves their requests | all |
//! | `gets`, `recent_puts` | admit direct gets while a replica is current enough | all |
//! | `calls`, `responses`, `transport` | requests and replies between shards and servers | all |
//! | `scheduler`, `window` | which account sends to a server next, and how much | all |
//! | `extension` | whether a leaf node joins its hub's JetStream, and for which accounts | all |
//! | `nats_servers` | whether nats-server members store the cluster's streams | first |
//! | `missing_accounts` | loads accounts from an on-demand resolver | all |
//! | `deleted_accounts` | deletes the memory streams of deleted accounts | first |
//! | `surveys` | what an account stores on all servers, to enforce its cluster-wide limits | all |
//! | `leaderless` | what account info reports of streams without a leader | first |
//! | `usage`, `view`, `report`, `metrics`, `alerts` | accounting and monitoring | all |

mod admin;
mod alerts;
mod calls;
mod consumer_backup;
mod context;
mod definitions;
mod deleted_accounts;
mod deletion;
mod dispatch;
mod envelope;
mod extension;
mod frontend;
mod gather;
mod gets;
mod index;
mod leaderless;
mod listing;
mod memory;
mod metadata;
mod metrics;
mod missing_accounts;
mod nats_servers;
mod operations;
mod recent_puts;
mod replicas;
mod report;
mod rescue;
mod responses;
mod scheduler;
mod send;
mod stranded;
mod subscriptions;
mod surveys;
mod transport;
mod usage;
mod view;
mod window;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};

use bytes::Bytes;
use ringmesh_base::memory::{MemoryShare, StateMemory};
use ringmesh_base::secrets::Secrets;
use ringmesh_replication::{Limits, Node, OpenError, Profile, Topology};
use ringmesh_ring::{Clocks, FileOutcome, Op, Time, Token};
use ringmesh_storage::{FileReads, Health};

use self::calls::Calls;
pub(crate) use self::consumer_backup::BYTES_MAX as CONSUMER_BACKUP_BYTES_MAX;
use self::context::Context;
pub(crate) use self::definitions::spec_of;
use self::dispatch::Handlers;
use self::extension::{Access, Extender};
use self::nats_servers::NatsServers;
use self::recent_puts::RecentPuts;
pub use self::responses::BarrierScope;
use self::responses::Responses;
pub use self::send::SealedStore;
use self::subscriptions::Subscriptions;
use self::transport::Transport;

use ringmesh_auth::account::Accounts;
use ringmesh_base::hist::Hist;
use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_base::jetstream::ExtensionStatus;
use ringmesh_base::jetstream::{DirectGets, JetStreamOptions, Peers};
use ringmesh_base::report::{
    JetStreamReport, JetStreamRequest, MetricsPage, MetricsRequest, Stage,
};
use ringmesh_routing::router::{Delivered, Message, Outcome, RemoteTarget, fence};

use self::usage::Reporter;
use super::bus::{MessageBus, Subscription};
use super::ledger::SharedUsage;
use super::overload::StreamBacklog;
use super::quotas::{Quotas, SharedQuotas};
use super::shortage::{self, Shortage};
use super::stream::config::Retention;
use super::streams::Streams;

/// The highest level of disk and wire formats that this version supports. A change that the
/// previous release cannot read raises it, and is written only once [`Node::format_level`] has
/// reached it. `docs/internals/replication.md` lists the levels.
pub const FORMAT_LEVEL: u32 = 1;

/// The least that a shard may have in flight to replicas that are catching up. This also limits the
/// size of a snapshot chunk, and when the window is full each chunk takes a round trip.
const CATCHUP_BYTES_MIN: u64 = 4096;

/// The bytes of replicated entries that a replica may apply per unit of work. Receiving costs one
/// unit per byte, so a shard applies entries faster than it can receive them.
const APPLIED_BYTES_PER_WORK: u64 = 2;
/// The bytes that a replica may apply in one iteration of the event loop, however low its limit of
/// work is.
const APPLIED_BYTES_MIN: u64 = 4096;

/// What the shards of one server share.
#[derive(Debug)]
pub struct SharedState {
    shards: u16,
    boot_id: u64,
    supported_format_level: u32,
    usage: Arc<SharedUsage>,
    quotas: Arc<SharedQuotas>,
    /// By how much the [spare share](memory) is below its full size.
    yielded_bytes: AtomicUsize,
    /// The server takes the API requests of its clients. In a cluster that it shares with
    /// nats-server, it may leave them to those servers; see `update_participation`.
    serves_api: AtomicBool,
    /// How many shards have finished re-encrypting their store with the current key.
    reencrypted: AtomicU16,
    /// This server may found a new JetStream cluster. If not, it can only join an existing cluster.
    may_found: AtomicBool,
    /// This server is a leaf node, and since its start a hub has let it extend the hub's JetStream.
    has_hub: AtomicBool,
    /// Some shard has stopped its streams, because the server is shutting down.
    is_stopping: AtomicBool,
    recent_puts: Arc<RecentPuts>,
}

impl SharedState {
    /// The state of a server with this many shards. `boot_id` is random for every start.
    #[must_use]
    pub fn new(shards: u16, boot_id: u64) -> Arc<Self> {
        Self::with_format_level(shards, boot_id, FORMAT_LEVEL)
    }

    /// Like [`new`](Self::new), for a server that poses as another version in a test of upgrades.
    #[must_use]
    pub fn with_format_level(shards: u16, boot_id: u64, supported_format_level: u32) -> Arc<Self> {
        Arc::new(Self {
            shards,
            boot_id,
            supported_format_level,
            usage: Arc::default(),
            quotas: Arc::default(),
            yielded_bytes: AtomicUsize::new(0),
            serves_api: AtomicBool::new(true),
            reencrypted: AtomicU16::new(0),
            may_found: AtomicBool::new(true),
            has_hub: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            recent_puts: Arc::default(),
        })
    }

    /// Makes an empty server wait for an existing cluster, because it is known to have had data.
    pub fn inhibit_founding(&self) {
        self.may_found.store(false, Ordering::Relaxed);
    }

    /// Records that a hub lets this server extend its JetStream.
    pub fn on_hub_accepted(&self) {
        self.has_hub.store(true, Ordering::Relaxed);
    }

    /// Notes a published message, if its `outcome` shows that it is on its way to a stream's leader
    /// on another server. With `direct_gets: local`, its publisher's next get must not miss it.
    #[inline]
    pub fn note_put(&self, message: &Message<'_>, outcome: &Outcome, now: Time) {
        let mut groups = outcome.groups.iter();
        if self.recent_puts.is_enabled()
            && message.reply.is_some()
            && groups.any(|(to, name)| matches!(to, RemoteTarget::Link(_)) && fence::is_group(name))
        {
            self.recent_puts.note(message, now);
        }
    }

    /// Whether this server takes the API requests of its clients.
    #[must_use]
    pub fn serves_api(&self) -> bool {
        self.serves_api.load(Ordering::Relaxed)
    }
}

/// One shard's part of JetStream.
///
/// The host drives it in turns. In a turn, the host calls [`begin_turn`](Self::begin_turn), passes
/// in the *packets* that JetStream on other shards and servers has sent, calls
/// [`poll`](Self::poll), passes in the messages of clients, and calls [`end_turn`](Self::end_turn).
/// The host then collects the output with the `take_` methods.
///
/// No public method may keep or return a value that is not `Send`; the module `send` says why.
pub struct JetStream {
    ctx: Context,
    handlers: Handlers,
    subscriptions: Subscriptions,
    reporter: Reporter,
    extender: Extender,
    access: Access,
    shared: Arc<SharedState>,
    /// The value of `SharedState::yielded_bytes` for which this shard has sized its caches.
    yielded_bytes: usize,
    nats_servers: NatsServers,
    /// Something has happened since the replication node last ran, so the event loop must not sleep
    /// yet.
    needs_turn: bool,
    fsync_latency: Hist,
    /// The store is encrypted, and may still have data with another key.
    is_reencrypting: bool,
}

impl JetStream {
    /// Takes over the recovered store of a shard. Call [`configure`](Self::configure) next.
    ///
    /// # Errors
    /// If the store's metadata is unusable.
    pub fn open(
        options: Arc<JetStreamOptions>,
        (shared, shard): (Arc<SharedState>, ShardId),
        SealedStore(store): SealedStore,
        cluster: &str,
        (mut secrets, clocks): (Secrets, Clocks),
    ) -> Result<Self, OpenError> {
        let now = clocks.now;
        let (shard, shards) = (u32::from(shard.0), u32::from(shared.shards));
        let catchup_bytes =
            (options.max_outstanding_catchup as u64 / u64::from(shards)).max(CATCHUP_BYTES_MIN);
        let memory = MemoryShare::of(options.memory_budget, shared.shards.into());
        let full = Limits::default();
        let node_options = ringmesh_replication::Options {
            shard,
            shards,
            boot_id: shared.boot_id,
            seed: secrets.number(),
            secret: secrets.number(),
            clustered: options.is_replicated,
            may_observe: options.extends_hub,
            profile: profile(&options, cluster, shared.supported_format_level),
            limits: Limits {
                cache_bytes: memory.scale(full.cache_bytes),
                backlog_bytes: memory.scale(full.backlog_bytes),
                catchup_bytes,
                failure_timeout: options.failure_timeout,
                ..full
            },
        };
        let transport = Transport::new(shard, &options.domain, shared.boot_id);
        let is_reencrypting = options.is_encrypted;
        let mut node = Node::open(node_options, store, now)?;
        let extender = Extender::new(options.extends_hub, &mut node, now);
        let state_memory = StateMemory::of(options.memory_budget);
        let mut streams = Streams::new(options, secrets.fork(), clocks);
        streams.core.quotas = Quotas::new(state_memory, Arc::clone(&shared.quotas));
        streams.core.ledger.share(Arc::clone(&shared.usage));
        let ctx = Context {
            now,
            shards,
            cluster: cluster.into(),
            supported_format_level: shared.supported_format_level,
            node,
            index: index::Index::default(),
            streams,
            transport,
            calls: Calls::new(secrets.number()),
            responses: Responses::new(&mut secrets),
            alerts: alerts::Alerts::default(),
            gets: gets::Gets::default(),
            recent_puts: Arc::clone(&shared.recent_puts),
        };
        let (handlers, subscriptions, reporter) = Default::default();
        Ok(Self {
            ctx,
            handlers,
            subscriptions,
            reporter,
            extender,
            access: Access::default(),
            shared,
            yielded_bytes: 0,
            nats_servers: NatsServers::default(),
            needs_turn: true,
            fsync_latency: Hist::new(),
            is_reencrypting,
        })
    }

    /// Applies the options that a reload can change, the accounts and the cluster name.
    pub fn configure(
        &mut self,
        options: &JetStreamOptions,
        accounts: &Arc<Accounts>,
        cluster: &str,
        bus: &mut dyn MessageBus,
    ) {
        let ctx = &mut self.ctx;
        ctx.cluster = cluster.into();
        ctx.node.set_profile(profile(options, cluster, ctx.supported_format_level));
        ctx.streams.set_limits(options);
        let has_local_gets = options.direct_gets == DirectGets::Local && ctx.is_clustered();
        ctx.node.allow_stale_reads(has_local_gets);
        if has_local_gets {
            ctx.recent_puts.enable(ctx.now);
        }
        self.access.configure(accounts, &options.unconfirmed_accounts);
        self.apply_accounts(bus);
    }

    fn apply_accounts(&mut self, bus: &mut dyn MessageBus) {
        let ctx = &mut self.ctx;
        let accounts = self.access.accounts(&ctx.node);
        let before = Arc::clone(&ctx.streams.core.accounts);
        ctx.with_streams(bus, |streams, bus| streams.set_accounts(&accounts, bus));
        if ctx.address().shard == 0 {
            self.handlers.deleted_accounts.on_accounts_changed(&before, ctx);
        }
        self.handlers.replicas.set_missing_views(ctx);
        self.subscribe(bus);
        self.needs_turn = true;
    }

    fn subscribe(&mut self, bus: &mut dyn MessageBus) {
        let is_stopping = self.handlers.replicas.is_stopping();
        if self.ctx.address().shard == 0 && self.shared.serves_api() && !is_stopping {
            self.subscriptions.update(&self.ctx, bus);
        }
    }

    /// Applies a change in the set of servers that this server is connected to.
    pub fn set_peers(&mut self, peers: Peers, bus: &mut dyn MessageBus) {
        let ctx = &mut self.ctx;
        // While servers of another JetStream domain are connected, API subjects must carry our
        // domain. Drop the API subscriptions, which are made again below with the right prefix.
        if ctx.options().requires_domain_prefix != peers.has_other_domains {
            ctx.with_streams(bus, |streams, bus| {
                streams.require_domain_prefix(peers.has_other_domains, bus)
            });
            self.subscriptions.clear(bus);
        }
        if ctx.address().shard != 0 {
            return;
        }
        let was_seen = self.nats_servers.are_seen();
        self.nats_servers.update(&peers, ctx.node.has_formed());
        if !was_seen && let Some(name) = peers.nats_servers.first() {
            warn_of_nats_server(name, &self.nats_servers, ctx);
        }
        let topology = Topology {
            peers: peers.members.into_iter().collect(),
            absent: peers.absent,
            clusters: peers.clusters.into_iter().collect(),
            has_gateways: peers.has_gateways,
            // Do not found a new JetStream cluster if the streams may be stored elsewhere.
            inhibited: self.nats_servers.are_seen()
                || !self.shared.may_found.load(Ordering::Relaxed),
            // `extender` fills this in.
            has_hub: false,
        };
        self.extender.set_mesh(topology, &mut ctx.node, ctx.now);
        self.update_participation(bus);
        self.subscribe(bus);
        self.needs_turn = true;
    }

    /// Decides whether this server answers API requests. It leaves them to nats-server members of
    /// the cluster, unless the Ringmesh servers have had streams of their own.
    fn update_participation(&mut self, bus: &mut dyn MessageBus) {
        let serves = !self.nats_servers.are_seen() || self.ctx.node.has_history();
        if self.shared.serves_api.swap(serves, Ordering::Relaxed) != serves {
            self.subscriptions.clear(bus);
            self.subscribe(bus);
        }
    }

    /// What leaf node connections need to know of this server's JetStream.
    #[must_use]
    pub fn extension_status(&self) -> ExtensionStatus {
        ExtensionStatus {
            is_observer: self.ctx.node.is_observer(),
            cluster: self.ctx.node.cluster_id(),
        }
    }

    /// Whether this server replicates with others, which expect its heartbeats.
    #[must_use]
    pub fn is_clustered(&self) -> bool {
        self.ctx.is_clustered()
    }

    /// What this server's shards share.
    #[must_use]
    pub fn shared(&self) -> Arc<SharedState> {
        Arc::clone(&self.shared)
    }

    /// Updates the clocks and resets the work budget.
    pub fn begin_turn(&mut self, clocks: Clocks) {
        self.ctx.now = clocks.now;
        self.ctx.streams.begin_turn(clocks);
    }

    /// Limits the [work](ringmesh_base::work) of each part of the following turns: deliveries,
    /// timers, tasks and applying replicated entries.
    pub fn set_work_limit(&mut self, work: u64) {
        self.ctx.streams.core.visits_max = work / ringmesh_base::work::SUBJECT;
        self.ctx.node.set_apply_bytes((work * APPLIED_BYTES_PER_WORK).max(APPLIED_BYTES_MIN));
    }

    /// Whether a message is a packet from another server, which must not queue behind tenants.
    #[must_use]
    pub const fn is_replication(message: &Delivered) -> bool {
        matches!(Subscription::of(message), Subscription::Replication)
    }

    /// Handles a message for which [`is_replication`](Self::is_replication) holds.
    pub fn handle_replication(&mut self, message: Delivered) {
        // Packets have no headers, and this server also receives its own broadcasts. The last two
        // bytes of the body are the CR LF.
        if message.header_len == 0 && !self.ctx.transport.is_echo(&message.subject) {
            let len = message.body.len().saturating_sub(2);
            self.handle_packet(&Bytes::from(message.body).slice(..len));
        }
    }

    /// Handles a packet from [`take_packets`](Self::take_packets) of another shard.
    pub fn handle_packet(&mut self, packet: &Bytes) {
        self.ctx.streams.core.ledger.uncounted_bytes += packet.len() as u64;
        self.ctx.transport.handle_packet(self.ctx.now, packet, &mut self.ctx.node);
    }

    /// Runs timers, and applies what the packets and file completions of this turn allow.
    pub fn poll(&mut self, bus: &mut dyn MessageBus) {
        self.ctx.node.poll(self.ctx.now);
        if self.ctx.address().shard == 0 {
            let has_hub = self.shared.has_hub.load(Ordering::Relaxed);
            self.extender.poll(has_hub, &mut self.ctx.node, self.ctx.now);
        }
        // This server has joined a hub's cluster, which changes the accounts that may use
        // JetStream.
        if self.access.is_stale(&self.ctx.node) {
            self.apply_accounts(bus);
        }
        let ctx = &mut self.ctx;
        let health = ctx.node.store().health();
        ctx.streams.core.margin.must_pause = ctx.node.store().must_pause();
        ctx.streams.core.margin.is_tight = ctx.node.store().is_tight();
        ctx.streams.core.message_bytes_max = ctx.node.store().message_bytes_max();
        // All shards may be in the middle of a turn.
        let shards = u64::from(self.shared.shards);
        ctx.streams.core.available_bytes = ctx.node.store().available_bytes() / shards;
        self.handlers.dispatch(ctx, bus);
        ctx.alerts.set_health(&health);
        alerts::poll(ctx, bus);
        ctx.with_streams(bus, |streams, bus| streams.set_health(health, bus));
        shortage::poll(&ctx.streams.core, &ctx.streams.streams);
        gets::expire(ctx, bus);
        gets::readmit(ctx, bus);
        ctx.with_calls(Calls::expire);
        ctx.responses.expire(ctx.now, &mut ctx.transport);
        self.reporter.poll(ctx, self.shared.is_stopping.load(Ordering::Relaxed));
        if self.nats_servers.are_seen() {
            self.update_participation(bus);
        }
    }

    /// Handles a message from the host's queue of requests and publishes for JetStream. Its body
    /// ends with CR LF.
    pub fn handle(&mut self, message: Delivered, bus: &mut dyn MessageBus) {
        let Self { ctx, handlers, .. } = self;
        match Subscription::of(&message) {
            Subscription::Api => handlers.frontend.handle(message, ctx, bus),
            Subscription::DomainApi => handlers.frontend.handle_prefixed(message, ctx, bus),
            Subscription::Forwarded => handlers.handle_forwarded(message, ctx, bus),
            Subscription::Rescue => rescue::observe(&message, ctx, bus),
            Subscription::Ack(_)
            | Subscription::FlowControl(_)
            | Subscription::Consumer
            | Subscription::DirectGet
            | Subscription::Replication
            | Subscription::Discarded
            | Subscription::DeadLetterAck
            | Subscription::Stream(_)
            | Subscription::Snapshot(_)
            | Subscription::Restore(_)
            | Subscription::MirrorGet(_)
            | Subscription::Upstream(_)
            | Subscription::InterestOnly => return ctx.deliver(message, bus),
        }
        // Dispatch now, so that a request for this shard takes effect before the client's next
        // message.
        handlers.dispatch(ctx, bus);
    }

    /// Whether an idle JetStream can [handle](Self::handle) a message, and end the turn, without
    /// waiting for the disk.
    ///
    /// A read that misses the caches is suspended, and continues in a later turn. A change cannot
    /// be suspended, so the removal of a file stream's message may block to find that message. A
    /// publish can remove messages, and so can a consumer unless the retention is `limits`. So can
    /// any packet that makes a replica apply an entry.
    #[must_use]
    pub fn is_nonblocking(&self, message: &Delivered) -> bool {
        if Self::is_replication(message) {
            let Context { node, gets, .. } = &self.ctx;
            let frame = message.body.strip_suffix(b"\r\n").and_then(Transport::frame_of);
            let may_confirm = |group| gets.is_quickly_confirmed(group);
            return frame.is_some_and(|frame| node.has_only_reads(frame, may_confirm));
        }
        let stream = self.ctx.streams.target_of(message);
        // A busy stream would continue its backlog, which can hold any kind of request.
        let Some(stream) = stream.filter(|stream| !stream.tasks.is_busy) else { return false };
        let has_files = stream.messages.is_durable();
        let may_consume = !has_files || stream.config.retention == Retention::Limits;
        match Subscription::of(message) {
            Subscription::DirectGet | Subscription::MirrorGet(_) => true,
            Subscription::Stream(_) => !has_files,
            Subscription::Ack(_) | Subscription::FlowControl(_) => may_consume,
            // A consumer also takes requests to reset it, which can search the stream by time.
            Subscription::Consumer => {
                may_consume && message.subject.starts_with(b"$JS.API.CONSUMER.MSG.NEXT.")
            }
            Subscription::Api
            | Subscription::DomainApi
            | Subscription::Forwarded
            | Subscription::Rescue
            | Subscription::Replication
            | Subscription::Discarded
            | Subscription::DeadLetterAck
            | Subscription::Snapshot(_)
            | Subscription::Restore(_)
            | Subscription::Upstream(_)
            | Subscription::InterestOnly => false,
        }
    }

    /// Runs `turn`, in which the store reads no file on this thread, not even from the page cache.
    /// The turn must handle only messages that [do not block](Self::is_nonblocking).
    pub fn without_file_reads(&mut self, turn: impl FnOnce(&mut Self)) {
        self.ctx.node.store().set_file_reads(FileReads::Forbidden);
        turn(self);
        self.ctx.node.store().set_file_reads(FileReads::Allowed);
    }

    /// Whether a timer that follows the wall clock is due. After a step of that clock, this can be
    /// earlier than [`next_deadline`](Self::next_deadline) has said.
    #[must_use]
    pub fn has_due_date(&self, clocks: Clocks) -> bool {
        self.ctx.streams.core.calendar.next_deadline(clocks).is_some_and(|at| at <= clocks.now)
    }

    /// Whether a push consumer waits for a subscriber to `subject`.
    #[must_use]
    pub fn awaits_interest(&self, account: AccountId, subject: &[u8]) -> bool {
        self.ctx.streams.core.unbound.on_subject(account, subject).next().is_some()
    }

    /// The subjects for whose subscriber push consumers have begun (1) or ceased (-1) to wait since
    /// the last call.
    pub fn take_awaited_interest(&mut self) -> Vec<(AccountId, Box<[u8]>, i32)> {
        std::mem::take(&mut self.ctx.streams.core.unbound.changes)
    }

    /// Responds with error 429 to a message that was not queued. Its body is not read.
    pub fn reject(&mut self, mut message: Delivered, bus: &mut dyn MessageBus) {
        // A request that another shard or server has forwarded is refused like any API request.
        if Subscription::of(&message) == Subscription::Forwarded {
            message.subscription = Subscription::Api.id();
        }
        if matches!(Subscription::of(&message), Subscription::Api | Subscription::DomainApi) {
            self.ctx.alerts.on_request_rejected();
        }
        self.ctx.with_streams(bus, |streams, bus| streams.reject(&message, bus));
    }

    /// Runs deliveries and tasks, replicates the turn's changes and sends what has committed.
    pub fn end_turn(&mut self, bus: &mut dyn MessageBus) {
        let Self { ctx, handlers, .. } = self;
        ctx.with_streams(bus, |streams, bus| streams.end_turn(bus));
        surveys::request(ctx);
        // `dispatch` handles the events of the replication node, and may give the node new work. So
        // it runs on both sides of `node.end_turn`. Work from the second run needs another turn.
        handlers.dispatch(ctx, bus);
        // A rejected message writes nothing, so the store would not measure the disk again. The
        // shortage schedules the turns for this, about every 2 s.
        if ctx.streams.core.shortages.contains(Shortage::Disk) {
            ctx.node.store().request_probe();
        }
        ctx.node.end_turn(ctx.now);
        self.needs_turn = handlers.dispatch(ctx, bus);
        // Publishes may wait for a probe of the disk that has just ended, with no I/O to follow.
        self.needs_turn |= ctx.streams.core.health == Health::Congested
            && ctx.node.store().health() != Health::Congested;
        ctx.with_streams(bus, |streams, bus| streams.after_commits(bus));
        handlers.replicas.poll(ctx, bus);
        ctx.streams.core.ledger.publish();
        ctx.transport.flush(ctx.now, &mut ctx.node, bus);
        self.share_memory();
        if self.is_reencrypting && self.ctx.node.store().has_current_key() {
            self.is_reencrypting = false;
            if self.shared.reencrypted.fetch_add(1, Ordering::Relaxed) + 1 == self.shared.shards {
                tracing::info!(
                    "JetStream: everything stored is encrypted with the current key now"
                );
            }
        }
    }

    /// Returns and resets the work charged since the last call, in [`ringmesh_base::work`] units.
    pub fn take_visits(&mut self) -> u64 {
        self.ctx.streams.take_visits()
    }

    /// Whether the host should leave all of an account's messages in its queue for now, for example
    /// because too many of them already wait for busy streams.
    #[must_use]
    pub fn is_blocked(&self, account: AccountId) -> bool {
        self.ctx.streams.is_blocked(account)
    }

    /// What waits for each busy stream. The host must throttle or reject their publishers.
    pub fn backlogs(&self) -> impl Iterator<Item = StreamBacklog> {
        self.ctx.streams.backlogs()
    }

    /// Packets for other shards of this server. They must arrive, and in order.
    pub fn take_packets(&mut self) -> impl Iterator<Item = (ShardId, Bytes)> {
        self.ctx.transport.local.drain(..)
    }

    /// Requests from other shards and servers. The host must queue them for `handle`, behind the
    /// messages that their clients have published before.
    pub fn take_forwarded(&mut self) -> impl Iterator<Item = Delivered> {
        self.handlers.forwarded.drain(..)
    }

    /// The public keys of the accounts that the resolver should load.
    pub fn take_missing_accounts(&mut self) -> Vec<Box<str>> {
        self.handlers.missing_accounts.take_due(&self.ctx)
    }

    /// The number and scope of a barrier to start. Call it until it returns `None`.
    ///
    /// Some responses wait for a barrier, so that the subscriptions which their request has added
    /// are known everywhere. Report with [`on_barrier`](Self::on_barrier) when everyone in the
    /// scope has processed the messages and interest changes of this shard so far.
    pub fn take_barrier(&mut self) -> Option<(u32, BarrierScope)> {
        self.ctx.responses.take_barrier()
    }

    /// Sends the responses that have waited for the barrier `number`.
    pub fn on_barrier(&mut self, number: u32) {
        self.ctx.responses.on_barrier(number, &mut self.ctx.transport);
    }

    /// Lets the store write from the ring's registered pool.
    pub fn set_registered_pool(&mut self, pool: &ringmesh_ring::RegisteredPool) {
        self.ctx.node.store().set_registered_pool(pool.clone());
    }

    /// Appends the file operations to submit in this turn.
    pub fn take_ops(&mut self, now: Time, ops: &mut Vec<(Token, Op)>) {
        self.ctx.node.store().take_ops(now, ops);
        self.ctx.node.store().take_fsync_latencies(|latency| self.fsync_latency.record(latency));
    }

    /// Handles a completed file operation.
    pub fn complete(&mut self, token: Token, outcome: FileOutcome) {
        self.ctx.node.store().complete(token, outcome);
        self.needs_turn = true;
    }

    /// The earliest timer deadline.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let ctx = &self.ctx;
        let deadlines = [
            ctx.node.next_deadline(),
            ctx.streams.next_deadline(),
            ctx.alerts.next_deadline(),
            ctx.streams.core.shortages.next_deadline(),
            ctx.gets.next_deadline(),
            ctx.streams.core.ledger.allowances.next_deadline(ctx.now),
            ctx.calls.next_deadline(),
            ctx.responses.next_deadline(),
            ctx.transport.next_deadline(),
            self.handlers.replicas.next_deadline(),
            self.handlers.missing_accounts.next_deadline(),
            self.reporter.next_deadline(ctx),
        ];
        deadlines.iter().flatten().min().copied()
    }

    /// Whether the event loop may sleep.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let ctx = &self.ctx;
        !self.needs_turn
            && ctx.streams.is_idle()
            && ctx.streams.unserved_gets.is_empty()
            && ctx.transport.is_idle()
            && ctx.responses.is_idle()
    }

    /// Whether the shard has started its streams after a restart. Always true in a cluster, and
    /// while the store is not writable, because the wait might never end there.
    #[must_use]
    pub fn is_recovered(&self) -> bool {
        // Until the consumers are loaded, monitoring omits them, and one may prove invalid.
        let streams = &self.ctx.streams;
        let is_loading = !self.is_clustered() && streams.is_loading_consumers();
        // A full disk can pause all tasks, and with them the loading.
        let is_writable = matches!(streams.core.health, Health::Ok | Health::Congested);
        self.ctx.node.is_recovered() && !(is_loading && is_writable)
    }

    /// Hands this shard's leaderships to other servers, and takes no new ones.
    pub fn resign(&mut self) {
        self.ctx.node.resign();
        self.needs_turn = true;
    }

    /// Whether the transfers that [`resign`](Self::resign) began have ended.
    #[must_use]
    pub fn has_resigned(&self) -> bool {
        self.ctx.node.has_resigned()
    }

    /// Stops all streams, and fails their pull requests so that clients need not wait for a missed
    /// heartbeat.
    pub fn stop(&mut self, bus: &mut dyn MessageBus) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        self.subscriptions.clear(bus);
        self.handlers.replicas.stop_all(&mut self.ctx, bus);
        self.ctx.node.retire();
        self.needs_turn = true;
    }

    /// Starts the final checkpoint. Keep running turns until [`has_ended`](Self::has_ended).
    pub fn shut_down(&mut self) {
        self.ctx.node.store().shut_down();
        self.needs_turn = true;
    }

    /// Whether the store has nothing left to write.
    pub fn has_ended(&mut self) -> bool {
        self.ctx.node.store().is_idle()
    }

    /// Returns this shard's totals, and the details that `request` selects.
    pub fn report(&mut self, request: &JetStreamRequest, bus: &dyn MessageBus) -> JetStreamReport {
        if let Some(cursors) = &request.page {
            return report::page(request, cursors, &self.handlers.replicas, &mut self.ctx, bus);
        }
        let mut report = report::report(request, &self.handlers.replicas, &mut self.ctx, bus);
        if !self.shared.serves_api() {
            if !self.ctx.options().defers_to_nats_server {
                report.off_reason = self.nats_servers.off_reason();
            } else if self.nats_servers.are_connected() || self.ctx.address().shard != 0 {
                // The streams are on nats-server members, so this server has no problems to report.
                // The exception is when those members are disconnected, which only the first shard
                // knows.
                report.problems.clear();
            }
        }
        report
    }

    /// The page of `/metrics` that `request` selects; `None` if this shard has no more.
    pub fn metrics(&mut self, request: &MetricsRequest) -> Option<MetricsPage> {
        let mut page = metrics::page(request, &self.handlers.replicas, &mut self.ctx)?;
        if let Some(server) = &mut page.server {
            // A server that leaves the streams to nats-server on purpose has no catalog to keep
            // current, and must not look as if it lagged.
            server.is_metadata_current |=
                !self.shared.serves_api() && self.ctx.options().defers_to_nats_server;
        }
        Some(page)
    }

    /// The histograms of fsync and commit latency.
    #[must_use]
    pub fn latencies(&self) -> Vec<(Stage, Hist)> {
        let commit = self.ctx.streams.core.commit_latency.clone();
        vec![(Stage::Fsync, self.fsync_latency.clone()), (Stage::Commit, commit)]
    }
}

fn profile(options: &JetStreamOptions, cluster: &str, format_level: u32) -> Profile {
    Profile {
        name: options.server_name.clone(),
        cluster: cluster.into(),
        tags: options.tags.clone(),
        store_bytes_max: options.max_storage,
        memory_bytes_max: options.max_memory,
        ha_assets_max: options.max_ha_assets,
        unique_tag: options.unique_tag.clone(),
        format_level,
    }
}

fn warn_of_nats_server(name: &str, nats_servers: &NatsServers, ctx: &Context) {
    if ctx.node.has_history() {
        tracing::warn!(
            "Server \"{name}\" is a nats-server with JetStream, which cannot join the streams of this \
             cluster. Disable JetStream there, or give it a different domain"
        );
    } else if ctx.options().defers_to_nats_server {
        tracing::info!("JetStream is off here: \"{name}\" stores the streams of the cluster");
    } else if let Some(reason) = nats_servers.off_reason() {
        tracing::error!("{reason}");
    }
}
