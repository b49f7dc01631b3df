//! The Raft log of one replica, as the `raft` library's `Storage`.
//!
//! The newest entries are in memory, in the *tail*. A durable partition also writes every entry to
//! the shard's WAL, from which older entries are read back for a follower that lags. A volatile
//! partition has only the tail, and a follower that needs older entries gets a snapshot.
//!
//! The tail's memory counts against two budgets of the shard. An entry that is not applied yet is
//! *backlog*, and must stay. Once it is applied it is *cache*, and may be evicted.

use std::cell::Cell;
use std::collections::VecDeque;

use bytes::Bytes;
use raft::eraftpb::{self, EntryType, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};
use ringmesh_storage::{Entry, Partition, Pending};

use crate::group::history;
use crate::group::meter::Charge;

/// The `kind` of an entry with a partition's changes, or of a no-op.
pub(in crate::group) const KIND_CHANGES: u8 = 0;
/// The `kind` of an entry with a membership.
pub(in crate::group) const KIND_MEMBERSHIP: u8 = 1;

/// When an entry counts as persisted, if the store has a sync interval. Without an interval, every
/// entry is synced first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum Durability {
    /// After its fsync.
    Synced,
    /// Once the kernel has it.
    Written,
    /// Like `Written`, and the write may wait for others; see [`Partition::append_unreplicated`].
    Unreplicated,
}

#[derive(Default)]
pub(in crate::group) struct Log {
    /// The partition, if it is durable.
    wal: Option<Partition>,
    /// The entry before `tail`.
    base: EntryId,
    tail: VecDeque<Entry>,
    /// Entries up to this index count as `cache` and may be evicted. Later entries count as
    /// `backlog`.
    applied: u64,
    /// Only entries after this index are sent. A follower that needs others gets a snapshot.
    /// Earlier entries date from when the group had one member, and may refer to that member's own
    /// files.
    pub(super) shared_after: u64,
    cache: Charge,
    backlog: Charge,
    /// A follower waits for entries that are being read from the WAL.
    is_loading: Cell<bool>,
    /// The hard state and membership. The `raft` library takes them once, when it starts.
    initial_state: Cell<Option<Box<RaftState>>>,
}

/// What the log knows of an entry without reading it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EntryId {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) hash: u64,
}

impl EntryId {
    const fn of(entry: &Entry) -> Self {
        Self { index: entry.index, term: entry.term, hash: entry.hash }
    }

    fn in_wal(wal: &Partition, index: u64) -> Option<Self> {
        Some(Self { index, term: wal.term(index)?, hash: wal.hash(index)? })
    }
}

impl Log {
    /// Opens the log of a partition. A durable partition continues with what its WAL has. A
    /// volatile partition starts with an empty log, after an entry whose hash is `volatile_hash`.
    /// Returns `None` if the WAL does not reach the index of the partition's state.
    pub(in crate::group) fn open(
        partition: &Partition,
        volatile_hash: u64,
        cache: Charge,
        backlog: Charge,
    ) -> Option<Self> {
        let applied = partition.committed();
        let wal = partition.is_durable().then(|| partition.clone());
        let base = match &wal {
            Some(wal) if !(wal.first_index() - 1..=wal.last_index()).contains(&applied) => None,
            Some(wal) => EntryId::in_wal(wal, wal.last_index()),
            None => {
                let term = if applied == 0 { 0 } else { partition.annotation().term };
                Some(EntryId { index: applied, term, hash: volatile_hash })
            }
        }?;
        Some(Self { wal, base, applied, cache, backlog, ..Self::default() })
    }

    pub(super) fn set_initial_state(&self, state: RaftState) {
        self.initial_state.set(Some(Box::new(state)));
    }

    /// The last committed index that has been applied. It stays the same when the partition rolls
    /// back to an earlier state and applies entries again.
    pub(in crate::group) const fn applied(&self) -> u64 {
        self.applied
    }

    pub(super) fn last(&self) -> EntryId {
        self.tail.back().map_or(self.base, EntryId::of)
    }

    fn first(&self) -> u64 {
        self.wal.as_ref().map_or(u64::MAX, Partition::first_index).min(self.base.index + 1)
    }

    pub(in crate::group) fn cached(&self, index: u64) -> Option<&Entry> {
        self.tail.get(usize::try_from(index.checked_sub(self.base.index + 1)?).ok()?)
    }

    pub(super) fn entry_id(&self, index: u64) -> Option<EntryId> {
        match index.cmp(&self.base.index) {
            std::cmp::Ordering::Less => EntryId::in_wal(self.wal.as_ref()?, index),
            std::cmp::Ordering::Equal => Some(self.base),
            std::cmp::Ordering::Greater => self.cached(index).map(EntryId::of),
        }
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        self.entry_id(index).map(|id| id.term)
    }

    /// Reads entries that are not cached. The result is empty if the WAL no longer has them.
    pub(in crate::group) fn read(
        &self,
        low: u64,
        high: u64,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, Pending> {
        let high = high.min(self.base.index + 1).min(low + ENTRIES_MAX);
        match &self.wal {
            Some(wal) if low >= wal.first_index() => wal.entries(low..high, bytes_max),
            _ => Ok(Vec::new()),
        }
    }

    /// Appends consecutive entries, replacing those from the first one's index on.
    pub(super) fn append(&mut self, entries: &[Entry], durability: Durability) {
        let Some(first) = entries.first() else { return };
        assert!(first.index > self.applied, "applied entries are never replaced");
        let base = self.entry_id(first.index - 1).expect("entries leave no gap in the log");
        let mut previous = base;
        for entry in entries {
            assert_eq!(entry.index, previous.index + 1, "entries are consecutive");
            assert!(entry.term >= previous.term, "entry {} has a lower term", entry.index);
            previous = EntryId::of(entry);
        }
        while self.tail.back().is_some_and(|entry| entry.index >= first.index) {
            self.backlog.release(self.tail.pop_back().as_ref().map_or(0, size));
        }
        // The replaced entries begin before the tail. That happens after `open`, when the tail is
        // empty and even unapplied entries are only in the WAL.
        if first.index <= self.base.index {
            self.base = base;
        }
        match (&self.wal, durability) {
            (Some(wal), Durability::Synced) => wal.append_entries(entries),
            (Some(wal), Durability::Written) => wal.append_unsynced(entries),
            (Some(wal), Durability::Unreplicated) => wal.append_unreplicated(entries),
            (None, _) => {}
        }
        self.backlog.add(entries.iter().map(size).sum());
        self.tail.extend(entries.iter().cloned());
    }

    pub(super) fn on_applied(&mut self, index: u64) {
        // After a rollback the partition applies earlier entries again.
        if index > self.applied {
            assert_eq!(index, self.applied + 1, "entries are applied in order");
            self.applied = index;
            let bytes = self.cached(index).map_or(0, size);
            self.backlog.release(bytes);
            self.cache.add(bytes);
        }
    }

    /// Evicts the applied entries up to `index`, and then more applied entries until at most
    /// `bytes_max` bytes remain.
    pub(super) fn evict(&mut self, index: u64, bytes_max: u64) {
        while let Some(entry) = self.tail.front()
            && entry.index <= self.applied
            && (entry.index <= index || self.cache.amount() > bytes_max)
        {
            self.base = EntryId::of(entry);
            self.cache.release(size(entry));
            self.tail.pop_front();
        }
    }

    pub(in crate::group) const fn cache_bytes(&self) -> u64 {
        self.cache.amount()
    }

    pub(super) fn shrink(&mut self) {
        self.evict(u64::MAX, 0);
        self.tail.shrink_to_fit();
    }

    pub(super) fn take_is_loading(&self) -> bool {
        self.is_loading.take()
    }
}

impl raft::Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(*self.initial_state.take().expect("the state is set before the library starts"))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        if !context.can_async() {
            // The library cannot wait for these entries. It reads committed entries in this way for
            // two purposes: to hand them to us, and to look for unapplied membership changes before
            // an election. We must not block on the disk, and replicas read the entries that they
            // apply by themselves. So we break the library's contract and return one placeholder.
            // That is safe: the placeholder claims to be a membership change, which can only make
            // the library refuse to campaign.
            let entry_type = EntryType::EntryConfChangeV2;
            return Ok(vec![eraftpb::Entry { index: high - 1, entry_type, ..Default::default() }]);
        }
        // `Compacted` makes the library offer the follower a snapshot.
        if low <= self.shared_after {
            return Err(StorageError::Compacted.into());
        }
        let bytes_max = bytes_max.into().unwrap_or(u64::MAX);
        if low > self.base.index {
            let mut bytes = 0;
            let entries = (low..high.min(low + ENTRIES_MAX)).map_while(|index| self.cached(index));
            let entries = entries.take_while(|entry| {
                bytes += size(entry);
                entry.index == low || bytes <= bytes_max
            });
            return Ok(entries.cloned().map(to_raft).collect());
        }
        match self.read(low, high, bytes_max) {
            Ok(entries) if entries.is_empty() => Err(StorageError::Compacted.into()),
            Ok(entries) => Ok(entries.into_iter().map(to_raft).collect()),
            Err(Pending { .. }) => {
                self.is_loading.set(true);
                Err(StorageError::LogTemporarilyUnavailable.into())
            }
        }
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.term_at(index).ok_or_else(|| StorageError::Compacted.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last().index)
    }

    /// Returns only the snapshot's position. A follower that lacks it requests the data; see
    /// `replica::receive_snapshot`.
    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        let term = if self.applied > 0 { self.term_at(self.applied) } else { None };
        let term = term.ok_or(StorageError::SnapshotTemporarilyUnavailable)?;
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = self.applied;
        snapshot.mut_metadata().term = term;
        Ok(snapshot)
    }
}

/// The library's form of an entry, which carries the hash in its `context`.
pub(super) fn to_raft(Entry { index, term, kind, hash, data }: Entry) -> eraftpb::Entry {
    let entry_type =
        if kind == KIND_CHANGES { EntryType::EntryNormal } else { EntryType::EntryConfChangeV2 };
    let context = Bytes::copy_from_slice(&hash.to_le_bytes());
    eraftpb::Entry { entry_type, index, term, data, context, ..Default::default() }
}

pub(super) fn from_raft(entry: eraftpb::Entry) -> Entry {
    let kind =
        if entry.entry_type == EntryType::EntryNormal { KIND_CHANGES } else { KIND_MEMBERSHIP };
    Entry { index: entry.index, term: entry.term, kind, hash: hash_of(&entry), data: entry.data }
}

pub(super) fn hash_of(entry: &eraftpb::Entry) -> u64 {
    entry.context[..].try_into().map_or(history::UNKNOWN, u64::from_le_bytes)
}

/// The memory that an entry takes, including its bookkeeping.
const fn size(entry: &Entry) -> u64 {
    entry.data.len() as u64 + 128
}

/// The limit on entries per read.
const ENTRIES_MAX: u64 = 4096;
