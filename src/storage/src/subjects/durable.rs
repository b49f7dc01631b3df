//! The subject index of a durable partition.

use std::cell::{Ref, RefCell, RefMut};
use std::ops::Bound;
use std::rc::Rc;

use super::database::Coverage;
use super::overlay::Change;
use super::state::Layers;
use super::store::SubjectStore;
use super::sweep::Sweep;
use super::view::View;
use crate::types::{Footprint, Pending, SubjectState, Visit, is_blocking};

/// The sequences of each subject: an overlay in memory over the shard's database.
///
/// Mutations never read. During a [rebuild](Self::rebuild_from) reads are pending even inside
/// `blocking`, and any read may start one by finding corruption.
pub(crate) struct DurableIndex {
    pub(super) store: SubjectStore,
    pub(super) state: Rc<RefCell<Layers>>,
}

/// An index as of one moment, for [`SubjectStore::begin_checkpoint`]. Dropping it abandons the
/// checkpoint, and so does the next freeze.
pub(crate) struct Frozen {
    pub(super) state: Rc<RefCell<Layers>>,
    pub(super) freezes: u64,
    pub(super) stamp: u64,
}

impl DurableIndex {
    /// Adds a sequence that is not present, in any order.
    pub(crate) fn insert(&self, subject: &[u8], seq: u64) {
        self.state_mut().change(Change::Insert, subject, seq);
    }

    /// Keeps the footprint of the message that was inserted last, for [`oldest`](Self::oldest).
    pub(crate) fn note_footprint(&self, seq: u64, footprint: Footprint) {
        // Not refreshed, for the same reason as in `rebuild`.
        self.state.borrow_mut().note_footprint(seq, footprint);
    }

    /// Removes a sequence that is present.
    pub(crate) fn remove(&self, subject: &[u8], seq: u64) {
        self.state_mut().change(Change::Remove, subject, seq);
    }

    /// Like [`remove`](Self::remove). If the subject is left empty, it also disappears from the
    /// file: at the next checkpoint, or one later for every 16 MiB of index.
    pub(crate) fn erase(&self, subject: &[u8], seq: u64) {
        self.remove(subject, seq);
        self.state_mut().top.note_erased(subject);
    }

    pub(crate) fn clear(&self) {
        self.state_mut().clear(Coverage::Complete);
        self.wake();
    }

    /// Removes all sequences of an inclusive range. Reads are pending until [`poll`](Self::poll)
    /// has scanned the index.
    pub(crate) fn drop_range(&self, first: u64, last: u64) {
        let state = &mut *self.state_mut();
        if matches!(state.coverage, Coverage::Below(end) if first >= end) {
            return;
        }
        state.sweep.get_or_insert_with(|| Sweep::new(&state.overlay_bytes)).push(first..=last);
        state.loader.wake(state.source.partition);
    }

    /// Does a bounded amount of background work. Call it whenever the partition is ready.
    pub(crate) fn poll(&self) {
        let _ = self.step_sweep();
    }

    pub(crate) fn subject(&self, subject: &[u8]) -> Result<Option<SubjectState>, Pending> {
        self.view(subject, |view| view.state())
    }

    /// A subject's lowest sequence, with its footprint if the index has that.
    pub(crate) fn oldest(
        &self,
        subject: &[u8],
    ) -> Result<Option<(u64, Option<Footprint>)>, Pending> {
        let state = self.readable()?;
        state.view(subject, |view| {
            Ok(view.next_from(0)?.map(|seq| (seq, state.stack().footprint(view, seq))))
        })
    }

    pub(crate) fn subject_next(&self, subject: &[u8], seq: u64) -> Result<Option<u64>, Pending> {
        self.view(subject, |view| view.next_from(seq))
    }

    pub(crate) fn subject_prev(&self, subject: &[u8], seq: u64) -> Result<Option<u64>, Pending> {
        self.view(subject, |view| view.prev_from(seq))
    }

    pub(crate) fn subject_count_from(&self, subject: &[u8], seq: u64) -> Result<u64, Pending> {
        self.view(subject, |view| view.count_from(seq))
    }

    /// The exact number of subjects. This looks up the subjects that were changed blindly, that is
    /// without reading their earlier state, since the last call or checkpoint.
    pub(crate) fn subject_count(&self) -> Result<u64, Pending> {
        drop(self.readable()?);
        self.state_mut().subject_count()
    }

    /// Visits subjects in byte order. After `Pending`, resume behind the last subject visited.
    pub(crate) fn subjects(
        &self,
        from: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], SubjectState) -> Visit,
    ) -> Result<(), Pending> {
        let from = match from {
            Bound::Included(subject) => subject.to_vec(),
            // The smallest key above `subject`.
            Bound::Excluded(subject) => [subject, &[0]].concat(),
            Bound::Unbounded => Vec::new(),
        };
        self.readable()?.scan(from, visit)
    }

    /// During a rebuild, the sequence from which the messages have yet to be passed to
    /// [`rebuild`](Self::rebuild). Changes to those are ignored. Checkpoints keep the progress.
    pub(crate) fn rebuild_from(&self) -> Option<u64> {
        match self.state().coverage {
            Coverage::Below(end) => Some(end),
            Coverage::Complete | Coverage::Unknown => None,
        }
    }

    /// Whether a rebuild or a sweep is in progress.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.rebuild_from().is_some() || self.state().sweep.is_some()
    }

    /// Adds the first live message at or after [`rebuild_from`](Self::rebuild_from).
    pub(crate) fn rebuild(&self, subject: &[u8], seq: u64) {
        // Not refreshed: if the rebuild starts over, that happens at the next `rebuild_from`.
        let mut state = self.state.borrow_mut();
        if matches!(state.coverage, Coverage::Below(end) if seq >= end) {
            state.coverage = Coverage::Below(seq + 1);
            state.change(Change::Insert, subject, seq);
        }
    }

    /// Ends a rebuild. There must be no live message at or after
    /// [`rebuild_from`](Self::rebuild_from).
    pub(crate) fn finish_rebuild(&self) {
        self.state.borrow_mut().coverage = Coverage::Complete;
        self.wake();
    }

    /// Whether a checkpoint would change the index. A rebuild or a sweep does that without a log
    /// entry.
    pub(crate) fn has_changes(&self) -> bool {
        let state = self.state();
        !state.top.is_empty() || !state.frozen.is_empty() || state.coverage != state.base.coverage
    }

    /// Captures the current state for a checkpoint, without copying it.
    pub(crate) fn freeze(&self) -> Frozen {
        let mut state = self.state_mut();
        let stamp = state.freeze(self.store.random());
        Frozen { state: self.state.clone(), freezes: state.freezes, stamp }
    }

    /// Returns to the last finished checkpoint. Publishing an earlier freeze after this is safe,
    /// but costs a rebuild.
    pub(crate) fn rollback(&self) {
        self.state_mut().rollback();
    }

    /// The partition's removal is durable. The next checkpoint drops its rows.
    pub(crate) fn destroy(&self) {
        let mut state = self.state_mut();
        state.set_base(Some(Default::default()));
        state.rollback();
        self.store.release(state.source.partition);
    }

    fn view<T>(
        &self,
        subject: &[u8],
        read: impl FnOnce(&View<'_>) -> Result<T, Pending>,
    ) -> Result<T, Pending> {
        self.readable()?.view(subject, read)
    }

    fn readable(&self) -> Result<Ref<'_, Layers>, Pending> {
        while is_blocking() && !self.step_sweep()? {}
        let state = self.state();
        if state.coverage == Coverage::Complete && state.sweep.is_none() {
            Ok(state)
        } else {
            Err(Pending::UNSPECIFIED)
        }
    }

    /// Returns whether no sweep is left.
    fn step_sweep(&self) -> Result<bool, Pending> {
        let mut state = self.state_mut();
        let Some(mut sweep) = state.sweep.take() else { return Ok(true) };
        let result = sweep.step(&mut state);
        if result != Ok(true) {
            state.sweep = Some(sweep);
        }
        if result.is_ok() {
            state.loader.wake(state.source.partition);
        }
        result
    }

    fn wake(&self) {
        let state = self.state.borrow();
        state.loader.wake(state.source.partition);
    }

    fn state(&self) -> Ref<'_, Layers> {
        if !self.state.borrow().is_current() {
            self.state.borrow_mut().refresh();
        }
        self.state.borrow()
    }

    fn state_mut(&self) -> RefMut<'_, Layers> {
        let mut state = self.state.borrow_mut();
        state.refresh();
        state
    }
}

impl Frozen {
    /// What the partition's checkpoint must store for [`SubjectStore::index`].
    pub(crate) const fn stamp(&self) -> u64 {
        self.stamp
    }
}
