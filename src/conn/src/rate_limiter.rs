//! The token buckets that enforce a connection's [`RateLimit`].
//!
//! A message is charged after it has been published, so one that is larger than the bucket still
//! passes. The bucket is then in debt, and the connection waits until that is paid.

use std::num::NonZeroU64;
use std::time::Duration;

use ringmesh_auth::RateLimit;
use ringmesh_ring::Time;

/// The units of one token. A bucket gains as many units per nanosecond as tokens per second, so
/// nothing is rounded.
const UNITS: i128 = 1_000_000_000;

/// The buckets of one connection. Each holds one second's worth, and starts full.
#[derive(Debug)]
pub struct RateLimiter {
    msgs: Option<Bucket>,
    bytes: Option<Bucket>,
    refilled_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct Bucket {
    /// Tokens per second.
    rate: i128,
    /// In [`UNITS`]; negative while in debt.
    balance: i128,
}

impl Bucket {
    /// A bucket for `rate`, with the balance of the one that it replaces. Otherwise every reload
    /// would grant another burst.
    fn new(rate: NonZeroU64, earlier: Option<Self>) -> Self {
        let rate = i128::from(rate.get());
        let full = rate * UNITS;
        Self { rate, balance: earlier.map_or(full, |earlier| earlier.balance.min(full)) }
    }

    fn refill(&mut self, elapsed: Duration) {
        let earned = elapsed.as_nanos().cast_signed().saturating_mul(self.rate);
        self.balance = self.balance.saturating_add(earned).min(self.rate * UNITS);
    }

    fn time_in_debt(&self) -> Option<Duration> {
        (self.balance < 0).then(|| {
            let nanos = self.balance.unsigned_abs().div_ceil(self.rate.unsigned_abs());
            Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
        })
    }
}

impl RateLimiter {
    /// The limiter for `limit`, which succeeds `earlier`. `None` if nothing is limited.
    pub(crate) fn new(
        limit: RateLimit,
        earlier: Option<Box<Self>>,
        now: Time,
    ) -> Option<Box<Self>> {
        if limit == RateLimit::default() {
            return None;
        }
        let mut limiter =
            earlier.unwrap_or_else(|| Box::new(Self { msgs: None, bytes: None, refilled_at: now }));
        limiter.refill(now);
        limiter.msgs = limit.msgs.map(|rate| Bucket::new(rate, limiter.msgs));
        limiter.bytes = limit.bytes.map(|rate| Bucket::new(rate, limiter.bytes));
        Some(limiter)
    }

    fn refill(&mut self, now: Time) {
        let elapsed = now - std::mem::replace(&mut self.refilled_at, now);
        for bucket in [&mut self.msgs, &mut self.bytes].into_iter().flatten() {
            bucket.refill(elapsed);
        }
    }

    /// Charges published messages, and the bytes of their headers and payloads.
    pub fn charge(&mut self, now: Time, messages: u64, bytes: u64) {
        self.refill(now);
        for (bucket, tokens) in [(&mut self.msgs, messages), (&mut self.bytes, bytes)] {
            if let Some(bucket) = bucket {
                bucket.balance -= i128::from(tokens) * UNITS;
            }
        }
    }

    /// How long it takes to pay the debt; `None` if there is none.
    pub fn time_in_debt(&mut self, now: Time) -> Option<Duration> {
        self.refill(now);
        [&self.msgs, &self.bytes].into_iter().flatten().filter_map(Bucket::time_in_debt).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A limit of 0 stands for none.
    fn limit(msgs: u64, bytes: u64) -> RateLimit {
        RateLimit { msgs: NonZeroU64::new(msgs), bytes: NonZeroU64::new(bytes) }
    }

    /// When the last of `count` messages is published, if each goes as early as it may.
    fn publish(limiter: &mut RateLimiter, mut now: Time, count: u64, size: u64) -> Time {
        for _ in 0..count {
            now = now + limiter.time_in_debt(now).unwrap_or_default();
            assert_eq!(limiter.time_in_debt(now), None);
            limiter.charge(now, 1, size);
        }
        now
    }

    #[test]
    fn a_burst_takes_as_long_as_its_stricter_limit_demands() {
        for (limit, count, size, seconds) in [
            (limit(500, 0), 501, 8, 0),
            (limit(500, 0), 2501, 8, 4),
            (limit(3, 0), 3004, 8, 1000),
            (limit(0, 100), 3, 200, 3),
            (limit(10, 1000), 31, 1, 2),
            (limit(10, 1000), 4, 1000, 2),
            (limit(u64::MAX, u64::MAX), 1000, 1 << 30, 0),
        ] {
            let mut limiter = RateLimiter::new(limit, None, Time::ZERO).unwrap();
            let end = publish(&mut limiter, Time::ZERO, count, size);
            assert_eq!(end - Time::ZERO, SECOND * seconds, "{limit:?}");
        }
    }

    #[test]
    fn an_idle_connection_saves_only_one_second() {
        let mut limiter = RateLimiter::new(limit(10, 0), None, Time::ZERO).unwrap();
        let later = Time::ZERO + SECOND * 3600;
        assert_eq!(publish(&mut limiter, later, 21, 0) - later, SECOND);
    }

    #[test]
    fn a_new_limit_keeps_the_debt() {
        let mut limiter = RateLimiter::new(limit(0, 100), None, Time::ZERO).unwrap();
        limiter.charge(Time::ZERO, 1, 1100);
        let mut limiter = RateLimiter::new(limit(0, 500), Some(limiter), Time::ZERO).unwrap();
        assert_eq!(limiter.time_in_debt(Time::ZERO), Some(SECOND * 2));
        assert!(RateLimiter::new(limit(0, 0), Some(limiter), Time::ZERO).is_none());
    }
}
