//! Consumers that deliver slower than they could: at a rate, or in the rhythm in which messages were stored.

use super::Consumer;
use super::config::ReplayPolicy;

/// The conditions of the next delivery.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// When the bytes so far have taken their time.
    until: u64,
    /// When the last message was stored, and when it was delivered.
    last: Option<(u64, u64)>,
}

const SECOND: u128 = 1_000_000_000;
/// A consumer that had nothing to deliver may go that much faster afterwards.
const CREDIT: u64 = 10_000_000;

impl Consumer {
    /// When a message may be delivered that was stored at `time`, if not now.
    pub(crate) fn is_early(&self, now: u64, time: u64) -> Option<u64> {
        let mut at = if self.config.rate_limit_bps > 0 { self.pace.until } else { 0 };
        // Messages that came after the consumer are delivered as they come.
        if self.config.replay_policy == ReplayPolicy::Original
            && time <= self.created
            && let Some((stored, sent)) = self.pace.last
        {
            at = at.max(sent.saturating_add(time.saturating_sub(stored)));
        }
        (at > now).then_some(at)
    }

    /// A message that was stored at `time` was delivered.
    pub(crate) fn note_pace(&mut self, now: u64, time: u64, bytes: u64) {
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
