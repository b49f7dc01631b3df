//! Whether a recipient keeps up with its publishers.
//!
//! A publisher is slowed down only while none of its recipients keeps up. An empty queue does not
//! prove that a recipient keeps up. Say a publisher offers 100 MB/s, A reads 10 MB/s and B reads 12
//! MB/s. While the publisher waits for A, B empties its queue. If B now counted as keeping up, the
//! publisher would be released and A would overflow, and soon afterwards B as well.
//!
//! So a client that was far *behind* (above its high-water mark) goes on *lagging* after it has
//! caught up, for eight times as long as it was behind, and at most 10 s. B therefore lags
//! throughout, and the publisher stays at A's pace. A recipient that is many times faster than A is
//! behind only briefly, soon counts as keeping up, and releases the publisher.
//!
//! A healthy subscriber is also behind for a moment, after a burst or a garbage collection. If that
//! counted, a slow subscriber could hold their feed, whose backlog would then be the next burst. So
//! a client begins to lag only if it was *far* behind, and a link to a server never does.

use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_proto::route::Recipients;
use ringmesh_ring::Time;

/// The time for which a recipient lags after catching up, as a multiple of the time that it was
/// behind. In effect, recipients whose speeds differ by less than about four times share a pace.
const MEMORY_FACTOR: u32 = 8;
/// The longest that a recipient lags after catching up.
const MEMORY_MAX: Duration = Duration::from_secs(10);

/// The time without progress after which a peer has stopped reading. It covers a garbage
/// collection, and the large steps in which a socket's send buffer becomes free.
pub(super) const STOPPED_AFTER: Duration = Duration::from_millis(500);
/// The time without a sign of life after which another server is silent. It is several times the
/// interval at which a live server is heard from, or its socket is sampled.
pub(super) const SILENT_AFTER: Duration = Duration::from_secs(2);

/// The recent backlog of a link.
#[derive(Debug, Default)]
pub struct Lag {
    /// Since when the queue has been above its high-water mark.
    behind_since: Option<Time>,
    /// Until when the recipient lags because of earlier backlogs.
    until: Time,
    /// A backlog that begins before this time makes the recipient lag, however small it is.
    prone_until: Time,
    /// If the recipient is a client: when it last got a request. Its own messages may then be
    /// responses, for which others wait.
    pub requested_at: Option<Time>,
    /// If the recipient is another server: its latest report on whether its own subscribers keep
    /// up.
    pub reported: Recipients,
    /// If the recipient is another server: the accounts whose messages it passes on to a connection
    /// that is at its limit. It has asked that their publishers wait.
    pub held_accounts: Vec<AccountId>,
}

impl Lag {
    /// Records that the queue is far above its high-water mark.
    pub fn on_far_behind(&mut self, now: Time) {
        self.prone_until = self.prone_until.max(now + MEMORY_MAX);
    }

    /// Records whether the queue is above its high-water mark.
    pub fn update(&mut self, now: Time, is_behind: bool) {
        if is_behind {
            self.behind_since.get_or_insert(now);
        } else if let Some(since) = self.behind_since.take()
            && since < self.prone_until
        {
            // The recipient has caught up. Lagging time that was left when it fell behind carries
            // over: with 1 s left and then 100 ms behind, it lags for 1.8 s from now.
            let left = self.until.since(since) + (now - since).min(MEMORY_MAX) * MEMORY_FACTOR;
            self.until = now + left.min(MEMORY_MAX);
            self.prone_until = self.until + MEMORY_MAX;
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
    fn a_small_backlog_is_forgotten_at_once() {
        let (from, to) = (Time::ZERO, Time::ZERO + Duration::from_secs(1));
        let mut lag = Lag::default();
        lag.update(from, true);
        assert!(!lag.keeps_up(to));
        lag.update(to, false);
        assert!(lag.keeps_up(to));
    }

    #[test]
    fn a_recipient_lags_in_proportion_to_the_time_that_it_was_behind() {
        let at = |millis| Time::ZERO + Duration::from_millis(millis);
        let mut lag = Lag::default();
        for (from, to, until) in [(100, 110, 190), (150, 160, 280), (1_000, 60_000, 70_000)] {
            if from == 100 {
                lag.on_far_behind(at(from));
            }
            lag.update(at(from), true);
            assert!(!lag.keeps_up(at(to)));
            lag.update(at(to), false);
            assert!(!lag.keeps_up(at(until - 1)) && lag.keeps_up(at(until)), "{from}");
        }
    }
}
