//! Compression negotiation between servers.
//!
//! The servers exchange only their modes, and each derives the result independently. They must
//! agree on whether to compress; each side chooses its own level.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::Level;

/// A compression mode, as configured and as advertised in INFO.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Compression is refused.
    Off,
    /// Behave like a server without compression support.
    NotSupported,
    /// Use the peer's mode. No compression if both sides are `Accept`.
    Accept,
    /// Select the level by RTT.
    Auto,
    /// Framing without compression. Not configurable, but a peer may advertise it.
    Uncompressed,
    /// The fastest level.
    Fast,
    /// A better ratio for more CPU.
    Better,
    /// The best ratio for the most CPU.
    Best,
}

/// Compression settings of one side of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compression {
    /// The mode.
    pub mode: Mode,
    /// The RTT thresholds of [`Mode::Auto`].
    pub thresholds: Vec<Duration>,
}

impl Compression {
    /// The default RTT limits of the uncompressed, fast and better levels.
    pub const THRESHOLDS: [Duration; 3] =
        [Duration::from_millis(10), Duration::from_millis(50), Duration::from_millis(100)];

    /// `mode` with the default thresholds.
    #[must_use]
    pub fn of(mode: Mode) -> Self {
        Self { mode, thresholds: Self::THRESHOLDS.to_vec() }
    }

    /// The level for `rtt`.
    #[must_use]
    pub fn level(&self, rtt: Duration) -> Level {
        Level::of(self.mode, rtt, &self.thresholds)
    }
}

/// An unknown compression mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsupportedMode(pub String);

impl Mode {
    /// The mode's name on the wire.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::NotSupported => "not supported",
            Self::Accept => "accept",
            Self::Auto => "s2_auto",
            Self::Uncompressed => "s2_uncompressed",
            Self::Fast => "s2_fast",
            Self::Better => "s2_better",
            Self::Best => "s2_best",
        }
    }

    /// Whether a connection in this mode uses S2 framing. That includes `Uncompressed`, whose
    /// frames hold plain data.
    #[must_use]
    pub const fn compresses(self) -> bool {
        match self {
            Self::Auto | Self::Uncompressed | Self::Fast | Self::Better | Self::Best => true,
            Self::Off | Self::NotSupported | Self::Accept => false,
        }
    }

    /// Whether this mode negotiates compression.
    #[must_use]
    pub const fn negotiates(self) -> bool {
        !matches!(self, Self::Off | Self::NotSupported)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Parses a configured mode or one of its aliases, ignoring case.
impl FromStr for Mode {
    type Err = UnsupportedMode;

    fn from_str(text: &str) -> Result<Self, UnsupportedMode> {
        Ok(match text.to_ascii_lowercase().as_str() {
            "off" | "disabled" | "false" => Self::Off,
            "not supported" | "not_supported" => Self::NotSupported,
            "accept" => Self::Accept,
            "on" | "enabled" | "true" | "s2_fast" | "fast" => Self::Fast,
            "s2_auto" | "auto" => Self::Auto,
            "s2_better" | "better" => Self::Better,
            "s2_best" | "best" => Self::Best,
            _unknown => return Err(UnsupportedMode(text.to_owned())),
        })
    }
}

impl fmt::Display for UnsupportedMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unsupported route compression mode \"{}\"", self.0)
    }
}

impl std::error::Error for UnsupportedMode {}

/// Negotiates a connection's mode. The result is [`Mode::Off`] or a mode that
/// [compresses](Mode::compresses).
///
/// # Errors
/// If the peer's mode is unknown.
pub fn negotiate(own: Mode, remote: Option<&str>) -> Result<Mode, UnsupportedMode> {
    if !own.negotiates() {
        return Ok(Mode::Off);
    }
    let remote = match remote.unwrap_or_default() {
        "" => Mode::NotSupported,
        "s2_uncompressed" => Mode::Uncompressed,
        text => text.parse()?,
    };
    Ok(match (own, remote) {
        (_, Mode::Off | Mode::NotSupported) | (Mode::Accept, Mode::Accept) => Mode::Off,
        // `accept` has no RTT thresholds of its own.
        (Mode::Accept, Mode::Auto) => Mode::Fast,
        (Mode::Accept, wanted) => wanted,
        (own, _) => own,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_agree() {
        let modes = [
            Mode::Off,
            Mode::NotSupported,
            Mode::Accept,
            Mode::Auto,
            Mode::Fast,
            Mode::Better,
            Mode::Best,
        ];
        for one in modes {
            for other in modes {
                let here = negotiate(one, Some(other.as_str())).unwrap();
                // The solicitor advertises the mode that it selected.
                let advertised = if here.compresses() { here } else { Mode::Off };
                let there = negotiate(other, Some(advertised.as_str())).unwrap();
                assert_eq!(here.compresses(), there.compresses(), "{one} with {other}");
            }
        }
    }

    #[test]
    fn negotiation_matches_nats_server() {
        let check = |own: Mode, remote: Option<&str>, expected: Mode| {
            assert_eq!(negotiate(own, remote), Ok(expected), "{own} with {remote:?}");
        };
        check(Mode::Off, Some("s2_best"), Mode::Off);
        check(Mode::NotSupported, Some("s2_best"), Mode::Off);
        check(Mode::Fast, None, Mode::Off);
        check(Mode::Fast, Some("off"), Mode::Off);
        check(Mode::Fast, Some("accept"), Mode::Fast);
        check(Mode::Fast, Some("s2_best"), Mode::Fast);
        check(Mode::Auto, Some("accept"), Mode::Auto);
        check(Mode::Accept, Some("accept"), Mode::Off);
        check(Mode::Accept, Some("s2_auto"), Mode::Fast);
        check(Mode::Accept, Some("s2_better"), Mode::Better);
        check(Mode::Accept, Some("s2_uncompressed"), Mode::Uncompressed);
    }

    #[test]
    fn unknown_mode_is_named_in_the_error() {
        let error = negotiate(Mode::Fast, Some("zstd")).unwrap_err();
        assert_eq!(error.to_string(), "unsupported route compression mode \"zstd\"");
    }
}
