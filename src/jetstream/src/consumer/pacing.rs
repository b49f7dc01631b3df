//! Delivery pacing for `rate_limit_bps` and the `original` replay policy.

use super::Consumer;
use super::config::ReplayPolicy;

/// Pacing state.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// When the rate limit allows the next delivery.
    until: u64,
    /// The timestamp and the delivery time of the previous message.
    last: Option<(u64, u64)>,
}

const SECOND: u128 = 1_000_000_000;
/// The burst allowance of an idle consumer, in nanoseconds.
const CREDIT: u64 = 10_000_000;

impl Consumer {
    /// The earliest delivery time of a message stored at `time`, or `None` if it is due.
    pub(crate) fn paced_until(&self, now: u64, time: u64) -> Option<u64> {
        let mut at = if self.config.rate_limit_bps > 0 { self.pace.until } else { 0 };
        // Messages stored after the consumer was created are not delayed.
        if self.config.replay_policy == ReplayPolicy::Original
            && time <= self.created
            && let Some((stored, sent)) = self.pace.last
        {
            at = at.max(sent.saturating_add(time.saturating_sub(stored)));
        }
        (at > now).then_some(at)
    }

    /// Records the delivery of a message stored at `time`.
    pub(crate) fn update_pace(&mut self, now: u64, time: u64, bytes: u64) {
        if self.config.replay_policy == ReplayPolicy::Original {
            self.pace.last = Some((time, now));
        }
        let (bits, rate) = (u128::from(bytes) * 8, u128::from(self.config.rate_limit_bps));
        if let Some(taken) = (bits * SECOND).checked_div(rate) {
            let taken = u64::try_from(taken).unwrap_or(u64::MAX);
            let from = self.pace.until.max(now.saturating_sub(CREDIT));
            self.pace.until = from.saturating_add(taken);
        }
    }
}
