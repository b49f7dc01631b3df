//! Timers whose deadline is a date, such as the time at which a message expires.
//!
//! The [`Wheel`](crate::timer::Wheel) measures intervals on the monotonic clock, which is wrong for
//! dates. Suppose that a timer is due at 12:00, and at 11:00 someone sets the clock to 11:30. A
//! deadline that had been converted to "in one hour" would fire at 12:30. A `Calendar` keeps the
//! date itself, and compares it with the wall clock each time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_ring::{Clocks, Time, WallTime};

use crate::timer::TICK_NANOS;

/// How long a thread may sleep while it waits for a date. A step of the wall clock wakes nobody, so
/// this bounds how late a step is noticed.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Timers that fire once the wall clock has reached their date, at most one per key.
///
/// Timers cannot be cancelled: when a timer fires, its owner checks whether the timer still
/// applies. Callers use a table slot as the key, so the calendar never has more timers than the
/// table has slots.
#[derive(Debug)]
pub struct Calendar<K, V> {
    timers: BTreeMap<K, (WallTime, V)>,
    by_date: BTreeSet<(WallTime, K)>,
}

impl<K, V> Default for Calendar<K, V> {
    fn default() -> Self {
        Self { timers: BTreeMap::new(), by_date: BTreeSet::new() }
    }
}

impl<K: Copy + Ord, V> Calendar<K, V> {
    /// Replaces the timer of `key`. The date is rounded up to a [`TICK`](crate::timer::TICK), so
    /// that timers fire in batches.
    pub fn schedule(&mut self, key: K, date: WallTime, timer: V) {
        let nanos = date.unix_nanos().div_ceil(TICK_NANOS).saturating_mul(TICK_NANOS);
        let date = WallTime::from_unix_nanos(nanos);
        if let Some((before, _)) = self.timers.insert(key, (date, timer)) {
            self.by_date.remove(&(before, key));
        }
        self.by_date.insert((date, key));
    }

    /// Removes the timers that are due at `wall`, and appends them to `due`.
    pub fn advance(&mut self, wall: WallTime, due: &mut Vec<V>) {
        while let Some(&(date, key)) = self.by_date.first()
            && date <= wall
        {
            self.by_date.pop_first();
            due.extend(self.timers.remove(&key).map(|(_, timer)| timer));
        }
    }

    /// When to call [`advance`](Self::advance) next: within [`CHECK_INTERVAL`], unless no timer is
    /// scheduled.
    #[must_use]
    pub fn next_deadline(&self, clocks: Clocks) -> Option<Time> {
        let (date, _) = self.by_date.first()?;
        Some(clocks.time_at(*date).min(clocks.now + CHECK_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn date(millis: u64) -> WallTime {
        WallTime::UNIX_EPOCH + Duration::from_millis(millis)
    }

    #[test]
    fn timers_follow_the_wall_clock() {
        let mut calendar = Calendar::default();
        calendar.schedule(1, date(1_000), "replaced");
        calendar.schedule(1, date(9_000), "late");
        calendar.schedule(2, date(5_000), "early");
        let now = Time::from_nanos(7);
        let wait =
            |millis| calendar.next_deadline(Clocks { now, wall: date(millis) }).unwrap() - now;
        assert_eq!([0, 4_900, 6_000].map(|millis| wait(millis).as_millis()), [1_000, 100, 0]);

        let mut due = Vec::new();
        for (millis, expected) in [(4_999, 0), (0, 0), (5_000, 1), (100, 1), (60_000, 2)] {
            calendar.advance(date(millis), &mut due);
            assert_eq!(due, ["early", "late"][..expected]);
        }
        assert_eq!(calendar.next_deadline(Clocks::default()), None);
    }
}
