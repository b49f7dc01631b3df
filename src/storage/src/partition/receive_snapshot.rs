//! The receiving side of snapshots and repairs.
//!
//! For both a snapshot and a repair, the receiver first says what it has, and the sender then
//! streams what is missing, in numbered chunks.
//!
//! For example, the receiver has messages 1 to 100, and the sender has 61 to 150. The snapshot has
//! the key-value table, "1 to 60 are absent", and the messages 101 to 150. The receiver keeps its
//! own 61 to 100.
//!
//! Records are installed directly in the live partition, so a transfer that is interrupted loses no
//! progress. In exchange, the partition matches no log index while a snapshot is partly installed,
//! and must not be used. The sender also reads from its live state, so it may report removals from
//! entries after the snapshot's index. The receiver is *consistent* only once it has applied those
//! entries too.

use bytes::Bytes;

use super::codec::{ParseError, Reader};
use super::effect::{Effect, Previous};
use super::replicate::EFFECT_COST;
use super::state::PartitionData;
use super::table::TableCopy;
use super::transfer::{Header, RANGES_MAX, Record, Request};
use super::{Applied, InvalidEntry, Partition};
use crate::cow_map::CowMap;
use crate::types::Message;

/// The receiving side of a snapshot transfer or a repair. Dropping it keeps what has arrived.
#[derive(Debug)]
pub struct SnapshotReceiver {
    partition: Partition,
    /// The partition's generation when the transfer began. The generation changes when the state is
    /// replaced, for example by a rollback, and that cancels the transfer. `None` once the transfer
    /// is complete or has failed.
    generation: Option<u64>,
    request: Request,
    next_page: Option<u64>,
    /// How many corrupt ranges the partition had dropped when the transfer began.
    losses: u64,
    /// The number of the chunk that is being consumed, or else is next.
    chunk_number: u64,
    /// Whether `buffer` already holds the current chunk.
    is_buffered: bool,
    /// The unparsed input: at most one chunk, preceded by the start of a record from earlier
    /// chunks.
    buffer: Vec<u8>,
    offset: usize,
    /// The last parsed message's sequence and time, relative to which the next message is encoded.
    previous: Previous,
    header: Option<Header>,
    /// The hash of the snapshot's last entry.
    hash: u64,
    /// The snapshot's key-value table. It replaces the partition's table only at the end.
    table: TableCopy,
}

/// Bytes that a transfer is about to add to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Growth {
    /// One message.
    Message(u64),
    /// The amount by which the snapshot's table is larger than the partition's.
    Table(u64),
}

/// The progress of [`SnapshotReceiver::apply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstallProgress {
    /// The chunk is consumed. Continue with the next one.
    Chunk,
    /// The budget is spent. Call again with the same chunk.
    More,
    /// The partition waits for the disk. Call again with the same chunk when it is ready.
    Pending,
    /// The transfer has ended, because the caller has not admitted some [`Growth`].
    Refused,
    /// The transfer is complete.
    ///
    /// After a snapshot, `applied()` and `annotation()` return the snapshot's index and annotation
    /// (its Raft term and membership), and the log is empty and continues from that index. The
    /// snapshot is durable when `durable_mark()` reaches the current `log_mark()`.
    Complete,
}

impl Partition {
    /// Starts to receive a snapshot, after a rollback if necessary. This cancels all earlier
    /// transfers from and to the partition.
    pub fn begin_snapshot(&self) -> SnapshotReceiver {
        {
            let state = &mut *self.state_mut();
            state.roll_back();
            state.generation += 1;
        }
        SnapshotReceiver::new(self, true, 0)
    }

    /// Starts to receive up to 1,024 lost ranges from sequence `from` on, if there are any. Entries
    /// may be applied meanwhile. Each chunk needs [`SnapshotReceiver::expect_removals`].
    pub fn begin_repair(&self, from: u64) -> Option<SnapshotReceiver> {
        Some(SnapshotReceiver::new(self, false, from))
            .filter(|receiving| !receiving.request.lost.is_empty())
    }

    /// Whether a snapshot is partly installed. This survives a restart. Until a snapshot completes,
    /// the replica must not apply entries, campaign or serve.
    pub fn has_partial_snapshot(&self) -> bool {
        self.state().partial_snapshot.is_some()
    }

    /// Gives up a partly installed snapshot, and returns to the state at
    /// [`committed`](Self::committed). The messages that the snapshot has removed stay removed.
    ///
    /// # Panics
    /// If the partition is durable. A checkpoint may have replaced its earlier state.
    pub fn revert_snapshot(&self) {
        let state = &mut *self.state_mut();
        assert!(!state.messages.is_durable(), "only a volatile partition reverts a snapshot");
        if state.partial_snapshot.take().is_some() {
            state.return_to_committed();
        }
    }

    /// Whether the state is exactly the state at one log index. This is false while a snapshot is
    /// partly installed. A transfer can also include removals from later entries, and then it stays
    /// false until those entries are applied, or [given up](Self::expect_no_removals_after).
    pub fn is_consistent(&self) -> bool {
        let state = self.state();
        state.partial_snapshot.is_none()
            && !state.is_reopening()
            && state.history.applied >= state.consistent_from
    }

    /// Declares that the entries after `index` are gone for good, as when a group continues from
    /// this replica's log alone. If a transfer has brought in removals from such entries, the
    /// messages stay removed, and the state counts as [consistent](Self::is_consistent) at `index`.
    ///
    /// Only the next checkpoint persists this. Call it again after a restart from an earlier
    /// checkpoint.
    pub fn expect_no_removals_after(&self, index: u64) {
        let state = &mut *self.state_mut();
        state.consistent_from = state.consistent_from.min(index);
    }
}

impl SnapshotReceiver {
    fn new(partition: &Partition, is_snapshot: bool, from: u64) -> Self {
        let state = partition.state();
        // The index of a log entry (`cursor`) or a snapshot that is only partly applied.
        let partial = state.cursor.map(|cursor| cursor.index).max(state.partial_snapshot);
        let mut lost = state.messages.lost().into_iter().skip_while(|lost| lost.last < from);
        let request = Request {
            is_snapshot,
            index: state.history.applied.max(partial.unwrap_or(0)),
            last_seq: state.messages.totals().last_seq,
            erasures: state.history.committed.erasures,
            lost: lost.by_ref().take(RANGES_MAX).map(|lost| (lost.first, lost.last)).collect(),
        };
        Self {
            partition: partition.clone(),
            generation: Some(state.generation),
            request,
            next_page: lost.next().map(|lost| lost.first),
            losses: state.losses(),
            chunk_number: 0,
            is_buffered: false,
            buffer: Vec::new(),
            offset: 0,
            previous: Previous::default(),
            header: None,
            hash: 0,
            table: TableCopy::new(CowMap::default(), &state.signals),
        }
    }

    /// What this replica has and lacks, for [`Partition::send_snapshot`] on the sender. It is
    /// small.
    pub fn request(&self) -> Bytes {
        self.request.encode()
    }

    /// The start of the first lost range that did not fit in the request.
    pub const fn next_page(&self) -> Option<u64> {
        self.next_page
    }

    /// Sets the [hash](crate::Entry::hash) of the snapshot's last entry, which a durable log keeps
    /// when the snapshot replaces its entries.
    pub const fn set_hash(&mut self, hash: u64) {
        self.hash = hash;
    }

    /// Records that the next chunk may reflect the removals of the entries up to `index`. Call this
    /// before each chunk of a repair, with the sender's [`Partition::removals_index`], which must
    /// be sent beside the chunk.
    ///
    /// Only the last chunk contains that index. Suppose that we are at index 8, an earlier chunk
    /// reports a message as absent that entry 20 has removed, and the sender then dies. We would
    /// count as [consistent](Partition::is_consistent) in a state that never existed.
    pub fn expect_removals(&self, index: u64) {
        let state = &mut *self.partition.state_mut();
        state.consistent_from = state.consistent_from.max(index);
    }

    /// Installs the next chunk of one transfer, charging `budget` like [`Partition::apply`]. Asks
    /// `admit` before the partition grows. Removals need no admission.
    ///
    /// # Errors
    /// If the chunk is malformed or out of order, or the transfer was cancelled. Begin again: only
    /// what is still missing will be sent.
    pub fn apply(
        &mut self,
        chunk: &Bytes,
        budget: &mut u64,
        admit: &mut dyn FnMut(Growth) -> bool,
    ) -> Result<InstallProgress, InvalidEntry> {
        let partition = self.partition.clone();
        let state = &mut *partition.state_mut();
        // Cancel a repair if we have found more corruption since its request. Suppose that the
        // sender reads message 7, an entry then removes it, and the new corruption marks a range
        // around 7 as lost. The repair would fill that range, and bring message 7 back.
        let is_stale = !self.request.is_snapshot && self.losses != state.losses();
        if self.generation != Some(state.generation) || is_stale {
            return Err(InvalidEntry("the transfer was cancelled"));
        }
        // A rollback has yet to take effect, and the state must not be used until then.
        if state.is_reopening() {
            return Ok(InstallProgress::Pending);
        }
        let result = self.consume(state, chunk, budget, admit);
        state.messages.mark_changed();
        if matches!(result, Err(_) | Ok(InstallProgress::Complete | InstallProgress::Refused)) {
            self.generation = None;
        }
        result
    }

    fn consume(
        &mut self,
        state: &mut PartitionData,
        chunk: &[u8],
        budget: &mut u64,
        admit: &mut dyn FnMut(Growth) -> bool,
    ) -> Result<InstallProgress, InvalidEntry> {
        let mut chunk = Reader(chunk);
        if chunk.varint()? != self.chunk_number {
            return Err(InvalidEntry("chunk out of order"));
        }
        let mut buffer = std::mem::take(&mut self.buffer);
        if !std::mem::replace(&mut self.is_buffered, true) {
            buffer.extend_from_slice(chunk.0);
        }
        let mut restored = Vec::new();
        let progress = self.install_all(state, &buffer, &mut restored, budget, admit)?;
        state.restore(restored);
        if progress == InstallProgress::Chunk {
            buffer.drain(..self.offset);
            self.offset = 0;
            self.is_buffered = false;
            self.chunk_number += 1;
        }
        self.buffer = buffer;
        Ok(progress)
    }

    /// Installs the complete records in `buffer`. Messages of lost ranges are collected in
    /// `restored`, to be written together.
    fn install_all<'a>(
        &mut self,
        state: &mut PartitionData,
        buffer: &'a [u8],
        restored: &mut Vec<Message<'a>>,
        budget: &mut u64,
        admit: &mut dyn FnMut(Growth) -> bool,
    ) -> Result<InstallProgress, InvalidEntry> {
        loop {
            let mut input = Reader(&buffer[self.offset..]);
            let record = match Record::parse(&mut input, &mut self.previous) {
                Ok(record) => record,
                Err(ParseError::Truncated) => return Ok(InstallProgress::Chunk),
                Err(error) => return Err(error.into()),
            };
            let end = buffer.len() - input.0.len();
            let bytes = (end - self.offset) as u64;
            let is_admitted = match record {
                Record::Effect(Effect::Append(_)) => admit(Growth::Message(bytes)),
                // The table reaches the disk only once it has replaced the partition's table.
                Record::End(_) => {
                    let growth = self.table.values.bytes().saturating_sub(state.table.bytes());
                    admit(Growth::Table(growth as u64))
                }
                Record::Header(_) | Record::Effect(_) | Record::Absent { .. } | Record::Lost(_) => {
                    true
                }
            };
            if !is_admitted {
                return Ok(InstallProgress::Refused);
            }
            match self.install(state, record, restored, budget)? {
                InstallProgress::Chunk => {}
                other => return Ok(other),
            }
            *budget = budget.saturating_sub(EFFECT_COST + bytes);
            self.offset = end;
            if *budget == 0 && !input.0.is_empty() {
                return Ok(InstallProgress::More);
            }
        }
    }

    /// Returns [`InstallProgress::Chunk`] to continue with the next record.
    fn install<'a>(
        &mut self,
        state: &mut PartitionData,
        record: Record<'a>,
        restored: &mut Vec<Message<'a>>,
        budget: &mut u64,
    ) -> Result<InstallProgress, InvalidEntry> {
        let is_snapshot = self.request.is_snapshot;
        let last_seq = state.messages.totals().last_seq;
        // The highest sequence that a record may name. A snapshot brings us up to the sender's last
        // sequence, whereas a repair only fills ranges below our own.
        let seq_max = match (&self.header, record.clone()) {
            (None, Record::Header(header)) => return self.begin(state, header),
            (None, _) => return Err(InvalidEntry("missing header")),
            (Some(header), _) if is_snapshot => header.last_seq,
            (Some(_), _) => self.request.last_seq,
        };
        match record {
            // We are already past this sequence, so the message fills a range that we have lost.
            Record::Effect(Effect::Append(message)) if message.seq <= last_seq => {
                if restored.last().is_some_and(|before| before.seq >= message.seq) {
                    return Err(InvalidEntry("sequences do not ascend"));
                }
                restored.push(message);
            }
            Record::Effect(Effect::Append(message)) if message.seq <= seq_max => {
                state.messages.append(&message, None);
                if let Some(durable) = state.messages.as_durable() {
                    durable.segments.count_unlogged(&message);
                }
            }
            Record::Effect(Effect::Put(key, value)) if is_snapshot => {
                self.table.values.set(key, Some(value.to_vec().into()));
            }
            Record::Effect(effect @ Effect::Configure(_)) if is_snapshot => {
                state.perform(effect, None)
            }
            Record::Absent { first, last, is_erasure } if last <= seq_max => {
                return Ok(state.install_gap(first, last, is_erasure, budget));
            }
            // The sender has lost this range to corruption. If we are already past the range, we
            // keep what we have. Otherwise we cannot get its messages, and record it as lost too.
            Record::Lost(lost) if lost.last <= last_seq => {}
            Record::Lost(lost) if lost.first > last_seq && lost.last <= seq_max => {
                state.messages.skip_to(lost.last);
                state.messages.mark_lost(lost);
            }
            Record::End(index) => return self.finish(state, index),
            Record::Header(_) | Record::Effect(_) | Record::Absent { .. } | Record::Lost(_) => {
                return Err(InvalidEntry("unexpected record"));
            }
        }
        Ok(InstallProgress::Chunk)
    }

    fn begin(
        &mut self,
        state: &mut PartitionData,
        header: Header,
    ) -> Result<InstallProgress, InvalidEntry> {
        if header.is_snapshot != self.request.is_snapshot || header.index < self.request.index {
            return Err(InvalidEntry("the transfer does not match the request"));
        }
        if header.is_snapshot {
            // Entries may have been applied since the request. The snapshot must include them.
            let index = state.cursor.map_or(state.history.applied, |cursor| cursor.index);
            let is_ahead =
                header.index >= index && header.last_seq >= state.messages.totals().last_seq;
            if !is_ahead || state.has_uncommitted() || header.annotation.index > header.index {
                return Err(InvalidEntry("the snapshot is stale"));
            }
            // From here on the partition is a mix of old and new state. The snapshot supersedes a
            // partly applied entry (`cursor`), and cancels every transfer but this one.
            state.partial_snapshot = Some(header.index);
            state.cursor = None;
            state.generation += 1;
            self.generation = Some(state.generation);
        }
        self.header = Some(header);
        Ok(InstallProgress::Chunk)
    }

    /// Handles the last record. The transfer may have included removals from the log entries up to
    /// `removals_index`.
    fn finish(
        &mut self,
        state: &mut PartitionData,
        removals_index: u64,
    ) -> Result<InstallProgress, InvalidEntry> {
        state.consistent_from = state.consistent_from.max(removals_index);
        let Some(header) = self.header.take().filter(|header| header.is_snapshot) else {
            return Ok(InstallProgress::Complete);
        };
        if state.messages.totals().last_seq != header.last_seq {
            return Err(InvalidEntry("the snapshot is incomplete"));
        }
        state.messages.set_last_time(header.last_time);
        state.table.replace(std::mem::take(&mut self.table.values), &state.signals);
        state.erasures = header.erasures;
        state.partial_snapshot = None;
        state.commit_all(header.index);
        if let Some(log) = state.messages.as_durable().map(|durable| durable.log.clone()) {
            // A checkpoint in progress may have captured the state from before the snapshot, with
            // the same index. The log would take the end of that checkpoint as proof that the
            // snapshot is durable, so drop the capture.
            if log.cancel_capture() {
                state.end_capture(false);
            }
            log.reset(header.index, header.annotation.term, self.hash);
            if header.erasures != self.request.erasures {
                // The sender has securely erased messages since our old state. Our old log entries
                // may still hold the bytes of those messages, so destroy the entries too.
                log.erase();
            }
        }
        state.history.annotate(header.annotation);
        Ok(InstallProgress::Complete)
    }
}

impl PartitionData {
    /// How many corrupt ranges the partition has dropped so far.
    pub(super) fn losses(&self) -> u64 {
        let durable = self.messages.as_durable().inspect(|durable| durable.absorb_losses());
        durable.map_or(0, |durable| durable.losses.get())
    }

    fn restore(&self, messages: Vec<Message<'_>>) {
        if let (false, Some(durable)) = (messages.is_empty(), self.messages.as_durable()) {
            durable.restore(messages);
        }
    }

    /// Removes the messages of an inclusive range in which the sender has none. With `is_erasure`,
    /// their bytes are destroyed too.
    fn install_gap(
        &mut self,
        first: u64,
        last: u64,
        is_erasure: bool,
        budget: &mut u64,
    ) -> InstallProgress {
        let totals = self.messages.totals();
        // The gap covers every message, and clearing takes constant time.
        if first == 1 && last >= totals.last_seq && totals.messages > 0 && !is_erasure {
            self.perform(Effect::Clear, None);
        }
        match self.remove_range(first, last, is_erasure, budget) {
            Applied::Done => {
                self.messages.skip_to(last);
                InstallProgress::Chunk
            }
            Applied::More => InstallProgress::More,
            Applied::Pending => InstallProgress::Pending,
        }
    }
}
