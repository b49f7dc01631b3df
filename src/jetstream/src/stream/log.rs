//! The part of a stream that all its other parts build on: the definition, the messages and their
//! commits.

use std::rc::Rc;

use ringmesh_base::ids::AccountId;
use ringmesh_replication::GroupId;
use ringmesh_ring::{Time, WallTime};
use ringmesh_storage::{Health, Partition, Settings};
use serde::Serialize;

use super::bodies::Readers;
use super::commit::Commits;
use super::config::{Compression, PersistMode, Storage, StreamConfig};
use super::lineage::{self, Lineage};
use super::messages::Messages;
use super::rejections::Rejections;
use super::table::{Definition, Key};
use super::{Identity, Role};
use crate::consumer::StreamRef;
use crate::core::{Core, Event, Timer};
use crate::mirror::config::{SourceProgress, SourceTracker};
use crate::operation::GatedBus;
use crate::quotas::{Permit, Resource};

/// A stream's definition and messages, and the output and requests that wait for a commit or a disk
/// read.
///
/// This is all that consumers, sources and schedules borrow to read their stream. Messages are
/// added and removed through [`Contents`](super::contents::Contents).
pub(crate) struct MessageLog {
    /// The stream's slot in the stream table. Slots are reused; ids are not.
    pub(crate) slot: u32,
    pub(crate) id: u32,
    /// The replication group.
    pub(crate) group: GroupId,
    pub(crate) account: AccountId,
    pub(crate) account_name: Box<str>,
    pub(crate) config: StreamConfig,
    pub(crate) created: WallTime,
    pub(crate) lineage: Option<Lineage>,
    /// The version of the definition.
    pub(crate) version: u64,
    pub(crate) messages: Messages,
    /// The bytes that the ledger counts for the stream.
    pub(crate) charged_bytes: u64,
    /// What the ledger counts for the index of a memory stream.
    pub(crate) charged_index_bytes: u64,
    /// Output that must wait until the changes that it reveals have committed, such as the PubAck
    /// of a new message.
    pub(crate) commits: Commits,
    /// The consumers and requests that wait for a disk read or a commit.
    pub(crate) readers: Readers,
    pub(crate) rejections: Rejections,
    /// The last sequence stored from each source.
    pub(crate) source_tracker: SourceTracker,
    /// Whether the stream writes its state to the table. A memory stream on a standalone server
    /// does not, and neither does a stream with `is_reader`.
    pub(crate) is_persisted: bool,
    /// True on a follower that has opened the stream only to answer direct gets.
    pub(crate) is_reader: bool,
    /// True if the disk has no room for any change. Requests for changes are refused. What the
    /// stream changes by itself, such as an expiry, is discarded when there is room, and happens
    /// again then. So no output waits for a commit.
    pub(crate) is_read_only: bool,
    /// False while a restore is in progress.
    pub(crate) is_complete: bool,
    /// The date for which the stream's timer is scheduled.
    armed_date: Option<WallTime>,
}

#[derive(Serialize)]
struct StreamAdvisory<'a> {
    stream: &'a str,
    action: &'a str,
}

impl MessageLog {
    /// Creates the log on `partition`. Its memory is charged to the same account as `permit`.
    pub(super) fn new(
        core: &mut Core,
        identity: Identity,
        partition: Partition,
        definition: Definition,
        permit: &Permit,
    ) -> Self {
        let Identity { slot, group, account, role } = identity;
        let is_reader = role == Role::Reader;
        let Definition {
            account: account_name,
            config,
            created,
            lineage,
            version,
            is_restoring,
            ..
        } = definition;
        Self {
            slot,
            id: core.next_id(),
            group,
            account,
            account_name,
            created,
            lineage,
            version,
            messages: Messages::new(partition, config.storage, Rc::clone(&core.visited))
                .with_quota(permit),
            charged_bytes: 0,
            charged_index_bytes: 0,
            commits: Commits::new(permit, role == Role::ReplicatedLeader),
            readers: Readers::default(),
            source_tracker: SourceTracker::new(permit.sibling(Resource::SourceProgressBytes)),
            is_persisted: !is_reader
                && (config.storage == Storage::File || core.options.is_replicated),
            is_reader,
            is_read_only: role == Role::ReadOnlyLeader,
            is_complete: !is_restoring,
            rejections: Rejections::default(),
            armed_date: None,
            config,
        }
    }

    pub(crate) fn stream_ref(&self) -> StreamRef<'_> {
        StreamRef { account: self.account, name: &self.config.name }
    }

    /// Distinguishes this stream from a recreated or restored stream of the same name.
    pub(crate) fn identity(&self) -> String {
        lineage::identity(self.created, self.lineage)
    }

    /// The creation time of the stream that this one descends from, or else its own.
    pub(crate) fn ancestor(&self) -> u64 {
        let ancestor = self.lineage.and_then(|lineage| lineage.ancestor);
        ancestor.unwrap_or_else(|| self.created.unix_nanos())
    }

    /// Whether a publish must wait, because the storage engine's checkpoints have fallen behind its
    /// writes.
    pub(crate) fn is_congested(&self, core: &Core) -> bool {
        matches!(core.health, Health::Congested) && self.messages.is_durable()
    }

    /// Counts a stored message against the space that the disk had when the turn began.
    ///
    /// The store reports its health only between turns. One turn can store megabytes, which would
    /// take the whole margin of a disk that had 100 kB available. So once that space is gone, the
    /// remaining publishes wait for the next report.
    pub(crate) fn take_disk_space(&self, core: &mut Core, bytes: u64) {
        if self.messages.is_durable() {
            core.message_bytes_max = core.message_bytes_max.saturating_sub(bytes);
            core.available_bytes = core.available_bytes.saturating_sub(bytes);
            if core.available_bytes == 0 && core.health == Health::Ok {
                core.health = Health::Congested;
            }
        }
    }

    /// Whether the storage engine has dropped corrupt messages that the stream still counts. Every
    /// ordinary removal also lowers `charged_bytes`.
    pub(crate) fn has_new_losses(&self) -> bool {
        !self.is_reader && self.charged_bytes != self.messages.bytes()
    }

    /// The partition, for writing to its table. `None` if nothing would ever read that state, as
    /// for a memory stream on a standalone server.
    pub(crate) fn table(&self) -> Option<&Partition> {
        self.is_persisted.then_some(&self.messages)
    }

    pub(crate) fn delete_key(&self, key: Key<'_>) {
        self.table().inspect(|table| table.delete(&key.encode()));
    }

    /// Persists the definition, and passes the settings on to the storage engine.
    pub(crate) fn persist_config(&self) {
        self.save_definition();
        let retained_bytes_hint = u64::try_from(self.config.max_bytes).ok().filter(|max| *max > 0);
        let compress = self.config.compression == Compression::S2;
        // A limit per subject is typical of key-value buckets, which are read by key, not in order.
        let has_random_reads = self.config.max_msgs_per_subject > 0;
        let is_async = self.config.persist_mode == PersistMode::Async;
        self.messages.configure(Settings {
            compress,
            retained_bytes_hint,
            has_random_reads,
            is_async,
        });
    }

    pub(crate) fn save_definition(&self) {
        let Some(table) = self.table() else { return };
        let definition = Definition {
            account: self.account_name.clone(),
            config: self.config.clone(),
            created: self.created,
            lineage: self.lineage,
            version: self.version,
            is_restoring: !self.is_complete,
            consumers: String::new(),
            restored_epoch: None,
        };
        let json = serde_json::to_vec(&definition).expect("a definition has only string keys");
        table.put(&Key::Definition.encode(), &json);
    }

    pub(crate) fn set_source_progress(&mut self, key: &str, progress: SourceProgress) {
        if let Some(table) = self.table() {
            table.put(&Key::Source(key).encode(), &progress.encode());
        }
        self.source_tracker.update(key, progress);
    }

    /// Whether this is the leader of a clustered stream, whose durable consumers are backed up in
    /// the catalog.
    pub(crate) fn backs_up_consumers(&self, core: &Core) -> bool {
        self.is_persisted && core.options.is_replicated
    }

    pub(crate) fn request_consumer_backup(&self, core: &mut Core) {
        if self.backs_up_consumers(core) {
            core.events.push(Event::ConsumersChanged(self.group));
        }
    }

    pub(crate) fn send_action_advisory(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        subject: &str,
        action: &str,
    ) {
        let name = &self.config.name;
        let subject = format!("ADVISORY.STREAM.{subject}.{name}");
        let advisory = StreamAdvisory { stream: name, action };
        core.send_advisory(bus, self.account, &subject, "advisory.v1.stream_action", &advisory);
    }

    /// The stream's timer, which its batches, expiry, message ids and schedules share. Each of them
    /// arms it for its own deadline, and checks what is due when it fires.
    pub(crate) const fn timer_key(&self) -> Timer {
        Timer::Stream { stream: self.slot, id: self.id }
    }

    /// Makes the timer fire no later than `at`, unless a restore is in progress.
    pub(super) fn arm(&self, core: &mut Core, at: Time) {
        if self.is_complete {
            core.arm(self.timer_key(), at);
        }
    }

    /// Like [`arm`](Self::arm), for a wall-clock time.
    pub(super) fn arm_date(&mut self, core: &mut Core, date: WallTime) {
        if self.is_complete && self.armed_date.is_none_or(|armed| date < armed) {
            self.armed_date = Some(date);
            core.calendar.schedule((self.slot, None), date, self.timer_key());
        }
    }

    /// Notes that the timer has fired, so that any date arms it again.
    pub(super) const fn disarm(&mut self) {
        self.armed_date = None;
    }
}
