//! Whether a recipient keeps up with its publishers.
//!
//! A publisher is slowed down only while none of its recipients keeps up. An empty queue does not
//! prove that a recipient keeps up. Say a publisher offers 100 MB/s, A reads 10 MB/s and B reads 12
//! MB/s. While the publisher waits for A, B empties its queue. If B now counted as keeping up, the
//! publisher would be released and A would overflow, and soon afterwards B as well.
//!
//! So a recipient that was *behind* (above its high-water mark) goes on *lagging* after it has
//! caught up, for eight times as long as it was behind, and at most 10 s. B therefore lags
//! throughout, and the publisher stays at A's pace. A recipient that is many times faster than A is
//! behind only briefly, soon counts as keeping up, and releases the publisher.

use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_proto::route::Recipients;
use ringmesh_ring::Time;

/// The time for which a recipient lags after catching up, as a multiple of the time that it was
/// behind. In effect, recipients whose speeds differ by less than about four times share a pace.
const MEMORY_FACTOR: u32 = 8;
/// The longest that a recipient lags after catching up.
const MEMORY_MAX: Duration = Duration::from_secs(10);

/// The recent backlog of a link.
#[derive(Debug, Default)]
pub struct Lag {
    /// Since when the queue has been above its high-water mark.
    behind_since: Option<Time>,
    /// Until when the recipient lags because of earlier backlogs.
    until: Time,
    /// If the recipient is another server: its latest report on whether its own subscribers keep
    /// up.
    pub reported: Recipients,
    /// If the recipient is another server: the accounts whose messages it passes on to a connection
    /// that is at its limit. It has asked that their publishers wait.
    pub held_accounts: Vec<AccountId>,
}

impl Lag {
    /// Records whether the queue is above its high-water mark.
    pub fn update(&mut self, now: Time, is_behind: bool) {
        if is_behind {
            self.behind_since.get_or_insert(now);
        } else if let Some(since) = self.behind_since.take() {
            // The recipient has caught up. Lagging time that was left when it fell behind carries
            // over: with 1 s left and then 100 ms behind, it lags for 1.8 s from now.
            let left = self.until.since(since) + (now - since).min(MEMORY_MAX) * MEMORY_FACTOR;
            self.until = now + left.min(MEMORY_MAX);
        }
    }

    /// Whether the queue was above its high-water mark at the last update.
    #[must_use]
    pub const fn is_behind(&self) -> bool {
        self.behind_since.is_some()
    }

    /// Whether the recipient is neither behind nor lagging, and has not reported slow recipients of
    /// its own.
    #[must_use]
    #[inline]
    pub fn keeps_up(&self, now: Time) -> bool {
        self.behind_since.is_none() && self.until <= now && self.reported == Recipients::KeepUp
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recipient_lags_in_proportion_to_the_time_that_it_was_behind() {
        let at = |millis| Time::ZERO + Duration::from_millis(millis);
        let mut lag = Lag::default();
        for (from, to, until) in [(100, 110, 190), (150, 160, 280), (1_000, 60_000, 70_000)] {
            lag.update(at(from), true);
            assert!(!lag.keeps_up(at(to)));
            lag.update(at(to), false);
            assert!(!lag.keeps_up(at(until - 1)) && lag.keeps_up(at(until)), "{from}");
        }
    }
}
