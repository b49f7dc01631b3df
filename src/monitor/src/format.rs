//! Formatting that matches nats-server's output: Go's JSON, timestamps and durations.

use std::io;
use std::time::Duration;

use jiff::Timestamp;
use ringmesh_ring::{WallTime, pacing};
use serde::{Serialize, Serializer};

pub(super) use ringmesh_base::duration::show as duration;

/// JSON indented by two spaces, with HTML metacharacters escaped.
pub(super) fn json(value: &impl Serialize) -> String {
    let mut json = Json::new();
    serde_json::to_writer_pretty(&mut json, value).expect(SERIALIZABLE);
    json.finish()
}

/// JSON in one line, escaped the same way.
pub(super) fn json_compact(value: &impl Serialize) -> String {
    let mut json = Json::new();
    serde_json::to_writer(&mut json, value).expect(SERIALIZABLE);
    json.finish()
}

pub(super) const SERIALIZABLE: &str = "a struct with string keys always has a JSON form";

/// Collects JSON and escapes it as Go does. Formatting a page of several megabytes takes
/// milliseconds, so it also offers to yield the CPU every 4 KiB, in case a shard thread is waiting
/// for that CPU.
struct Json {
    text: Vec<u8>,
    /// The length at which the CPU is offered next.
    offer_at: usize,
}

impl Json {
    const OFFER_INTERVAL: usize = 4096;

    fn new() -> Self {
        pacing::begin_background_work();
        Self { text: Vec::new(), offer_at: Self::OFFER_INTERVAL }
    }

    fn finish(self) -> String {
        String::from_utf8(self.text).expect("JSON is UTF-8")
    }
}

impl io::Write for Json {
    /// Escapes without parsing the JSON. That is safe because these characters occur only inside
    /// strings, and the serializer never splits a character between two writes.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut rest = bytes;
        // 0xe2 is the first byte of U+2028 and U+2029, which Go escapes too.
        while let Some(at) = rest.iter().position(|byte| matches!(byte, b'<' | b'>' | b'&' | 0xe2))
        {
            let (escape, len): (&[u8], usize) = match rest[at..] {
                [b'<', ..] => (b"\\u003c", 1),
                [b'>', ..] => (b"\\u003e", 1),
                [b'&', ..] => (b"\\u0026", 1),
                [_, 0x80, 0xa8, ..] => (b"\\u2028", 3),
                [_, 0x80, 0xa9, ..] => (b"\\u2029", 3),
                _ => (&rest[at..=at], 1),
            };
            self.text.extend_from_slice(&rest[..at]);
            self.text.extend_from_slice(escape);
            rest = &rest[at + len..];
        }
        self.text.extend_from_slice(rest);
        if self.text.len() >= self.offer_at {
            self.offer_at = self.text.len() + Self::OFFER_INTERVAL;
            pacing::offer_cpu();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A time as RFC 3339 in UTC, with as many fractional digits as it needs.
pub(super) fn time(time: WallTime) -> String {
    let nanos = i128::from(time.unix_nanos());
    Timestamp::from_nanosecond(nanos).map_or_else(|_| String::new(), |at| at.to_string())
}

/// Formats a Unix timestamp in seconds, which may be far in the future.
pub(super) fn time_of_seconds(seconds: i64) -> String {
    Timestamp::from_second(seconds).map_or_else(|_| String::new(), |at| at.to_string())
}

/// Formats an uptime in whole seconds: `1y2d3h4m5s`.
pub(super) fn uptime(span: Duration) -> String {
    let seconds = span.as_secs();
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    let years = days / 365;
    if years > 0 {
        format!("{years}y{}d{}h{}m{}s", days % 365, hours % 24, minutes % 60, seconds % 60)
    } else if days > 0 {
        format!("{days}d{}h{}m{}s", hours % 24, minutes % 60, seconds % 60)
    } else if hours > 0 {
        format!("{hours}h{}m{}s", minutes % 60, seconds % 60)
    } else if minutes > 0 {
        format!("{minutes}m{}s", seconds % 60)
    } else {
        format!("{seconds}s")
    }
}

/// A floating-point number, printed without a fraction when it has none.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Float(pub(super) f64);

impl Float {
    /// Rounds to three decimal places.
    pub(super) fn rounded(self) -> Self {
        Self((self.0 * 1000.0).round() / 1000.0)
    }

    /// For `skip_serializing_if`.
    pub(super) fn is_zero(&self) -> bool {
        self.0 == 0.0
    }
}

impl Serialize for Float {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.fract() == 0.0 && self.0.abs() < EXACT_INTEGER_MAX {
            #[expect(clippy::cast_possible_truncation, reason = "a whole number under 2^53")]
            return serializer.serialize_i64(self.0 as i64);
        }
        serializer.serialize_f64(self.0)
    }
}

/// 2^53: all integers up to this are exactly representable as `f64`.
const EXACT_INTEGER_MAX: f64 = 9_007_199_254_740_992.0;

/// The quotient of two counts; zero when nothing was counted.
pub(super) fn ratio(part: u64, whole: u64) -> Float {
    #[expect(clippy::cast_precision_loss, reason = "a rate needs no more than 53 bits")]
    Float(if whole == 0 { 0.0 } else { part as f64 / whole as f64 })
}

/// A duration in nanoseconds, as configuration values are reported.
pub(super) fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

/// For `skip_serializing_if`.
#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(super) const fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// For `skip_serializing_if`.
#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(super) const fn is_false(value: &bool) -> bool {
    !*value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uptime_omits_only_leading_zero_units() {
        let check = |seconds, text: &str| assert_eq!(uptime(Duration::from_secs(seconds)), text);
        check(0, "0s");
        check(60, "1m0s");
        check(3_601, "1h0m1s");
        check(86_400, "1d0h0m0s");
        check(366 * 86_400 + 62, "1y1d0h1m2s");
    }

    #[test]
    fn timestamp_omits_trailing_zeros() {
        let check = |nanos, text: &str| assert_eq!(time(WallTime::from_unix_nanos(nanos)), text);
        check(0, "1970-01-01T00:00:00Z");
        check(1_795_425_444_949_520_000, "2026-11-23T09:17:24.94952Z");
    }

    #[test]
    fn json_escapes_html_metacharacters() {
        assert_eq!(json_compact(&"a<b>&c\u{2028}µ\n"), r#""a\u003cb\u003e\u0026c\u2028µ\n""#);
    }

    #[test]
    fn a_whole_number_has_no_fraction() {
        let check = |value, text: &str| assert_eq!(json_compact(&Float(value)), text);
        check(0.0, "0");
        check(2.0, "2");
        check(1.0 / 6.0, "0.16666666666666666");
        check(0.5, "0.5");
    }
}
