//! The in-memory tail of the Raft log, from which lagging followers catch up.
//!
//! Applied entries are evicted beyond a size limit. Unapplied ones are always kept.

use std::cell::Cell;
use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};

/// The size above which applied entries are evicted.
const BYTES_MAX: usize = 16 << 20;
/// The fixed memory overhead of an entry.
const ENTRY_BYTES: usize = size_of::<Entry>();

/// The [`Storage`] implementation for the `raft` library.
#[derive(Debug, Default)]
pub(super) struct Log {
    pub(super) state: HardState,
    pub(super) members: ConfState,
    /// The index and term of the entry preceding `entries`.
    before: (u64, u64),
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The library reads entries above this index again, so they may not be evicted.
    applied: u64,
    /// Indexes of the membership changes above `applied`, ascending.
    pub(super) pending_changes: Vec<u64>,
    /// A follower that needs a snapshot.
    pub(super) needs_snapshot: Cell<Option<u64>>,
    /// The follower that last received a snapshot, with its index and term.
    pub(super) last_snapshot: Option<(u64, (u64, u64))>,
}

impl Log {
    /// An empty log that starts after the entry `before`.
    pub(super) fn new(state: HardState, members: ConfState, before: (u64, u64)) -> Self {
        Self { state, members, before, ..Self::default() }
    }

    /// Records that all membership changes up to `index` are in effect.
    pub(super) fn set_applied(&mut self, index: u64) {
        self.applied = index;
        self.pending_changes.retain(|change| *change > index);
    }

    fn last(&self) -> (u64, u64) {
        self.entries.back().map_or(self.before, |last| (last.index, last.term))
    }

    fn at(&self, index: u64) -> Option<&Entry> {
        let offset = usize::try_from(index.checked_sub(self.before.0 + 1)?).ok()?;
        self.entries.get(offset)
    }

    /// Appends entries, truncating any conflicting suffix.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        while self.entries.back().is_some_and(|last| last.index >= first.index)
            && let Some(removed) = self.entries.pop_back()
        {
            self.bytes -= size(&removed);
        }
        self.pending_changes.retain(|change| *change < first.index);
        let changes = entries.iter().filter(|it| it.get_entry_type() != EntryType::EntryNormal);
        self.pending_changes.extend(changes.map(|entry| entry.index));
        self.bytes += entries.iter().map(size).sum::<usize>();
        self.entries.extend(entries.iter().cloned());
        while self.bytes > BYTES_MAX
            && self.entries.front().is_some_and(|first| first.index < self.applied)
            && let Some(removed) = self.entries.pop_front()
        {
            self.bytes -= size(&removed);
            self.before = (removed.index, removed.term);
        }
    }
}

fn size(entry: &Entry) -> usize {
    ENTRY_BYTES + entry.data.len() + entry.context.len()
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.state.clone(), self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.before.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        let max = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let is_first = bytes == 0;
            bytes += size(entry) as u64;
            is_first || bytes <= max
        };
        let wanted = (low..high).map_while(|index| self.at(index));
        Ok(wanted.take_while(fits).cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.before.0 {
            return Ok(self.before.1);
        }
        let missing =
            if index < self.before.0 { StorageError::Compacted } else { StorageError::Unavailable };
        self.at(index).map(|entry| entry.term).ok_or(Error::Store(missing))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.before.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last().0)
    }

    fn snapshot(&self, _: u64, to: u64) -> raft::Result<Snapshot> {
        // The log may have been compacted past an old snapshot.
        let is_enough =
            |(member, (index, _)): &(u64, (u64, u64))| *member == to && *index >= self.before.0;
        let Some((_, (index, term))) = self.last_snapshot.filter(is_enough) else {
            self.needs_snapshot.set(Some(to));
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        };
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        (meta.index, meta.term) = (index, term);
        *meta.mut_conf_state() = self.members.clone();
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64, len: usize) -> Entry {
        let mut entry = Entry { index, term, ..Entry::default() };
        entry.data = vec![0; len].into();
        entry
    }

    #[test]
    fn only_applied_entries_are_evicted() {
        let mut log = Log::new(HardState::default(), ConfState::default(), (4, 1));
        let half = BYTES_MAX / 2;
        log.append(&[entry(5, 2, half), entry(6, 2, half), entry(7, 2, half)]);
        assert_eq!((log.first_index(), log.last_index()), (Ok(5), Ok(7)), "none is committed");
        log.state.commit = 7;
        log.set_applied(6);
        log.append(&[entry(8, 3, 0)]);
        assert_eq!((log.first_index(), log.term(5), log.term(8)), (Ok(6), Ok(2), Ok(3)));
        assert_eq!(log.term(4), Err(Error::Store(StorageError::Compacted)));
        assert_eq!(log.term(9), Err(Error::Store(StorageError::Unavailable)));
    }

    #[test]
    fn append_truncates_conflicting_entries() {
        let mut log = Log::new(HardState::default(), ConfState::default(), (0, 0));
        log.append(&[entry(1, 1, 9), entry(2, 1, 9), entry(3, 1, 9)]);
        log.append(&[entry(2, 2, 0)]);
        assert_eq!((log.last(), log.bytes), ((2, 2), 2 * ENTRY_BYTES + 9));
        let all = |max| log.entries(1, 3, max, GetEntriesContext::empty(false)).unwrap().len();
        assert_eq!((all(None), all(Some(1)), all(Some(u64::MAX))), (2, 1, 2));
    }

    #[test]
    fn a_lagging_follower_is_reported_until_it_has_a_snapshot() {
        let mut log = Log::new(HardState::default(), ConfState::default(), (9, 2));
        assert!(log.snapshot(0, 3).is_err());
        assert_eq!(log.needs_snapshot.take(), Some(3));
        log.last_snapshot = Some((3, (9, 2)));
        assert_eq!(log.snapshot(0, 3).unwrap().get_metadata().index, 9);
        log.last_snapshot = Some((3, (8, 2)));
        assert!(log.snapshot(0, 3).is_err());
    }
}
