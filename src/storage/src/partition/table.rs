//! The key-value table of a partition, which is kept in memory. It holds what a stream replicates
//! besides its messages, such as the state of its consumers.
//!
//! Besides the current values, the table can reproduce two kinds of earlier state:
//!
//! - The *undo log* has the previous value for each uncommitted change, so that a deposed leader
//!   can roll back.
//! - A [`TableCopy`] keeps the values of one moment, for a checkpoint or a snapshot that takes many
//!   iterations of the event loop. It costs memory only for what has changed since.
//!
//! Many values only grow, through `extend`. For those, an earlier state is just a length: if 20
//! bytes are appended to a value of 10,000 bytes, the undo log stores `Prefix(10000)` and copies
//! nothing.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use super::ChangeId;
use super::signals::{Items, Signals};
use crate::cow_map::{CowMap, Key, Value};

#[derive(Debug, Default)]
pub(super) struct Table {
    values: CowMap,
    undo: VecDeque<(ChangeId, Key, Before)>,
    /// The key prefixes for which the partition's owner wants to learn of changes.
    watched: Vec<Box<[u8]>>,
    /// The watched keys that have changed since the last `take_changed_keys`.
    changed: BTreeSet<Box<[u8]>>,
}

/// The values of a table, apart from the table. They may be the last reference to millions of
/// entries, so dropping them leaves the freeing to later turns of the shard.
#[derive(Debug)]
pub(super) struct TableCopy {
    pub(super) values: CowMap,
    signals: Signals,
}

/// An earlier state of a key.
#[derive(Debug)]
enum Before {
    Absent,
    Value(Value),
    /// The value has only been extended since it had this length.
    Prefix(usize),
}

impl Table {
    pub(super) fn value(&self, key: &[u8]) -> Option<&[u8]> {
        self.values.get(key)
    }

    /// The size of all keys and values.
    pub(super) const fn bytes(&self) -> usize {
        self.values.bytes()
    }

    pub(super) fn for_each(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8])) {
        let entries = self.values.iter_from(Bound::Included(prefix));
        for (key, value) in entries.take_while(|(key, _)| key.starts_with(prefix)) {
            visit(key, value);
        }
    }

    /// Sets or deletes a value. With a change id, the change can be rolled back until it commits.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>, undo: Option<ChangeId>) {
        let (key, old) = self.values.set(key, value.map(|value| value.to_vec().into()));
        if let Some(change_id) = undo {
            self.undo.push_back((change_id, key, old.map_or(Before::Absent, Before::Value)));
        }
    }

    pub(super) fn extend(&mut self, key: &[u8], bytes: &[u8], undo: Option<ChangeId>) {
        let (key, len) = self.values.extend(key, bytes);
        if let Some(change_id) = undo {
            self.undo.push_back((change_id, key, len.map_or(Before::Absent, Before::Prefix)));
        }
    }

    pub(super) fn commit(&mut self, change_id: ChangeId) {
        self.undo.drain(..self.undo.partition_point(|(other, ..)| *other <= change_id));
    }

    /// Undoes all uncommitted changes.
    pub(super) fn roll_back(&mut self) {
        while let Some((_, key, before)) = self.undo.pop_back() {
            self.report(&key);
            before.restore(&key, &mut self.values);
        }
    }

    /// Replaces all values. `signals` frees the old values.
    pub(super) fn replace(&mut self, values: CowMap, signals: &Signals) {
        let old = TableCopy::new(std::mem::replace(&mut self.values, values.clone()), signals);
        self.undo = VecDeque::new();
        // Comparing the tables can take as long as reading them, and no stream watches its table.
        if !self.watched.is_empty() {
            values.changes_since(&old.values).for_each(|change| self.report(change.key));
        }
    }

    pub(super) fn discard(self, signals: &Signals) {
        drop(TableCopy::new(self.values, signals));
    }

    /// The current values, with the uncommitted changes.
    pub(super) fn copy(&self, signals: &Signals) -> TableCopy {
        TableCopy::new(self.values.clone(), signals)
    }

    pub(super) fn copy_committed(&self, signals: &Signals) -> TableCopy {
        let mut copy = self.copy(signals);
        for (_, key, before) in self.undo.iter().rev() {
            before.restore(key, &mut copy.values);
        }
        copy
    }

    pub(super) fn watch(&mut self, prefix: &[u8]) {
        if !self.watched.iter().any(|watched| **watched == *prefix) {
            self.watched.push(prefix.into());
        }
    }

    /// Records that the key changed, if it is watched.
    pub(super) fn report(&mut self, key: &[u8]) {
        if self.watched.iter().any(|prefix| key.starts_with(prefix)) {
            self.changed.insert(key.into());
        }
    }

    pub(super) fn take_changed_keys(&mut self) -> Vec<Box<[u8]>> {
        std::mem::take(&mut self.changed).into_iter().collect()
    }
}

impl TableCopy {
    pub(super) fn new(values: CowMap, signals: &Signals) -> Self {
        Self { values, signals: signals.clone() }
    }

    /// The entries whose keys have this prefix and sort after `after`.
    pub(super) fn after(&self, prefix: &[u8], after: &[u8]) -> impl Iterator<Item = (&Key, &[u8])> {
        let from = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        self.values.iter_from(from).take_while(move |(key, _)| key.starts_with(prefix))
    }
}

impl Drop for TableCopy {
    fn drop(&mut self) {
        self.signals.discard(Items(std::mem::take(&mut self.values).into_garbage()));
    }
}

impl Before {
    fn restore(&self, key: &[u8], values: &mut CowMap) {
        match self {
            Self::Absent => drop(values.set(key, None)),
            Self::Value(value) => drop(values.set(key, Some(Value::clone(value)))),
            Self::Prefix(len) => values.truncate(key, *len),
        }
    }
}
