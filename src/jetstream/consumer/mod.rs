//! Consumer state: the stream cursor, unacknowledged messages and waiting pull requests.
//!
//! Invariants: an unacknowledged message is in `pending`, and either in `due` with its ack deadline
//! or in `redeliveries`. `num_pending` counts the matching messages that were never delivered.

pub(super) mod acks;
pub(super) mod config;
pub(super) mod deliver;
pub(super) mod pacing;
pub(super) mod pull;
pub(super) mod push;
pub(super) mod sourcing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use serde::{Deserialize, Serialize};

use self::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use self::pacing::Pace;
use self::pull::{Pin, Pull};
use self::push::Push;
use super::core::{Core, Timer};
use super::json::Stamp;
use super::quotas::{Permit, Resource, metadata_size};
use super::stream::filters::any_matches;
use super::stream::index::{MessageIndex, Stored};
use crate::base::ids::{AccountId, SubscriptionId};
use crate::storage::Position;

/// The stream that a consumer belongs to.
#[derive(Clone, Copy)]
pub(crate) struct StreamRef<'a> {
    pub(crate) account: AccountId,
    pub(crate) name: &'a str,
}

/// A stream sequence and the corresponding consumer sequence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SequencePair {
    pub(crate) consumer_seq: u64,
    pub(crate) stream_seq: u64,
    #[serde(skip_serializing_if = "super::json::is_default")]
    pub(crate) last_active: Stamp,
}

/// A delivered message that is not acknowledged yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pending {
    /// The consumer sequence of its first delivery.
    pub(crate) consumer_seq: u64,
    /// The time of its latest delivery.
    pub(crate) delivered: u64,
    /// The ack deadline; 0 while it is queued for redelivery.
    due: u64,
}

/// A push or pull consumer.
pub(crate) struct Consumer {
    /// Its slot in the stream's consumer table.
    pub(crate) slot: u32,
    pub(crate) id: u32,
    pub(crate) name: Rc<str>,
    pub(crate) config: Box<ConsumerConfig>,
    pub(crate) created: u64,
    /// Subject filters, sorted; empty if it receives everything.
    pub(crate) filters: Vec<Box<[u8]>>,
    /// The lowest stream sequence that has not been considered for delivery.
    pub(crate) next: u64,
    /// For `last_per_subject`: sequences below `next` that are delivered first.
    listed: VecDeque<u64>,
    pub(crate) delivered: SequencePair,
    pub(crate) ack_floor: SequencePair,
    pub(crate) pending: BTreeMap<u64, Pending>,
    due: BTreeSet<(u64, u64)>,
    redeliveries: BTreeSet<u64>,
    /// Delivery counts of redelivered messages.
    pub(crate) deliveries: BTreeMap<u64, u32>,
    /// Unacknowledged messages that reached `max_deliver`.
    exhausted: BTreeSet<u64>,
    pub(crate) num_pending: u64,
    /// Waiting pull requests.
    pub(crate) waiting: VecDeque<Pull>,
    pub(crate) pins: Vec<Pin>,
    pub(crate) push: Option<Box<Push>>,
    /// `$JS.ACK.<stream>.<consumer>.`
    pub(crate) ack_prefix: Box<[u8]>,
    pub(crate) subscriptions: Vec<SubscriptionId>,
    /// The id of its stream, if the consumer is persisted.
    pub(crate) persisted_in: Option<u32>,
    /// Its latest state record and the updates that follow it.
    pub(crate) records: Vec<Position>,
    /// Its oldest record.
    pub(crate) since: Position,
    pub(crate) armed: Option<u64>,
    pub(crate) is_ready: bool,
    /// The record that must be read or committed before the next delivery.
    pub(crate) waits_for: Position,
    /// The time of its last activity.
    pub(crate) active_at: u64,
    /// Delivery is delayed until then, by a slow subscriber or by pacing.
    pub(crate) delayed_until: u64,
    pub(crate) pace: Pace,
    /// Covers its definition.
    pub(crate) permit: Permit,
    /// Covers the capacity of `listed`.
    pub(crate) start_list_permit: Permit,
}

/// The persisted delivery state of a consumer.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) next: u64,
    pub(crate) listed: Vec<u64>,
    pub(crate) delivered: SequencePair,
    pub(crate) ack_floor: SequencePair,
    /// Stream sequence, first consumer sequence and latest delivery time.
    pub(crate) pending: Vec<(u64, u64, u64)>,
    pub(crate) deliveries: Vec<(u64, u32)>,
    pub(crate) exhausted: Vec<u64>,
}

/// The choice of what to deliver next.
#[derive(Debug)]
pub(crate) enum Pick {
    /// A message, with a delivery count that includes this delivery.
    Message { seq: u64, deliveries: u32, stored: Stored },
    /// A message that has reached `max_deliver`.
    Exhausted { seq: u64, deliveries: u32 },
    /// Nothing can be delivered now.
    Nothing,
}

impl Consumer {
    pub(crate) fn new(
        core: &mut Core,
        stream: &str,
        slot: u32,
        name: &str,
        config: ConsumerConfig,
        messages: &MessageIndex,
        permit: Permit,
    ) -> Self {
        let mut consumer = Self {
            slot,
            id: core.next_id(),
            name: name.into(),
            filters: config.filters(),
            created: core.now,
            next: 0,
            listed: VecDeque::new(),
            delivered: SequencePair::default(),
            ack_floor: SequencePair::default(),
            pending: BTreeMap::new(),
            due: BTreeSet::new(),
            redeliveries: BTreeSet::new(),
            deliveries: BTreeMap::new(),
            exhausted: BTreeSet::new(),
            num_pending: 0,
            waiting: VecDeque::new(),
            pins: Vec::new(),
            push: config.is_push().then(Box::default),
            ack_prefix: format!("$JS.ACK.{stream}.{name}.").into_bytes().into(),
            subscriptions: Vec::new(),
            persisted_in: None,
            records: Vec::new(),
            since: Position(0),
            armed: None,
            is_ready: false,
            waits_for: Position(0),
            active_at: core.now,
            delayed_until: 0,
            pace: Pace::default(),
            start_list_permit: permit.sibling(Resource::StartListBytes),
            permit,
            config: Box::new(config),
        };
        consumer.seek_to_start(messages);
        consumer
    }

    /// Positions the cursor according to the deliver policy.
    fn seek_to_start(&mut self, messages: &MessageIndex) {
        let first = messages.first_seq().max(1);
        let last = messages.last_seq;
        self.next = match self.config.deliver_policy {
            DeliverPolicy::All => first,
            DeliverPolicy::New => last + 1,
            DeliverPolicy::Last => {
                let found = if self.filters.is_empty() {
                    messages.last_matching(b">")
                } else {
                    self.filters.iter().filter_map(|filter| messages.last_matching(filter)).max()
                };
                found.unwrap_or(last + 1)
            }
            DeliverPolicy::ByStartSequence => self.config.opt_start_seq.max(first),
            DeliverPolicy::ByStartTime => {
                let time = self.config.opt_start_time.unwrap_or_default();
                messages.first_at(time.0).max(first)
            }
            DeliverPolicy::LastPerSubject => {
                let lists = self.filters.iter().flat_map(|filter| messages.matching(filter));
                let mut newest: Vec<u64> = lists.map(|(_, seqs)| seqs.last()).collect();
                newest.sort_unstable();
                newest.shrink_to_fit();
                self.listed = newest.into();
                self.charge_start_list();
                last + 1
            }
        };
        let start = self.listed.front().copied().unwrap_or(self.next);
        self.delivered = SequencePair { stream_seq: start - 1, ..SequencePair::default() };
        self.ack_floor = self.delivered;
        self.count_pending(messages);
    }

    /// Charges the start list to the account, and frees it once it is empty.
    fn charge_start_list(&mut self) {
        if self.listed.is_empty() {
            self.listed = VecDeque::new();
        }
        self.start_list_permit.resize(self.listed.capacity() * size_of::<u64>());
    }

    /// Recomputes `num_pending`.
    pub(crate) fn count_pending(&mut self, messages: &MessageIndex) {
        self.num_pending = self.listed.len() as u64 + messages.count_from(self.next, &self.filters);
    }

    /// The delivery state to persist.
    pub(crate) fn progress(&self) -> Progress {
        let pending = self.pending.iter();
        Progress {
            next: self.next,
            listed: self.listed.iter().copied().collect(),
            delivered: self.delivered,
            ack_floor: self.ack_floor,
            pending: pending.map(|(seq, it)| (*seq, it.consumer_seq, it.delivered)).collect(),
            deliveries: self.deliveries.iter().map(|(seq, count)| (*seq, *count)).collect(),
            exhausted: self.exhausted.iter().copied().collect(),
        }
    }

    /// Restores persisted delivery state.
    pub(crate) fn restore(&mut self, progress: Progress) {
        self.next = progress.next;
        self.listed = progress.listed.into();
        self.charge_start_list();
        self.delivered = progress.delivered;
        self.ack_floor = progress.ack_floor;
        self.deliveries = progress.deliveries.into_iter().collect();
        self.exhausted = progress.exhausted.into_iter().collect();
        self.redeliveries.clear();
        self.due.clear();
        self.pending.clear();
        for (seq, consumer_seq, delivered) in progress.pending {
            let deliveries = self.deliveries.get(&seq).copied().unwrap_or(1);
            let due = delivered.saturating_add(self.ack_wait(deliveries));
            self.pending.insert(seq, Pending { consumer_seq, delivered, due });
            self.due.insert((due, seq));
        }
    }

    /// Applies a validated configuration.
    pub(crate) fn configure(&mut self, config: ConsumerConfig, messages: &MessageIndex) {
        let filters = config.filters();
        if config.rate_limit_bps != self.config.rate_limit_bps {
            // The remaining delay was computed for the old rate.
            (self.pace, self.delayed_until) = (Pace::default(), 0);
        }
        if *self.config != config {
            self.permit.resize(metadata_size(&config));
        }
        *self.config = config;
        if filters != self.filters {
            self.filters = filters;
            self.count_pending(messages);
        }
    }

    /// Restarts at `seq`, or after the ack floor if it is 0. Returns the new start sequence.
    pub(crate) fn reset(&mut self, seq: u64, messages: &MessageIndex) -> u64 {
        self.next = if seq > 0 { seq } else { self.ack_floor.stream_seq.saturating_add(1) };
        self.listed.clear();
        self.charge_start_list();
        self.pending.clear();
        self.due.clear();
        self.redeliveries.clear();
        self.deliveries.clear();
        self.exhausted.clear();
        self.delivered = SequencePair { stream_seq: self.next - 1, ..SequencePair::default() };
        self.ack_floor = self.delivered;
        self.count_pending(messages);
        self.next
    }

    pub(crate) fn matches(&self, subject: &[u8]) -> bool {
        self.filters.is_empty() || any_matches(&self.filters, subject)
    }

    /// Whether a pull request is waiting or a push subscriber is bound.
    pub(crate) fn has_demand(&self) -> bool {
        !self.waiting.is_empty() || self.push.as_ref().is_some_and(|push| push.is_bound)
    }

    /// Schedules delivery for the end of this turn.
    pub(crate) fn wake(&mut self, core: &mut Core, stream: u32, slot: usize) {
        if !self.is_ready {
            self.is_ready = true;
            core.ready.push((stream, u32::try_from(slot).expect("slots fit in u32")));
        }
    }

    /// The number of sequences in its [`Progress`].
    pub(crate) fn state_len(&self) -> usize {
        self.listed.len() + self.pending.len() + self.deliveries.len() + self.exhausted.len()
    }

    pub(crate) fn is_paused(&self, now: u64) -> bool {
        self.config.pause_until.0 > now
    }

    /// Whether interest or work queue retention must keep the message for this consumer.
    pub(crate) fn needs(&self, seq: u64, subject: &[u8]) -> bool {
        let is_open = seq >= self.next
            || self.pending.contains_key(&seq)
            || self.exhausted.contains(&seq)
            || self.listed.binary_search(&seq).is_ok();
        is_open && self.matches(subject)
    }

    /// Handles the removal of a matching message. Returns whether it was unacknowledged, in which
    /// case delivery may resume.
    pub(crate) fn on_removed(&mut self, seq: u64) -> bool {
        if let Ok(index) = self.listed.binary_search(&seq) {
            self.listed.remove(index);
            self.charge_start_list();
            self.num_pending = self.num_pending.saturating_sub(1);
            return false;
        }
        if seq >= self.next {
            self.num_pending = self.num_pending.saturating_sub(1);
            return false;
        }
        self.mark_acked(seq)
    }

    /// Handles a purge of the whole stream.
    pub(crate) fn on_purged(&mut self) {
        let open: Vec<u64> = self.pending.keys().chain(&self.exhausted).copied().collect();
        for seq in open {
            self.mark_acked(seq);
        }
        self.listed.clear();
        self.charge_start_list();
        self.num_pending = 0;
    }

    /// Skips a corrupt message.
    pub(crate) fn skip(&mut self, seq: u64) {
        let is_new = seq >= self.next;
        self.on_removed(seq);
        if is_new {
            self.next = seq + 1;
        }
    }

    /// Drops the state of messages that are no longer in the stream, after recovery or a restore.
    pub(crate) fn drop_missing(&mut self, messages: &MessageIndex) {
        let open = self.pending.keys().chain(&self.exhausted).copied();
        let missing: Vec<u64> = open.filter(|seq| !messages.contains(*seq)).collect();
        for seq in missing {
            self.mark_acked(seq);
        }
        self.listed.retain(|seq| messages.contains(*seq));
        self.charge_start_list();
    }

    /// Selects the next message. Redeliveries have priority.
    pub(crate) fn pick(&mut self, messages: &MessageIndex) -> Pick {
        while let Some(seq) = self.redeliveries.first().copied() {
            let Some(stored) = messages.get(seq) else {
                self.mark_acked(seq);
                continue;
            };
            let before = self.deliveries.get(&seq).copied().unwrap_or(1);
            let max = u32::try_from(self.config.max_deliver).unwrap_or(u32::MAX);
            if before >= max {
                self.exhaust(seq);
                return Pick::Exhausted { seq, deliveries: before };
            }
            return Pick::Message { seq, deliveries: before.saturating_add(1), stored };
        }
        if self.num_pending == 0 && self.next <= messages.last_seq {
            // No remaining message matches.
            self.next = messages.last_seq + 1;
            self.delivered.stream_seq = messages.last_seq;
        }
        if self.is_full() || self.num_pending == 0 {
            return Pick::Nothing;
        }
        let next = match self.listed.front() {
            Some(seq) => messages.get(*seq).map(|stored| (*seq, stored)),
            None => messages.next_matching(self.next, &self.filters),
        };
        match next {
            Some((seq, stored)) => Pick::Message { seq, deliveries: 1, stored },
            None => Pick::Nothing,
        }
    }

    /// Stops redelivering a message. It can still be acknowledged.
    fn exhaust(&mut self, seq: u64) {
        self.pending.remove(&seq);
        self.redeliveries.remove(&seq);
        self.exhausted.insert(seq);
    }

    /// Advances both the cursor and the ack floor, when replaying a consumer without acks.
    pub(crate) fn advance_to(&mut self, seq: u64, consumer_seq: u64, now: u64) {
        while self.listed.front().is_some_and(|listed| *listed <= seq) {
            self.listed.pop_front();
            self.charge_start_list();
        }
        self.next = self.next.max(seq.saturating_add(1));
        self.delivered = SequencePair { consumer_seq, stream_seq: seq, last_active: Stamp(now) };
        self.ack_floor = self.delivered;
    }

    /// Records a delivery and starts its ack wait.
    pub(crate) fn record_delivery(&mut self, seq: u64, deliveries: u32, now: u64) {
        self.delivered.consumer_seq = self.delivered.consumer_seq.saturating_add(1);
        self.delivered.last_active = Stamp(now);
        let consumer_seq = self.delivered.consumer_seq;
        if deliveries == 1 {
            if self.listed.front() == Some(&seq) {
                self.listed.pop_front();
                self.charge_start_list();
            } else {
                self.next = seq.saturating_add(1);
            }
            self.delivered.stream_seq = seq;
            self.num_pending = self.num_pending.saturating_sub(1);
        } else {
            self.redeliveries.remove(&seq);
            self.deliveries.insert(seq, deliveries);
        }
        if self.config.ack_policy == AckPolicy::None {
            self.ack_floor = self.delivered;
            return;
        }
        let due = now.saturating_add(self.ack_wait(deliveries));
        let pending = Pending { consumer_seq, delivered: now, due };
        let entry = self.pending.entry(seq).or_insert(pending);
        (entry.delivered, entry.due) = (now, due);
        self.due.insert((due, seq));
    }

    fn ack_wait(&self, deliveries: u32) -> u64 {
        if self.config.ack_policy == AckPolicy::FlowControl {
            return u64::MAX;
        }
        let index = (deliveries as usize).saturating_sub(1);
        let backoff = &self.config.backoff;
        let wait = backoff.get(index).or_else(|| backoff.last()).unwrap_or(&self.config.ack_wait);
        wait.unsigned_abs()
    }

    /// Marks a message as acknowledged. Returns whether it was outstanding.
    pub(crate) fn mark_acked(&mut self, seq: u64) -> bool {
        self.deliveries.remove(&seq);
        let was_exhausted = self.exhausted.remove(&seq);
        let Some(pending) = self.pending.remove(&seq) else { return was_exhausted };
        self.due.remove(&(pending.due, seq));
        self.redeliveries.remove(&seq);
        if self.pending.is_empty() {
            let last_active = self.ack_floor.last_active;
            self.ack_floor = SequencePair { last_active, ..self.delivered };
        } else if pending.consumer_seq == self.ack_floor.consumer_seq.saturating_add(1)
            && let Some((next, open)) = self.pending.first_key_value()
        {
            self.ack_floor.consumer_seq = open.consumer_seq.saturating_sub(1);
            self.ack_floor.stream_seq = next.saturating_sub(1);
        }
        true
    }

    /// Whether `max_ack_pending` is reached.
    pub(crate) fn is_full(&self) -> bool {
        usize::try_from(self.config.max_ack_pending)
            .is_ok_and(|max| max > 0 && self.pending.len() >= max)
    }

    /// Acknowledges all pending messages up to `seq`, and returns their sequences.
    pub(crate) fn ack_up_to(&mut self, seq: u64) -> Vec<u64> {
        let open: Vec<u64> = self.pending.range(..=seq).map(|(seq, _)| *seq).collect();
        for seq in &open {
            self.mark_acked(*seq);
        }
        open
    }

    /// Schedules a redelivery after `delay` nanoseconds.
    pub(crate) fn schedule_redelivery(&mut self, seq: u64, now: u64, delay: u64) {
        let Some(pending) = self.pending.get_mut(&seq) else { return };
        self.due.remove(&(pending.due, seq));
        if delay == 0 {
            pending.due = 0;
            self.redeliveries.insert(seq);
        } else {
            self.redeliveries.remove(&seq);
            pending.due = now.saturating_add(delay);
            self.due.insert((pending.due, seq));
        }
    }

    /// Restarts a message's ack wait.
    pub(crate) fn restart_ack_wait(&mut self, seq: u64, now: u64) {
        let deliveries = self.deliveries.get(&seq).copied().unwrap_or(1);
        self.schedule_redelivery(seq, now, self.ack_wait(deliveries).max(1));
    }

    /// Queues the messages whose ack wait has expired for redelivery.
    pub(crate) fn expire_acks(&mut self, now: u64) {
        while let Some((at, seq)) = self.due.first().copied()
            && at <= now
        {
            self.due.pop_first();
            if let Some(pending) = self.pending.get_mut(&seq) {
                pending.due = 0;
                self.redeliveries.insert(seq);
            }
        }
    }

    /// The earliest ack deadline.
    pub(crate) fn next_ack_deadline(&self) -> Option<u64> {
        self.due.first().map(|(at, _)| *at)
    }

    /// The latest ack deadline, or 0.
    pub(crate) fn last_ack_deadline(&self) -> u64 {
        self.due.last().map_or(0, |(at, _)| *at)
    }

    /// The number of undelivered messages plus queued redeliveries.
    pub(crate) fn available(&self) -> u64 {
        self.num_pending + self.redeliveries.len() as u64
    }

    /// Appends the acknowledgement subject of the next delivery.
    pub(crate) fn write_ack_subject(
        &self,
        out: &mut Vec<u8>,
        seq: u64,
        stored: &Stored,
        deliveries: u32,
    ) {
        let decimal = crate::proto::encode::decimal;
        out.extend_from_slice(&self.ack_prefix);
        decimal(out, deliveries.into());
        let is_new = u64::from(deliveries == 1);
        let numbers = [
            seq,
            self.delivered.consumer_seq.saturating_add(1),
            stored.time,
            self.num_pending.saturating_sub(is_new),
        ];
        for number in numbers {
            out.push(b'.');
            decimal(out, number);
        }
    }

    pub(crate) fn timer_key(&self, stream: u32) -> Timer {
        Timer::Consumer { stream, consumer: self.slot, id: self.id }
    }
}
