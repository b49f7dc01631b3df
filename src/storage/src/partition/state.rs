//! The state behind a [`Partition`](super::Partition) handle, and how effects change it.
//!
//! The leader *performs* an effect on its state, and *records* it for the next log entry. A
//! follower only performs it. Each of the leader's mutations takes the next change id, which labels
//! its undo record until the entry commits.

use bytes::Bytes;

use super::changes::Changes;
use super::direct::Expanded;
use super::effect::Effect;
use super::history::{History, Mark};
use super::messages::Messages;
use super::replicate::Cursor;
use super::signals::Signals;
use super::table::Table;
use super::{ChangeId, Settings};
use crate::types::{Footprint, Message, Meta, PartitionId};

#[derive(Debug)]
pub(super) struct PartitionData {
    pub(super) id: PartitionId,
    pub(super) messages: Messages,
    pub(super) table: Table,
    pub(super) settings: Settings,
    /// How many messages have been erased, which is a removal that also destroys the bytes on disk.
    /// The sender of a snapshot compares it with the receiver's to detect missed erasures.
    pub(super) erasures: u64,
    pub(super) history: History,
    /// The effects that the leader has recorded for its next log entry.
    pub(super) changes: Changes,
    /// The progress of an entry that is partly applied.
    pub(super) cursor: Option<Cursor>,
    /// If the partly applied entry only says where its messages are on disk: the same entry, with
    /// the messages read in.
    pub(super) expanded: Option<Expanded>,
    pub(super) is_replicated: bool,
    /// The change id of the last mutation.
    pub(super) change_id: ChangeId,
    /// The change id of the leader's last mutation of messages or settings, as opposed to the
    /// table. If that mutation has committed, a rollback has only the table to undo.
    pub(super) messages_change_id: ChangeId,
    /// The change id of the leader's last removal. It tells the sender of a snapshot whether the
    /// data may lack a message whose removal has not committed yet.
    pub(super) removal_change_id: ChangeId,
    /// See [`Partition::urgent_change_id`](super::Partition::urgent_change_id).
    pub(super) urgent_change_id: ChangeId,
    /// Changes when the state is replaced, which cancels the transfers of that state to and from
    /// other replicas.
    pub(super) generation: u64,
    /// The index of a snapshot that is partly installed.
    pub(super) partial_snapshot: Option<u64>,
    /// The state is consistent only once this index is applied.
    ///
    /// Either a snapshot or a repair has already brought in removals from the entries up to this
    /// index, or a rollback has gone back to an earlier checkpoint.
    pub(super) consistent_from: u64,
    /// The number of [`Pin`](super::Pin)s, which are held by reads that span several iterations of
    /// the event loop. No entry is applied while there is a pin.
    pub(super) pins: u32,
    pub(super) signals: Signals,
}

impl PartitionData {
    pub(super) fn new(id: PartitionId, messages: Messages) -> Self {
        Self {
            id,
            messages,
            table: Table::default(),
            settings: Settings::default(),
            erasures: 0,
            history: History::default(),
            changes: Changes::default(),
            cursor: None,
            expanded: None,
            is_replicated: false,
            change_id: ChangeId(0),
            messages_change_id: ChangeId(0),
            removal_change_id: ChangeId(0),
            urgent_change_id: ChangeId(0),
            generation: 0,
            partial_snapshot: None,
            consistent_from: 0,
            pins: 0,
            signals: Signals::detached(),
        }
    }

    /// Whether mutations are recorded in log entries. An unreplicated volatile partition has no
    /// log, so its mutations commit at once.
    #[inline]
    pub(super) fn is_recording(&self) -> bool {
        self.is_replicated || self.messages.is_durable()
    }

    /// The change id of the next mutation, if it may have to be undone.
    pub(super) fn undo_change_id(&self) -> Option<ChangeId> {
        self.is_recording().then_some(ChangeId(self.change_id.0 + 1))
    }

    /// The current counters and settings, labelled with `index`.
    pub(super) fn mark(&self, index: u64) -> Mark {
        let totals = self.messages.totals();
        Mark {
            index,
            change_id: self.change_id,
            last_seq: totals.last_seq,
            last_time: totals.last_time,
            settings: self.settings,
            erasures: self.erasures,
        }
    }

    /// The counters and settings as of the last committed mutation.
    pub(super) fn committed(&self) -> Mark {
        if self.is_recording() {
            self.history.committed
        } else {
            self.mark(self.history.committed.index)
        }
    }

    /// Performs and records a mutation of the leader, other than a removal.
    #[inline]
    pub(super) fn mutate(&mut self, effect: Effect<'_>) {
        self.perform(effect, self.undo_change_id());
        self.record(effect);
    }

    /// Performs and records an append by the leader. `buffer` holds the body, if it can be shared.
    #[inline]
    pub(super) fn append(&mut self, message: Message<'_>, buffer: Option<&Bytes>) {
        self.messages.append(&message, buffer);
        self.record_from(Effect::Append(message), buffer);
    }

    /// Performs and records a removal by the leader.
    pub(super) fn remove(&mut self, seq: u64, is_erasure: bool) -> Option<Meta> {
        let meta = self.messages.remove(seq, is_erasure, self.undo_change_id())?;
        self.erasures += u64::from(is_erasure);
        self.record(if is_erasure { Effect::Erase(seq) } else { Effect::Remove(seq, seq) });
        Some(meta)
    }

    /// Like [`remove`](Self::remove), without reading the message. Returns whether it existed.
    pub(super) fn remove_known(&mut self, seq: u64, subject: &[u8], footprint: Footprint) -> bool {
        // A volatile partition has the message in memory, so there is no read to avoid.
        let Some(durable) = self.messages.as_durable() else {
            return self.remove(seq, false).is_some();
        };
        if !durable.remove_known(seq, subject, footprint) {
            return false;
        }
        // The subject and the footprint would spare a follower a read. Without followers, only
        // recovery applies the entry, so the shorter form is better.
        self.record(if self.is_replicated {
            Effect::RemoveKnown(seq, subject, footprint)
        } else {
            Effect::Remove(seq, seq)
        });
        true
    }

    #[inline]
    fn record(&mut self, effect: Effect<'_>) {
        self.record_from(effect, None);
    }

    #[inline]
    fn record_from(&mut self, effect: Effect<'_>, buffer: Option<&Bytes>) {
        assert!(self.cursor.is_none() && self.partial_snapshot.is_none(), "only a leader mutates");
        self.change_id.0 += 1;
        if !self.is_recording() {
            return;
        }
        match effect {
            Effect::Remove(..) | Effect::RemoveKnown(..) | Effect::Erase(_) | Effect::Clear => {
                self.messages_change_id = self.change_id;
                self.removal_change_id = self.change_id;
            }
            Effect::Append(_) | Effect::Skip(_) | Effect::Configure(_) => {
                self.messages_change_id = self.change_id;
            }
            Effect::Put(..) | Effect::Extend(..) | Effect::Delete(_) => {}
        }
        if self.is_replicated || !matches!(effect, Effect::Extend(..)) {
            self.urgent_change_id = self.change_id;
        }
        // This is the first effect of a new log entry. Ask the shard to write that entry at the end
        // of this iteration of its event loop.
        if self.changes.is_empty() {
            self.signals.mark_dirty(self.id);
        }
        self.changes.push(effect, buffer);
    }

    /// Performs a valid effect that needs no read. With an `undo` change id, the effect can be
    /// rolled back until that change commits.
    #[inline]
    pub(super) fn perform(&mut self, effect: Effect<'_>, undo: Option<ChangeId>) {
        match effect {
            Effect::Append(message) => self.messages.append(&message, None),
            Effect::Remove(..) | Effect::RemoveKnown(..) | Effect::Erase(_) => {
                unreachable!("removals read first")
            }
            Effect::Clear => self.messages.clear(undo, &self.signals),
            Effect::Skip(seq) => self.messages.skip_to(seq),
            Effect::Configure(settings) => {
                self.settings = settings;
                self.messages.configure(settings);
            }
            Effect::Put(key, value) => self.table.set(key, Some(value), undo),
            Effect::Extend(key, bytes) => {
                self.table.extend(key, bytes, undo);
                // The change is urgent, and waits for the WALs of the leader and its followers.
                if self.is_replicated
                    && let Some(durable) = self.messages.as_durable()
                {
                    durable.segments.on_consumer_waiting();
                }
            }
            Effect::Delete(key) => self.table.set(key, None, undo),
        }
    }

    /// Whether a rollback is waiting to take effect, so that the state must not be used.
    pub(super) fn is_reopening(&self) -> bool {
        self.messages.as_durable().is_some_and(|durable| durable.is_reopening)
    }

    /// Drops the undo records of what has committed.
    pub(super) fn trim_undo(&mut self) {
        let change_id = self.history.committed.change_id;
        self.table.commit(change_id);
        self.messages.commit(change_id, &self.signals);
    }

    /// Declares the current state to be the committed state at `index`.
    pub(super) fn commit_all(&mut self, index: u64) {
        self.changes = Changes::default();
        self.cursor = None;
        self.expanded = None;
        self.history.reset(self.mark(index));
        // Include the partition in the next checkpoint.
        self.messages.mark_changed();
        self.trim_undo();
    }
}

impl Drop for PartitionData {
    fn drop(&mut self) {
        std::mem::take(&mut self.table).discard(&self.signals);
        self.messages.discard(&self.signals);
    }
}
