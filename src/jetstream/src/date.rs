//! Dates that clients choose.
//!
//! Applications use the ends of the calendar: a reader without a saved position starts at
//! 1970-01-01, and an operator pauses a consumer until 9999-12-31. A [`WallTime`] covers only the
//! years 1970 to 2554. A [`Date`] therefore keeps what the client has sent, so that a tool which
//! compares configurations reads back the same date, and saturates only when it is compared.

use std::fmt;
use std::str::FromStr;

use jiff::SignedDuration;
use jiff::civil::{DateTime, date};
use jiff::fmt::temporal::Pieces;
use ringmesh_ring::WallTime;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An RFC 3339 date of the years 0 to 9999, in UTC. The default is Go's zero time, which clients
/// send for a date that is not set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Date(DateTime);

/// A text that is not an RFC 3339 date. The message is nats-server's.
#[derive(Debug, thiserror::Error)]
#[error("parsing time \"{0}\" as \"2006-01-02T15:04:05Z07:00\"")]
pub(crate) struct InvalidDate(String);

impl Date {
    /// The nearest date that the wall clock can show.
    pub(crate) fn wall(self) -> WallTime {
        let nanos = self.0.duration_since(UNIX_EPOCH).as_nanos();
        WallTime::from_unix_nanos(u64::try_from(nanos.max(0)).unwrap_or(u64::MAX))
    }

    /// The nanoseconds from `now` until this date. They saturate after 292 years, because clients
    /// reject a response with a duration that does not fit a signed 64-bit integer.
    pub(crate) fn nanos_after(self, now: WallTime) -> i64 {
        i64::try_from(self.wall().since(now).as_nanos()).unwrap_or(i64::MAX)
    }
}

impl Default for Date {
    fn default() -> Self {
        Self(date(1, 1, 1).at(0, 0, 0, 0))
    }
}

impl From<WallTime> for Date {
    fn from(time: WallTime) -> Self {
        Self(UNIX_EPOCH.saturating_add(time.since_epoch()))
    }
}

impl FromStr for Date {
    type Err = InvalidDate;

    /// A `jiff::Timestamp` cannot be used here: its range ends a day before the year 9999 does.
    fn from_str(text: &str) -> Result<Self, InvalidDate> {
        let parse = || {
            let pieces = Pieces::parse(text).ok()?;
            let offset = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
            Some(pieces.date().to_datetime(pieces.time()?).saturating_sub(offset).max(EARLIEST))
        };
        parse().map(Self).ok_or_else(|| InvalidDate(text.to_owned()))
    }
}

impl fmt::Display for Date {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}Z", self.0)
    }
}

impl Serialize for Date {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Date {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

const UNIX_EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);
/// RFC 3339 has no negative years.
const EARLIEST: DateTime = date(0, 1, 1).at(0, 0, 0, 0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_is_kept_and_its_wall_time_saturates() {
        for (text, shown, nanos) in [
            ("0000-01-01T00:00:00+01:00", Some("0000-01-01T00:00:00Z"), 0),
            ("0001-01-01T00:00:00Z", None, 0),
            ("1969-12-31T23:59:59Z", None, 0),
            ("1970-01-01T00:00:00Z", None, 0),
            ("1970-01-01T01:00:01.500+01:00", Some("1970-01-01T00:00:01.5Z"), 1_500_000_000),
            ("9999-12-31T23:59:59Z", None, u64::MAX),
            ("9999-12-31T23:59:59-08:00", Some("9999-12-31T23:59:59.999999999Z"), u64::MAX),
        ] {
            let date: Date = text.parse().unwrap();
            assert_eq!(date.to_string(), shown.unwrap_or(text));
            assert_eq!(date.wall().unix_nanos(), nanos, "{text}");
        }
    }

    #[test]
    fn a_date_needs_a_time_and_an_offset() {
        for text in ["", "2030-01-01", "2030-01-01T00:00:00", "10000-01-01T00:00:00Z"] {
            assert!(text.parse::<Date>().is_err(), "{text}");
        }
    }
}
