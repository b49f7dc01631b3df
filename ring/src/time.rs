//! The two kinds of time: [`Time`] for intervals and [`WallTime`] for dates.
//!
//! The types cannot be compared or subtracted from each other. Only [`Clocks`] converts them.
//!
//! | | [`Time`] | [`WallTime`] |
//! |---|---|---|
//! | clock | monotonic, with an arbitrary origin | the system's, which can be stepped either way |
//! | used for | timeouts, PINGs, ack waits, Raft, rates | timestamps, retention, schedules, JWTs |
//! | timers, in the crate `base` | `Wheel` | `Calendar` |
//!
//! A [`Time`] means nothing to another process. A wait that must outlive its process or its leader
//! is therefore stored as the date of its start and its length.

use std::ops::{Add, Sub};
use std::time::Duration;

/// A reading of the monotonic clock, for timeouts, rates and other intervals.
///
/// It never goes backwards, and setting the system's clock does not move it. Its origin is
/// arbitrary and means nothing to another process, so a `Time` is never stored or sent.
///
/// A deadline is a `Time`, and a date cannot stand in for it:
///
/// ```compile_fail,E0308
/// # use ringmesh_ring::{Clocks, Time};
/// fn arm(deadline: Time) {}
/// arm(Clocks::default().wall + std::time::Duration::from_secs(1));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(u64);

impl Time {
    /// The origin, which is years before any reading; as a deadline: at once.
    pub const ZERO: Self = Self(0);
    /// Later than every other time; as a deadline: never.
    pub const MAX: Self = Self(u64::MAX);
    /// The first reading of a clock, about three years after the origin. That leaves room for the
    /// times of events before the start, and a `Time` that is mistaken for a date shows as 1973.
    pub(crate) const START: Self = Self(100_000_000 * 1_000_000_000);

    /// The time `nanos` nanoseconds after the origin.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the origin. This is not a date; see [`Clocks::wall_at`].
    #[must_use]
    pub const fn nanos(self) -> u64 {
        self.0
    }

    /// How long after `earlier` this is; zero when it is not after it.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// The time `span` before this one, or the origin.
    #[must_use]
    pub fn saturating_sub(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(span)))
    }
}

impl Add<Duration> for Time {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        Self(self.0.saturating_add(nanos(span)))
    }
}

impl Sub for Time {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.since(earlier)
    }
}

/// A date: a reading of the wall clock, for timestamps and for whatever is stored or sent.
///
/// The wall clock can be stepped in either direction at any time, and differs between servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WallTime(u64);

impl WallTime {
    /// The beginning of 1970, in UTC.
    pub const UNIX_EPOCH: Self = Self(0);

    /// The date `nanos` nanoseconds after the Unix epoch.
    #[must_use]
    pub const fn from_unix_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the Unix epoch.
    #[must_use]
    pub const fn unix_nanos(self) -> u64 {
        self.0
    }

    /// The time since the Unix epoch.
    #[must_use]
    pub const fn since_epoch(self) -> Duration {
        Duration::from_nanos(self.0)
    }

    /// How long after `earlier` this is; zero when it is not after it.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// The date `span` before this one, or the Unix epoch.
    #[must_use]
    pub fn saturating_sub(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(span)))
    }
}

impl Add<Duration> for WallTime {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        Self(self.0.saturating_add(nanos(span)))
    }
}

/// Simultaneous readings of both clocks.
///
/// The distance between the two changes only when the wall clock is stepped, so a conversion gives
/// the same result until then. Conversions saturate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clocks {
    /// The monotonic clock.
    pub now: Time,
    /// The wall clock.
    pub wall: WallTime,
}

impl Clocks {
    /// Reads the system's clocks, for code that has no ring. The data plane uses
    /// [`Ring::clocks`](crate::Ring::clocks), so that it can be simulated.
    #[must_use]
    pub fn read() -> Self {
        crate::clock::clocks_at(crate::clock::clock())
    }

    /// The date of `time`, by the wall clock as it is set now.
    #[must_use]
    pub const fn wall_at(self, time: Time) -> WallTime {
        WallTime(translate(time.0, self.now.0, self.wall.0))
    }

    /// When the wall clock shows `date`, unless it is stepped.
    #[must_use]
    pub const fn time_at(self, date: WallTime) -> Time {
        Time(translate(date.0, self.wall.0, self.now.0))
    }
}

/// The value that is as far from `to` as `value` is from `from`.
const fn translate(value: u64, from: u64, to: u64) -> u64 {
    if value >= from { to.saturating_add(value - from) } else { to.saturating_sub(from - value) }
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversions_keep_the_distance_and_saturate() {
        let clocks = Clocks { now: Time(100), wall: WallTime(5_000) };
        assert_eq!([90, 110].map(|time| clocks.wall_at(Time(time)).0), [4_990, 5_010]);
        assert_eq!([0, 4_990, 5_010].map(|date| clocks.time_at(WallTime(date)).0), [0, 90, 110]);
        assert_eq!(clocks.wall_at(Time::MAX), WallTime(u64::MAX));
    }
}
