//! Timers, and the work that is due with each.
//!
//! Timers are not cancelled: when one is due, it is looked at whether it still means something.

use std::time::Duration;

use ring::{Time, Token};

use crate::base::close::CloseReason;
use crate::base::ids::ConnSlot;
use crate::base::timer::Wheel;
use crate::conn::Timer;
use crate::proto::encode;
use crate::routing::outbound::Closing;
use crate::shard::Engine;

/// The first PING comes this soon after CONNECT, and measures the round trip.
const FIRST_PING: Duration = Duration::from_secs(2);
/// How long a connection that is being closed may still be read from.
pub(crate) const LINGER: Duration = Duration::from_secs(1);

/// Timers that are running.
pub(crate) struct Timers {
    wheel: Wheel<(Token, Timer)>,
    /// Those that are due, while they are looked at.
    due: Vec<(Token, Timer)>,
}

impl Timers {
    pub(crate) fn new(now: Time) -> Self {
        Self { wheel: Wheel::new(now), due: Vec::new() }
    }

    /// Notes what must happen to a connection at a time, or soon after.
    pub(crate) fn schedule(&mut self, at: Time, token: Token, timer: Timer) {
        self.wheel.schedule(at, (token, timer));
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.wheel.next_deadline()
    }
}

impl Engine {
    /// Looks at everything that is due.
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

    /// Schedules the PING after CONNECT, spread so that clients that came together are not asked
    /// together.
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
            // CONNECT came meanwhile, and with it a timer of its own.
            return;
        }
        // A client that was heard of needs no PING, except for the first, which measures the round trip.
        if !first && self.now - client.publisher.last_read_at < interval {
            client.pings.outstanding = 0;
            return self.schedule_ping(token, interval);
        }
        // A PING that waits behind bulk says nothing about a client that takes the bulk.
        let link = self.links.at(slot);
        let drains = link.is_some_and(|link| link.drains(self.now, interval));
        if drains && pings.outstanding > 0 {
            return self.schedule_ping(token, interval);
        }
        // A paused client is not read from: its silence is ours.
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
            self.cut(ConnSlot::of(token));
        }
    }
}
