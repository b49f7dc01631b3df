//! The state of a stream on its leader.
//!
//! Messages are added by [`put`](Stream::put) and removed by [`take`](Stream::take), which keep the
//! consumers and the storage ledger consistent.

pub(super) mod atomic_batch;
pub(super) mod bodies;
pub(super) mod commit;
pub(super) mod config;
pub(super) mod counters;
pub(super) mod cron;
pub(super) mod dedup;
pub(super) mod fast_batch;
pub(super) mod features;
pub(super) mod filters;
pub(crate) mod get_flow;
pub(super) mod headers;
mod last_id;
pub(super) mod matching;
pub(super) mod messages;
pub(super) mod prefetch;
pub(super) mod publish;
pub(super) mod retention;
pub(super) mod scan;
pub(super) mod schedules;
pub(super) mod select;
pub(super) mod table;
pub(super) mod tasks;
pub(super) mod trace;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base::ids::{AccountId, SubscriptionId};
use base::subject::NameBuf;
use base::subject::transform::Transform;
use ring::{Time, WallTime};
use routing::router::fence::{self, INTEREST_ONLY};
use storage::{Message, Meta, Partition, Settings};

use self::atomic_batch::Batches;
use self::bodies::Readers;
use self::commit::Commits;
use self::config::{Compression, PersistMode, Retention, Storage, StreamConfig};
use self::dedup::DedupWindow;
use self::fast_batch::FastBatches;
use self::messages::{Incoming, MARKER, Messages, message_size};
use self::schedules::Schedules;
use self::table::{Definition, Key};
use self::tasks::Tasks;
use super::bus::{ACK_ID, DIRECT_ID, FLOW_ID, MIRROR_GETS, STREAMS};
use super::consumer::config::ConsumerConfig;
use super::consumer::table::Consumers;
use super::core::{Core, Event, Timer};
use super::json;
use super::limits::Admission;
use super::mirror::config::SourceTracker;
use super::mirror::upstream::Upstream;
use super::operation::GatedBus;
use super::quotas::{Permit, Resource, metadata_size};

/// A stream and its consumers.
pub(crate) struct Stream {
    /// The stream's slot in the stream table. Slots are reused; ids are not.
    pub(crate) slot: u32,
    pub(crate) id: u32,
    /// The replication group.
    pub(crate) group: u64,
    pub(crate) account: AccountId,
    pub(crate) config: StreamConfig,
    pub(crate) created: u64,
    /// The version of the definition.
    pub(crate) version: u64,
    pub(crate) messages: Messages,
    /// The bytes that the ledger counts for the stream.
    pub(crate) charged_bytes: u64,
    /// What the ledger counts for the index of a memory stream.
    pub(crate) charged_index_bytes: u64,
    pub(crate) commits: Commits,
    pub(crate) readers: Readers,
    pub(crate) view: View,
    pub(crate) ids: DedupWindow,
    /// Covers the definition in the account's quota.
    pub(crate) permit: Permit,
    pub(crate) last_msg_id: Box<[u8]>,
    pub(crate) batches: Batches,
    pub(crate) fast_batches: FastBatches,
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
    /// The [`fence`] group in which the leader of a replicated stream subscribes to its subjects.
    fence: Option<NameBuf>,
    /// Subscriptions to acknowledgements and flow control, from the first consumer on.
    ack_subscriptions: Vec<SubscriptionId>,
    /// The date for which the stream's timer is scheduled.
    armed_date: Option<u64>,
    /// No message that `max_age` applies to is older than this, or has a lower sequence.
    oldest: Option<(u64, u64)>,
    /// Expiry waits for the disk until this monotonic time.
    expiry_resumes_at: u64,
    pub(crate) account_name: Box<str>,
    /// The stream's state goes into the table, because it is a file stream or in a cluster.
    pub(crate) is_persisted: bool,
    /// It serves only direct gets, from a replica that is not the leader.
    pub(crate) is_reader: bool,
    /// The last backup of the consumers was incomplete, and a warning was logged.
    pub(crate) has_omitted_consumers: bool,
    /// The stream's creation has not been announced yet.
    pub(crate) is_new: bool,
    /// The stream is deleted unless the upload of its backup begins by this time.
    pub(crate) restore_deadline: Option<Time>,
    /// False while a restore is in progress.
    pub(crate) is_complete: bool,
}

/// What only the replication layer knows of a stream, as JSON for responses. Null is omitted.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// The `cluster` block.
    pub(crate) cluster: serde_json::Value,
    /// The stream and its mirrors.
    pub(crate) alternates: serde_json::Value,
}

/// The role of a shard's replica of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The shard leads the only replica.
    Leader,
    /// The shard leads a replicated stream, and [`fence`]s off publishes routed before its election.
    FencedLeader,
    /// It serves direct gets from its replica, and changes nothing.
    Reader,
}

/// How the shard and the replication layer refer to a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    pub(crate) slot: u32,
    pub(crate) group: u64,
    pub(crate) account: AccountId,
    pub(crate) role: Role,
}

/// The direct get subjects of a stream.
fn direct_get_subjects(name: &str) -> [String; 2] {
    [format!("$JS.API.DIRECT.GET.{name}"), format!("$JS.API.DIRECT.GET.{name}.>")]
}

/// The cost of removing a message from the partition, in subject visits.
const REMOVAL_VISITS: usize = 12;
/// How long a replicated stream delivers nothing after it has found corrupt messages: 100 ms.
const LOSS_PAUSE: u64 = 100_000_000;

impl Stream {
    /// A stream without consumers, on the messages of `partition`; see [`load`](Self::load).
    pub(crate) fn new(
        core: &mut Core,
        identity: Identity,
        partition: Partition,
        definition: Definition,
    ) -> Self {
        let Identity { slot, group, account, role } = identity;
        let is_reader = role == Role::Reader;
        let Definition { account: account_name, config, created, version, is_restoring, .. } =
            definition;
        let is_persisted =
            !is_reader && (config.storage == Storage::File || core.options.is_replicated);
        let digest_key = table::digest_key(is_persisted.then_some(&partition), &mut core.secrets);
        let permit = core.quotas.charge(account, Resource::MetadataBytes, 0);
        let mut stream = Self {
            slot,
            id: core.next_id(),
            group,
            account,
            created,
            version,
            oldest: (partition.totals().messages > 0).then_some((0, 0)),
            messages: Messages::new(partition, config.storage, Rc::clone(&core.visited)),
            charged_bytes: 0,
            charged_index_bytes: 0,
            commits: Commits::new(&permit, role == Role::FencedLeader),
            readers: Readers::default(),
            view: View::default(),
            ids: DedupWindow::new(permit.sibling(Resource::MessageIds), digest_key),
            last_msg_id: Box::default(),
            batches: Batches::default(),
            fast_batches: FastBatches::default(),
            schedules: Schedules::default(),
            consumers: Consumers::new(core.secrets.number()),
            tasks: Tasks::default(),
            transform: None,
            republish: None,
            ack_prefix: Box::default(),
            upstreams: BTreeMap::new(),
            source_tracker: SourceTracker::new(permit.sibling(Resource::SourceProgressBytes)),
            permit,
            reads: Vec::new(),
            expiring: BTreeSet::new(),
            subscriptions: Vec::new(),
            fence: (role == Role::FencedLeader).then(|| fence::group(&mut core.secrets)),
            ack_subscriptions: Vec::new(),
            armed_date: None,
            expiry_resumes_at: 0,
            account_name,
            is_persisted,
            is_reader,
            has_omitted_consumers: false,
            is_new: false,
            restore_deadline: None,
            is_complete: !is_restoring,
            config: StreamConfig::default(),
        };
        stream.configure(core, config);
        stream
    }

    /// Persists the definition, and passes the settings on to the storage engine.
    pub(crate) fn persist_config(&self) {
        self.save_definition();
        let retained_bytes_hint = u64::try_from(self.config.max_bytes).ok().filter(|max| *max > 0);
        let compress = self.config.compression == Compression::S2;
        let has_random_reads = self.config.max_msgs_per_subject > 0;
        let is_async = self.config.persist_mode == PersistMode::Async;
        self.messages.configure(Settings {
            compress,
            retained_bytes_hint,
            has_random_reads,
            is_async,
        });
    }

    /// Applies a newer definition, and starts to enforce its limits.
    pub(crate) fn update(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, new: Definition) {
        if new.version <= self.version {
            return;
        }
        if !new.is_restoring {
            bus.on_catalog_commit(&mut self.commits.after_restore);
        }
        let (before, config) = (&self.config, new.config);
        let must_resubscribe =
            before.subjects != config.subjects || before.allow_direct != config.allow_direct;
        let has_new_subject_limit = before.max_msgs_per_subject != config.max_msgs_per_subject;
        let has_new_retention = before.retention != config.retention;
        let has_new_replica_count = before.num_replicas != config.num_replicas;
        // Publishers cannot store a TTL while they are disabled, but mirrors and sources can.
        let has_new_ttls = config.allow_msg_ttl
            && !before.allow_msg_ttl
            && (before.mirror.is_some() || !before.sources.is_empty());
        // A different replica count may move the stream to another tier.
        self.release_bytes(core);
        self.version = new.version;
        self.configure(core, config);
        if !self.is_reader {
            self.charge_bytes(core);
            self.persist_config();
            self.enforce_limits(core, has_new_subject_limit);
            if has_new_retention || has_new_replica_count {
                self.align_consumer_replicas(core);
            }
            if has_new_retention {
                self.release_acknowledged(core);
            }
            if has_new_ttls {
                self.apply_ttls(core);
            }
            self.expire(core);
            self.arm(core);
        }
        if !self.may_open(core) {
            return;
        }
        if must_resubscribe {
            self.subscribe(bus, core.options.requires_domain_prefix);
        }
        if !self.config.mirror_direct || self.config.mirror.is_none() {
            self.serve_origin_gets(core, bus, false);
        }
        self.start_sourcing(core, bus);
    }

    /// Gives consumers the stream's `num_replicas` if theirs is higher, or if its retention admits
    /// no other count.
    fn align_consumer_replicas(&mut self, core: &Core) {
        let (replicas, retention) = (self.config.num_replicas, self.config.retention);
        let is_invalid = |config: &ConsumerConfig| {
            // The client of an ordered consumer has asked for one replica, whatever the retention.
            let must_match =
                retention != Retention::Limits && !config.direct && !config.is_ordered();
            config.num_replicas > replicas
                || (must_match && (1..replicas).contains(&config.num_replicas))
        };
        for consumer in self.consumers.iter_mut().filter(|it| is_invalid(&it.config)) {
            consumer.config.num_replicas = replicas;
            consumer.log_state(core);
        }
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
        self.commits.is_replicated |= core.options.is_replicated && config.num_replicas > 1;
        self.config = config;
    }

    fn may_open(&self, core: &Core) -> bool {
        self.is_complete && !core.ledger.is_disabled(self.account)
    }

    /// Starts serving: subscribes the stream and its consumers, and connects its sources.
    pub(crate) fn open(&mut self, core: &mut Core, bus: &mut GatedBus<'_>) {
        if !self.may_open(core) {
            return;
        }
        self.subscribe(bus, core.options.requires_domain_prefix);
        let slots: Vec<u32> = self.consumers.by_name().map(|it| it.slot).collect();
        for slot in slots {
            self.open_consumer(core, bus, slot);
        }
        self.start_sourcing(core, bus);
    }

    /// Undoes [`open`](Self::open), and ends waiting pull requests with `status`.
    pub(crate) fn suspend(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, status: &str) {
        self.unsubscribe(bus);
        self.pause_sourcing(core, bus);
        for consumer in self.consumers.iter_mut() {
            while !consumer.waiting.is_empty() {
                consumer.end_pull(core, bus, self.account, 0, status);
            }
            if consumer.config.direct && consumer.config.sourcing {
                // The consumer ends with this leader, so its mirror or source must request another.
                let to = consumer.config.deliver_subject.as_bytes();
                core.send_status(
                    bus,
                    crate::bus::Destination::response(self.account, to),
                    status,
                    "",
                );
            }
        }
    }

    /// Subscribes to the stream's subjects and, if allowed, to direct gets.
    pub(crate) fn subscribe(&mut self, bus: &mut GatedBus<'_>, requires_domain_prefix: bool) {
        let before = std::mem::take(&mut self.subscriptions);
        let account = self.account;
        for subject in self.config.subjects.iter().filter(|_| !self.is_reader) {
            let fence = self.fence.as_deref();
            self.subscriptions.extend(bus.subscribe(account, subject, fence, STREAMS + self.slot));
            if fence.is_some() {
                self.subscriptions.extend(bus.subscribe(account, subject, None, INTEREST_ONLY));
            }
        }
        if self.config.allow_direct && !requires_domain_prefix {
            for subject in direct_get_subjects(&self.config.name) {
                let queue = Some(base::subject::RESERVED_QUEUE);
                self.subscriptions.extend(bus.subscribe(account, &subject, queue, DIRECT_ID));
            }
        }
        before.into_iter().for_each(|id| bus.unsubscribe(id));
    }

    /// Subscribes to the acknowledgements and flow control responses of all consumers.
    pub(crate) fn subscribe_to_acks(&mut self, bus: &mut GatedBus<'_>) {
        if self.ack_subscriptions.is_empty() {
            for (prefix, id) in [("ACK", ACK_ID), ("FC", FLOW_ID)] {
                let subject = format!("$JS.{prefix}.{}.>", self.config.name);
                self.ack_subscriptions.extend(bus.subscribe(self.account, &subject, None, id));
            }
        }
    }

    /// Starts or stops serving direct gets for a mirror's origin.
    pub(crate) fn serve_origin_gets(&mut self, core: &Core, bus: &mut GatedBus<'_>, reads: bool) {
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
            let queue = Some(base::subject::RESERVED_QUEUE);
            self.reads.extend(bus.subscribe(
                self.account,
                &subject,
                queue,
                MIRROR_GETS + self.slot,
            ));
        }
    }

    /// Removes the subscriptions of the stream and its consumers.
    pub(crate) fn unsubscribe(&mut self, bus: &mut GatedBus<'_>) {
        let own = self.subscriptions.drain(..).chain(self.ack_subscriptions.drain(..));
        own.for_each(|id| bus.unsubscribe(id));
        for consumer in self.consumers.iter_mut() {
            consumer.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
            consumer.close_dead_letters();
        }
    }

    /// Appends a message and notifies the consumers. Returns its sequence.
    pub(crate) fn put(
        &mut self,
        core: &mut Core,
        message: Incoming<'_>,
        admission: &mut Admission,
    ) -> u64 {
        let seq = self.messages.last_seq() + 1;
        let Incoming { time, subject, header_len, expires, is_marker, body } = message;
        let flags = if is_marker { MARKER } else { 0 };
        self.messages.append(Message { seq, time, subject, header_len, expires, flags, body });
        let visits = self.consumers.for_each_matching(subject, |consumer| {
            consumer.on_stored(seq);
            if consumer.has_demand() {
                consumer.wake(core, self.slot);
            }
        });
        core.charge(1 + visits + header_len as usize / 16);
        self.index_expiry(seq, &message);
        self.index_schedule(seq, &message);
        let size =
            message_size(self.config.storage, subject.len(), header_len as usize, body.len() - 2);
        admission.spend(core, self, size);
        self.commits.stored.0 += 1;
        self.commits.stored.1 += size;
        seq
    }

    /// Removes a message and notifies the consumers.
    pub(crate) fn take(&mut self, core: &mut Core, seq: u64) -> Option<Meta> {
        let meta = self.messages.remove(seq)?;
        self.on_removed(core, &meta, false);
        Some(meta)
    }

    /// Like [`take`](Self::take), without advisories. Returns whether the message existed.
    fn take_purged(&mut self, core: &mut Core, seq: u64) -> bool {
        self.messages.remove(seq).inspect(|meta| self.on_removed(core, meta, true)).is_some()
    }

    /// Like [`take`](Self::take), and also overwrites the message on disk before the response.
    pub(crate) fn erase(&mut self, core: &mut Core, seq: u64) -> Option<Meta> {
        let meta = self.messages.erase(seq)?;
        self.commits.has_erased = self.messages.is_durable();
        if seq == self.messages.last_seq() {
            // It is one of the message's headers.
            self.delete_key(Key::LastMessageId);
        }
        self.on_removed(core, &meta, false);
        Some(meta)
    }

    fn on_removed(&mut self, core: &mut Core, meta: &Meta, is_purged: bool) {
        self.unindex_schedule(meta);
        self.unindex_expiry(meta.expires, meta.seq);
        self.commits.removed_at = self.messages.ticket();
        let size = self.messages.size_of(meta).min(self.charged_bytes);
        self.charged_bytes -= size;
        core.ledger.remove(self.account, &self.config, size);
        self.charge_index(core);
        let visits = self.consumers.for_each_matching(&meta.subject, |consumer| {
            let is_terminated = !is_purged && consumer.note_terminated(meta.seq);
            if consumer.on_removed(meta.seq, &meta.subject) {
                consumer.log_removed(core, meta.seq);
                if is_terminated || consumer.has_demand() {
                    consumer.wake(core, self.slot);
                }
            }
            if consumer.has_own_work(core.now) {
                consumer.wake(core, self.slot);
            }
        });
        core.charge(REMOVAL_VISITS + visits);
    }

    /// Removes all messages and notifies the consumers. Returns the number removed.
    fn take_all(&mut self, core: &mut Core) -> u64 {
        let count = self.messages.len();
        if count == 0 {
            return 0;
        }
        self.release_bytes(core);
        self.messages.clear();
        (self.commits.removed_at, self.oldest) = (self.messages.ticket(), None);
        self.sweep_table(core);
        for consumer in self.consumers.iter_mut() {
            consumer.on_purged(core);
            if consumer.has_demand() {
                consumer.wake(core, self.slot);
            }
        }
        count
    }

    /// Updates the ledger and the consumers if messages were dropped because they were corrupt.
    pub(crate) fn check_for_losses(&mut self, core: &mut Core) {
        if !self.is_reader && self.charged_bytes != self.messages.bytes() {
            self.charge_bytes(core);
            self.recount_all(core);
            if self.config.num_replicas > 1 {
                // The group is about to stop this leader and repair it. Mirrors and ordered
                // consumers would never return to what they skip until then.
                for consumer in self.consumers.iter_mut() {
                    consumer.delayed_until = consumer.delayed_until.max(core.now + LOSS_PAUSE);
                }
            }
        }
    }

    /// Handles the stream's timer.
    pub(crate) fn on_timer(&mut self, core: &mut Core, bus: &mut GatedBus<'_>) {
        self.armed_date = None;
        if self.restore_deadline.take_if(|at| *at <= core.clocks().now).is_some() {
            core.events.push(Event::RestoreFailed(self.group));
        }
        if !self.is_complete {
            // A delete marker or a scheduled message would take a sequence of the backup.
            return self.arm(core);
        }
        self.expire(core);
        self.expire_batches(core, bus);
        self.expire_fast_batches(core);
        self.fire_schedules(core, bus);
        self.arm(core);
    }

    /// Schedules the stream's timer for its earliest deadline, and for its earliest date.
    pub(crate) fn arm(&mut self, core: &mut Core) {
        let due = Timer::Stream { stream: self.slot, id: self.id };
        if !self.is_complete {
            if let Some(at) = self.restore_deadline {
                core.timers.arm(due, at);
            }
            return;
        }
        let mut at = self.batches.deadline().min(self.fast_batches.deadline());
        let window = self.config.duplicate_window.unsigned_abs();
        let mut date = self.ids.oldest().map_or(u64::MAX, |oldest| oldest.saturating_add(window));
        for (next, retry_at) in [
            (self.next_expiry(), self.expiry_resumes_at),
            (self.schedules.next_firing(), self.schedules.retry_at),
        ] {
            if retry_at > core.now {
                at = at.min(retry_at);
            } else {
                date = date.min(next);
            }
        }
        core.arm(due, at);
        if date < self.armed_date.unwrap_or(u64::MAX) {
            self.armed_date = Some(date);
            core.calendar.schedule((self.slot, None), WallTime::from_unix_nanos(date), due);
        }
    }
}
