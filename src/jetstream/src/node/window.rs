//! The congestion window of replication traffic from one shard to one server.
//!
//! Heartbeats and votes share a route with entries and snapshots. A fixed window that suits a LAN
//! queues seconds of data on a slow link, and the failure detectors then take that for silence. So
//! the window follows the *queueing delay*: the round-trip time minus the shortest round trip seen.
//!
//! The sender regularly sends a *probe* with the number of bytes sent so far, and the receiver
//! echoes it. That acknowledges the bytes and measures a round trip. The window starts at 64 KiB.
//! While it is in use and the delay is low, each measurement doubles it, up to 4 MiB. A delay above
//! 250 ms shrinks it.
//!
//! A lasting delay may also mean that the path has become longer, say from 1 ms to 300 ms, and that
//! the shortest round trip is out of date. To find out, the window drops to an eighth until its
//! queue has drained, and the next round trip replaces the shortest.

use std::time::Duration;

use ringmesh_ring::Time;

/// The window for one server. `sent`, `acknowledged` and `probed` count bytes since the start.
pub(super) struct Window {
    /// Unacknowledged bytes above which entries and snapshots are held back.
    limit: u64,
    sent: u64,
    acknowledged: u64,
    /// What the last probe has reported as sent.
    probed: Option<u64>,
    /// The byte count and the send time of the probe whose round trip is being measured.
    timed: Option<(u64, Time)>,
    /// The round-trip time without queueing.
    rtt_min: Duration,
    /// Since when every round trip has shown a queueing delay.
    delayed_since: Option<Time>,
    /// Set while the window is reduced in order to measure `rtt_min` again. It is the time by which
    /// the queue will have drained.
    drained_at: Option<Time>,
    /// Whether the limit may have held the sender back since the last measurement.
    was_needed: bool,
    /// When to repeat the probe. It is set exactly while the window is full, so it also serves as
    /// the flag for that.
    retry_at: Option<Time>,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            limit: LIMIT_INITIAL,
            sent: 0,
            acknowledged: 0,
            probed: None,
            timed: None,
            rtt_min: Duration::MAX,
            delayed_since: None,
            drained_at: None,
            was_needed: false,
            retry_at: None,
        }
    }
}

impl Window {
    /// The bytes that one turn may send: a quarter of the limit, or none if the window is full.
    pub(super) fn credit(&self) -> usize {
        let bytes = if self.retry_at.is_some() { 0 } else { self.current_limit() / 4 };
        usize::try_from(bytes).expect("the limit is small")
    }

    pub(super) const fn on_sent(&mut self, bytes: u64) {
        self.sent += bytes;
    }

    /// When the probe of a full window must be repeated, because it may have been lost.
    pub(super) const fn retry_at(&self) -> Option<Time> {
        self.retry_at
    }

    /// The byte count to send in a probe, if one is due.
    pub(super) fn poll_probe(&mut self, now: Time) -> Option<u64> {
        let is_due = self.retry_at.is_some_and(|at| at <= now)
            || self.probed.is_none_or(|probed| self.sent - probed >= self.current_limit() / 8);
        if !is_due {
            return None;
        }
        // While the queue drains, time no probe: its round trip would still include the queue.
        if self.drained_at.is_none_or(|at| at <= now) {
            self.timed.get_or_insert((self.sent, now));
        }
        self.update_fullness(now + RETRY_INTERVAL);
        Some(*self.probed.insert(self.sent))
    }

    /// Handles the response to the probe with this byte count.
    pub(super) fn on_ack(&mut self, now: Time, bytes: u64) {
        self.acknowledged = bytes.clamp(self.acknowledged, self.sent);
        if let Some((_, sent_at)) = self.timed.take_if(|(timed, _)| *timed <= bytes) {
            self.resize(now, now.max(sent_at) - sent_at);
        }
        self.update_fullness(self.retry_at.unwrap_or(now + RETRY_INTERVAL));
    }

    const fn current_limit(&self) -> u64 {
        if self.drained_at.is_some() { self.limit / 8 } else { self.limit }
    }

    fn update_fullness(&mut self, retry_at: Time) {
        let in_flight = self.sent - self.acknowledged;
        self.retry_at = (in_flight >= self.current_limit()).then_some(retry_at);
        // A turn sends at most a quarter of the limit. With a short round trip, that cap holds the
        // sender back before the window is full, so a fifth already counts as using the window.
        self.was_needed |= in_flight >= self.limit / 5;
    }

    fn resize(&mut self, now: Time, rtt: Duration) {
        let was_needed = std::mem::take(&mut self.was_needed);
        // The window was reduced for this measurement, which becomes the new `rtt_min`.
        if self.drained_at.take().is_some() {
            (self.rtt_min, self.delayed_since) = (rtt, None);
            return;
        }
        self.rtt_min = self.rtt_min.min(rtt);
        let delay = rtt - self.rtt_min;
        // One turn sends a quarter of the window at once, and a full window takes a round trip to
        // send. So even a window of the right size queues for a quarter of a round trip. Tolerate
        // twice that.
        if delay < (self.rtt_min / 2).clamp(DELAY_LOW, DELAY_HIGH) {
            self.delayed_since = None;
            self.limit = (self.limit << u32::from(was_needed)).min(LIMIT_MAX);
            return;
        }
        if delay > DELAY_HIGH {
            // Shrink in proportion: a round trip of three times the tolerated time leaves a third
            // of the limit.
            let excess = rtt.as_micros().div_ceil((self.rtt_min + DELAY_HIGH).as_micros());
            self.limit = (self.limit / u64::try_from(excess).unwrap_or(u64::MAX)).max(LIMIT_MIN);
        }
        // The delay may persist because the path has become longer. Only a round trip without a
        // queue can tell, so drain the queue and measure again.
        let interval = (REMEASURE_ROUND_TRIPS * self.rtt_min).max(REMEASURE_AFTER);
        if now >= *self.delayed_since.get_or_insert(now) + interval {
            self.drained_at = Some(now + rtt.min(REMEASURE_AFTER));
        }
    }
}

const LIMIT_MIN: u64 = 16 << 10;
const LIMIT_INITIAL: u64 = 64 << 10;
const LIMIT_MAX: u64 = 4 << 20;
/// A window that is in use doubles while the queueing delay is below `DELAY_LOW` (more on a long
/// path), and shrinks when the delay is above `DELAY_HIGH`.
const DELAY_LOW: Duration = Duration::from_millis(75);
const DELAY_HIGH: Duration = Duration::from_millis(250);
/// When a delay has lasted for the longer of these two, `rtt_min` is measured again. That costs a
/// few nearly idle round trips.
const REMEASURE_AFTER: Duration = Duration::from_secs(3);
const REMEASURE_ROUND_TRIPS: u32 = 40;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// A sender that always has data, behind a FIFO bottleneck.
    #[derive(Default)]
    struct Path {
        window: Window,
        millis: u64,
        /// When the bottleneck has sent what is queued, in microseconds.
        idle_at: u64,
        /// The arrival time of each acknowledgement in milliseconds, and its byte count.
        acks: VecDeque<(u64, u64)>,
    }

    impl Path {
        /// Runs for 20 s. Returns the utilisation in percent, and the longest queueing delay in ms.
        fn run(&mut self, bytes_per_second: u64, rtt_millis: u64) -> (u64, u64) {
            let (before, mut delay_max) = (self.window.acknowledged, 0);
            for _ in 0..20_000 {
                self.millis += 1;
                let now = Time::ZERO + Duration::from_millis(self.millis);
                while let Some((_, bytes)) = self.acks.front().filter(|(at, _)| *at <= self.millis)
                {
                    self.window.on_ack(now, *bytes);
                    self.acks.pop_front();
                }
                // The first frame is a heartbeat.
                let bytes = if self.millis == 1 { 40 } else { self.window.credit() as u64 };
                self.window.on_sent(bytes);
                self.idle_at =
                    self.idle_at.max(self.millis * 1000) + bytes * 1_000_000 / bytes_per_second;
                delay_max = delay_max.max(self.idle_at / 1000 - self.millis);
                let probe = self.window.poll_probe(now);
                self.acks.extend(probe.map(|bytes| (self.idle_at / 1000 + rtt_millis, bytes)));
            }
            ((self.window.acknowledged - before) * 5 / bytes_per_second, delay_max)
        }
    }

    #[test]
    fn it_fills_a_link_without_queueing_for_as_long_as_a_failure_detector_waits() {
        for (bytes_per_second, rtt_millis) in
            [(125_000, 1), (500_000, 40), (2_000_000, 1), (10_000_000, 200), (1_000_000_000, 1)]
        {
            let (utilisation, delay) = Path::default().run(bytes_per_second, rtt_millis);
            let case = format!("{bytes_per_second} B/s, {rtt_millis} ms");
            assert!(utilisation >= 80 && delay < 700, "{case}: {utilisation} %, {delay} ms");
        }
    }

    #[test]
    fn it_adapts_to_a_link_that_changes() {
        let mut link = Path::default();
        for (bytes_per_second, rtt_millis) in
            [(100_000_000, 1), (500_000, 1), (10_000_000, 100), (100_000_000, 1), (2_000_000, 400)]
        {
            link.run(bytes_per_second, rtt_millis);
            let (utilisation, delay) = link.run(bytes_per_second, rtt_millis);
            let case = format!("{bytes_per_second} B/s, {rtt_millis} ms");
            assert!(utilisation >= 60 && delay < 700, "{case}: {utilisation} %, {delay} ms");
        }
    }
}
