//! The sending side of snapshots and repairs.
//!
//! A snapshot describes the partition at the commit index at which the transfer began, but the
//! partition keeps changing while it is sent. The key-value table is read through a copy-on-write
//! view. Messages need no copy: a committed message never changes, so the sender reads them from
//! the live state.
//!
//! A message can be removed, though. For example, the snapshot is at index 90, and entry 95 removes
//! message 7 before the sender gets to it. The sender then reports message 7 as absent. That is
//! harmless, because applying entry 95 will remove nothing on the receiver, but only if entry 95
//! commits. So encoded records wait in a *block* until the removals that they may reflect have
//! committed, and the last record tells the receiver up to which index removals are included.

use std::collections::VecDeque;
use std::ops::Bound;

use bytes::Bytes;
use ringmesh_base::varint;

use super::effect::{Effect, Previous};
use super::state::PartitionData;
use super::table::TableCopy;
use super::transfer::{Header, Record, Request};
use super::{Annotation, ChangeId, InvalidEntry, Partition};
use crate::cow_map::Key;
use crate::types::{Lost, Message, Pending};

/// Keys, messages and gaps visited per poll.
const STEPS_MAX: usize = 8192;
/// The most blocks that may wait for a commit. With only one, a stream that removes messages all
/// the time would send one block per round trip of Raft.
const WAITING_MAX: usize = 4;

/// The sending side of a snapshot transfer or a repair. Drop it to cancel.
#[derive(Debug)]
pub struct SnapshotSender {
    partition: Partition,
    /// The partition's generation when the transfer began. The generation changes when the state is
    /// replaced, for example by a rollback, and that aborts the transfer. `None` if this replica
    /// cannot serve the request, or the transfer is over.
    generation: Option<u64>,
    header: Header,
    /// How many secure erasures (removals that also overwrite the message on disk) the receiver has
    /// applied. If our count differs, the receiver must erase the messages in our gaps instead of
    /// just removing them.
    receiver_erasures: u64,
    /// How many corrupt ranges the partition had dropped when the transfer began.
    losses: u64,
    /// The committed table and the last key that was sent, until the whole table has been sent.
    table: Option<(TableCopy, Option<Key>)>,
    spans: VecDeque<Span>,
    /// See [`SnapshotSender::limit_to_removals`].
    has_only_removals: bool,
    /// Whether all records but [`Record::End`] have been encoded.
    has_read_all: bool,
    /// Records that are not in a block yet.
    encoded: Vec<u8>,
    /// The sequence and time of the last encoded message, relative to which the next is encoded.
    previous: Previous,
    body: Vec<u8>,
    /// Encoded records, each with the change id (the partition's serial number of a mutation) of
    /// the last removal before they were read. They may be sent once that change id has committed.
    blocks: VecDeque<(ChangeId, Bytes)>,
    chunk_number: u64,
}

/// The result of [`SnapshotSender::poll`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SendProgress {
    /// The next chunk, for [`SnapshotReceiver::apply`](super::SnapshotReceiver::apply).
    Chunk(Bytes),
    /// The last chunk.
    Last(Bytes),
    /// Poll again when the partition is ready or its commit index has advanced.
    Pending,
    /// The partition was rolled back, replaced or removed, or is behind the receiver; or it has
    /// found corruption during a snapshot. Start over.
    Aborted,
}

/// An inclusive range of sequences that remains to be sent.
#[derive(Clone, Copy, Debug)]
struct Span {
    first: u64,
    last: u64,
    /// If false, the receiver has the span's messages, and needs only the gaps.
    with_messages: bool,
}

impl Partition {
    /// Starts the snapshot transfer or repair for a receiver's
    /// [request](super::SnapshotReceiver::request), as of [`committed`](Self::committed).
    ///
    /// A snapshot cannot say which messages of a [`lost`](Self::lost) range have been removed, so
    /// the receiver keeps all that it has there. Repair this partition first if that is possible.
    ///
    /// # Errors
    /// If the request is malformed.
    pub fn send_snapshot(&self, request: &[u8]) -> Result<SnapshotSender, InvalidEntry> {
        let request = Request::parse(request)?;
        let state = &mut *self.state_mut();
        let mark = state.committed();
        // We can serve the request only if we have committed all that the receiver has, and our own
        // state is usable: it is not halfway through installing a snapshot, or waiting for a
        // rollback (`is_reopening`). Otherwise the first `poll` returns `Aborted`.
        let is_ahead = mark.index >= request.index && mark.last_seq >= request.last_seq;
        let header = Header {
            is_snapshot: request.is_snapshot,
            index: mark.index,
            last_seq: mark.last_seq,
            last_time: mark.last_time,
            erasures: mark.erasures,
            annotation: state.history.annotation(),
        };
        let mut encoded = Vec::new();
        let mut previous = Previous::default();
        Record::Header(header.clone()).encode(&mut previous, &mut encoded);
        if request.is_snapshot {
            Effect::Configure(mark.settings).encode(&mut previous, &mut encoded);
        }
        Ok(SnapshotSender {
            partition: self.clone(),
            generation: (is_ahead && state.partial_snapshot.is_none() && !state.is_reopening())
                .then_some(state.generation),
            header,
            receiver_erasures: request.erasures,
            losses: state.losses(),
            table: request.is_snapshot.then(|| (state.table.copy_committed(&state.signals), None)),
            spans: plan(&request, mark.last_seq),
            has_only_removals: false,
            has_read_all: false,
            encoded,
            previous,
            body: Vec::new(),
            blocks: VecDeque::new(),
            chunk_number: 0,
        })
    }

    /// The *removals index*: a committed log index at or after every committed entry whose removals
    /// the state reflects.
    pub fn removals_index(&self) -> u64 {
        let state = self.state();
        // The state can also hold removals from entries that are not fully applied. A snapshot or
        // repair that we received may have brought in removals up to the index `consistent_from`,
        // and `cursor` is our position in an entry that is partly applied.
        let partly_applied = state.cursor.map_or(0, |cursor| cursor.index);
        state.history.committed.index.max(state.consistent_from).max(partly_applied)
    }
}

/// The spans to send. The receiver needs the messages of its lost ranges. For a snapshot, it also
/// needs the messages after its last sequence, and the gaps among the messages that it has.
///
/// For example, the receiver ends at 50 and has lost 10 to 19, and we end at 80. A repair sends the
/// messages 10 to 19. A snapshot also sends 51 to 80, and the gaps within 1 to 9 and 20 to 50.
fn plan(request: &Request, last_seq: u64) -> VecDeque<Span> {
    let tail = request.is_snapshot.then_some((request.last_seq + 1, last_seq));
    let mut spans = VecDeque::new();
    let mut next = 1;
    for (first, last) in request.lost.iter().copied().chain(tail) {
        if request.is_snapshot {
            spans.push_back(Span { first: next, last: first - 1, with_messages: false });
        }
        spans.push_back(Span { first, last, with_messages: true });
        next = last + 1;
    }
    spans.retain(|span| span.first <= span.last);
    spans
}

impl SnapshotSender {
    /// The index of the snapshot: the sender's commit index when the transfer began.
    pub fn index(&self) -> u64 {
        self.header.index
    }

    /// The data that replication has attached to the partition, as of [`index`](Self::index).
    pub fn annotation(&self) -> Annotation {
        self.header.annotation.clone()
    }

    /// Leaves out the table and all messages, for a receiver whose disk is full. The receiver drops
    /// the messages that have been removed here, but does not complete the snapshot. Call this
    /// before the first `poll`.
    pub fn limit_to_removals(&mut self) {
        assert!(self.header.is_snapshot && self.chunk_number == 0, "a snapshot that has not begun");
        self.table = None;
        self.spans.retain(|span| !span.with_messages);
        self.has_only_removals = true;
    }

    /// The next chunk, of about `max_bytes` at most; a larger message spans chunks. A chunk is
    /// returned only once the state that it was read from has committed.
    pub fn poll(&mut self, max_bytes: usize) -> SendProgress {
        let partition = self.partition.clone();
        let max_bytes = max_bytes.max(1);
        let state = partition.state();
        if self.generation != Some(state.generation) {
            return SendProgress::Aborted;
        }
        let committed = state.committed().change_id;
        // Encode another block only if no block is ready to be sent.
        let is_waiting = self.blocks.front().is_none_or(|(change_id, _)| *change_id > committed);
        if is_waiting && !self.has_read_all && self.blocks.len() < WAITING_MAX {
            let is_pending = self.fill(&state, max_bytes).is_err();
            // The partition has dropped corrupt messages since the snapshot began.
            if self.header.is_snapshot && self.losses != state.losses() {
                self.generation = None;
                return SendProgress::Aborted;
            }
            // Queue a block even if it is empty: its chunk keeps the transfer going while we pass
            // over messages that the receiver already has. The exception is when `fill` has encoded
            // nothing and waits for the disk.
            if !(is_pending && self.encoded.is_empty()) {
                let block = std::mem::take(&mut self.encoded).into();
                self.blocks.push_back((state.removal_change_id, block));
            }
        }
        let Some((_, block)) =
            self.blocks.front_mut().filter(|(change_id, _)| *change_id <= committed)
        else {
            return SendProgress::Pending;
        };
        let mut chunk = Vec::with_capacity(10 + block.len().min(max_bytes));
        varint::encode(&mut chunk, self.chunk_number);
        chunk.extend_from_slice(&block.split_to(block.len().min(max_bytes)));
        self.chunk_number += 1;
        if block.is_empty() {
            self.blocks.pop_front();
        }
        if self.has_read_all && self.blocks.is_empty() {
            // We name the index only now that the removals have committed. The next leader may drop
            // an uncommitted entry, and on an idle stream the receiver would wait for it forever.
            if !self.has_only_removals {
                Record::End(partition.removals_index()).encode(&mut self.previous, &mut chunk);
            }
            self.generation = None;
            return SendProgress::Last(chunk.into());
        }
        SendProgress::Chunk(chunk.into())
    }

    fn fill(&mut self, state: &PartitionData, max_bytes: usize) -> Result<(), Pending> {
        for _ in 0..STEPS_MAX {
            // Stop early, so that most blocks fit one chunk.
            if self.encoded.len() >= max_bytes - max_bytes / 8 {
                break;
            }
            if self.table.is_some() {
                self.encode_key();
            } else if let Some(span) = self.spans.front().copied() {
                self.spans[0].first = self.encode_from(state, span)?;
                if self.spans[0].first > span.last {
                    self.spans.pop_front();
                }
            } else {
                self.has_read_all = true;
                break;
            }
        }
        Ok(())
    }

    fn encode_key(&mut self) {
        let Some((table, after)) = &mut self.table else { return };
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        *after = table.values.iter_from(from).next().map(|(key, value)| {
            Effect::Put(key, value).encode(&mut self.previous, &mut self.encoded);
            Key::clone(key)
        });
        if after.is_none() {
            self.table = None;
        }
    }

    /// Encodes the message or the gap at the start of a span. Returns the sequence after it.
    fn encode_from(&mut self, state: &PartitionData, span: Span) -> Result<u64, Pending> {
        let next = state.messages.next_seq(span.first)?.unwrap_or(u64::MAX);
        if next > span.first {
            return Ok(self.encode_gap(state, Span { last: span.last.min(next - 1), ..span }));
        }
        if !span.with_messages {
            // The receiver has these messages, so skip those that are known to follow without a
            // gap.
            return Ok(state.messages.dense_until(next) + 1);
        }
        // If either read finds the message corrupt, the next step sees it as a lost range.
        let Some(meta) = state.messages.get(next)? else { return Ok(next) };
        if !state.messages.read_body(next, &mut self.body)? {
            return Ok(next);
        }
        let message = Message {
            seq: next,
            time: meta.time,
            subject: &meta.subject,
            header_len: meta.header_len,
            expires: meta.expires,
            flags: meta.flags,
            body: &self.body,
        };
        Effect::Append(message).encode(&mut self.previous, &mut self.encoded);
        Ok(next + 1)
    }

    /// Encodes the start of a gap, and returns the sequence after it. A range that this replica has
    /// lost is not reported as absent: its messages may still exist, so the receiver must not
    /// remove them.
    fn encode_gap(&mut self, state: &PartitionData, gap: Span) -> u64 {
        let first = gap.first;
        let lost = state.messages.lost().into_iter().find(|lost| lost.last >= first);
        if let Some(lost) = lost.filter(|lost| lost.first <= first) {
            let last = lost.last.min(gap.last);
            if gap.with_messages {
                // A lost range may be sent in several parts. Only its first part counts its bytes.
                let bytes = if lost.first == first { lost.bytes } else { 0 };
                self.push(&Record::Lost(Lost { first, last, bytes }));
            }
            return last + 1;
        }
        let last = lost.map_or(gap.last, |lost| gap.last.min(lost.first - 1));
        let is_erasure = state.erasures != self.receiver_erasures;
        self.push(&Record::Absent { first, last, is_erasure });
        last + 1
    }

    fn push(&mut self, record: &Record<'_>) {
        record.encode(&mut self.previous, &mut self.encoded);
    }
}
