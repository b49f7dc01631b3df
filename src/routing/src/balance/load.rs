//! What a shard knows about one candidate. Latencies are in nanoseconds.

use std::time::Duration;

use ringmesh_ring::Time;

/// The most requests that one response accounts for in [`Load::stride`].
pub(super) const STRIDE_MAX: u64 = 16;
/// How long measurements count after a candidate was last eligible.
const CURRENT_FOR: Duration = Duration::from_secs(10);
/// The shortest and the longest time between two watched requests, in nanoseconds. The first comes
/// well before the candidate counts as silent.
const WATCH_INTERVAL_MIN: u64 = 40_000_000;
const WATCH_INTERVAL_MAX: u64 = 1_000_000_000;

#[derive(Debug)]
pub(super) struct Load {
    /// The number of requests sent.
    sent: u64,
    /// The highest request number that has been answered.
    answered: u64,
    /// The last response, or the first request after it.
    waiting_since: Time,
    /// `None` until the first response that is not an error.
    pub(super) latency: Option<Latency>,
    /// How much its slow responses [differ](super::likeness) from the others of its group.
    pub(super) distance: Option<f32>,
    /// The moving average of the fraction of responses that are errors.
    pub(super) errors: f32,
    pub(super) last_was_error: bool,
    /// The moving average of the requests per response: 2 if every other request gets none.
    pub(super) stride: f32,
    /// The requests that the candidate has [earned](super::policy) and not yet won. It needs 1.
    pub(super) credit: f32,
    /// The requests that random choice would have given the candidate since it last won.
    pub(super) missed: f32,
    pub(super) chosen_at: Time,
    pub(super) eligible_at: Time,
    /// Whether the candidate had several members when it last won.
    pub(super) is_aggregate: bool,
    /// Only the responses to watched requests arrive, so the others bypass this shard.
    pub(super) is_unseen: bool,
    /// When the return path of one of the candidate's requests was last verified.
    pub(super) watched_at: Time,
    /// The slot of the candidate's group.
    pub(super) service: usize,
    /// Whether the candidate's responses count in the group's statistics.
    pub(super) is_measured: bool,
    /// The number of records that refer to this candidate.
    pub(super) records: u32,
    /// The subscription has ended, and only records keep this state alive.
    pub(super) has_left: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Latency {
    /// A moving average, in which outliers count less.
    pub(super) average: u64,
    pub(super) last: u64,
    /// A recent minimum. For a shard or server, it estimates the latency of its best member.
    pub(super) low: u64,
    /// A recent maximum.
    pub(super) peak: u64,
}

impl Load {
    pub(super) const fn new(service: usize, is_measured: bool, credit: f32, now: Time) -> Self {
        Self {
            sent: 0,
            answered: 0,
            waiting_since: now,
            latency: None,
            distance: None,
            errors: 0.0,
            last_was_error: false,
            stride: 1.0,
            credit,
            missed: 0.0,
            chosen_at: now,
            eligible_at: now,
            is_aggregate: false,
            is_unseen: false,
            watched_at: now,
            service,
            is_measured,
            records: 0,
            has_left: false,
        }
    }

    /// The requests that were sent after the newest answered one.
    ///
    /// Earlier requests without a response are not queued in front of a new one. Counting them
    /// would make requests that are never answered look like load.
    #[inline]
    pub(super) const fn backlog(&self) -> u64 {
        self.sent - self.answered
    }

    /// For how long a candidate with a backlog has not responded.
    pub(super) const fn silence(&self, now: Time) -> u64 {
        now.nanos().saturating_sub(self.waiting_since.nanos())
    }

    /// Whether the candidate has not responded for a while, and no recent request was watched. A
    /// response can overtake the interest in it, so one watch is not enough.
    #[inline]
    pub(super) fn is_watch_due(&self, now: Time) -> bool {
        let silence = self.silence(now);
        self.backlog() > 0
            && silence >= WATCH_INTERVAL_MIN
            && !self.is_unseen
            && now.nanos().saturating_sub(self.watched_at.nanos())
                >= (silence / 4).clamp(WATCH_INTERVAL_MIN, WATCH_INTERVAL_MAX)
    }

    pub(super) const fn has_responded(&self) -> bool {
        self.latency.is_some() || self.last_was_error
    }

    pub(super) fn is_current(&self, now: Time) -> bool {
        now - self.eligible_at < CURRENT_FOR
    }

    /// Counts a request and returns its number.
    #[inline]
    pub(super) const fn send(&mut self, now: Time) -> u64 {
        if self.backlog() == 0 {
            self.waiting_since = now;
        }
        self.sent += 1;
        self.sent
    }

    /// Ends the wait for a request, without a sample.
    #[inline]
    pub(super) fn skip(&mut self, number: u64, now: Time) {
        self.answered = self.answered.max(number);
        self.waiting_since = now;
    }

    /// Notes by which way a response has come, before it is [counted](Self::answer). A member that
    /// was only stalled also responds to the requests before a watched one.
    #[inline]
    pub(super) const fn note_path(&mut self, number: u64, is_watched: bool) {
        self.is_unseen = is_watched && (self.is_unseen || number > self.answered + 1);
        if self.is_unseen {
            // Its backlog no longer restrains the candidate, so saved credit would become a burst.
            self.credit = self.credit.min(1.0);
        }
    }

    /// Counts a response. An error has no `latency`, because its speed says nothing about the work.
    #[inline]
    pub(super) fn answer(&mut self, number: u64, latency: Option<u64>, now: Time) {
        // A response that was overtaken advances by nothing, so reordering averages out.
        let advance = number.saturating_sub(self.answered).min(STRIDE_MAX) as f32;
        // Where responses are rare, an average that starts at 1 would take too long to show that.
        self.stride += (advance - self.stride) / if self.answered == 0 { 1.0 } else { 32.0 };
        self.skip(number, now);
        self.last_was_error = latency.is_none();
        let errors = self.errors + (f32::from(u8::from(self.last_was_error)) - self.errors) / 16.0;
        // Rounding to zero avoids subnormal numbers, whose arithmetic is slow.
        self.errors = if errors < 1e-3 { 0.0 } else { errors };
        // Request and response can share a turn, and an average of zero could never grow.
        let Some(sample) = latency.map(|nanos| nanos.max(1000)) else { return };
        let first = Latency { average: sample, last: sample, low: sample, peak: sample };
        let Latency { average, low, peak, .. } = self.latency.unwrap_or(first);
        // One expensive request must not make a member slow. The responses of one slow member
        // among several are rare, however, and have to count.
        let counted = sample.min(average.saturating_mul(if self.is_aggregate { 32 } else { 4 }));
        self.latency = Some(Latency {
            average: average - average / 8 + counted / 8,
            last: sample,
            low: sample.min(low + low / 4),
            peak: sample.max(peak - peak / 64),
        });
    }
}
