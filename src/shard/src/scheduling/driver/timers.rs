//! The timers that watch over a connection: keep-alive PINGs, the write deadline for a peer that
//! does not read, and the linger timeout of a closing connection.
//!
//! A link between Ringmesh servers can have a *resumable session*, which outlives its TCP
//! connection. A timeout does not close such a link. The link goes *away* instead: the rest of the
//! server treats it as closed, but it keeps its messages in case the peer returns.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::report::LinkHealth;
use ringmesh_conn::{PauseReason, Timer};
use ringmesh_proto::encode;
use ringmesh_ring::Token;

use crate::drivers::Watchdog;
use crate::owners::{Connections, Context};
use crate::resume::Timeout;
use crate::scheduling::keep_alive::{self, KeepAlive, Liveness};
use crate::scheduling::queues::Queues;
use crate::scheduling::timers::MissedDeadline;

impl Watchdog<'_> {
    /// Sends a PING, or ends a connection that has missed too many. `after_connect` is set for the
    /// timer of the first PING, which CONNECT has scheduled.
    pub(crate) fn on_ping_timer(&mut self, token: Token, after_connect: bool) {
        let slot = ConnSlot::of(token);
        // Closing a connection does not cancel its timers.
        let Some(client) = self.conns.sessions.get_mut(slot) else { return };
        let interval = self.cx.options.ping_interval_of(client);
        // The first PING only measures the round-trip time, so postpone it while we are slowing the
        // client down, for its rate limit or for a slow recipient (`is_paced`). Such a client may
        // have published everything and closed its socket, with messages still in its kernel's send
        // buffer. Our PING would make that kernel reset the connection and discard those messages.
        let is_limited =
            matches!(client.publisher.pause_reason(), Some(PauseReason::RateLimit { .. }));
        if after_connect
            && (is_limited
                || self.flow.backpressure.is_paced(self.cx.mail.shard, token, self.cx.now))
        {
            return self.conns.schedule_first_ping(self.cx, token, interval);
        }
        let peer = Liveness {
            is_active: self.cx.now - client.publisher.last_read_at < interval,
            is_draining: self
                .conns
                .links
                .at(slot)
                .is_some_and(|link| link.drains(self.cx.now, interval)),
            is_paused: client.is_paused(),
        };
        let ping_max = self.cx.options.ping_max;
        let (pings, now) = (&mut client.pings, self.cx.now);
        let verdict = keep_alive::on_timer(pings, after_connect, peer, ping_max, now);
        match verdict {
            KeepAlive::Superseded => {}
            KeepAlive::Wait => self.conns.schedule_ping(self.cx, token, interval),
            KeepAlive::Ping => {
                self.conns.tracer(self.cx).control(slot, "PING");
                self.conns.send_static(slot, encode::PING);
                self.conns.note_keepalive(slot);
                self.conns.schedule_ping(self.cx, token, interval);
            }
            KeepAlive::Close => {
                let reason = CloseReason::StaleConnection;
                // A link with a resumable session goes away instead of closing. Its timeout is
                // `Ignored` if it is away already, or if its peer is making progress after all.
                let timeout = self.conns.time_out(slot, now, interval, reason);
                if timeout != Timeout::Ignored {
                    self.count_stale(slot);
                }
                if timeout == Timeout::Closes {
                    self.closer().close(slot, reason.into());
                } else {
                    self.conns.schedule_ping(self.cx, token, interval);
                }
            }
        }
    }

    /// Counts and logs a missed write deadline as nats-server does. A link may be allowed to miss
    /// several deadlines in a row. At the last of them it closes, or goes away if it has a
    /// resumable session.
    pub(crate) fn on_write_deadline(&mut self, token: Token) {
        let (slot, now) = (ConnSlot::of(token), self.cx.now);
        let Some(link) = self.conns.links.known_mut(slot) else { return };
        let missed = self.conns.timers.check_progress(token, link, &self.cx.options, now);
        let Some(MissedDeadline { deadline, is_first, is_last }) = missed else { return };
        // A link with a resumable session may outlive its last deadline, so restart the timer.
        if is_last && link.resumable.is_some() {
            self.conns.timers.watch_progress(token, link, &self.cx.options, now);
        }
        if link.is_away() {
            return;
        }
        let text = format!(
            "Slow Consumer {}: WriteDeadline of {deadline:?} exceeded with {} chunks of {} total \
             bytes.",
            if is_first { "Detected" } else { "State" },
            link.chunks(),
            link.pending_bytes()
        );
        // nats-server would go on buffering until the last deadline. Here, a link whose queue is at
        // its limit stops its publishers, which also starves their healthy subscribers. So if the
        // peer of such a link is silent, and the link can be resumed later, it times out at the
        // first deadline.
        let is_in_the_way = link.resumable.as_ref().is_some_and(|session| session.can_resume())
            && link.health() == LinkHealth::Suspected
            && Queues::new(self.cx, self.conns).is_at_limit(token);
        let reason = CloseReason::SlowConsumerWriteDeadline;
        let timeout =
            (is_last || is_in_the_way).then(|| self.conns.time_out(slot, now, deadline, reason));
        // The link is away already, or its peer is making progress after all.
        if timeout == Some(Timeout::Ignored) {
            return;
        }
        self.conns.log(self.cx).notice(slot, &text);
        if timeout == Some(Timeout::Closes) {
            self.closer().close_slow(slot, reason);
        } else {
            self.closer().count_slow_consumer(slot);
        }
    }

    pub(crate) fn on_linger_timeout(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        if !self.conns.drains.request_check(slot) {
            self.closer().stop_lingering(slot);
        }
    }
}

impl Connections {
    pub(crate) fn schedule_ping(&mut self, cx: &Context, token: Token, after: Duration) {
        self.timers.schedule(cx.now + after, token, Timer::Ping);
    }

    /// Schedules the first PING, with jitter.
    pub(crate) fn schedule_first_ping(
        &mut self,
        cx: &mut Context,
        token: Token,
        interval: Duration,
    ) {
        let delay = keep_alive::first_delay(interval, cx.random.f64());
        self.timers.schedule(cx.now + delay, token, Timer::FirstPing);
    }
}
