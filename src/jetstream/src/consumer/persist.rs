//! The encoding of a consumer in its stream's table.
//!
//! Its configuration is one value. Its delivery state is another: a checkpoint, to which changes
//! are appended until they outweigh it. Each change therefore costs a constant number of bytes.

use ringmesh_base::ids::AccountId;
use ringmesh_storage::{Health, Partition};

use super::config::{ConsumerConfig, DeliverPolicy};
use super::dead_letter::Failure;
use super::keys::KeyAt;
use super::state::{Change, Progress};
use super::table::Consumers;
use super::{Consumer, SequencePair};
use crate::core::Core;
use crate::fields::{Fields, Reader};
use crate::json::Stamp;
use crate::quotas::Resource;
use crate::stream::log::MessageLog;
use crate::stream::table::Key;

/// The fewest changes between two checkpoints.
const CHANGES_MIN: usize = 256;
/// Bytes that cost as much to encode as one subject visit.
const BYTES_PER_VISIT: usize = 32;
/// Definitions that may not fit in a backup before no further ones are tried.
const OMITTED_MAX: usize = 8;

/// Where a consumer is persisted.
pub(crate) struct Persistence {
    pub(super) table: Partition,
    progress_key: Box<[u8]>,
    /// The changes since the checkpoint; `None` before the first one.
    changes: Option<usize>,
    scratch: Vec<u8>,
}

impl Persistence {
    pub(crate) fn new(table: &Partition, name: &str) -> Self {
        let progress_key = Key::Progress(name).encode().into();
        Self { table: table.clone(), progress_key, changes: None, scratch: Vec::new() }
    }
}

impl ConsumerConfig {
    const fn is_backed_up(&self) -> bool {
        !self.durable_name.is_empty() && !self.direct
    }

    /// Whether the state of a consumer with this configuration goes into the stream's table.
    pub(crate) fn is_persisted_in(&self, core: &Core, log: &MessageLog) -> bool {
        // Clients read buckets with ordered consumers, which must work on a full or failed disk.
        let is_writable =
            matches!(core.health, Health::Ok | Health::Congested) && !log.commits.is_full;
        log.is_persisted
            && self.is_persisted(core.options.is_replicated)
            && (is_writable || !self.is_ordered())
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
        // The interval grows with the state, so checkpoints add a constant cost per change.
        let changes_max = CHANGES_MIN.max(self.state_len());
        let Some(Persistence { table, progress_key, changes: Some(changes), scratch }) =
            &mut self.persistence
        else {
            return;
        };
        *changes += 1;
        if *changes > changes_max {
            return self.log_progress(core);
        }
        scratch.clear();
        encode_change(&mut Fields(scratch), change);
        table.extend(progress_key, scratch);
    }

    /// Persists the removal of a pending message as an ack, so that all replicas compute the same
    /// ack floor.
    pub(crate) fn log_removed(&mut self, core: &Core, seq: u64) {
        self.log(core, Change::Acked { seq, at: self.ack_floor.last_active.0 });
    }

    /// Persists the configuration and a checkpoint.
    pub(crate) fn log_state(&mut self, core: &Core) {
        let Some(persistence) = &self.persistence else { return };
        let mut value = Vec::new();
        Fields(&mut value).number(self.created);
        crate::json::write(&mut value, &*self.config);
        core.charge(value.len() / BYTES_PER_VISIT);
        persistence.table.put(&Key::Consumer(&self.name).encode(), &value);
        self.log_progress(core);
    }

    fn log_progress(&mut self, core: &Core) {
        let mut value = Vec::new();
        encode_progress(&mut Fields(&mut value), &self.progress(core.clocks()));
        core.charge(value.len() / BYTES_PER_VISIT);
        if let Some(persistence) = &mut self.persistence {
            persistence.table.put(&persistence.progress_key, &value);
            persistence.changes = Some(0);
        }
    }

    /// Restores the delivery state. Returns the number of changes since its checkpoint.
    fn load_progress(&mut self, core: &Core, table: &Partition) -> Result<usize, String> {
        let value = table.value(&Key::Progress(&self.name).encode()).unwrap_or_default();
        let mut fields = Reader(&value);
        self.restore(decode_progress(&mut fields)?, core.clocks());
        let mut changes = 0;
        while !fields.0.is_empty() {
            self.apply(decode_change(&mut fields)?, core.clocks());
            changes += 1;
        }
        Ok(changes)
    }

    /// Decodes a consumer of a follower, for monitoring. Only the leader knows `num_pending`.
    pub(crate) fn inspect(core: &mut Core, table: &Partition, name: &str) -> Option<Self> {
        let value = table.value(&Key::Consumer(name).encode())?;
        let mut fields = Reader(&value);
        let created = fields.number().ok()?;
        let permit = core.quotas.charge(AccountId::SYSTEM, Resource::MetadataBytes, 0);
        let mut consumer =
            Self::new(core, "", 0, name, serde_json::from_slice(fields.0).ok()?, permit);
        consumer.created = created;
        consumer.load_progress(core, table).ok()?;
        consumer.num_pending = 0;
        Some(consumer)
    }

    /// Deletes the consumer from the table.
    pub(crate) fn log_deleted(&mut self) {
        if let Some(Persistence { table, progress_key, .. }) = self.persistence.take() {
            table.delete(&Key::Consumer(&self.name).encode());
            table.delete(&progress_key);
            table.delete(&Key::Inboxes(&self.name).encode());
        }
    }
}

impl Consumers {
    /// The definitions of the durable consumers in name order, one line of JSON each. Those that do
    /// not fit in `bytes_max` are omitted, with one warning.
    pub(crate) fn encode(&mut self, core: &Core, log: &MessageLog, bytes_max: usize) -> String {
        let (mut lines, mut omitted) = (String::new(), 0);
        core.charge(self.len());
        for consumer in self.by_name().filter(|consumer| consumer.config.is_backed_up()) {
            // This bounds the work for a stream with very many consumers.
            if omitted == OMITTED_MAX {
                break;
            }
            let line = serde_json::to_string(&(consumer.created, &*consumer.config));
            let line = line.expect("a configuration has only string keys") + "\n";
            core.charge(line.len() / BYTES_PER_VISIT);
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

    /// Inserts the consumer of one line from [`encode`](Self::encode), unless it exists. Returns
    /// its slot. It has no position yet.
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
        if self.slot_of(&name).is_some() {
            return None;
        }
        if config.sourcing {
            // Its start was a sequence of the lost messages.
            config.deliver_policy = DeliverPolicy::All;
            config.opt_start_seq = 0;
            config.opt_start_time = None;
            // Its subscriber would take the new messages for those that it has copied,
            // and acknowledge them. It must ask again, and learn the new identity.
            config.deliver_subject = format!("$JS.S.{}", core.random_name(8));
        }
        let slot = self.insert(core, log, &name, config);
        self[slot].created = created;
        Some(slot)
    }

    /// Keeps ordered consumers in memory only, if the disk of the only replica has failed. One more
    /// change would never commit, and no later read of the stream would get its response.
    pub(crate) fn unpersist_ordered_if_failed(&mut self, core: &Core, log: &MessageLog) {
        if log.has_failed(core) && !log.commits.is_replicated {
            for consumer in self.iter_mut() {
                if consumer.config.is_ordered() {
                    consumer.persistence = None;
                }
            }
        }
    }

    /// Adds a consumer from its value in the table. Its `num_pending` is not known yet.
    pub(crate) fn load(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        name: &str,
        mut fields: Reader<'_>,
    ) -> Result<(), String> {
        let created = fields.number()?;
        let config: ConsumerConfig = serde_json::from_slice(fields.0)
            .map_err(|error| format!("consumer {name}: {error}"))?;
        let slot = self.insert(core, log, name, config);
        let consumer = &mut self[slot];
        consumer.created = created;
        let changes = consumer.load_progress(core, &log.messages)?;
        // A consumer that was persisted in a cluster stays so.
        let persistence = Persistence::new(&log.messages, name);
        consumer.persistence = Some(Persistence { changes: Some(changes), ..persistence });
        consumer.take_over(core);
        Ok(())
    }
}

/// The name in a definition. Those that were imported from nats-server need not be durable.
fn name_of(config: &ConsumerConfig) -> &str {
    if config.durable_name.is_empty() { &config.name } else { &config.durable_name }
}

fn encode_change(fields: &mut Fields<'_>, change: Change<'_>) {
    let numbers: &[u64] = match change {
        Change::Delivered { seq, deliveries, at } => &[0, seq, deliveries.into(), at],
        Change::Advanced { seq, consumer_seq, at } => &[1, seq, consumer_seq, at],
        Change::Acked { seq, at } => &[2, seq, at],
        Change::AckedUpTo { seq, at } => &[3, seq, at],
        Change::Delayed { seq, at, delay } => &[4, seq, at, delay],
        Change::InProgress { seq, at } => &[5, seq, at],
        Change::Exhausted { seq } => &[6, seq],
        Change::Purged { first } => &[7, first],
        Change::Skipped { seq } => &[8, seq],
        Change::DeliveredWithKey { seq, at, .. } => &[16, seq, at],
        Change::Blocked { seq, .. } => &[17, seq],
        Change::Unblocked { .. } => &[18, 0],
        Change::Failed { seq, at, .. } => &[19, seq, at],
        Change::Redriven { seq, at, .. } => &[20, seq, at],
    };
    encode_numbers(fields, numbers);
    if let Change::DeliveredWithKey { key, .. }
    | Change::Blocked { key, .. }
    | Change::Unblocked { key }
    | Change::Redriven { key, .. } = change
    {
        fields.bytes(key);
    } else if let Change::Failed { term, .. } = change {
        encode_term(fields, term);
    }
}

fn encode_term(fields: &mut Fields<'_>, term: Option<&str>) {
    fields.number(term.is_some().into());
    if let Some(text) = term {
        fields.bytes(text.as_bytes());
    }
}

fn decode_term<'a>(fields: &mut Reader<'a>) -> Result<Option<&'a str>, String> {
    (fields.number()? != 0).then(|| fields.text()).transpose()
}

fn decode_change<'a>(fields: &mut Reader<'a>) -> Result<Change<'a>, String> {
    let (kind, seq) = (fields.number()?, fields.number()?);
    Ok(match kind {
        0 => Change::Delivered { seq, deliveries: fields.small()?, at: fields.number()? },
        1 => Change::Advanced { seq, consumer_seq: fields.number()?, at: fields.number()? },
        2 => Change::Acked { seq, at: fields.number()? },
        3 => Change::AckedUpTo { seq, at: fields.number()? },
        4 => Change::Delayed { seq, at: fields.number()?, delay: fields.number()? },
        5 => Change::InProgress { seq, at: fields.number()? },
        6 => Change::Exhausted { seq },
        7 => Change::Purged { first: seq },
        8 => Change::Skipped { seq },
        16 => Change::DeliveredWithKey { seq, at: fields.number()?, key: fields.bytes()? },
        17 => Change::Blocked { seq, key: fields.bytes()? },
        18 => Change::Unblocked { key: fields.bytes()? },
        19 => Change::Failed { seq, at: fields.number()?, term: decode_term(fields)? },
        20 => Change::Redriven { seq, at: fields.number()?, key: fields.bytes()? },
        other => return Err(format!("unknown consumer change {other}")),
    })
}

fn encode_progress(fields: &mut Fields<'_>, progress: &Progress) {
    fields.number(progress.next);
    for pair in [progress.delivered, progress.ack_floor] {
        encode_numbers(fields, &[pair.consumer_seq, pair.stream_seq, pair.last_active.0]);
    }
    encode_rows(fields, &progress.listed, |seq| [*seq]);
    encode_rows(fields, &progress.pending, |row| (*row).into());
    encode_rows(fields, &progress.deliveries, |(seq, count)| [*seq, (*count).into()]);
    encode_rows(fields, &progress.exhausted, |seq| [*seq]);
    encode_rows(fields, &progress.delays, |row| (*row).into());
    for keys in [&progress.held_keys, &progress.backlogs] {
        encode_rows(fields, keys, |(seq, _)| [*seq]);
        for (_, key) in keys {
            fields.bytes(key);
        }
    }
    encode_rows(fields, &progress.failures, |(seq, failure)| [*seq, failure.at]);
    for (_, failure) in &progress.failures {
        encode_term(fields, failure.term.as_deref());
    }
}

fn decode_progress(fields: &mut Reader<'_>) -> Result<Progress, String> {
    let next = fields.number()?;
    let mut pair = || {
        let (consumer_seq, stream_seq) = (fields.number()?, fields.number()?);
        Ok::<_, String>(SequencePair {
            consumer_seq,
            stream_seq,
            last_active: Stamp(fields.number()?),
        })
    };
    Ok(Progress {
        next,
        delivered: pair()?,
        ack_floor: pair()?,
        listed: decode_rows(fields, |[seq]| seq)?,
        pending: decode_rows::<_, 3>(fields, Into::into)?,
        deliveries: decode_rows(fields, |[seq, count]| {
            (seq, u32::try_from(count).unwrap_or(u32::MAX))
        })?,
        exhausted: decode_rows(fields, |[seq]| seq)?,
        delays: decode_rows::<_, 2>(fields, Into::into)?,
        held_keys: decode_keys(fields)?,
        backlogs: decode_keys(fields)?,
        failures: decode_failures(fields)?,
    })
}

fn decode_keys(fields: &mut Reader<'_>) -> Result<Vec<KeyAt>, String> {
    let seqs = decode_rows(fields, |[seq]| seq)?;
    seqs.into_iter().map(|seq| Ok((seq, fields.bytes()?.into()))).collect()
}

fn decode_failures(fields: &mut Reader<'_>) -> Result<Vec<(u64, Failure)>, String> {
    let rows = decode_rows(fields, |row: [u64; 2]| row)?.into_iter();
    rows.map(|[seq, at]| Ok((seq, Failure { at, term: decode_term(fields)?.map(Into::into) })))
        .collect()
}

fn encode_numbers(fields: &mut Fields<'_>, numbers: &[u64]) {
    for number in numbers {
        fields.number(*number);
    }
}

/// Encodes each number as its wrapping difference from the row before, which is mostly one byte.
fn encode_rows<T, const N: usize>(
    fields: &mut Fields<'_>,
    rows: &[T],
    numbers: impl Fn(&T) -> [u64; N],
) {
    fields.number(rows.len() as u64);
    let mut before = [0; N];
    for row in rows {
        for (number, before) in numbers(row).into_iter().zip(&mut before) {
            fields.number(number.wrapping_sub(std::mem::replace(before, number)));
        }
    }
}

fn decode_rows<T, const N: usize>(
    fields: &mut Reader<'_>,
    row: impl Fn([u64; N]) -> T,
) -> Result<Vec<T>, String> {
    let (mut rows, mut numbers) = (Vec::new(), [0_u64; N]);
    for _ in 0..fields.number()? {
        for number in &mut numbers {
            *number = number.wrapping_add(fields.number()?);
        }
        rows.push(row(numbers));
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_round_trips() {
        let progress = Progress {
            next: 9,
            listed: vec![3, 700],
            delivered: SequencePair { consumer_seq: 4, stream_seq: 8, last_active: Stamp(1 << 60) },
            ack_floor: SequencePair::default(),
            pending: vec![(1, 2, 1 << 60), (8, 1, 5)],
            deliveries: vec![(1, u32::MAX)],
            exhausted: vec![2],
            delays: vec![(8, u64::MAX)],
            held_keys: vec![(1, b"s.a"[..].into()), (8, b"s.b"[..].into())],
            backlogs: vec![(5, b"s.a"[..].into())],
            failures: vec![
                (1, Failure { at: 1 << 60, term: None }),
                (8, Failure { at: 7, term: Some("bad".into()) }),
            ],
        };
        let mut value = Vec::new();
        encode_progress(&mut Fields(&mut value), &progress);
        assert_eq!(decode_progress(&mut Reader(&value)), Ok(progress));
        assert!(decode_progress(&mut Reader(&value[..value.len() - 1])).is_err());
    }
}
