//! Checkpoints of an [`AckState`], the record of what a consumer has delivered and what is
//! acknowledged. They are written to the stream's replicated state, and to backups.
//!
//! A checkpoint, `Progress`, is a complete copy of the state as plain lists. It has dates instead
//! of monotonic deadlines, so that another server can restore it.
//! Each list is ordered by stream sequence, so a large state can be copied and restored one range
//! of sequences at a time; see [`pages`](crate::consumer::pages).

use std::ops::RangeInclusive;
use std::time::Duration;

use ringmesh_ring::{Clocks, WallTime};
use ringmesh_storage::Partition;

use super::{AckState, Due, Pending};
use crate::consumer::SequencePair;
use crate::consumer::dead_letter::Failure;
use crate::consumer::keys::KeyAt;
use crate::time::past_time_at;

/// The latest timestamp that nats-server can read.
const BACKUP_DATE_MAX: WallTime = WallTime::from_unix_nanos(i64::MAX.unsigned_abs());
/// The most unacknowledged messages in a page. An acknowledgement in random order rewrites a whole
/// page, while each page costs the stream's table about 100 bytes beyond its contents.
const PAGE_MESSAGES_MAX: usize = 64;
/// The most sequences of a start list in a page. They are smaller, and leave in order.
const PAGE_LISTED_MAX: usize = 1024;

/// A checkpoint of a consumer's delivery state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The stream sequence at which delivery resumes: the cursor, or where it was before a jump.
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
        let Progress { next, delivered, ack_floor, .. } = self.position();
        Progress { next, delivered, ack_floor, ..self.lists(0..=u64::MAX, clocks) }
    }

    /// A checkpoint without its lists.
    pub(crate) fn position(&self) -> Progress {
        let Self { delivered, ack_floor, .. } = *self;
        // Say the cursor has jumped from 3 to 5 because 3 and 4 do not match. If the checkpoint had
        // 5, a filter that changes after a restart or a failover would never deliver 3 and 4.
        let next = self.cursor.skipped_from.unwrap_or(self.cursor.next);
        Progress { next, delivered, ack_floor, ..Progress::default() }
    }

    /// The lists of a checkpoint for a range of stream sequences, without a position.
    pub(crate) fn lists(&self, seqs: RangeInclusive<u64>, clocks: Clocks) -> Progress {
        let from = *seqs.start();
        let is_within = |seq: &u64| seq <= seqs.end();
        let deliveries = self.deliveries.iter_from(from);
        let mut progress = Progress {
            listed: self.cursor.listed().iter_from(from).take_while(is_within).collect(),
            deliveries: deliveries.take_while(|(seq, _)| is_within(seq)).collect(),
            exhausted: self.exhausted.keys_from(from).take_while(is_within).collect(),
            ..Progress::default()
        };
        for (seq, open) in self.pending.iter_from(from).take_while(|(seq, _)| is_within(seq)) {
            progress.pending.push((seq, open.consumer_seq, clocks.wall_at(open.since)));
            if open.is_delayed {
                progress.delays.push((seq, open.delay()));
            }
        }
        if let Some(keys) = &self.keys {
            keys.save(seqs.clone(), &mut progress);
        }
        if let Some(dead) = &self.dead_letters {
            dead.save(seqs, &mut progress);
        }
        progress
    }

    /// The first sequence for which a page that begins at `start` has no room; `None` if all the
    /// rest of the state fits.
    pub(crate) fn page_end(&self, start: u64) -> Option<u64> {
        let ends = [
            self.cursor.listed().iter_from(start).nth(PAGE_LISTED_MAX),
            self.pending.keys_from(start).nth(PAGE_MESSAGES_MAX),
            self.deliveries.keys_from(start).nth(PAGE_MESSAGES_MAX),
            self.keys.as_ref().and_then(|keys| keys.page_end(start)),
        ];
        ends.into_iter().flatten().min()
    }

    /// From now on, remembers the sequences whose entries in a checkpoint change.
    pub(crate) fn start_tracking(&mut self) {
        self.dirty = Some(Vec::new());
    }

    pub(crate) fn stop_tracking(&mut self) {
        self.dirty = None;
    }

    /// The number of sequences that [`take_dirty`](Self::take_dirty) would return.
    pub(crate) fn dirty_count(&self) -> usize {
        self.dirty.as_ref().map_or(0, Vec::len)
    }

    /// The sequences whose entries have changed since the last call, in no order and with repeats.
    pub(crate) fn take_dirty(&mut self) -> Vec<u64> {
        std::mem::take(self.dirty.as_mut().expect("a state with pages tracks its changes"))
    }

    /// A checkpoint for a backup, whose format has no NAK delays. As in nats-server, a delayed
    /// message gets a shifted timestamp instead. With an ack wait of 30 seconds, a message that is
    /// due in 100 seconds gets a timestamp 70 seconds from now.
    ///
    /// nats-server knows no failures, so a failed message is due at once there. The keys of pending
    /// messages are read from the stream after a restore.
    pub(crate) fn backup_progress(&self, clocks: Clocks) -> Progress {
        let mut progress =
            Progress { delays: Vec::new(), held_keys: Vec::new(), ..self.progress(clocks) };
        for ((seq, _, since), (_, pending)) in
            progress.pending.iter_mut().zip(self.pending.iter_from(0))
        {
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
            // A failed message waits without a deadline, whatever the clocks say.
            if self.has_failed(seq) {
                continue;
            }
            // A message is due one ack wait after its timestamp. With an ack wait of 30 seconds, a
            // timestamp 70 seconds from now becomes a delay of 100 seconds.
            self.start_delay(seq, clocks.now, ahead.saturating_add(self.ack_wait(seq)));
        }
    }

    /// Restarts at `seq`, or after the ack floor if it is 0. Returns the new start sequence. The
    /// caller must recompute `num_pending`.
    pub(crate) fn reset(&mut self, seq: u64, partition: &Partition, clocks: Clocks) -> u64 {
        self.discard(partition);
        let next = if seq > 0 { seq } else { self.ack_floor.stream_seq.saturating_add(1) };
        let start = SequencePair { stream_seq: next - 1, ..SequencePair::default() };
        let progress = Progress { next, delivered: start, ack_floor: start, ..Progress::default() };
        self.restore(progress, clocks);
        next
    }

    /// Takes the position and the lists of a checkpoint. The state must have no messages, except
    /// from the pages of the same checkpoint.
    pub(crate) fn restore(&mut self, progress: Progress, clocks: Clocks) {
        self.cursor.next = progress.next;
        self.cursor.skipped_from = None;
        self.delivered = progress.delivered;
        self.ack_floor = progress.ack_floor;
        self.extend(progress, clocks);
    }

    /// Adds the [lists](Self::lists) of a checkpoint.
    pub(crate) fn extend(&mut self, progress: Progress, clocks: Clocks) {
        if let Some(keys) = &mut self.keys {
            keys.extend(&progress);
        }
        self.cursor.edit_list(|listed| listed.extend(progress.listed));
        for (seq, count) in progress.deliveries {
            self.deliveries.insert(seq, count);
        }
        for seq in progress.exhausted {
            self.exhausted.insert(seq, ());
        }
        for (seq, consumer_seq, since) in progress.pending {
            let since = past_time_at(clocks, since);
            self.add_pending(seq, consumer_seq, since);
            self.start_ack_wait(seq, since);
        }
        for (seq, delay) in progress.delays {
            if let Some(pending) = self.pending.get(seq) {
                self.start_delay(seq, pending.since, delay);
            }
        }
        for (seq, failure) in progress.failures {
            self.add_failure(seq, failure);
        }
        self.charge();
    }
}

impl Pending {
    /// The length of the message's ack wait or NAK delay; zero once it is queued for redelivery.
    fn delay(&self) -> Duration {
        match self.due() {
            Due::Queued => Duration::ZERO,
            Due::At(due) => due - self.since,
        }
    }
}
