//! The persistent state of a consumer, and the changes to it.
//!
//! The leader applies a [`Change`] and persists it; whoever loads the consumer applies the same change
//! with the same code. Applying reads no stream, so both reach the same state.
//! [`Progress`] is a checkpoint, which makes the changes before it obsolete.
//!
//! A wait is persisted as the date of its start, and runs on the monotonic clock. Whatever the
//! clocks of two leaders show, the second one waits for the full length at most.

use ring::Clocks;

use super::config::AckPolicy;
use super::{Consumer, SequencePair};
use crate::core::Core;
use crate::json::Stamp;
use crate::stream::messages::Messages;
use crate::time::{date_at, past_time_at};

/// A change to a consumer's delivery state. Times are nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// A message was delivered for the `deliveries`-th time.
    Delivered { seq: u64, deliveries: u32, at: u64 },
    /// A consumer without acknowledgements has delivered everything up to `seq`.
    Advanced { seq: u64, consumer_seq: u64, at: u64 },
    /// ACK or TERM.
    Acked { seq: u64, at: u64 },
    /// A cumulative acknowledgement.
    AckedUpTo { seq: u64, at: u64 },
    /// NAK: redeliver after `delay` nanoseconds.
    Delayed { seq: u64, at: u64, delay: u64 },
    /// The ack wait restarts.
    InProgress { seq: u64, at: u64 },
    /// The message has reached `max_deliver`, and its advisory was sent.
    Exhausted { seq: u64 },
    /// The stream was purged below `first`.
    Purged { first: u64 },
    /// No message after the last delivery, up to `seq`, is for this consumer.
    Skipped { seq: u64 },
}

/// A checkpoint of a consumer's delivery state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) next: u64,
    pub(crate) listed: Vec<u64>,
    pub(crate) delivered: SequencePair,
    pub(crate) ack_floor: SequencePair,
    /// Stream sequence, first consumer sequence and the date on which its wait started.
    pub(crate) pending: Vec<(u64, u64, u64)>,
    pub(crate) deliveries: Vec<(u64, u32)>,
    pub(crate) exhausted: Vec<u64>,
    /// Stream sequence and delay of the pending messages with a NAK.
    pub(crate) delays: Vec<(u64, u64)>,
}

/// A delivered message that is not acknowledged yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pending {
    /// The consumer sequence of its first delivery.
    pub(crate) consumer_seq: u64,
    /// The monotonic start of its wait: its latest delivery, NAK or in-progress acknowledgement.
    pub(crate) since: u64,
    /// When it is redelivered, or [`QUEUED`].
    due: u64,
    /// `due` comes from a NAK rather than from the configuration.
    is_delayed: bool,
}

/// The deadline of a message that is queued for redelivery.
const QUEUED: u64 = 0;

impl Consumer {
    /// Applies a change and logs it.
    pub(crate) fn record(&mut self, core: &mut Core, change: Change) {
        self.apply(change, core.clocks());
        self.log(core, change);
    }

    pub(crate) fn apply(&mut self, change: Change, clocks: Clocks) {
        let since = |at| past_time_at(clocks, at);
        match change {
            Change::Delivered { seq, deliveries, at } => {
                self.delivered.last_active = Stamp(at);
                self.on_delivered(seq, deliveries, since(at));
            }
            Change::Advanced { seq, consumer_seq, at } => {
                self.advance_past(seq);
                let last_active = Stamp(at);
                self.delivered = SequencePair { consumer_seq, stream_seq: seq, last_active };
                self.ack_floor = self.delivered;
            }
            Change::Acked { seq, at } => {
                self.mark_acked(seq);
                self.ack_floor.last_active = Stamp(at);
            }
            Change::AckedUpTo { seq, at } => {
                self.mark_acked_up_to(seq);
                self.ack_floor.last_active = Stamp(at);
            }
            Change::Delayed { seq, at, delay } => self.start_delay(seq, since(at), delay),
            Change::InProgress { seq, at } => self.start_ack_wait(seq, since(at)),
            // As in nats-server, the ack floor stays below the message.
            Change::Exhausted { seq } => {
                if self.remove_pending(seq).is_some() {
                    self.deliveries.entry(seq).or_insert(1);
                    self.exhausted.insert(seq);
                }
            }
            Change::Purged { first } => self.skip_below(first),
            Change::Skipped { seq } => {
                self.advance_past(seq);
                self.delivered.stream_seq = seq;
                if self.config.ack_policy == AckPolicy::None {
                    self.ack_floor.stream_seq = seq;
                }
            }
        }
    }

    fn on_delivered(&mut self, seq: u64, deliveries: u32, since: u64) {
        self.delivered.consumer_seq = self.delivered.consumer_seq.saturating_add(1);
        if deliveries == 1 {
            self.advance_past(seq);
            self.delivered.stream_seq = seq;
        } else {
            self.deliveries.insert(seq, deliveries);
        }
        if self.config.ack_policy == AckPolicy::None {
            self.ack_floor = self.delivered;
            return;
        }
        let consumer_seq = self.delivered.consumer_seq;
        let pending = Pending { consumer_seq, since, due: QUEUED, is_delayed: false };
        self.pending.entry(seq).or_insert(pending);
        self.start_ack_wait(seq, since);
    }

    /// Moves the cursor past `seq`. During replay the start list still has deleted messages.
    fn advance_past(&mut self, seq: u64) {
        while self.listed.first().is_some_and(|listed| *listed <= seq) {
            self.listed.pop_first();
            self.charge_start_list();
        }
        self.next = self.next.max(seq.saturating_add(1));
        self.skipped_from = None;
    }

    /// Treats everything below `first` as delivered and acknowledged.
    fn skip_below(&mut self, first: u64) {
        let last = first.saturating_sub(1);
        let open = self.pending.range(..first).map(|(seq, _)| seq);
        let open: Vec<u64> = open.chain(self.exhausted.range(..first)).copied().collect();
        for seq in open {
            self.mark_acked(seq);
        }
        self.advance_past(last);
        self.delivered.stream_seq = self.delivered.stream_seq.max(last);
        self.ack_floor.stream_seq = self.ack_floor.stream_seq.max(last);
    }

    fn start_ack_wait(&mut self, seq: u64, at: u64) {
        let Some(pending) = self.pending.get_mut(&seq) else { return };
        pending.since = at;
        self.set_deadline(seq, at.saturating_add(self.ack_wait(seq)), false);
    }

    fn start_delay(&mut self, seq: u64, at: u64, delay: u64) {
        let Some(pending) = self.pending.get_mut(&seq) else { return };
        pending.since = at;
        self.set_deadline(seq, if delay == 0 { QUEUED } else { at.saturating_add(delay) }, true);
    }

    fn set_deadline(&mut self, seq: u64, due: u64, is_delayed: bool) {
        let Some(pending) = self.pending.get_mut(&seq) else { return };
        pending.is_delayed = is_delayed;
        match std::mem::replace(&mut pending.due, due) {
            QUEUED => self.redeliveries.remove(&seq),
            before => self.due.remove(&(before, seq)),
        };
        match due {
            QUEUED => self.redeliveries.insert(seq),
            due => self.due.insert((due, seq)),
        };
    }

    /// Applies a new `ack_wait` or `backoff` to the messages in flight. NAK delays are kept.
    pub(super) fn recompute_deadlines(&mut self) {
        let waiting = self.pending.iter().filter(|(_, it)| !it.is_delayed);
        let waiting: Vec<_> = waiting.map(|(seq, it)| (*seq, it.since)).collect();
        waiting.into_iter().for_each(|(seq, since)| self.start_ack_wait(seq, since));
    }

    /// Queues all unacknowledged messages for redelivery, except those with a NAK delay.
    pub(crate) fn redeliver_pending(&mut self) {
        let waiting = self.pending.iter().filter(|(_, it)| !it.is_delayed);
        let waiting: Vec<u64> = waiting.map(|(seq, _)| *seq).collect();
        waiting.into_iter().for_each(|seq| self.set_deadline(seq, QUEUED, true));
    }

    /// Queues one message whose deadline has passed for redelivery, and returns its sequence.
    pub(crate) fn expire_next(&mut self, now: u64) -> Option<u64> {
        let (_, seq) = *self.due.first().filter(|(at, _)| *at <= now)?;
        self.set_deadline(seq, QUEUED, self.pending[&seq].is_delayed);
        Some(seq)
    }

    /// How often an unacknowledged message has been delivered.
    pub(crate) fn delivery_count(&self, seq: u64) -> u32 {
        self.deliveries.get(&seq).copied().unwrap_or(1)
    }

    /// Whether an unacknowledged message may not be delivered again.
    pub(crate) fn has_reached_max_deliver(&self, seq: u64) -> bool {
        self.delivery_count(seq) >= u32::try_from(self.config.max_deliver).unwrap_or(u32::MAX)
    }

    /// The ack wait that follows a message's latest delivery.
    fn ack_wait(&self, seq: u64) -> u64 {
        if self.config.ack_policy == AckPolicy::FlowControl {
            return u64::MAX;
        }
        let index = (self.delivery_count(seq) as usize).saturating_sub(1);
        let backoff = &self.config.backoff;
        let wait = backoff.get(index).or_else(|| backoff.last()).unwrap_or(&self.config.ack_wait);
        wait.unsigned_abs()
    }

    /// Drops the state of a message. Returns whether it was unacknowledged.
    pub(super) fn mark_acked(&mut self, seq: u64) -> bool {
        self.deliveries.remove(&seq);
        let was_exhausted = self.exhausted.remove(&seq);
        let Some(pending) = self.remove_pending(seq) else { return was_exhausted };
        match self.pending.first_key_value() {
            None => {
                let last_active = self.ack_floor.last_active;
                self.ack_floor = SequencePair { last_active, ..self.delivered };
            }
            Some((next, open))
                if pending.consumer_seq == self.ack_floor.consumer_seq.saturating_add(1) =>
            {
                self.ack_floor.consumer_seq = open.consumer_seq.saturating_sub(1);
                self.ack_floor.stream_seq = next.saturating_sub(1);
            }
            Some(_) => {}
        }
        true
    }

    /// Unlike single acknowledgements, this moves the ack floor past exhausted messages.
    fn mark_acked_up_to(&mut self, seq: u64) {
        let covered = self.unacked_up_to(seq);
        covered.iter().for_each(|seq| _ = self.mark_acked(*seq));
        if !covered.is_empty()
            && let Some((next, open)) = self.pending.first_key_value()
        {
            self.ack_floor.consumer_seq = open.consumer_seq.saturating_sub(1);
            self.ack_floor.stream_seq = next.saturating_sub(1);
        }
    }

    fn remove_pending(&mut self, seq: u64) -> Option<Pending> {
        let pending = self.pending.remove(&seq)?;
        self.due.remove(&(pending.due, seq));
        self.redeliveries.remove(&seq);
        Some(pending)
    }

    /// Drops the state of the first message at or after `from` that has any, if the message is no
    /// longer in the stream. Returns where to continue.
    pub(crate) fn drop_if_missing(
        &mut self,
        core: &Core,
        messages: &Messages,
        from: u64,
    ) -> Result<Option<u64>, storage::Pending> {
        let pending = self.pending.range(from..).next().map(|(seq, _)| seq);
        let others = [&self.exhausted, &self.listed].map(|seqs| seqs.range(from..).next());
        let Some(seq) = others.into_iter().flatten().chain(pending).min().copied() else {
            return Ok(None);
        };
        messages.charge(4);
        if !messages.contains(seq)? {
            if self.mark_acked(seq) {
                self.log_removed(core, seq);
            }
            self.listed.remove(&seq);
            self.charge_start_list();
        }
        Ok(seq.checked_add(1))
    }

    /// The number of sequences in its [`Progress`].
    pub(crate) fn state_len(&self) -> usize {
        self.listed.len() + self.pending.len() + self.deliveries.len() + self.exhausted.len()
    }

    /// Takes a checkpoint.
    pub(crate) fn progress(&self, clocks: Clocks) -> Progress {
        let delayed = self.pending.iter().filter(|(_, it)| it.is_delayed);
        let pending = self.pending.iter();
        Progress {
            next: self.next,
            listed: self.listed.iter().copied().collect(),
            delivered: self.delivered,
            ack_floor: self.ack_floor,
            pending: pending
                .map(|(seq, open)| (*seq, open.consumer_seq, date_at(clocks, open.since)))
                .collect(),
            deliveries: self.deliveries.iter().map(|(seq, count)| (*seq, *count)).collect(),
            exhausted: self.exhausted.iter().copied().collect(),
            delays: delayed
                .map(|(seq, open)| (*seq, open.due.saturating_sub(open.since)))
                .collect(),
        }
    }

    /// A checkpoint for a backup, whose format has no NAK delays. As in nats-server, such a message
    /// gets the timestamp from which its ack wait ends at the same time.
    pub(crate) fn backup_progress(&self, clocks: Clocks) -> Progress {
        let mut progress = Progress { delays: Vec::new(), ..self.progress(clocks) };
        for ((seq, _, since), pending) in progress.pending.iter_mut().zip(self.pending.values()) {
            if pending.is_delayed {
                let due = if pending.due == QUEUED { pending.since } else { pending.due };
                *since = date_at(clocks, due)
                    .saturating_sub(self.ack_wait(*seq))
                    .min(i64::MAX.unsigned_abs());
            }
        }
        progress
    }

    /// Like [`restore`](Self::restore), for a [backup](Self::backup_progress) or the state of
    /// nats-server, in which a timestamp in the future stands for a NAK delay.
    pub(crate) fn restore_backup(&mut self, progress: Progress, clocks: Clocks) {
        let date = clocks.wall.unix_nanos();
        let delayed = progress.pending.iter().filter(|(.., since)| *since > date);
        let delayed: Vec<_> = delayed.map(|(seq, _, since)| (*seq, since - date)).collect();
        self.restore(progress, clocks);
        for (seq, ahead) in delayed {
            self.start_delay(seq, clocks.now.nanos(), ahead.saturating_add(self.ack_wait(seq)));
        }
    }

    /// Replaces the delivery state with a checkpoint.
    pub(crate) fn restore(&mut self, progress: Progress, clocks: Clocks) {
        (self.next, self.skipped_from) = (progress.next, None);
        self.listed = progress.listed.into_iter().collect();
        self.charge_start_list();
        self.delivered = progress.delivered;
        self.ack_floor = progress.ack_floor;
        self.deliveries = progress.deliveries.into_iter().collect();
        self.exhausted = progress.exhausted.into_iter().collect();
        self.redeliveries.clear();
        self.due.clear();
        self.pending.clear();
        for (seq, consumer_seq, since) in progress.pending {
            let since = past_time_at(clocks, since);
            let pending = Pending { consumer_seq, since, due: QUEUED, is_delayed: false };
            self.pending.entry(seq).or_insert(pending);
            self.start_ack_wait(seq, since);
        }
        for (seq, delay) in progress.delays {
            if let Some(pending) = self.pending.get(&seq) {
                self.start_delay(seq, pending.since, delay);
            }
        }
    }
}
