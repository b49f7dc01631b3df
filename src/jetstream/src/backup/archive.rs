//! The contents of a backup of nats-server 2.15 and later: an S2-compressed sequence of entries.
//!
//! The stream state comes first, then the consumers and the messages. [`ringmesh_base::backup`] has
//! the framing.

use std::collections::BTreeMap;

use ringmesh_base::backup::{CONSUMERS, MAGIC, Record, RecordHead, STATE};
use ringmesh_base::subject::Subject;
use ringmesh_ring::WallTime;
use serde::{Deserialize, Serialize};

use super::consumer_entry::ConsumerEntry;
use crate::consumer::SequencePair;
use crate::consumer::config::ConsumerConfig;
use crate::consumer::dead_letter::Failure;
use crate::consumer::keys::key_size;
use crate::consumer::state::Progress;

/// A decoded archive entry.
#[derive(Debug, PartialEq)]
pub(crate) enum Entry {
    /// The stream state.
    State(StoredState),
    Consumer(Box<StoredConsumer>),
    Message(StoredMessage),
    /// A tombstone for this sequence. Only the format of nats-server up to 2.14 has them.
    Removed(u64),
    /// The stream's name and its creation time in Unix nanoseconds, also only in the older format.
    Created {
        name: String,
        created: u64,
    },
    End,
}

/// The stream state in a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StoredState {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) first_seq: u64,
    pub(crate) last_seq: u64,
    pub(crate) consumer_count: u64,
    /// See [`Lineage::ancestor`](crate::stream::lineage::Lineage::ancestor).
    #[serde(rename = "ringmesh_ancestor", skip_serializing_if = "Option::is_none")]
    pub(crate) ancestor: Option<u64>,
}

impl StoredState {
    /// Whether the sequences and the message count are consistent.
    pub(crate) const fn is_valid(&self) -> bool {
        if self.last_seq >= SEQUENCE_MAX {
            return false;
        }
        // The stream has never had a message.
        if self.first_seq == 0 {
            return self.last_seq == 0 && self.messages == 0;
        }
        // The stream has been emptied, so its first sequence is the next to be assigned.
        if self.first_seq > self.last_seq {
            return self.first_seq - 1 == self.last_seq && self.messages == 0;
        }
        self.messages <= self.last_seq - self.first_seq + 1
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct StoredConsumer {
    pub(crate) name: String,
    pub(crate) created: u64,
    pub(crate) config: ConsumerConfig,
    pub(crate) state: ConsumerState,
}

/// A message in a backup.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredMessage {
    pub(crate) seq: u64,
    pub(crate) time: u64,
    pub(crate) subject: Vec<u8>,
    pub(crate) header_len: u32,
    /// Headers, payload and CR LF.
    pub(crate) body: Vec<u8>,
}

impl StoredMessage {
    pub(crate) const fn date(&self) -> WallTime {
        WallTime::from_unix_nanos(self.time)
    }
}

/// A consumer's delivery state in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerState {
    pub(crate) delivered: SequencePair,
    pub(crate) ack_floor: SequencePair,
    /// Keyed by stream sequence.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) pending: BTreeMap<u64, PendingState>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) redelivered: BTreeMap<u64, u32>,
    /// With `ringmesh.order_by`, the backlogs of the keys.
    ///
    /// Each entry has the first sequence of a backlog, and its key.
    #[serde(rename = "ringmesh_backlogs", skip_serializing_if = "Vec::is_empty")]
    pub(crate) backlogs: Vec<(u64, Vec<u8>)>,
    /// The pending messages that have failed, and wait for their dead letters. nats-server ignores
    /// them, and delivers those messages again.
    #[serde(rename = "ringmesh_failures", skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) failures: BTreeMap<u64, Failure>,
    /// For a consumer with key backlogs, its real state. nats-server would ignore the backlogs and
    /// never deliver their messages. For its sake, the outer fields describe the consumer as of its
    /// ack floor, from where it delivers everything again.
    #[serde(rename = "ringmesh_exact", skip_serializing_if = "Option::is_none")]
    pub(crate) exact: Option<Box<Self>>,
}

impl ConsumerState {
    /// The state to restore in Ringmesh.
    pub(crate) fn into_exact(mut self) -> Self {
        self.exact.take().map_or(self, |exact| *exact)
    }

    /// Whether all sequences are in the range that a consumer can reach.
    pub(crate) fn is_valid(&self) -> bool {
        let cursors = [self.delivered, self.ack_floor];
        let mut seqs = self.pending.keys().chain(self.redelivered.keys());
        cursors.iter().all(|cursor| cursor.stream_seq.max(cursor.consumer_seq) < SEQUENCE_MAX)
            && seqs.all(|seq| (1..SEQUENCE_MAX).contains(seq))
            && self.pending.values().all(|pending| pending.sequence < SEQUENCE_MAX)
            && (self.failures.iter())
                .all(|(seq, failure)| self.pending.contains_key(seq) && failure.is_valid())
            && self
                .backlogs
                .iter()
                .all(|(from, key)| (1..SEQUENCE_MAX).contains(from) && Subject::parse(key).is_ok())
    }

    /// Estimates the bytes that a consumer needs to track these deliveries.
    pub(crate) fn memory_size(&self) -> usize {
        const PER_DELIVERY: usize = 96;
        let keys: usize = self.backlogs.iter().map(|(_, key)| key_size(key)).sum();
        (self.pending.len() + self.redelivered.len()) * PER_DELIVERY
            + keys
            + self.failures.values().map(Failure::memory_size).sum::<usize>()
            + self.exact.as_ref().map_or(0, |exact| exact.memory_size())
    }
}

/// An unacknowledged delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct PendingState {
    pub(crate) sequence: u64,
    pub(crate) timestamp: u64,
}

impl From<Progress> for ConsumerState {
    fn from(progress: Progress) -> Self {
        let pending = progress.pending.into_iter();
        let pending = pending.map(|(seq, sequence, since)| {
            (seq, PendingState { sequence, timestamp: since.unix_nanos() })
        });
        // nats-server does not count the first delivery.
        let redelivered =
            progress.deliveries.into_iter().map(|(seq, count)| (seq, count.saturating_sub(1)));
        let exact = Self {
            delivered: progress.delivered,
            ack_floor: progress.ack_floor,
            pending: pending.collect(),
            redelivered: redelivered.collect(),
            backlogs: progress.backlogs.iter().map(|(from, key)| (*from, key.to_vec())).collect(),
            failures: progress.failures.into_iter().collect(),
            exact: None,
        };
        if exact.backlogs.is_empty() {
            return exact;
        }
        // nats-server will deliver everything above the ack floor again, so keep only the state up
        // to the floor. A message can be pending there after a redrive.
        let finished = ..=exact.ack_floor.stream_seq;
        Self {
            delivered: exact.ack_floor,
            ack_floor: exact.ack_floor,
            pending: exact.pending.range(finished).map(|(seq, open)| (*seq, *open)).collect(),
            redelivered: exact
                .redelivered
                .range(finished)
                .map(|(seq, count)| (*seq, *count))
                .collect(),
            backlogs: Vec::new(),
            failures: BTreeMap::new(),
            exact: Some(Box::new(exact)),
        }
    }
}

impl From<ConsumerState> for Progress {
    fn from(state: ConsumerState) -> Self {
        // A backup does not list the messages that have reached `max_deliver`. They are those that
        // have a redelivery count but are no longer pending.
        let is_open = |seq: &u64| state.pending.contains_key(seq);
        let exhausted = state.redelivered.keys().copied().filter(|seq| !is_open(seq)).collect();
        let pending = state.pending.iter().map(|(seq, pending)| {
            (*seq, pending.sequence.max(1), WallTime::from_unix_nanos(pending.timestamp))
        });
        let deliveries = state.redelivered.iter();
        Self {
            next: state.delivered.stream_seq.saturating_add(1),
            delivered: state.delivered,
            ack_floor: state.ack_floor,
            pending: pending.collect(),
            deliveries: deliveries.map(|(seq, count)| (*seq, count.saturating_add(1))).collect(),
            exhausted,
            backlogs: state.backlogs.iter().map(|(from, key)| (*from, key[..].into())).collect(),
            failures: state.failures.iter().map(|(seq, failure)| (*seq, failure.clone())).collect(),
            ..Self::default()
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct ConsumerBody {
    pub(super) config: ConsumerConfig,
    pub(super) state: ConsumerState,
}

/// The largest stream state, in bytes. It has only a few numbers, and each restore buffers it.
const STATE_BYTES_MAX: usize = 1 << 20;
/// Bytes of an entry's name, which for a message is its subject.
pub(crate) const NAME_MAX: usize = 64 << 10;
/// Restored sequences stay below this, so that incrementing them never overflows.
pub(crate) const SEQUENCE_MAX: u64 = u64::MAX / 2;
pub(crate) const MESSAGE_TOO_LONG: &str = "a message exceeds the server's max_payload";

/// Writes the magic number and the stream state.
pub(crate) fn begin(out: &mut Vec<u8>, date: WallTime, state: &StoredState) {
    out.extend_from_slice(MAGIC);
    let state = serde_json::to_vec(state).unwrap_or_default();
    Record::document(STATE, date.unix_nanos(), &state).encode(out);
}

pub(crate) fn write_consumer(
    out: &mut Vec<u8>,
    date: WallTime,
    name: &str,
    config: ConsumerConfig,
    state: ConsumerState,
) {
    let body = serde_json::to_vec(&ConsumerBody { config, state }).unwrap_or_default();
    Record::document(&format!("{CONSUMERS}{name}"), date.unix_nanos(), &body).encode(out);
}

/// An incremental parser for the entries that follow the magic number.
#[derive(Default)]
pub(crate) struct Archive {
    /// The consumer whose entry is being read.
    consumer: Option<ConsumerEntry>,
}

impl Archive {
    /// Returns the next entry, if any, and the bytes consumed. `(None, 0)` requests more input.
    /// A message longer than `message_max` bytes is refused by its header, before it is buffered.
    pub(crate) fn read(
        &mut self,
        bytes: &[u8],
        message_max: usize,
    ) -> Result<(Option<Entry>, usize), String> {
        if let Some(consumer) = &mut self.consumer {
            let used = consumer.read(bytes)?;
            let complete = self.consumer.take_if(|consumer| consumer.is_complete());
            let stored = complete.map(ConsumerEntry::finish).transpose()?;
            return Ok((stored.map(|stored| Entry::Consumer(Box::new(stored))), used));
        }
        let mut rest = bytes;
        let head = RecordHead::parse(&mut rest).map_err(|error| error.to_string())?;
        let Some(head @ RecordHead { name_len, seq, .. }) = head else { return Ok((None, 0)) };
        let body_len = head.header_len.saturating_add(head.payload_len);
        // Only a message has a sequence. It is 0 in all other entries.
        if seq > 0 && body_len > message_max as u64 {
            return Err(MESSAGE_TOO_LONG.into());
        }
        let name_len = usize::try_from(name_len).ok().filter(|len| *len <= NAME_MAX);
        let name_len = name_len.ok_or("an entry's name is too long")?;
        let Some(name) = rest.get(..name_len) else { return Ok((None, 0)) };
        if seq == 0 {
            if let Some(name) = name.strip_prefix(CONSUMERS.as_bytes()) {
                self.consumer = Some(ConsumerEntry::new(name, body_len));
                return Ok((None, bytes.len() - rest.len() + name_len));
            }
            if body_len > STATE_BYTES_MAX as u64 {
                return Err("an entry is too long".into());
            }
        }
        let Some(record) = head.parse_record(&mut rest) else { return Ok((None, 0)) };
        Ok((Some(entry(record)?), bytes.len() - rest.len()))
    }

    /// The memory of the consumer that is being read.
    pub(crate) fn consumer_bytes(&self) -> usize {
        self.consumer.as_ref().map_or(0, ConsumerEntry::memory_size)
    }
}

fn entry(record: Record<'_>) -> Result<Entry, String> {
    if record == Record::END {
        return Ok(Entry::End);
    }
    let Record { name, time, seq, headers, payload } = record;
    if seq > 0 {
        let header_len = u32::try_from(headers.len()).map_err(|error| error.to_string())?;
        let subject = name.to_vec();
        let body = [headers, payload, b"\r\n"].concat();
        return Ok(Entry::Message(StoredMessage { seq, time, subject, header_len, body }));
    }
    if name == STATE.as_bytes() {
        return serde_json::from_slice(payload)
            .map(Entry::State)
            .map_err(|error| format!("error in state.json: {error}"));
    }
    Err("expected message sequence".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_round_trips() {
        let state = StoredState {
            messages: 1,
            bytes: 5,
            first_seq: 3,
            last_seq: 9,
            consumer_count: 1,
            ancestor: Some(7),
        };
        let config = ConsumerConfig { durable_name: "C".into(), ..ConsumerConfig::default() };
        let mut progress = ConsumerState::default();
        progress.pending.insert(7, PendingState { sequence: 2, timestamp: 5 });
        let mut out = Vec::new();
        begin(&mut out, WallTime::UNIX_EPOCH, &state);
        write_consumer(&mut out, WallTime::UNIX_EPOCH, "C", config.clone(), progress.clone());
        let headers = b"NATS/1.0\r\nA: b\r\n\r\n";
        Record { name: b"a.b", time: 300, seq: 7, headers, payload: b"hello" }.encode(&mut out);
        Record::END.encode(&mut out);
        let mut rest = out.strip_prefix(MAGIC).unwrap();
        let mut archive = Archive::default();
        let mut next = || loop {
            let (entry, used) = archive.read(rest, 100).unwrap();
            assert!(used > 0);
            rest = &rest[used..];
            if let Some(entry) = entry {
                break entry;
            }
        };
        assert_eq!(next(), Entry::State(state));
        let consumer = StoredConsumer { name: "C".into(), created: 0, config, state: progress };
        assert_eq!(next(), Entry::Consumer(Box::new(consumer)));
        let message = StoredMessage {
            seq: 7,
            time: 300,
            subject: b"a.b".to_vec(),
            header_len: 18,
            body: b"NATS/1.0\r\nA: b\r\n\r\nhello\r\n".to_vec(),
        };
        assert_eq!(next(), Entry::Message(message));
        assert_eq!(next(), Entry::End);
    }

    #[test]
    fn inconsistent_stream_states_are_rejected() {
        let check = |messages, first_seq, last_seq, expected| {
            let state = StoredState { messages, first_seq, last_seq, ..StoredState::default() };
            assert_eq!(state.is_valid(), expected, "{state:?}");
        };
        check(0, 0, 0, true);
        check(0, 5, 4, true);
        check(2, 3, 4, true);
        check(1, 0, 0, false);
        check(3, 3, 4, false);
        check(0, 9, 4, false);
        check(1, 1, u64::MAX, false);
        assert!(Archive::default().read(&[0xff; 20], 100).is_err());
    }
}
