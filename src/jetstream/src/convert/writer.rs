//! Writes the streams that are imported from nats-server to a new Ringmesh store.
//!
//! The writer runs the server's own stream code, so that the result is what a server would have
//! stored. No event loop exists yet, so it drives a standalone replication `Node` itself, with
//! blocking I/O. Each stream gets an entry in the node's catalog, and a partition.
//!
//! A stream is complete once the definition in its table says so. A resumed conversion keeps the
//! complete streams, and writes the interrupted stream again.

#![expect(clippy::disallowed_methods, reason = "a conversion runs without a ring, in real time")]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringmesh_auth::account::{Accounts, GLOBAL};
use ringmesh_base::ids::AccountId;
use ringmesh_base::jetstream::JetStreamOptions;
use ringmesh_base::secrets::Secrets;
use ringmesh_replication::{Create, Destination, GroupId, Limits, Node, Profile, Spec};
use ringmesh_ring::file::{Disk, LocalDisk};
use ringmesh_ring::{Clocks, Op, WallTime};
use ringmesh_storage::{Directory, Encryption, Health, Partition, Store, blocking};
use roaring::RoaringTreemap;

use super::blocks::Event;
use super::source::{End, MemoryStream, SourceConsumer, SourceStream};
use super::{Error, Progress, Result};
use crate::backup::archive::ConsumerState;
use crate::backup::restore::{check_restored, store_restored};
use crate::consumer::config::{ConsumerConfig, DeliverPolicy};
use crate::consumer::seek::Seek;
use crate::core::Core;
use crate::stream::config::{Storage, StreamConfig};
use crate::stream::table::Definition;
use crate::stream::{Identity, Role, Stream};

/// The new store.
pub(super) struct Writer {
    node: Node,
    path: PathBuf,
    accepts_loss: bool,
}

/// The conversion ignores storage limits. They apply only to what is stored afterwards.
const UNLIMITED: u64 = 1 << 60;
/// The conversion commits whenever it has about this many bytes for a log entry.
const ENTRY_BYTES: usize = 4 << 20;
/// What a message or a removal counts towards `ENTRY_BYTES`, besides its body.
const EVENT_BYTES: usize = 256;
const IDLE_INTERVAL: Duration = Duration::from_millis(1);
/// The conversion fails if it waits for this long while the store does no I/O.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

impl Writer {
    /// Opens the store with one shard. When the server starts, it spreads the streams over its own
    /// shards.
    pub(super) fn open(
        path: PathBuf,
        encryption: Option<Encryption>,
        accepts_loss: bool,
    ) -> Result<Self> {
        let now = Clocks::read().now;
        let mut secrets = Secrets::from_os().map_err(failed)?;
        let settings = ringmesh_storage::Options::new(path.clone(), secrets.number());
        let settings = ringmesh_storage::Options { encryption, ..settings };
        let directory = Directory::open(Arc::new(LocalDisk), settings, 1).map_err(failed)?;
        let options = ringmesh_replication::Options {
            shard: 0,
            shards: 1,
            boot_id: secrets.number(),
            seed: secrets.number(),
            secret: secrets.number(),
            clustered: false,
            may_observe: false,
            profile: Profile {
                name: "import".into(),
                store_bytes_max: UNLIMITED,
                memory_bytes_max: UNLIMITED,
                format_level: crate::FORMAT_LEVEL,
                ..Profile::default()
            },
            limits: Limits::default(),
        };
        let store = Store::open(&directory, 0, now).map_err(failed)?;
        let node = Node::open(options, store, now).map_err(failed)?;
        let mut writer = Self { node, path, accepts_loss };
        writer.run_until(|node| node.is_recovered() && node.is_metadata_leader())?;
        // Do not start memory streams here, or the server's first start would report them as lost.
        writer.node.defer_volatile_groups().map_err(failed)?;
        Ok(writer)
    }

    /// Converts a stream with its consumers, and describes the result.
    pub(super) fn write(
        &mut self,
        source: &SourceStream,
        report: &mut dyn FnMut(Progress),
    ) -> Result<String> {
        if self.resume(&source.account, &source.config)? {
            return Ok("done before an interruption".into());
        }
        let mut core = new_core(Secrets::from_os().map_err(failed)?, Clocks::read());
        let mut stream = self.create(source, &mut core)?;
        let mut has_loss = false;
        self.write_messages(source, &mut core, &mut stream, &mut |progress| {
            has_loss |= matches!(progress, Progress::Loss(_));
            report(progress);
        })?;
        let count = source.consumer_count();
        for consumer in source.read_consumers() {
            add_consumer(&mut core, &mut stream, consumer?);
            if stream.messages.uncommitted_bytes() > ENTRY_BYTES as u64 {
                self.commit(&stream.messages)?;
            }
        }
        self.expire(&mut core, &mut stream)?;
        // If messages were lost and the operator has not accepted losses, leave the stream
        // incomplete. A resumed conversion skips complete streams, and would not ask for consent
        // again.
        stream.log.is_complete = self.accepts_loss || !has_loss;
        stream.save_definition();
        self.commit(&stream.messages)?;
        let messages = stream.messages.len();
        let last_seq = stream.messages.last_seq();
        Ok(format!("{messages} messages, last sequence {last_seq}, {count} consumers"))
    }

    /// Defines a memory stream, which the server creates with its consumers when it starts.
    pub(super) fn define(&mut self, source: &MemoryStream) -> Result<()> {
        self.resume(&source.account, &source.config)?;
        let definition = definition_of(&source.account, &source.config, source.created);
        self.assign(&Definition { consumers: source.consumers.clone(), ..definition })?;
        self.run_until(|node| node.is_committed(node.catalog_change_id()))
    }

    /// Takes a last checkpoint.
    pub(super) fn close(mut self) -> Result<()> {
        self.run_until(|node| node.is_committed(node.catalog_change_id()))?;
        self.node.store().shut_down();
        self.run_until(|node| node.store().is_idle())
    }

    /// Returns whether an earlier run has completed the stream. Deletes it if it has only begun.
    fn resume(&mut self, account: &str, config: &StreamConfig) -> Result<bool> {
        let found = self.node.catalog().find(account, &config.name);
        let Some(group) = found.map(|assignment| assignment.group) else { return Ok(false) };
        if let Some(partition) = self.node.partition(group)
            && is_serving(&self.node, group)
            && let Ok(Some(definition)) = Definition::load(partition)
            && !definition.is_restoring
        {
            return Ok(true);
        }
        let change_id = self.node.delete(group).map_err(failed)?;
        self.run_until(|node| node.is_committed(change_id) && node.hosted(group).is_none())?;
        Ok(false)
    }

    /// Enters a stream in the catalog.
    fn assign(&mut self, definition: &Definition) -> Result<GroupId> {
        let config = &definition.config;
        let create = Create {
            namespace: definition.account.to_string(),
            name: config.name.clone(),
            definition: serde_json::to_vec(definition).map_err(failed)?,
            spec: Spec {
                replicas: 1,
                durable: config.storage == Storage::File,
                reserved_bytes: config.reserved(),
                ..Spec::default()
            },
            preferred_cluster: None,
        };
        let (group, _) = self.node.create(create).map_err(failed)?;
        Ok(group)
    }

    fn create(&mut self, source: &SourceStream, core: &mut Core) -> Result<Stream> {
        let definition = definition_of(&source.account, &source.config, source.created);
        let group = self.assign(&definition)?;
        self.run_until(|node| is_serving(node, group))?;
        let partition = self.node.partition(group).expect("a serving group is hosted").clone();
        let identity = Identity { slot: 0, group, account: AccountId::GLOBAL, role: Role::Leader };
        let stream =
            Stream::new(core, identity, partition, Definition { is_restoring: true, ..definition });
        stream.persist_config();
        Ok(stream)
    }

    fn write_messages(
        &mut self,
        source: &SourceStream,
        core: &mut Core,
        stream: &mut Stream,
        report: &mut dyn FnMut(Progress),
    ) -> Result<()> {
        let mut bytes = 0;
        // The sequences of the messages that fail validation, and are skipped. A skipped message
        // that nats-server has removed later is no loss, so it leaves the set.
        let mut invalid = RoaringTreemap::new();
        let End { last_seq, positions } = source.read(report, &mut |event| {
            match event {
                Event::Message(message) => {
                    bytes += message.subject.len() + message.body.len();
                    // First remove what had expired when this message arrived, because nats-server
                    // no longer counted that towards the limits.
                    stream.reaper().remove_expired_by(core, message.date().min(core.date()));
                    if check_restored(core, &mut stream.appender(), &message).is_err() {
                        invalid.insert(message.seq);
                        return Ok(());
                    }
                    store_restored(core, &mut stream.appender(), message).map_err(|error| {
                        Error::Unsupported(source.directory.clone(), error.description.to_string())
                    })?;
                }
                Event::Removed(seq) => {
                    invalid.remove(seq);
                    stream.contents().take(core, seq);
                }
                // A roll-up event follows the message with the roll-up header. If a skipped
                // sequence is above the last stored sequence, that message was skipped, so its
                // roll-up does not apply.
                Event::RolledUp(_) if invalid.max() > Some(stream.messages.last_seq()) => {}
                Event::RolledUp(subject) => {
                    while let Some(seq) = replaced(&stream.messages, subject.as_deref()) {
                        stream.contents().take(core, seq);
                        self.commit_if_full(&stream.messages, &mut bytes)?;
                    }
                }
                Event::Read(_) => {}
            }
            self.commit_if_full(&stream.messages, &mut bytes)
        })?;
        source.report_skipped(&invalid, "schedule or source headers", report);
        stream.messages.skip_to(last_seq.max(stream.config.first_seq.saturating_sub(1)));
        for (key, progress) in positions {
            stream.log.set_source_progress(&key, progress);
        }
        Ok(())
    }

    /// Removes what has expired by now, so that it is never served.
    fn expire(&mut self, core: &mut Core, stream: &mut Stream) -> Result<()> {
        core.set_clocks(Clocks::read());
        loop {
            // Each call removes a bounded number of messages, and counts its work in `visited`. A
            // call that did no work has found nothing left to expire.
            core.visited.set(0);
            blocking(|| {
                stream.reaper().expire(core);
                Ok(())
            });
            if core.visited.get() == 0 {
                return Ok(());
            }
            self.commit(&stream.messages)?;
        }
    }

    /// Counts an event towards the `bytes` of the current entry.
    fn commit_if_full(&mut self, partition: &Partition, bytes: &mut usize) -> Result<()> {
        *bytes += EVENT_BYTES;
        if *bytes < ENTRY_BYTES {
            return Ok(());
        }
        *bytes = 0;
        self.commit(partition)
    }

    fn commit(&mut self, partition: &Partition) -> Result<()> {
        self.run_until(|node| !partition.has_uncommitted() && node.store().health() == Health::Ok)
    }

    /// Calls `turn` until the condition holds and the store has nothing more to write.
    fn run_until(&mut self, is_done: impl Fn(&mut Node) -> bool) -> Result<()> {
        let mut active = Instant::now();
        loop {
            if self.turn() {
                active = Instant::now();
            } else if self.node.next_deadline().is_none_or(|at| at > Clocks::read().now) {
                if is_done(&mut self.node) {
                    return Ok(());
                }
                std::thread::sleep(IDLE_INTERVAL);
            }
            match self.node.store().health() {
                Health::Full => return Err(Error::NoSpace(self.path.clone(), None)),
                Health::Failed(error) => return Err(failed(error)),
                _ if active.elapsed() > STALL_TIMEOUT => {
                    return Err(failed("it makes no progress"));
                }
                Health::Ok | Health::Congested => {}
            }
        }
    }

    /// Does what one turn of a shard's event loop would: polls the node, hands it the frames that
    /// it has addressed to itself, and runs its file operations. Returns whether there were any of
    /// either.
    fn turn(&mut self) -> bool {
        let now = Clocks::read().now;
        let node = &mut self.node;
        let mut frames = Vec::new();
        let mut ops = Vec::new();
        node.poll(now);
        while node.poll_event().is_some() {}
        node.end_turn(now);
        while node.poll_event().is_some() {}
        node.take_frames(&mut frames);
        frames.retain(|frame| matches!(frame.to, Destination::Local(_)));
        node.store().take_ops(now, &mut ops);
        let is_active = !ops.is_empty() || !frames.is_empty();
        frames.iter().for_each(|frame| node.handle_frame(now, frame.to_bytes()));
        for (token, op) in ops {
            let Op::File(op) = op else { unreachable!("a store has only file operations") };
            node.store().complete(token, LocalDisk.run(op));
        }
        is_active
    }
}

/// The next message that a roll-up removes: the oldest on `subject`, or with `None` the oldest of
/// all. The stream's last message is the roll-up itself, and is never returned.
fn replaced(messages: &Partition, subject: Option<&[u8]>) -> Option<u64> {
    let first = blocking(|| match subject {
        Some(subject) => messages.subject_next(subject, 0),
        None => messages.next_seq(0),
    });
    first.filter(|seq| *seq < messages.totals().last_seq)
}

fn is_serving(node: &Node, group: GroupId) -> bool {
    node.status(group).is_some_and(|status| status.serving)
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Store(error.to_string())
}

fn definition_of(account: &str, config: &StreamConfig, created: u64) -> Definition {
    Definition {
        account: account.into(),
        config: config.clone(),
        created: WallTime::from_unix_nanos(created),
        version: 1,
        is_restoring: false,
        consumers: String::new(),
        lineage: None,
        restored_epoch: None,
    }
}

/// A `Core` for converting one stream. The stream runs in the global account, so its real account
/// need not be configured.
fn new_core(secrets: Secrets, clocks: Clocks) -> Core {
    // Pretend to be in a cluster. Only then are `mem_storage` consumers persisted, and an imported
    // consumer must be persisted to reach the server.
    let options = JetStreamOptions {
        max_storage: UNLIMITED,
        is_replicated: true,
        ..JetStreamOptions::default()
    };
    let mut core = Core::new(Arc::new(options), secrets, clocks);
    let mut accounts = Accounts::default();
    accounts.add(GLOBAL, true);
    core.ledger.set_limits(&accounts);
    core
}

/// Adds an imported consumer to the stream, and drops its state for messages that the stream does
/// not have.
fn add_consumer(core: &mut Core, stream: &mut Stream, source: SourceConsumer) {
    let SourceConsumer { config, created, state } = source;
    // With these deliver policies, a consumer starts at the messages that were the last when it was
    // created, and nothing records which those were. A memory consumer starts at today's last
    // messages, as it would after a restart of nats-server.
    let seeks_last = config.mem_storage
        && matches!(config.deliver_policy, DeliverPolicy::Last | DeliverPolicy::LastPerSubject);
    let mut state = state.unwrap_or_else(|| initial_state(&config, created, stream));
    if state.delivered.consumer_seq > 0 {
        // A consumer may be ahead of its stream if the stream's end was lost. Those sequences will
        // be assigned again, so move the consumer back, or it would skip the new messages.
        for cursor in [&mut state.delivered, &mut state.ack_floor] {
            cursor.stream_seq = cursor.stream_seq.min(stream.messages.last_seq());
        }
    }
    let name = config.name.clone();
    let slot = stream.consumers.insert(core, &stream.log, &name, config);
    let consumer = &mut stream.consumers[slot];
    let messages = &stream.log.messages;
    consumer.created = WallTime::from_unix_nanos(created);
    if seeks_last {
        let mut seek = Seek::start(consumer);
        while blocking(|| seek.step(core, consumer, &stream.log)).is_continue() {}
        return;
    }
    consumer.state.restore_backup(state.into(), core.clocks());
    let mut from = Some(0);
    while let Some(seq) = from {
        from = blocking(|| consumer.drop_if_missing(core, messages, seq));
    }
    consumer.log_state(core);
}

/// The state of a consumer that has none on disk. In doubt it starts early, and misses nothing.
fn initial_state(config: &ConsumerConfig, created: u64, stream: &Stream) -> ConsumerState {
    let first_at = |time| blocking(|| stream.messages.first_at(time));
    let start = match config.deliver_policy {
        DeliverPolicy::All | DeliverPolicy::Last | DeliverPolicy::LastPerSubject => 0,
        DeliverPolicy::New => first_at(WallTime::from_unix_nanos(created)),
        DeliverPolicy::ByStartSequence => config.opt_start_seq,
        DeliverPolicy::ByStartTime => first_at(config.opt_start_time.unwrap_or_default().wall()),
    };
    let mut state = ConsumerState::default();
    state.delivered.stream_seq = start.saturating_sub(1);
    state
}
