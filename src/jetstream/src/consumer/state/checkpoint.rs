//! Checkpoints of an [`AckState`], the record of what a consumer has delivered and what is
//! acknowledged. They are written to the stream's replicated state, and to backups.
//!
//! A checkpoint, `Progress`, is a complete copy of the state as plain lists. It has dates instead
//! of monotonic deadlines, so that another server can restore it.

use std::time::Duration;

use ringmesh_ring::{Clocks, WallTime};

use super::{AckState, Due, Pending};
use crate::consumer::SequencePair;
use crate::consumer::dead_letter::Failure;
use crate::consumer::keys::KeyAt;
use crate::time::past_time_at;

/// The latest timestamp that nats-server can read.
const BACKUP_DATE_MAX: WallTime = WallTime::from_unix_nanos(i64::MAX.unsigned_abs());

/// A checkpoint of a consumer's delivery state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The lowest stream sequence that has not been considered for delivery.
    pub(crate) next: u64,
    /// For `last_per_subject`: the sequences below `next` that are still to be delivered.
    pub(crate) listed: Vec<u64>,
    pub(crate) delivered: SequencePair,
    pub(crate) ack_floor: SequencePair,
    /// For each pending (delivered but unacknowledged) message: its stream sequence, the consumer
    /// sequence of its first delivery, and the date on which its ack wait or NAK delay started.
    pub(crate) pending: Vec<(u64, u64, WallTime)>,
    /// Stream sequence and delivery count. A pending message without an entry was delivered once.
    pub(crate) deliveries: Vec<(u64, u32)>,
    /// The unacknowledged messages that have reached `max_deliver`.
    pub(crate) exhausted: Vec<u64>,
    /// Stream sequence and delay of the pending messages with a NAK.
    pub(crate) delays: Vec<(u64, Duration)>,
    /// With `ringmesh.order_by`, which allows one pending message per key (a subject or its
    /// prefix): the stream sequence and key of each pending message.
    pub(crate) held_keys: Vec<KeyAt>,
    /// For each key whose messages the consumer has skipped because the key already had a pending
    /// message: the sequence from which its messages are still to be delivered, and the key.
    pub(crate) backlogs: Vec<KeyAt>,
    /// The failed messages, whose dead letters are not stored yet, by stream sequence.
    pub(crate) failures: Vec<(u64, Failure)>,
}

impl AckState {
    /// The number of sequences in its [`Progress`].
    pub(crate) fn state_len(&self) -> usize {
        self.cursor.listed().len()
            + self.pending.len()
            + self.deliveries.len()
            + self.exhausted.len()
            + self.keys.as_ref().map_or(0, |keys| keys.state_len())
            + self.dead_letters.as_ref().map_or(0, |dead| dead.len())
    }

    /// Takes a checkpoint.
    pub(crate) fn progress(&self, clocks: Clocks) -> Progress {
        let delayed = self.pending.iter().filter(|(_, pending)| pending.is_delayed);
        let pending = self.pending.iter();
        let mut progress = Progress {
            next: self.cursor.next,
            listed: self.cursor.listed().iter_from(0).collect(),
            delivered: self.delivered,
            ack_floor: self.ack_floor,
            pending: pending
                .map(|(seq, open)| (*seq, open.consumer_seq, clocks.wall_at(open.since)))
                .collect(),
            deliveries: self.deliveries.iter().map(|(seq, count)| (*seq, *count)).collect(),
            exhausted: self.exhausted.iter().copied().collect(),
            delays: delayed.map(|(seq, open)| (*seq, open.delay())).collect(),
            ..Progress::default()
        };
        if let Some(keys) = &self.keys {
            keys.save(&mut progress);
        }
        if let Some(dead) = &self.dead_letters {
            dead.save(&mut progress);
        }
        progress
    }

    /// A checkpoint for a backup, whose format has no NAK delays. As in nats-server, a delayed
    /// message gets a shifted timestamp instead. With an ack wait of 30 seconds, a message that is
    /// due in 100 seconds gets a timestamp 70 seconds from now.
    ///
    /// The format has no failures either, so a failed message is due at once. The keys of pending
    /// messages are read from the stream after a restore.
    pub(crate) fn backup_progress(&self, clocks: Clocks) -> Progress {
        let mut progress = Progress {
            delays: Vec::new(),
            held_keys: Vec::new(),
            failures: Vec::new(),
            ..self.progress(clocks)
        };
        for ((seq, _, since), pending) in progress.pending.iter_mut().zip(self.pending.values()) {
            if pending.is_delayed {
                let delay = if self.has_failed(*seq) { Duration::ZERO } else { pending.delay() };
                let due = clocks.wall_at(pending.since + delay);
                *since = due.saturating_sub(self.ack_wait(*seq)).min(BACKUP_DATE_MAX);
            }
        }
        progress
    }

    /// Like [`restore`](Self::restore), for a [backup](Self::backup_progress) or the state of
    /// nats-server, in which a timestamp in the future stands for a NAK delay.
    pub(crate) fn restore_backup(&mut self, progress: Progress, clocks: Clocks) {
        let date = clocks.wall;
        let delayed = progress.pending.iter().filter(|(.., since)| *since > date);
        let delayed: Vec<_> = delayed.map(|(seq, _, since)| (*seq, since.since(date))).collect();
        self.restore(progress, clocks);
        for (seq, ahead) in delayed {
            // A message is due one ack wait after its timestamp. With an ack wait of 30 seconds, a
            // timestamp 70 seconds from now becomes a delay of 100 seconds.
            self.start_delay(seq, clocks.now, ahead.saturating_add(self.ack_wait(seq)));
        }
    }

    /// Restarts at `seq`, or after the ack floor if it is 0. Returns the new start sequence. The
    /// caller must recompute `num_pending`.
    pub(crate) fn reset(&mut self, seq: u64, clocks: Clocks) -> u64 {
        let next = if seq > 0 { seq } else { self.ack_floor.stream_seq.saturating_add(1) };
        let start = SequencePair { stream_seq: next - 1, ..SequencePair::default() };
        let progress = Progress { next, delivered: start, ack_floor: start, ..Progress::default() };
        self.restore(progress, clocks);
        next
    }

    /// Replaces the state with a checkpoint.
    pub(crate) fn restore(&mut self, progress: Progress, clocks: Clocks) {
        self.cursor.next = progress.next;
        self.cursor.skipped_from = None;
        if let Some(keys) = &mut self.keys {
            keys.restore(&progress);
        }
        if let Some(dead) = &mut self.dead_letters {
            dead.clear();
        }
        self.cursor.edit_list(|listed| *listed = progress.listed.into_iter().collect());
        self.delivered = progress.delivered;
        self.ack_floor = progress.ack_floor;
        self.deliveries = progress.deliveries.into_iter().collect();
        self.exhausted = progress.exhausted.into_iter().collect();
        self.redeliveries.clear();
        self.due.clear();
        self.pending.clear();
        for (seq, consumer_seq, since) in progress.pending {
            let since = past_time_at(clocks, since);
            // `Due::Queued` is only a placeholder until `start_ack_wait` sets the deadline.
            let pending = Pending { consumer_seq, since, due: Due::Queued, is_delayed: false };
            self.pending.entry(seq).or_insert(pending);
            self.start_ack_wait(seq, since);
        }
        for (seq, delay) in progress.delays {
            if let Some(pending) = self.pending.get(&seq) {
                self.start_delay(seq, pending.since, delay);
            }
        }
        for (seq, failure) in progress.failures {
            self.add_failure(seq, failure);
        }
    }
}

impl Pending {
    /// The length of the message's ack wait or NAK delay; zero once it is queued for redelivery.
    fn delay(&self) -> Duration {
        match self.due {
            Due::Queued => Duration::ZERO,
            Due::At(due) => due - self.since,
        }
    }
}
