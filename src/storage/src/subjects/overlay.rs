//! The changes to a durable index since its last checkpoint, in layers.
//!
//! Only the top layer changes. A checkpoint freezes it and shares it with a worker. If the
//! checkpoint is abandoned the layer stays, and the next one writes it.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use super::deltas::Deltas;
use super::key::Key;
use super::sequences::Sequences;
use super::view::Changes;
use crate::types::Footprint;

/// The changes to one subject.
#[derive(Debug, Default)]
pub(super) struct Delta {
    /// Sequences that the lower layers lack.
    pub(super) added: Sequences,
    /// Sequences that the lower layers have.
    pub(super) removed: Sequences,
    /// The number of sequences in the lower layers, if it was known without a read.
    pub(super) below: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Insert,
    Remove,
}

/// A layer: `Layer<Deltas>` on top, [`FrozenLayer`] below.
#[derive(Debug)]
pub(super) struct Layer<D> {
    pub(super) deltas: D,
    /// The layer hides all lower layers and the disk.
    pub(super) clears: bool,
    /// The subjects that the layer added, less those that it emptied, except for `uncounted`.
    pub(super) net_subjects: i64,
    /// The subjects that were changed blindly: without knowing their sequences in the lower layers.
    /// Each is listed once.
    pub(super) uncounted: VecDeque<Key>,
    /// Subjects were counted while a job held the layer, and their deltas do not show that. The
    /// layer must not change again.
    pub(super) is_counted_apart: bool,
    /// The subjects from which a message was erased.
    pub(super) erased: Vec<Key>,
    pub(super) charge: Charge,
}

pub(super) type FrozenLayer = Layer<Arc<Deltas>>;

/// A share of the shard's overlay budget, released on drop.
#[derive(Debug)]
pub(super) struct Charge {
    total: Rc<Cell<usize>>,
    bytes: usize,
}

/// The allocations that a third sequence causes.
const LIST_BYTES: usize = 112;
/// A sequence in a list that grows by doubling.
const SEQ_BYTES: usize = 12;

pub(super) static NONE: Sequences = Sequences::Empty;

impl Delta {
    pub(super) const fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty()
    }

    /// Whether nothing in the lower layers is live, so that a read can stop here.
    pub(super) fn is_complete(&self) -> bool {
        self.below == Some(self.removed.len())
    }

    /// The delta's part of a view. A [complete](Self::is_complete) delta ends the view, so its
    /// removals are left out.
    pub(super) fn changes(&self) -> Changes<'_> {
        (&self.added, if self.is_complete() { &NONE } else { &self.removed })
    }

    /// 1 if the delta creates the subject, -1 if it empties it, and otherwise 0.
    pub(super) fn net_subjects(&self, below: u64) -> i64 {
        i64::from(below + self.added.len() > self.removed.len()) - i64::from(below > 0)
    }

    fn bytes(&self) -> usize {
        let bytes = |seqs: &Sequences| match usize::try_from(seqs.len()).unwrap_or(0) {
            0..=2 => 0,
            len => LIST_BYTES + len * SEQ_BYTES,
        };
        bytes(&self.added) + bytes(&self.removed)
    }

    fn apply(&mut self, change: Change, seq: u64) {
        let (opposite, same) = match change {
            Change::Insert => (&mut self.removed, &mut self.added),
            Change::Remove => (&mut self.added, &mut self.removed),
        };
        if !opposite.remove(seq) {
            same.insert(seq);
        }
    }
}

impl Layer<Deltas> {
    pub(super) fn new(total: &Rc<Cell<usize>>, seed: u64, clears: bool) -> Self {
        Self {
            deltas: Deltas::new(seed),
            clears,
            net_subjects: 0,
            uncounted: VecDeque::new(),
            is_counted_apart: false,
            erased: Vec::new(),
            charge: Charge::new(total),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.deltas.is_empty() && !self.clears
    }

    /// Records the first change to a subject, and returns its slot. `below` counts the subject's
    /// sequences in the lower layers, if that is known.
    pub(super) fn start(
        &mut self,
        change: Change,
        subject: &[u8],
        seq: u64,
        below: Option<u64>,
    ) -> usize {
        let mut delta = Delta { below, ..Delta::default() };
        delta.apply(change, seq);
        self.insert(subject.into(), delta)
    }

    /// Records a further change to the subject in `slot`. Returns the slot, unless the changes have
    /// cancelled out.
    pub(super) fn apply(
        &mut self,
        change: Change,
        subject: &[u8],
        seq: u64,
        slot: usize,
    ) -> Option<usize> {
        let delta = self.deltas.at_mut(slot);
        let net = |delta: &Delta| delta.below.map_or(0, |below| delta.net_subjects(below));
        let net_before = net(delta);
        let bytes_before = delta.bytes();
        delta.apply(change, seq);
        self.net_subjects += net(delta) - net_before;
        self.charge.adjust(bytes_before, delta.bytes());
        if delta.is_empty()
            && delta.below.is_some()
            && let Some(key) = self.deltas.remove(subject)
        {
            self.charge.adjust(Deltas::entry_bytes(&key), 0);
            return None;
        }
        Some(slot)
    }

    pub(super) fn note_footprint(&mut self, seq: u64, footprint: Footprint) {
        let footprints = &mut self.deltas.footprints;
        let bytes_before = footprints.heap_bytes();
        footprints.push(seq, footprint);
        self.charge.adjust(bytes_before, footprints.heap_bytes());
    }

    pub(super) fn clear_footprints(&mut self) {
        self.charge.adjust(std::mem::take(&mut self.deltas.footprints).heap_bytes(), 0);
    }

    fn insert(&mut self, key: Key, delta: Delta) -> usize {
        self.charge.adjust(0, Deltas::entry_bytes(&key));
        if let Some(below) = delta.below {
            self.net_subjects += delta.net_subjects(below);
        } else {
            self.charge.adjust(0, size_of::<Key>() + key.heap_bytes());
            self.uncounted.push_back(key.clone());
        }
        self.deltas.insert(key, delta)
    }

    pub(super) fn note_erased(&mut self, subject: &[u8]) {
        self.charge.adjust(0, size_of::<Key>() + subject.len());
        self.erased.push(subject.into());
    }
}

impl<D> Layer<D> {
    pub(super) fn map<E>(self, convert: impl FnOnce(D) -> E) -> Layer<E> {
        let Self { deltas, clears, net_subjects, uncounted, is_counted_apart, erased, charge } =
            self;
        Layer {
            deltas: convert(deltas),
            clears,
            net_subjects,
            uncounted,
            is_counted_apart,
            erased,
            charge,
        }
    }

    /// Releases the layer's charge, and returns its memory for a worker to free.
    pub(super) fn into_garbage(self) -> Box<dyn Send>
    where
        D: Send + 'static,
    {
        Box::new((self.deltas, self.uncounted, self.erased))
    }
}

impl Charge {
    pub(super) fn new(total: &Rc<Cell<usize>>) -> Self {
        Self { total: Rc::clone(total), bytes: 0 }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn adjust(&mut self, released: usize, acquired: usize) {
        self.bytes = self.bytes + acquired - released;
        self.total.set(self.total.get() + acquired - released);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.adjust(self.bytes, 0);
    }
}
