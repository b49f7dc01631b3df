//! When the progress of a consumer without acknowledgements is recorded.
//!
//! Normally that is after each round of deliveries. On a replicated stream, each such record is a
//! log entry that every follower writes and syncs. A reader that replays a million messages, 256
//! per round, would cause 4,000 of them.
//!
//! A consumer that [only reads](super::config::ConsumerConfig::only_reads) does not need them. Say
//! it has delivered message 900 when its leader crashes, and its last record says 600. The next
//! leader delivers 601 again. The client notices the repeat by its consumer sequence, and asks for
//! a new consumer that starts at 901.
//!
//! The progress of such a consumer is therefore recorded only
//!
//! - in a log entry that the stream writes anyway,
//! - before a planned hand-over, so that no client has to replace its consumer, or
//! - after [`DELAY_MAX`], so that a crash does not affect the idle watchers either.

use std::collections::BTreeSet;
use std::time::Duration;

use ringmesh_ring::Time;

use super::state::Change;
use super::table::Consumers;
use super::{Consumer, SequencePair};
use crate::core::{Core, MESSAGE_VISITS};
use crate::stream::log::MessageLog;

/// How long progress waits for a log entry to share. A group hibernates after an idle second, and
/// a later record would wake it again.
const DELAY_MAX: Duration = Duration::from_millis(700);

/// More deliveries than a leader can leave unrecorded.
const SEQUENCE_JUMP: u64 = 1 << 30;

/// The consumers of a stream that have delivered messages since their last record.
pub(super) struct Unrecorded {
    /// A deleted consumer must leave this set, because its slot is reused.
    pub(super) slots: BTreeSet<u32>,
    /// When they are recorded at the latest.
    due: Time,
}

impl Consumers {
    /// Records, now or later, that a consumer without acknowledgements has delivered messages.
    pub(crate) fn on_advanced(&mut self, core: &Core, log: &MessageLog, slot: u32) {
        let consumer = &mut self[slot];
        // Without other replicas, the store itself lets the record wait for a later write.
        if !log.commits.is_replicated || !consumer.config.only_reads() {
            return consumer.log_progress(core);
        }
        let due = core.now + DELAY_MAX;
        let unrecorded = self.unrecorded.get_or_insert(Unrecorded { slots: BTreeSet::new(), due });
        unrecorded.slots.insert(slot);
    }

    /// Records the progress whose time has come, within the turn's budget, and arms the stream's
    /// timer for the rest. It runs at the end of each of the stream's operations.
    pub(crate) fn record_progress(&mut self, core: &mut Core, log: &MessageLog) {
        // On a failed disk a record would never commit, and all later reads would wait for it.
        let Some(mut unrecorded) = self.unrecorded.take().filter(|_| !log.has_failed(core)) else {
            return;
        };
        if log.messages.has_changes() || log.commits.is_draining {
            unrecorded.due = core.now;
        }
        while unrecorded.due <= core.now
            && let Some(slot) = unrecorded.slots.pop_first()
        {
            self[slot].log_progress(core);
            core.needs_turn = true;
            core.spend_work(MESSAGE_VISITS);
            if core.is_budget_spent() {
                break;
            }
        }
        if !unrecorded.slots.is_empty() {
            core.arm(log.timer_key(), unrecorded.due);
            self.unrecorded = Some(unrecorded);
        }
    }
}

impl Consumer {
    /// Makes the client replace the consumer if this leader may number a message differently from
    /// the former leader.
    ///
    /// Say the client has deliveries 1 to 10, none of them recorded, and is reconnecting. Message 7
    /// is then overwritten by message 11. This leader sends 11 as its tenth delivery, and all ten
    /// are lost. A heartbeat would show 10, as the client expects, so it would never ask for 11.
    pub(super) fn expose_renumbering(&mut self, core: &Core) {
        if self.state.cursor.has_passed_removal
            && self
                .inherited_up_to
                .take()
                .is_some_and(|last| self.state.delivered.stream_seq < last)
        {
            let delivered = &mut self.state.delivered;
            delivered.consumer_seq = delivered.consumer_seq.saturating_add(SEQUENCE_JUMP);
            self.log_progress(core);
        }
    }

    /// Persists one change that covers all deliveries so far.
    fn log_progress(&mut self, core: &Core) {
        let SequencePair { consumer_seq, stream_seq: seq, last_active } = self.state.delivered;
        self.log(core, Change::Advanced { seq, consumer_seq, at: last_active.0 });
    }
}
