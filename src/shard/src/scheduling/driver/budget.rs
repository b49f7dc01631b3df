//! Divides the work budget of one turn among the connections.
//!
//! A connection with input left after its share waits in the run queue. Bulk input is put aside
//! when it arrives, so that small reads go first. At the end of the turn, `serve_waiting` divides
//! the remaining budget among the run queue, and then among the bulk input. If `should_yield` finds
//! that output is waiting, both are left to the next turn instead. `scheduling::budget` has the
//! reasons.

use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::work;
use ringmesh_conn::{PauseReason, Publisher, ReadState, Timer};
use ringmesh_proto::route::RouteLane;
use ringmesh_ring::Token;

use crate::drivers::{FlowControl, Reader};
use crate::owners::{Context, Flow};
use crate::scheduling::bulk_limit::SHORT_WORK;

impl FlowControl<'_> {
    /// Charges the router's delivery work. Returns whether the current share is spent.
    pub(crate) fn is_share_used(&mut self) -> bool {
        self.flow
            .budget
            .spend(std::mem::take(&mut self.routing.router.work) + work::take_incurred());
        self.flow.budget.is_share_used()
    }

    /// Whether a connection can count as a low-rate source. While such a source is active, turns
    /// are kept short so that its messages do not wait long.
    ///
    /// A client that has not sent CONNECT cannot, because a storm of new connections would keep the
    /// turns short for its whole duration. Nor can the route of the system account, where the
    /// heartbeats and acknowledgements of replication never stop.
    fn may_shorten_turns(&self, slot: ConnSlot) -> bool {
        if let Some(session) = self.conns.sessions.get(slot) {
            return session.has_connected();
        }
        let peer = self.conns.sessions.route(slot).and_then(|route| route.registration.as_deref());
        let system = self.cx.options.accounts.name(AccountId::SYSTEM);
        peer.is_some_and(|peer| !matches!(&peer.lane, RouteLane::Account(name) if name == system))
    }

    /// Records a receive of `len` bytes, from which the connection's rate is judged.
    pub(crate) fn note_receive(&mut self, token: Token, len: usize) {
        if self.conns.links.is_live(token)
            && self.may_shorten_turns(ConnSlot::of(token))
            && let Some(publisher) = self.conns.sessions.publisher_mut(ConnSlot::of(token))
        {
            self.flow.budget.note_receive(self.cx.now, len, &mut publisher.bulk_until);
        }
    }

    /// Pauses a connection, and adds it to the run queue.
    pub(crate) fn await_turn(&mut self, slot: ConnSlot) {
        if let Some(publisher) = self.conns.sessions.publisher_mut(slot) {
            publisher.state = ReadState::AwaitsTurn;
            self.flow.budget.enqueue(self.conns.links.token(slot));
        }
    }

    /// Pauses a client for a cooldown if matching its last message took more work than a short turn
    /// allows. This happens only while turns are kept short for a low-rate source.
    #[inline]
    pub(crate) fn pause_if_expensive(&mut self, slot: ConnSlot) {
        let work = self.routing.router.load.excess_work;
        if work > SHORT_WORK
            && let Some(client) = self.conns.sessions.get_mut(slot)
            && !client.is_paused()
            && !client.kind.profile().is_multiplexed
            && let Some(until) = self.flow.budget.start_cooldown(self.cx.now, work)
        {
            client.publisher.pause(PauseReason::Cooldown(until));
            self.conns.timers.schedule(until, self.conns.links.token(slot), Timer::Cooldown);
        }
    }

    /// Resumes a client whose cooldown has ended.
    pub(crate) fn on_cooldown_end(&mut self, slot: ConnSlot) {
        let reason = self.conns.sessions.publisher(slot).and_then(Publisher::pause_reason);
        if matches!(reason, Some(PauseReason::Cooldown(until)) if *until <= self.cx.now) {
            self.conns.wake(slot);
        }
    }
}

impl Flow {
    /// The most work that each throughput task, such as bulk input or JetStream, may do in this
    /// turn. It is lower while a low-rate source is active.
    pub(crate) fn bulk_work(&self, cx: &Context) -> u64 {
        self.budget.bulk_work(cx.now, cx.work_per_turn())
    }
}

impl Reader<'_> {
    /// Whether to defer bulk input and JetStream, so that pending deliveries are flushed first.
    /// Never true twice in a row.
    pub(crate) fn should_yield(&mut self) -> bool {
        let has_other_work = !self.flow.churn.is_empty()
            || !self.services.jetstream_host.is_idle(&self.flow.backpressure.holds);
        let should_yield =
            self.flow.budget.should_yield(has_other_work, self.telemetry.counters.out_msgs);
        if should_yield {
            self.defer_bulk();
        }
        should_yield
    }

    /// Moves this turn's bulk input to the run queue, copying it to release the ring's buffers.
    ///
    /// `Budget::should_yield` has set the remaining budget to 0. So `received` finds that the turn
    /// is over, buffers the input and queues the connection.
    fn defer_bulk(&mut self) {
        let mut chunks = self.flow.budget.take_chunks();
        for (token, bytes) in chunks.drain(..) {
            self.received(token, &bytes);
            drop(bytes);
            if self.conns.links.is_live(token) && self.conns.links.is_open(ConnSlot::of(token)) {
                self.arm_unless_paused(ConnSlot::of(token));
            }
        }
        self.flow.budget.recycle(chunks);
    }

    /// Serves the run queue, then this turn's bulk input.
    pub(crate) fn serve_waiting(&mut self) {
        let work = self.cx.work_per_turn();
        let bulk_work = self.flow.bulk_work(self.cx);
        let queued = self.flow.budget.begin_bulk(work, bulk_work);
        let dirty_before = self.conns.links.dirty_count();
        let mut chunks = self.flow.budget.take_chunks();
        let all = queued + chunks.len();
        for at in 0..queued {
            let Some(token) = self.flow.budget.next_waiting() else { break };
            if self.conns.links.is_live(token) {
                self.flow.budget.divide_among(all - at);
                self.resume(ConnSlot::of(token));
            }
        }
        let bulk = chunks.len();
        for (at, (token, bytes)) in chunks.drain(..).enumerate() {
            self.flow.budget.divide_among(bulk - at);
            self.received(token, &bytes);
            let len = bytes.len();
            drop(bytes);
            if self.conns.links.is_live(token) && self.conns.links.is_open(ConnSlot::of(token)) {
                self.size_next_receive(ConnSlot::of(token), len);
                self.arm_unless_paused(ConnSlot::of(token));
            }
        }
        self.flow.budget.recycle(chunks);
        let sockets = all + self.conns.links.dirty_count() - dirty_before;
        self.flow.budget.end_bulk(work, bulk_work, sockets);
    }

    /// Adapts the size of the next receive to how much of the last `len` bytes the connection could
    /// process within its share.
    fn size_next_receive(&mut self, slot: ConnSlot, len: usize) {
        let awaits_turn = |publisher: &&Publisher| matches!(publisher.state, ReadState::AwaitsTurn);
        let publisher = self.conns.sessions.publisher(slot).filter(awaits_turn);
        let rest = publisher.map_or(0, |publisher| publisher.input.buffered());
        if let Some(link) = self.conns.links.at_mut(slot) {
            link.receive_mode = link.receive_mode.adapted(len, rest);
        }
    }
}
