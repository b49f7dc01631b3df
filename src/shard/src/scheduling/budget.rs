//! Fair scheduling of a turn's work among connections.
//!
//! Output is sent only at the end of a turn. If one publisher's megabyte of input were always
//! executed in full, a small request in the same turn would wait for all of it. So a turn has a
//! *budget* of [`work`], an estimate of CPU time, and each connection gets a *share* of the budget.
//! When a connection has used up its share, the rest of its input stays buffered, and the
//! connection joins the *run queue*.
//!
//! A turn serves input in this order:
//!
//! 1. Small reads, in the order of arrival. Each may use a quarter of the budget.
//! 2. The run queue.
//! 3. New *bulk* input: the large reads of connections that send a lot.
//!
//! Steps 2 and 3 together get at least half a budget, even if step 1 has used all of it.
//!
//! Two more rules protect low-rate connections, which care about latency. While any is active, a
//! [`BulkLimit`] lowers the amounts above. It also limits the other long jobs: teardowns,
//! mailboxes, JetStream, pages of monitoring reports and [connection churn](super::churn). And a
//! turn that has delivered messages or seen low-rate input by the end of step 1 *yields*: it
//! flushes at once, and leaves steps 2 and 3 to the next turn, which starts immediately and does
//! not yield.
//!
//! A *chunk* is the buffer of one bulk read.
//!
//! Invariant: a session's operations run in order, and the head of the run queue advances by at
//! least one operation.

use std::collections::VecDeque;
use std::time::Duration;

use ringmesh_base::work;
use ringmesh_ring::{RecvBuffer, Time, Token};

use super::bulk_limit::BulkLimit;

/// The remaining budget of a turn, and the run queue.
pub(crate) struct Budget {
    /// Work that this turn may still do.
    left: u64,
    /// Work that this turn has done, including the work that `left` does not limit.
    done: u64,
    /// The part of `left` that one session may use.
    share: u64,
    /// The current session stops when `left` falls to this.
    stop_at: u64,
    /// Work spent on subscription changes in this turn.
    changes: u64,
    /// The run queue, oldest first.
    waiting: VecDeque<Token>,
    /// Bulk input received in this turn.
    chunks: Vec<(Token, RecvBuffer)>,
    /// Messages that had been delivered when the turn began.
    delivered_before: u64,
    /// The previous turn deferred its bulk work.
    has_yielded: bool,
    /// A low-rate connection had input in this turn.
    has_low_rate_input: bool,
    /// Shortens turns while low-rate connections are active.
    bulk_limit: BulkLimit,
}

/// The initial capacity for bulk chunks: the ring's number of bulk buffers.
const CHUNKS_CAPACITY: usize = 16;
/// A small read gets the turn's budget divided by this.
const SMALL_READ_DIVISOR: u64 = 4;

impl Budget {
    pub(crate) fn new() -> Self {
        Self {
            left: 0,
            done: 0,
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

    /// Starts a turn. Returns how many subscriptions of closed connections may be removed first.
    ///
    /// That is at least as many subscriptions as the previous turn added or removed. Otherwise
    /// clients that connect, subscribe and leave could pile up subscriptions faster than we remove
    /// them.
    ///
    /// `work` is the turn's budget, and `bulk_work` is what the `BulkLimit` allows of it.
    /// `delivered` is the number of messages that the shard has delivered since it started.
    pub(crate) fn begin_turn(&mut self, work: u64, bulk_work: u64, delivered: u64) -> u64 {
        self.has_low_rate_input = false;
        // Code without access to the budget, such as subject matching, adds its work to a counter
        // of the thread. Reset that counter: in a simulation several shards share the thread, and
        // the count may be another shard's work.
        work::take_incurred();
        self.delivered_before = delivered;
        let changes = std::mem::take(&mut self.changes);
        self.left = work;
        self.done = work::TURN;
        self.share = bulk_work.min(work / SMALL_READ_DIVISOR);
        (bulk_work / 2).max(changes).max(1).div_ceil(work::CHANGE)
    }

    /// Whether no session waits for another turn.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Counts work that was done.
    pub(crate) const fn spend(&mut self, work: u64) {
        self.left = self.left.saturating_sub(work);
        self.record(work);
    }

    /// Counts work that takes nothing from the sessions' shares, such as a send.
    pub(crate) const fn record(&mut self, work: u64) {
        self.done = self.done.saturating_add(work);
    }

    /// The work of this turn so far.
    pub(crate) const fn done(&self) -> u64 {
        self.done
    }

    /// Counts a change of interest.
    pub(crate) const fn spend_change(&mut self) {
        self.changes += work::CHANGE;
        self.spend(work::CHANGE);
    }

    /// Whether the current session has had its share.
    pub(super) const fn is_share_used(&self) -> bool {
        self.left <= self.stop_at
    }

    /// Whether the turn's budget is spent.
    pub(crate) const fn is_turn_over(&self) -> bool {
        self.left == 0
    }

    /// How many messages that cost `work` each fit in the current session's share; at least one.
    pub(crate) fn messages(&self, work: u64) -> usize {
        let left = self.left.saturating_sub(self.stop_at);
        usize::try_from(left / work.max(1)).unwrap_or(usize::MAX).max(1)
    }

    /// How many changes of interest fit in the rest of the turn; at least one.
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
    pub(crate) fn postpone(&mut self, token: Token, bytes: RecvBuffer) {
        self.chunks.push((token, bytes));
    }

    /// Whether a connection has a postponed chunk.
    pub(crate) fn is_postponed(&self, token: Token) -> bool {
        self.chunks.iter().any(|(other, _)| *other == token)
    }

    /// The most work that bulk traffic may do in this turn, given the budget `work_per_turn` that
    /// applies while no low-rate connection is active.
    pub(crate) fn bulk_work(&self, now: Time, work_per_turn: u64) -> u64 {
        self.bulk_limit.work(now, work_per_turn)
    }

    /// Records `len` bytes from a connection. `bulk_until` is that connection's state, which this
    /// call updates: the time until which it counts as sending a lot.
    pub(crate) fn note_receive(&mut self, now: Time, len: usize, bulk_until: &mut Time) {
        self.has_low_rate_input |= self.bulk_limit.note_input(now, len, bulk_until);
    }

    /// Like `note_receive`, for a batch of messages from other shards. All mailboxes together count
    /// as one sender, whose state is `bulk_until`.
    pub(crate) fn note_batch(&mut self, now: Time, weight: usize, bulk_until: &mut Time) {
        self.bulk_limit.note_input(now, weight, bulk_until);
    }

    /// Counts sockets that bulk work has read from or queued output on.
    pub(crate) const fn note_bulk_sockets(&mut self, count: usize) {
        self.bulk_limit.note_sockets(count);
    }

    /// Records how long the turn has taken.
    pub(crate) fn note_turn_length(&mut self, length: Duration) {
        self.bulk_limit.correct_cooldown(length);
    }

    /// Charges a message whose matching took `work`. Returns the time until which its publisher
    /// must pause, if it must. See `bulk_limit`.
    pub(super) fn start_cooldown(&mut self, now: Time, work: u64) -> Option<Time> {
        self.bulk_limit.start_cooldown(now, work)
    }

    /// Adds a session to the run queue.
    pub(super) fn enqueue(&mut self, token: Token) {
        self.waiting.push_back(token);
    }

    /// Whether this turn has delivered messages, given the shard's count so far.
    pub(crate) const fn has_delivered(&self, delivered: u64) -> bool {
        delivered != self.delivered_before
    }

    /// Whether to defer bulk input and JetStream, so that pending deliveries are flushed first. If
    /// so, this sets the remaining budget to 0. Never true twice in a row.
    pub(super) fn should_yield(&mut self, has_other_work: bool, delivered: u64) -> bool {
        let has_bulk = !self.waiting.is_empty() || !self.chunks.is_empty();
        let is_urgent = self.has_delivered(delivered) || (has_bulk && self.has_low_rate_input);
        self.has_yielded = (has_bulk || has_other_work) && is_urgent && !self.has_yielded;
        if self.has_yielded {
            self.left = 0;
        }
        self.has_yielded
    }

    /// Takes this turn's bulk input. The caller returns the emptied vector to
    /// [`recycle`](Self::recycle).
    pub(super) fn take_chunks(&mut self) -> Vec<(Token, RecvBuffer)> {
        std::mem::take(&mut self.chunks)
    }

    pub(super) fn recycle(&mut self, chunks: Vec<(Token, RecvBuffer)>) {
        self.chunks = chunks;
    }

    /// Starts the bulk part of a turn. Returns the length of the run queue.
    pub(super) fn begin_bulk(&mut self, work: u64, bulk_work: u64) -> usize {
        self.left = self.left.max(work / 2).min(bulk_work).max(1);
        self.waiting.len()
    }

    /// Removes the head of the run queue, unless the turn's budget is spent.
    pub(super) fn next_waiting(&mut self) -> Option<Token> {
        if self.is_turn_over() { None } else { self.waiting.pop_front() }
    }

    /// Gives the next session an equal share of what is left for this many sessions.
    pub(super) const fn divide_among(&mut self, sessions: usize) {
        self.share = self.left / sessions as u64;
    }

    /// Ends the bulk part of a turn, which has used this many sockets.
    pub(super) fn end_bulk(&mut self, work: u64, bulk_work: u64, sockets: usize) {
        self.share = bulk_work.min(work / SMALL_READ_DIVISOR);
        self.bulk_limit.note_sockets(sockets);
        self.bulk_limit.end_turn();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORK: u64 = 1_000_000;

    #[test]
    fn a_small_read_gets_a_quarter_and_the_run_queue_at_least_half() {
        let mut budget = Budget::new();
        budget.begin_turn(WORK, WORK, 0);
        budget.begin_session();
        assert_eq!(budget.messages(WORK / 100), 25);
        budget.spend(WORK);
        assert!(budget.is_share_used() && budget.is_turn_over());
        let [first, second] = [1, 2].map(|index| Token::new(index, 1));
        budget.enqueue(first);
        budget.enqueue(second);
        assert_eq!(budget.begin_bulk(WORK, WORK), 2);
        assert_eq!(budget.next_waiting(), Some(first));
        budget.divide_among(2);
        budget.begin_session();
        assert_eq!(budget.messages(WORK / 100), 25);
        budget.spend(WORK / 2);
        assert_eq!(budget.next_waiting(), None, "the second session waits for the next turn");
    }

    #[test]
    fn a_turn_yields_to_deliveries_but_never_twice_in_a_row() {
        let mut budget = Budget::new();
        for (has_long_work, delivered, expected) in [
            (true, 0, false),
            (false, 1, false),
            (true, 1, true),
            (true, 1, false),
            (true, 1, true),
        ] {
            budget.begin_turn(WORK, WORK, 0);
            assert_eq!(budget.should_yield(has_long_work, delivered), expected);
            assert_eq!(budget.is_turn_over(), expected);
        }
    }
}
