//! Suspects a route after a second of silence.
//!
//! The keepalive takes more than a minute to close a route whose peer has vanished, and until then
//! its interest attracts messages. A suspected route stays open and carries everything for which it
//! is the only way, but queue groups prefer their other members.
//!
//! Any input is a sign of life, so a route with traffic needs nothing more. A quiet route gets a
//! PING each second, which nats-server answers too. Silence is counted in *ticks* of a 500 ms
//! timer, not by the clock. If this server itself is paused for ten seconds, that counts as one
//! tick, and does not make it suspect all its peers.

use std::time::Duration;

use ringmesh_ring::Time;

/// The time between two ticks, in nanoseconds.
const TICK_NANOS: u64 = 500_000_000;

/// What a route has done since the last tick.
#[derive(Clone, Copy, Debug)]
pub struct Signs {
    /// When the last input arrived.
    pub last_read_at: Time,
    /// Silence is no evidence: this server does not read from the route, or a PING would wait
    /// behind a backlog that the peer is still taking.
    pub is_excused: bool,
}

/// Watches one route for silence.
#[derive(Debug)]
pub struct Heartbeat {
    /// [`Signs::last_read_at`] at the last tick.
    last_read_at: Time,
    /// The consecutive ticks without input. The first sends a PING.
    silent_ticks: u32,
    /// The ticks within which a PONG is expected.
    patience_ticks: u32,
    suspected_since: Option<Time>,
}

impl Default for Heartbeat {
    fn default() -> Self {
        Self { last_read_at: Time::ZERO, silent_ticks: 0, patience_ticks: 1, suspected_since: None }
    }
}

impl Heartbeat {
    /// The time between two ticks.
    pub const TICK: Duration = Duration::from_nanos(TICK_NANOS);

    /// The time of the next tick. It is the same for all routes, so they share one wake-up.
    #[must_use]
    pub const fn next_tick(now: Time) -> Time {
        Time::from_nanos((now.nanos() / TICK_NANOS + 1) * TICK_NANOS)
    }

    /// Handles a tick. Returns true if the route is silent. The caller then sends a PING, unless an
    /// earlier PING is still unanswered.
    pub fn on_tick(&mut self, signs: Signs, now: Time) -> bool {
        if std::mem::replace(&mut self.last_read_at, signs.last_read_at) != signs.last_read_at {
            self.silent_ticks = 0;
            self.suspected_since = None;
            return false;
        }
        if signs.is_excused {
            self.silent_ticks = 0;
            return false;
        }
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        if self.silent_ticks > self.patience_ticks {
            self.suspected_since.get_or_insert(now);
        }
        true
    }

    /// Sets the time to wait for later PONGs to twice `rtt`, the round trip that was just measured.
    ///
    /// That time at most doubles per call, because a PING that an outage has delayed says nothing
    /// about the usual round trip.
    pub fn on_pong(&mut self, rtt: Duration) {
        let ticks = (2 * rtt.as_nanos()).div_ceil(TICK_NANOS.into());
        let ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
        self.patience_ticks = ticks.clamp(1, self.patience_ticks.saturating_mul(2));
    }

    /// Since when the route has been suspected; `None` if it is not.
    #[must_use]
    pub const fn suspected_since(&self) -> Option<Time> {
        self.suspected_since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays ticks: `i` after input, `.` after silence and `e` after excused silence. Returns for
    /// each `S` if the route is suspected, or else `p` if it needs a PING, or else `-`.
    fn play(heartbeat: &mut Heartbeat, ticks: &str) -> String {
        let mut now = heartbeat.last_read_at;
        let mut last_read_at = now;
        let tick = |event| {
            now = Heartbeat::next_tick(now);
            if event == 'i' {
                last_read_at = now;
            }
            let pings = heartbeat.on_tick(Signs { last_read_at, is_excused: event == 'e' }, now);
            match heartbeat.suspected_since() {
                Some(_) => 'S',
                None if pings => 'p',
                None => '-',
            }
        };
        ticks.chars().map(tick).collect()
    }

    #[test]
    fn a_second_of_silence_makes_a_route_suspected_until_its_next_input() {
        for (ticks, expected) in [
            ("iiii", "----"),
            ("i.i.i.", "-p-p-p"),
            ("i...i", "-pSS-"),
            ("i.eee..", "-p---pS"),
            ("i..eei", "-pSSS-"),
        ] {
            assert_eq!(play(&mut Heartbeat::default(), ticks), expected, "{ticks}");
        }
    }

    #[test]
    fn a_slow_link_gets_longer_but_one_late_pong_does_not_make_it_slow() {
        for (rtts_millis, expected) in [
            (&[200][..], "-pSSSSS"),
            (&[900, 900], "-ppppSS"),
            (&[20_000], "-ppSSSS"),
            (&[900, 900, 1], "-pSSSSS"),
        ] {
            let mut heartbeat = Heartbeat::default();
            for millis in rtts_millis {
                heartbeat.on_pong(Duration::from_millis(*millis));
            }
            assert_eq!(play(&mut heartbeat, "i......"), expected, "{rtts_millis:?}");
        }
    }
}
