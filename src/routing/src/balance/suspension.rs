//! Suspends the tracking of a queue group that responds to nothing.
//!
//! The balancer tracks each request to a queue group in a table until the response arrives, to find
//! the members that are stuck.
//!
//! Some publishers set a reply subject that nobody uses. Their requests teach the balancer nothing,
//! and would fill the table that the other groups of the account need.
//!
//! So after 4,096 requests in a row without any response, the group is not tracked for 500 ms. Then
//! the count starts again. Any response ends the suspension.

use std::time::Duration;

use ringmesh_ring::Time;

/// The requests without any response after which tracking is suspended.
pub(super) const STREAK_MAX: u32 = 4096;
/// How long it stays suspended, unless a response arrives.
const DURATION: Duration = Duration::from_millis(500);

/// The requests that a group has got since its last response.
#[derive(Debug, Default)]
pub(super) struct Suspension {
    streak: u32,
    ends_at: Time,
}

impl Suspension {
    /// Counts a request. Returns whether to track it.
    #[inline]
    pub(super) fn admits(&mut self, now: Time) -> bool {
        if now < self.ends_at {
            return false;
        }
        self.streak += 1;
        if self.streak == STREAK_MAX {
            *self = Self { streak: 0, ends_at: now + DURATION };
        }
        true
    }

    /// Notes a response of any member.
    #[inline]
    pub(super) fn end(&mut self) {
        *self = Self::default();
    }
}
