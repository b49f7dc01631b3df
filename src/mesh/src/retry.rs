//! When a target may be dialled again.
//!
//! Most routes are lost to a single reset, and messages are dropped or delayed until the next route
//! is up. So the first dial after a loss does not wait. If it fails, five quick retries follow,
//! after about 31, 62, 125, 250 and 500 ms. Later retries follow nats-server's pace of one per
//! second, and may back off from there up to 30 s.

use std::time::Duration;

use fastrand::Rng;
use ringmesh_ring::Time;

/// The backoff of one target. It applies to all dials of the target, whatever has prompted them, so
/// no behaviour of a peer can cause a tight loop.
#[derive(Debug)]
pub(super) struct Retry {
    /// Failed dials and short-lived routes since the last stable route.
    failures: u32,
    not_before: Time,
}

/// How long retries stay one second apart before their delay doubles.
#[derive(Clone, Copy, Debug)]
pub(super) enum Persistence {
    /// The delay never doubles.
    Forever,
    /// The delay doubles after the first one-second retry and this many more.
    Retries(u32),
}

impl Retry {
    /// Permits a dial at once.
    pub(super) const NOW: Self = Self { failures: 0, not_before: Time::ZERO };

    pub(super) fn failures(&self) -> u32 {
        self.failures
    }

    /// Whether the next dial is one of the first `retries` slow retries, or precedes them. With no
    /// retries, no dial is.
    pub(super) fn is_within(&self, retries: u32) -> bool {
        retries > 0 && self.failures <= QUICK_RETRIES.saturating_add(retries)
    }

    /// The earliest time of the next dial.
    pub(super) fn not_before(&self) -> Time {
        self.not_before
    }

    /// Postpones the next dial. The delay varies by a quarter in each direction, so that servers
    /// that failed together do not retry together.
    pub(super) fn on_failure(&mut self, now: Time, persistence: Persistence, rng: &mut Rng) {
        self.failures = self.failures.saturating_add(1);
        let delay = delay(self.failures, persistence);
        self.not_before = now + delay * 3 / 4 + jitter(rng, delay / 2);
    }

    /// Ends a long backoff, because the server is up. The quick retries are not restored: a server
    /// that responds and then closes every route would get them again and again.
    pub(super) fn on_response(&mut self, now: Time) {
        self.failures = self.failures.min(QUICK_RETRIES);
        self.not_before = self.not_before.min(now + RETRY_DELAY);
    }
}

fn delay(failures: u32, persistence: Persistence) -> Duration {
    let Some(slow_retries) = failures.checked_sub(QUICK_RETRIES + 1) else {
        // A quick retry: 1/32 s after the first failure, up to 1/2 s after the fifth.
        return RETRY_DELAY / (1 << (QUICK_RETRIES + 1 - failures));
    };
    match persistence {
        Persistence::Forever => RETRY_DELAY,
        Persistence::Retries(retries) => backoff(RETRY_DELAY, slow_retries.saturating_sub(retries)),
    }
}

pub(super) fn backoff(delay: Duration, doublings: u32) -> Duration {
    // One second doubled five times already exceeds the maximum delay.
    delay.saturating_mul(1 << doublings.min(5)).min(RETRY_DELAY_MAX)
}

pub(super) fn jitter(rng: &mut Rng, max: Duration) -> Duration {
    let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
    Duration::from_nanos(rng.u64(..=nanos))
}

/// The retries that come sooner than [`RETRY_DELAY`]. Each waits twice as long as the previous
/// retry.
const QUICK_RETRIES: u32 = 5;

/// The delay after a failed dial or lookup, as in nats-server.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The backoff limit.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// The jitter of fixed delays, which makes simultaneous dials unlikely.
pub(super) const REDIAL_JITTER: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quick_retries_precede_the_configured_pace() {
        let check = |persistence, expected: [u128; 7]| {
            let millis = [1, 5, 6, 7, 8, 9, 99].map(|failures| delay(failures, persistence));
            assert_eq!(millis.map(|delay| delay.as_millis()), expected, "{persistence:?}");
        };
        check(Persistence::Forever, [31, 500, 1000, 1000, 1000, 1000, 1000]);
        check(Persistence::Retries(0), [31, 500, 1000, 2000, 4000, 8000, 30_000]);
        check(Persistence::Retries(2), [31, 500, 1000, 1000, 1000, 2000, 30_000]);
    }
}
