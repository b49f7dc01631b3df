//! Fair scheduling of a turn's work among connections.
//!
//! A turn does a bounded amount of [`work`](base::work), which bounds the latency of every
//! connection. Input beyond a session's share stays unparsed, and the session joins the run queue.
//!
//! A turn serves small reads in arrival order, each up to a quarter of the budget; then the run
//! queue; then new bulk input. The latter two get at least half a budget. While low-rate
//! connections are active, a [`BulkLimit`] caps each of these, and teardowns and mailboxes too.
//! After low-rate input or deliveries, the turn flushes first and leaves the rest to the next turn,
//! which starts immediately.
//!
//! Invariant: a session's operations run in order, and the head of the run queue advances by at
//! least one operation.

use std::collections::VecDeque;

use base::ids::ConnSlot;
use base::work;
use conn::{PauseReason, Publisher, ReadState, Timer};
use ring::{Lease, Token};

use super::bulk_limit::{BulkLimit, SHORT_WORK};
use crate::Engine;

/// The remaining budget of a turn, and the run queue.
pub(crate) struct Budget {
    /// Work that this turn may still do.
    left: u64,
    /// The part of it that one session may use.
    share: u64,
    /// The current session stops when `left` falls to this.
    stop_at: u64,
    /// Work spent on subscription changes in this turn.
    changes: u64,
    /// The run queue, oldest first.
    waiting: VecDeque<Token>,
    /// Bulk input received in this turn.
    chunks: Vec<(Token, Lease)>,
    /// Messages that had been delivered when the turn began.
    delivered_before: u64,
    /// The previous turn deferred its bulk work.
    has_yielded: bool,
    /// A low-rate connection had input in this turn.
    has_low_rate_input: bool,
    /// Shortens turns while low-rate connections are active.
    pub(crate) bulk_limit: BulkLimit,
}

/// The initial capacity for bulk chunks: the ring's number of bulk buffers.
const CHUNKS_CAPACITY: usize = 16;
/// A small read gets the turn's budget divided by this.
const SMALL_READ_DIVISOR: u64 = 4;

impl Budget {
    pub(crate) fn new() -> Self {
        Self {
            left: 0,
            share: 0,
            stop_at: 0,
            changes: 0,
            waiting: VecDeque::with_capacity(CHUNKS_CAPACITY),
            chunks: Vec::with_capacity(CHUNKS_CAPACITY),
            delivered_before: 0,
            has_yielded: false,
            has_low_rate_input: false,
            bulk_limit: BulkLimit::default(),
        }
    }

    /// Starts a turn. Returns how many subscriptions teardown may remove first: at least as many as
    /// the previous turn changed, so that teardown keeps up.
    pub(crate) fn begin_turn(&mut self, work: u64, bulk_work: u64, delivered: u64) -> u64 {
        self.has_low_rate_input = false;
        // Simulated shards share a thread.
        work::take_incurred();
        self.delivered_before = delivered;
        let changes = std::mem::take(&mut self.changes);
        (self.left, self.share) = (work, bulk_work.min(work / SMALL_READ_DIVISOR));
        (bulk_work / 2).max(changes).max(1).div_ceil(work::CHANGE)
    }

    /// Whether no session waits for another turn.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Counts work that was done.
    pub(crate) const fn spend(&mut self, work: u64) {
        self.left = self.left.saturating_sub(work);
    }

    /// Counts a change of interest.
    pub(crate) const fn spend_change(&mut self) {
        self.changes += work::CHANGE;
        self.spend(work::CHANGE);
    }

    /// Whether the current session has had its share.
    const fn is_share_used(&self) -> bool {
        self.left <= self.stop_at
    }

    /// Whether the turn's budget is spent.
    pub(crate) const fn is_turn_over(&self) -> bool {
        self.left == 0
    }

    /// The number of messages of this cost that the current session's share allows; one at least.
    pub(crate) fn messages(&self, work: u64) -> usize {
        let left = self.left.saturating_sub(self.stop_at);
        usize::try_from(left / work.max(1)).unwrap_or(usize::MAX).max(1)
    }

    /// The number of changes of interest that the rest of the turn allows; one at least.
    pub(crate) fn changes(&self) -> u64 {
        (self.left / work::CHANGE).max(1)
    }

    /// Starts a session's share.
    pub(crate) const fn begin_session(&mut self) {
        self.stop_at = self.left.saturating_sub(self.share);
    }

    /// Starts a share of the given size.
    pub(crate) const fn begin_part(&mut self, work: u64) {
        self.stop_at = self.left.saturating_sub(work);
    }

    /// Postpones a bulk chunk until the small reads are processed.
    pub(crate) fn postpone(&mut self, token: Token, bytes: Lease) {
        self.chunks.push((token, bytes));
    }

    /// Whether a connection has a postponed chunk.
    pub(crate) fn is_postponed(&self, token: Token) -> bool {
        self.chunks.iter().any(|(other, _)| *other == token)
    }
}

impl Engine {
    /// Charges the router's delivery work. Returns whether the current share is spent.
    pub(crate) fn is_share_used(&mut self) -> bool {
        self.budget.spend(std::mem::take(&mut self.router.work) + work::take_incurred());
        self.budget.is_share_used()
    }

    /// The most work that bulk traffic may do in this turn.
    pub(crate) fn bulk_work(&self) -> u64 {
        self.budget.bulk_limit.work(self.now, self.options.work_per_turn)
    }

    /// Records a receive of `len` bytes, from which the connection's rate is judged.
    pub(crate) fn note_receive(&mut self, token: Token, len: usize) {
        if self.links.is_live(token)
            && let Some(publisher) = self.sessions.publisher_mut(ConnSlot::of(token))
        {
            self.budget.has_low_rate_input |=
                self.budget.bulk_limit.note_input(self.now, len, &mut publisher.bulk_until);
        }
    }

    /// Adds a session to the run queue.
    pub(crate) fn await_turn(&mut self, slot: ConnSlot) {
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            publisher.state = ReadState::AwaitsTurn;
            self.budget.waiting.push_back(self.links.token(slot));
        }
    }

    /// Starts a client's cooldown if matching its last message took more than a short turn.
    #[inline]
    pub(crate) fn pause_if_expensive(&mut self, slot: ConnSlot) {
        let work = self.router.load.excess_work;
        if work > SHORT_WORK
            && let Some(client) = self.sessions.get_mut(slot)
            && !client.is_paused()
            && !client.kind.profile().is_multiplexed
            && let Some(until) = self.budget.bulk_limit.start_cooldown(self.now, work)
        {
            client.publisher.pause(PauseReason::Cooldown(until));
            self.timers.schedule(until, self.links.token(slot), Timer::Cooldown);
        }
    }

    /// Resumes a client whose cooldown has ended.
    pub(crate) fn on_cooldown_end(&mut self, slot: ConnSlot) {
        let reason = self.sessions.publisher(slot).and_then(Publisher::pause_reason);
        if matches!(reason, Some(PauseReason::Cooldown(until)) if *until <= self.now) {
            self.resume(slot);
        }
    }

    /// Whether this turn has delivered messages.
    pub(crate) const fn has_delivered(&self) -> bool {
        self.counters.out_msgs != self.budget.delivered_before
    }

    /// Whether to defer bulk input and JetStream, so that pending deliveries are flushed first.
    /// Never true twice in a row.
    pub(crate) fn should_yield(&mut self) -> bool {
        let has_bulk = !self.budget.is_empty() || !self.budget.chunks.is_empty();
        let has_long_work =
            has_bulk || self.jetstream_host.has_messages(&self.backpressure.full_routes);
        let is_urgent = self.has_delivered() || (has_bulk && self.budget.has_low_rate_input);
        let should_yield = has_long_work && !self.budget.has_yielded && is_urgent;
        self.budget.has_yielded = should_yield;
        if should_yield {
            self.defer_bulk();
        }
        should_yield
    }

    /// Moves this turn's bulk input to the run queue, copying it to release the ring's buffers.
    fn defer_bulk(&mut self) {
        self.budget.left = 0;
        let mut chunks = std::mem::take(&mut self.budget.chunks);
        for (token, bytes) in chunks.drain(..) {
            self.received(token, &bytes);
            drop(bytes);
            if self.links.is_live(token) && self.links.is_open(ConnSlot::of(token)) {
                self.arm_unless_paused(ConnSlot::of(token));
            }
        }
        self.budget.chunks = chunks;
    }

    /// Serves the run queue, then this turn's bulk input.
    pub(crate) fn serve_waiting(&mut self) {
        let (work, bulk_work) = (self.options.work_per_turn, self.bulk_work());
        self.budget.left = self.budget.left.max(work / 2).min(bulk_work).max(1);
        let dirty_before = self.links.dirty_count();
        let mut chunks = std::mem::take(&mut self.budget.chunks);
        let queued = self.budget.waiting.len();
        let all = queued + chunks.len();
        for at in 0..queued {
            if self.budget.is_turn_over() {
                break;
            }
            let Some(token) = self.budget.waiting.pop_front() else { break };
            if self.links.is_live(token) {
                self.budget.share = self.budget.left / (all - at) as u64;
                self.resume(ConnSlot::of(token));
            }
        }
        let bulk = chunks.len();
        for (at, (token, bytes)) in chunks.drain(..).enumerate() {
            self.budget.share = self.budget.left / (bulk - at) as u64;
            self.received(token, &bytes);
            let len = bytes.len();
            drop(bytes);
            if self.links.is_live(token) && self.links.is_open(ConnSlot::of(token)) {
                self.size_next_receive(ConnSlot::of(token), len);
                self.arm_unless_paused(ConnSlot::of(token));
            }
        }
        self.budget.chunks = chunks;
        self.budget.share = bulk_work.min(work / SMALL_READ_DIVISOR);
        self.budget.bulk_limit.note_sockets(all + self.links.dirty_count() - dirty_before);
        self.budget.bulk_limit.end_turn();
    }

    /// Adapts the receive size to what the session's share could process.
    fn size_next_receive(&mut self, slot: ConnSlot, len: usize) {
        let awaits_turn = |it: &&Publisher| matches!(it.state, ReadState::AwaitsTurn);
        let publisher = self.sessions.publisher(slot).filter(awaits_turn);
        let rest = publisher.map_or(0, |publisher| publisher.input.buffered());
        if let Some(link) = self.links.at_mut(slot) {
            link.receive_mode = link.receive_mode.adapted(len, rest);
        }
    }
}
