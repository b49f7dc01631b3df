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

/// Each byte that a recipient reads buys it this many nanoseconds as a [reader](Lag::is_reading).
/// That is 6.4 MB/s, the rate to which nats-server slows a publisher of small messages.
const NANOS_PER_BYTE: u64 = 156;
/// How long a recipient may count as a reader without progress. Its publishers can be stopped for
/// that long after it has stopped reading, so this only covers the steps in which a full send
/// buffer becomes free: a third of 4 MiB, which takes 220 ms at that rate.
const READS_AHEAD_MAX: Duration = Duration::from_millis(250);
/// The time without progress after which a peer has stopped reading. It covers a garbage
/// collection, and the large steps in which a socket's send buffer becomes free.
pub(super) const STOPPED_AFTER: Duration = Duration::from_millis(500);

/// The recent backlog of a link.
#[derive(Debug, Default)]
pub struct Lag {
    /// Since when the queue has been above its high-water mark.
    behind_since: Option<Time>,
    /// Until when the recipient lags because of earlier backlogs.
    until: Time,
    /// Until when the recipient counts as reading.
    reads_until: Time,
    /// The latest send came before the time that the earlier ones had bought was up.
    is_steady: bool,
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

    /// Records that the socket has taken bytes.
    #[inline]
    pub fn on_sent(&mut self, now: Time, bytes: usize) {
        let earned = Duration::from_nanos(bytes as u64 * NANOS_PER_BYTE);
        // Publishers are checked right after progress, so one send alone must not count.
        self.is_steady = now < self.reads_until;
        self.reads_until = (self.reads_until.max(now) + earned).min(now + READS_AHEAD_MAX);
    }

    /// Whether the recipient reads fast enough that its publishers may be held to its pace. If any
    /// progress counted, a phone that reads 100 KB/s would hold a feed to that rate for ever.
    #[must_use]
    pub fn is_reading(&self, now: Time) -> bool {
        self.is_steady && now < self.reads_until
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
    fn a_recipient_counts_as_reading_only_while_it_keeps_the_rate() {
        let at = |millis| Time::ZERO + Duration::from_millis(millis);
        for (bytes, expected) in [(1_000, false), (600_000, false), (700_000, true)] {
            let mut lag = Lag::default();
            (0..=100).for_each(|step| lag.on_sent(at(step * 100), bytes));
            assert_eq!(lag.is_reading(at(10_000)), expected, "{bytes} bytes per 100 ms");
            assert!(!lag.is_reading(at(10_250)));
        }
    }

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
