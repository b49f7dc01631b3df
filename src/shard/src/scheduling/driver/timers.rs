//! Runs expired timers, and handles those that watch over a connection.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{PauseReason, Timer};
use ringmesh_proto::encode;
use ringmesh_ring::Token;
use ringmesh_routing::outbound::Closing;

use crate::Engine;
use crate::scheduling::keep_alive::{self, KeepAlive, Liveness};

impl Engine {
    /// Runs the expired timers.
    pub(crate) fn expire(&mut self) {
        let mut due = self.timers.take_due(self.clocks());
        for (token, timer) in due.drain(..) {
            self.on_timer(token, timer);
        }
        self.timers.recycle(due);
    }

    pub(crate) fn schedule_ping(&mut self, token: Token, after: Duration) {
        self.timers.schedule(self.now + after, token, Timer::Ping);
    }

    /// Schedules the first PING, with jitter.
    pub(crate) fn schedule_first_ping(&mut self, token: Token, interval: Duration) {
        let delay = keep_alive::first_delay(interval, self.random.f64());
        self.timers.schedule(self.now + delay, token, Timer::FirstPing);
    }

    pub(crate) fn on_ping_timer(&mut self, token: Token, after_connect: bool) {
        let slot = ConnSlot::of(token);
        let Some(client) = self.sessions.get_mut(slot) else { return };
        let interval = self.options.ping_interval_of(client);
        // The first PING only measures the RTT, and can wait. If a paced client has closed its
        // socket, the PING would make its kernel discard the messages that it has yet to send.
        let is_limited =
            matches!(client.publisher.pause_reason(), Some(PauseReason::RateLimit { .. }));
        if after_connect
            && (is_limited || self.backpressure.is_paced(self.mail.shard, token, self.now))
        {
            return self.schedule_first_ping(token, interval);
        }
        let peer = Liveness {
            is_active: self.now - client.publisher.last_read_at < interval,
            is_draining: self.links.at(slot).is_some_and(|link| link.drains(self.now, interval)),
            is_paused: client.is_paused(),
        };
        let ping_max = self.options.ping_max;
        match keep_alive::on_timer(&mut client.pings, after_connect, peer, ping_max, self.now) {
            KeepAlive::Superseded => {}
            KeepAlive::Wait => self.schedule_ping(token, interval),
            KeepAlive::Ping => {
                self.tracer().control(slot, "PING");
                self.send_static(slot, encode::PING);
                self.note_keepalive(slot);
                self.schedule_ping(token, interval);
            }
            KeepAlive::Close => {
                self.count_stale(slot);
                self.close(slot, CloseReason::StaleConnection.into());
            }
        }
    }

    /// Closes a connection that has missed its write deadline, or restarts the timer.
    pub(crate) fn on_write_deadline(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        let Some(link) = self.links.get_mut(token) else { return };
        let missed = self.timers.check_progress(token, link, &self.options, self.now);
        let Some(deadline) = missed else { return };
        let chunks = link.chunks();
        let bytes = link.pending_bytes();
        if let Some(client) = self.sessions.get(slot) {
            tracing::info!(
                "{} - Slow Consumer Detected: WriteDeadline of {deadline:?} exceeded with {chunks} \
                 chunks of {bytes} total bytes.",
                self.label(client)
            );
        }
        self.close_slow(slot, CloseReason::SlowConsumerWriteDeadline);
    }

    pub(crate) fn on_linger_timeout(&mut self, token: Token) {
        if self.links.get_mut(token).is_some_and(|link| link.closing != Closing::No) {
            self.abort(ConnSlot::of(token));
        }
    }
}
