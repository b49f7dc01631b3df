//! Stream state, retention and limits.
//!
//! Messages are added by [`put`](Stream::put) and removed by [`take`](Stream::take), which keep the
//! consumers and the storage ledger consistent.

pub(super) mod atomic_batch;
pub(super) mod bodies;
pub(super) mod chunks;
pub(super) mod config;
pub(super) mod counters;
pub(super) mod cron;
pub(super) mod dedup;
pub(super) mod fast_batch;
pub(super) mod features;
pub(super) mod filters;
pub(super) mod headers;
pub(super) mod index;
pub(super) mod matching;
pub(super) mod publish;
pub(super) mod scan;
pub(super) mod schedules;
pub(super) mod select;
pub(super) mod sequences;
pub(super) mod tasks;
pub(super) mod trace;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use self::atomic_batch::Batches;
use self::config::{Discard, Retention, Storage, StreamConfig};
use self::counters::Counters;
use self::dedup::DedupWindow;
use self::fast_batch::FastBatches;
use self::index::{Body, Incoming, MessageIndex, NEVER, Stored, message_size};
use self::schedules::Schedules;
use self::tasks::Tasks;
use super::bus::{DIRECT_ID, MIRROR_GETS, MessageBus, STREAMS, subscribe};
use super::consumer::table::Consumers;
use super::core::{Core, Timer};
use super::json;
use super::limits::{Admission, Demand};
use super::mirror::config::SourceTracker;
use super::mirror::upstream::Upstream;
use super::quotas::{Permit, Resource, metadata_size};
use crate::base::ids::{AccountId, SubscriptionId};
use crate::base::subject::transform::Transform;
use crate::storage::{Position, RecordLocation};

/// A stream and its consumers.
pub(crate) struct Stream {
    /// Its slot in the stream table. Slots are reused; ids are not.
    pub(crate) slot: u32,
    pub(crate) id: u32,
    pub(crate) account: AccountId,
    pub(crate) config: StreamConfig,
    pub(crate) created: u64,
    pub(crate) messages: MessageIndex,
    pub(crate) ids: DedupWindow,
    /// Covers its definition.
    pub(crate) permit: Permit,
    pub(crate) last_msg_id: Box<[u8]>,
    pub(crate) batches: Batches,
    pub(crate) fast_batches: FastBatches,
    pub(crate) counters: Counters,
    pub(crate) schedules: Schedules,
    pub(crate) consumers: Consumers,
    pub(crate) tasks: Tasks,
    pub(crate) transform: Option<Transform>,
    pub(crate) republish: Option<Transform>,
    /// The beginning of every PubAck, up to the sequence.
    pub(crate) ack_prefix: Box<[u8]>,
    /// Links to its mirror origin or sources, by link number.
    pub(crate) upstreams: BTreeMap<u32, Upstream>,
    /// The last sequence stored from each source.
    pub(crate) source_tracker: SourceTracker,
    /// A mirror's subscriptions to direct gets on its origin.
    reads: Vec<SubscriptionId>,
    /// The deadline and sequence of each message with a TTL.
    expiring: BTreeSet<(u64, u64)>,
    /// Subscriptions to the stream's subjects, and to requests for it.
    subscriptions: Vec<SubscriptionId>,
    armed: Option<u64>,
    /// The account name in its journal records.
    pub(crate) account_name: Box<str>,
    /// It is journaled, because it is a file stream or replicated.
    pub(crate) is_persisted: bool,
    /// False while a restore is in progress.
    pub(crate) is_complete: bool,
    /// The first sequence has advanced since it was last persisted.
    pub(crate) has_new_first: bool,
    /// The last record that removed messages.
    pub(crate) removed_at: Position,
    /// The oldest record of the stream.
    pub(crate) since: Position,
    /// The records of its configuration, first sequence and last sequence. The latter two are 0 if
    /// the messages imply them.
    pub(crate) config_at: Position,
    pub(crate) first_at: Position,
    pub(crate) last_at: Position,
}

/// The direct get subjects of a stream.
fn direct_get_subjects(name: &str) -> [String; 2] {
    [format!("$JS.API.DIRECT.GET.{name}"), format!("$JS.API.DIRECT.GET.{name}.>")]
}

/// Messages expired per turn, and the most that this may cost in subject visits.
const EXPIRED_PER_TURN: usize = 4096;
const EXPIRY_VISITS_MAX: u64 = 64_000;
/// The cost of removing a message from the indexes and the journal, in subject visits.
const REMOVAL_VISITS: usize = 12;

impl Stream {
    pub(crate) fn new(
        core: &mut Core,
        slot: u32,
        account: AccountId,
        config: StreamConfig,
    ) -> Self {
        let mut stream = Self {
            slot,
            id: core.next_id(),
            account,
            created: core.now,
            messages: MessageIndex::new(config.storage, config.first_seq),
            ids: DedupWindow::new(
                core.quotas.charge(account, Resource::MessageIds, 0),
                &mut core.random,
            ),
            permit: core.quotas.charge(account, Resource::MetadataBytes, 0),
            last_msg_id: Box::default(),
            batches: Batches::default(),
            fast_batches: FastBatches::default(),
            counters: Counters::new(),
            schedules: Schedules::default(),
            consumers: Consumers::new(core.random.u64(..)),
            tasks: Tasks::default(),
            transform: None,
            republish: None,
            ack_prefix: Box::default(),
            upstreams: BTreeMap::new(),
            source_tracker: SourceTracker::new(core.quotas.charge(
                account,
                Resource::SourceProgressBytes,
                0,
            )),
            reads: Vec::new(),
            expiring: BTreeSet::new(),
            subscriptions: Vec::new(),
            armed: None,
            account_name: Box::default(),
            is_persisted: config.storage == Storage::File || core.options.is_replicated,
            is_complete: true,
            has_new_first: false,
            removed_at: Position(0),
            since: Position(0),
            config_at: Position(0),
            first_at: Position(0),
            last_at: Position(0),
            config: StreamConfig::default(),
        };
        stream.messages.visited = Rc::clone(&core.visited);
        stream.configure(core, config);
        stream
    }

    /// Applies a validated configuration.
    pub(crate) fn configure(&mut self, core: &Core, config: StreamConfig) {
        let transform = |src: &str, dest: &str| Transform::new(src, dest).ok();
        self.transform =
            config.subject_transform.as_ref().and_then(|it| transform(&it.src, &it.dest));
        self.republish = config.republish.as_ref().and_then(|it| transform(&it.src, &it.dest));
        let mut head = b"{\"stream\":".to_vec();
        json::write(&mut head, &config.name);
        if !core.options.domain.is_empty() {
            head.extend_from_slice(b",\"domain\":");
            json::write(&mut head, &core.options.domain);
        }
        head.extend_from_slice(b",\"seq\":");
        self.ack_prefix = head.into();
        self.permit.resize(metadata_size(&config));
        self.messages.set_storage(config.storage);
        self.config = config;
    }

    /// Starts serving: subscribes the stream and its consumers, and connects its sources.
    pub(crate) fn open(&mut self, core: &mut Core, bus: &mut dyn MessageBus, account: &str) {
        if core.ledger.is_disabled(self.account) {
            return;
        }
        self.subscribe(bus, core.options.requires_domain_prefix);
        let slots: Vec<u32> = self.consumers.by_name().map(|it| it.slot).collect();
        for slot in slots {
            self.open_consumer(core, bus, slot);
        }
        self.start_sourcing(core, bus, account);
    }

    /// Undoes [`open`](Self::open) because the account has lost JetStream. The data is kept.
    pub(crate) fn suspend(&mut self, core: &mut Core, bus: &mut dyn MessageBus) {
        self.unsubscribe(bus);
        self.pause_sourcing(core, bus);
        for consumer in self.consumers.iter_mut() {
            while !consumer.waiting.is_empty() {
                consumer.end_pull(core, bus, self.account, 0, "409 JetStream Not Enabled");
            }
        }
    }

    /// Subscribes to the stream's subjects and, if allowed, to direct gets.
    pub(crate) fn subscribe(&mut self, bus: &mut dyn MessageBus, requires_domain_prefix: bool) {
        let before = std::mem::take(&mut self.subscriptions);
        let account = self.account;
        for subject in &self.config.subjects {
            self.subscriptions.extend(subscribe(bus, account, subject, None, STREAMS + self.slot));
        }
        if self.config.allow_direct && !requires_domain_prefix {
            for subject in direct_get_subjects(&self.config.name) {
                let queue = Some(crate::base::subject::RESERVED_QUEUE);
                self.subscriptions.extend(subscribe(bus, account, &subject, queue, DIRECT_ID));
            }
        }
        before.into_iter().for_each(|id| bus.unsubscribe(id));
    }

    /// Starts or stops serving direct gets for a mirror's origin.
    pub(crate) fn serve_origin_gets(&mut self, core: &Core, bus: &mut dyn MessageBus, reads: bool) {
        if !reads {
            return self.reads.drain(..).for_each(|id| bus.unsubscribe(id));
        }
        let Some(mirror) = self.config.mirror.as_ref().filter(|_| self.reads.is_empty()) else {
            return;
        };
        if core.options.requires_domain_prefix {
            return;
        }
        for subject in direct_get_subjects(&mirror.name) {
            let queue = Some(crate::base::subject::RESERVED_QUEUE);
            self.reads.extend(subscribe(
                bus,
                self.account,
                &subject,
                queue,
                MIRROR_GETS + self.slot,
            ));
        }
    }

    /// Removes the subscriptions of the stream and its consumers.
    pub(crate) fn unsubscribe(&mut self, bus: &mut dyn MessageBus) {
        self.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
        for consumer in self.consumers.iter_mut() {
            consumer.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
        }
    }

    /// Discards all state that is not persisted, as a restart would.
    pub(crate) fn reset_volatile_state(&mut self, core: &mut Core) {
        let config = std::mem::take(&mut self.config);
        let fresh = Self::new(core, self.slot, self.account, config);
        let before = std::mem::replace(self, fresh);
        (self.id, self.created, self.is_complete) = (before.id, before.created, before.is_complete);
        (self.since, self.config_at) = (before.since, before.config_at);
        (self.first_at, self.last_at) = (before.first_at, before.last_at);
        self.messages = before.messages;
        self.expiring = before.expiring;
        self.counters = before.counters;
        self.schedules = before.schedules;
        self.source_tracker = before.source_tracker;
        self.account_name = before.account_name;
        (self.ids, self.last_msg_id) = (before.ids, before.last_msg_id);
        self.tasks.intents = before.tasks.intents;
        // A consumer that is still being positioned has no record yet.
        for consumer in before.consumers.into_values().filter(|it| !it.records.is_empty()) {
            let progress = consumer.progress();
            let slot = self.insert_consumer(core, consumer.id, &consumer.name, *consumer.config);
            let fresh = &mut self.consumers[slot];
            (fresh.created, fresh.persisted_in) = (consumer.created, consumer.persisted_in);
            (fresh.records, fresh.since) = (consumer.records, consumer.since);
            fresh.restore(progress);
        }
    }

    /// Whether its account is known. A recovered stream may precede its account.
    pub(crate) fn is_served(&self) -> bool {
        self.account != AccountId::SYSTEM
    }

    /// Appends a message and notifies the consumers. Returns its sequence.
    pub(crate) fn put(
        &mut self,
        core: &mut Core,
        mut message: Incoming<'_>,
        admission: &mut Admission,
    ) -> u64 {
        let seq = self.messages.last_seq + 1;
        message.location = self.log_message(core, seq, &message).unwrap_or_default();
        let visits = self.consumers.for_each_matching(message.subject, |consumer| {
            consumer.num_pending += u64::from(seq >= consumer.next);
            if consumer.has_demand() {
                consumer.wake(core, self.slot);
            }
        });
        core.charge(visits);
        let (before, position) = (self.messages.bytes, message.location.at);
        self.index(seq, message);
        let size = self.messages.bytes - before;
        admission.spend(core, self, size);
        if self.is_persisted {
            core.unsynced.add(&mut core.quotas, self.account, position, size);
        }
        seq
    }

    /// Adds a message to the in-memory indexes only.
    pub(crate) fn index(&mut self, seq: u64, message: Incoming<'_>) {
        if message.expires != 0 && message.expires != NEVER {
            self.expiring.insert((message.expires, seq));
        }
        self.messages.charge(1 + message.header_len as usize / 16);
        self.index_counter(seq, &message);
        self.index_schedule(seq, &message);
        self.messages.push(seq, message);
    }

    /// Removes a message from the in-memory indexes only.
    pub(crate) fn unindex(&mut self, seq: u64) -> Option<Stored> {
        let stored = self.messages.remove(seq)?;
        self.counters.remove(&seq);
        self.schedules.on_removed(&stored.subject, seq);
        if stored.expires != 0 {
            self.expiring.remove(&(stored.expires, seq));
        }
        Some(stored)
    }

    /// Removes a message and notifies the consumers.
    pub(crate) fn take(&mut self, core: &mut Core, seq: u64) -> Option<Stored> {
        let stored = self.unindex(seq)?;
        self.log_removed(core, seq, stored.location.at);
        core.ledger.remove(self.account, &self.config, stored.size(self.config.storage));
        if let Some((key, progress)) = self.source_tracker.on_removed(seq) {
            self.log_progress(core, &key, progress);
        }
        let visits = self.consumers.for_each_matching(&stored.subject, |consumer| {
            if consumer.on_removed(seq) && consumer.has_demand() {
                consumer.wake(core, self.slot);
            }
        });
        core.charge(REMOVAL_VISITS + visits);
        Some(stored)
    }

    /// Removes all messages from the in-memory indexes. They are freed over later turns.
    pub(crate) fn unindex_all(&mut self, core: &mut Core) {
        core.purged.push(self.messages.take_all());
        self.expiring.clear();
        self.counters.clear();
        self.schedules = Schedules::default();
    }

    /// Removes all messages and notifies the consumers. Returns the number removed.
    fn take_all(&mut self, core: &mut Core) -> u64 {
        let count = self.messages.len();
        if count == 0 {
            return 0;
        }
        self.release_bytes(core);
        self.unindex_all(core);
        for (key, progress) in self.source_tracker.on_purged() {
            self.log_progress(core, &key, progress);
        }
        for consumer in self.consumers.iter_mut() {
            consumer.on_purged();
            if consumer.has_demand() {
                consumer.wake(core, self.slot);
            }
        }
        self.has_new_first = self.is_persisted;
        count
    }

    /// Advances and persists the last sequence without storing messages.
    pub(crate) fn skip_to(&mut self, core: &mut Core, seq: u64) {
        if seq > self.messages.last_seq {
            self.messages.skip_to(seq);
            self.log_last(core);
        }
    }

    /// Enforces the limits after a message was stored on `subject`.
    pub(crate) fn enforce(&mut self, core: &mut Core, subject: &[u8]) {
        while let Some(seq) = self.excess_of_subject(subject) {
            self.take(core, seq);
        }
        if self.config.discard == Discard::Old && self.excess_of_totals().is_some() {
            if self.tasks.is_running() {
                // An unfinished roll-up may still free enough capacity.
                self.enforce_limits(core, false);
            } else {
                self.enforce_totals(core);
            }
        }
    }

    /// Removes the oldest messages until `max_msgs` and `max_bytes` hold.
    pub(crate) fn enforce_totals(&mut self, core: &mut Core) {
        while let Some(seq) = self.excess_of_totals() {
            self.take(core, seq);
        }
    }

    /// The oldest message of a subject, if it exceeds `max_msgs_per_subject`.
    fn excess_of_subject(&self, subject: &[u8]) -> Option<u64> {
        let max = usize::try_from(self.config.max_msgs_per_subject).ok().filter(|max| *max > 0)?;
        Some(self.messages.of_subject(subject).filter(|seqs| seqs.len() > max)?.first())
    }

    /// The oldest message, if the stream exceeds `max_msgs` or `max_bytes`.
    fn excess_of_totals(&self) -> Option<u64> {
        let over = |limit: i64, sum: u64| u64::try_from(limit).is_ok_and(|max| sum > max);
        let is_over = over(self.config.max_msgs, self.messages.len())
            || over(self.config.max_bytes, self.messages.bytes);
        if is_over { self.messages.seqs_from(0).next() } else { None }
    }

    /// Expires messages by `max_age` and by TTL.
    pub(crate) fn expire(&mut self, core: &mut Core) {
        if self.tasks.is_running() {
            // The stream's timer is deferred until its tasks have finished.
            return;
        }
        let now = core.now;
        let mut expired = Vec::new();
        let age = self.config.max_age.unsigned_abs();
        if age > 0 {
            let old =
                self.messages.aging().take_while(|(_, it)| it.time.saturating_add(age) <= now);
            expired.extend(old.map(|(seq, _)| seq).take(EXPIRED_PER_TURN));
        }
        let own = self.expiring.iter().take_while(|(at, _)| *at <= now).map(|(_, seq)| *seq);
        expired.extend(own.take(EXPIRED_PER_TURN));
        // Many consumers make each removal expensive. The timer fires again for the rest.
        let visited_max = core.visited.get() + EXPIRY_VISITS_MAX;
        for seq in expired {
            if core.visited.get() > visited_max {
                break;
            }
            if let Some(stored) = self.take(core, seq) {
                self.store_delete_marker(core, &stored);
            }
        }
        self.expire_ids(now);
    }

    /// Expires the message ids that are outside the duplicate window at `now`.
    pub(crate) fn expire_ids(&mut self, now: u64) {
        // Replay can reach a stream's messages before its configuration.
        if !self.config.name.is_empty() {
            self.ids.expire(now, self.config.duplicate_window.unsigned_abs());
        }
    }

    /// Stores a subject delete marker, if enabled, when the last message of a subject expires.
    fn store_delete_marker(&mut self, core: &mut Core, expired: &Stored) {
        let ttl = self.config.subject_delete_marker_ttl;
        if ttl <= 0 || expired.is_marker || self.messages.of_subject(&expired.subject).is_some() {
            return;
        }
        let seconds = ttl / 1_000_000_000;
        let headers = format!(
            "NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\nNats-TTL: {seconds}s\r\nNats-Rollup: sub\r\n\r\n"
        );
        let bytes =
            message_size(self.config.storage, expired.subject.len(), headers.len(), headers.len());
        let Ok(mut admission) = self.admit(core, Demand { bytes, ids: 0 }) else { return };
        let header_len = u32::try_from(headers.len()).unwrap_or(u32::MAX);
        let message = Incoming {
            time: core.now,
            subject: &expired.subject,
            header_len,
            expires: core.now + seconds.unsigned_abs() * 1_000_000_000,
            is_marker: true,
            body: Body::Owned((headers + "\r\n").into_bytes().into()),
            location: RecordLocation::default(),
        };
        self.put(core, message, &mut admission);
        self.enforce(core, &expired.subject);
    }

    /// Handles the stream's timer.
    pub(crate) fn on_timer(&mut self, core: &mut Core, bus: &mut dyn MessageBus) {
        self.armed = None;
        self.expire(core);
        self.expire_batches(core, bus);
        self.expire_fast_batches(core);
        self.fire_schedules(core, bus);
        self.arm(core);
    }

    /// Schedules the stream's timer for its earliest deadline.
    pub(crate) fn arm(&mut self, core: &mut Core) {
        let mut at = self.batches.deadline().min(self.fast_batches.deadline());
        at = at.min(self.schedules.deadline());
        let age = self.config.max_age.unsigned_abs();
        if age > 0
            && let Some((_, first)) = self.messages.aging().next()
        {
            at = at.min(first.time.saturating_add(age));
        }
        if let Some((end, _)) = self.expiring.first() {
            at = at.min(*end);
        }
        if let Some(oldest) = self.ids.oldest() {
            at = at.min(oldest.saturating_add(self.config.duplicate_window.unsigned_abs()));
        }
        let due = Timer::Stream { stream: self.slot, id: self.id };
        core.arm(&mut self.armed, at, due);
    }

    /// Applies interest or work queue retention to messages that a consumer has acknowledged.
    pub(crate) fn release(&mut self, core: &mut Core, seqs: &[u64]) {
        if self.config.retention == Retention::Limits {
            return;
        }
        seqs.iter().for_each(|seq| self.release_one(core, *seq));
        self.log_new_first(core);
    }

    /// Removes a message unless a consumer needs it.
    fn release_one(&mut self, core: &mut Core, seq: u64) {
        let Some(stored) = self.messages.get(seq) else { return };
        let (is_needed, visits) = self.consumers.any_matching(&stored.subject, |it| it.needs(seq));
        core.charge(2 + visits);
        if !is_needed {
            self.take(core, seq);
        }
    }

    /// Drops counter and schedule state that replay built before it knew the configuration.
    pub(crate) fn drop_disabled_state(&mut self) {
        if !self.config.allow_msg_counter {
            self.counters.clear();
        }
        if !self.config.allow_msg_schedules {
            self.schedules = Schedules::default();
        }
        self.schedules.clear_announced();
    }

    /// Removes the stream's bytes from the storage ledger.
    pub(crate) fn release_bytes(&self, core: &mut Core) {
        core.ledger.remove(self.account, &self.config, self.messages.bytes);
    }
}
