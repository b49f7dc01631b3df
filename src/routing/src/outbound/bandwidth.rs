//! Estimates a route's bandwidth, to choose the size of its send batches.
//!
//! A route sends its accounts' messages in rotation, but bytes that are in a batch can no longer be
//! overtaken. At 10 MB/s, a batch of 256 KiB from one account would delay all other accounts by 26
//! ms. On such a *low-bandwidth* route, a batch is therefore only what the network carries in 150
//! µs, and at least 4 KiB.
//!
//! Throughput is measured only while the route has a backlog. At other times it shows how much the
//! publishers send, not how much the network can carry.

use std::time::Duration;

use ringmesh_ring::Time;

/// The minimum measurement window.
const WINDOW: Duration = Duration::from_millis(10);
/// The low-bandwidth threshold, in bytes per second. Above it, a normal batch takes under 1 ms.
const LOW_BANDWIDTH_THRESHOLD: u64 = 256 << 20;
/// The target transmission time of a batch on a low-bandwidth route, in microseconds.
const BATCH_MICROS: u64 = 150;
/// The minimum batch size. Smaller batches would leave the network idle.
const BATCH_BYTES_MIN: u64 = 4 << 10;
/// How often the socket's send buffer limit is tuned.
const TUNE_INTERVAL: Duration = Duration::from_millis(50);

/// The estimated rate of a low-bandwidth route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LowBandwidth {
    /// Bytes per second.
    pub rate: u64,
}

impl LowBandwidth {
    /// The batch size for this rate.
    #[must_use]
    pub(crate) fn batch_bytes(self) -> usize {
        usize::try_from((self.rate / 1000 * BATCH_MICROS / 1000).max(BATCH_BYTES_MIN))
            .unwrap_or(usize::MAX)
    }

    /// The bytes transmitted in `millis` milliseconds.
    #[must_use]
    pub(crate) fn bytes_in(self, millis: u64) -> usize {
        usize::try_from(self.rate / 1000 * millis).unwrap_or(usize::MAX)
    }
}

/// Estimates a route's bandwidth from its send completions.
#[derive(Debug, Default)]
pub struct BandwidthEstimator {
    /// The start of the current measurement window.
    since: Time,
    /// The bytes sent in this window.
    bytes: u64,
    /// Whether the socket's send buffer has been full in this window.
    was_blocked: bool,
    /// The turn of the event loop in which the socket was last polled for writability.
    polled_in: u64,
    /// The estimate in bytes per second; `None` until the socket has been the bottleneck.
    rate: Option<u64>,
    /// Whether there has been a backlog throughout the current window.
    has_backlog: bool,
    tuned_at: Time,
}

impl BandwidthEstimator {
    /// Records a send of `bytes`. `complete` is false for a short write; `more` is whether a
    /// backlog remains.
    pub fn record(&mut self, now: Time, bytes: usize, complete: bool, more: bool) {
        // The duration of the first send after an idle period is unknown.
        if !std::mem::replace(&mut self.has_backlog, more) {
            self.since = now;
            self.bytes = 0;
            self.was_blocked = !complete;
            return;
        }
        self.bytes += bytes as u64;
        self.was_blocked |= !complete;
        let elapsed = now - self.since;
        // Without a backlog, the sample is limited by the sender, not the network.
        if !more || elapsed < WINDOW {
            return;
        }
        let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let rate = self.bytes.saturating_mul(1000) / millis;
        // If the socket never blocked, the network can carry more than the sample shows. We then at
        // least double the estimate, so that batches grow until the socket blocks again. A route
        // without an estimate stays without: nothing suggests that its network is slow.
        self.rate = match self.rate {
            Some(before) if !self.was_blocked => Some(rate.max(before.saturating_mul(2))),
            None if !self.was_blocked => None,
            Some(_) | None => Some(rate),
        };
        self.since = now;
        self.bytes = 0;
        self.was_blocked = false;
    }

    /// Records that the socket was polled for writability in `turn`.
    pub const fn record_poll(&mut self, turn: u64) {
        self.polled_in = turn;
    }

    /// Records that the socket became writable in `turn`. A socket with room answers the poll by
    /// the next turn, so a later answer counts as blocking.
    pub const fn record_writable(&mut self, turn: u64) {
        self.was_blocked |= turn > self.polled_in + 1;
    }

    /// The estimate, if it is below the low-bandwidth threshold.
    #[must_use]
    pub fn low_bandwidth(&self) -> Option<LowBandwidth> {
        self.rate.filter(|rate| *rate < LOW_BANDWIDTH_THRESHOLD).map(|rate| LowBandwidth { rate })
    }

    /// Whether the send buffer limit is due for tuning. If so, restarts the interval.
    pub(crate) fn is_tuning_due(&mut self, now: Time) -> bool {
        let due = now - self.tuned_at >= TUNE_INTERVAL;
        if due {
            self.tuned_at = now;
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(micros: u64) -> Time {
        Time::from_nanos(1_000_000_000 + micros * 1000)
    }

    /// Sends `bytes` per millisecond, in four sends each.
    fn run(
        estimator: &mut BandwidthEstimator,
        from_ms: u64,
        to_ms: u64,
        bytes: usize,
        complete: bool,
        more: bool,
    ) {
        for quarter in from_ms * 4..to_ms * 4 {
            estimator.record(at(quarter * 250), bytes / 4, complete, more);
        }
    }

    #[test]
    fn low_bandwidth_batches_take_under_a_millisecond() {
        let mut estimator = BandwidthEstimator::default();
        assert_eq!(estimator.low_bandwidth(), None);
        run(&mut estimator, 0, 50, 100_000, false, true);
        let bandwidth = estimator.low_bandwidth().unwrap();
        assert!((14_000..17_000).contains(&bandwidth.batch_bytes()), "{bandwidth:?}");
        assert!((1_900_000..2_200_000).contains(&bandwidth.bytes_in(20)), "{bandwidth:?}");
        run(&mut estimator, 50, 100, 1000, false, true);
        let bandwidth = estimator.low_bandwidth().unwrap();
        assert_eq!(bandwidth.batch_bytes(), 4 << 10);
    }

    #[test]
    fn high_bandwidth_is_not_limited() {
        let mut estimator = BandwidthEstimator::default();
        run(&mut estimator, 0, 50, 1_000_000, false, true);
        assert_eq!(estimator.low_bandwidth(), None);
    }

    #[test]
    fn unblocked_socket_is_never_low_bandwidth() {
        let mut estimator = BandwidthEstimator::default();
        run(&mut estimator, 0, 50, 25_000, true, true);
        assert_eq!(estimator.low_bandwidth(), None);
    }

    #[test]
    fn idle_time_is_not_sampled() {
        let mut estimator = BandwidthEstimator::default();
        run(&mut estimator, 0, 50, 25_000, false, true);
        let before = estimator.low_bandwidth();
        estimator.record(at(50_000), 1000, true, false);
        for pause in 1..100 {
            // A short write, then the remainder.
            estimator.record(at(50_000 + pause * 1_000_000), 2, false, true);
            estimator.record(at(50_001 + pause * 1_000_000), 4, true, false);
        }
        assert_eq!(estimator.low_bandwidth(), before);
    }

    #[test]
    fn estimate_recovers_when_bandwidth_increases() {
        let mut estimator = BandwidthEstimator::default();
        run(&mut estimator, 0, 50, 25_000, false, true);
        run(&mut estimator, 50, 61, 25_000, true, true);
        assert!(
            estimator.low_bandwidth().unwrap().rate < 60_000_000,
            "one sample is not significant"
        );
        run(&mut estimator, 61, 110, 25_000, true, true);
        assert_eq!(estimator.low_bandwidth(), None);
    }

    /// Like `run`, but polls before each send; the socket becomes writable `turns` later.
    fn run_polling(
        estimator: &mut BandwidthEstimator,
        from_ms: u64,
        to_ms: u64,
        bytes: usize,
        turns: u64,
    ) {
        for quarter in from_ms * 4..to_ms * 4 {
            estimator.record_poll(quarter * 100);
            estimator.record_writable(quarter * 100 + turns);
            estimator.record(at(quarter * 250), bytes / 4, true, true);
        }
    }

    #[test]
    fn immediately_writable_socket_is_not_the_bottleneck() {
        let mut estimator = BandwidthEstimator::default();
        run(&mut estimator, 0, 50, 25_000, false, true);
        run_polling(&mut estimator, 50, 100, 5_000, 2);
        let bandwidth = estimator.low_bandwidth().unwrap();
        assert!((4_800_000..5_200_000).contains(&bandwidth.rate), "{bandwidth:?}");
        run_polling(&mut estimator, 100, 150, 5_000, 1);
        assert!(estimator.low_bandwidth().is_none_or(|bandwidth| bandwidth.rate > 50_000_000));
    }

    #[test]
    fn light_traffic_does_not_change_the_estimate() {
        let mut estimator = BandwidthEstimator::default();
        run(&mut estimator, 0, 50, 25_000, false, true);
        let before = estimator.low_bandwidth();
        run(&mut estimator, 50, 1000, 100, false, false);
        assert_eq!(estimator.low_bandwidth(), before);
        run(&mut estimator, 1000, 1050, 50_000, false, true);
        assert!(estimator.low_bandwidth().unwrap().rate > before.unwrap().rate);
    }
}
