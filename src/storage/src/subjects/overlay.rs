//! The overlay: the changes to a durable subject index since its last checkpoint, kept in memory.
//!
//! The index maps each subject to the sequences of its messages. The overlay is a stack of *layers*
//! on top of the database. A layer has a `Delta` for each subject that it changes, and only the top
//! layer is ever written to. A checkpoint freezes the top layer and shares it with a worker thread,
//! which writes it to the database. If the checkpoint is abandoned, the frozen layer stays in the
//! stack, and the next checkpoint writes it.
//!
//! A layer also tracks how it changes the number of subjects. Adding sequence 12 to `foo` creates a
//! subject only if the lower layers and the database have no sequence for `foo`. A write never
//! reads the disk to find that out. If the answer is not in memory, the change is *blind*, and the
//! subject is listed as `uncounted` until someone asks for the number of subjects.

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
#[derive(Clone, Debug, Default)]
pub(super) struct Delta {
    /// Sequences that this layer adds. The lower layers lack them.
    pub(super) added: Sequences,
    /// Sequences that this layer removes. The lower layers or the database have them.
    pub(super) removed: Sequences,
    /// The number of the subject's sequences in the lower layers and the database. `None` if the
    /// change was blind and nobody has looked the number up since.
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
    /// The partition was cleared, so this layer hides all lower layers and the database.
    pub(super) clears: bool,
    /// The number of subjects that the layer has created, minus the number that it has emptied. The
    /// subjects in `uncounted` are not included.
    pub(super) net_subjects: i64,
    /// The subjects that were changed blindly: without knowing their sequences in the lower layers.
    /// Each is listed once.
    pub(super) uncounted: VecDeque<Key>,
    /// Whether `net_subjects` includes blind changes whose `Delta::below` is still `None`.
    ///
    /// That happens if the subjects are counted while a worker thread shares the deltas, which are
    /// then read-only. Such a layer must never become the top layer again: `apply` does not adjust
    /// `net_subjects` for a delta without `below`, so the count would go wrong.
    pub(super) is_counted_apart: bool,
    /// The subjects from which a message was securely erased. If such a subject has no other
    /// message, its name must be destroyed in the database's file too.
    pub(super) erased: Vec<Key>,
    pub(super) charge: Charge,
}

pub(super) type FrozenLayer = Layer<Arc<Deltas>>;

/// The memory that a layer counts against the shard's budget for overlays. Dropping it releases the
/// amount.
#[derive(Debug)]
pub(super) struct Charge {
    total: Rc<Cell<usize>>,
    bytes: usize,
}

/// The memory that a set allocates for its third sequence. Two sequences are stored inline.
const LIST_BYTES: usize = 112;
/// The average memory per sequence, in a list that grows by doubling.
const SEQ_BYTES: usize = 12;

pub(super) static NONE: Sequences = Sequences::Empty;

impl Delta {
    pub(super) const fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty()
    }

    /// Whether the delta has removed every sequence of the lower layers, so that a read need not
    /// look at them.
    pub(super) fn is_complete(&self) -> bool {
        self.below == Some(self.removed.len())
    }

    /// The added and the removed sequences, for a read. A read ignores the layers below a
    /// [complete](Self::is_complete) delta, so it must not subtract that delta's removals either.
    pub(super) fn changes(&self) -> Changes<'_> {
        (&self.added, if self.is_complete() { &NONE } else { &self.removed })
    }

    /// 1 if the delta creates the subject, -1 if it empties it, and otherwise 0.
    pub(super) fn net_subjects(&self, below: u64) -> i64 {
        i64::from(below + self.added.len() > self.removed.len()) - i64::from(below > 0)
    }

    /// Adds the changes of the same subject in the next layer.
    pub(super) fn extend(&mut self, newer: &Self) {
        newer.added.iter().for_each(|seq| self.apply(Change::Insert, seq));
        newer.removed.iter().for_each(|seq| self.apply(Change::Remove, seq));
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

    /// Records the first change to a subject, and returns the slot of its delta in `deltas`.
    /// `below` counts the subject's sequences in the lower layers, if that is known.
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
        // A blind delta stays even when it is empty, because `uncounted` still lists its subject.
        if delta.is_empty()
            && delta.below.is_some()
            && let Some(key) = self.deltas.remove(subject)
        {
            self.charge.adjust(Deltas::entry_bytes(&key), 0);
            return None;
        }
        Some(slot)
    }

    /// Keeps the size of a new message, so that it can later be removed without being read.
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
