//! When a publisher whose recipients all lag has to wait.
//!
//! At first it waits only for a [full](Fill::FULL) recipient, so that a burst is simply queued. If
//! it goes on, the threshold falls as it sends, down to the high-water mark. A sustained producer
//! then causes short queues, which stay in the CPU cache, delay little else on a route, and leave
//! room for the next burst.
//!
//! A route can stay full for good, because it sheds. Each hiccup of another recipient would then
//! stop the publisher for as long as that lags. So if a full recipient makes no room before another
//! keeps up again, or within a second, the publisher *overruns* it and no longer waits.

use std::time::Duration;

use ringmesh_proto::route::Fill;
use ringmesh_ring::Time;
use ringmesh_routing::outbound::PendingWatermarks;

use super::feed::RECENT;

/// The time without a pause after which a publisher starts afresh.
const WINDOW: Duration = Duration::from_secs(1);
/// A publisher is never paused while it sends less than the high-water mark divided by this per
/// [`WINDOW`]. Pausing it would gain little, and delay whatever else it is about to send.
const LIGHT_DIVISOR: usize = 32;

/// The flow control of one publisher. `sent` is always the total that it has sent, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pacing {
    /// When this state expires.
    until: Time,
    /// The publisher's total at its first pause, or before that at the start of the window.
    sent_before: u64,
    /// The publisher has been paused.
    is_paced: bool,
    fullness: Fullness,
    /// Until this time it is remembered that one recipient kept up while another lagged.
    healthy_until: Time,
}

/// The publisher's fullest recipient, when it was last looked at.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Fullness {
    #[default]
    HasRoom,
    /// The recipient is full, and the publisher waits for it.
    Awaited,
    /// The recipient is full, and waiting has only delayed another.
    Overrun,
}

impl Pacing {
    /// Whether the publisher has been paused lately.
    pub(super) fn is_paced(&self, now: Time) -> bool {
        self.is_paced && now < self.until
    }

    /// Records that one recipient keeps up, although another may lag.
    pub(super) fn on_healthy(&mut self, now: Time) {
        let fullness = match self.fullness {
            Fullness::HasRoom => Fullness::HasRoom,
            Fullness::Awaited | Fullness::Overrun => Fullness::Overrun,
        };
        *self = Self { fullness, healthy_until: now + RECENT, ..Self::default() };
    }

    /// Records the fill. Returns whether the publisher ignores it.
    fn overruns(&mut self, fill: Fill, now: Time) -> bool {
        let is_overrun = self.fullness == Fullness::Overrun;
        if fill < Fill::FULL || (is_overrun && now >= self.healthy_until) {
            self.fullness = Fullness::HasRoom;
        }
        self.fullness == Fullness::Overrun
    }

    /// Whether a running publisher must pause for a recipient with this `fill`.
    pub(super) fn pauses(
        &mut self,
        fill: Fill,
        sent: u64,
        marks: &PendingWatermarks,
        now: Time,
    ) -> bool {
        if self.overruns(fill, now) {
            return false;
        }
        if now >= self.until {
            *self = Self { until: now + WINDOW, sent_before: sent, is_paced: false, ..*self };
        }
        let is_light = !self.is_paced && self.since(sent) < marks.high_water / LIGHT_DIVISOR;
        if is_light || fill < self.threshold(sent, marks) {
            return false;
        }
        if !std::mem::replace(&mut self.is_paced, true) {
            self.sent_before = sent;
        }
        if fill == Fill::FULL {
            self.fullness = Fullness::Awaited;
        }
        self.until = now + WINDOW;
        true
    }

    /// Whether a paused publisher may resume.
    pub(super) fn resumes(
        &mut self,
        fill: Fill,
        sent: u64,
        marks: &PendingWatermarks,
        now: Time,
    ) -> bool {
        if now >= self.until {
            if self.fullness == Fullness::Awaited && now < self.healthy_until {
                self.fullness = Fullness::Overrun;
            }
            // Other publishers may keep the queue above a low threshold for ever.
            *self = Self { until: now + WINDOW, sent_before: sent, is_paced: true, ..*self };
        }
        self.overruns(fill, now) || fill < self.threshold(sent, marks)
    }

    fn since(&self, sent: u64) -> usize {
        usize::try_from(sent.saturating_sub(self.sent_before)).unwrap_or(usize::MAX)
    }

    /// The queue shrinks by as much as the publisher sends, so that gets half the recipient's rate
    /// until the threshold is at its minimum.
    fn threshold(&self, sent: u64, marks: &PendingWatermarks) -> Fill {
        let full = Fill::FULL.get();
        let steps = if self.is_paced { self.since(sent) / (marks.pause / full).max(1) } else { 0 };
        Fill::new(full.saturating_sub(steps).max(1))
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_routing::outbound::OutboundLimits;

    use super::*;

    #[test]
    fn a_burst_is_queued_and_a_sustained_producer_is_held_at_a_short_queue() {
        let limits = OutboundLimits { max_pending: 64 << 20, write_deadline: Duration::ZERO };
        let marks = &ringmesh_conn::watermarks::marks(&limits);
        let now = Time::ZERO + WINDOW;
        let mut pacing = Pacing::default();
        for (fill, sent, expected) in [
            (16, 0, false),
            (16, 1_000, false),
            (15, 47 << 20, false),
            (16, 48 << 20, true),
            (15, 49 << 20, false),
            (8, 72 << 20, true),
            (1, 500 << 20, true),
            (0, 500 << 20, false),
        ] {
            assert_eq!(pacing.pauses(Fill::new(fill), sent, marks, now), expected, "{sent}");
        }
        assert!(!pacing.resumes(Fill::new(5), 500 << 20, marks, now));
        assert!(pacing.resumes(Fill::new(5), 500 << 20, marks, now + WINDOW));
    }

    #[test]
    fn a_recipient_that_stays_full_is_overrun_while_another_keeps_up_at_times() {
        let limits = OutboundLimits { max_pending: 64 << 20, write_deadline: Duration::ZERO };
        let marks = &ringmesh_conn::watermarks::marks(&limits);
        let start = Time::ZERO + WINDOW;
        for has_healthy in [false, true] {
            let mut pacing = Pacing::default();
            if has_healthy {
                pacing.on_healthy(start);
            }
            assert!(!pacing.pauses(Fill::FULL, 0, marks, start));
            assert!(pacing.pauses(Fill::FULL, 1 << 20, marks, start));
            let now = start + WINDOW;
            assert_eq!(pacing.resumes(Fill::FULL, 1 << 20, marks, now), has_healthy);
            assert_eq!(pacing.pauses(Fill::FULL, 2 << 20, marks, now), !has_healthy);
            // The next recipient to fill up gets flow control again.
            assert!(!pacing.pauses(Fill::new(1), 3 << 20, marks, now));
            assert!(pacing.pauses(Fill::FULL, 4 << 20, marks, now));
        }
    }
}
