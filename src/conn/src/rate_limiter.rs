//! The token buckets that enforce a connection's [`RateLimit`].
//!
//! A message is charged after it has been published, so even a message that is larger than the
//! bucket passes. The bucket is then in *debt*, and the connection waits until the debt is paid.
//! For example, at 1 MB per second with an empty bucket, a message of 3 MB is delivered at once,
//! and the connection then waits for 3 s.
//!
//! Reconnecting must gain nothing. So a new bucket starts empty, and a connection that closes in
//! debt leaves its buckets to the same user's next connection; see [`RateDebts`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::num::NonZeroU64;
use std::time::Duration;

use ringmesh_auth::RateLimit;
use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;

/// The units in one token. With 10^9 units per token, a rate of N tokens per second adds exactly N
/// units per nanosecond, so nothing is rounded.
const UNITS: i128 = 1_000_000_000;

/// The buckets of one connection. Each holds at most one second's worth of tokens, and starts
/// empty.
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
    /// A bucket for `rate`, which keeps the balance of the `earlier` bucket that it replaces.
    /// Otherwise every reload would cancel the debt.
    fn new(rate: NonZeroU64, earlier: Option<Self>) -> Self {
        let rate = i128::from(rate.get());
        let full = rate * UNITS;
        Self { rate, balance: earlier.map_or(0, |earlier| earlier.balance.min(full)) }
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
    /// The limiter for `limit`, with the balances of the `earlier` limiter. `None` if nothing is
    /// limited.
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

/// The limiters of a server's connections that have closed in debt, by account and user.
///
/// A publisher could otherwise send one large message per connection, and never wait. Each debt
/// passes to only one new connection, so clients that share credentials still each have their own
/// rate.
#[derive(Debug, Default)]
pub struct RateDebts {
    by_user: BTreeMap<(AccountId, Box<str>), Vec<RateLimiter>>,
    len: usize,
    /// The length after paid debts were last dropped.
    pruned_len: usize,
}

/// The most debts that are kept. A debt stays only if its user does not log in again, so the limit
/// is hard to reach.
const DEBTS_MAX: usize = 65_536;

impl RateDebts {
    /// Keeps the limiter of a closed connection, if it is in debt.
    pub fn leave(&mut self, account: AccountId, user: &str, mut limiter: RateLimiter, now: Time) {
        if limiter.time_in_debt(now).is_none() {
            return;
        }
        // Drop the paid debts only when the table has doubled, so that the scan costs a constant
        // amount per debt.
        if self.len >= 2 * self.pruned_len {
            self.by_user.retain(|_, limiters| {
                limiters.retain_mut(|limiter| limiter.time_in_debt(now).is_some());
                !limiters.is_empty()
            });
            self.len = self.by_user.values().map(Vec::len).sum();
            self.pruned_len = self.len.min(DEBTS_MAX / 2);
        }
        // At the limit, forgive half of the debts at once. Forgiving only one would repeat the scan
        // above for every new debt.
        if self.len >= DEBTS_MAX {
            while self.len > DEBTS_MAX / 2
                && let Some((_, limiters)) = self.by_user.pop_first()
            {
                self.len -= limiters.len();
            }
        }
        self.by_user.entry((account, user.into())).or_default().push(limiter);
        self.len += 1;
    }

    /// The limiter that a user's new connection continues with, if there is one.
    pub fn take(&mut self, account: AccountId, user: &str) -> Option<RateLimiter> {
        let Entry::Occupied(mut limiters) = self.by_user.entry((account, user.into())) else {
            return None;
        };
        let limiter = limiters.get_mut().pop();
        if limiters.get().is_empty() {
            limiters.remove();
        }
        self.len -= 1;
        limiter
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
            (limit(500, 0), 501, 8, 1),
            (limit(500, 0), 2501, 8, 5),
            (limit(3, 0), 3004, 8, 1001),
            (limit(0, 100), 3, 200, 4),
            (limit(10, 1000), 31, 1, 3),
            (limit(10, 1000), 4, 1000, 3),
        ] {
            let mut limiter = RateLimiter::new(limit, None, Time::ZERO).unwrap();
            let end = publish(&mut limiter, Time::ZERO, count, size);
            assert_eq!(end - Time::ZERO, SECOND * seconds, "{limit:?}");
        }
        let mut largest = RateLimiter::new(limit(u64::MAX, u64::MAX), None, Time::ZERO).unwrap();
        assert!(publish(&mut largest, Time::ZERO, 1000, 1 << 30) - Time::ZERO < SECOND / 1000);
    }

    #[test]
    fn an_idle_connection_saves_only_one_second() {
        let mut limiter = RateLimiter::new(limit(10, 0), None, Time::ZERO).unwrap();
        let later = Time::ZERO + SECOND * 3600;
        assert_eq!(publish(&mut limiter, later, 21, 0) - later, SECOND);
    }

    #[test]
    fn a_publisher_that_reconnects_is_no_faster() {
        for per_connection in [1, 10, 100] {
            let (mut debts, mut now) = (RateDebts::default(), Time::ZERO);
            for _ in 0..1000 / per_connection {
                let earlier = debts.take(AccountId::GLOBAL, "u").map(Box::new);
                let mut limiter = RateLimiter::new(limit(0, 500), earlier, now).unwrap();
                now = publish(&mut limiter, now, per_connection, 500);
                debts.leave(AccountId::GLOBAL, "u", *limiter, now);
            }
            assert_eq!(now - Time::ZERO, SECOND * 999, "{per_connection}");
            assert!(debts.take(AccountId::GLOBAL, "other").is_none());
        }
    }

    #[test]
    fn debts_are_bounded_and_dropped_once_they_are_paid() {
        let mut debts = RateDebts::default();
        let mut leave = |user: usize, now| {
            let mut limiter = RateLimiter::new(limit(1, 0), None, now).unwrap();
            limiter.charge(now, 1, 0);
            debts.leave(AccountId::GLOBAL, &user.to_string(), *limiter, now);
            debts.len
        };
        assert!(
            (0..100)
                .all(|user| leave(user, Time::ZERO + SECOND * u32::try_from(user).unwrap()) == 1)
        );
        assert!((0..=DEBTS_MAX).all(|user| leave(user, Time::ZERO + SECOND * 100) <= DEBTS_MAX));
    }

    #[test]
    fn a_new_limit_keeps_the_debt() {
        let mut limiter = RateLimiter::new(limit(0, 100), None, Time::ZERO).unwrap();
        limiter.charge(Time::ZERO, 1, 1000);
        let mut limiter = RateLimiter::new(limit(0, 500), Some(limiter), Time::ZERO).unwrap();
        assert_eq!(limiter.time_in_debt(Time::ZERO), Some(SECOND * 2));
        assert!(RateLimiter::new(limit(0, 0), Some(limiter), Time::ZERO).is_none());
    }
}
