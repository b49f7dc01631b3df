//! The subject index of a partition: which sequences does each subject have?
//!
//! A stream can have more subjects than fit into memory, but a publish must not wait for the disk.
//! The index therefore has two parts. The shard's database has the index as of the last checkpoint,
//! and an overlay in memory has the changes since then. A write changes only the overlay. A read
//! combines both parts, and returns `Pending` while it waits for a block of the database.
//!
//! For example, the database has sequences 3 and 8 for `orders.new`. A publish inserts 12, and a
//! limit removes 3, so the overlay holds "+12, -3" and a read sees 8 and 12. The next checkpoint
//! *freezes* the overlay, and a worker thread writes it to the database. Meanwhile, new changes
//! go to a fresh layer on top of the frozen layer.
//!
//! Two kinds of background work repair the index, and reads are pending during both:
//!
//! - A *rebuild* recreates the index if the database is missing or corrupt. The partition passes
//!   all its messages to `rebuild`, in order, and then calls `finish_rebuild`.
//! - A sweep removes messages that were lost to corruption. Their subjects were lost with them, so
//!   the sweep has to search every subject for their sequences.
//!
//! This file is the interface that the partition uses. The layers themselves are in `state`.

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

/// A handle to the subject index of one partition.
///
/// Mutations never read the disk. A read that finds the database corrupt starts a
/// [rebuild](Self::rebuild_from). Only the partition can feed a rebuild, so until it ends, reads
/// are pending even inside `blocking`, which otherwise makes a read wait for the disk.
pub(crate) struct DurableIndex {
    pub(super) store: SubjectStore,
    pub(super) state: Rc<RefCell<Layers>>,
}

/// The state of an index at one moment, to be passed to [`SubjectStore::begin_checkpoint`].
/// Dropping this value abandons the checkpoint, and so does freezing the index again.
pub(crate) struct Frozen {
    pub(super) state: Rc<RefCell<Layers>>,
    /// How often the index had been frozen or rolled back. If the index has another count when the
    /// checkpoint finishes, the checkpoint has written outdated changes.
    pub(super) freezes: u64,
    pub(super) stamp: u64,
}

impl DurableIndex {
    /// Adds a sequence, which must not be present. Sequences may be added in any order.
    pub(crate) fn insert(&self, subject: &[u8], seq: u64) {
        self.state_mut().change(Change::Insert, subject, seq);
    }

    /// Remembers the footprint of the message that was inserted last. [`oldest`](Self::oldest)
    /// returns the footprint, so that the caller can later remove the message and update its totals
    /// without reading the message.
    pub(crate) fn note_footprint(&self, seq: u64, footprint: Footprint) {
        // A rebuild calls this too, so it bypasses `state_mut` for the reason given in `rebuild`.
        self.state.borrow_mut().note_footprint(seq, footprint);
    }

    /// Removes a sequence that is present.
    pub(crate) fn remove(&self, subject: &[u8], seq: u64) {
        self.state_mut().change(Change::Remove, subject, seq);
    }

    /// Like [`remove`](Self::remove), for a secure erasure. If the subject has no other message,
    /// its name must also leave the database's files, which takes a merge of all of them. A small
    /// index is merged at the next checkpoint, and a larger index waits one more checkpoint for
    /// every 16 MiB.
    pub(crate) fn erase(&self, subject: &[u8], seq: u64) {
        self.remove(subject, seq);
        self.state_mut().top.note_erased(subject);
    }

    pub(crate) fn clear(&self) {
        self.state_mut().clear(Coverage::Complete);
        self.wake();
    }

    /// Starts a sweep that removes the sequences `first..=last`, whatever their subjects. Reads are
    /// pending until [`poll`](Self::poll) has scanned the whole index.
    pub(crate) fn drop_range(&self, first: u64, last: u64) {
        let state = &mut *self.state_mut();
        // A rebuild has indexed only the sequences below `end`, so there is nothing to remove.
        if matches!(state.coverage, Coverage::Below(end) if first >= end) {
            return;
        }
        state.sweep.get_or_insert_with(|| Sweep::new(&state.overlay_bytes)).push(first..=last);
        state.loader.wake(state.partition);
    }

    /// Advances a sweep, or an awaited count, by one bounded step. Call it whenever the store reports
    /// the partition as ready.
    pub(crate) fn poll(&self) {
        if self.step_sweep() == Ok(true) {
            self.state_mut().count_some();
        }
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

    /// The exact number of subjects.
    ///
    /// A write does not read the database, so it may not know whether it has created or emptied its
    /// subject. This call looks up all subjects for which that is still unknown, and can be
    /// pending.
    pub(crate) fn subject_count(&self) -> Result<u64, Pending> {
        // Return `Pending` during a rebuild or a sweep, like any other read.
        drop(self.readable()?);
        self.state_mut().subject_count()
    }

    /// Visits subjects in byte order. It may visit some subjects and then return `Pending`; call it
    /// again with a bound that excludes the last subject visited.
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

    /// During a rebuild, the first sequence that the caller has yet to pass to
    /// [`rebuild`](Self::rebuild). Inserts and removals from that sequence on are ignored, because
    /// the rebuild will see their result. Checkpoints save the progress, so a rebuild resumes after
    /// a restart.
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

    /// Advances a rebuild by one message, which must be the first live message at or after
    /// [`rebuild_from`](Self::rebuild_from).
    pub(crate) fn rebuild(&self, subject: &[u8], seq: u64) {
        // `state_mut` could restart the rebuild at 0 while the caller is in the middle of its scan,
        // and the earlier messages would be skipped. The next `rebuild_from` notices a restart
        // instead.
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

    /// Whether the next checkpoint has anything to write for this index. A rebuild or a sweep
    /// changes the index without a log entry, so the partition cannot tell from its log.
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

    /// Discards all changes since the last finished checkpoint. A checkpoint that was frozen before
    /// the rollback may still finish, but the index is then rebuilt.
    pub(crate) fn rollback(&self) {
        self.state_mut().rollback();
    }

    /// Empties the index, once the partition's removal is durable. The next checkpoint drops the
    /// partition's sections from the database.
    pub(crate) fn destroy(&self) {
        let mut state = self.state_mut();
        self.store.release(state.partition, state.base.stamp);
        state.set_base(Some(Default::default()));
        state.rollback();
    }

    fn view<T>(
        &self,
        subject: &[u8],
        read: impl FnOnce(&View<'_>) -> Result<T, Pending>,
    ) -> Result<T, Pending> {
        self.readable()?.view(subject, read)
    }

    fn readable(&self) -> Result<Ref<'_, Layers>, Pending> {
        // A caller inside `blocking` wants an answer now, so run the sweep to its end.
        while is_blocking() && !self.step_sweep()? {}
        let state = self.state();
        if state.coverage == Coverage::Complete && state.sweep.is_none() {
            Ok(state)
        } else {
            Err(Pending::UNSPECIFIED)
        }
    }

    /// Advances the sweep, if there is one. Returns whether reads no longer have to wait for a
    /// sweep.
    fn step_sweep(&self) -> Result<bool, Pending> {
        let mut state = self.state_mut();
        let Some(mut sweep) = state.sweep.take() else { return Ok(true) };
        let result = sweep.step(&mut state);
        if result != Ok(true) {
            state.sweep = Some(sweep);
        }
        if result.is_ok() {
            state.loader.wake(state.partition);
        }
        result
    }

    /// Makes the store report the partition as ready, so that its pending calls are repeated.
    fn wake(&self) {
        let state = self.state.borrow();
        state.loader.wake(state.partition);
    }

    /// Borrows the layers, after a [`refresh`](Layers::refresh) if the database has been discarded
    /// since the last access. So does `state_mut`.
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
    /// A number that identifies this state of the index. The partition stores it in its checkpoint
    /// and passes it to [`SubjectStore::index`] after a restart, which rebuilds the index unless
    /// the database has the same stamp.
    pub(crate) const fn stamp(&self) -> u64 {
        self.stamp
    }
}
