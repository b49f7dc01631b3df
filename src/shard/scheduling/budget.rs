//! A turn's work, shared out among connections.
//!
//! A turn does a bounded amount of [`work`](crate::base::work), so that every connection is heard after a bounded
//! time, whatever the others do. Each session has a share of a turn. Bytes beyond the share wait unparsed,
//! and the session waits in line for the next turn.
//!
//! Order within a turn: first small pieces, in the order in which they came in, each session up to a quarter
//! of the turn. Then the sessions in line, the longest wait first. Then bulk that has just come in. So a
//! client that says little is not kept waiting by clients that say much. At least half a turn belongs to
//! those in line, however many others speak. Where small pieces have led to messages, these leave first, and
//! the rest is for the turn that follows at once.
//!
//! Invariant: a session is heard in the order in which it speaks, and goes on by one operation a turn at
//! least once it is at the front.

use std::collections::VecDeque;

use ring::{Lease, Token};

use crate::base::ids::ConnSlot;
use crate::base::work;
use crate::conn::{Publisher, ReadState};
use crate::shard::Engine;

/// The rest of this turn's work, and the connections for which it was not enough.
pub(crate) struct Budget {
    /// Work that this turn may still do.
    left: u64,
    /// The part of it that one session may use.
    share: u64,
    /// The current session goes on while more than this is left.
    stop_at: u64,
    /// Work for changes of interest that sessions have caused in this turn.
    changes: u64,
    /// Sessions whose bytes wait for a turn, the longest wait first.
    waiting: VecDeque<Token>,
    /// Bulk that this turn has brought.
    pieces: Vec<(Token, Lease)>,
    /// Messages that had been delivered when the turn began.
    delivered_before: u64,
    /// Long work was put off in the turn before.
    has_yielded: bool,
}

/// Pieces that a turn brings without growing the list of them: as many as the ring has buffers for.
const PIECES_USUAL: usize = 16;
/// A small piece may cost this part of a turn, before the rest of it waits in line.
const PARTS_FOR_LIGHT: u64 = 4;

impl Budget {
    pub(crate) fn new() -> Self {
        Self {
            left: 0,
            share: 0,
            stop_at: 0,
            changes: 0,
            waiting: VecDeque::with_capacity(PIECES_USUAL),
            pieces: Vec::with_capacity(PIECES_USUAL),
            delivered_before: 0,
            has_yielded: false,
        }
    }

    /// A turn begins that may do this much work. Returns how many changes of interest may be undone before
    /// anything else: those that leave do not fall behind those that come, however many sessions there are.
    pub(crate) fn begin_turn(&mut self, work: u64, delivered: u64) -> u64 {
        self.delivered_before = delivered;
        let changes = std::mem::take(&mut self.changes);
        (self.left, self.share) = (work, work / PARTS_FOR_LIGHT);
        (work / 2).max(changes).max(1).div_ceil(work::CHANGE)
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

    /// Whether bytes that come in now must wait in line.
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

    /// Another session is heard.
    pub(crate) const fn begin_session(&mut self) {
        self.stop_at = self.left.saturating_sub(self.share);
    }

    /// Something begins that may use this much of the turn.
    pub(crate) const fn begin_part(&mut self, work: u64) {
        self.stop_at = self.left.saturating_sub(work);
    }

    /// Keeps a piece of bulk until everything small has been heard.
    pub(crate) fn postpone(&mut self, token: Token, bytes: Lease) {
        self.pieces.push((token, bytes));
    }

    /// Whether a piece of a connection's bulk has not been looked at.
    pub(crate) fn is_postponed(&self, token: Token) -> bool {
        self.pieces.iter().any(|(other, _)| *other == token)
    }
}

impl Engine {
    /// Work of deliveries counts, too. Says whether the current session has had its share.
    pub(crate) const fn is_share_used(&mut self) -> bool {
        self.budget.spend(std::mem::replace(&mut self.router.work, 0));
        self.budget.is_share_used()
    }

    /// The rest of a session's bytes waits in line for the next turn.
    pub(crate) fn await_turn(&mut self, slot: ConnSlot) {
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            publisher.state = ReadState::AwaitsTurn;
            self.budget.waiting.push_back(self.links.token(slot));
        }
    }

    /// Whether this turn has delivered messages.
    pub(crate) const fn has_delivered(&self) -> bool {
        self.counters.out_msgs != self.budget.delivered_before
    }

    /// Whether bulk and streams are for the next turn, so that what small pieces have led to leaves at once. Never
    /// twice in a row.
    pub(crate) fn should_yield(&mut self) -> bool {
        let has_bulk = !self.budget.is_empty() || !self.budget.pieces.is_empty();
        let has_long_work = has_bulk || self.jetstream_host.has_messages();
        let should_yield = has_long_work && !self.budget.has_yielded && self.has_delivered();
        self.budget.has_yielded = should_yield;
        if should_yield {
            self.defer_bulk();
        }
        should_yield
    }

    /// Has the bulk of this turn wait in line. It is copied, because the ring wants its buffers back.
    fn defer_bulk(&mut self) {
        self.budget.left = 0;
        let mut pieces = std::mem::take(&mut self.budget.pieces);
        for (token, bytes) in pieces.drain(..) {
            self.received(token, &bytes);
            drop(bytes);
            if self.links.is_live(token) && self.links.is_open(ConnSlot::of(token)) {
                self.arm_unless_paused(ConnSlot::of(token));
            }
        }
        self.budget.pieces = pieces;
    }

    /// Goes on with the sessions in line, and with the bulk of this turn.
    pub(crate) fn serve_waiting(&mut self) {
        self.budget.left = self.budget.left.max(self.options.work_a_turn / 2).max(1);
        let mut pieces = std::mem::take(&mut self.budget.pieces);
        let in_line = self.budget.waiting.len();
        let all = in_line + pieces.len();
        for at in 0..in_line {
            if self.budget.is_turn_over() {
                break;
            }
            let Some(token) = self.budget.waiting.pop_front() else { break };
            if self.links.is_live(token) {
                self.budget.share = self.budget.left / (all - at) as u64;
                self.resume(ConnSlot::of(token));
            }
        }
        let bulk = pieces.len();
        for (at, (token, bytes)) in pieces.drain(..).enumerate() {
            self.budget.share = self.budget.left / (bulk - at) as u64;
            self.received(token, &bytes);
            let len = bytes.len();
            drop(bytes);
            if self.links.is_live(token) && self.links.is_open(ConnSlot::of(token)) {
                self.size_next_receive(ConnSlot::of(token), len);
                self.arm_unless_paused(ConnSlot::of(token));
            }
        }
        self.budget.pieces = pieces;
        self.budget.share = self.options.work_a_turn / PARTS_FOR_LIGHT;
    }

    /// A share was enough for a part of a piece: the next one is not longer than that. Or for all of it: the
    /// next one may be longer.
    fn size_next_receive(&mut self, slot: ConnSlot, len: usize) {
        let awaits_turn = |it: &&Publisher| matches!(it.state, ReadState::AwaitsTurn);
        let publisher = self.sessions.publisher(slot).filter(awaits_turn);
        let rest = publisher.map_or(0, |publisher| publisher.input.buffered());
        if let Some(link) = self.links.at_mut(slot) {
            link.receive_mode = link.receive_mode.adapted(len, rest);
        }
    }
}
