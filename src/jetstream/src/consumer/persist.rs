//! How a consumer is persisted in its stream's table.
//!
//! The consumer's configuration is one value. Its delivery state is a second value: a checkpoint,
//! followed by the changes since. Writing the whole state for each acknowledgement would be too
//! slow, and appending for ever would make loading slow. So changes are appended until they
//! outnumber the entries of the state (or 256, if that is more), and then a new checkpoint replaces
//! the value. With 1,000 pending messages, that is one checkpoint per 1,000 changes.
//!
//! A state with more than 4,096 entries keeps the lists of its checkpoint in
//! [`pages`](super::pages). The second value then has only the position and up to 256 changes.
//!
//! A memory stream loses its table with its last replica. The definitions of its durable consumers
//! are therefore also backed up in the catalog; see `Consumers::encode`.

use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::WallTime;
use ringmesh_storage::{Health, Partition};
use serde::{Deserialize, Serialize};

use super::config::{ConsumerConfig, DeliverPolicy};
use super::dead_letter::Failure;
use super::keys::KeyAt;
use super::pages::{PageSet, Pages, Summary};
use super::state::{AckState, Change, Progress};
use super::table::Consumers;
use super::{Consumer, SequencePair};
use crate::codec::{self, InvalidState};
use crate::core::Core;
use crate::json::Stamp;
use crate::quotas::Resource;
use crate::stream::config::Retention;
use crate::stream::log::MessageLog;
use crate::stream::table::Key;
use crate::time::nanos;

/// The fewest changes between two checkpoints.
const CHANGES_MIN: usize = 256;
/// On a full disk, checkpoints are this many times more frequent.
const FULL_DISK_DIVISOR: usize = 16;
/// A state with more entries than this moves into pages. It moves back at [`CHANGES_MIN`] entries.
const UNPAGED_MAX: usize = 4096;
/// The capacity for staged changes that an idle consumer keeps.
const STAGED_BYTES_KEPT: usize = 256;
/// Encoding this many bytes costs one subject visit.
const BYTES_PER_VISIT: usize = 32;
/// `Consumers::encode` stops once it has omitted this many definitions for lack of space.
const OMITTED_MAX: usize = 8;

/// Where a consumer is persisted.
pub(crate) struct Persistence {
    pub(super) table: Partition,
    progress_key: Box<[u8]>,
    summary_key: Box<[u8]>,
    /// `None` while the whole checkpoint fits into one value.
    pages: Option<Pages>,
    /// The number of changes since the last checkpoint. `None` until a checkpoint has been written
    /// or loaded.
    changes: Option<usize>,
    /// The encoded changes that have yet to be [written](Self::write_staged). Empty between the
    /// operations of the stream.
    staged: Vec<u8>,
}

impl Persistence {
    pub(crate) fn new(table: &Partition, name: &str) -> Self {
        Self {
            table: table.clone(),
            progress_key: Key::Progress(name).encode().into(),
            summary_key: Key::Summary(name).encode().into(),
            pages: None,
            changes: None,
            staged: Vec::new(),
        }
    }

    /// Encodes a change that has been applied to `state`, or writes a checkpoint in its place.
    fn stage(&mut self, core: &Core, state: &mut AckState, change: Change<'_>) {
        // There is no checkpoint to append to yet. The first checkpoint will include this change.
        let Some(changes) = &mut self.changes else { return };
        *changes += 1;
        // The interval grows with what a checkpoint rewrites, so checkpoints add a constant cost
        // per change.
        let is_due = match self.pages {
            Some(_) => state.dirty_count().max(*changes) > CHANGES_MIN,
            None => {
                *changes > CHANGES_MIN.max(state.state_len()) || state.state_len() > UNPAGED_MAX
            }
        };
        // On a full disk the value must not grow much beyond its checkpoint. If 1,000 idle
        // consumers began to read, they would otherwise add megabytes that the margin lacks.
        let is_too_long = (core.health == Health::Full || state.is_disk_tight())
            && *changes > CHANGES_MIN.max(state.state_len()) / FULL_DISK_DIVISOR;
        if is_due || is_too_long {
            return self.checkpoint(core, state);
        }
        codec::append(&mut self.staged, &change);
    }

    fn write_staged(&mut self, state: &AckState) {
        if !self.staged.is_empty() {
            self.table.extend(&self.progress_key, &self.staged);
            self.clear_staged();
            self.put_summary(state);
        }
    }

    fn clear_staged(&mut self) {
        self.staged.clear();
        self.staged.shrink_to(STAGED_BYTES_KEPT);
    }

    fn checkpoint(&mut self, core: &Core, state: &mut AckState) {
        self.clear_staged();
        if state.state_len() <= CHANGES_MIN
            && let Some(set) = self.abandon_pages(state)
        {
            while set.delete_next(core, &self.table) {}
        }
        while self.write_new_page(core, state) {}
        let progress = match &mut self.pages {
            Some(pages) => {
                pages.update(core, &self.table, state);
                state.position()
            }
            None => state.progress(core.clocks()),
        };
        put_checkpoint(core, &self.table, &self.progress_key, progress);
        self.put_summary(state);
        self.changes = Some(0);
    }

    /// Writes one page of a state that has to move into pages. Returns false if none was left. The
    /// pages become valid with the next checkpoint.
    pub(super) fn write_new_page(&mut self, core: &Core, state: &mut AckState) -> bool {
        if self.pages.is_none() && state.state_len() > UNPAGED_MAX {
            self.pages = Some(Pages::create(&self.table));
            state.start_tracking();
        }
        self.pages.as_mut().is_some_and(|pages| pages.write_next(core, &self.table, state))
    }

    /// Makes the pages obsolete, if there are any, and returns them for the caller to delete. A
    /// checkpoint or the consumer's deletion must follow at once.
    pub(super) fn abandon_pages(&mut self, state: &mut AckState) -> Option<PageSet> {
        let pages = self.pages.take()?;
        state.stop_tracking();
        self.table.delete(&self.summary_key);
        Some(pages.set)
    }

    /// No change may be staged, because this uses their buffer.
    fn put_summary(&mut self, state: &AckState) {
        let Some(pages) = &self.pages else { return };
        codec::append(&mut self.staged, &Summary::new(pages.set, state));
        self.table.put(&self.summary_key, &self.staged);
        self.staged.clear();
    }
}

/// Stores a checkpoint, or a page of a checkpoint, under `key`.
pub(super) fn put_checkpoint(core: &Core, table: &Partition, key: &[u8], progress: Progress) {
    let value = codec::encode(&Checkpoint::from(progress));
    // A message takes about four bytes, and one visit.
    core.spend_work(value.len() / 4);
    table.put(key, &value);
}

impl ConsumerConfig {
    const fn is_backed_up(&self) -> bool {
        !self.durable_name.is_empty() && !self.direct
    }

    /// Whether the state of a consumer with this configuration goes into the stream's table.
    pub(crate) fn is_persisted_in(&self, core: &Core, log: &MessageLog) -> bool {
        // Clients read key-value buckets with ordered consumers. That must work on a full or failed
        // disk, so a new ordered consumer is then kept only in memory.
        let is_writable =
            matches!(core.health, Health::Ok | Health::Congested) && !log.commits.is_full;
        // Without room for any change, the same goes for every ephemeral consumer.
        let is_in_memory = if log.is_read_only {
            self.durable_name.is_empty()
        } else {
            !is_writable && self.is_ordered()
        };
        log.is_persisted && self.is_persisted(core.options.is_replicated) && !is_in_memory
    }
}

impl Consumer {
    /// Schedules a catalog update after a change of the definition, if the catalog keeps it.
    pub(crate) fn on_changed(&self, core: &mut Core, log: &MessageLog) {
        if self.config.is_backed_up() {
            log.request_consumer_backup(core);
        }
    }

    /// Persists a change that has been applied.
    pub(crate) fn log(&mut self, core: &Core, change: Change<'_>) {
        self.stage(core, change);
        self.write_staged();
    }

    /// Like [`log`](Self::log), but leaves the write to [`write_staged`](Self::write_staged), which
    /// must follow in the same operation. A round of deliveries thus changes the table only once.
    pub(super) fn stage(&mut self, core: &Core, change: Change<'_>) {
        if let Some(persistence) = &mut self.persistence {
            persistence.stage(core, &mut self.state, change);
        }
    }

    pub(super) fn write_staged(&mut self) {
        if let Some(persistence) = &mut self.persistence {
            persistence.write_staged(&self.state);
        }
    }

    /// Persists the removal of a pending message as an ack, so that all replicas compute the same
    /// ack floor.
    pub(crate) fn log_removed(&mut self, core: &Core, seq: u64) {
        self.log(core, Change::Acked { seq, at: self.state.ack_floor.last_active.0 });
    }

    /// Persists all that has changed in the delivery state, including what no [`Change`] describes.
    pub(super) fn checkpoint(&mut self, core: &Core) {
        // Before the first checkpoint, the table does not have the consumer's definition.
        if let Some(persistence) = self.persistence.as_mut().filter(|to| to.changes.is_some()) {
            persistence.checkpoint(core, &mut self.state);
        }
    }

    /// Must follow a change that is not logged, such as a removal from the start list. After a
    /// million such changes, the next checkpoint would otherwise rewrite every page at once.
    pub(super) fn checkpoint_if_due(&mut self, core: &Core) {
        if self.state.dirty_count() > CHANGES_MIN {
            self.checkpoint(core);
        }
    }

    /// Loads the rest of the delivery state, after its `pages`. `num_pending` is not known yet.
    pub(super) fn finish_loading(
        &mut self,
        core: &Core,
        log: &MessageLog,
        pages: Option<Pages>,
    ) -> Result<(), InvalidState> {
        if pages.is_some() {
            self.state.start_tracking();
        }
        let changes = Some(self.load_progress(core, &log.messages)?);
        let persistence = Persistence::new(&log.messages, &self.name);
        self.persistence = Some(Persistence { pages, changes, ..persistence });
        self.unpersist_ordered_if_failed(core, log);
        Ok(())
    }

    /// Whether the consumer must wait until its disk has room. Its progress would be discarded, so
    /// its workers would get every message again, and the messages that it removes would return.
    pub(crate) fn awaits_room(&self, log: &MessageLog) -> bool {
        log.is_read_only
            && (self.persistence.is_some() || log.config.retention != Retention::Limits)
    }

    /// Stops persisting an ordered consumer if the disk of the only replica has failed. Its next
    /// change would never commit, and the responses to all later reads of the stream would wait for
    /// that change.
    pub(crate) fn unpersist_ordered_if_failed(&mut self, core: &Core, log: &MessageLog) {
        if log.has_failed(core) && !log.commits.is_replicated && self.config.is_ordered() {
            self.persistence = None;
            self.state.stop_tracking();
        }
    }

    /// Persists the configuration and a checkpoint.
    pub(crate) fn log_state(&mut self, core: &Core) {
        let Some(persistence) = &mut self.persistence else { return };
        let mut value = codec::encode(&self.created.unix_nanos());
        crate::json::write(&mut value, &*self.config);
        core.spend_work(value.len() / BYTES_PER_VISIT);
        persistence.table.put(&Key::Consumer(&self.name).encode(), &value);
        persistence.checkpoint(core, &mut self.state);
    }

    /// Restores the delivery state. Returns the number of changes since its checkpoint.
    fn load_progress(&mut self, core: &Core, table: &Partition) -> Result<usize, InvalidState> {
        let value = table.value(&Key::Progress(&self.name).encode()).unwrap_or_default();
        core.spend_work(value.len());
        let mut rest = &value[..];
        self.state.restore(codec::take::<Checkpoint>(&mut rest)?.into(), core.clocks());
        let mut changes = 0;
        for change in codec::series(rest) {
            self.state.apply(change?, core.clocks());
            changes += 1;
        }
        Ok(changes)
    }

    /// Describes a consumer of a follower, for monitoring. Only the leader knows `num_pending`.
    pub(crate) fn inspect(
        core: &mut Core,
        table: &Partition,
        stream: &str,
        name: &str,
    ) -> Option<serde_json::Value> {
        let value = table.value(&Key::Consumer(name).encode())?;
        let (created, config) = decode_definition(name, &value).ok()?;
        // `Consumer::new` needs a quota permit. This copy is only looked at, so it is charged 0
        // bytes.
        let permit = core.quotas.charge(AccountId::SYSTEM, Resource::MetadataBytes, 0);
        let mut consumer = Self::new(core, "", 0, name, config, permit);
        consumer.created = created;
        let info = if let Some(summary) = Summary::load(table, name).ok()? {
            consumer.state.delivered = summary.delivered.into();
            consumer.state.ack_floor = summary.ack_floor.into();
            consumer.info(core, stream, false).with_unacked(summary.pending, summary.redelivered)
        } else {
            consumer.load_progress(core, table).ok()?;
            consumer.info(core, stream, false)
        };
        Some(serde_json::json!(info))
    }

    /// Deletes the consumer from the table, except for its pages, which the caller must delete.
    pub(super) fn log_deleted(&mut self) -> Option<PageSet> {
        let mut persistence = self.persistence.take()?;
        let table = &persistence.table;
        table.delete(&Key::Consumer(&self.name).encode());
        table.delete(&persistence.progress_key);
        table.delete(&Key::Inboxes(&self.name).encode());
        if self.largest_pull.is_some() {
            table.delete(&Key::LargestPull(&self.name).encode());
        }
        persistence.abandon_pages(&mut self.state)
    }
}

impl Consumers {
    /// The definitions of the durable consumers in name order, one line of JSON each. Definitions
    /// that do not fit in `bytes_max` are omitted, with one warning.
    pub(crate) fn encode(&mut self, core: &Core, log: &MessageLog, bytes_max: usize) -> String {
        let (mut lines, mut omitted) = (String::new(), 0);
        core.spend_work(self.len());
        for consumer in self.by_name().filter(|consumer| consumer.config.is_backed_up()) {
            // This bounds the work for a stream with very many consumers.
            if omitted == OMITTED_MAX {
                break;
            }
            let line = serde_json::to_string(&(consumer.created.unix_nanos(), &*consumer.config));
            let line = line.expect("a configuration has only string keys") + "\n";
            core.spend_work(line.len() / BYTES_PER_VISIT);
            if lines.len() + line.len() <= bytes_max {
                lines += &line;
            } else {
                omitted += 1;
            }
        }
        if !std::mem::replace(&mut self.has_omitted, omitted > 0) && omitted > 0 {
            tracing::warn!(
                "JetStream stream '{} > {}' has too many or too large durable consumers. Some will \
                 not survive the loss of all its replicas",
                log.account_name,
                log.config.name
            );
        }
        lines
    }

    /// Recreates a consumer from one line of [`encode`](Self::encode), after the stream has lost
    /// its state.
    ///
    /// Returns the consumer's slot, or `None` if the consumer exists or the line is invalid. The
    /// new consumer has no position in the stream yet.
    pub(crate) fn recreate(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        line: &str,
    ) -> Option<u32> {
        let (created, mut config) = serde_json::from_str::<(u64, ConsumerConfig)>(line)
            .inspect_err(|error| {
                tracing::error!("Stream {} has lost a consumer: {error}", log.config.name);
            })
            .ok()?;
        let name = name_of(&config).to_owned();
        // The stream may not have loaded all its consumers yet.
        let is_stored = log.messages.value(&Key::Consumer(&name).encode()).is_some();
        if is_stored || self.slot_of(&name).is_some() {
            return None;
        }
        if config.sourcing {
            // A mirror or source copies the stream through this consumer. The old start position
            // refers to messages that the stream has lost.
            config.deliver_policy = DeliverPolicy::All;
            config.opt_start_seq = 0;
            config.opt_start_time = None;
            // The mirror or source would mistake the stream's new message 1 for the message 1 that
            // it has already copied, and acknowledge it without storing it. A new deliver subject
            // cuts it off, so it requests the consumer again and learns that the stream has a new
            // identity.
            config.deliver_subject = format!("$JS.S.{}", core.random_name(8));
        }
        let slot = self.insert(core, log, &name, config);
        self[slot].created = WallTime::from_unix_nanos(created);
        Some(slot)
    }

    /// Adds a consumer from its value in the table, without its delivery state. Returns its slot.
    pub(super) fn load_definition(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        name: &str,
        value: &[u8],
    ) -> Result<u32, InvalidState> {
        let (created, config) = decode_definition(name, value)?;
        let slot = self.insert(core, log, name, config);
        let consumer = &mut self[slot];
        consumer.created = created;
        // The consumer is in the table, so keep persisting it, even if this server would not
        // persist a new consumer with the same configuration.
        consumer.persistence = Some(Persistence::new(&log.messages, name));
        consumer.take_over(core);
        consumer.inherited_up_to = (log.commits.is_replicated && consumer.config.only_reads())
            .then(|| log.messages.last_seq());
        consumer.unpersist_ordered_if_failed(core, log);
        Ok(slot)
    }
}

/// The consumer's name in a backed-up definition. A consumer that was imported from nats-server may
/// have no durable name.
fn name_of(config: &ConsumerConfig) -> &str {
    if config.durable_name.is_empty() { &config.name } else { &config.durable_name }
}

/// Decodes the value of [`Key::Consumer`]: the creation time, and the configuration as JSON.
pub(super) fn decode_definition(
    name: &str,
    mut value: &[u8],
) -> Result<(WallTime, ConsumerConfig), InvalidState> {
    let created = WallTime::from_unix_nanos(codec::take(&mut value)?);
    let config = serde_json::from_slice(value);
    Ok((created, config.map_err(|error| InvalidState::Consumer(name.into(), error))?))
}

/// The stored form of a [`Progress`], which documents the fields of the same names.
///
/// The lists of numbers can be long, and neighbouring rows are similar. Each number is therefore
/// stored as its wrapping difference from the row before, which mostly takes one byte.
#[derive(Serialize, Deserialize)]
pub(super) struct Checkpoint {
    next: u64,
    delivered: StoredPair,
    ack_floor: StoredPair,
    listed: Vec<[u64; 1]>,
    pending: Vec<[u64; 3]>,
    deliveries: Vec<[u64; 2]>,
    exhausted: Vec<[u64; 1]>,
    delays: Vec<[u64; 2]>,
    held_keys: Vec<(u64, Box<[u8]>)>,
    backlogs: Vec<(u64, Box<[u8]>)>,
    failures: Vec<(u64, Failure)>,
}

impl From<Progress> for Checkpoint {
    fn from(progress: Progress) -> Self {
        let keys =
            |keys: Vec<KeyAt>| keys.into_iter().map(|(seq, key)| (seq, key[..].into())).collect();
        Self {
            next: progress.next,
            delivered: progress.delivered.into(),
            ack_floor: progress.ack_floor.into(),
            listed: to_deltas(progress.listed, |seq| [seq]),
            pending: to_deltas(progress.pending, |(seq, consumer_seq, since)| {
                [seq, consumer_seq, since.unix_nanos()]
            }),
            deliveries: to_deltas(progress.deliveries, |(seq, count)| [seq, count.into()]),
            exhausted: to_deltas(progress.exhausted, |seq| [seq]),
            delays: to_deltas(progress.delays, |(seq, delay)| [seq, nanos(delay)]),
            held_keys: keys(progress.held_keys),
            backlogs: keys(progress.backlogs),
            failures: progress.failures,
        }
    }
}

impl From<Checkpoint> for Progress {
    fn from(stored: Checkpoint) -> Self {
        let keys = |keys: Vec<(u64, Box<[u8]>)>| {
            keys.into_iter().map(|(seq, key)| (seq, key.into())).collect()
        };
        Self {
            next: stored.next,
            delivered: stored.delivered.into(),
            ack_floor: stored.ack_floor.into(),
            listed: from_deltas(stored.listed, |[seq]| seq),
            pending: from_deltas(stored.pending, |[seq, consumer_seq, since]| {
                (seq, consumer_seq, WallTime::from_unix_nanos(since))
            }),
            deliveries: from_deltas(stored.deliveries, |[seq, count]| {
                (seq, u32::try_from(count).unwrap_or(u32::MAX))
            }),
            exhausted: from_deltas(stored.exhausted, |[seq]| seq),
            delays: from_deltas(stored.delays, |[seq, delay]| (seq, Duration::from_nanos(delay))),
            held_keys: keys(stored.held_keys),
            backlogs: keys(stored.backlogs),
            failures: stored.failures,
        }
    }
}

/// The stored form of a [`SequencePair`].
#[derive(Serialize, Deserialize)]
pub(super) struct StoredPair([u64; 3]);

impl From<SequencePair> for StoredPair {
    fn from(pair: SequencePair) -> Self {
        Self([pair.consumer_seq, pair.stream_seq, pair.last_active.0.unix_nanos()])
    }
}

impl From<StoredPair> for SequencePair {
    fn from(StoredPair([consumer_seq, stream_seq, date]): StoredPair) -> Self {
        Self { consumer_seq, stream_seq, last_active: Stamp::from_unix_nanos(date) }
    }
}

fn to_deltas<T, const N: usize>(rows: Vec<T>, numbers: impl Fn(T) -> [u64; N]) -> Vec<[u64; N]> {
    let mut before = [0; N];
    let delta = |row: [u64; N]| {
        let before = std::mem::replace(&mut before, row);
        std::array::from_fn(|column| row[column].wrapping_sub(before[column]))
    };
    rows.into_iter().map(numbers).map(delta).collect()
}

fn from_deltas<T, const N: usize>(deltas: Vec<[u64; N]>, row: impl Fn([u64; N]) -> T) -> Vec<T> {
    let mut sums = [0_u64; N];
    let sum = |delta: [u64; N]| {
        sums = std::array::from_fn(|column| sums[column].wrapping_add(delta[column]));
        sums
    };
    deltas.into_iter().map(sum).map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn date(nanos: u64) -> WallTime {
        WallTime::from_unix_nanos(nanos)
    }

    #[test]
    fn a_checkpoint_round_trips() {
        let last_active = Stamp(date(1 << 60));
        let progress = || Progress {
            next: 9,
            listed: vec![3, 700],
            delivered: SequencePair { consumer_seq: 4, stream_seq: 8, last_active },
            ack_floor: SequencePair::default(),
            pending: vec![(1, 2, date(1 << 60)), (8, 1, date(5))],
            deliveries: vec![(1, u32::MAX)],
            exhausted: vec![2],
            delays: vec![(8, Duration::from_nanos(u64::MAX))],
            held_keys: vec![(1, b"s.a"[..].into()), (8, b"s.b"[..].into())],
            backlogs: vec![(5, b"s.a"[..].into())],
            failures: vec![
                (1, Failure { at: date(1 << 60), term: None }),
                (8, Failure { at: date(7), term: Some("bad".into()) }),
            ],
        };
        let value = codec::encode(&Checkpoint::from(progress()));
        assert_eq!(Progress::from(codec::decode::<Checkpoint>(&value).unwrap()), progress());
        assert!(codec::decode::<Checkpoint>(&value[..value.len() - 1]).is_err());
    }

    #[test]
    fn a_pending_message_takes_a_few_bytes_of_a_checkpoint() {
        let pending = (1 << 40..).take(1000).map(|seq| (seq, seq, date(1 << 60))).collect();
        let progress = Progress { pending, ..Progress::default() };
        assert!(codec::encode(&Checkpoint::from(progress)).len() < 3100);
    }
}
