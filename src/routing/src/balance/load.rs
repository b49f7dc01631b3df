//! What a shard knows about one member: how long its requests wait, and how many there are.

use std::time::Duration;

use ringmesh_ring::Time;

/// A skipped member gets a request once it has had none for this long, and has been skipped this
/// often. One that has only lost a request would otherwise never show that it works.
const PROBE_AFTER: Duration = Duration::from_secs(1);
const PROBE_AFTER_SKIPS: u32 = 16;

/// The requests of one member, which are numbered from 1.
#[derive(Debug, Default)]
pub(super) struct Load {
    /// The number of the last request.
    sent: u64,
    sent_at: Time,
    /// The highest number that has been answered.
    answered: u64,
    /// Since when the requests after `answered` have waited; `None` if there are none.
    ///
    /// A request that a later one has overtaken does not count. It may need no response, or be a
    /// long job of a member that works on several at once. Another shard or server is thus waited
    /// for only while none of its members responds.
    waiting_since: Option<Time>,
    /// The requests that are neither answered nor overdue.
    outstanding: u32,
    /// The member's lowest latency: its distance, and the least work that a request takes.
    fastest: Option<Duration>,
    rested_at: Time,
    /// The requests that the member was spared since its last one.
    skips: u32,
}

impl Load {
    /// How much longer the member's requests have waited than its fastest response took. A member
    /// that is far away or steadily slow has no delay; one that hangs or builds a queue has.
    #[inline]
    pub(super) fn delay(&self, now: Time) -> Duration {
        let Some(since) = self.waiting_since else { return Duration::ZERO };
        (now - since).saturating_sub(self.fastest.unwrap_or_default())
    }

    /// Whether the member's last request is unanswered.
    #[inline]
    pub(super) const fn is_waiting(&self) -> bool {
        self.waiting_since.is_some()
    }

    /// The number of outstanding requests. A member whose last request is overdue is not idle.
    #[inline]
    pub(super) fn outstanding(&self) -> u32 {
        self.outstanding.max(self.is_waiting().into())
    }

    /// The time until the member has been idle for as long as its last request took.
    #[inline]
    pub(super) fn rest_left(&self, now: Time) -> Duration {
        self.rested_at - now
    }

    /// Counts that the member is skipped, unless it is due for a probe. Returns whether it is
    /// skipped.
    pub(super) fn skip(&mut self, now: Time) -> bool {
        self.skips = self.skips.saturating_add(1);
        self.skips < PROBE_AFTER_SKIPS || now - self.sent_at < PROBE_AFTER
    }

    /// Counts a request and returns its number.
    #[inline]
    pub(super) fn send(&mut self, now: Time) -> u64 {
        self.waiting_since.get_or_insert(now);
        self.outstanding += 1;
        self.skips = 0;
        self.sent_at = now;
        self.sent += 1;
        self.sent
    }

    /// Counts that a request is no longer outstanding. Call it once for each.
    #[inline]
    pub(super) const fn settle(&mut self) {
        self.outstanding -= 1;
    }

    /// Ends the wait for a request and all earlier ones.
    #[inline]
    pub(super) fn advance(&mut self, number: u64, sent_at: Time) {
        if number > self.answered {
            self.answered = number;
            // The next request was sent while this one was pending, so the error is below one
            // latency. The exact time would take a queue for each member.
            self.waiting_since = (number < self.sent).then_some(sent_at);
        }
    }

    /// Records the latency of a response.
    #[inline]
    pub(super) fn measure(&mut self, latency: Duration, now: Time) {
        self.fastest = Some(self.fastest.map_or(latency, |fastest| fastest.min(latency)));
        self.rested_at = now + latency;
    }
}
