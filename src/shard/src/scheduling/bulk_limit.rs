//! How much *bulk work*, the handling of large inputs, the event loop may do before it sends its
//! output and looks for new input.
//!
//! A small message has to wait for the turn in progress, so it needs short turns. Bulk traffic
//! needs long turns, which spread the cost of each send over more messages. So the limit is short
//! only while a *low-rate* source is active. A source is a connection, or the mailboxes from other
//! shards. It is low-rate if none of its inputs in the last 100 ms had 8 KiB or more.
//!
//! Work is counted in estimated nanoseconds, and the short limit is 100 µs. But every socket that a
//! turn touches costs a send or a receive, however short the turn is. So the limit grows with the
//! number of sockets: a publisher that feeds 10 subscribers gets about 550 µs. That preserves the
//! throughput of wide fan-out, and keeps many low-rate connections from starving a bulk connection.
//!
//! Matching one message cannot be interrupted, and can take milliseconds with many overlapping
//! filters. After such a message its publisher is paused for a *cooldown*. If matching takes 5 ms,
//! the publisher gets one message per 25 ms, which leaves most of the time to the low-rate sources.

use std::time::Duration;

use ringmesh_base::timer::TICK;
use ringmesh_ring::Time;

/// The limit while low-rate sources are active, in the unit of [`work`](ringmesh_base::work).
pub(crate) const SHORT_WORK: u64 = 100_000;
/// What each socket that bulk work uses adds to the limit: several times the cost of its send or
/// receive.
const BULK_SOCKET_WORK: u64 = 50_000;
/// What each low-rate input adds to the limit: about the cost of receiving it and of the send that
/// it causes.
const LOW_RATE_INPUT_WORK: u64 = 10_000;
/// An expensive message and its cooldown together take this many times as long as the message
/// alone.
const COOLDOWN_FACTOR: u32 = 5;
/// If an expensive message took longer than estimated, its cooldown follows the measured time, up
/// to this many times the estimate. Cache misses can explain that much. Anything beyond is probably
/// preemption, which is not the publisher's fault.
const MISESTIMATE_MAX: u32 = 8;
/// Input of this size makes its source a bulk source.
const BULK_BYTES_MIN: usize = 8 << 10;
/// How long a source counts as active, or as a bulk source, after its last such input.
const HOLD: Duration = Duration::from_millis(100);

/// The recent activity that determines the limit.
#[derive(Default)]
pub(super) struct BulkLimit {
    /// Low-rate sources count as active until this time.
    short_until: Time,
    /// Low-rate inputs since bulk work last ran.
    low_rate_inputs: u64,
    /// The most sockets that bulk work has used in a recent turn. It decays by a quarter per turn.
    sockets: u64,
    /// The sockets that bulk work has used in this turn.
    sockets_now: u64,
    /// When all cooldowns so far will have ended, if they run one after another.
    cooled_at: Time,
    /// The estimated time of the messages that caused cooldowns in this turn.
    estimate: Duration,
}

impl BulkLimit {
    /// The limit, given the budget of a long turn.
    pub(super) fn work(&self, now: Time, long: u64) -> u64 {
        if now >= self.short_until {
            return long;
        }
        let sockets = self.sockets * BULK_SOCKET_WORK + self.low_rate_inputs * LOW_RATE_INPUT_WORK;
        sockets.max(SHORT_WORK).min(long)
    }

    /// Classifies `len` bytes of input from a source that counts as bulk until `bulk_until`.
    /// Returns whether the source is low-rate.
    pub(super) fn note_input(&mut self, now: Time, len: usize, bulk_until: &mut Time) -> bool {
        if len >= BULK_BYTES_MIN {
            *bulk_until = now + HOLD;
        }
        let is_low_rate = now >= *bulk_until;
        if is_low_rate {
            self.short_until = now + HOLD;
            self.low_rate_inputs += 1;
        }
        is_low_rate
    }

    /// Charges a message whose matching took `work`. Returns the time until which its publisher
    /// must pause, if it must.
    ///
    /// The cooldowns of all connections run one after another, so a client gains no time by
    /// spreading its expensive messages over more connections.
    pub(super) fn start_cooldown(&mut self, now: Time, work: u64) -> Option<Time> {
        if now >= self.short_until {
            return None;
        }
        let estimate = Duration::from_nanos(work);
        self.estimate += estimate;
        self.cooled_at = self.cooled_at.max(now) + estimate * COOLDOWN_FACTOR;
        // A timer can fire up to a tick late, so end the pause a tick early. A cooldown of less
        // than a tick causes no pause, and is added to the next cooldown.
        (self.cooled_at - now).checked_sub(TICK).map(|span| now + span)
    }

    /// Compares the estimates of this turn's expensive messages with the measured length of the
    /// turn, and adds the shortfall to the next cooldown.
    pub(super) fn correct_cooldown(&mut self, turn: Duration) {
        if !self.estimate.is_zero() {
            let estimate = std::mem::take(&mut self.estimate);
            let missed = turn.min(estimate * MISESTIMATE_MAX).saturating_sub(estimate);
            self.cooled_at = self.cooled_at + missed * COOLDOWN_FACTOR;
        }
    }

    /// Counts sockets that bulk work has read from or queued output on.
    pub(super) const fn note_sockets(&mut self, count: usize) {
        self.sockets_now += count as u64;
    }

    /// Ends a turn. The caller skips this if the turn has put off its bulk work to a later turn.
    pub(super) fn end_turn(&mut self) {
        self.sockets = std::mem::take(&mut self.sockets_now).max(self.sockets * 3 / 4);
        self.low_rate_inputs = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: u64 = 1_000_000;
    const NOW: Time = Time::from_nanos(1_000_000_000);

    fn beside_low_rate_inputs(count: usize) -> BulkLimit {
        let mut limit = BulkLimit::default();
        let mut bulk_until = Time::ZERO;
        (0..count).for_each(|_| assert!(limit.note_input(NOW, 100, &mut bulk_until)));
        limit
    }

    #[test]
    fn many_low_rate_inputs_do_not_starve_bulk_work() {
        for (inputs, work) in [(0, LONG), (1, SHORT_WORK), (50, LONG / 2), (500, LONG)] {
            assert_eq!(beside_low_rate_inputs(inputs).work(NOW, LONG), work, "{inputs} inputs");
        }
    }

    #[test]
    fn cooldowns_are_consecutive_and_follow_the_measured_time() {
        let millis = Duration::from_millis;
        for (turn, counted) in [(0, 1), (3, 3), (100, 8)] {
            let mut limit = beside_low_rate_inputs(1);
            let first = limit.start_cooldown(NOW, 1_000_000).expect("a cooldown");
            limit.correct_cooldown(millis(turn));
            let second = limit.start_cooldown(NOW, 1_000_000).expect("a cooldown");
            assert_eq!(second - first, millis(counted) * COOLDOWN_FACTOR, "a turn of {turn} ms");
        }
    }
}
