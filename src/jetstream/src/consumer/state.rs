//! The persistent state of a consumer, and the changes to it.
//!
//! The leader applies a [`Change`] and persists it; whoever loads the consumer applies the same
//! change with the same code. Applying reads no stream, so both reach the same state. [`Progress`]
//! is a checkpoint, which makes the changes before it obsolete.
//!
//! A wait is persisted as the date of its start, and runs on the monotonic clock. Whatever the
//! clocks of two leaders show, the second one waits for the full length at most.

use ringmesh_ring::Clocks;

use super::config::AckPolicy;
use super::dead_letter::Failure;
use super::keys::KeyAt;
use super::{Consumer, SequencePair};
use crate::core::Core;
use crate::json::Stamp;
use crate::stream::messages::Messages;
use crate::time::{date_at, past_time_at};

/// A change to a consumer's delivery state. Times are nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change<'a> {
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
    /// A message was delivered for the first time, and has made its key busy.
    DeliveredWithKey { seq: u64, at: u64, key: &'a [u8] },
    /// `seq` is the first message of a key that the cursor has passed without delivering it.
    Blocked { seq: u64, key: &'a [u8] },
    /// No message of a key is undelivered below the cursor.
    Unblocked { key: &'a [u8] },
    /// A message is to become a dead letter: after a TERM with this text, or else at `max_deliver`.
    Failed { seq: u64, at: u64, term: Option<&'a str> },
    /// A message is queued again with no deliveries. `key` is empty unless the consumer has keys.
    Redriven { seq: u64, at: u64, key: &'a [u8] },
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
    /// Stream sequence and ordering key of the pending messages.
    pub(crate) held_keys: Vec<KeyAt>,
    /// The sequence from which a key is undelivered, and the key.
    pub(crate) backlogs: Vec<KeyAt>,
    /// The messages whose dead letters are not stored yet, by stream sequence.
    pub(crate) failures: Vec<(u64, Failure)>,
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
/// A deadline that has always passed, so that the consumer's timer handles the message at once.
const OVERDUE: u64 = 1;
/// The deadline of a message that waits for its dead letter.
const NEVER: u64 = u64::MAX;

impl Consumer {
    /// Applies a change and logs it.
    pub(crate) fn record(&mut self, core: &mut Core, change: Change<'_>) {
        self.apply(change, core.clocks());
        self.log(core, change);
    }

    pub(crate) fn apply(&mut self, change: Change<'_>, clocks: Clocks) {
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
                self.drop_failure(seq);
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
            Change::DeliveredWithKey { seq, at, key } => {
                self.apply(Change::Delivered { seq, deliveries: 1, at }, clocks);
                self.acquire_key(seq, key);
            }
            Change::Blocked { seq, key } => {
                self.advance_past(seq);
                self.set_backlog(key, Some(seq));
            }
            Change::Unblocked { key } => self.set_backlog(key, None),
            Change::Failed { seq, at, term } => {
                self.add_failure(seq, Failure { at, term: term.map(Into::into) });
            }
            Change::Redriven { seq, at, key } => {
                self.exhausted.remove(&seq);
                self.deliveries.insert(seq, 0);
                // With this consumer sequence, its acknowledgement lets the ack floor move on.
                let consumer_seq = self.ack_floor.consumer_seq.saturating_add(1);
                let since = since(at);
                let pending = Pending { consumer_seq, since, due: QUEUED, is_delayed: true };
                self.pending.entry(seq).or_insert(pending);
                self.set_deadline(seq, QUEUED, true);
                self.acquire_key(seq, key);
            }
        }
    }

    /// Makes a key busy with a pending message, if the consumer orders by key.
    fn acquire_key(&mut self, seq: u64, key: &[u8]) {
        if let Some(keys) = &mut self.keys
            && let Some(pending) = self.pending.get(&seq)
        {
            keys.acquire(key, seq, pending.consumer_seq);
        }
    }

    fn set_backlog(&mut self, key: &[u8], first: Option<u64>) {
        if let Some(keys) = &mut self.keys {
            keys.set_backlog(key, first);
        }
        self.raise_keyed_floor();
    }

    fn add_failure(&mut self, seq: u64, failure: Failure) {
        self.set_deadline(seq, NEVER, true);
        self.dead_letters_mut().insert(seq, failure);
    }

    fn drop_failure(&mut self, seq: u64) {
        if let Some(dead) = &mut self.dead_letters {
            dead.remove(seq);
        }
    }

    fn on_delivered(&mut self, seq: u64, deliveries: u32, since: u64) {
        self.delivered.consumer_seq = self.delivered.consumer_seq.saturating_add(1);
        if deliveries > 1 {
            self.deliveries.insert(seq, deliveries);
        } else if self.pending.contains_key(&seq) {
            // The message was redriven.
            self.deliveries.remove(&seq);
        } else {
            // A message that has waited for its key may precede the last delivery.
            self.advance_past(seq);
            self.delivered.stream_seq = self.delivered.stream_seq.max(seq);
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
        if let Some(keys) = &mut self.keys {
            keys.on_purged(first);
        }
    }

    fn start_ack_wait(&mut self, seq: u64, at: u64) {
        let Some(pending) = self.pending.get_mut(&seq) else { return };
        pending.since = at;
        self.set_deadline(seq, at.saturating_add(self.ack_wait(seq)), false);
    }

    fn start_delay(&mut self, seq: u64, at: u64, delay: u64) {
        let Some(pending) = self.pending.get_mut(&seq) else { return };
        pending.since = at;
        let due = if delay == 0 { self.immediate_deadline(seq) } else { at.saturating_add(delay) };
        self.set_deadline(seq, due, true);
    }

    /// The deadline of a message that is due now. One that becomes a dead letter instead of being
    /// redelivered must not wait for a worker.
    fn immediate_deadline(&self, seq: u64) -> u64 {
        let fails = self.options.dead_letter.is_some() && self.has_reached_max_deliver(seq);
        if fails { OVERDUE } else { QUEUED }
    }

    /// Applies a new `max_deliver` or dead letter option to the queued redeliveries.
    pub(super) fn requeue_redeliveries(&mut self) {
        for seq in self.redeliveries.clone() {
            self.set_deadline(seq, self.immediate_deadline(seq), self.pending[&seq].is_delayed);
        }
    }

    fn set_deadline(&mut self, seq: u64, due: u64, is_delayed: bool) {
        if self.has_failed(seq) {
            return;
        }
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
        let waiting = self.pending.iter().filter(|(_, pending)| !pending.is_delayed);
        let waiting: Vec<_> = waiting.map(|(seq, pending)| (*seq, pending.since)).collect();
        waiting.into_iter().for_each(|(seq, since)| self.start_ack_wait(seq, since));
    }

    /// Queues all unacknowledged messages for redelivery, except those with a NAK delay.
    pub(crate) fn redeliver_pending(&mut self) {
        let waiting = self.pending.iter().filter(|(_, pending)| !pending.is_delayed);
        let waiting: Vec<u64> = waiting.map(|(seq, _)| *seq).collect();
        waiting
            .into_iter()
            .for_each(|seq| self.set_deadline(seq, self.immediate_deadline(seq), true));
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

    /// When the ack wait of a message ends; `None` if it is acknowledged, queued or delayed.
    pub(super) fn ack_wait_end(&self, seq: u64) -> Option<u64> {
        let pending = self.pending.get(&seq)?;
        (!pending.is_delayed && pending.due != QUEUED).then_some(pending.due)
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
        self.drop_failure(seq);
        let was_exhausted = self.exhausted.remove(&seq);
        let Some(pending) = self.remove_pending(seq) else { return was_exhausted };
        match self.first_above_floor() {
            _ if self.keys.is_some() => self.raise_keyed_floor(),
            None => {
                let last_active = self.ack_floor.last_active;
                self.ack_floor = SequencePair { last_active, ..self.delivered };
            }
            Some((next, open))
                if pending.consumer_seq <= self.ack_floor.consumer_seq.saturating_add(1) =>
            {
                self.raise_floor(open.consumer_seq.saturating_sub(1), next.saturating_sub(1));
            }
            Some(_) => {}
        }
        true
    }

    /// The first pending message that holds the ack floor back. A redriven one may be below it.
    pub(super) fn first_above_floor(&self) -> Option<(u64, Pending)> {
        let mut above = self.pending.range(self.ack_floor.stream_seq.saturating_add(1)..);
        above.next().map(|(seq, pending)| (*seq, *pending))
    }

    pub(super) fn raise_floor(&mut self, consumer_seq: u64, stream_seq: u64) {
        self.ack_floor.consumer_seq = self.ack_floor.consumer_seq.max(consumer_seq);
        self.ack_floor.stream_seq = self.ack_floor.stream_seq.max(stream_seq);
    }

    /// Unlike single acknowledgements, this moves the ack floor past exhausted messages.
    fn mark_acked_up_to(&mut self, seq: u64) {
        let covered = self.unacked_up_to(seq);
        covered.iter().for_each(|seq| _ = self.mark_acked(*seq));
        if !covered.is_empty()
            && let Some((next, open)) = self.first_above_floor()
        {
            self.raise_floor(open.consumer_seq.saturating_sub(1), next.saturating_sub(1));
        }
    }

    fn remove_pending(&mut self, seq: u64) -> Option<Pending> {
        let pending = self.pending.remove(&seq)?;
        self.due.remove(&(pending.due, seq));
        self.redeliveries.remove(&seq);
        if let Some(keys) = &mut self.keys {
            keys.release(seq, pending.consumer_seq);
        }
        Some(pending)
    }

    /// Drops the state of the first message at or after `from` that has any, if the message is no
    /// longer in the stream. Returns where to continue.
    pub(crate) fn drop_if_missing(
        &mut self,
        core: &Core,
        messages: &Messages,
        from: u64,
    ) -> Result<Option<u64>, ringmesh_storage::Pending> {
        let pending = self.pending.range(from..).next().map(|(seq, _)| seq);
        let others = [&self.exhausted, &self.listed].map(|seqs| seqs.range(from..).next());
        let Some(seq) = others.into_iter().flatten().chain(pending).min().copied() else {
            return Ok(None);
        };
        messages.charge(4);
        // The state in a backup, or from nats-server, has no keys.
        if let Some(keys) = self.keys.as_ref().filter(|keys| !keys.is_held_by(seq))
            && let Some(stored) = messages.get(seq)?
        {
            self.acquire_key(seq, keys.key_of(&stored.subject));
        }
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
        self.listed.len()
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

    /// A checkpoint for a backup, whose format has no NAK delays. As in nats-server, such a message
    /// gets the timestamp from which its ack wait ends at the same time.
    ///
    /// The format has no failures or backlogs either. A failed message is due at once, and a
    /// consumer with backlogs is recorded as of its ack floor, so that nothing is lost.
    pub(crate) fn backup_progress(&self, clocks: Clocks) -> Progress {
        let Progress { next, listed, delivered, ack_floor, pending, deliveries, exhausted, .. } =
            self.progress(clocks);
        let mut progress = Progress {
            next,
            listed,
            delivered,
            ack_floor,
            pending,
            deliveries,
            exhausted,
            ..Progress::default()
        };
        for ((seq, _, since), pending) in progress.pending.iter_mut().zip(self.pending.values()) {
            if pending.is_delayed {
                let is_due = pending.due <= OVERDUE || self.has_failed(*seq);
                let due = if is_due { pending.since } else { pending.due };
                *since = date_at(clocks, due)
                    .saturating_sub(self.ack_wait(*seq))
                    .min(i64::MAX.unsigned_abs());
            }
        }
        if self.first_skipped().is_some() {
            let floor = ack_floor.stream_seq;
            progress.next = floor + 1;
            progress.delivered = ack_floor;
            progress.pending.retain(|(seq, ..)| *seq <= floor);
            progress.deliveries.retain(|(seq, _)| *seq <= floor);
            progress.exhausted.retain(|seq| *seq <= floor);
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
        if let Some(keys) = &mut self.keys {
            keys.restore(&progress);
        }
        if let Some(dead) = &mut self.dead_letters {
            dead.clear();
        }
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
        for (seq, failure) in progress.failures {
            self.add_failure(seq, failure);
        }
    }
}
