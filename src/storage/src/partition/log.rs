//! The methods with which Raft uses a durable partition's log, which is stored in the shard's WAL.
//!
//! Writes return at once, and reach the disk later, in order. To learn when a write is durable, the
//! caller takes `log_mark` after a write, and waits until `durable_mark` has reached that mark.

use std::cell::Ref;
use std::ops::Range;

use bytes::Bytes;

use super::{ChangeId, Partition};
use crate::types::{Entry, LogMark, Lost, Pending};
use crate::wal::{Log, Urgency};

impl Partition {
    /// Appends consecutive entries to the log, replacing those from the first one's index on.
    /// Durable partitions only, like the other log methods.
    pub fn append_entries(&self, entries: &[Entry]) {
        self.log().append(entries, Urgency::Sync);
    }

    /// Like [`append_entries`](Self::append_entries), but with a
    /// [`sync_interval`](crate::Options::sync_interval) the entries [may be
    /// acknowledged](Self::persisted_mark) once they are written, before the fsync. A power failure
    /// may then leave only a prefix of them.
    pub fn append_unsynced(&self, entries: &[Entry]) {
        self.log().append(entries, Urgency::Write);
    }

    /// Whether the partition is on a disk, and its store has a
    /// [`sync_interval`](crate::Options::sync_interval).
    pub fn has_sync_interval(&self) -> bool {
        self.is_durable() && self.log().has_sync_interval()
    }

    /// Like [`append_unsynced`](Self::append_unsynced), for entries that no other replica gets.
    ///
    /// Their write is delayed if the partition [is
    /// asynchronous](super::Settings::is_async), or if none of their changes is
    /// [urgent](Self::urgent_change_id).
    pub fn append_unreplicated(&self, entries: &[Entry]) {
        let state = self.state();
        let Some(first) = entries.first() else { return };
        let before = state.history.change_id_before(first.index);
        let can_wait = state.settings.is_async
            || (before < state.change_id && state.urgent_change_id <= before);
        self.log().append(entries, if can_wait { Urgency::Delay } else { Urgency::Write });
    }

    /// The last *urgent* change: a change that must commit as soon as possible.
    ///
    /// Every change is urgent, except [`extend`](Self::extend) on a partition without other
    /// replicas. Consumers record their deliveries and acknowledgements in that way, and mostly
    /// nobody waits for those records. A worker that fetches 2,000 single messages a second would
    /// otherwise keep the disk busy with fsyncs, and publishes would queue behind them.
    pub fn urgent_change_id(&self) -> ChangeId {
        self.state().urgent_change_id
    }

    /// Makes all changes so far [urgent](Self::urgent_change_id). Whoever waits for their commit
    /// without this call can wait 10 ms longer.
    pub fn request_commit(&self) {
        let state = &mut *self.state_mut();
        let before = std::mem::replace(&mut state.urgent_change_id, state.change_id);
        if before < state.change_id
            && !state.settings.is_async
            && let Some(durable) = state.messages.as_durable()
        {
            durable.log.request_write();
            durable.segments.on_consumer_waiting();
        }
    }

    /// Persists Raft's hard state, such as its term and vote, in order with the entries. The store
    /// does not interpret the bytes.
    pub fn set_hard_state(&self, state: Bytes) {
        self.log().set_hard_state(state, Urgency::Sync);
    }

    /// Like [`set_hard_state`](Self::set_hard_state), for a change that a power failure may undo
    /// together with the [unsynced entries](Self::append_unsynced) around it.
    pub fn set_hard_state_unsynced(&self, state: Bytes) {
        self.log().set_hard_state(state, Urgency::Write);
    }

    /// The last state set; empty at first.
    pub fn hard_state(&self) -> Bytes {
        self.log().hard_state()
    }

    /// The first index that the log retains; `last_index() + 1` if it is empty.
    pub fn first_index(&self) -> u64 {
        self.log().first_index()
    }

    /// The last index of the log.
    pub fn last_index(&self) -> u64 {
        self.log().last_index()
    }

    /// The term of an entry, for `first_index() - 1..=last_index()`.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.log().term(index)
    }

    /// The [hash](Entry::hash) of an entry, for the same indexes as [`term`](Self::term).
    pub fn hash(&self, index: u64) -> Option<u64> {
        self.log().hash(index)
    }

    /// A prefix of the retained entries in `range`: at least one, and then up to `max_bytes`.
    ///
    /// `Pending` is no failure: the entries are being read from disk, and the caller tries again
    /// when `Store::take_ready` names the partition.
    pub fn entries(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, Pending> {
        self.log().entries(range, max_bytes)
    }

    /// A mark that covers all entries, hard states and snapshots written so far.
    pub fn log_mark(&self) -> LogMark {
        self.log().mark()
    }

    /// The mark up to which writes are durable. [`Store::take_ready`](crate::Store::take_ready)
    /// names the partition when the mark advances.
    pub fn durable_mark(&self) -> LogMark {
        self.log().durable_mark()
    }

    /// The mark up to which writes may be acknowledged. It is ahead of the [durable
    /// mark](Self::durable_mark) only for [unsynced](Self::append_unsynced) entries that
    /// are written but not synced: they survive a crash of the process, but not a power failure.
    /// `take_ready` names the partition when the mark advances.
    pub fn persisted_mark(&self) -> LogMark {
        self.log().persisted_mark()
    }

    /// Whether damage to the WAL may have taken entries or hard states that were durable. It
    /// persists until [`clear_damage`](Self::clear_damage). False for a partition that is only in
    /// memory.
    pub fn is_damaged(&self) -> bool {
        self.is_durable() && self.log().is_damaged()
    }

    /// The highest term and index that recovery found in a damaged log. This includes the entries
    /// after the damage, although recovery has dropped them. `None` if the log is not damaged.
    pub fn last_seen(&self) -> Option<(u64, u64)> {
        self.is_durable().then(|| self.log().last_seen())?
    }

    /// Declares that the caller has dealt with the damage.
    pub fn clear_damage(&self) {
        self.log().clear_damage();
    }

    /// Clears the damage on a leader that has no other replica to recover from. The lost entries
    /// may have held acknowledged messages, whose sequences must not be given to new messages. So
    /// this skips as many sequences as those entries could have used, and reports them as
    /// [`lost`](Self::lost).
    pub fn accept_damage(&self) {
        let before = self.totals().last_seq;
        let at_risk = self.log().sequences_at_risk();
        self.skip_to(before.saturating_add(at_risk));
        let last = self.totals().last_seq;
        if last > before {
            self.state_mut().messages.mark_lost(Lost { first: before + 1, last, bytes: 0 });
        }
        self.clear_damage();
    }

    /// Whether the messages that repairs have restored would survive a crash. They are not in the
    /// WAL, so they need a checkpoint. `take_ready` names the partition when that checkpoint ends.
    pub fn is_repair_durable(&self) -> bool {
        !self.is_durable() || self.log().is_repair_durable()
    }

    /// Requests a checkpoint if [repaired messages need it](Self::is_repair_durable). Otherwise
    /// they would wait for the periodic checkpoint, by default for up to a minute.
    pub fn request_repair_checkpoint(&self) {
        if self.is_durable() {
            self.log().request_repair_checkpoint();
        }
    }

    fn log(&self) -> Ref<'_, Log> {
        Ref::map(self.state(), |state| &state.messages.durable().log)
    }
}
