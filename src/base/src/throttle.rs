//! A limit on how often a warning is repeated.

use std::time::Duration;

use ringmesh_ring::Time;

/// Lets one kind of warning through at most once per interval.
///
/// Peers can cause many warnings at will. Without a limit, 10,000 refused requests in a second
/// would write 10,000 lines, which fill the disk and hide every other message.
#[derive(Clone, Copy, Debug, Default)]
pub struct Throttle {
    quiet_until: Time,
}

impl Throttle {
    /// Whether the warning may go out at `now`, as the first always may. If so, the next warning
    /// must wait for `interval`.
    #[must_use]
    pub fn admit(&mut self, now: Time, interval: Duration) -> bool {
        let is_due = self.quiet_until <= now;
        if is_due {
            self.quiet_until = now + interval;
        }
        is_due
    }

    /// The earliest time at which a warning is admitted.
    #[must_use]
    pub const fn quiet_until(&self) -> Time {
        self.quiet_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suppressed_warning_does_not_postpone_the_next() {
        let mut throttle = Throttle::default();
        let is_admitted = |second: &u64| {
            throttle.admit(Time::ZERO + Duration::from_secs(*second), Duration::from_secs(10))
        };
        let admitted: Vec<_> = [0, 0, 9, 10, 19, 35, 44].into_iter().filter(is_admitted).collect();
        assert_eq!(admitted, [0, 10, 35]);
    }
}
