//! The timeouts that follow from [`Limits::failure_timeout`](super::Limits::failure_timeout).
//!
//! An idle link sends an empty frame every 100 ms, and a link that stays silent counts as down. The
//! other timeouts that can cost a leader its role scale with the link's timeout, so that an
//! operator has only one setting to change.

use std::time::Duration;

use super::TICK;

/// Timeouts in ticks of 50 ms. The comment on each gives its value for the default failure timeout
/// of 700 ms.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    failure_ticks: u32,
}

impl Timeouts {
    pub(super) fn new(failure_timeout: Duration) -> Self {
        Self { failure_ticks: ticks(failure_timeout) }
    }

    /// The silence after which a link is down, given the longest recent gap between its frames:
    /// 700 ms, and up to 2.8 s.
    ///
    /// Late frames show that some thread on their path, on either server, has to wait for a core.
    /// Its next wait may be several times as long, and must not be taken for a failure. For
    /// example, a recent gap of 400 ms is 250 ms more than the normal 150 ms (`PUNCTUAL_TICKS`).
    /// The timeout grows by four times those 250 ms, from 700 ms to 1.7 s.
    pub(super) fn link_silence_ticks(self, gap_ticks: u32) -> u32 {
        let allowance = gap_ticks.saturating_sub(PUNCTUAL_TICKS).saturating_mul(DELAY_FACTOR);
        self.failure_ticks.saturating_add(allowance).min(self.link_silence_ticks_max())
    }

    pub(super) const fn link_silence_ticks_max(self) -> u32 {
        self.failure_ticks.saturating_mul(DELAY_FACTOR)
    }

    /// The silence after which a follower gives up its leader although their link works: 4 s. A
    /// leader also checks at this interval that it has heard from a quorum.
    pub(super) const fn replica_silence_ticks(self) -> u32 {
        self.link_silence_ticks_max().saturating_add(24)
    }

    /// How long a leader keeps leading after its links to a quorum have gone down: 800 ms.
    pub(super) const fn isolated_ticks(self) -> u32 {
        self.failure_ticks.saturating_add(2)
    }

    /// How far a leader's disk may be behind the disks of a quorum before it transfers the
    /// leadership: 1.5 s.
    pub(super) const fn outpaced_ticks(self) -> u32 {
        self.failure_ticks.saturating_mul(2).saturating_add(2)
    }
}

/// A duration in ticks, rounded up.
pub(super) fn ticks(duration: Duration) -> u32 {
    u32::try_from(duration.as_nanos().div_ceil(TICK.as_nanos())).unwrap_or(u32::MAX)
}

/// The longest gap between the frames of a link on idle machines: 150 ms.
const PUNCTUAL_TICKS: u32 = 3;
const DELAY_FACTOR: u32 = 4;
