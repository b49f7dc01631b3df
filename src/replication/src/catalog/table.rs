//! Keeps the in-memory catalog in step with the key-value table of the metadata partition, where it
//! is stored and replicated.
//!
//! The leader writes each change to the catalog and the partition at once, so that its next
//! decision sees the change. It also remembers the old record until the change commits. If the
//! leader is deposed first, it puts the old records back.
//!
//! A follower's partition is changed by Raft. The follower collects the changed keys, and reads
//! them into the catalog, 512 per iteration of the event loop. It reads only committed state that
//! is at least as new as what it has read before. For example, the catalog has reached index 97,
//! and a rollback takes the partition back to its checkpoint at 90. Reading now would make recent
//! streams look deleted, so the catalog waits until the partition is at 97 again.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use ringmesh_storage::{ChangeId, Partition};

use super::{Assignment, Catalog, Header, Record, Server};
use crate::group::GroupId;

/// The catalog and the partition that stores it.
#[derive(Debug, Default)]
pub(crate) struct Table {
    catalog: Catalog,
    partition: Option<Partition>,
    /// Keys whose values in the catalog may be out of date.
    unread: BTreeSet<Box<[u8]>>,
    /// The commit index that the catalog has reached.
    index: u64,
    /// The leader's changes that have not committed, oldest first. A `ChangeId` is a position in
    /// the partition's sequence of mutations.
    uncommitted: VecDeque<(ChangeId, Change)>,
    /// The changes that `take_committed` has yet to return.
    committed: Vec<Change>,
    /// The Raft groups that `take_changed` has yet to return.
    changed: Vec<GroupId>,
    /// Whether a record could not be parsed, as when a later version wrote it. The catalog is then
    /// incomplete, and never counts as loaded.
    has_unknown_records: bool,
}

/// A new record, and the record that it has replaced.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) old: Record,
    pub(crate) new: Record,
}

impl Table {
    /// Switches to another partition. The catalog stays as it is until the new partition has
    /// committed state.
    pub(crate) fn attach(&mut self, partition: Option<Partition>) {
        self.abandon();
        self.index = 0;
        self.unread.extend(self.catalog.keys().map(Into::into));
        if let Some(partition) = &partition {
            // The empty prefix matches every key. We read the new partition's keys, and also the
            // keys that the catalog had before, which disappear if the new partition lacks them.
            partition.watch(b"");
            partition.for_each(b"", &mut |key, _| _ = self.unread.insert(key.into()));
        }
        self.partition = partition;
    }

    /// Empties the catalog. It must have no assignments.
    pub(crate) fn clear(&mut self) {
        self.attach(None);
        for key in std::mem::take(&mut self.unread) {
            self.load(&key, None);
        }
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub(crate) fn partition(&self) -> Option<&Partition> {
        self.partition.as_ref()
    }

    /// Whether the catalog reflects one committed state, and the leader's mutations after it.
    pub(crate) fn is_loaded(&self) -> bool {
        self.unread.is_empty() && self.index > 0 && !self.has_unknown_records
    }

    pub(crate) fn has_unknown_records(&self) -> bool {
        self.has_unknown_records
    }

    pub(crate) fn has_uncommitted(&self) -> bool {
        !self.uncommitted.is_empty()
    }

    /// Catches up with the partition. Returns whether another call would make progress.
    pub(crate) fn refresh(&mut self) -> bool {
        let Some(partition) = self.partition.clone() else { return false };
        self.confirm();
        self.unread.extend(partition.take_changed_keys());
        let index = partition.committed();
        // Wait if the partition has committed nothing yet, or is behind what the catalog has read.
        // Also wait while its table has uncommitted changes or half a snapshot, because the values
        // that we would read are then not a committed state.
        if index < self.index.max(1)
            || partition.has_uncommitted()
            || partition.has_partial_snapshot()
        {
            return false;
        }
        self.index = index;
        for _ in 0..READS_PER_TURN {
            let Some(key) = self.unread.pop_first() else { return false };
            self.load(&key, partition.value(&key).as_deref());
        }
        true
    }

    /// Takes the uncommitted changes out of the catalog when the leadership ends. Their keys are
    /// marked as unread, so a change that commits after all is read back from the partition.
    pub(crate) fn abandon(&mut self) {
        self.confirm();
        while let Some((_, change)) = self.uncommitted.pop_back() {
            self.unread.insert(change.old.key().into());
            self.apply(change.old);
        }
    }

    pub(crate) fn change_id(&self) -> ChangeId {
        self.partition.as_ref().map(Partition::change_id).unwrap_or_default()
    }

    pub(crate) fn committed_change_id(&self) -> ChangeId {
        self.partition.as_ref().map(Partition::committed_change_id).unwrap_or_default()
    }

    /// The changes that have committed since the last call, in order.
    pub(crate) fn take_committed(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.committed)
    }

    /// The groups whose assignment has changed since the last call, committed or not.
    pub(crate) fn take_changed(&mut self) -> Vec<GroupId> {
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn put_header(&mut self, header: Header) {
        if header != *self.catalog.header() {
            self.write(Record::Header(Rc::new(header)));
        }
    }

    pub(crate) fn put_server(&mut self, server: Server) {
        if Some(&server) != self.catalog.server(server.id) {
            self.write(Record::Server(server.id, Some(Rc::new(server))));
        }
    }

    pub(crate) fn put_assignment(&mut self, assignment: Assignment) {
        if Some(&assignment) != self.catalog.get(assignment.group).map(Rc::as_ref) {
            self.write(Record::Assignment(assignment.group, Some(Rc::new(assignment))));
        }
    }

    /// Writes a record to the partition and the catalog. Only the leader may call this, and only
    /// once it has applied everything from earlier terms.
    pub(crate) fn write(&mut self, new: Record) {
        let partition = self.partition.clone().expect("the leader has a partition");
        match new.encode_value() {
            Some(value) => partition.put(&new.key(), &value),
            None => partition.delete(&new.key()),
        }
        let old = self.apply(new.clone());
        self.uncommitted.push_back((partition.change_id(), Change { old, new }));
    }

    /// Moves the leader's mutations that have committed from `uncommitted` to `committed`.
    fn confirm(&mut self) {
        let committed = self.committed_change_id();
        let count = self.uncommitted.partition_point(|(change_id, _)| *change_id <= committed);
        if count > 0
            && let Some(partition) = &self.partition
        {
            self.index = partition.committed();
            self.committed.extend(self.uncommitted.drain(..count).map(|(_, change)| change));
        }
    }

    fn load(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Some(new) = Record::parse(key, value) else {
            tracing::error!("JetStream metadata has a record that this version cannot read");
            self.has_unknown_records = true;
            return;
        };
        let old = self.apply(new.clone());
        if old != new {
            self.committed.push(Change { old, new });
        }
    }

    fn apply(&mut self, record: Record) -> Record {
        let old = self.catalog.apply(record.clone());
        if let Record::Assignment(group, _) = record
            && old != record
        {
            self.changed.push(group);
        }
        old
    }
}

const READS_PER_TURN: usize = 512;
