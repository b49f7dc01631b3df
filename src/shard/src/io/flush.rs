//! Flushing: at the end of a turn, each connection with new output gets one send.
//!
//! Delivering a message only appends to the recipient's queue, and marks its link dirty. `flush`
//! then starts one send per dirty link, so 100 messages for a subscriber in one turn cost one send.
//! A link has at most one send in flight. When that send completes, `sent` marks the link dirty
//! again if output remains.
//!
//! The flush is also where a link's backlog is examined: whether the recipient has fallen behind or
//! overflowed, and how much it adds to the server's total of pending bytes.
//!
//! A link is *refused* while its socket is the bottleneck, because the socket did not take all of
//! the last send. The kernel reads the memory of a zero-copy send after that send has completed, so
//! the memory stays in use until a second completion releases it.

use std::sync::atomic::Ordering;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::EngineOptions;
use ringmesh_ring::{Batch, Errno, Op, SendMode, Socket, TcpStats, Time, Token, ZeroCopy};
use ringmesh_routing::outbound::{Closing, LagWatch, Link, Room};
use ringmesh_transport::Transport;

use crate::drivers::Writer;
use crate::inline::Turn;
use crate::io::evict;
use crate::owners::Context;
use crate::resume;
use crate::telemetry::incidents::Recipient;

/// The minimum size of a zero-copy send.
pub const ZERO_COPY_BYTES_MIN: usize = 64 << 10;
/// If a turn's sends stay within these limits, the shard may go to sleep without collecting their
/// completions, which saves a wake-up. The limits are small because a send holds its memory, and
/// counts as pending, until its completion is collected.
const UNREAPED_BYTES_MAX: usize = 64 << 10;
const UNREAPED_SENDS_MAX: usize = 16;
/// The bytes flushed per turn, beyond which large queues wait for the next turn. The kernel copies
/// a megabyte in about 200 us.
const FLUSH_BYTES_PER_TURN: usize = 4 << 20;

/// Accounting for the sends of a turn.
#[derive(Default)]
pub(crate) struct Sends {
    count: usize,
    bytes: usize,
    /// Something must happen as soon as these sends complete, such as the next send on a link with
    /// more output.
    has_follow_up: bool,
    /// This turn's change to the server's pending bytes.
    pending_change: isize,
    /// The memory of the blocks that several queues share, as last added to the server's total.
    shared_bytes_in_use: usize,
    /// This shard's part of the server's total.
    held_bytes: usize,
    /// The links for which the kernel has released a zero-copy send in this turn.
    released: Vec<Token>,
}

impl Sends {
    /// Whether the ring must report the completions of this turn's sends before it sleeps.
    pub(crate) const fn is_awaited(&self) -> bool {
        let is_much = self.count > UNREAPED_SENDS_MAX || self.bytes > UNREAPED_BYTES_MAX;
        self.has_follow_up || is_much
    }

    /// Returns [`is_awaited`](Self::is_awaited) and resets it, for a caller that makes the sends
    /// itself and provides the next turn.
    pub(crate) fn take_awaited(&mut self) -> bool {
        let is_awaited = self.is_awaited();
        self.reset();
        is_awaited
    }

    /// This shard's part of the server's pending bytes, as of the last flush.
    pub(crate) const fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Updates the pending bytes of a link.
    pub(crate) fn count_pending(&mut self, link: &mut Link) {
        self.pending_change += link.count_bytes();
    }

    fn reset(&mut self) {
        self.count = 0;
        self.bytes = 0;
        self.has_follow_up = false;
    }
}

/// The outcome of a send.
pub(crate) struct Sent {
    pub(crate) batch: Batch,
    /// The bytes written.
    pub(crate) bytes: usize,
    pub(crate) error: Option<Errno>,
    pub(crate) zero_copy: ZeroCopy,
    /// The completion was reported immediately, so it can be timed.
    pub(crate) timely: bool,
}

impl Writer<'_> {
    /// Starts a send on each dirty link that has no send in flight.
    pub(crate) fn flush(&mut self, clock: &dyn Fn() -> Time) {
        self.conns.sends.reset();
        evict::evict_if_exhausted(&mut self.conns.links, &mut self.conns.sessions, self.cx.now);
        let dirty = self.conns.links.take_dirty();
        for slot in &dirty {
            if self.exceeds_turn(*slot) {
                self.conns.links.postpone_flush(*slot);
            } else {
                self.flush_link(*slot, clock);
            }
        }
        self.conns.links.restore_dirty(dirty);
        if !self.routing.router.overflowed.is_empty() {
            self.conns.sends.has_follow_up = true;
            self.closer().close_overflowed();
        }
        self.share_pending();
        // Collect the completions promptly if a paused publisher may be waiting for the queues to
        // drain, or if the sends are being timed.
        let is_awaited =
            self.flow.backpressure.is_awaited() || self.telemetry.latency.should_sample();
        self.conns.sends.has_follow_up |= self.conns.sends.count > 0 && is_awaited;
    }

    /// Whether a dirty link must wait for the next turn.
    fn exceeds_turn(&self, slot: ConnSlot) -> bool {
        let pending_bytes = || self.conns.links.at(slot).map_or(0, Link::pending_bytes);
        match self.cx.turn {
            // Once this turn has sent `FLUSH_BYTES_PER_TURN`, only small queues are still sent.
            Turn::Own => {
                self.conns.sends.bytes >= FLUSH_BYTES_PER_TURN
                    && pending_bytes() > UNREAPED_BYTES_MAX
            }
            // Of a message for 1,000 subscribers, the shard's own thread encrypts and sends most.
            Turn::Inline { budget } => {
                self.flow.budget.done() + send_work(pending_bytes()) > budget
            }
        }
    }

    /// Applies this turn's change to the server's pending bytes.
    fn share_pending(&mut self) {
        let in_use = self.conns.links.pool.shared_bytes_in_use();
        let in_use_before = std::mem::replace(&mut self.conns.sends.shared_bytes_in_use, in_use);
        let change = std::mem::take(&mut self.conns.sends.pending_change)
            + in_use.cast_signed().wrapping_sub(in_use_before.cast_signed());
        if change != 0 {
            self.conns.sends.held_bytes = self.conns.sends.held_bytes.wrapping_add_signed(change);
            // Relaxed ordering is enough, because no other data is published through the counter. A
            // negative change subtracts by wrapping.
            self.cx.shared.pending_bytes.fetch_add(change.cast_unsigned(), Ordering::Relaxed);
        }
    }

    /// Updates a dirty link's backlog statistics, and starts its next send if it can.
    fn flush_link(&mut self, slot: ConnSlot, clock: &dyn Fn() -> Time) {
        let token = self.conns.links.token(slot);
        // The link may have been freed since it was put on the flush list.
        let Some((link, pool)) = self.conns.links.with_pool(slot) else { return };
        link.begin_flush(self.cx.now);
        if link.resumable.is_some() && !self.cx.options.may_outgrow(link, self.cx.now) {
            // A resumable link leads to another Ringmesh server, and keeps what it has sent until
            // the peer acknowledges it. Those bytes must fit in the link's limit too.
            link.trim_retained(pool, self.cx.options.marks_of(link).max);
        }
        self.conns.sends.count_pending(link);
        update_backlog(link, self.cx);
        let is_all_new = self.telemetry.lags.on_output(token, link, self.cx.now);
        let incidents = &mut self.telemetry.incidents;
        let sessions = &self.conns.sessions;
        let accounts = &*self.cx.options.accounts;
        if self.cx.options.is_overflowed(link) {
            self.routing.router.overflowed.push(slot);
        } else if self.cx.options.is_behind(link) {
            incidents.on_stall(Recipient { slot, link, sessions, accounts }, self.cx.now);
        }
        // Report the messages that the link has shed, if a report is due.
        if let Some(shedding) = &mut link.shedding
            && let Some((account, messages)) = shedding.take_report(self.cx.now)
        {
            let recipient = Recipient { slot, link, sessions, accounts };
            incidents.on_shed(&recipient, self.cx.now, account, messages);
            self.closer().count_slow_consumer(slot);
        }
        let is_memory_scarce = self.conns.holds_much_memory(self.cx);
        let Some((link, pool)) = self.conns.links.known_with_pool(slot) else { return };
        if link.is_sending() {
            return;
        }
        if matches!(link.closing(), Closing::Ending | Closing::Gone) {
            return self.closer().advance_closing(slot, false);
        }
        // A resumable link whose connection has failed keeps its output for the next connection.
        if link.is_down() {
            return;
        }
        // Whether the next send is the rest of a batch that the socket took only in part.
        let is_rest = link.queue.has_partial_batch();
        if link.age.watch == LagWatch::Lagging && !is_rest {
            self.telemetry.lags.sample_subjects(slot, link, is_all_new);
        }
        link.refill(pool, clock);
        if let Some(error) = link.wire.transport().and_then(Transport::seal_error).cloned() {
            resume::log(self.cx, self.conns, slot, format_args!("Cannot encrypt output: {error}"));
            self.conns.sends.has_follow_up = true;
            return self.send_failed(slot, None);
        }
        if !is_rest {
            link.batch_at = self.cx.now;
        }
        let Some(mut batch) = link.take_batch(pool) else {
            if !link.is_open() {
                self.closer().advance_closing(slot, false);
            }
            return;
        };
        link.age.on_sealed(self.cx.now, link.pending_bytes(), batch.remaining());
        let mode = if !is_memory_scarce && suits_zero_copy(link, &batch, &self.cx.options) {
            link.queue.freeze(pool, &mut batch);
            self.conns.sends.count_pending(link);
            SendMode::ZeroCopy
        } else if link.is_refused() {
            // The socket is probably still full, so let the kernel wait for room.
            SendMode::Wait
        } else {
            SendMode::Try
        };
        link.begin_send(self.cx.now);
        link.arrived_at = self.telemetry.latency.send();
        self.conns.sends.count += 1;
        self.conns.sends.bytes += batch.remaining();
        self.flow.budget.record(send_work(batch.remaining()));
        self.telemetry.pauses.on_traffic(link, link.active_at);
        self.telemetry.busy_times.on_send(link, self.cx.now, send_work(batch.remaining()));
        // Collect the completion promptly if the link has more to send or is closing.
        self.conns.sends.has_follow_up |= link.has_work() || !link.is_open();
        self.conns.ops.push((token, Op::Send { socket: link.socket, batch, mode }));
        if mode != SendMode::Try {
            self.conns.timers.watch_progress(token, link, &self.cx.options, self.cx.now);
        }
        if link.resumable.is_some() {
            // From now on, the peer owes an acknowledgement of these bytes.
            self.conns.set_session_timer(slot, self.cx.now);
        }
    }

    /// Handles a send completion.
    pub(crate) fn sent(&mut self, token: Token, sent: Sent) {
        let slot = ConnSlot::of(token);
        let Sent { batch, bytes, error, zero_copy, timely } = sent;
        let now = self.cx.now;
        let Some((link, pool)) = self.conns.links.known_with_pool(slot) else { return };
        // `gives_up`: the link stops using zero-copy sends, and copies from now on.
        let gives_up = link.record_zero_copy(pool, bytes, zero_copy);
        self.telemetry.counters.zero_copy_copied +=
            u64::from(gives_up && zero_copy != ZeroCopy::Unsupported);
        let whole = bytes == batch.remaining();
        if bytes > 0 && (link.is_refused() || link.lag.is_behind()) {
            self.flow.backpressure.note_progress();
        }
        if bytes > 0 {
            link.progress_at = now;
        }
        link.queue.complete(pool, batch, bytes);
        link.age.on_sent(bytes);
        if link.lag.is_behind() {
            update_backlog(link, self.cx);
        }
        link.end_send(whole);
        self.conns.sends.count_pending(link);
        if timely {
            self.telemetry.latency.sent(now, link.arrived_at);
        } else {
            self.telemetry.latency.sent_untimed();
        }
        self.telemetry.counters.sends += 1;
        self.telemetry.counters.short_sends += u64::from(!whole && error.is_none());
        if error.is_some() {
            return self.send_failed(slot, error);
        }
        // While the send was in flight, the transport may have queued a WebSocket Pong, or failed.
        let is_due =
            |transport: &Transport| transport.wants_write() || transport.seal_error().is_some();
        let has_more =
            link.has_work() || !link.is_open() || link.wire.transport().is_some_and(is_due);
        if !whole {
            self.conns.timers.watch_progress(token, link, &self.cx.options, self.cx.now);
        }
        if has_more {
            self.conns.links.touch(slot);
        }
    }

    /// Handles the release of a zero-copy send, whose link may be gone by now.
    pub(crate) fn released(&mut self, token: Token, batch: Batch, bytes: usize, copied: bool) {
        self.conns.links.pool.release(batch);
        if self.conns.links.is_live(token)
            && let Some((link, pool)) = self.conns.links.with_pool(ConnSlot::of(token))
        {
            let gives_up = link.record_release(pool, bytes, copied);
            self.telemetry.counters.zero_copy_copied += u64::from(gives_up);
            self.conns.sends.released.push(token);
        }
    }

    /// Samples the round trip of each link that had a zero-copy send released in this turn. If the
    /// round trip is short, the link may start a zero-copy send before the previous send is
    /// released. A simulated socket has no sample, and counts as having a short round trip.
    pub(crate) fn sample_round_trips(&mut self, sample: impl Fn(Socket) -> Option<TcpStats>) {
        while let Some(token) = self.conns.sends.released.pop() {
            if let Some(link) = self.conns.links.get_mut(token) {
                let socket = link.socket;
                link.zero_copy.consider_overlapping(|| sample(socket).unwrap_or_default().rtt_min);
            }
        }
    }

    /// Gives up a socket. `error` is `None` if its output could not be sealed.
    fn send_failed(&mut self, slot: ConnSlot, error: Option<Errno>) {
        // A link that can be resumed on a new socket stays open, and keeps its queue.
        if self.keeper().on_connection_lost(slot, CloseReason::WriteError) {
            return;
        }
        self.conns.end_drain(slot, "the connection has failed");
        if let Some((link, pool)) = self.conns.links.known_with_pool(slot) {
            link.discard(pool);
            self.conns.sends.count_pending(link);
        }
        if !self.conns.links.is_open(slot) {
            return self.closer().abort(slot);
        }
        match self.conns.sessions.publisher_mut(slot) {
            // The peer is gone, but its last input may still be buffered, here or in the kernel.
            // Closing now would lose those messages. The receive ends after that input, and closes
            // the connection then.
            Some(publisher) if matches!(error, Some(Errno::RESET | Errno::BROKEN_PIPE)) => {
                publisher.failure.get_or_insert(CloseReason::WriteError);
            }
            Some(_) | None => self.closer().close(slot, CloseReason::WriteError.into()),
        }
    }
}

const fn send_work(bytes: usize) -> u64 {
    work::SEND + work::bytes(bytes as u64)
}

/// Records whether a link is behind, and gives a client that is behind the room that it may have.
fn update_backlog(link: &mut Link, cx: &Context) {
    let marks = cx.options.marks_of(link);
    let backlog = link.backlog();
    let pending = backlog.pending - link.held_bytes();
    // A pipeline's publishers are paced from half of `pause` on, and its faster subscribers must
    // count as lagging by then.
    if pending > marks.pause / 4 && !link.leads_to_server() {
        link.lag.on_far_behind(cx.now);
    }
    link.lag.update(cx.now, pending > marks.high_water);
    if backlog.pending <= marks.high_water {
        link.room = Room::default();
    } else if !link.leads_to_server() {
        link.room.update(cx.now, backlog, (&cx.options.outbound, &marks), cx.queue_memory());
    }
}

/// Whether a batch is worth a zero-copy send, and its link can afford one.
///
/// An ordinary send frees its batch as soon as the kernel has copied it, whereas a zero-copy batch
/// stays in the server's memory until it is released. Near a limit the link therefore copies, so
/// that zero-copy sends make no client a slow consumer.
fn suits_zero_copy(link: &Link, batch: &Batch, options: &EngineOptions) -> bool {
    batch.remaining() >= ZERO_COPY_BYTES_MIN
        && link.zero_copy.is_allowed()
        && link.pending_bytes() + link.zero_copy.unreleased_bytes() <= options.marks_of(link).max
}

#[cfg(test)]
mod tests {
    use ringmesh_transport::tls::{Tls, TlsConnector, TlsOptions};
    use ringmesh_transport::websocket::upgrade::Negotiated;
    use ringmesh_transport::websocket::{Limits, WebSocket};

    use super::*;
    use crate::testing::Rig;

    #[test]
    fn a_connection_whose_output_cannot_be_sealed_is_closed() {
        let mut rig = Rig::new(EngineOptions { max_closed: 1, ..EngineOptions::default() });
        let slot = rig.add_client();
        let options = TlsOptions { insecure: true, ..TlsOptions::new("".into(), "".into(), None) };
        let tls = Tls::connect(&TlsConnector::new(&options).unwrap(), "a.test").unwrap();
        let (link, pool) = rig.conns.links.writer(slot).unwrap();
        link.wire = ringmesh_routing::outbound::Wire::Sealed(Box::new(Transport::tls(tls)));
        // More than TLS buffers during its handshake.
        link.queue.copy(pool, &vec![b'x'; 100_000]);

        rig.writer().flush(&|| Time::ZERO);

        assert!(!rig.conns.links.is_open(slot));
        assert!(!rig.conns.ops.iter().any(|(_, op)| matches!(op, Op::Send { .. })));
        assert_eq!(rig.telemetry.closed.report(0).unwrap().end.unwrap().reason, "Write Error");
    }

    #[test]
    fn output_of_the_transport_follows_the_send_that_was_in_flight() {
        let mut rig = Rig::new(EngineOptions::default());
        let slot = rig.add_client();
        let (link, pool) = rig.conns.links.writer(slot).unwrap();
        link.queue.copy(pool, b"PING\r\n");
        rig.writer().flush(&|| Time::ZERO);
        let Some((token, Op::Send { batch, .. })) = rig.conns.ops.pop() else { panic!("no send") };

        let (link, _) = rig.conns.links.writer(slot).unwrap();
        link.wire.add_layers();
        let limits = Limits { message_max: 0 };
        let websocket = WebSocket::new(Negotiated::default(), b"HTTP".to_vec(), limits);
        link.wire.transport_mut().unwrap().frame(websocket);
        rig.writer().flush(&|| Time::ZERO);
        let (bytes, zero_copy) = (batch.remaining(), ZeroCopy::Unsupported);
        rig.writer().sent(token, Sent { batch, bytes, error: None, zero_copy, timely: false });
        rig.writer().flush(&|| Time::ZERO);

        let Some((_, Op::Send { batch, .. })) = rig.conns.ops.pop() else { panic!("no send") };
        assert_eq!(batch.slices().collect::<Vec<_>>().concat(), b"HTTP");
    }
}
