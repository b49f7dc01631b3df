//! JetStream: streams, consumers and the `$JS.API` request handlers.
//!
//! The module is sans-I/O. Messages enter through [`JetStream::handle`] and time through
//! [`JetStream::begin_turn`]; output goes to the [`MessageBus`] as ordinary messages and
//! subscriptions. All streams live on the first shard, which the others reach through interest.
//!
//! `api` handles requests, `stream::publish` stores messages, `consumer::deliver` delivers them and
//! `consumer::acks` handles acknowledgements. `store` persists state in the journal and `cluster`
//! replicates it.
//!
//! `limits` and `quotas` bound what an account can allocate. The work per turn is bounded too:
//! long operations are `stream::tasks`, which `backlog` schedules.

mod api;
mod backlog;
mod backup;
mod bus;
mod cluster;
mod consumer;
mod core;
mod error;
mod jobs;
mod json;
mod limits;
mod mirror;
mod options;
mod overload;
mod quotas;
mod report;
mod store;
mod stream;
#[cfg(test)]
mod tests;
mod time;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ring::{FileOutcome, Op, Time, Token};
use slab::Slab;

use self::backlog::Backlogs;
use self::bus::{
    ACK_ID, API_ID, CONSUMER_ID, DIRECT_ID, DOMAIN_ID, Destination, FLOW_ID, GROUP_ID, MIRROR_GETS,
    SNAPSHOTS, STREAMS, UPSTREAMS,
};
use self::cluster::Group;
use self::consumer::StreamRef;
use self::consumer::acks::AckSubject;
use self::core::{Core, MESSAGE_VISITS, Timer};
use self::jobs::Jobs;
use self::store::compaction::Compaction;
use self::store::records::Replay;
use self::stream::Stream;
use self::stream::bodies::Reader;
use crate::auth::account::Accounts;
use crate::auth::account::imports::ServiceImport;
use crate::base::ids::{AccountId, SubscriptionId};
use crate::base::work;
use crate::routing::router::Delivered;
use crate::storage::Position;

pub use bus::{DISCARDED_ID, FIRST_ID, MessageBus, PublishOutcome, is_stream_id};
pub use cluster::{Participation, StoreDir};
pub use options::{ConsumerLimits, InboxLimits, JetStreamOptions};
pub use store::records::Recovery;
pub use stream::fast_batch::fast_batch_tokens;

/// Each account's interest under `$JS.API.`. It is coarser than [`crate::base::api::ENDPOINTS`],
/// which decides what is served, to keep the number of subscriptions per account low.
const REQUESTS: &[&str] = &[
    "*",
    "STREAM.>",
    "CONSUMER.CREATE.>",
    "CONSUMER.DURABLE.>",
    "CONSUMER.NAMES.>",
    "CONSUMER.LIST.>",
    "CONSUMER.INFO.>",
    "CONSUMER.DELETE.>",
    "CONSUMER.PAUSE.>",
    "CONSUMER.UNPIN.>",
    "CONSUMER.LEADER.>",
    "CONSUMER.PEER.>",
];

/// Per-account JetStream state.
#[derive(Default)]
struct Account {
    name: Box<str>,
    is_enabled: bool,
    /// It imports another account's JetStream API, so requests must not also be handled here.
    imports_api: bool,
    /// Subscriptions to its API, acknowledgement and flow control subjects.
    subscriptions: Vec<SubscriptionId>,
    /// Stream slots by name.
    streams: BTreeMap<Box<str>, u32>,
    requests: u64,
    errors: u64,
}

/// All streams and consumers of a server.
pub struct JetStream {
    core: Core,
    streams: Slab<Stream>,
    /// Indexed by account id.
    accounts: Vec<Account>,
    jobs: Jobs,
    backlogs: Backlogs,
    /// The segment compaction in progress.
    compaction: Option<Compaction>,
    due: Vec<Timer>,
    /// Whether this server handles client requests. Followers do not.
    is_serving: bool,
    /// The Raft group, if clustered.
    group: Option<Box<Group>>,
    /// Set on a follower, which applies the leader's records.
    replay: Option<Replay>,
    /// The journal's location.
    home: Option<std::rc::Rc<StoreDir>>,
    /// When a follower next expires the message ids of idle streams.
    id_sweep_at: u64,
}

impl JetStream {
    fn new(options: Arc<JetStreamOptions>, seed: u64, now: Time) -> Self {
        Self {
            core: Core::new(options, seed, now),
            streams: Slab::new(),
            accounts: Vec::new(),
            jobs: Jobs::default(),
            backlogs: Backlogs::default(),
            compaction: None,
            due: Vec::new(),
            is_serving: false,
            group: None,
            replay: None,
            home: None,
            id_sweep_at: 0,
        }
    }

    /// Applies a new set of accounts and subscribes to their requests.
    pub fn set_accounts(&mut self, accounts: &Arc<Accounts>, bus: &mut dyn MessageBus) {
        let previous = std::mem::replace(&mut self.core.accounts, Arc::clone(accounts));
        self.accounts.resize_with(accounts.len(), Account::default);
        self.core.ledger.set_limits(accounts);
        let others = accounts.iter().filter(|(id, _)| *id != AccountId::SYSTEM);
        for (id, account) in others {
            let ours = &mut self.accounts[id.index()];
            let was_enabled = std::mem::replace(&mut ours.is_enabled, account.jetstream);
            ours.name = (*account.name).into();
            let covers_api =
                |service: &Arc<ServiceImport>| service.request(b"$JS.API.INFO").is_some();
            ours.imports_api = !account.jetstream && account.services.iter().any(covers_api);
            if !self.is_serving || was_enabled == ours.is_enabled {
                continue;
            }
            for index in ours.streams.values() {
                let stream = &mut self.streams[*index as usize];
                if ours.is_enabled {
                    stream.open(&mut self.core, bus, &ours.name);
                } else {
                    stream.suspend(&mut self.core, bus);
                }
            }
        }
        self.attach_streams(bus);
        if self.is_serving {
            self.subscribe_accounts(bus);
            // A reload can permit deliveries that an existing subscription was denied.
            self.bind_push_consumers(self.core.unbound.all().collect(), bus);
            for ((id, old), (_, new)) in previous.iter().zip(accounts.iter()) {
                if old.services == new.services && old.streams == new.streams {
                    continue;
                }
                for index in self.accounts[id.index()].streams.values() {
                    self.streams[*index as usize].reconnect_imported_sources(&mut self.core, bus);
                }
            }
        }
    }

    /// Applies the server's storage and consumer limits. Existing consumers keep their settings.
    pub fn set_limits(&mut self, options: &JetStreamOptions) {
        let own = Arc::make_mut(&mut self.core.options);
        (own.max_memory, own.max_storage) = (options.max_memory, options.max_storage);
        own.consumer_limits = options.consumer_limits;
        self.core.ledger.consumers = options.consumer_limits;
    }

    /// Attaches recovered streams to accounts that were unknown at recovery.
    fn attach_streams(&mut self, bus: &mut dyn MessageBus) {
        let Self { core, streams, accounts, .. } = self;
        for (_, stream) in streams.iter_mut().filter(|(_, stream)| !stream.is_served()) {
            let Some(id) = core.accounts.find(stream.account_name.as_bytes()) else { continue };
            let account = &mut accounts[id.index()];
            account.streams.insert(stream.config.name.as_str().into(), stream.slot);
            if self.replay.is_some() {
                stream.account = id;
                continue;
            }
            stream.release_bytes(core);
            stream.account = id;
            stream.charge_account(core);
            stream.expire(core);
            stream.arm(core);
            if self.is_serving {
                stream.open(core, bus, &account.name);
            }
        }
    }

    /// Starts or stops serving clients. Call [`set_accounts`](Self::set_accounts) first.
    pub fn serve(&mut self, serves: bool, bus: &mut dyn MessageBus) {
        if std::mem::replace(&mut self.is_serving, serves) == serves {
            return;
        }
        if !serves {
            return self.stop_serving(bus);
        }
        self.subscribe_accounts(bus);
        let Self { core, streams, accounts, .. } = self;
        for (_, stream) in streams.iter_mut().filter(|(_, stream)| stream.is_served()) {
            stream.open(core, bus, &accounts[stream.account.index()].name);
        }
    }

    /// Removes all client-facing subscriptions. The streams are kept.
    fn stop_serving(&mut self, bus: &mut dyn MessageBus) {
        self.end_pulls(bus, "409 Leadership Change");
        for (_, stream) in &mut self.streams {
            stream.unsubscribe(bus);
            stream.pause_sourcing(&mut self.core, bus);
        }
        for account in &mut self.accounts {
            account.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
        }
    }

    /// Lets the journal write from the ring's registered pool.
    pub fn set_registered_pool(&mut self, pool: &ring::RegisteredPool) {
        if let Some(journal) = &mut self.core.journal {
            journal.set_registered_pool(pool.clone());
        }
    }

    /// Appends the file operations to submit in this turn.
    pub fn take_ops(&mut self, now: Time, ops: &mut Vec<(Token, Op)>) {
        if let Some(journal) = &mut self.core.journal {
            journal.take_ops(now, ops);
        }
    }

    /// Handles a completed file operation.
    pub fn complete(&mut self, token: Token, outcome: FileOutcome) {
        if let Some(journal) = &mut self.core.journal {
            journal.complete(token, outcome);
            self.core.unsynced.release(journal.durable());
        }
    }

    /// Fails pending pull requests at shutdown, so that clients need not wait for a missed
    /// heartbeat, and transfers leadership.
    pub fn shut_down(&mut self, bus: &mut dyn MessageBus) {
        self.end_pulls(bus, "409 Server Shutdown");
        if let Some(group) = &mut self.group {
            group.step_down();
        }
    }

    fn end_pulls(&mut self, bus: &mut dyn MessageBus, status: &str) {
        let Self { core, streams, .. } = self;
        for (_, stream) in streams {
            for consumer in stream.consumers.iter_mut() {
                while !consumer.waiting.is_empty() {
                    consumer.end_pull(core, bus, stream.account, 0, status);
                }
            }
        }
    }

    /// Whether every appended record has been synced.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.core.journal.as_ref().is_none_or(|journal| journal.durable() == journal.appended())
    }

    /// Subscribes for the accounts that have no subscriptions yet.
    fn subscribe_accounts(&mut self, bus: &mut dyn MessageBus) {
        let Self { core, accounts, .. } = self;
        for (number, ours) in (0..).zip(accounts) {
            let account = AccountId(number);
            let is_covered = ours.imports_api || !ours.subscriptions.is_empty();
            if account == AccountId::SYSTEM || is_covered {
                continue;
            }
            let mut subscribe = |subject: &str, id| {
                ours.subscriptions.extend(bus::subscribe(bus, account, subject, None, id));
            };
            if !core.options.requires_domain_prefix {
                for request in REQUESTS {
                    subscribe(&format!("$JS.API.{request}"), API_ID);
                }
            }
            subscribe("$JS.ACK.>", ACK_ID);
            subscribe("$JS.FC.>", FLOW_ID);
            let domain = &core.options.domain;
            if !domain.is_empty() {
                subscribe(&format!("$JS.{domain}.API.>"), DOMAIN_ID);
            }
        }
    }

    /// Updates the clock and resets the work budget.
    pub fn begin_turn(&mut self, now: Time) {
        self.core.now = now.nanos();
        self.core.visited.set(0);
    }

    /// Returns and resets the work charged since the last call, in [`work`] units.
    pub fn take_visits(&mut self) -> u64 {
        self.core.visited.take() * work::SUBJECT
    }

    /// The earliest timer deadline.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let backlogs = self.backlogs.next_deadline(self.core.now);
        let deadlines = [self.core.timers.next_deadline(), self.group_deadline(), backlogs];
        deadlines.into_iter().flatten().min()
    }

    /// Whether the event loop may sleep.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let is_compacting = self.is_compaction_ready();
        // A read of a lost record completes without I/O, so nothing would wake the loop.
        let has_loaded =
            self.core.journal.as_ref().is_some_and(crate::storage::Journal::has_loaded);
        self.core.ready.is_empty()
            && (self.core.expired.is_empty() || !self.is_serving)
            && !(self.core.readers.has_ready() && self.is_serving)
            && !has_loaded
            && self.core.purged.is_empty()
            && self.jobs.is_idle()
            && !self.has_runnable_backlog()
            && !is_compacting
    }

    /// Handles a message from one of JetStream's subscriptions. Its body ends with CR LF.
    pub fn handle(&mut self, message: Delivered, bus: &mut dyn MessageBus) {
        if let Some(message) = self.defer_message(message) {
            self.handle_now(message, bus);
        }
    }

    fn handle_now(&mut self, message: Delivered, bus: &mut dyn MessageBus) {
        let traced = message.traced;
        let (account, state_bytes) = (message.account, self.core.state_bytes);
        self.handle_one(message, bus);
        self.core.charge_state(account, state_bytes);
        if let Some(traced) = traced {
            bus.record_trace_event(traced.number, self.core.trace_event.take());
        }
    }

    fn handle_one(&mut self, message: Delivered, bus: &mut dyn MessageBus) {
        if message.subscription == GROUP_ID {
            return self.on_peer_message(message);
        }
        if self.group.is_some() && !self.is_serving {
            // It was queued before this server lost leadership.
            return;
        }
        self.core.begin_message();
        match message.subscription {
            DOMAIN_ID => self.on_domain_request(message, bus),
            DISCARDED_ID => {}
            ACK_ID => self.on_ack(&message, bus),
            FLOW_ID => self.on_flow_response(&message, bus),
            API_ID | CONSUMER_ID | DIRECT_ID => self.on_request(&message, bus),
            UPSTREAMS.. => {
                let number = message.subscription - UPSTREAMS;
                let stream_slot = self.core.upstream_owners.get(number as usize).copied();
                if let Some(stream) = stream_slot.and_then(|it| self.streams.get_mut(it as usize)) {
                    stream.on_upstream(&mut self.core, bus, number, message);
                }
            }
            SNAPSHOTS..MIRROR_GETS => self.on_job_message(message, bus),
            MIRROR_GETS.. => self.on_request(&message, bus),
            id => {
                let Some(stream_slot) = id.checked_sub(STREAMS) else { return };
                // Another account's stream may have taken the slot since the message was queued.
                if let Some(stream) = self.streams.get_mut(stream_slot as usize)
                    && stream.account == message.account
                {
                    stream.ingest(&mut self.core, bus, message);
                }
            }
        }
        self.close_entry(cluster::ENTRY_BYTES, bus);
    }

    /// Runs replication, timers, deliveries and compaction.
    pub fn end_turn(&mut self, bus: &mut dyn MessageBus) {
        self.log_first_seqs();
        self.run_group(bus);
        self.rebind_push_consumers(bus);
        if self.group.is_none() || self.is_serving {
            self.run_leader_turn(bus);
        } else {
            // A leader that is stepping down still responds to the requests that it accepted.
            self.core.release_replies(bus);
            self.sweep_ids();
        }
        if let Some(journal) = self.core.journal.as_mut().filter(|_| self.replay.is_some()) {
            // A follower reads only for compaction, and has no readers to wake.
            journal.take_loaded();
        }
        self.core.free_purged();
        self.close_entry(1, bus);
        self.compact();
    }

    /// Expires message ids on a follower, where stream timers do not run.
    fn sweep_ids(&mut self) {
        let now = self.core.now;
        if self.id_sweep_at <= now {
            self.id_sweep_at = now + 5 * time::SECOND;
            self.streams.iter_mut().for_each(|(_, stream)| stream.expire_ids(now));
        }
    }

    /// The part of a turn that only a leader or a standalone server runs.
    fn run_leader_turn(&mut self, bus: &mut dyn MessageBus) {
        self.core.release_replies(bus);
        self.wake_readers(bus);
        self.expire(bus);
        self.run_backlogs(bus);
        self.run_jobs(bus);
        // Consumers that become ready meanwhile, or exceed the budget, run in the next turn.
        let mut ready = std::mem::take(&mut self.core.ready).into_iter();
        while !self.core.is_budget_spent()
            && let Some((stream, consumer)) = ready.next()
        {
            if let Some(stream) = self.streams.get_mut(stream as usize).filter(|_| self.is_serving)
            {
                stream.serve(consumer, &mut self.core, bus);
            }
        }
        self.core.ready.splice(..0, ready);
        self.log_first_seqs();
    }

    /// Logs the first sequences that have advanced. This must precede the end of a Raft entry, so
    /// that a message and the removals that it caused commit together.
    fn log_first_seqs(&mut self) {
        for stream_slot in std::mem::take(&mut self.core.first_seq_dirty) {
            if let Some(stream) = self.streams.get_mut(stream_slot as usize) {
                stream.log_new_first(&mut self.core);
            }
        }
    }

    /// Runs expired timers. They have their own budget, so that they cannot starve deliveries.
    fn expire(&mut self, bus: &mut dyn MessageBus) {
        self.core.timers.advance(Time::from_nanos(self.core.now), &mut self.due);
        self.core.expired.extend(self.due.drain(..));
        let visited = self.core.visited.take();
        while !self.core.is_budget_spent()
            && let Some(due) = self.core.expired.pop_front()
        {
            self.core.charge(MESSAGE_VISITS);
            if let Some(due) = self.defer_timer(due) {
                self.on_timer(due, bus);
            }
        }
        self.core.visited.set(visited);
    }

    fn on_timer(&mut self, due: Timer, bus: &mut dyn MessageBus) {
        let Self { core, streams, .. } = self;
        match due {
            Timer::Stream { stream, id } => {
                if let Some(stream) = streams.get_mut(stream as usize)
                    && stream.id == id
                {
                    stream.on_timer(core, bus);
                }
            }
            Timer::Upstream { stream, number } => {
                if let Some(stream) = streams.get_mut(stream as usize) {
                    stream.on_upstream_timer(core, bus, number);
                }
            }
            Timer::Job(job) => self.jobs.on_timer(job),
            Timer::Consumer { stream, consumer, id } => {
                self.on_consumer_timer(stream, consumer, id, bus);
            }
        }
    }

    fn on_consumer_timer(
        &mut self,
        stream_slot: u32,
        slot: u32,
        id: u32,
        bus: &mut dyn MessageBus,
    ) {
        let Self { core, streams, .. } = self;
        let Some(stream) = streams.get_mut(stream_slot as usize) else { return };
        let parent = StreamRef { account: stream.account, name: &stream.config.name };
        let Some(consumer) = stream.consumers.get_mut(slot).filter(|consumer| consumer.id == id)
        else {
            return;
        };
        if consumer.on_timer(core, bus, parent, stream_slot) {
            self.remove_consumer(stream_slot, slot, bus);
        } else {
            stream.serve(slot, core, bus);
        }
    }

    /// Resumes push consumers whose deliver subject has gained interest.
    fn rebind_push_consumers(&mut self, bus: &mut dyn MessageBus) {
        let (unbound, mut subjects) = (&self.core.unbound, BTreeSet::new());
        bus.take_new_interest(&mut |account, subject| {
            if unbound.on_subject(account, subject).next().is_some() {
                subjects.insert((account, Box::<[u8]>::from(subject)));
            }
        });
        let slots = subjects.iter().flat_map(|(account, it)| unbound.on_subject(*account, it));
        let slots = slots.collect();
        self.bind_push_consumers(slots, bus);
    }

    fn bind_push_consumers(&mut self, slots: Vec<(u32, u32)>, bus: &mut dyn MessageBus) {
        self.core.charge(slots.len());
        // Serving again binds all consumers.
        for (stream_slot, slot) in slots.into_iter().filter(|_| self.is_serving) {
            let stream = &mut self.streams[stream_slot as usize];
            stream.consumers[slot].bind(&mut self.core, bus, stream.account, stream_slot);
        }
    }

    fn on_ack(&mut self, message: &Delivered, bus: &mut dyn MessageBus) {
        let Some(ack) = AckSubject::parse(&message.subject) else { return };
        if let Some(stream) = self.find(message.account, ack.stream) {
            self.streams[stream as usize].on_ack(&mut self.core, bus, ack, message);
        }
    }

    fn on_flow_response(&mut self, message: &Delivered, bus: &mut dyn MessageBus) {
        let text = std::str::from_utf8(&message.subject).unwrap_or_default();
        let mut tokens = text.split('.').skip(2);
        let (Some(stream), Some(consumer)) = (tokens.next(), tokens.next()) else { return };
        let Some(stream_slot) = self.find(message.account, stream) else { return };
        let stream = &mut self.streams[stream_slot as usize];
        if let Some(slot) = stream.consumers.slot_of(consumer) {
            stream.on_flow_response(&mut self.core, bus, slot, message);
        }
    }

    /// The index of an account's stream. An account without JetStream has none.
    fn find(&self, account: AccountId, name: &str) -> Option<u32> {
        self.accounts.get(account.index()).filter(|it| it.is_enabled)?.streams.get(name).copied()
    }

    /// Deletes a consumer, fails its pull requests and removes messages that only it retained.
    fn remove_consumer(&mut self, stream_slot: u32, slot: u32, bus: &mut dyn MessageBus) {
        let Self { core, streams, .. } = self;
        let stream = &mut streams[stream_slot as usize];
        let Some(mut consumer) = stream.consumers.remove(slot) else { return };
        core.unbound.remove(stream.account, stream_slot, &consumer);
        let was_atomic = core.set_atomic(true);
        consumer.log_deleted(core);
        stream.release_matching(core, std::mem::take(&mut consumer.filters));
        stream.end_atomic(core, was_atomic);
        consumer.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
        for pull in consumer.waiting.drain(..) {
            core.send_status(
                bus,
                Destination::response(stream.account, &pull.reply),
                "409 Consumer Deleted",
                "",
            );
        }
        let name = &stream.config.name;
        let advisory = api::consumers::ConsumerAdvisory {
            stream: name,
            consumer: &consumer.name,
            action: "delete",
        };
        let subject = format!("ADVISORY.CONSUMER.DELETED.{name}.{}", consumer.name);
        core.send_advisory(bus, stream.account, &subject, "advisory.v1.consumer_action", &advisory);
    }

    /// Resumes the readers whose records are now available.
    fn wake_readers(&mut self, bus: &mut dyn MessageBus) {
        let Some(journal) = &mut self.core.journal else { return };
        self.core.readers.poll(journal);
        // Readers have their own budget, so that they cannot starve deliveries.
        let visited = self.core.visited.take();
        while !self.core.is_budget_spent()
            && let Some(reader) = self.core.readers.pop_ready()
        {
            match reader {
                Reader::Consumer(stream_slot, slot) => {
                    let stream = self.streams.get_mut(stream_slot as usize);
                    let consumer = stream.and_then(|it| it.consumers.get_mut(slot));
                    if let Some(consumer) = consumer {
                        consumer.waits_for = Position(0);
                        consumer.wake(&mut self.core, stream_slot);
                    }
                }
                Reader::Job(job) => self.jobs.wake(job),
                Reader::Request(message) => {
                    self.handle(*message, bus);
                }
                Reader::Direct(get) => {
                    self.resume_direct_get(get, bus);
                }
            }
        }
        self.core.visited.set(visited);
    }
}
