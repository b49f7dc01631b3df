//! A stream on its leader.
//!
//! [`Stream`] composes the parts below. It starts and stops them, and passes messages and timers on
//! to them. No part sees the whole stream.
//!
//! | part | owns | borrows |
//! |---|---|---|
//! | [`MessageLog`] | the definition, the messages, and what waits for their commit | |
//! | [`Consumers`] | delivery state and its subscriptions | the log |
//! | [`Expiry`], [`Schedules`], [`DedupWindow`] | TTLs, schedules, message ids | the log |
//! | [`Tasks`] | removals and scans that take several event loop turns | [`Contents`] |
//! | [`Intake`] | subject transforms, the PubAck and the last message id | the log |
//! | [`Batches`], [`FastBatches`], [`Sources`] | open batches and links to origins | [`Appender`] |
//!
//! A change that spans several parts borrows them together, in layers. [`Contents`] adds or removes
//! one message. It also updates the consumers, the TTLs, schedules and message ids, and the ledger.
//! On top of `Contents`, [`Reaper`] applies retention and [`Runner`] runs tasks. [`Appender`] uses
//! `Contents`, `Reaper` and `Runner` to store a message that its [`Validator`](validate::Validator)
//! has accepted.
//!
//! A publish enters at `Stream::ingest`.
//!
//! A follower can have a `Stream` too, as a reader.

pub(super) mod atomic_batch;
pub(super) mod bodies;
pub(super) mod commit;
pub(super) mod config;
pub(super) mod consumer_tasks;
mod consumers;
pub(super) mod contents;
pub(super) mod counters;
pub(super) mod cron;
pub(super) mod dedup;
pub(super) mod fast_batch;
pub(super) mod features;
pub(super) mod filters;
mod gaps;
pub(crate) mod get_flow;
pub(super) mod headers;
mod last_id;
pub(super) mod lineage;
pub(super) mod log;
pub(super) mod matching;
pub(super) mod messages;
pub(super) mod options;
pub(super) mod prefetch;
pub(super) mod publish;
mod rejections;
mod released;
pub(super) mod retention;
pub(super) mod scan;
pub(super) mod schedules;
pub(super) mod search;
pub(super) mod select;
pub(super) mod table;
pub(super) mod tasks;
mod trace;
pub(super) mod validate;

use std::ops::Deref;
use std::time::Duration;

use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::subject::NameBuf;
use ringmesh_replication::GroupId;
use ringmesh_ring::Time;
use ringmesh_routing::router::Delivered;
use ringmesh_routing::router::fence;
use ringmesh_storage::Partition;

use self::atomic_batch::Batches;
use self::consumer_tasks::ConsumerTask;
use self::contents::Contents;
use self::dedup::DedupWindow;
use self::fast_batch::{FastBatches, is_fast};
use self::headers::{PublishHeaders, strip_request_info};
use self::log::MessageLog;
use self::publish::{Appender, Arrival, Intake, Origin};
use self::retention::{Expiry, Reaper};
use self::schedules::Schedules;
use self::table::{Definition, Key};
use self::tasks::{Runner, Tasks};
use super::bus::Subscription;
use super::codec::InvalidState;
use super::consumer::dead_letter::{self, strip_forged_hops};
use super::consumer::load::Loader;
use super::consumer::table::Consumers;
use super::core::{Core, Event};
use super::mirror::Sources;
use super::mirror::config::SourceProgress;
use super::operation::GatedBus;
use super::quotas::{Permit, Resource};

/// A stream and its consumers. It dereferences to its `MessageLog`, for reading only.
pub(crate) struct Stream {
    pub(crate) log: MessageLog,
    pub(crate) consumers: Consumers,
    expiry: Expiry,
    schedules: Schedules,
    ids: DedupWindow,
    pub(crate) tasks: Tasks,
    pub(crate) intake: Intake,
    pub(crate) inputs: Inputs,
    pub(crate) view: View,
    /// Charges the size of the definition to the account's metadata quota.
    permit: Permit,
    /// The subscriptions to the stream's subjects and to its direct gets.
    subscriptions: Vec<SubscriptionId>,
    /// In a cluster, the queue group in which the leader subscribes to the stream's subjects. Its
    /// name is new for each leader, which shuts out publishes that were routed to an earlier
    /// leader. See [`fence`].
    fence: Option<NameBuf>,
    /// The advisory for the stream's creation has not been sent yet.
    pub(crate) is_new: bool,
    /// The stream is deleted unless the upload of its backup begins by this time.
    pub(crate) restore_deadline: Option<Time>,
}

impl Deref for Stream {
    type Target = MessageLog;

    fn deref(&self) -> &MessageLog {
        &self.log
    }
}

/// The parts of a stream that produce messages, and store them through an [`Appender`].
#[derive(Default)]
pub(crate) struct Inputs {
    batches: Batches,
    fast_batches: FastBatches,
    pub(crate) sources: Sources,
}

/// The parts of a stream's responses that only the replication layer knows, as JSON. A part that is
/// null is omitted.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// The `cluster` block.
    pub(crate) cluster: serde_json::Value,
    /// The stream and its mirrors.
    pub(crate) alternates: serde_json::Value,
}

impl View {
    /// The `cluster` block of responses; none on a standalone server.
    pub(crate) fn cluster_info(&self, core: &Core) -> Option<&serde_json::Value> {
        Some(&self.cluster).filter(|cluster| core.options.is_replicated && !cluster.is_null())
    }
}

/// The role of a shard's replica of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The shard leads the only replica.
    Leader,
    /// The shard leads the only replica, whose disk has no room for any change.
    ReadOnlyLeader,
    /// The shard leads a stream that has other replicas.
    ReplicatedLeader,
    /// The shard serves direct gets from its replica, and changes nothing.
    Reader,
}

/// How the shard and the replication layer refer to a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    pub(crate) slot: u32,
    pub(crate) group: GroupId,
    pub(crate) account: AccountId,
    pub(crate) role: Role,
}

/// The direct get subjects of a stream.
pub(crate) fn direct_get_subjects(name: &str) -> [String; 2] {
    [format!("$JS.API.DIRECT.GET.{name}"), format!("$JS.API.DIRECT.GET.{name}.>")]
}

/// How long a new stream waits for the restore request that it was created for.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a replicated stream delivers nothing after finding corrupt messages.
const LOSS_PAUSE: Duration = Duration::from_millis(100);

impl Stream {
    /// A stream without consumers, on the messages of `partition`; see [`load`](Self::load).
    pub(crate) fn new(
        core: &mut Core,
        identity: Identity,
        partition: Partition,
        definition: Definition,
    ) -> Self {
        let permit = core.quotas.charge(identity.account, Resource::MetadataBytes, 0);
        let log = MessageLog::new(core, identity, partition, definition, &permit);
        let digest_key = table::digest_key(log.table(), &mut core.secrets);
        // See the field `fence`. A stream with one replica never changes its leader, but needs the
        // queue group in a cluster too: a publish can wait in a stalled route while the stream is
        // deleted and created again, and the new stream must not store it.
        let is_fenced = match identity.role {
            Role::ReplicatedLeader => true,
            Role::Leader | Role::ReadOnlyLeader => core.options.is_replicated,
            Role::Reader => false,
        };
        let mut stream = Self {
            consumers: Consumers::new(core.secrets.number()),
            expiry: Expiry::new(&log),
            schedules: Schedules::default(),
            ids: DedupWindow::new(permit.sibling(Resource::MessageIds), digest_key),
            tasks: Tasks::default(),
            intake: Intake::default(),
            inputs: Inputs::default(),
            view: View::default(),
            subscriptions: Vec::new(),
            fence: is_fenced.then(|| fence::group(&mut core.secrets, log.messages.last_seq() == 0)),
            is_new: false,
            restore_deadline: None,
            log,
            permit,
        };
        stream.on_configured(core);
        stream
    }

    /// Borrows the inputs, and the publish path that they store through.
    pub(crate) const fn split(&mut self) -> (&mut Inputs, Appender<'_>) {
        let Self { log, consumers, expiry, schedules, ids, tasks, intake, inputs, .. } = self;
        let contents = Contents { log, consumers, expiry, schedules, ids };
        (inputs, Appender { intake, contents, tasks })
    }

    pub(crate) const fn appender(&mut self) -> Appender<'_> {
        let (_, appender) = self.split();
        appender
    }

    pub(crate) const fn contents(&mut self) -> Contents<'_> {
        self.appender().contents
    }

    pub(crate) const fn reaper(&mut self) -> Reaper<'_> {
        let Appender { contents, tasks, .. } = self.appender();
        Reaper::new(contents, tasks)
    }

    pub(crate) const fn runner(&mut self) -> Runner<'_> {
        let Appender { contents, tasks, .. } = self.appender();
        Runner::new(contents, tasks)
    }

    /// Loads the sources, and starts the tasks that load the rest.
    pub(crate) fn load(&mut self, core: &mut Core) -> Result<(), InvalidState> {
        let table: Partition = self.log.messages.clone();
        let mut entries = Vec::new();
        for prefix in [Key::Source(""), Key::LastMessageId] {
            table.for_each(&prefix.encode(), &mut |key, value| {
                entries.push((key.to_vec(), value.to_vec()));
            });
        }
        for (key, value) in entries {
            match Key::decode(&key) {
                Some(Key::Source(key)) => {
                    self.log.source_tracker.update(key, SourceProgress::decode(&value)?);
                }
                Some(Key::LastMessageId) => self.intake.load_last_msg_id(&value),
                Some(_) | None => return Err(InvalidState::UnknownKey),
            }
        }
        let loader = Loader::start(&mut self.consumers);
        self.runner().start_consumer_task(core, ConsumerTask::Load(Box::new(loader)));
        // `Intents` lists the bulk removals, such as purges, that an earlier leader has not
        // finished.
        self.runner().resume_tasks(core, &table.value(&Key::Intents.encode()).unwrap_or_default())
    }

    /// Applies a newer definition, and starts to enforce its limits.
    pub(crate) fn update(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, new: Definition) {
        if new.version <= self.log.version {
            return;
        }
        // After a restore, the stream stays hidden until the catalog clears `is_restoring`. The
        // response to the restore has waited for that, so send it now.
        if !new.is_restoring {
            bus.on_catalog_commit(&mut self.log.commits.after_restore);
        }
        let (before, config) = (&self.log.config, new.config);
        let must_resubscribe =
            before.subjects != config.subjects || before.allow_direct != config.allow_direct;
        let has_new_subject_limit = before.max_msgs_per_subject != config.max_msgs_per_subject;
        let has_new_retention = before.retention != config.retention;
        let has_new_replica_count = before.num_replicas != config.num_replicas;
        let has_new_prefix = before.dead_letter_prefix() != config.dead_letter_prefix();
        // Enabling TTLs may affect stored messages, but only in a mirror or a stream with sources.
        // Publishers cannot store a message with a TTL while TTLs are disabled.
        let has_new_ttls = config.allow_msg_ttl
            && !before.allow_msg_ttl
            && (before.mirror.is_some() || !before.sources.is_empty());
        // Take the bytes out of the ledger, and add them again below. A different replica count may
        // move the stream to another tier of the account's limits.
        self.log.release_bytes(core);
        self.log.version = new.version;
        self.log.config = config;
        self.on_configured(core);
        if !self.log.is_reader {
            self.log.charge_bytes(core);
            self.log.persist_config();
            self.runner().enforce_limits(core, has_new_subject_limit);
            if has_new_retention || has_new_replica_count {
                self.consumers.align_replicas(core, &self.log);
            }
            if has_new_retention {
                self.runner().release_acknowledged(core);
            }
            if has_new_ttls {
                self.runner().apply_ttls(core);
            }
            if has_new_prefix {
                self.consumers.retry_dead_letters(core, self.log.slot);
            }
            self.reaper().expire(core);
            self.arm(core);
        }
        if !self.may_open(core) {
            return;
        }
        if must_resubscribe {
            self.subscribe(bus, core.options.requires_domain_prefix);
        }
        // With `mirror_direct`, a mirror also answers direct gets for its origin. Stop that if the
        // new configuration no longer asks for it.
        if !self.log.config.mirror_direct || self.log.config.mirror.is_none() {
            self.inputs.sources.serve_origin_gets(core, bus, &self.log, false);
        }
        self.inputs.sources.start(core, bus, &self.log);
    }

    /// Updates what is derived from the configuration.
    fn on_configured(&mut self, core: &Core) {
        let MessageLog { config, commits, .. } = &mut self.log;
        self.intake.configure(core, config);
        self.permit.resize(config.memory_size());
        commits.is_replicated |= core.options.is_replicated && config.num_replicas > 1;
    }

    /// Whether the stream may serve: no restore is pending, and its account is not disabled.
    fn may_open(&self, core: &Core) -> bool {
        self.log.is_complete && !core.ledger.is_disabled(self.log.account)
    }

    /// Starts serving: subscribes the stream and its consumers, and connects its sources.
    pub(crate) fn open(&mut self, core: &mut Core, bus: &mut GatedBus<'_>) {
        if !self.may_open(core) {
            return;
        }
        self.subscribe(bus, core.options.requires_domain_prefix);
        self.consumers.open_all(core, bus, &self.log);
        self.inputs.sources.start(core, bus, &self.log);
    }

    /// Undoes [`open`](Self::open), and ends waiting pull requests with `status`.
    pub(crate) fn suspend(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, status: &str) {
        self.unsubscribe(bus);
        self.inputs.sources.pause(core, bus, &self.log);
        self.consumers.suspend(core, bus, &self.log, status);
    }

    /// Handles the deletion of the stream, once the catalog has committed it. The stream's own
    /// uncommitted changes no longer matter, so the responses that wait for them are sent now.
    pub(crate) fn on_deleted(&mut self, core: &mut Core, bus: &mut GatedBus<'_>) {
        bus.on_catalog_commit(&mut self.log.commits.outbox);
        bus.on_catalog_commit(&mut self.log.commits.erasures);
        bus.on_catalog_commit(&mut self.log.commits.after_restore);
        self.inputs.sources.stop(core, bus, &self.log);
        if self.log.is_complete {
            self.log.send_action_advisory(core, bus, "DELETED", "delete");
        }
    }

    /// Drops a stream that has stopped. Its indexes can have millions of entries, so they are freed
    /// over the next turns.
    pub(crate) fn discard(mut self) {
        if let Some(keys) = self.contents().take_stale_keys() {
            self.log.messages.discard(keys);
        }
        self.ids.discard(&self.log.messages);
        self.tasks.discard(&self.log.messages);
    }

    /// Starts the timeout of a stream that was created for a restore.
    pub(crate) fn await_restore(&mut self, core: &mut Core) {
        self.restore_deadline = Some(core.now + RESTORE_TIMEOUT);
        self.arm(core);
    }

    /// Subscribes to the stream's subjects and, if allowed, to direct gets.
    fn subscribe(&mut self, bus: &mut GatedBus<'_>, requires_domain_prefix: bool) {
        let before = std::mem::take(&mut self.subscriptions);
        let account = self.log.account;
        if !self.log.is_reader {
            for subject in &self.log.config.subjects {
                let fence = self.fence.as_deref();
                self.subscriptions.extend(bus.subscribe(
                    account,
                    subject,
                    fence,
                    Subscription::Stream(self.log.slot),
                ));
                // Not every server is told of the queue group `fence`. A plain subscription, which
                // delivers nothing, makes the other servers send their publishes this way too.
                if fence.is_some() {
                    self.subscriptions.extend(bus.subscribe(
                        account,
                        subject,
                        None,
                        Subscription::InterestOnly,
                    ));
                }
            }
        }
        // If the cluster has members of another domain, requests must carry the domain prefix,
        // which these subjects lack.
        if self.log.config.allow_direct && !requires_domain_prefix {
            for subject in direct_get_subjects(&self.log.config.name) {
                let queue = Some(ringmesh_base::subject::RESERVED_QUEUE);
                self.subscriptions.extend(bus.subscribe(
                    account,
                    &subject,
                    queue,
                    Subscription::DirectGet,
                ));
            }
        }
        // Remove the old subscriptions last, so that subjects in both lists never lose their
        // interest.
        before.into_iter().for_each(|id| bus.unsubscribe(id));
    }

    /// Removes the subscriptions of the stream; see also [`Consumers::unsubscribe`].
    pub(crate) fn unsubscribe(&mut self, bus: &mut GatedBus<'_>) {
        self.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
        self.consumers.unsubscribe(bus);
    }

    /// Handles a message published to one of the stream's subjects: stores it, or hands it to its
    /// batch, and queues the PubAck, which is sent after the commit.
    pub(crate) fn ingest(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        mut incoming: Delivered,
    ) {
        // Responses are not stored. Otherwise a client could write to any stream of its account, by
        // naming the stream's subject as its reply subject.
        if !incoming.principal.may_be_stored() {
            return;
        }
        if incoming.header_len > 0 {
            strip_request_info(&mut incoming);
            strip_forged_hops(&mut incoming);
        }
        if let Some(traced) = incoming.traced {
            // The dry run returns the message without its trace, so this recurses only once.
            let target = &mut self.appender();
            if let Some(incoming) =
                trace::dry_run(core, bus, target, incoming, traced.is_trace_only)
            {
                self.ingest(core, bus, incoming);
            }
            return;
        }
        let (inputs, mut target) = self.split();
        if is_fast(incoming.reply.as_deref()) {
            return inputs.fast_batches.ingest(core, bus, &mut target, incoming);
        }
        let block = &incoming.body[..incoming.header_len as usize];
        // Search for the header before parsing, so that a message outside a batch is parsed only
        // once.
        if target.log().config.allow_atomic
            && memchr::memmem::find(block, b"\nNats-Batch-Id:").is_some()
            && PublishHeaders::of(block).batch.is_some_and(|id| !id.is_empty())
        {
            return inputs.batches.stage(core, bus, &mut target, incoming);
        }
        let Delivered { account, subject, reply, header_len, body, principal, .. } = incoming;
        let arrival = Arrival {
            subject: &subject,
            header_len,
            body,
            origin: Origin::Publisher,
            privilege: principal.privilege(account, &subject, reply.as_deref()),
            is_trace_only: false,
        };
        let accepted = target.accept(core, bus, arrival);
        target.contents.arm(core);
        if let Some(reply) = reply {
            let accepted = accepted.map_err(|error| dead_letter::recode(error, account, &reply));
            self.intake.send_pub_ack(core, bus, &self.log, &reply, accepted);
        }
        // If the disk has failed, no commit will come, so send the error response at once.
        bus.flush_if_failed(core, &self.log);
    }

    /// Updates the ledger and the consumers if messages were dropped because they were corrupt.
    pub(crate) fn check_for_losses(&mut self, core: &mut Core) {
        if self.log.has_new_losses() {
            self.log.charge_bytes(core);
            self.runner().recount_all(core);
            if self.log.config.num_replicas > 1 {
                // The group is about to stop this leader and repair it from another replica. Pause
                // deliveries meanwhile, because mirrors and ordered consumers would skip the lost
                // messages and never return to them.
                for consumer in self.consumers.iter_mut() {
                    consumer.pace.delay_until(core.now + LOSS_PAUSE);
                }
            }
        }
    }

    /// Handles the stream's timer.
    pub(crate) fn on_timer(&mut self, core: &mut Core, bus: &mut GatedBus<'_>) {
        self.log.disarm();
        if self.restore_deadline.take_if(|at| *at <= core.now).is_some() {
            core.events.push(Event::RestoreFailed(self.log.group));
        }
        // Do nothing during a restore. A delete marker or a scheduled message would take a sequence
        // that belongs to a message of the backup.
        if self.log.is_complete {
            self.reaper().expire(core);
            self.inputs.batches.expire(core, bus, &self.log);
            self.inputs.fast_batches.expire(core);
            schedules::fire(core, bus, &mut self.appender());
        }
        self.arm(core);
    }

    /// Arms the stream's timer for the deadlines of all its parts.
    pub(crate) fn arm(&mut self, core: &mut Core) {
        if !self.log.is_complete
            && let Some(at) = self.restore_deadline
        {
            core.timers.arm(self.log.timer_key(), at);
        }
        self.inputs.batches.arm(core, &self.log);
        self.inputs.fast_batches.arm(core, &self.log);
        self.contents().arm(core);
    }
}
