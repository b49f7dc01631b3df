//! Consumer state: the stream cursor, unacknowledged messages and waiting pull requests.
//!
//! Invariants: an unacknowledged message is in `pending`, and either in `due` with its ack deadline
//! or in `redeliveries`, which a failed disk empties. `num_pending` counts the matching messages
//! that were never delivered.

pub(super) mod acks;
pub(super) mod config;
pub(super) mod dead_letter;
pub(super) mod deliver;
mod disconnect;
pub(super) mod handover;
pub(super) mod held;
mod keys;
pub(super) mod lifecycle;
pub(super) mod options;
pub(super) mod pacing;
pub(super) mod persist;
pub(super) mod pull;
pub(super) mod push;
pub(super) mod redrive;
mod relay;
pub(super) mod seek;
pub(super) mod sourcing;
pub(super) mod state;
pub(super) mod table;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_ring::Clocks;
use ringmesh_storage::{Meta, Scan};
use serde::{Deserialize, Serialize};

use self::acks::Terminated;
use self::config::ConsumerConfig;
use self::dead_letter::DeadLetters;
use self::handover::Inboxes;
use self::held::Window;
use self::keys::Keys;
use self::options::Options;
use self::pacing::Pace;
use self::persist::Persistence;
use self::pull::{Pin, Pull};
use self::push::Push;
use self::state::{Pending, Progress};
use super::core::{Core, Timer};
use super::json::Stamp;
use super::outbox::Position;
use super::quotas::{Permit, Resource};
use super::stream::bodies::{Evicted, Parked};
use super::stream::messages::Messages;
use super::stream::scan::SEARCH_EFFORT_MAX;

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

/// A push or pull consumer.
pub(crate) struct Consumer {
    /// Its slot in the stream's consumer table.
    pub(crate) slot: u32,
    pub(crate) id: u32,
    pub(crate) name: Rc<str>,
    pub(crate) config: Box<ConsumerConfig>,
    /// The parsed form of the `ringmesh.` keys in `config.metadata`.
    pub(crate) options: Options,
    pub(crate) created: u64,
    /// Subject filters, sorted; empty if it receives everything.
    pub(crate) filters: Vec<Box<[u8]>>,
    /// The lowest stream sequence that has not been considered for delivery.
    pub(crate) next: u64,
    /// Where `next` was before a new message moved it without demand. A new filter resumes here.
    skipped_from: Option<u64>,
    /// For `last_per_subject`: sequences below `next` that are delivered first.
    listed: BTreeSet<u64>,
    pub(crate) delivered: SequencePair,
    pub(crate) ack_floor: SequencePair,
    pub(crate) pending: BTreeMap<u64, Pending>,
    due: BTreeSet<(u64, u64)>,
    redeliveries: BTreeSet<u64>,
    /// Delivery counts of redelivered messages.
    pub(crate) deliveries: BTreeMap<u64, u32>,
    /// Unacknowledged messages that reached `max_deliver`.
    exhausted: BTreeSet<u64>,
    /// `None` unless it orders by key.
    keys: Option<Box<Keys>>,
    /// `None` unless it has, or has had, the option for dead letters.
    dead_letters: Option<Box<DeadLetters>>,
    /// Unacknowledged messages that the stream has removed, until their advisories are sent.
    terminated: Vec<Terminated>,
    pub(crate) num_pending: u64,
    /// False until `num_pending` has been computed for the first time.
    is_counted: bool,
    /// The message at its cursor, which a limit has evicted before it could be delivered.
    pub(crate) evicted: Option<Rc<Evicted>>,
    /// A message that it had yet to deliver was removed since its last delivery.
    has_passed_removal: bool,
    /// Waiting pull requests.
    pub(crate) waiting: VecDeque<Pull>,
    pub(crate) pins: Vec<Pin>,
    inboxes: Inboxes,
    window: Window,
    pub(crate) announcement: Announcement,
    pub(crate) push: Option<Box<Push>>,
    /// `$JS.ACK.<stream>.<consumer>.`
    pub(crate) ack_prefix: Box<[u8]>,
    pub(crate) subscriptions: Vec<SubscriptionId>,
    /// `None` if its state is not persisted.
    pub(crate) persistence: Option<Persistence>,
    pub(crate) is_ready: bool,
    pub(crate) parked: Parked,
    /// The time of its last activity.
    pub(crate) active_at: u64,
    /// The advisory for the end of its pause has not been sent yet.
    pub(crate) was_paused: bool,
    /// Delivery is delayed until then, by a slow subscriber or by pacing.
    pub(crate) delayed_until: u64,
    pub(crate) pace: Pace,
    /// Covers its definition.
    pub(crate) permit: Permit,
    /// Covers `listed`.
    pub(crate) start_list_permit: Permit,
    /// The last search of the consumer table that found it.
    last_search: u64,
}

/// The state of the response to a consumer's creation, which precedes its first delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Announcement {
    /// The response will be in the stream's outbox, or sent, when the consumer is first served.
    Due,
    /// The response is in the stream's outbox, before this position.
    Held(Position),
    /// The response returns through the shard that forwarded the request, on another path than the
    /// deliveries. That shard has yet to confirm that it has published it.
    Relayed,
    Sent,
}

/// The choice of what to deliver next.
#[derive(Debug)]
pub(crate) enum Pick {
    /// A message, with a delivery count that includes this delivery.
    Message { seq: u64, deliveries: u32, stored: Meta },
    /// A message that has reached `max_deliver`.
    Exhausted { seq: u64 },
    /// A message that is due for redelivery, but was evicted before its first delivery.
    Removed { seq: u64 },
    /// The cursor has passed messages that do not match or are gone. There are more to search.
    Skipped,
    /// The remaining messages wait for their keys.
    Blocked,
    /// Nothing can be delivered now.
    Nothing,
}

/// The memory of an entry of a start list, in bytes.
const LISTED_BYTES: usize = 16;

impl Consumer {
    /// A consumer without a slot and without a position.
    pub(crate) fn new(
        core: &Core,
        stream: &str,
        id: u32,
        name: &str,
        config: ConsumerConfig,
        permit: Permit,
    ) -> Self {
        let options = Options::of(&config);
        Self {
            slot: 0,
            id,
            name: name.into(),
            filters: config.filters(),
            created: core.date(),
            next: 1,
            skipped_from: None,
            listed: BTreeSet::new(),
            delivered: SequencePair::default(),
            ack_floor: SequencePair::default(),
            pending: BTreeMap::new(),
            due: BTreeSet::new(),
            redeliveries: BTreeSet::new(),
            deliveries: BTreeMap::new(),
            exhausted: BTreeSet::new(),
            keys: options.order_by.map(|order_by| Box::new(Keys::new(order_by, &permit))),
            dead_letters: None,
            options,
            terminated: Vec::new(),
            num_pending: 0,
            is_counted: false,
            evicted: None,
            has_passed_removal: false,
            waiting: VecDeque::new(),
            pins: Vec::new(),
            inboxes: Inboxes::default(),
            window: Window::default(),
            announcement: Announcement::Sent,
            push: config.is_push().then(Box::default),
            ack_prefix: format!("$JS.ACK.{stream}.{name}.").into_bytes().into(),
            subscriptions: Vec::new(),
            persistence: None,
            is_ready: false,
            parked: Parked::default(),
            active_at: core.now,
            was_paused: false,
            delayed_until: 0,
            pace: Pace::default(),
            start_list_permit: permit.sibling(Resource::StartListBytes),
            permit,
            last_search: 0,
            config: Box::new(config),
        }
    }

    fn charge_start_list(&mut self) {
        self.start_list_permit.resize(self.listed.len() * LISTED_BYTES);
    }

    /// Applies a validated configuration, except for its filters.
    fn configure(&mut self, config: ConsumerConfig) {
        self.permit.resize(config.memory_size());
        self.evicted = None;
        let options_before = std::mem::replace(&mut self.options, Options::of(&config));
        let before = std::mem::replace(&mut *self.config, config);
        if before.rate_limit_bps != self.config.rate_limit_bps {
            // The remaining delay was computed for the old rate.
            (self.pace, self.delayed_until) = (Pace::default(), 0);
        }
        if before.ack_wait != self.config.ack_wait || before.backoff != self.config.backoff {
            self.recompute_deadlines();
        }
        if options_before.dead_letter != self.options.dead_letter {
            self.dead_letters_mut().retry_all();
        }
        if self.options.dead_letter.is_some() {
            self.requeue_redeliveries();
        }
    }

    /// Restarts at `seq`, or after the ack floor if it is 0. Returns the new start sequence. The
    /// caller must recompute `num_pending`.
    pub(crate) fn reset(&mut self, seq: u64, clocks: Clocks) -> u64 {
        let next = if seq > 0 { seq } else { self.ack_floor.stream_seq.saturating_add(1) };
        let start = SequencePair { stream_seq: next - 1, ..SequencePair::default() };
        let progress = Progress { next, delivered: start, ack_floor: start, ..Progress::default() };
        self.restore(progress, clocks);
        self.reset_flow_control();
        next
    }

    /// Whether a pull request is waiting or a push subscriber is bound.
    pub(crate) fn has_demand(&self) -> bool {
        !self.waiting.is_empty() || self.push.as_ref().is_some_and(|push| push.is_bound)
    }

    /// Schedules delivery for the end of this turn.
    pub(crate) fn wake(&mut self, core: &mut Core, stream: u32) {
        if !self.is_ready {
            self.is_ready = true;
            core.ready.push((stream, self.slot));
        }
    }

    /// Whether it has work that does not wait for a pull request or a subscriber.
    pub(crate) fn has_own_work(&self, now: u64) -> bool {
        self.keys.as_ref().is_some_and(|keys| keys.has_searches())
            || self.dead_letters.as_ref().is_some_and(|dead| dead.next_due(now).is_some())
    }

    pub(crate) fn is_paused(&self, date: u64) -> bool {
        self.config.pause_until.0 > date
    }

    /// Whether interest or work queue retention must keep a matching message for this consumer.
    pub(crate) fn needs(&self, seq: u64, subject: &[u8]) -> bool {
        seq >= self.undelivered_from(subject)
            || self.pending.contains_key(&seq)
            || self.exhausted.contains(&seq)
            || self.listed.contains(&seq)
    }

    /// Handles a new matching message.
    pub(crate) fn on_stored(&mut self, seq: u64) {
        if seq >= self.next {
            if self.is_counted && self.num_pending == 0 {
                // Nothing before it matches, which saves a search.
                self.skipped_from.get_or_insert(self.next);
                self.next = seq;
            }
            self.num_pending += 1;
        }
    }

    /// Handles the removal of a matching message. Returns whether it was unacknowledged, in which
    /// case delivery may resume.
    pub(crate) fn on_removed(&mut self, seq: u64, subject: &[u8]) -> bool {
        if self.listed.remove(&seq) {
            self.charge_start_list();
        } else if seq < self.next
            && !self.keys.as_mut().is_some_and(|keys| keys.on_removed(seq, subject))
        {
            return self.mark_acked(seq);
        }
        self.num_pending = self.num_pending.saturating_sub(1);
        self.has_passed_removal = true;
        false
    }

    /// Handles a purge of the whole stream.
    pub(crate) fn on_purged(&mut self, core: &Core) {
        let open: Vec<u64> = self.pending.keys().chain(&self.exhausted).copied().collect();
        for seq in open {
            self.mark_acked(seq);
            self.log_removed(core, seq);
        }
        self.listed.clear();
        self.charge_start_list();
        self.has_passed_removal |= self.num_pending > 0;
        (self.num_pending, self.evicted) = (0, None);
    }

    /// Whether every matching message is acknowledged or gone.
    pub(crate) fn is_drained(&self) -> bool {
        self.num_pending == 0 && self.pending.is_empty() && self.exhausted.is_empty()
    }

    /// Skips a corrupt message.
    pub(crate) fn skip(&mut self, seq: u64, subject: &[u8]) {
        self.on_removed(seq, subject);
        self.next = self.next.max(seq + 1);
    }

    /// Selects the next message. Redeliveries have priority.
    pub(crate) fn pick(
        &mut self,
        core: &mut Core,
        messages: &Messages,
    ) -> Result<Pick, ringmesh_storage::Pending> {
        self.skipped_from = None;
        if let Some(seq) = self.redeliveries.first().copied() {
            let Some(stored) = messages.get(seq)? else {
                self.mark_acked(seq);
                return Ok(Pick::Removed { seq });
            };
            if self.has_reached_max_deliver(seq) {
                return Ok(Pick::Exhausted { seq });
            }
            return Ok(Pick::Message { seq, deliveries: self.delivery_count(seq) + 1, stored });
        }
        if self.num_pending == 0 {
            // No remaining message matches.
            self.next = self.next.max(messages.last_seq() + 1);
            return Ok(Pick::Nothing);
        }
        if self.is_full() {
            return Ok(Pick::Nothing);
        }
        if self.keys.is_some() {
            return self.pick_by_key(core, messages);
        }
        if let Some(seq) = self.listed.first().copied() {
            let Some(stored) = messages.get(seq)? else {
                // After a filter update, the consumer is not notified of every removal.
                self.on_removed(seq, b"");
                return Ok(Pick::Skipped);
            };
            return Ok(Pick::Message { seq, deliveries: 1, stored });
        }
        // The cursor keeps the progress of the search, in case the delivery has to wait.
        let (next, pick) = match messages.search(self.next, &self.filters, SEARCH_EFFORT_MAX) {
            Scan::Found(stored) => {
                (stored.seq, Ok(Pick::Message { seq: stored.seq, deliveries: 1, stored }))
            }
            Scan::Paused(next) => (next, Ok(Pick::Skipped)),
            Scan::Pending(next) => (next, Err(ringmesh_storage::Pending::UNSPECIFIED)),
            Scan::End => (self.next, Ok(Pick::Nothing)),
        };
        self.next = next;
        pick
    }

    /// Whether `max_ack_pending` is reached.
    pub(crate) fn is_full(&self) -> bool {
        usize::try_from(self.config.max_ack_pending)
            .is_ok_and(|max| max > 0 && self.pending.len() >= max)
    }

    /// The unacknowledged messages that a cumulative acknowledgement of `seq` covers.
    pub(crate) fn unacked_up_to(&self, seq: u64) -> Vec<u64> {
        let pending = self.pending.range(..=seq).map(|(seq, _)| seq);
        self.exhausted.range(..=seq).chain(pending).copied().collect()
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

    /// Appends the acknowledgement subject of the next delivery, after which `left` messages
    /// remain.
    pub(crate) fn write_ack_subject(
        &self,
        out: &mut Vec<u8>,
        stored: &Meta,
        deliveries: u32,
        left: u64,
    ) {
        let decimal = ringmesh_proto::encode::decimal;
        out.extend_from_slice(&self.ack_prefix);
        decimal(out, deliveries.into());
        let numbers =
            [stored.seq, self.delivered.consumer_seq.saturating_add(1), stored.time, left];
        for number in numbers {
            out.push(b'.');
            decimal(out, number);
        }
    }

    pub(crate) fn timer_key(&self, stream: u32) -> Timer {
        Timer::Consumer { stream, consumer: self.slot, id: self.id }
    }
}
