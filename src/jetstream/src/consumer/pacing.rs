//! When a consumer's next delivery may leave: `rate_limit_bps`, the `original` replay policy, and
//! the backoff for a slow subscriber.

use std::time::Duration;

use ringmesh_ring::{Time, WallTime};

use super::config::{ConsumerConfig, ReplayPolicy};
use crate::time::SECOND;

/// An idle consumer saves up this much time of its rate limit, and may spend it in a burst.
const CREDIT: Duration = Duration::from_millis(10);

/// The pace of one consumer.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// When the rate limit allows the next delivery.
    until: Time,
    /// When the previous message was stored, and when it was delivered.
    last: Option<(WallTime, Time)>,
    /// The consumer does not look for a message before then.
    delayed_until: Time,
}

impl Pace {
    /// Stops deliveries until `at`, unless they are stopped for longer.
    pub(crate) fn delay_until(&mut self, at: Time) {
        self.delayed_until = self.delayed_until.max(at);
    }

    /// When the current delay ends; `None` if there is none.
    pub(super) fn delay_end(&self, now: Time) -> Option<Time> {
        Some(self.delayed_until).filter(|end| *end > now)
    }

    /// When a message with the timestamp `stored_at` may be delivered, or `None` if it may go now.
    /// `created` is the date of the consumer's creation.
    pub(super) fn due_at(
        &self,
        config: &ConsumerConfig,
        created: WallTime,
        now: Time,
        stored_at: WallTime,
    ) -> Option<Time> {
        let mut at = if config.rate_limit_bps > 0 { self.until } else { now };
        // The `original` policy repeats the gaps between the messages: if two were stored 3 s
        // apart, the second is due 3 s after the delivery of the first. It does not delay messages
        // that were stored after the consumer was created.
        if config.replay_policy == ReplayPolicy::Original
            && stored_at <= created
            && let Some((previous, sent_at)) = self.last
        {
            at = at.max(sent_at + stored_at.since(previous));
        }
        (at > now).then_some(at)
    }

    /// Records the delivery of a message with the timestamp `stored_at`.
    pub(super) fn on_delivered(
        &mut self,
        config: &ConsumerConfig,
        now: Time,
        stored_at: WallTime,
        bytes: u64,
    ) {
        if config.replay_policy == ReplayPolicy::Original {
            self.last = Some((stored_at, now));
        }
        let (bits, rate) = (u128::from(bytes) * 8, u128::from(config.rate_limit_bps));
        // `taken` is the time that the message takes at the limit: 1,000 bytes at 8,000 bit/s hold
        // back the next delivery for 1 s. Without a limit the rate is 0, and the division fails.
        if let Some(taken) = (bits * u128::from(SECOND)).checked_div(rate) {
            let taken = Duration::from_nanos(u64::try_from(taken).unwrap_or(u64::MAX));
            self.until = self.until.max(now.saturating_sub(CREDIT)) + taken;
        }
    }
}
