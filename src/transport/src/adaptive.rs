//! Adapts a connection's compression level to the measured ratio and CPU cost.
//!
//! `s2_auto` selects a *target* level from the round-trip time alone, but the data may be
//! incompressible, or compressing it may take longer than sending it. So each *window* of 256 KiB
//! is rated. It is *bad* if it shrinks by less than 5 %, or if each byte saved costs more than 80
//! ns of CPU time. Two bad windows in a row lower the level by one step. The data may change, so
//! the next higher level is *probed* after a second, and then with exponential backoff.
//!
//! ```text
//!          two bad windows: step down             backoff expired: step up
//! Stable ─────────────────────────────▶ Stable ─────────────────────────────▶ Probing
//!   ▲                                     ▲     window not good: step down       │
//!   │                                     └──────────────────────────────────────┤
//!   └────────────────────────────────────────── good window: keep the level ─────┘
//! ```
//!
//! Invariant: the level never exceeds the target.

use std::time::Duration;

use ringmesh_ring::Time;

use super::Level;

/// Uncompressed bytes per measurement window.
const WINDOW_BYTES: u64 = 256 << 10;
/// The consecutive bad windows that lower the level. A single bad window may be an outlier.
const BAD_WINDOWS: u32 = 2;
/// If a level lasts this many windows before it is lowered, the backoff returns to `RETRY_MIN`.
const STABLE_WINDOWS: u32 = 16;
/// The bounds of the probe backoff.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(64);
/// Thresholds for the compressed size, in percent of the input. The gap between them keeps the
/// level from flapping.
const BAD_PERCENT: u64 = 95;
const GOOD_PERCENT: u64 = 90;
/// Thresholds for the CPU time per byte saved. 80 ns is the transmission time of a byte at 100
/// Mbit/s, a generous rate for one WAN connection.
const BAD_NANOS: u64 = 80;
const GOOD_NANOS: u64 = 60;

/// A feedback controller that caps the compression level.
#[derive(Debug)]
pub(crate) struct AdaptiveLevel {
    /// The highest level that is currently allowed.
    cap: Level,
    is_probing: bool,
    window: Window,
    bad_windows: u32,
    /// Windows since the last level change.
    stable_windows: u32,
    /// The backoff after the next step down.
    backoff: Duration,
    probe_at: Time,
}

#[derive(Clone, Copy, Debug, Default)]
struct Window {
    uncompressed: u64,
    wire: u64,
    nanos: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rating {
    Good,
    Fair,
    Bad,
}

impl Default for AdaptiveLevel {
    fn default() -> Self {
        Self {
            cap: Level::Best,
            is_probing: false,
            window: Window::default(),
            bad_windows: 0,
            stable_windows: 0,
            backoff: RETRY_MIN,
            probe_at: Time::ZERO,
        }
    }
}

impl AdaptiveLevel {
    /// The level to use for `target`.
    #[must_use]
    pub(crate) fn level(&self, target: Level) -> Level {
        target.min(self.cap)
    }

    /// Records that `uncompressed` bytes were compressed to `wire` bytes in `elapsed`, at the
    /// current [`level`](Self::level).
    pub(crate) fn record(
        &mut self,
        now: Time,
        target: Level,
        uncompressed: u64,
        wire: u64,
        elapsed: Duration,
    ) {
        let level = self.level(target);
        // The backoff has expired, so probe the next higher level. The probe is judged by one
        // window, which must have no bytes from the lower level, so these bytes are not counted.
        if level < target && !self.is_probing && now >= self.probe_at {
            self.window = Window::default();
            self.cap = level.above();
            self.is_probing = true;
            return;
        }
        if level == Level::Uncompressed {
            return;
        }
        self.window.uncompressed += uncompressed;
        self.window.wire += wire;
        self.window.nanos += u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        if self.window.uncompressed >= WINDOW_BYTES {
            let rating = std::mem::take(&mut self.window).rating();
            self.evaluate(now, level, rating);
        }
    }

    fn evaluate(&mut self, now: Time, level: Level, rating: Rating) {
        if self.is_probing {
            self.is_probing = false;
            self.stable_windows = 0;
            self.bad_windows = 0;
            // Only a good window keeps the probed level; a fair window does not. If the level is
            // still below the target, the next probe follows after the shortest wait.
            if rating == Rating::Good {
                self.probe_at = now + RETRY_MIN;
            } else {
                self.step_down(now, level);
            }
            return;
        }
        self.stable_windows = self.stable_windows.saturating_add(1);
        self.bad_windows = if rating == Rating::Bad { self.bad_windows + 1 } else { 0 };
        if self.bad_windows == BAD_WINDOWS {
            if self.stable_windows >= STABLE_WINDOWS {
                self.backoff = RETRY_MIN;
            }
            self.stable_windows = 0;
            self.bad_windows = 0;
            self.step_down(now, level);
        }
    }

    fn step_down(&mut self, now: Time, from: Level) {
        self.cap = from.below();
        self.probe_at = now + self.backoff;
        self.backoff = (self.backoff * 2).min(RETRY_MAX);
    }
}

impl Window {
    fn rating(self) -> Rating {
        let saved = self.uncompressed.saturating_sub(self.wire);
        let within = |percent, nanos| {
            self.wire * 100 <= self.uncompressed * percent
                && self.nanos <= saved.saturating_mul(nanos)
        };
        if within(GOOD_PERCENT, GOOD_NANOS) {
            Rating::Good
        } else if within(BAD_PERCENT, BAD_NANOS) {
            Rating::Fair
        } else {
            Rating::Bad
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A simulated connection with a given compression ratio and CPU cost.
    struct Simulation {
        adaptive: AdaptiveLevel,
        target: Level,
        now: Time,
        changes: usize,
    }

    impl Simulation {
        fn new(target: Level) -> Self {
            let now = Time::from_nanos(1_000_000_000_000);
            Self { adaptive: AdaptiveLevel::default(), target, now, changes: 0 }
        }

        fn level(&self) -> Level {
            self.adaptive.level(self.target)
        }

        /// One window every tenth of a second.
        fn run(&mut self, windows: usize, percent: u64, nanos_per_byte: u64) -> Level {
            for _ in 0..windows {
                let before = self.level();
                let elapsed = Duration::from_nanos(WINDOW_BYTES * nanos_per_byte);
                let wire = WINDOW_BYTES * percent / 100;
                self.now = self.now + Duration::from_millis(100);
                self.adaptive.record(self.now, self.target, WINDOW_BYTES, wire, elapsed);
                self.changes += usize::from(self.level() != before);
            }
            self.level()
        }
    }

    #[test]
    fn effective_compression_keeps_the_target_level() {
        for target in [Level::Uncompressed, Level::Fast, Level::Better, Level::Best] {
            assert_eq!(Simulation::new(target).run(1000, 30, 5), target);
        }
    }

    #[test]
    fn incompressible_data_steps_down() {
        let mut sim = Simulation::new(Level::Best);
        assert_eq!(sim.run(1, 100, 1), Level::Best, "one bad window is none");
        assert_eq!(sim.run(1, 100, 1), Level::Better);
        assert_eq!(sim.run(2, 100, 1), Level::Fast);
        assert_eq!(sim.run(2, 100, 1), Level::Uncompressed);
    }

    #[test]
    fn expensive_compression_steps_down() {
        let mut sim = Simulation::new(Level::Best);
        assert_eq!(sim.run(2, 50, 39), Level::Best, "78 ns for a saved byte");
        assert_eq!(sim.run(2, 50, 41), Level::Better, "82 ns for a saved byte");
    }

    #[test]
    fn level_recovers_when_data_becomes_compressible() {
        let mut sim = Simulation::new(Level::Better);
        assert_eq!(sim.run(10, 100, 1), Level::Uncompressed);
        assert_eq!(sim.run(200, 20, 2), Level::Better);
        let changes = sim.changes;
        assert_eq!(sim.run(1000, 20, 2), Level::Better);
        assert_eq!(sim.changes, changes, "it stays there");
    }

    #[test]
    fn failed_probes_back_off() {
        let mut sim = Simulation::new(Level::Fast);
        sim.run(10, 100, 1);
        let tries = |sim: &mut Simulation, windows| {
            let before = sim.changes;
            sim.run(windows, 100, 1);
            (sim.changes - before) / 2
        };
        // A hundred seconds first, then each thousand.
        let early = tries(&mut sim, 1000);
        assert!((4..=7).contains(&early), "{early}");
        let late = tries(&mut sim, 10_000);
        assert!((13..=17).contains(&late), "{late}");
    }

    #[test]
    fn ratio_near_the_threshold_does_not_flap() {
        for spread in [1, 2, 4] {
            let mut sim = Simulation::new(Level::Fast);
            let mut random = fastrand::Rng::with_seed(spread);
            for _ in 0..10_000 {
                let percent = random.u64(BAD_PERCENT - spread..=BAD_PERCENT + spread);
                sim.run(1, percent, 1);
            }
            // A thousand seconds.
            assert!(sim.changes < 60, "{spread}: {} changes", sim.changes);
        }
    }

    #[test]
    fn single_bad_window_is_ignored() {
        let mut sim = Simulation::new(Level::Fast);
        for _ in 0..1000 {
            sim.run(1, 100, 1);
            sim.run(1, 20, 1);
        }
        assert_eq!(sim.changes, 0);
    }

    #[test]
    fn uncompressed_target_is_never_probed() {
        let mut sim = Simulation::new(Level::Fast);
        sim.run(10, 100, 1);
        sim.target = Level::Uncompressed;
        assert_eq!(sim.run(10_000, 100, 1), Level::Uncompressed);
        assert!(!sim.adaptive.is_probing);
    }
}
