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
    let mut serializer = serde_json::Serializer::with_formatter(&mut json, Indented::default());
    value.serialize(&mut serializer).expect(SERIALIZABLE);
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
/// milliseconds, so it also offers to yield the CPU every 32 KiB, in case a shard thread is waiting
/// for that CPU.
struct Json {
    text: Vec<u8>,
    /// How much of `text` has been escaped. Escaping each of the serializer's tiny writes by itself
    /// would take longer than serializing.
    escaped: usize,
}

impl Json {
    const PENDING_MAX: usize = 32 << 10;

    fn new() -> Self {
        pacing::begin_background_work();
        Self { text: Vec::new(), escaped: 0 }
    }

    fn finish(mut self) -> String {
        self.escape_pending();
        String::from_utf8(self.text).expect("JSON is UTF-8")
    }

    #[inline(never)]
    fn escape_pending(&mut self) {
        // The serializer writes whole characters.
        ringmesh_base::json::escape(&mut self.text, self.escaped);
        self.escaped = self.text.len();
        pacing::offer_cpu();
    }
}

impl io::Write for Json {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.text.extend_from_slice(bytes);
        if self.text.len() - self.escaped >= Self::PENDING_MAX {
            self.escape_pending();
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The layout of serde_json's `PrettyFormatter`, which makes a write for each level of each line's
/// indentation. This one has the whole separator ready.
struct Indented {
    /// What stands between two values at the current depth.
    separator: Vec<u8>,
    /// Whether the current array or object has a value yet.
    has_value: bool,
}

impl Default for Indented {
    fn default() -> Self {
        Self { separator: b",\n".to_vec(), has_value: false }
    }
}

impl Indented {
    const INDENT: &[u8] = b"  ";

    fn open<W: ?Sized + io::Write>(&mut self, out: &mut W, bracket: u8) -> io::Result<()> {
        self.separator.extend_from_slice(Self::INDENT);
        self.has_value = false;
        out.write_all(&[bracket])
    }

    fn close<W: ?Sized + io::Write>(&mut self, out: &mut W, bracket: u8) -> io::Result<()> {
        self.separator.truncate(self.separator.len() - Self::INDENT.len());
        if std::mem::replace(&mut self.has_value, true) {
            out.write_all(&self.separator[1..])?;
        }
        out.write_all(&[bracket])
    }

    #[inline]
    fn begin_line<W: ?Sized + io::Write>(&mut self, out: &mut W, is_first: bool) -> io::Result<()> {
        self.has_value = true;
        out.write_all(&self.separator[usize::from(is_first)..])
    }
}

impl serde_json::ser::Formatter for Indented {
    fn begin_array<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b'[')
    }

    fn end_array<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b']')
    }

    fn begin_array_value<W: ?Sized + io::Write>(
        &mut self,
        out: &mut W,
        first: bool,
    ) -> io::Result<()> {
        self.begin_line(out, first)
    }

    fn begin_object<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b'{')
    }

    fn end_object<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b'}')
    }

    fn begin_object_key<W: ?Sized + io::Write>(
        &mut self,
        out: &mut W,
        first: bool,
    ) -> io::Result<()> {
        self.begin_line(out, first)
    }

    fn begin_object_value<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        out.write_all(b": ")
    }
}

/// A time as RFC 3339 in UTC, with as many fractional digits as it needs.
#[must_use]
pub fn time(time: WallTime) -> String {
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
    fn the_layout_is_that_of_serde_json() {
        let value =
            serde_json::json!({ "a": [], "b": [{}, [[1, 2], []], { "c": { "d": {} } }], "e": 1 });
        assert_eq!(json(&value), serde_json::to_string_pretty(&value).unwrap());
    }

    #[test]
    fn a_long_page_is_escaped_throughout() {
        let names = vec!["µ>\u{2029}"; Json::PENDING_MAX];
        let expected = vec![r#""µ\u003e\u2029""#; Json::PENDING_MAX].join(",");
        assert_eq!(json_compact(&names), format!("[{expected}]"));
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
