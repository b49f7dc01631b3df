//! The data of log entries: caching it, reading it back from the WAL, and relocating it.
//!
//! Each partition has a Raft log, and all logs of a shard write to the same WAL. A log has a `Slot`
//! for each entry, with the number of the WAL record that holds it. The data stays in memory only
//! until the shard's cache evicts it. If a lagging follower then needs the entry, `entries` starts
//! a read and returns [`Pending`]. An entry that was read back or recovered is *enrolled* in the
//! eviction queue only on its first use, so it cannot be evicted before the caller asks again.
//!
//! A checkpoint *covers* the entries up to its index (`durable.index`): their effects are on disk,
//! so recovery no longer needs them.
//!
//! A WAL file can be reused only when checkpoints cover all its entries. One uncommitted entry of a
//! partition without a quorum could thus keep all later files alive. *Relocation* appends such
//! entries to the WAL again, so that the old files can go.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::{Rc, Weak};

use bytes::Bytes;

use super::{Base, Log, LogTail, Shared, UNWRITTEN};
use crate::error::{Error, Result};
use crate::io::{Queue, Task};
use crate::types::is_blocking;
use crate::wal::Urgency;
use crate::wal::block::Kind;
use crate::wal::reader::ReadPlan;
use crate::{Entry, Pending};

/// The memory of a cached entry besides its data.
const OVERHEAD_BYTES: u64 = 128;
/// The bytes and slots that one step of relocation handles.
const RELOCATION_BYTES: u64 = 1 << 20;
const RELOCATION_SLOTS: u64 = 4096;

/// An entry and its location.
pub(in crate::wal) struct Slot {
    pub(super) term: u64,
    pub(super) hash: u64,
    /// The number of the WAL record; `UNWRITTEN` until the entry has been passed to the WAL.
    pub(super) record: u64,
    /// `None` if the data was evicted, and must be read back from the WAL.
    data: Option<Bytes>,
    len: u32,
    kind: u8,
    /// The entry is in the eviction queue.
    is_enrolled: bool,
}

/// An element of the eviction queue.
pub(in crate::wal) struct Cached {
    log: Weak<Shared>,
    index: u64,
    pub(in crate::wal) record: u64,
    pub(in crate::wal) bytes: u64,
}

pub(super) struct Read {
    /// Indexes and their records.
    wanted: Vec<(u64, u64)>,
    task: Task<BTreeMap<u64, Bytes>>,
}

impl Log {
    /// A prefix of the retained entries in `range`: at least one, and then up to `max_bytes`. It is
    /// empty if the first is not retained.
    pub(crate) fn entries(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, Pending> {
        let mut state = self.0.state.borrow_mut();
        self.finish_read(&mut state);
        if !range.is_empty() && state.slot(range.start).is_some_and(|slot| slot.data.is_none()) {
            self.start_read(&mut state, range.clone(), max_bytes)?;
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in range {
            let Some(slot) = state.slot_mut(index) else { break };
            bytes += slot.len();
            if !entries.is_empty() && bytes > max_bytes {
                break;
            }
            let Some(data) = slot.data.clone() else { break };
            entries.push(Entry { index, term: slot.term, kind: slot.kind, hash: slot.hash, data });
            if !slot.is_enrolled && slot.record != UNWRITTEN {
                self.enroll(index, slot);
            }
        }
        Ok(entries)
    }

    /// Appends entries to the WAL again if no checkpoint covers them and their record numbers are
    /// below `before`. One call does a bounded step, starting at index `from`. Returns the index at
    /// which to continue, or `None` at the end.
    pub(crate) fn relocate(&self, from: u64, before: u64) -> Result<Option<u64>, Pending> {
        let state = self.0.state.borrow();
        let from = from.max(state.durable.index + 1).max(state.base.index + 1);
        let end = (state.last_index() + 1).min(from + RELOCATION_SLOTS);
        // After a snapshot has replaced the log (`reset`), the entries in memory belong to the new
        // log. Until a checkpoint has made the snapshot durable, they must stay out of the WAL,
        // which still holds the old log.
        if from >= end || state.is_removed || state.reset.is_some() {
            return Ok(None);
        }
        let is_old = |index: &u64| state.slot(*index).is_some_and(|slot| slot.record < before);
        let Some(first) = (from..end).find(is_old) else { return Ok(Some(end)) };
        drop(state);
        let entries = self.entries(first..end, RELOCATION_BYTES)?;
        let mut state = self.0.state.borrow_mut();
        for Entry { index, term, kind, hash, data } in entries.iter().cloned() {
            if let Some(record) =
                state.slot(index).map(|slot| slot.record).filter(|record| *record < before)
            {
                // Keep the old record in the WAL until the new record is durable.
                state.pin(record);
                let kind = Kind::Relocated { index, term, kind, hash };
                self.submit(&mut state, kind, data, 0, Urgency::Sync);
            }
        }
        Ok(entries.last().map(|last| last.index + 1))
    }

    /// Adds an entry to the shard's eviction queue, and counts it against the cache's budget.
    pub(super) fn enroll(&self, index: u64, slot: &mut Slot) {
        let wal = &self.0.wal.0;
        let bytes = slot.len() + OVERHEAD_BYTES;
        slot.is_enrolled = true;
        wal.cached_bytes.update(|cached| cached + bytes);
        wal.cache.borrow_mut().push_back(Cached {
            log: Rc::downgrade(&self.0),
            index,
            record: slot.record,
            bytes,
        });
    }

    /// Starts to read evicted entries back from the WAL. `Err(Pending)` is the normal result, and
    /// tells the caller to ask again. Only inside `blocking` is the data read at once.
    fn start_read(
        &self,
        state: &mut LogTail,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Result<(), Pending> {
        if state.read.is_some() && !is_blocking() {
            return Err(Pending::UNSPECIFIED);
        }
        let wal = &self.0.wal.0;
        let mut plan = ReadPlan::default();
        let mut wanted = Vec::new();
        let mut bytes = 0;
        for index in range {
            let Some(slot) = state.slot(index).filter(|slot| slot.data.is_none()) else { break };
            wanted.push((index, slot.record));
            bytes += slot.len();
            if !plan.add(&wal.writer.borrow(), slot.record) || bytes >= max_bytes {
                break;
            }
        }
        if is_blocking() {
            wal.io.count_blocking_read();
            self.install(state, &wanted, plan.run(&wal.codec));
            return Ok(());
        }
        if wal.writer.borrow().has_failed {
            return Err(Pending::UNSPECIFIED);
        }
        let codec = wal.codec.clone();
        let task = wal.io.for_partition(self.0.id).spawn(Queue::Short, move |_| plan.run(&codec));
        state.read = Some(Read { wanted, task });
        Err(Pending::UNSPECIFIED)
    }

    fn finish_read(&self, state: &mut LogTail) {
        if let Some(result) = state.read.as_ref().and_then(|read| read.task.take())
            && let Some(read) = state.read.take()
        {
            self.install(state, &read.wanted, result);
        }
    }

    /// Puts the data that was read back into its slots. If an entry is unreadable and no checkpoint
    /// covers it, the WAL fails.
    fn install(
        &self,
        state: &mut LogTail,
        wanted: &[(u64, u64)],
        mut result: Result<BTreeMap<u64, Bytes>>,
    ) {
        for &(index, record) in wanted {
            // During the read, the entry may have been dropped, replaced, relocated or loaded by a
            // blocking read. The `filter` below then skips it.
            let is_covered = index <= state.durable.index;
            let Some(slot) =
                state.slot_mut(index).filter(|slot| slot.record == record && slot.data.is_none())
            else {
                continue;
            };
            slot.data = result.as_mut().ok().and_then(|found| found.remove(&record));
            if slot.data.is_some() {
                // Have the next checkpoint visit this log, and `trim` it.
                self.activate(state);
            } else if is_covered {
                // The entry is unreadable, but a checkpoint covers it. Only a lagging follower
                // wanted it, and that follower can get a snapshot instead.
                state.compact(index);
            } else {
                let wal = &self.0.wal.0;
                let missing = || {
                    Error::corruption(
                        &wal.writer.borrow().files.location.directory,
                        0,
                        "a log entry is missing",
                    )
                };
                wal.io.report(result.err().unwrap_or_else(missing));
                return self.0.wal.fail();
            }
        }
    }
}

impl LogTail {
    /// Drops the entries up to `index`.
    fn compact(&mut self, index: u64) {
        if let (Some(position), Some(term)) = (self.position(index), self.term(index)) {
            self.base = Base { index, term, hash: self.slots[position].hash };
            self.slots.drain(..=position);
        }
    }

    /// Forgets the entries that the checkpoint covers and that are neither cached nor still in a
    /// WAL file. Returns whether any remaining entry depends on the WAL's files.
    ///
    /// `first_readable` is the number of the oldest record that those files still have.
    pub(super) fn trim(&mut self, first_readable: u64) -> bool {
        let covered = self.position(self.durable.index + 1).unwrap_or(0).min(self.slots.len());
        let is_gone = |slot: &Slot| slot.record < first_readable && !slot.is_enrolled;
        if let Some(position) = self.slots.range(..covered).rposition(is_gone) {
            self.compact(self.base.index + 1 + position as u64);
        }
        if self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to_fit();
        }
        self.last_index() > self.durable.index
            || self.slots.back().is_some_and(|slot| slot.record >= first_readable)
    }
}

impl Slot {
    pub(in crate::wal) fn new(term: u64, kind: u8, hash: u64, record: u64, data: Bytes) -> Self {
        let len = u32::try_from(data.len()).expect("an entry is shorter than 4 GiB");
        Self { term, hash, record, data: Some(data), len, kind, is_enrolled: false }
    }

    pub(in crate::wal) fn with_data(&self, data: Bytes) -> Self {
        Self::new(self.term, self.kind, self.hash, self.record, data)
    }

    pub(in crate::wal) const fn len(&self) -> u64 {
        self.len as u64
    }

    /// The WAL record that would append this entry again. `None` if its data is not in memory.
    pub(in crate::wal) fn relocated(&self, index: u64) -> Option<(Kind, Bytes)> {
        Some((
            Kind::Relocated { index, term: self.term, kind: self.kind, hash: self.hash },
            self.data.clone()?,
        ))
    }
}

impl Cached {
    pub(in crate::wal) fn evict(self) {
        let Some(log) = self.log.upgrade() else { return };
        let mut state = log.state.borrow_mut();
        let Some(slot) = state.slot_mut(self.index).filter(|slot| slot.record == self.record)
        else {
            return;
        };
        slot.data = None;
        slot.is_enrolled = false;
        // If the entry's WAL file is gone too, we have just dropped the last copy. A checkpoint
        // covers the entry, so the log can start after it.
        if self.record < log.wal.first_readable() && self.index <= state.durable.index {
            state.compact(self.index);
        }
    }
}
