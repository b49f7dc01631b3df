//! Closing connections.
//!
//! ```text
//!  No ── close ──▶ Draining ── flushed ──▶ Lingering ── EOF or timeout ──▶ Ending ──▶ freed
//!   └── socket error or slow consumer ───────────────────────────────────────▲
//! ```
//!
//! Closing a socket with unread input sends a reset, which can discard the final `-ERR`. The write
//! side is therefore shut down first, and input is discarded until EOF or the linger timeout.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::report::{ConnectionReport, End as ReportedEnd};
use ringmesh_conn::{Disconnect, Input, Phase, Timer};
use ringmesh_ring::{Direction, Op};
use ringmesh_routing::outbound::{Closing, Link};

use crate::handshake::websocket;
use crate::scheduling::churn::Step;
use crate::scheduling::timers::LINGER;
use crate::subscriptions::teardown::EndedSession;
use crate::telemetry::incidents::Recipient;
use crate::{Engine, ShardEvent};

/// A stale peer has no input in flight and will not send EOF, so only the `-ERR` needs time.
const STALE_LINGER: Duration = Duration::from_millis(10);

impl Engine {
    /// Closes a connection: stops its deliveries and sends the `-ERR`, if there is one.
    pub(crate) fn close(&mut self, slot: ConnSlot, end: Disconnect) {
        let Some(link) = self.links.at(slot) else { return };
        if link.closing != Closing::No {
            return;
        }
        if link.lag.is_behind() || link.lag.reported.is_some() {
            self.backpressure.note_progress();
        }
        let has_close_frame =
            link.wire.transport().is_some_and(|transport| transport.has_pending_close());
        let dead = end.reason == CloseReason::WriteError
            || (end.reason == CloseReason::ReadError && !has_close_frame);
        let slow = matches!(
            end.reason,
            CloseReason::SlowConsumerPendingBytes | CloseReason::SlowConsumerWriteDeadline
        );
        if slow && let Some(link) = self.links.at_mut(slot) {
            let sessions = &self.sessions;
            let accounts = &*self.options.accounts;
            let recipient = Recipient { slot, link, sessions, accounts };
            self.telemetry.incidents.on_close(&recipient, self.now, end.reason);
        }
        self.log_close(slot, end.reason);
        if let Some(error) = end.error {
            self.tracer().error(slot, error);
            self.send_error(slot, error);
        }
        self.on_closing(slot, end);
        self.remove_session(slot);
        let token = self.links.token(slot);
        let Some((link, pool)) = self.links.with_pool(slot) else { return };
        link.closing = Closing::Draining;
        if let Some(transport) = link.wire.transport_mut() {
            transport.set_close_frame(websocket::status(end.reason), end.reason.as_str());
        }
        if dead || slow {
            if !link.is_sending() {
                link.discard(pool);
            }
            self.abort(slot);
        } else {
            let is_stale = end.reason == CloseReason::StaleConnection;
            let linger = if is_stale { STALE_LINGER } else { LINGER };
            self.timers.schedule(self.now + linger, token, Timer::Linger);
            self.links.touch(slot);
            if end.reason != CloseReason::ClientClosed {
                // Keep reading, because unread input would reset the connection.
                self.arm(slot);
            }
        }
    }

    /// Removes a session and starts the teardown of its subscriptions.
    fn remove_session(&mut self, slot: ConnSlot) {
        let Some(mut client) = self.sessions.remove(slot) else {
            return crate::protocols::route::unregister(self, slot);
        };
        if client.phase == Phase::Callout {
            self.emit(ShardEvent::LoginAbandoned(self.mail.shard, self.links.token(slot)));
        }
        self.rechecks.remove(slot);
        self.handshakes.remove(slot);
        self.proxied.remove(slot);
        self.upgrades.remove(slot);
        self.drop_input(&mut client.publisher.input);
        if client.kind.profile().is_counted {
            self.shared.open_connections(client.kind).fetch_sub(1, Ordering::Relaxed);
        }
        let ids = self.take_subscriptions(slot, &client);
        self.tear_down(slot, ids, EndedSession::Client(client));
    }

    /// Discards buffered input and recycles the block of a partial payload.
    pub(crate) fn drop_input(&mut self, input: &mut Input) {
        let body = std::mem::take(input).partial.and_then(|mut partial| partial.body.take());
        if let Some(body) = body {
            self.links.pool.count(&body);
            self.links.pool.recycle_shared(body);
        }
    }

    pub(crate) fn record_closed(&mut self, slot: ConnSlot, reason: CloseReason) {
        let (Some(link), Some(client)) = (self.links.at(slot), self.sessions.get(slot)) else {
            return;
        };
        self.log_closed(client, reason);
        if !client.kind.profile().is_counted || self.options.max_closed == 0 {
            return;
        }
        let end = ReportedEnd { at: self.now, reason: reason.as_str() };
        let closed = ConnectionReport {
            end: Some(end),
            pending_bytes: 0,
            closed_subscriptions: self.reporter().closed_subscriptions(client),
            ..self.reporter().connection(client, link)
        };
        self.telemetry.record_closed(closed, self.options.max_closed);
    }

    /// Advances the state machine of a closing connection.
    pub(crate) fn advance_closing(&mut self, slot: ConnSlot, is_peer_closed: bool) {
        let token = self.links.token(slot);
        let Some((link, pool)) = self.links.with_pool(slot) else { return };
        if is_peer_closed && link.closing == Closing::Lingering {
            link.closing = Closing::Ending;
        }
        let drained = !link.is_sending() && !link.has_work();
        if link.closing == Closing::Draining && drained {
            if link.is_receiving() {
                link.closing = Closing::Lingering;
                let socket = link.socket;
                self.ops.push((token, Op::Shutdown { socket, how: Direction::Write }));
                return;
            }
            link.closing = Closing::Ending;
        }
        if link.closing == Closing::Ending && !link.is_sending() && !link.is_receiving() {
            link.closing = Closing::Gone;
            link.discard(pool);
            self.sends.count_pending(link);
            if let Some(socket) = link.take_socket() {
                self.pace(Step::Close(socket));
            }
        }
        let is_unused = |link: &Link| link.closing == Closing::Gone && !link.is_tearing_down;
        if self.links.at(slot).is_some_and(is_unused) {
            self.links.remove(slot);
        }
    }

    /// Shuts down both directions immediately, discarding queued output.
    pub(crate) fn abort(&mut self, slot: ConnSlot) {
        let token = self.links.token(slot);
        let Some(link) = self.links.at_mut(slot).filter(|link| link.closing != Closing::Gone)
        else {
            return;
        };
        link.closing = Closing::Ending;
        if link.is_sending() || link.is_receiving() {
            self.ops.push((token, Op::Shutdown { socket: link.socket, how: Direction::Both }));
        }
        self.advance_closing(slot, false);
    }

    /// Closes clients until the shared counter `left` reaches zero. Routes and gateways stay open,
    /// and so do leaf nodes if the reason is `max_connections`.
    pub(crate) fn close_some(&mut self, left: &AtomicUsize, reason: CloseReason) {
        let spares_leafs = reason == CloseReason::MaxConnectionsExceeded;
        let is_client = |slot: ConnSlot| {
            let kind = self.sessions.get(slot).map(|client| client.kind);
            kind.is_some_and(|kind| kind.profile().is_counted && !(spares_leafs && kind.is_leaf()))
        };
        let one_less = |left: usize| left.checked_sub(1);
        let mut claimed = Vec::new();
        for (slot, link) in self.links.iter() {
            if link.closing != Closing::No || !is_client(slot) {
                continue;
            }
            if left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less).is_err() {
                break;
            }
            claimed.push(slot);
        }
        for slot in claimed {
            self.close(slot, reason.into());
        }
    }
}
