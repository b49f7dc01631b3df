//! One partition's Raft log and hard state, stored in the WAL that the shard's partitions share.
//!
//! Each write of the log becomes a record in the WAL. Records are numbered across all partitions.
//! The log also numbers its own writes, with marks. For example, an append gets mark 7 and becomes
//! record 1,204. When the WAL has synced record 1,204, the log's durable mark reaches 7, and Raft
//! may acknowledge the entry.
//!
//! A checkpoint first captures the partition's state, and then publishes it in the manifest. The
//! entries that it covers are then no longer needed.
//!
//! A write usually goes to the WAL at once. In two cases it is *deferred* in memory, and so are all
//! writes after it, to keep their order:
//!
//! - The entry refers to messages that were written directly to a segment file. A *gate* holds the
//!   entry until that file is synced.
//! - A snapshot has reset the log, and no checkpoint has made the snapshot durable yet.

mod checkpoint;
mod entries;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;

pub(crate) use self::checkpoint::LogState;
use self::checkpoint::{CaptureState, Clearing, Erasure, Repairs, Reset};
use self::entries::Read;
pub(super) use self::entries::{Cached, Slot};
use super::block::{Kind, PART_HEADER_MAX};
use super::{RecoveredLog, Urgency, Wal};
use crate::manifest::SharedImage;
use crate::segments::SyncMark;
use crate::{Entry, LogMark, PartitionId};

/// The record number of an entry that has not been passed to the WAL yet.
const UNWRITTEN: u64 = u64::MAX;

/// A handle to a partition's log.
#[derive(Clone)]
pub(crate) struct Log(Rc<Shared>);

struct Shared {
    id: PartitionId,
    wal: Wal,
    /// The partition's checkpointed state.
    image: SharedImage,
    state: RefCell<LogTail>,
}

/// The entries that a log retains, and the progress of its writes.
#[derive(Default)]
struct LogTail {
    /// The entry before the first slot. Its index is at most the checkpoint's, unless a reset is
    /// pending.
    base: Base,
    /// One slot for each retained entry, in order of index.
    slots: VecDeque<Slot>,
    hard_state: Bytes,
    /// The number of this log's latest record in the WAL.
    last_record: u64,
    /// The last published checkpoint, with the hard state and last record that are durable.
    durable: LogState,
    /// The mark of the latest write.
    mark: u64,
    durable_mark: u64,
    /// The mark of the last write that may be acknowledged only after an fsync.
    sync_mark: u64,
    /// See [`Log::persisted_mark`].
    persisted_mark: u64,
    /// The WAL's last written record when `persisted_mark` was computed.
    seen_written_record: u64,
    /// The writes that have been passed to the WAL and are not known to be durable, oldest first.
    unsynced: VecDeque<Unsynced>,
    /// Writes that wait for a reset or a gate, with their marks.
    deferred: VecDeque<(Kind, Bytes, u64)>,
    gates: VecDeque<Gate>,
    reset: Option<Reset>,
    pin: Option<Pin>,
    /// The disk read in progress, for entries that are no longer in memory.
    read: Option<Read>,
    capture: CaptureState,
    /// The progress of destroying the WAL's copies of securely erased messages.
    erasure: Erasure,
    /// The progress of clearing the flag that says that this log has lost records.
    clearing: Clearing,
    /// The progress of making repaired messages durable.
    repairs: Repairs,
    /// The partition has changed since its last capture.
    is_changed: bool,
    /// The manifest's [`LogState`] is out of date.
    is_touched: bool,
    /// The log is in the WAL's `active` set, which the next checkpoint visits.
    is_active: bool,
    is_removed: bool,
}

#[derive(Default)]
struct Base {
    index: u64,
    term: u64,
    hash: u64,
}

/// Holds back the entry at `index`, and so all later writes, until the segments are synced up to
/// `mark`, which is a handle for their fsync and not a mark of the log.
struct Gate {
    index: u64,
    mark: SyncMark,
}

/// Keeps `record` in the WAL until record `until` is durable.
///
/// For example, a new leader overwrites entry 5, which is record 100, and the new entry 5 becomes
/// record 130. After a crash before 130 is durable, recovery must still find 100. `until` is
/// `UNWRITTEN` until the replacement has been passed to the WAL.
#[derive(Clone, Copy)]
struct Pin {
    record: u64,
    until: u64,
}

struct Unsynced {
    record: u64,
    mark: u64,
    hard_state: Option<Bytes>,
}

impl Log {
    /// Creates a partition's log, which exists once its first mark is durable.
    pub(crate) fn create(wal: &Wal, id: PartitionId) -> Self {
        let log = Self::new(wal, id, SharedImage::default(), LogTail::default());
        let mut state = log.0.state.borrow_mut();
        log.write(&mut state, Kind::Create, Bytes::new(), Urgency::Sync);
        // Recovery ignores the records before this point, which belong to an earlier partition with
        // the same id.
        state.durable.since = state.last_record;
        drop(state);
        log
    }

    /// Continues a log in the WAL that it was recovered from.
    pub(crate) fn resume(wal: &Wal, recovered: RecoveredLog) -> Self {
        let state = LogTail {
            base: Base {
                index: recovered.state.index,
                term: recovered.state.term,
                hash: recovered.state.hash,
            },
            slots: recovered.slots.into_values().collect(),
            hard_state: recovered.state.hard_state.clone().into(),
            last_record: recovered.state.last_record,
            durable: recovered.state,
            is_touched: recovered.is_changed,
            ..LogTail::default()
        };
        let log = Self::new(wal, recovered.id, recovered.image, state);
        if recovered.is_changed {
            log.activate(&mut log.0.state.borrow_mut());
        }
        log
    }

    /// Writes a log's entries to a new WAL, and returns its state for that WAL's manifest.
    pub(crate) fn transplant(wal: &Wal, recovered: &RecoveredLog) -> LogState {
        let mut writer = wal.0.writer.borrow_mut();
        let mut last_record = 0;
        for (index, slot) in &recovered.slots {
            let (kind, data) = slot.relocated(*index).expect("recovery keeps entries in memory");
            last_record = writer.append(recovered.id, last_record, kind, data, Urgency::Sync);
        }
        // The new WAL has no records of an earlier log that recovery would have to ignore.
        LogState { since: 0, last_record, ..recovered.state.clone() }
    }

    fn new(wal: &Wal, id: PartitionId, image: SharedImage, state: LogTail) -> Self {
        Self(Rc::new(Shared { id, wal: wal.clone(), image, state: RefCell::new(state) }))
    }

    pub(crate) fn id(&self) -> PartitionId {
        self.0.id
    }

    /// Appends consecutive entries, replacing those from the first one's index on.
    ///
    /// # Panics
    /// If they would leave a gap.
    pub(crate) fn append(&self, entries: &[Entry], urgency: Urgency) {
        let mut state = self.0.state.borrow_mut();
        for &Entry { index, term, kind, hash, ref data } in entries {
            assert!(index <= state.last_index() + 1, "log entries are consecutive");
            if index <= state.covered_index() {
                // The checkpoint covers this index, so the entry has committed, and the partition
                // has already applied it.
                continue;
            }
            state.truncate(index);
            state.slots.push_back(Slot::new(term, kind, hash, UNWRITTEN, data.clone()));
            self.write(&mut state, Kind::Entry { index, term, kind, hash }, data.clone(), urgency);
        }
    }

    /// Ends the delay of the entries that were appended with [`Urgency::Delay`].
    pub(crate) fn request_write(&self) {
        self.0.wal.0.writer.borrow_mut().request_write(self.0.state.borrow().last_record);
    }

    /// Persists an opaque state, in order with the entries.
    pub(crate) fn set_hard_state(&self, hard_state: Bytes, urgency: Urgency) {
        let mut state = self.0.state.borrow_mut();
        state.hard_state = hard_state.clone();
        self.write(&mut state, Kind::HardState, hard_state, urgency);
    }

    pub(crate) fn hard_state(&self) -> Bytes {
        self.0.state.borrow().hard_state.clone()
    }

    /// The first index that is retained; `last_index() + 1` if there is none.
    pub(crate) fn first_index(&self) -> u64 {
        self.0.state.borrow().base.index + 1
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.0.state.borrow().last_index()
    }

    /// The term of an entry, for `first_index() - 1..=last_index()`.
    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        self.0.state.borrow().term(index)
    }

    /// The hash of an entry, for the same indexes as [`term`](Self::term).
    pub(crate) fn hash(&self, index: u64) -> Option<u64> {
        self.0.state.borrow().hash(index)
    }

    /// The mark of the latest write.
    pub(crate) fn mark(&self) -> LogMark {
        LogMark(self.0.state.borrow().mark)
    }

    /// Writes up to this mark are durable.
    pub(crate) fn durable_mark(&self) -> LogMark {
        let mut state = self.0.state.borrow_mut();
        state.note_durable(self.0.wal.durable_record());
        LogMark(state.durable_mark)
    }

    /// Writes up to this mark may be acknowledged. They have reached the kernel, and those with
    /// [`Urgency::Sync`] are also durable.
    pub(crate) fn persisted_mark(&self) -> LogMark {
        let writer = self.0.wal.0.writer.borrow();
        let state = &mut *self.0.state.borrow_mut();
        state.note_durable(writer.durable_record);
        // A mark stands for all earlier writes too. So while any write waits for its fsync, we do
        // not count further writes that have only reached the kernel.
        if state.durable_mark >= state.sync_mark
            && state.seen_written_record != writer.written_record
        {
            state.seen_written_record = writer.written_record;
            let written =
                state.unsynced.partition_point(|write| write.record <= writer.written_record);
            // Skip records with the mark 0. They are not new writes, but copies of old entries,
            // made so that the WAL can release the file with the originals.
            let last = state.unsynced.range(..written).rfind(|write| write.mark > 0);
            state.persisted_mark = last.map_or(state.persisted_mark, |write| write.mark);
        }
        LogMark(state.persisted_mark.max(state.durable_mark))
    }

    pub(crate) fn has_sync_interval(&self) -> bool {
        self.0.wal.0.writer.borrow().has_sync_interval()
    }

    /// The bytes that the WAL has yet to write, for all partitions.
    pub(crate) fn wal_pending_bytes(&self) -> u64 {
        self.0.wal.0.writer.borrow().pending_bytes()
    }

    /// Keeps the entry at `index`, which is yet to be appended, out of the WAL until the segments
    /// are synced up to `mark`. `bytes` is the size of the messages that the entry refers to, and
    /// counts towards the next checkpoint.
    pub(crate) fn gate(&self, index: u64, mark: SyncMark, bytes: u64) {
        self.0.wal.0.appended_bytes.update(|appended| appended + bytes);
        self.0.state.borrow_mut().gates.push_back(Gate { index, mark });
    }

    /// Writes the entries whose data has become durable.
    pub(crate) fn open_gates(&self) {
        let mut state = self.0.state.borrow_mut();
        while state.gates.front().is_some_and(|gate| gate.mark.is_durable()) {
            state.gates.pop_front();
        }
        self.release_deferred(&mut state);
    }

    /// Removes the partition. Later writes are ignored. No response waits for the record, so a
    /// series of removals shares its writes.
    pub(crate) fn remove(&self) {
        let mut state = self.0.state.borrow_mut();
        let mark = state.mark;
        self.submit(&mut state, Kind::Remove, Bytes::new(), mark, Urgency::Delay);
        drop(state);
        self.forget();
    }

    /// Takes the log of a removed partition out of checkpoints.
    pub(crate) fn forget(&self) {
        let mut state = self.0.state.borrow_mut();
        state.is_removed = true;
        state.deferred.clear();
        self.0.wal.0.active.borrow_mut().remove(&self.0.id);
    }

    fn write(&self, state: &mut LogTail, kind: Kind, data: Bytes, urgency: Urgency) {
        if state.is_removed {
            return;
        }
        state.mark += 1;
        if urgency == Urgency::Sync {
            state.sync_mark = state.mark;
        }
        self.0.wal.0.appended_bytes.update(|bytes| bytes + (data.len() + PART_HEADER_MAX) as u64);
        if state.must_defer(kind) || !state.deferred.is_empty() {
            state.deferred.push_back((kind, data, state.mark));
        } else {
            self.submit(state, kind, data, state.mark, urgency);
        }
    }

    fn release_deferred(&self, state: &mut LogTail) {
        while state.deferred.front().is_some_and(|(kind, ..)| !state.must_defer(*kind))
            && let Some((kind, data, mark)) = state.deferred.pop_front()
        {
            self.submit(state, kind, data, mark, Urgency::Sync);
        }
    }

    /// Passes a record to the WAL. When the record is durable, so is `mark`.
    fn submit(&self, state: &mut LogTail, kind: Kind, data: Bytes, mark: u64, urgency: Urgency) {
        let wal = &self.0.wal;
        let hard_state = (kind == Kind::HardState).then(|| data.clone());
        let record =
            wal.0.writer.borrow_mut().append(self.0.id, state.last_record, kind, data, urgency);
        state.note_durable(wal.durable_record());
        state.unsynced.push_back(Unsynced { record, mark, hard_state });
        state.last_record = record;
        state.is_touched = true;
        // The replacement of the pinned record may be among the deferred writes, so the pin must
        // last until the last of those is durable.
        if let Some(Pin { until: until @ UNWRITTEN, .. }) = &mut state.pin
            && state.deferred.is_empty()
        {
            *until = record;
        }
        // Note which record has the entry, and let the shard's cache evict the entry's data from
        // memory later. The slot is gone, or has another term, if the entry was overwritten while
        // its write was deferred.
        if let Kind::Entry { index, term, .. } | Kind::Relocated { index, term, .. } = kind
            && let Some(slot) = state.slot_mut(index).filter(|slot| slot.term == term)
        {
            slot.record = record;
            self.enroll(index, slot);
        }
        self.activate(state);
    }

    /// Makes the next checkpoint visit this log.
    fn activate(&self, state: &mut LogTail) {
        self.0.wal.0.changes.update(|count| count + 1);
        if !state.is_active && !state.is_removed {
            state.is_active = true;
            self.0.wal.0.active.borrow_mut().insert(self.0.id);
        }
    }
}

impl LogTail {
    fn must_defer(&self, kind: Kind) -> bool {
        let is_gated =
            |index| self.gates.iter().any(|gate| gate.index == index && !gate.mark.is_durable());
        self.reset.is_some() || matches!(kind, Kind::Entry { index, .. } if is_gated(index))
    }

    fn last_index(&self) -> u64 {
        self.base.index + self.slots.len() as u64
    }

    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base.index + 1)?).ok()
    }

    fn slot(&self, index: u64) -> Option<&Slot> {
        self.slots.get(self.position(index)?)
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        self.position(index).and_then(|position| self.slots.get_mut(position))
    }

    fn term(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            Some(self.base.term)
        } else {
            self.slot(index).map(|slot| slot.term)
        }
    }

    fn hash(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            Some(self.base.hash)
        } else {
            self.slot(index).map(|slot| slot.hash)
        }
    }

    fn slots_after(&self, index: u64) -> impl Iterator<Item = &Slot> {
        self.slots.range(self.position(index + 1).unwrap_or(0).min(self.slots.len())..)
    }

    /// Drops the entries from `index` on. Their records stay in the WAL until the next write is
    /// durable, because recovery needs them until then.
    fn truncate(&mut self, index: u64) {
        if let Some(oldest) = self.slots_after(index - 1).map(|slot| slot.record).min() {
            self.pin(oldest);
            self.slots.truncate(self.position(index).unwrap_or(0));
        }
    }

    /// Keeps `record` in the WAL until the next write is durable.
    fn pin(&mut self, record: u64) {
        let record = self.pin.map_or(record, |pin| pin.record.min(record));
        self.pin = Some(Pin { record, until: UNWRITTEN });
    }

    /// Accounts for the records that have become durable.
    fn note_durable(&mut self, durable_record: u64) {
        while self.unsynced.front().is_some_and(|write| write.record <= durable_record) {
            let Some(write) = self.unsynced.pop_front() else { break };
            self.durable.last_record = write.record;
            self.durable_mark = self.durable_mark.max(write.mark);
            if let Some(hard_state) = write.hard_state {
                self.durable.hard_state.clear();
                self.durable.hard_state.extend_from_slice(&hard_state);
            }
        }
        self.pin = self.pin.filter(|pin| pin.until > durable_record);
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Log({})", self.0.id.0)
    }
}
