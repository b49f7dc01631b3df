//! Three queues through which partitions ask their shard for attention:
//!
//! - A partition is *dirty* when it has changes, which the shard must turn into a log entry at the
//!   end of the turn.
//! - A partition is *ready* when something that it was waiting for has happened, such as a disk
//!   read, so that pending calls should be repeated.
//! - *Garbage* is memory that is too large to free in one turn, such as the messages of a purged
//!   stream. The shard frees it in steps.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::fmt::{self, Debug};
use std::rc::Rc;

use crate::types::PartitionId;

/// A structure that is too large to drop in one turn.
pub(crate) trait Garbage: Debug {
    /// Frees a bounded part. Returns whether more remains.
    fn free_some(&mut self) -> bool;
}

/// A collection that is freed by dropping its items, 1,024 at a time.
pub(super) struct Items<I>(pub(super) I);

impl<I: Iterator> Garbage for Items<I> {
    fn free_some(&mut self) -> bool {
        self.0.nth(ITEMS_PER_STEP - 1).is_some()
    }
}

impl<I> Debug for Items<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Items")
    }
}

const ITEMS_PER_STEP: usize = 1024;

/// A handle that the partitions of one shard share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Signals(Rc<Queues>);

#[derive(Debug, Default)]
struct Queues {
    is_detached: bool,
    dirty: RefCell<BTreeSet<PartitionId>>,
    ready: RefCell<BTreeSet<PartitionId>>,
    garbage: RefCell<VecDeque<Box<dyn Garbage>>>,
}

/// Empties a set of partitions. A turn does that several times, and mostly finds nothing, for which
/// the set's iterator would take a few hundred instructions.
pub(crate) fn take_all(set: &mut BTreeSet<PartitionId>) -> Vec<PartitionId> {
    if set.is_empty() { Vec::new() } else { std::iter::from_fn(|| set.pop_first()).collect() }
}

impl Signals {
    /// For a partition without a shard: garbage is freed at once.
    pub(super) fn detached() -> Self {
        Self(Rc::new(Queues { is_detached: true, ..Queues::default() }))
    }

    pub(crate) fn mark_dirty(&self, id: PartitionId) {
        self.0.dirty.borrow_mut().insert(id);
    }

    pub(crate) fn mark_ready(&self, id: PartitionId) {
        self.0.ready.borrow_mut().insert(id);
    }

    /// The partitions that have become dirty since the last call.
    pub(crate) fn take_dirty(&self) -> Vec<PartitionId> {
        take_all(&mut self.0.dirty.borrow_mut())
    }

    pub(crate) fn take_ready(&self) -> Vec<PartitionId> {
        take_all(&mut self.0.ready.borrow_mut())
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.0.ready.borrow().is_empty()
    }

    /// Frees the first part now, so that small structures never queue up.
    pub(crate) fn discard(&self, mut garbage: impl Garbage + 'static) {
        if !self.0.is_detached && garbage.free_some() {
            self.0.garbage.borrow_mut().push_back(Box::new(garbage));
        }
    }

    pub(crate) fn has_garbage(&self) -> bool {
        !self.0.garbage.borrow().is_empty()
    }

    /// Frees a bounded amount of discarded memory. Returns whether more remains.
    pub(crate) fn free_some(&self) -> bool {
        let mut garbage = self.0.garbage.borrow_mut();
        if garbage.front_mut().is_some_and(|first| !first.free_some()) {
            garbage.pop_front();
        }
        !garbage.is_empty()
    }
}
