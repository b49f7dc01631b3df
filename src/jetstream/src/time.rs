//! Conversions between JetStream's two kinds of time and the integers in stored and wire formats.
//!
//! A deadline is a [`Time`] on the monotonic clock, computed from
//! [`Core::now`](crate::core::Core::now). Anything that is stored or reported is a date: a
//! [`WallTime`], computed from [`Core::date`](crate::core::Core::date). Keeping them apart means
//! that a step of the wall clock cannot stretch a timeout. Plain nanoseconds appear only where a
//! format prescribes them: in configurations, in the storage engine's records and in nats-server's
//! files.

use std::time::Duration;

use ringmesh_ring::{Clocks, Time, WallTime};
use ringmesh_storage::Meta;

/// One second in a format that counts nanoseconds.
pub(crate) const SECOND: u64 = 1_000_000_000;

/// The timestamp of a stored message.
pub(crate) const fn stored_at(meta: &Meta) -> WallTime {
    WallTime::from_unix_nanos(meta.time)
}

/// A duration of a validated configuration, which is never negative.
pub(crate) const fn span(nanos: i64) -> Duration {
    Duration::from_nanos(nanos.unsigned_abs())
}

/// A duration in nanoseconds. It saturates after 584 years.
pub(crate) fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

/// The monotonic time of a past event that was recorded with `date`.
///
/// The server that recorded the event may have a clock that is ahead, so the result is capped at
/// now. A wait of 30 seconds that began with the event thus ends in 30 seconds at the latest.
pub(crate) fn past_time_at(clocks: Clocks, date: WallTime) -> Time {
    clocks.time_at(date).min(clocks.now)
}

/// Encodes a date as nanoseconds since the Unix epoch, for `#[serde(with = "unix_nanos")]`. There
/// is no counterpart for a [`Time`], which must never be stored.
pub(crate) mod unix_nanos {
    use ringmesh_ring::WallTime;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(date: &WallTime, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(date.unix_nanos())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<WallTime, D::Error> {
        u64::deserialize(from).map(WallTime::from_unix_nanos)
    }
}

/// Parses a duration in Go's notation; `None` if it is malformed or negative.
pub(crate) fn duration(text: &str) -> Option<Duration> {
    let nanos = ringmesh_base::duration::parse(text).ok()?;
    u64::try_from(nanos).ok().map(Duration::from_nanos)
}
