//! The Raft log of a partition during checkpoints, and the operations that complete only with a
//! checkpoint.
//!
//! A checkpoint first captures the partition's state at some index. Once that index has committed
//! and is durable in the log, the store publishes the capture by writing it to the manifest.
//! Recovery then no longer needs the WAL records of the entries up to that index.
//!
//! Four operations wait for a publication:
//!
//! - A *reset* empties the log, because a snapshot has replaced the partition's state. The snapshot
//!   is not in the WAL, so it becomes durable with its checkpoint. Until then, later writes stay in
//!   memory, and recovery would still use the old log.
//! - An erasure must destroy the copies of a message in the WAL. The WAL files can be deleted only
//!   when a checkpoint covers their entries. A scrub then deletes them.
//! - *Clearing* the damage resets the flag that says that the log has lost records. The flag must
//!   stay set on disk until the state that makes up for those records is there.
//! - A repair restores corrupt messages from another replica. They are not in the WAL either.

use serde::{Deserialize, Serialize};

use super::{Base, Log, LogTail};
use crate::checkpoint::Image;
use crate::manifest::SharedImage;
use crate::types::ErasureCounts;

/// What the manifest holds of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogState {
    /// The index, term and hash of the last entry that the checkpoint covers.
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) hash: u64,
    pub(crate) hard_state: Vec<u8>,
    /// Records up to this number belong to an earlier log of the partition, and recovery ignores
    /// them.
    pub(crate) since: u64,
    /// The last record that `hard_state` reflects.
    pub(crate) last_record: u64,
    /// Corruption of the WAL may have taken records of this log that were durable.
    pub(crate) is_damaged: bool,
    /// An upper bound on the messages in those records. Their sequences must not be used again.
    pub(crate) sequences_at_risk: u64,
    /// While the log is damaged: the highest term and index in the WAL, including those after a
    /// gap.
    pub(crate) last_seen: (u64, u64),
}

/// A log's contribution to one checkpoint.
pub(crate) struct Publication {
    /// Set if the manifest's state is out of date.
    pub(crate) state: Option<LogState>,
    /// The first record that recovery needs after this checkpoint.
    pub(crate) first_needed: u64,
    /// The bytes of the entries that the checkpoint does not cover.
    pub(crate) needed_bytes: u64,
}

/// A snapshot that replaces the log once a checkpoint has published it.
pub(super) struct Reset {
    index: u64,
    mark: u64,
    /// The first record of the old log that recovery needs until then.
    first_needed: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum CaptureState {
    #[default]
    None,
    /// The store has the capture, and waits until it may publish it.
    Held,
    Writing {
        /// The mark of the reset that the capture publishes, if any.
        reset: Option<u64>,
    },
}

/// Erasures are numbered. Each field has the number of the last erasure that has reached that
/// stage, so no field exceeds the field before it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Erasure {
    requested: u64,
    captured: u64,
    /// A checkpoint covers the erasure, but the WAL and the manifest may still hold the message.
    published: u64,
    scrubbed: u64,
}

/// Batches of repaired messages are numbered. Each field has the number of the last batch that has
/// reached that stage.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Repairs {
    restored: u64,
    /// A checkpoint has been requested. One that runs anyway also captures later batches.
    requested: u64,
    captured: u64,
    published: u64,
}

/// The methods that the partition calls.
impl Log {
    /// The index of the last published checkpoint.
    pub(crate) fn checkpoint_index(&self) -> u64 {
        self.0.state.borrow().durable.index
    }

    /// Reads the partition's state in the manifest. A worker changes it while a capture is being
    /// written.
    pub(crate) fn with_image<T>(&self, read: impl FnOnce(&Image) -> T) -> T {
        read(&self.0.image.lock())
    }

    /// Includes the partition in the next checkpoint.
    pub(crate) fn mark_changed(&self) {
        let mut state = self.0.state.borrow_mut();
        state.is_changed = true;
        self.activate(&mut state);
    }

    /// Starts a checkpoint that includes the partition as soon as possible.
    pub(crate) fn request_checkpoint(&self) {
        self.mark_changed();
        self.0.wal.set_checkpoint_requested(true);
    }

    /// Empties the log, because a snapshot has given the partition the state at `index`. The
    /// snapshot and all later writes become durable only with the next checkpoint.
    pub(crate) fn reset(&self, index: u64, term: u64, hash: u64) {
        let mut state = self.0.state.borrow_mut();
        let first_needed = state.first_needed(state.durable.index);
        state.mark += 1;
        state.sync_mark = state.mark;
        state.reset = Some(Reset { index, mark: state.mark, first_needed });
        state.base = Base { index, term, hash };
        state.slots.clear();
        state.deferred.clear();
        drop(state);
        self.request_checkpoint();
    }

    /// Drops the partition's capture, because the partition is about to undo uncommitted changes
    /// that the capture may include. Returns false if the capture is already being written.
    pub(crate) fn cancel_capture(&self) -> bool {
        let mut state = self.0.state.borrow_mut();
        if state.capture == CaptureState::Held {
            state.abandon_capture();
        }
        state.capture == CaptureState::None
    }

    /// Destroys all copies that the WAL has of the entries so far, once a checkpoint covers them.
    pub(crate) fn erase(&self) {
        self.0.state.borrow_mut().erasure.requested += 1;
        self.request_erasure_checkpoint();
    }

    /// Like [`request_checkpoint`](Self::request_checkpoint), but rate-limited.
    pub(crate) fn request_erasure_checkpoint(&self) {
        self.mark_changed();
        self.0.wal.set_erasure_waiting(true);
    }

    pub(crate) fn erasures(&self) -> ErasureCounts {
        let Erasure { requested, scrubbed, .. } = self.0.state.borrow().erasure;
        ErasureCounts { requested, completed: scrubbed }
    }

    /// Records that the partition has restored a batch of repaired messages.
    pub(crate) fn on_restored(&self) {
        self.0.state.borrow_mut().repairs.restored += 1;
    }

    /// Requests checkpoints until one has published the messages that have been repaired so far.
    pub(crate) fn request_repair_checkpoint(&self) {
        let Repairs { restored, requested, published, .. } = self.0.state.borrow().repairs;
        if restored > requested.max(published) {
            self.0.state.borrow_mut().repairs.requested = restored;
            self.request_checkpoint();
        }
    }

    pub(crate) fn is_repair_durable(&self) -> bool {
        let Repairs { restored, published, .. } = self.0.state.borrow().repairs;
        published == restored
    }

    /// Whether entries or hard states that were durable may be lost. It survives restarts.
    pub(crate) fn is_damaged(&self) -> bool {
        self.0.state.borrow().is_damaged()
    }

    /// The highest term and index that recovery found in a damaged log.
    pub(crate) fn last_seen(&self) -> Option<(u64, u64)> {
        let state = self.0.state.borrow();
        state.is_damaged().then_some(state.durable.last_seen)
    }

    /// An upper bound on the messages in lost entries.
    pub(crate) fn sequences_at_risk(&self) -> u64 {
        let state = self.0.state.borrow();
        if state.is_damaged() { state.durable.sequences_at_risk } else { 0 }
    }

    /// Clears the damage. That is persisted with the partition's next capture, and so never before
    /// the changes that repaired it.
    pub(crate) fn clear_damage(&self) {
        let mut state = self.0.state.borrow_mut();
        if state.is_damaged() {
            state.clearing = Clearing::Requested;
            drop(state);
            self.request_checkpoint();
        }
    }
}

/// The progress of clearing the damage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Clearing {
    #[default]
    None,
    Requested,
    Captured,
}

/// The methods that the store calls.
impl Log {
    pub(crate) fn image(&self) -> SharedImage {
        self.0.image.clone()
    }

    pub(crate) fn wants_capture(&self) -> bool {
        let state = self.0.state.borrow();
        state.is_changed && state.capture == CaptureState::None
    }

    /// Whether a reset, the clearing of damage or a repair is waiting for a checkpoint.
    pub(crate) fn is_urgent(&self) -> bool {
        let state = self.0.state.borrow();
        state.reset.is_some()
            || state.clearing != Clearing::None
            || state.repairs.published < state.repairs.requested
    }

    /// Whether an erasure waits for a checkpoint.
    pub(crate) fn has_unpublished_erasure(&self) -> bool {
        let Erasure { requested, published, .. } = self.0.state.borrow().erasure;
        published < requested
    }

    pub(crate) fn on_captured(&self) {
        let mut state = self.0.state.borrow_mut();
        state.capture = CaptureState::Held;
        state.is_changed = false;
        state.erasure.captured = state.erasure.requested;
        state.repairs.captured = state.repairs.restored;
        if state.clearing == Clearing::Requested {
            state.clearing = Clearing::Captured;
        }
    }

    pub(crate) fn holds_capture(&self) -> bool {
        self.0.state.borrow().capture == CaptureState::Held
    }

    /// Whether a snapshot has replaced the state at `index`.
    pub(crate) fn is_superseded(&self, index: u64) -> bool {
        index < self.0.state.borrow().covered_index()
    }

    /// Whether enough of the log is durable to publish the state at `index`.
    pub(crate) fn can_publish(&self, index: u64) -> bool {
        let mut state = self.0.state.borrow_mut();
        let durable = self.0.wal.durable_record();
        state.note_durable(durable);
        // After a reset, new writes stay in memory until this publication, so we cannot wait for
        // the entry at `index` to become durable. We wait only for the writes that the old log has
        // already passed to the WAL.
        if state.reset.is_some() {
            return state.unsynced.is_empty() && state.term(index).is_some();
        }
        state.is_created()
            && (index == state.base.index
                || state.slot(index).is_some_and(|slot| slot.record <= durable))
    }

    /// The last erasure that the held capture publishes. `None` if the capture has no unpublished
    /// erasure.
    pub(crate) fn captured_erasure(&self) -> Option<u64> {
        let Erasure { captured, published, .. } = self.0.state.borrow().erasure;
        (published < captured).then_some(captured)
    }

    /// Starts to publish the durable hard state. With an `index`, this also publishes the held
    /// capture, which has that index.
    pub(crate) fn begin_publication(&self, index: Option<u64>) -> Publication {
        let mut state = self.0.state.borrow_mut();
        state.note_durable(self.0.wal.durable_record());
        let mut next = state.durable.clone();
        let reset = match &state.reset {
            Some(reset) if index.is_some() => Some(reset.mark),
            _ => None,
        };
        if let Some(index) = index {
            next.index = index;
            next.term = state.term(index).expect("`can_publish` holds");
            next.hash = state.hash(index).expect("`can_publish` holds");
            state.capture = CaptureState::Writing { reset };
            if state.clearing == Clearing::Captured {
                next.is_damaged = false;
                next.sequences_at_risk = 0;
                next.last_seen = (0, 0);
            }
        }
        if reset.is_some() {
            // Recovery must ignore all records of the old log. The latest hard state may not be in
            // the WAL yet, so the manifest takes it from memory.
            next.since = state.last_record;
            next.hard_state = state.hard_state.to_vec();
        }
        let first_needed = if reset.is_some() { u64::MAX } else { state.first_needed(next.index) };
        let needed_bytes = state.slots_after(next.index).map(|slot| slot.len() + 64).sum();
        // `is_touched` means that the manifest's `LogState` is out of date. That remains so if some
        // writes are not durable yet, because `next` does not reflect them.
        let is_due = (state.is_touched || index.is_some()) && state.is_created();
        state.is_touched = !state.unsynced.is_empty();
        Publication { state: is_due.then_some(next), first_needed, needed_bytes }
    }

    /// Ends a publication, with the state that it made durable, if any.
    pub(crate) fn end_publication(&self, published: Option<&LogState>) {
        let mut state = self.0.state.borrow_mut();
        // Without a new state, the manifest is still out of date (`is_touched`).
        state.is_touched |= published.is_none();
        let CaptureState::Writing { reset } = state.capture else { return };
        let Some(published) = published else { return state.abandon_capture() };
        state.capture = CaptureState::None;
        state.erasure.published = state.erasure.captured;
        state.repairs.published = state.repairs.captured;
        let durable = &mut state.durable;
        durable.index = published.index;
        durable.term = published.term;
        durable.hash = published.hash;
        durable.since = published.since;
        durable.is_damaged = published.is_damaged;
        durable.sequences_at_risk = published.sequences_at_risk;
        durable.last_seen = published.last_seen;
        if !published.is_damaged {
            state.clearing = Clearing::None;
        }
        if let Some(mark) = reset {
            // The snapshot is durable. The old log's records are no longer needed, and the writes
            // that waited in memory may go to the WAL. If a second reset has come meanwhile, it has
            // another mark and stays pending, and the writes keep waiting.
            state.durable.hard_state.clone_from(&published.hard_state);
            state.durable_mark = mark;
            state.pin = None;
            state.reset.take_if(|pending| pending.mark == mark);
            self.release_deferred(&mut state);
        }
    }

    /// Drops the held capture.
    pub(crate) fn abandon_capture(&self) {
        self.0.state.borrow_mut().abandon_capture();
    }

    /// Called when a scrub that a restart interrupted is resumed. The manifest does not say which
    /// partition's erasure the scrub is for, so every log assumes that it has one erasure pending.
    /// Returns the number of that erasure.
    pub(crate) fn on_scrub_resumed(&self) -> u64 {
        let erasure = Erasure { requested: 1, captured: 1, published: 1, scrubbed: 0 };
        self.0.state.borrow_mut().erasure = erasure;
        erasure.published
    }

    /// Records that neither the WAL nor the manifest holds a body of the erasures up to `number`.
    pub(crate) fn on_scrubbed(&self, number: u64) {
        self.0.state.borrow_mut().erasure.scrubbed = number;
    }

    /// Forgets the entries whose WAL files are gone. If later checkpoints have nothing to do for
    /// this log, it also leaves the WAL's set of active logs. Returns whether a later checkpoint
    /// has anything to write.
    pub(crate) fn trim(&self) -> bool {
        let mut state = self.0.state.borrow_mut();
        let needs_files = state.trim(self.0.wal.first_readable());
        let has_changes =
            state.is_changed || state.is_touched || state.capture != CaptureState::None;
        if !needs_files && !has_changes && state.pin.is_none() {
            state.is_active = false;
            self.0.wal.0.active.borrow_mut().remove(&self.0.id);
        }
        has_changes
    }
}

impl LogTail {
    /// The index up to which a checkpoint or a pending snapshot replaces the entries.
    pub(super) fn covered_index(&self) -> u64 {
        self.reset.as_ref().map_or(self.durable.index, |reset| reset.index)
    }

    /// Whether the record that created this log is durable.
    fn is_created(&self) -> bool {
        self.durable.last_record >= self.durable.since
    }

    fn is_damaged(&self) -> bool {
        self.durable.is_damaged && self.clearing == Clearing::None
    }

    /// The first record that recovery needs with a checkpoint at `index`.
    fn first_needed(&self, index: u64) -> u64 {
        let entries = self.slots_after(index).map(|slot| slot.record);
        // A pin keeps an overwritten record until the record that replaces it is durable.
        let pins = self.pin.map(|pin| pin.record).into_iter();
        let reset = self.reset.as_ref().map(|reset| reset.first_needed);
        entries.chain(pins).chain(reset).min().unwrap_or(u64::MAX)
    }

    fn abandon_capture(&mut self) {
        self.capture = CaptureState::None;
        self.is_changed = true;
        self.erasure.captured = self.erasure.published;
        if self.clearing == Clearing::Captured {
            self.clearing = Clearing::Requested;
        }
    }
}
