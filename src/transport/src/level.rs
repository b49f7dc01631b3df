//! The levels of S2 compression on links between servers, and how a connection chooses its level.
//!
//! The configured `Mode` either names a level, or is `s2_auto`. That mode compresses harder the
//! longer the round-trip time (RTT) is, since a distant link is likely to have less bandwidth.

use std::time::Duration;

use super::Mode;

/// A compression level. Each direction of a connection has its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Level {
    /// Framing and checksums only.
    Uncompressed,
    /// Greedy matching with one small table.
    Fast,
    /// Two hash tables and lazy matching.
    Better,
    /// Hash chain search.
    Best,
}

impl Level {
    /// The level's name in nats-server.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Uncompressed => Mode::Uncompressed.as_str(),
            Self::Fast => Mode::Fast.as_str(),
            Self::Better => Mode::Better.as_str(),
            Self::Best => Mode::Best.as_str(),
        }
    }

    /// The next lower level, saturating.
    #[must_use]
    pub const fn below(self) -> Self {
        match self {
            Self::Uncompressed | Self::Fast => Self::Uncompressed,
            Self::Better => Self::Fast,
            Self::Best => Self::Better,
        }
    }

    /// The next higher level, saturating.
    #[must_use]
    pub const fn above(self) -> Self {
        match self {
            Self::Uncompressed => Self::Fast,
            Self::Fast => Self::Better,
            Self::Better | Self::Best => Self::Best,
        }
    }

    /// The level for `mode`. The RTT matters only for `s2_auto`. The result is meaningless for a
    /// mode that does not compress, such as `Off`.
    #[must_use]
    pub fn of(mode: Mode, rtt: Duration, thresholds: &[Duration]) -> Self {
        match mode {
            Mode::Auto => level_for_rtt(rtt, thresholds),
            Mode::Uncompressed => Self::Uncompressed,
            Mode::Better => Self::Better,
            Mode::Best => Self::Best,
            Mode::Fast | Mode::Off | Mode::NotSupported | Mode::Accept => Self::Fast,
        }
    }
}

/// The level for each RTT threshold.
const BY_THRESHOLD: [Level; 3] = [Level::Uncompressed, Level::Fast, Level::Better];

/// The level that `s2_auto` selects for a round-trip time.
///
/// The thresholds ascend. The first threshold that `rtt` does not exceed selects the level, and
/// above all three it is [`Level::Best`]. With the default of 10, 50 and 100 ms, an RTT of 30 ms
/// selects `Fast`. A zero threshold skips its level. With only one or two thresholds, the last
/// threshold's level is the maximum.
#[must_use]
pub(crate) fn level_for_rtt(rtt: Duration, thresholds: &[Duration]) -> Level {
    let below = thresholds.iter().position(|threshold| !threshold.is_zero() && rtt <= *threshold);
    let index = below.unwrap_or_else(|| match thresholds.len() {
        count @ (1 | 2) => count - 1,
        _none_or_all => BY_THRESHOLD.len(),
    });
    BY_THRESHOLD.get(index).copied().unwrap_or(Level::Best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(rtt_ms: u64, thresholds_ms: &[u64], expected: Level) {
        let thresholds: Vec<_> =
            thresholds_ms.iter().map(|ms| Duration::from_millis(*ms)).collect();
        let level = level_for_rtt(Duration::from_millis(rtt_ms), &thresholds);
        assert_eq!(level, expected, "{rtt_ms} ms with {thresholds_ms:?}");
    }

    #[test]
    fn higher_rtt_selects_a_higher_level() {
        check(0, &[10, 50, 100], Level::Uncompressed);
        check(10, &[10, 50, 100], Level::Uncompressed);
        check(11, &[10, 50, 100], Level::Fast);
        check(50, &[10, 50, 100], Level::Fast);
        check(51, &[10, 50, 100], Level::Better);
        check(100, &[10, 50, 100], Level::Better);
        check(101, &[10, 50, 100], Level::Best);
    }

    #[test]
    fn zero_threshold_skips_its_level() {
        check(0, &[0, 50, 100], Level::Fast);
        check(5, &[10, 0, 100], Level::Uncompressed);
        check(20, &[10, 0, 100], Level::Better);
        check(20, &[0, 0, 10], Level::Best);
    }

    #[test]
    fn short_threshold_list_caps_the_level() {
        check(500, &[10], Level::Uncompressed);
        check(500, &[10, 50], Level::Fast);
    }
}
