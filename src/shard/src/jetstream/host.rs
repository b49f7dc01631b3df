//! Hosts JetStream on a shard: feeds it queued messages at the end of each turn, and publishes its
//! output.
//!
//! JetStream is a subscriber inside the shard. A message that matches its subscriptions is not
//! handled at once, but queued in the `Inbox`. At the end of the turn, `run_jetstream` passes the
//! queued messages to JetStream, which subscribes and publishes through the `MessageBus` that this
//! file implements. So if a client publishes 50 messages in one turn, all 50 are stored before any
//! is delivered to a consumer. Messages that JetStream publishes to itself are handled in the next
//! turn.
//!
//! A turn has a budget of estimated work, and the shard stops reading from a connection that has
//! used up its share. When a message is queued, its connection is *charged* for the work that
//! JetStream will do. So a turn reads no more input than JetStream can handle within that budget.
//!
//! An idle JetStream runs only for its timers, and every `OVERDUE_AFTER` while the shard is awake
//! anyway.
//!
//! An [inline turn](crate::inline) must not block. It runs JetStream only if all that JetStream has
//! to do is to handle messages that never block on the disk, such as gets and pull requests.
//! Anything else leaves the engine with work, for which the shard's own thread is woken.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use ringmesh_base::hist::Hist;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::jetstream::ExtensionStatus;
use ringmesh_base::jetstream::Peers;
use ringmesh_base::report::{
    Awaited, JetStreamReport, JetStreamRequest, MetricsPage, MetricsRequest, Stage, Step,
};
use ringmesh_base::throttle::Throttle;
use ringmesh_base::work;
use ringmesh_conn::INLINE_MESSAGE_MAX;
use ringmesh_jetstream::{
    BarrierScope, Gather, JetStream, MessageBus, PublishOutcome, SharedState,
};
use ringmesh_ring::{Clocks, FileOutcome, Time, Token};
use ringmesh_routing::mailbox::{HoldCause, ShardMessage};
use ringmesh_routing::router::{
    Congestion, Delivered, InterestKey, InternalId, Message, Outcome, Requester,
};

use super::inbox::Inbox;
use crate::drivers::{FlowControl, JetStreamDriver, Pipeline};
use crate::imports::rules::ImportRules;
use crate::inline::Turn;
use crate::owners::Connections;
use crate::scheduling::PublisherId;
use crate::scheduling::stalls::Holds;
use crate::subscriptions::cluster_barrier::BarrierWaiter;
use crate::subscriptions::shard_barrier::JETSTREAM_BARRIER;
use crate::{JetStreamOpener, ShardEvent};

/// JetStream and its input queues.
#[derive(Default)]
pub(crate) struct JetStreamHost {
    /// `None` if JetStream is disabled or closed, and while `with_jetstream` has moved it out.
    jetstream: Option<Box<JetStream>>,
    shared: Option<Arc<SharedState>>,
    inbox: Inbox,
    /// Limits the warnings about rejected messages.
    throttle: Throttle,
    /// When JetStream must run next, even without input.
    schedule: Schedule,
    /// The start of the last turn in which JetStream ran.
    ran_at: Time,
    /// What the JetStream instances of other shards have sent to this instance.
    packets: Vec<Bytes>,
    /// For each barrier in progress, by number, how many shards have yet to acknowledge it.
    barriers: BTreeMap<u32, usize>,
    phase: Phase,
    /// The ring's registered buffers, kept in case a reload enables JetStream.
    registered_pool: Option<ringmesh_ring::RegisteredPool>,
}

/// When JetStream needs to run without new input.
#[derive(Clone, Copy, Default)]
enum Schedule {
    /// In the next turn: it has work left, or was changed since its last run.
    #[default]
    Busy,
    /// In every turn, because JetStream may be waiting for a full link to drain. The shard may
    /// still sleep until the deadline.
    Polling(Option<Time>),
    /// At the deadline.
    Idle(Option<Time>),
}

/// The life cycle of a shard's JetStream.
#[derive(Default)]
enum Phase {
    /// JetStream is loading its streams.
    Recovering,
    /// The other shards and the routes are learning the streams' interest.
    Announcing,
    /// JetStream is serving, or has stopped its streams and waits to be closed.
    Running,
    /// JetStream transfers its leaderships until the deadline.
    Resigning(Time, OnStopped),
    /// JetStream has stopped its streams. Its next turn tells the other servers where the logs of
    /// its memory streams end. Without that, those streams could later have to wait for this
    /// server.
    Stopping(OnStopped),
    /// That last output is on its way to the shards that have the routes.
    Flushing(OnStopped),
    /// JetStream takes its final checkpoint.
    Closing,
    /// JetStream has closed its store, or is disabled.
    #[default]
    Closed,
}

/// Tells the control thread that it may close the routes.
type OnStopped = Box<dyn FnOnce(()) + Send>;

/// The number of the barrier that ends the startup.
const STARTUP_BARRIER: u32 = 1 << 23;
/// The number of the barrier that ends [`Phase::Flushing`].
const SHUTDOWN_BARRIER: u32 = STARTUP_BARRIER + 1;
/// How long a shutdown waits for leadership transfers.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest time that an awake shard goes without running JetStream. It is the interval of
/// replication's heartbeats.
const OVERDUE_AFTER: Duration = Duration::from_millis(100);

/// The shortest interval between two warnings about rejected messages.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a message can cause an advisory that names its client. Any API request can, except
/// pulls and direct gets.
fn is_audited(subject: &[u8]) -> bool {
    let call = subject.strip_prefix(b"$JS.API.");
    call.is_some_and(|call| {
        !call.starts_with(b"CONSUMER.MSG.NEXT.") && !call.starts_with(b"DIRECT.")
    })
}

/// Whether an account's messages must stay queued. Either JetStream cannot take them now, or the
/// account's responses and deliveries have overfilled a link to another server. In that case even a
/// small request must wait, because it could add a large response to the link.
fn is_blocked(jetstream: &JetStream, holds: &Holds, account: AccountId) -> bool {
    jetstream.is_blocked(account) || holds.blocks_jetstream(account)
}

impl JetStreamHost {
    /// Lets the store write from the ring's registered pool.
    pub(crate) fn set_registered_pool(&mut self, pool: &ringmesh_ring::RegisteredPool) {
        if let Some(jetstream) = &mut self.jetstream {
            jetstream.set_registered_pool(pool);
        }
        self.registered_pool = Some(pool.clone());
    }

    /// JetStream's next timer.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let resigning =
            if let Phase::Resigning(deadline, _) = self.phase { Some(deadline) } else { None };
        match self.schedule {
            Schedule::Busy => resigning,
            Schedule::Polling(at) | Schedule::Idle(at) => at.into_iter().chain(resigning).min(),
        }
    }

    /// Whether a run would find anything to do. JetStream also polls what other shards publish,
    /// such as the state of the disk, so a shard that is awake anyway runs it now and then.
    fn is_due(&self, now: Time, holds: &Holds) -> bool {
        let Schedule::Idle(deadline) = self.schedule else { return true };
        deadline.is_some_and(|at| at <= now)
            || now.since(self.ran_at) >= OVERDUE_AFTER
            || !matches!(self.phase, Phase::Running)
            || !self.is_idle(holds)
    }

    /// Whether a run would handle messages that cannot block, and do nothing else. The deadline of
    /// the schedule has not come, or there would be no inline turn.
    fn is_due_inline(&self, jetstream: &JetStream, holds: &Holds, clocks: Clocks) -> bool {
        matches!((&self.phase, self.schedule), (Phase::Running, Schedule::Idle(_)))
            && self.packets.is_empty()
            && self.barriers.is_empty()
            && self.inbox.has_only(|message| {
                !is_blocked(jetstream, holds, message.account) && jetstream.is_nonblocking(message)
            })
            && !jetstream.has_due_date(clocks)
    }

    /// Whether JetStream must run even in a turn that yields. On a busy machine turns are far
    /// apart, and skipping one turn would double the gap between Raft heartbeats.
    pub(crate) fn is_overdue(&self, now: Time) -> bool {
        now.since(self.ran_at) >= OVERDUE_AFTER
            && self.jetstream.as_deref().is_some_and(JetStream::is_clustered)
    }

    /// JetStream's latency histograms.
    pub(crate) fn latencies(&self) -> Vec<(Stage, Hist)> {
        self.jetstream.as_ref().map_or_else(Vec::new, |jetstream| jetstream.latencies())
    }

    /// Whether this shard's streams are loaded, and all shards know their interest.
    pub(crate) const fn has_started(&self) -> bool {
        !matches!(self.phase, Phase::Recovering | Phase::Announcing)
    }

    /// Whether all state is persisted, so that shutdown can complete.
    pub(crate) const fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Closed)
    }

    /// The memory that JetStream leaves for the queues of all connections.
    pub(crate) fn spare_bytes(&self) -> usize {
        self.jetstream.as_deref().map_or(usize::MAX, JetStream::spare_bytes)
    }

    /// Whether this server takes the API requests of its clients.
    pub(crate) fn serves_api(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.serves_api())
    }

    /// Records that the hub of a leaf node connection lets this server join the hub's JetStream.
    pub(crate) fn on_hub_accepted(&mut self) {
        self.schedule = Schedule::Busy;
        if let Some(shared) = &self.shared {
            shared.on_hub_accepted();
        }
    }

    /// Tells JetStream of a message that has gone to a queue group of another shard or server.
    #[inline]
    pub(crate) fn note_put(&self, message: &Message<'_>, outcome: &Outcome, now: Time) {
        if let Some(shared) = &self.shared {
            shared.note_put(message, outcome, now);
        }
    }

    /// Queues a packet from another shard.
    pub(crate) fn push_packet(&mut self, packet: Bytes) {
        self.packets.push(packet);
    }

    /// Records that a shard and its routes have passed a barrier.
    pub(crate) fn on_barrier_passed(&mut self, number: u32) {
        self.barriers.entry(number).and_modify(|left| *left -= 1);
    }

    /// Whether any queued message can be processed now.
    pub(crate) fn has_messages(&self, holds: &Holds) -> bool {
        let Some(jetstream) = &self.jetstream else { return false };
        self.inbox.has_work(|account| is_blocked(jetstream, holds, account))
    }

    /// Whether nothing is left for another turn.
    pub(crate) fn is_idle(&self, holds: &Holds) -> bool {
        self.jetstream.is_none()
            || (!self.has_messages(holds)
                && self.packets.is_empty()
                && !self.barriers.values().any(|left| *left == 0)
                && !matches!(self.schedule, Schedule::Busy))
    }
}

impl JetStreamDriver<'_> {
    /// Starts JetStream on this shard.
    pub(crate) fn start_jetstream(&mut self, jetstream: JetStream) {
        self.services.jetstream_host.shared = Some(jetstream.shared());
        self.services.jetstream_host.jetstream = Some(Box::new(jetstream));
        self.services.jetstream_host.phase = Phase::Recovering;
        self.services.jetstream_host.schedule = Schedule::Busy;
        // JetStream must learn of each new subscription. The router starts to record them at the
        // first call of `take_new_interest`, so make that call now.
        self.routing.router.take_new_interest(|_, _| {});
        if let Some(options) = &self.cx.options.jetstream {
            self.services.jetstream_host.inbox = Inbox::new(options.inbox_limits);
            let memory = self.cx.options.memory_share(self.cx.mail.shards());
            self.services.jetstream_host.inbox.set_memory(memory);
        }
        self.update_jetstream_accounts();
    }

    /// Starts JetStream on a running shard. The reloaded options must have been applied before.
    pub(crate) fn enable_jetstream(&mut self, open: JetStreamOpener) {
        let mut jetstream = open(&self.cx.options.cluster_name, self.cx.clocks());
        if let Some(pool) = &self.services.jetstream_host.registered_pool {
            jetstream.set_registered_pool(pool);
        }
        self.start_jetstream(jetstream);
    }

    /// Handles the completion of a file operation.
    pub(crate) fn file_completed(&mut self, token: Token, outcome: FileOutcome) {
        if let Some(jetstream) = &mut self.services.jetstream_host.jetstream {
            jetstream.complete(token, outcome);
            self.services.jetstream_host.schedule = Schedule::Busy;
        }
    }

    /// Passes the current limits, accounts and cluster name to JetStream.
    pub(crate) fn update_jetstream_accounts(&mut self) {
        let options = Arc::clone(&self.cx.options);
        let Some(own) = &options.jetstream else { return };
        self.services.jetstream_host.inbox.set_limits(own.inbox_limits);
        self.with_jetstream(|jetstream, bus| {
            jetstream.configure(own, &options.accounts, &options.cluster_name, bus);
        });
        self.services.jetstream_host.inbox.shrink_inactive(&options.accounts);
    }

    /// Responds to the messages that a full inbox has rejected, and logs a rate-limited warning.
    fn respond_to_rejected(&mut self, jetstream: &mut JetStream) {
        for message in self.services.jetstream_host.inbox.take_rejected() {
            if self.services.jetstream_host.throttle.admit(self.cx.now, WARNING_INTERVAL) {
                tracing::warn!(
                    "JetStream is rejecting messages of account {}: its queue has reached \
                     max_buffered_msgs or max_buffered_size",
                    self.cx.options.accounts.label(message.account)
                );
            }
            jetstream.reject(message, self);
        }
    }

    /// Passes the mesh's view of the cluster to JetStream.
    pub(crate) fn set_jetstream_peers(&mut self, peers: Peers) {
        self.with_jetstream(|jetstream, bus| jetstream.set_peers(peers, bus));
    }

    /// JetStream's report for monitoring.
    pub(crate) fn jetstream_report(
        &mut self,
        request: &JetStreamRequest,
    ) -> Option<JetStreamReport> {
        self.with_jetstream(|jetstream, bus| jetstream.report(request, bus))
    }

    /// A page of `/metrics`.
    pub(crate) fn jetstream_metrics(&mut self, request: &MetricsRequest) -> Option<MetricsPage> {
        self.with_jetstream(|jetstream, _| jetstream.metrics(request))?
    }

    /// Hands this shard's leaderships to other servers.
    pub(crate) fn resign_jetstream(&mut self) {
        self.with_jetstream(|jetstream, _| jetstream.resign());
    }

    /// Transfers this shard's leaderships for up to [`RESIGN_TIMEOUT`], then stops all streams, and
    /// calls `done` when the routes have their last output.
    pub(crate) fn stop_jetstream(&mut self, done: OnStopped) {
        if self.services.jetstream_host.jetstream.is_none() {
            return done(());
        }
        self.resign_jetstream();
        self.services.jetstream_host.phase = Phase::Resigning(self.cx.now + RESIGN_TIMEOUT, done);
    }

    /// Starts the final checkpoint.
    pub(crate) fn close_jetstream(&mut self) {
        self.with_jetstream(|jetstream, bus| {
            jetstream.stop(bus);
            jetstream.shut_down();
            bus.services.jetstream_host.phase = Phase::Closing;
        });
    }

    fn advance_phase(&mut self, jetstream: &mut JetStream) {
        let phase = std::mem::take(&mut self.services.jetstream_host.phase);
        self.services.jetstream_host.phase = match phase {
            Phase::Recovering if jetstream.is_recovered() => {
                self.start_barrier(STARTUP_BARRIER, BarrierScope::Routes);
                Phase::Announcing
            }
            Phase::Announcing
                if !self.services.jetstream_host.barriers.contains_key(&STARTUP_BARRIER) =>
            {
                Phase::Running
            }
            Phase::Resigning(deadline, done)
                if deadline <= self.cx.now || jetstream.has_resigned() =>
            {
                jetstream.stop(self);
                Phase::Stopping(done)
            }
            Phase::Stopping(done) => {
                self.start_barrier(SHUTDOWN_BARRIER, BarrierScope::Shards);
                Phase::Flushing(done)
            }
            Phase::Flushing(done)
                if !self.services.jetstream_host.barriers.contains_key(&SHUTDOWN_BARRIER) =>
            {
                done(());
                Phase::Running
            }
            Phase::Closing if jetstream.has_ended() => Phase::Closed,
            unchanged => unchanged,
        };
    }

    /// Starts a barrier that completes once everyone in `scope` has processed this shard's messages
    /// and interest changes so far.
    fn start_barrier(&mut self, number: u32, scope: BarrierScope) {
        let (token, others) = (Token::new(JETSTREAM_BARRIER, number), self.cx.mail.others());
        let acknowledgements = match scope {
            BarrierScope::Shards => {
                self.barriers().post_barrier(others, token);
                self.cx.mail.shards() - 1
            }
            BarrierScope::Routes => {
                self.cx.mail.post_all(others, || ShardMessage::RoutesBarrier(token));
                let waiter = BarrierWaiter { shard: self.cx.mail.shard, token };
                self.barriers().begin_cluster_barrier(waiter);
                self.cx.mail.shards()
            }
        };
        self.services.jetstream_host.barriers.insert(number, acknowledgements);
    }

    /// Moves JetStream out of its host for a call that also borrows the bus. `None` if it is
    /// disabled.
    fn with_jetstream<T>(&mut self, act: impl FnOnce(&mut JetStream, &mut Self) -> T) -> Option<T> {
        let mut jetstream = self.services.jetstream_host.jetstream.take()?;
        self.services.jetstream_host.schedule = Schedule::Busy;
        jetstream.begin_turn(self.cx.clocks());
        jetstream.set_work_limit(self.flow.bulk_work(self.cx));
        let (used, limit) = (&self.cx.shared.pending_bytes, self.cx.pending_limit);
        let has_shrunk = limit < self.cx.options.max_pending_total;
        jetstream.set_queue_memory(has_shrunk.then(|| (used.load(Ordering::Relaxed), limit)));
        let result = act(&mut jetstream, self);
        for (account, subject, change) in jetstream.take_awaited_interest() {
            let key = InterestKey::plain(account, &subject);
            if key.is_ok_and(|key| self.routing.router.await_interest(key, change)) {
                self.services.jetstream_host.schedule = Schedule::Busy;
            }
        }
        self.services.jetstream_host.jetstream = Some(jetstream);
        Some(result)
    }

    /// Runs JetStream for one turn, if it has anything to do. If it has run, returns what leaf
    /// node connections need to know about it.
    pub(crate) fn run_jetstream(&mut self) -> Option<ExtensionStatus> {
        let host = &mut self.services.jetstream_host;
        let jetstream = host.jetstream.as_deref()?;
        // A client that fetches single messages subscribes for each fetch. That must not run
        // JetStream on every shard.
        let router = &mut self.routing.router;
        router.retain_new_interest(|account, subject| jetstream.awaits_interest(account, subject));
        // These two are due in this very turn, which may have brought the end of a link's hold.
        // If the turn is inline, `Busy` gets them an own turn.
        if router.has_new_interest() || matches!(host.schedule, Schedule::Polling(_)) {
            host.schedule = Schedule::Busy;
        }
        let holds = &self.flow.backpressure.holds;
        let is_due = match self.cx.turn {
            Turn::Own => host.is_due(self.cx.now, holds),
            Turn::Inline { .. } => host.is_due_inline(jetstream, holds, self.cx.clocks()),
        };
        if !is_due {
            return None;
        }
        // The router adds up the work of its deliveries, and the next connection that is read pays
        // for the sum. Restore the sum afterwards, or that connection would be charged for what
        // JetStream publishes.
        let unpaid_work = self.routing.router.work;
        let status = self.with_jetstream(|jetstream, bus| {
            match bus.cx.turn {
                Turn::Own => bus.run_turn(jetstream),
                Turn::Inline { .. } => {
                    jetstream.without_file_reads(|jetstream| bus.run_turn(jetstream));
                }
            }
            jetstream.extension_status()
        });
        let work = std::mem::replace(&mut self.routing.router.work, unpaid_work);
        self.flow.budget.record(work.saturating_sub(unpaid_work));
        let host = &mut self.services.jetstream_host;
        if host.has_ended() {
            // The next server may open the store while this shard still drains its connections, so
            // no timer may write to the store any more.
            host.jetstream = None;
            host.schedule = Schedule::Idle(None);
        }
        status
    }

    /// Handles queued messages, deliveries and timers, and takes JetStream's output.
    fn run_turn(&mut self, jetstream: &mut JetStream) {
        self.services.jetstream_host.ran_at = self.cx.now;
        let host = &mut self.services.jetstream_host;
        let queued = host.inbox.len();
        host.packets.drain(..).for_each(|packet| jetstream.handle_packet(&packet));
        while let Some(message) = host.inbox.pop_replication() {
            jetstream.handle_replication(message);
        }
        while let Some((&number, _)) = host.barriers.iter().find(|(_, left)| **left == 0) {
            host.barriers.remove(&number);
            jetstream.on_barrier(number);
        }
        jetstream.poll(self);
        self.enqueue_forwarded(jetstream);
        self.respond_to_rejected(jetstream);
        // `poll` may have published to JetStream itself, and `is_due_inline` has not seen that.
        if self.cx.turn == Turn::Own || self.services.jetstream_host.inbox.len() == queued {
            self.serve_inbox(jetstream);
        }
        jetstream.end_turn(self);
        self.update_backlogs(jetstream);
        // Reset the counts of work that has not been charged, so that the next message or
        // connection does not pay for it.
        self.flow.budget.record(jetstream.take_visits() + work::take_incurred());
        self.enqueue_forwarded(jetstream);
        let shards = self.cx.mail.shards();
        for (shard, packet) in jetstream.take_packets().filter(|(shard, _)| shard.index() < shards)
        {
            self.cx.mail.post(shard, ShardMessage::JetStream(packet));
        }
        while let Some((number, scope)) = jetstream.take_barrier() {
            self.start_barrier(number, scope);
        }
        for account in jetstream.take_missing_accounts() {
            self.cx.emit(ShardEvent::MissingAccount(account));
        }
        jetstream.take_ops(self.cx.now, &mut self.conns.ops);
        self.advance_phase(jetstream);
        let release = self.services.jetstream_host.inbox.next_deadline();
        let deadline = || jetstream.next_deadline().into_iter().chain(release).min();
        self.services.jetstream_host.schedule = if !jetstream.is_idle() {
            Schedule::Busy
        } else if !self.flow.backpressure.holds.blocks_any_jetstream() {
            Schedule::Idle(deadline())
        } else {
            Schedule::Polling(deadline())
        };
    }

    /// Queues the requests that were forwarded to this shard. Each forwarding server bounds its
    /// requests per account, so they need no throttling.
    fn enqueue_forwarded(&mut self, jetstream: &mut JetStream) {
        for message in jetstream.take_forwarded() {
            self.services.jetstream_host.inbox.push(message);
        }
    }

    /// Passes queued messages to JetStream until the turn's budget is spent.
    fn serve_inbox(&mut self, jetstream: &mut JetStream) {
        // Each connection was charged the usual cost of its message when the message was queued. So
        // this loop counts only a small fixed amount per message, the extra work that JetStream
        // reports (`visits`), and the delivery of what JetStream publishes. A turn can therefore
        // handle more ordinary messages than it can queue, and a backlog drains.
        self.routing.router.work += work::take_incurred();
        let before = self.routing.router.work;
        let mut visits = 0;
        let budget = self.flow.bulk_work(self.cx);
        let is_inline = matches!(self.cx.turn, Turn::Inline { .. });
        // Handling a message can queue further messages, which must not prolong the loop.
        for left in (1..=self.services.jetstream_host.inbox.len()).rev() {
            // A new message can overtake the messages of another account, and may block: the
            // advisory of a NAK, for example, can be a publish to a file stream.
            if is_inline && self.services.jetstream_host.inbox.len() > left {
                break;
            }
            let waits = |account| is_blocked(jetstream, &self.flow.backpressure.holds, account);
            let Some(message) = self.services.jetstream_host.inbox.pop(waits) else { break };
            jetstream.handle(message, self);
            visits += work::MESSAGE + jetstream.take_visits() + work::take_incurred();
            if self.routing.router.work.saturating_sub(before) + visits > budget {
                break;
            }
        }
        self.flow.budget.record(visits);
        // Let another account go first in the next turn.
        self.services.jetstream_host.inbox.end_quantum();
    }

    /// Tells the inbox how many messages wait inside JetStream for each busy stream, and resumes
    /// the publishers that may continue.
    fn update_backlogs(&mut self, jetstream: &JetStream) {
        self.services.jetstream_host.inbox.set_backlogs(jetstream.backlogs());
        for (publisher, cause) in self.services.jetstream_host.inbox.take_released(self.cx.now) {
            self.flow_control().send_hold(publisher, HoldCause::JetStream(cause), None);
        }
    }
}

impl Pipeline<'_> {
    /// Queues the copies of one message that the router has made for JetStream.
    pub(crate) fn enqueue_for_jetstream(
        &mut self,
        message: &Message<'_>,
        copies: &mut Vec<Delivered>,
    ) {
        // The client that an advisory may name. If it is connected to another shard, that shard has
        // sent its description along with the message.
        let requester =
            self.routing.incoming.requester.take().or_else(|| self.conns.audited_client(message));
        for mut copy in copies.extract_if(.., |copy| copy.subscription.is_jetstream()) {
            copy.requester.clone_from(&requester);
            let is_for_stream = copy.subscription.is_stream();
            let keeps_up = self.enqueue(message, copy);
            self.routing.router.load.has_stored |= is_for_stream && keeps_up;
        }
    }

    /// Queues the copy of a message that has crossed a stream import.
    pub(crate) fn enqueue_imported(&mut self, message: &Message<'_>, copy: Delivered) {
        self.enqueue(message, copy);
    }

    /// Queues one copy of a message. Returns false if its publisher must wait.
    fn enqueue(&mut self, message: &Message<'_>, copy: Delivered) -> bool {
        let account = copy.account;
        self.routing.router.work += work::stream_message(copy.body.len());
        let (inbox, load) =
            (&mut self.services.jetstream_host.inbox, &mut self.routing.router.load);
        if !inbox.push(copy) {
            return true;
        }
        let is_multiplexed = message.origin.provenance().is_multiplexed();
        let is_shared = is_multiplexed || account != message.account;
        let cause =
            Congestion { account, published_in: message.account, is_shared, is_full: false };
        load.note_congestion(cause);
        if is_multiplexed && inbox.is_full(account) {
            load.note_congestion(Congestion { is_full: true, ..cause });
        }
        false
    }
}

impl Connections {
    /// The publisher of a message, if it is a client of this shard that an advisory may name.
    pub(crate) fn audited_client(&self, message: &Message<'_>) -> Option<Box<Requester>> {
        let slot = message.origin.client()?;
        if !is_audited(message.subject) {
            return None;
        }
        Some(Box::new(Requester { permissions: None, ..self.requester(slot, message.account)? }))
    }
}

impl FlowControl<'_> {
    /// Makes a publisher wait for a congested queue.
    pub(crate) fn throttle(&mut self, publisher: PublisherId, cause: Congestion) {
        let host = &mut self.services.jetstream_host;
        if host.inbox.throttle(publisher, cause, self.cx.now) {
            // The account may be blocked, and only a run sets the deadline of the wait.
            host.schedule = Schedule::Busy;
            let name = self.cx.options.accounts.name(cause.account).to_owned();
            let awaited = Arc::new(Awaited { kind: "JetStream", cid: None, name });
            self.send_hold(publisher, HoldCause::JetStream(cause), Some(awaited));
        }
    }
}

impl MessageBus for JetStreamDriver<'_> {
    fn subscribe(&mut self, key: InterestKey<'_>, id: InternalId) -> SubscriptionId {
        self.subscriptions().announce(key, 1);
        self.subscriptions().subscribe_internal(id, key)
    }

    fn unsubscribe(&mut self, id: SubscriptionId) {
        self.subscriptions().unsubscribe_internal(id);
    }

    fn discard_queued(&mut self, account: AccountId, id: InternalId) {
        self.services.jetstream_host.inbox.discard(account, id);
    }

    fn has_interest(&mut self, account: AccountId, subject: &[u8], queue: Option<&[u8]>) -> bool {
        self.cx.may_deliver_to(account, subject)
            && (self.routing.router.has_interest_in(account, subject, queue)
                || ImportRules::of(&self.cx.options).is_imported_advisory(account, subject))
    }

    fn has_literal_interest(
        &self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> bool {
        self.cx.may_deliver_to(account, subject)
            && self.routing.router.has_subscription_to(account, subject, queue)
    }

    fn has_get_responder(
        &mut self,
        account: AccountId,
        subject: &[u8],
        except: InternalId,
    ) -> bool {
        self.routing.router.has_get_responder(&self.conns.links, account, subject, except)
    }

    fn has_other_responder(&mut self, account: AccountId, subject: &[u8]) -> bool {
        // Interest in the API proves nothing. A hub subscribes to `$JS.API.>`, but a leaf node with
        // its own JetStream sends it no such request.
        ImportRules::of(&self.cx.options).imports_service(account, subject)
            || (subject.starts_with(b"$JS.ACK.")
                && self.routing.router.has_external_interest(account, subject))
    }

    fn take_new_interest(&mut self, visit: &mut dyn FnMut(AccountId, &[u8])) {
        self.routing.router.take_new_interest(visit);
    }

    fn generation(&self, account: AccountId) -> u64 {
        self.routing.router.generation(account)
    }

    fn publish(&mut self, message: &Message<'_>) -> PublishOutcome {
        self.routing.router.load.clear();
        let mut delivery = self.pipeline().publish_internal(message);
        delivery.add(&self.pipeline().export_from_jetstream(message));
        self.flow_control().charge_jetstream();
        let is_backlogged = self.is_backlogged(message.account);
        // JetStream can publish to itself, for example when a stream republishes into another
        // stream. It must then slow down if its own inbox is full.
        let inbox = &self.services.jetstream_host.inbox;
        let mut congested = self.routing.router.load.congested.iter();
        let fills_inbox = congested.any(|queue| !queue.is_shared && inbox.is_full(queue.account));
        if delivery.has_no_recipient() {
            PublishOutcome::NoInterest
        } else if fills_inbox || is_backlogged || self.routing.router.load.all_slow() {
            PublishOutcome::Slow
        } else {
            PublishOutcome::Queued
        }
    }

    fn publish_shared(&mut self, message: &Message<'_>, body: &Bytes) -> PublishOutcome {
        let block = self.conns.links.pool.adopt(body.clone());
        let outcome = self.publish(&Message { block: Some(&block), ..*message });
        self.conns.links.pool.recycle_shared(block);
        outcome
    }

    fn publish_gathered(&mut self, message: &Message<'_>, body: &Gather) -> PublishOutcome {
        // `body` is in several pieces, which must be joined for the router. A route's queue copies
        // a short body, so a temporary buffer will do. A long body goes into a reference-counted
        // block, which the queue can keep without a copy.
        if body.len() <= INLINE_MESSAGE_MAX {
            let mut buffer = self.conns.links.pool.block(body.len());
            body.copy_to(&mut buffer);
            let outcome = self.publish(&Message { body: &buffer, ..*message });
            self.conns.links.pool.recycle_block(buffer);
            return outcome;
        }
        let mut block = self.conns.links.pool.payload(body.len());
        let bytes = Arc::get_mut(&mut block).expect("a new block is unique");
        body.slices().for_each(|slice| bytes.extend_from_slice(slice));
        let outcome = self.publish(&Message { body: &block, block: Some(&block), ..*message });
        self.conns.links.pool.recycle_shared(block);
        outcome
    }

    fn count_replicated(&mut self, account: AccountId, messages: u64, bytes: u64) {
        let counters = self.telemetry.accounts.of(account);
        counters.replicated_msgs += messages;
        counters.replicated_bytes += bytes;
    }

    fn is_backlogged(&self, account: AccountId) -> bool {
        self.flow.backpressure.holds.blocks_jetstream(account)
    }

    fn max_pending(&self) -> usize {
        self.cx.options.outbound.max_pending.min(self.cx.pending_limit)
    }

    fn max_payload(&self) -> u32 {
        self.cx.options.limits.max_payload
    }

    fn record_trace_event(&mut self, trace: u32, step: Option<Step>) {
        self.trace_recorder().add_to_trace(trace, step.into_iter().collect());
    }
}
