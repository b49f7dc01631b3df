//! Timers and keep-alive PINGs.
//!
//! Timers are never cancelled. A handler checks whether its timer is still relevant.

use std::time::Duration;

use base::close::CloseReason;
use base::ids::ConnSlot;
use base::timer::Wheel;
use conn::Timer;
use proto::encode;
use ring::{Time, Token};
use routing::outbound::Closing;

use crate::Engine;

/// The delay between CONNECT and the first PING, which measures the RTT.
const FIRST_PING: Duration = Duration::from_secs(2);
/// How long a connection that is being closed may still be read from.
pub(crate) const LINGER: Duration = Duration::from_secs(1);

/// Scheduled timers.
pub(crate) struct Timers {
    wheel: Wheel<(Token, Timer)>,
    /// A reusable buffer for expired timers.
    due: Vec<(Token, Timer)>,
}

impl Timers {
    pub(crate) fn new(now: Time) -> Self {
        Self { wheel: Wheel::new(now), due: Vec::new() }
    }

    /// Schedules a timer, which fires at `at` or shortly after.
    pub(crate) fn schedule(&mut self, at: Time, token: Token, timer: Timer) {
        self.wheel.schedule(at, (token, timer));
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.wheel.next_deadline()
    }
}

impl Engine {
    /// Runs the expired timers.
    pub(crate) fn expire(&mut self) {
        let mut due = std::mem::take(&mut self.timers.due);
        self.timers.wheel.advance(self.now, &mut due);
        for (token, timer) in due.drain(..) {
            self.on_timer(token, timer);
        }
        self.timers.due = due;
    }

    pub(crate) fn schedule_ping(&mut self, token: Token, after: Duration) {
        self.timers.schedule(self.now + after, token, Timer::Ping);
    }

    /// Schedules the first PING, with jitter.
    pub(crate) fn schedule_first_ping(&mut self, token: Token, interval: Duration) {
        let soonest = FIRST_PING.min(interval);
        let spread = soonest.mul_f64(self.random.f64() * 0.2);
        self.timers.schedule(self.now + soonest + spread, token, Timer::FirstPing);
    }

    pub(crate) fn on_ping_timer(&mut self, token: Token, after_connect: bool) {
        let slot = ConnSlot::of(token);
        let Some(client) = self.sessions.get_mut(slot) else { return };
        let interval = self.options.ping_interval_of(client);
        let pings = &client.pings;
        let first = pings.sent_at == Time::ZERO;
        if first && pings.first_scheduled != after_connect {
            // CONNECT has scheduled a timer that supersedes this one.
            return;
        }
        // An active client needs no PING, except the first, which measures the RTT.
        if !first && self.now - client.publisher.last_read_at < interval {
            client.pings.outstanding = 0;
            return self.schedule_ping(token, interval);
        }
        // The outstanding PING may be queued behind data that the client is still reading.
        let link = self.links.at(slot);
        let drains = link.is_some_and(|link| link.drains(self.now, interval));
        if drains && pings.outstanding > 0 {
            return self.schedule_ping(token, interval);
        }
        // A paused client is not read from, so its PONGs cannot be seen.
        if !client.is_paused() && pings.outstanding + 1 > self.options.ping_max {
            self.count_stale(slot);
            return self.close(slot, CloseReason::StaleConnection.into());
        }
        client.pings.outstanding += 1;
        client.pings.sent_at = self.now;
        self.trace_control(slot, "PING");
        self.send_static(slot, encode::PING);
        self.schedule_ping(token, interval);
    }

    pub(crate) fn on_linger_timeout(&mut self, token: Token) {
        if self.links.get_mut(token).is_some_and(|link| link.closing != Closing::No) {
            self.abort(ConnSlot::of(token));
        }
    }
}
