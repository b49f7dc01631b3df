//! The congestion window of replication traffic from one shard to one server.
//!
//! All streams share a route, and so do heartbeats and votes. Nothing can overtake the bytes that
//! have been handed to the route, so a fixed window that suits a LAN would delay every write on a
//! slow link by seconds. The window therefore holds only what the path carries in its shortest
//! round trip and 20 ms more. The rest waits in the groups' queues, which take turns.
//!
//! The sender regularly sends a *probe* with the number of bytes sent so far, and the receiver
//! echoes it. The bytes that were unacknowledged at the probe, divided by its round trip, are a rate
//! that the path has delivered. The window grows to fit each such rate. It shrinks only if every
//! probe of a *round*, which lasts one round trip, has been delayed, so that jitter costs nothing.
//!
//! On a long path, a whole window that leaves at once would queue for a round trip. So once the path
//! has been full, the window is spread over the round trip.
//!
//! A lasting delay may also mean that the path has become longer, say from 1 ms to 300 ms, or that
//! other traffic fills it. To find out, the window drops until its own queue has drained, and the
//! next round trip replaces the shortest. All shards do that at the same time. Otherwise each would
//! take the queue of the others for part of the path, and add its own on top.

use std::collections::VecDeque;
use std::time::Duration;

use ringmesh_ring::Time;

/// The window for one server. `sent`, `acknowledged`, `probed` and `paced` count bytes since the
/// start.
pub(super) struct Window {
    /// Unacknowledged bytes above which entries and snapshots are held back.
    limit: u64,
    state: State,
    sent: u64,
    acknowledged: u64,
    /// What the last probe has reported as sent.
    probed: Option<u64>,
    /// The probes that await their echo, oldest first.
    probes: VecDeque<Probe>,
    /// The round-trip time without queueing; `None` before the first echo.
    rtt_min: Option<Duration>,
    round: Round,
    /// The rounds that have used the window without a delay, since the path was last full.
    calm_rounds: u32,
    /// When to drain the queue in order to measure `rtt_min` again.
    drain_at: Option<Time>,
    /// Set while the window is reduced for that.
    drain: Option<Drain>,
    /// When the bytes up to `paced` would have left, if the window were spread evenly.
    paced_until: Time,
    paced: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// The sender is ahead of its pace.
    Early {
        until: Time,
    },
    /// The window is full. The last probe may have been lost, so it is repeated at `retry_at`.
    Full {
        retry_at: Time,
    },
}

struct Probe {
    bytes: u64,
    unacknowledged: u64,
    sent_at: Time,
}

struct Drain {
    /// The queue has drained once this many bytes are acknowledged.
    bytes: u64,
    /// The shortest round trip since the drain began.
    rtt_min: Duration,
}

/// What the echoes since `began_at` have shown.
struct Round {
    began_at: Time,
    rtt_min: Duration,
    /// The window for the highest rate.
    fitting_limit: u64,
    /// Whether the window has held the sender back.
    was_needed: bool,
}

impl Round {
    const fn new(began_at: Time) -> Self {
        Self { began_at, rtt_min: Duration::MAX, fitting_limit: 0, was_needed: false }
    }
}

impl Default for Window {
    fn default() -> Self {
        Self {
            limit: LIMIT_INITIAL,
            state: State::Open,
            sent: 0,
            acknowledged: 0,
            probed: None,
            probes: VecDeque::new(),
            rtt_min: None,
            round: Round::new(Time::ZERO),
            calm_rounds: CALM_ROUNDS,
            drain_at: None,
            drain: None,
            paced_until: Time::ZERO,
            paced: 0,
        }
    }
}

impl Window {
    /// The bytes that one turn may send.
    pub(super) fn credit(&self) -> usize {
        let bytes = if self.state == State::Open { self.burst() } else { 0 };
        usize::try_from(bytes).expect("the limit is small")
    }

    pub(super) const fn on_sent(&mut self, bytes: u64) {
        self.sent += bytes;
    }

    /// Whether the window is full, and its last probe has gone unanswered for long.
    pub(super) fn is_retry_due(&self, now: Time) -> bool {
        matches!(self.state, State::Full { retry_at } if retry_at <= now)
    }

    /// When [`poll_probe`](Self::poll_probe) must be called even if nothing is sent.
    pub(super) const fn next_deadline(&self) -> Option<Time> {
        match self.state {
            State::Open => None,
            State::Early { until } => Some(until),
            State::Full { retry_at } => Some(retry_at),
        }
    }

    /// Updates the credit after a turn. Returns the byte count to send in a probe, if one is due.
    pub(super) fn poll_probe(&mut self, now: Time) -> Option<u64> {
        let is_retry = self.is_retry_due(now);
        if is_retry {
            self.state = State::Open;
        }
        self.update_state(now);
        if !is_retry && self.probed.is_some_and(|probed| self.sent - probed < self.burst() / 2) {
            return None;
        }
        // The echo of a repeated count could be for either probe, so the earlier probe is timed.
        if self.probed != Some(self.sent) && self.probes.len() < PROBES_MAX {
            let unacknowledged = self.sent - self.acknowledged;
            self.probes.push_back(Probe { bytes: self.sent, unacknowledged, sent_at: now });
        }
        Some(*self.probed.insert(self.sent))
    }

    /// Handles the response to the probe with this byte count.
    pub(super) fn on_ack(&mut self, now: Time, bytes: u64) {
        self.acknowledged = bytes.clamp(self.acknowledged, self.sent);
        let covered = self.probes.partition_point(|probe| probe.bytes <= bytes);
        let last = self.probes.drain(..covered).next_back();
        if let Some(probe) = last.filter(|probe| probe.bytes == bytes) {
            self.measure(now, &probe);
        }
        self.update_state(now);
    }

    fn base_rtt(&self) -> Duration {
        self.rtt_min.unwrap_or_default()
    }

    fn current_limit(&self) -> u64 {
        if self.drain.is_none() {
            return self.limit;
        }
        // Half of what the path holds without a queue.
        scale(self.limit / 2, self.base_rtt(), self.base_rtt() + DELAY_TARGET).max(BURST_MIN)
    }

    /// The bytes that may leave at once: what the path carries in half of the tolerated delay.
    fn burst(&self) -> u64 {
        let bytes = scale(self.limit / 2, DELAY_TARGET, self.base_rtt() + DELAY_TARGET);
        // A probe follows its burst, which must not become part of the shortest round trip.
        let bytes = if self.drain.is_some() { bytes / 4 } else { bytes };
        bytes.min(self.current_limit() / 4).max(BURST_MIN)
    }

    fn update_state(&mut self, now: Time) {
        let new_bytes = self.sent - std::mem::replace(&mut self.paced, self.sent);
        if self.calm_rounds < CALM_ROUNDS && new_bytes > 0 {
            let share = u32::try_from(new_bytes).unwrap_or(u32::MAX);
            let limit = u32::try_from(self.limit).expect("the limit is small");
            self.paced_until = self.paced_until.max(now) + self.base_rtt() * share / limit;
        }
        let until = self.paced_until.saturating_sub(DELAY_TARGET / 2);
        self.state = match self.state {
            _ if self.sent - self.acknowledged < self.current_limit() => {
                if until > now {
                    State::Early { until }
                } else {
                    State::Open
                }
            }
            State::Full { retry_at } => State::Full { retry_at },
            State::Open | State::Early { .. } => State::Full { retry_at: now + RETRY_INTERVAL },
        };
        self.round.was_needed |= self.state != State::Open && self.drain.is_none();
    }

    fn measure(&mut self, now: Time, probe: &Probe) {
        let rtt = now.since(probe.sent_at);
        if let Some(drain) = &mut self.drain {
            drain.rtt_min = drain.rtt_min.min(rtt);
            if probe.bytes - probe.unacknowledged >= drain.bytes {
                let rtt_min = drain.rtt_min;
                self.end_drain(now, rtt_min);
            }
        }
        let base = *self.rtt_min.insert(self.rtt_min.map_or(rtt, |min| min.min(rtt)));
        let fitting_limit = scale(probe.unacknowledged, base + DELAY_TARGET, rtt);
        // With a round trip of 100 ms, fitting the rate gains only a fifth each time. So until the
        // path is known to be full, aim at twice the rate.
        let is_calm = self.calm_rounds >= CALM_ROUNDS;
        let doubled = if is_calm { scale(probe.unacknowledged, 2 * base, rtt) } else { 0 };
        // A shaper lets the first bytes pass at once, so a few bytes do not prove a high rate. The
        // factor exceeds 4, because on a short path only one burst is ever unacknowledged.
        let grown = fitting_limit.max(doubled).min(5 * probe.unacknowledged);
        self.limit = grown.min(LIMIT_MAX).max(self.limit);

        self.round.rtt_min = self.round.rtt_min.min(rtt);
        self.round.fitting_limit = self.round.fitting_limit.max(fitting_limit);
        if probe.sent_at >= self.round.began_at {
            self.end_round(now);
        }
        // A sender that was idle at the time has missed the drain of the others.
        if self.drain_at.take_if(|at| *at <= now).is_some_and(|at| now - at <= rtt) {
            self.drain.get_or_insert(Drain { bytes: self.sent, rtt_min: rtt });
        }
    }

    fn end_round(&mut self, now: Time) {
        let round = std::mem::replace(&mut self.round, Round::new(now));
        let delay = round.rtt_min.saturating_sub(self.base_rtt());
        if delay < DELAY_TARGET / 4 {
            self.calm_rounds = self.calm_rounds.saturating_add(round.was_needed.into());
        } else if delay > DELAY_TARGET {
            self.calm_rounds = 0;
            // A sender with little to send is not the cause, and a moderate delay may be a busy
            // machine's. Neither should cost so much of the window that the next burst is slow.
            let floor = if round.was_needed { LIMIT_MIN } else { LIMIT_INITIAL };
            let floor = if delay > DELAY_SEVERE { floor } else { floor.max(self.limit / 2) };
            self.limit = (round.fitting_limit + INCREMENT).max(floor).min(self.limit);
        }
        if delay < DELAY_TARGET / 2 && !round.was_needed {
            self.drain_at = None;
        } else if self.drain_at.is_none() {
            // Multiples of a power of two coincide on all shards, even if their intervals differ.
            let seconds = (DRAIN_ROUND_TRIPS * self.base_rtt()).as_secs().next_power_of_two();
            let multiple = ((now - Time::ZERO).as_secs() / seconds + 1) * seconds;
            self.drain_at = Some(Time::ZERO + Duration::from_secs(multiple));
        }
    }

    fn end_drain(&mut self, now: Time, rtt: Duration) {
        if rtt > self.base_rtt() + DELAY_TARGET {
            // The window has shrunk for a queue that was not there.
            self.calm_rounds = CALM_ROUNDS;
        }
        self.rtt_min = Some(rtt);
        self.round = Round::new(now);
        self.drain = None;
    }
}

/// `bytes * time / per`. A time of less than a microsecond counts as one.
fn scale(bytes: u64, time: Duration, per: Duration) -> u64 {
    let scaled = u128::from(bytes) * time.as_micros() / per.as_micros().max(1);
    u64::try_from(scaled).unwrap_or(u64::MAX).min(LIMIT_MAX)
}

/// The queueing delay that the window aims at. A burst can add half as much.
const DELAY_TARGET: Duration = Duration::from_millis(20);
/// A delay that the failure detectors would soon take for silence.
const DELAY_SEVERE: Duration = Duration::from_millis(250);
const LIMIT_MIN: u64 = 6 << 10;
const LIMIT_INITIAL: u64 = 64 << 10;
const LIMIT_MAX: u64 = 4 << 20;
/// With less, the headers of a frame and its probe would take more than a tenth of the link.
const BURST_MIN: u64 = 2 << 10;
/// Added to a window that shrinks in proportion, so that the windows of all shards become equal.
const INCREMENT: u64 = 1 << 10;
/// After this many calm rounds, the path no longer counts as full.
const CALM_ROUNDS: u32 = 3;
/// While the window is in use, `rtt_min` is measured again after about this many round trips, and at
/// most once a second. That costs two half-idle round trips.
const DRAIN_ROUND_TRIPS: u32 = 30;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Further probes are not timed. A full window on a round trip of a second has this many.
const PROBES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    /// Senders that always have data, behind one FIFO bottleneck.
    struct Path {
        windows: Vec<Window>,
        millis: u64,
        /// When the bottleneck has sent what is queued, in microseconds.
        idle_at: u64,
        /// Each acknowledgement's arrival time in milliseconds, its sender and its byte count.
        acks: VecDeque<(u64, usize, u64)>,
        jitter_millis: u64,
        random: fastrand::Rng,
    }

    impl Path {
        fn new(senders: usize) -> Self {
            let windows = (0..senders).map(|_| Window::default()).collect();
            let random = fastrand::Rng::with_seed(1);
            Self { windows, millis: 0, idle_at: 0, acks: VecDeque::new(), jitter_millis: 0, random }
        }

        /// Returns the utilisation in percent, and the longest queueing delay in ms.
        fn run(&mut self, seconds: u64, bytes_per_second: u64, rtt_millis: u64) -> (u64, u64) {
            let delivered =
                |path: &Self| path.windows.iter().map(|it| it.acknowledged).sum::<u64>();
            let (before, mut delay_max) = (delivered(self), 0);
            for _ in 0..seconds * 1000 {
                self.millis += 1;
                let now = Time::ZERO + Duration::from_millis(self.millis);
                while let Some((_, sender, bytes)) =
                    self.acks.front().filter(|(at, ..)| *at <= self.millis)
                {
                    self.windows[*sender].on_ack(now, *bytes);
                    self.acks.pop_front();
                }
                for (sender, window) in self.windows.iter_mut().enumerate() {
                    // Each sender begins a second after the last, with a heartbeat.
                    let Some(age) = self.millis.checked_sub(1 + sender as u64 * 1000) else {
                        break;
                    };
                    let bytes = if age == 0 { 40 } else { window.credit() as u64 };
                    window.on_sent(bytes);
                    self.idle_at =
                        self.idle_at.max(self.millis * 1000) + bytes * 1_000_000 / bytes_per_second;
                    delay_max = delay_max.max(self.idle_at / 1000 - self.millis);
                    let at =
                        self.idle_at / 1000 + rtt_millis + self.random.u64(..=self.jitter_millis);
                    self.acks.extend(window.poll_probe(now).map(|bytes| (at, sender, bytes)));
                }
            }
            ((delivered(self) - before) * 100 / seconds / bytes_per_second, delay_max)
        }
    }

    #[test]
    fn it_fills_a_link_and_keeps_its_queue_short() {
        let mut failures = Vec::new();
        for (senders, bytes_per_second, rtt_millis, delay_max) in [
            (1, 125_000, 1, 70),
            (1, 500_000, 40, 45),
            (1, 2_000_000, 1, 45),
            (1, 2_000_000, 100, 45),
            (1, 10_000_000, 200, 45),
            (1, 1_000_000_000, 1, 45),
            (4, 2_000_000, 1, 60),
            (4, 5_000_000, 100, 60),
        ] {
            let mut path = Path::new(senders);
            // Even the first window must not queue for as long as a failure detector waits.
            let (_, first_delay) = path.run(10, bytes_per_second, rtt_millis);
            let (used, delay) = path.run(30, bytes_per_second, rtt_millis);
            if used < 90 || delay > delay_max || first_delay >= 700 {
                let case = format!("{senders} at {bytes_per_second} B/s, {rtt_millis} ms");
                failures.push(format!("{case}: {used} %, {first_delay} ms and then {delay} ms"));
            }
        }
        assert!(failures.is_empty(), "{failures:#?}");
    }

    #[test]
    fn it_adapts_to_a_link_that_changes() {
        let mut link = Path::new(1);
        for (bytes_per_second, rtt_millis) in
            [(100_000_000, 1), (500_000, 1), (10_000_000, 100), (100_000_000, 1), (2_000_000, 400)]
        {
            link.run(20, bytes_per_second, rtt_millis);
            let (utilisation, delay) = link.run(20, bytes_per_second, rtt_millis);
            let case = format!("{bytes_per_second} B/s, {rtt_millis} ms");
            assert!(utilisation >= 85 && delay < 60, "{case}: {utilisation} %, {delay} ms");
        }
    }

    #[test]
    fn jitter_above_the_tolerated_delay_does_not_starve_it() {
        for (bytes_per_second, rtt_millis) in [(2_000_000, 1), (10_000_000, 100)] {
            let mut path = Path { jitter_millis: 40, ..Path::new(1) };
            path.run(10, bytes_per_second, rtt_millis);
            let (utilisation, _) = path.run(20, bytes_per_second, rtt_millis);
            assert!(utilisation >= 70, "{bytes_per_second} B/s, {rtt_millis} ms: {utilisation} %");
        }
    }
}
