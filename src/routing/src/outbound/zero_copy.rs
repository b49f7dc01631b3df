//! Which large batches of a link are sent without copying.
//!
//! A zero-copy send ends when the socket has taken its bytes, like any other send. Its memory stays
//! in use until the kernel *releases* it, which takes at least a round trip. Nothing waits for the
//! release: a batch that may not be sent zero-copy is copied.
//!
//! With each release, the kernel reports whether it had to copy the bytes after all. That report is
//! reliable only if no earlier send was unreleased, because Linux also reports a copy for a send
//! that has joined its predecessor's packet. A link therefore begins with one
//! unreleased send at a time. If the kernel has copied, as it does for a veth pair, the link gives
//! up zero-copy sends. If it has not, and the peer is near, the sends may overlap from then on.

use std::time::Duration;

use ringmesh_ring::ZeroCopy;

/// Sends overlap only if the round-trip time is below this. Zero-copy sends saved about 30 % of the
/// CPU time at 0.2 ms, and nothing from 2 ms on, where they lowered the throughput.
const NEAR_RTT_MAX: Duration = Duration::from_millis(1);

/// The zero-copy sends of one link.
#[derive(Debug)]
pub struct ZeroCopySends {
    mode: Mode,
    /// The bytes that the socket has taken and the kernel has not released.
    unreleased_bytes: usize,
    /// Whether the next release is of a send that began while no other was unreleased.
    is_report_reliable: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Off,
    OneAtATime,
    Overlapping,
}

impl ZeroCopySends {
    /// The state of a new link. Zero-copy sends are off unless the peer `is_remote`, because the
    /// kernel always copies for a peer on the same host.
    pub(super) const fn new(is_remote: bool) -> Self {
        let mode = if is_remote { Mode::OneAtATime } else { Mode::Off };
        Self { mode, unreleased_bytes: 0, is_report_reliable: false }
    }

    /// Whether the link may ever send without copying.
    pub(super) fn is_enabled(&self) -> bool {
        self.mode != Mode::Off
    }

    /// Whether the next large batch may be sent without copying.
    #[must_use]
    pub const fn is_allowed(&self) -> bool {
        match self.mode {
            Mode::Off => false,
            Mode::OneAtATime => self.unreleased_bytes == 0,
            Mode::Overlapping => true,
        }
    }

    /// The bytes that were sent, and whose memory the kernel still refers to.
    #[must_use]
    pub const fn unreleased_bytes(&self) -> usize {
        self.unreleased_bytes
    }

    /// Records a send of `bytes`. Returns whether the link gives up zero-copy sends.
    pub(super) fn on_sent(&mut self, bytes: usize, outcome: ZeroCopy) -> bool {
        match outcome {
            ZeroCopy::Unused => {}
            ZeroCopy::Pending => {
                self.is_report_reliable |= self.unreleased_bytes == 0;
                self.unreleased_bytes += bytes;
            }
            // Unreleased sends count against the limit of locked memory. This link's own sends may
            // have used that up, so send fewer at a time instead of giving up.
            ZeroCopy::Unavailable if self.unreleased_bytes > 0 => self.stop_overlapping(),
            ZeroCopy::Unavailable | ZeroCopy::Unsupported => return self.disable(),
        }
        false
    }

    /// Records the release of `bytes`. Returns whether the link gives up zero-copy sends.
    pub(super) fn on_released(&mut self, bytes: usize, copied: bool) -> bool {
        self.unreleased_bytes -= bytes;
        std::mem::take(&mut self.is_report_reliable) && copied && self.disable()
    }

    /// Lets the sends overlap if the peer is near. Call it after a release; `rtt_min` is called
    /// only if its result matters.
    pub fn consider_overlapping(&mut self, rtt_min: impl FnOnce() -> Duration) {
        let is_due = self.mode == Mode::OneAtATime && self.unreleased_bytes == 0;
        if is_due && rtt_min() < NEAR_RTT_MAX {
            self.mode = Mode::Overlapping;
        }
    }

    /// Returns to one send at a time.
    pub(super) fn stop_overlapping(&mut self) {
        if self.mode == Mode::Overlapping {
            self.mode = Mode::OneAtATime;
        }
    }

    /// Turns zero-copy sends off. Returns whether they were on.
    fn disable(&mut self) -> bool {
        std::mem::replace(&mut self.mode, Mode::Off) != Mode::Off
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A link whose first send was released without a copy.
    fn after_first_send(rtt_micros: u64) -> ZeroCopySends {
        let mut sends = ZeroCopySends::new(true);
        sends.on_sent(100, ZeroCopy::Pending);
        assert!(!sends.is_allowed(), "the device is not known yet");
        assert!(!sends.on_released(100, false));
        sends.consider_overlapping(|| Duration::from_micros(rtt_micros));
        sends
    }

    #[test]
    fn sends_overlap_only_if_the_peer_is_near() {
        for (rtt_micros, overlaps) in [(200, true), (2_000, false)] {
            let mut sends = after_first_send(rtt_micros);
            assert!(sends.is_allowed());
            sends.on_sent(100, ZeroCopy::Pending);
            assert_eq!(sends.is_allowed(), overlaps, "{rtt_micros} us");
        }
    }

    #[test]
    fn a_copy_is_believed_only_of_a_send_that_began_alone() {
        let mut sends = after_first_send(200);
        for _ in 0..3 {
            sends.on_sent(100, ZeroCopy::Pending);
        }
        for copied in [false, true, true] {
            assert!(!sends.on_released(100, copied));
        }
        sends.on_sent(100, ZeroCopy::Pending);
        assert!(sends.on_released(100, true) && !sends.is_enabled());
    }

    #[test]
    fn a_link_that_has_used_up_the_locked_memory_copies_until_it_is_released() {
        let mut sends = after_first_send(200);
        sends.on_sent(100, ZeroCopy::Pending);
        assert!(!sends.on_sent(0, ZeroCopy::Unavailable) && !sends.is_allowed());
        assert!(!sends.on_released(100, false) && sends.is_allowed());
        assert!(sends.on_sent(0, ZeroCopy::Unavailable) && !sends.is_enabled());
    }
}
