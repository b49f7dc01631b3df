//! Time units. All times and durations in JetStream are in nanoseconds.
//!
//! Deadlines of intervals count from [`Core::now`](crate::core::Core::now), which is monotonic.
//! Whatever is stored or reported counts from [`Core::date`](crate::core::Core::date).

use ringmesh_ring::{Clocks, Time, WallTime};

/// One second.
pub(crate) const SECOND: u64 = 1_000_000_000;

/// The date of a monotonic time.
pub(crate) const fn date_at(clocks: Clocks, time: u64) -> u64 {
    clocks.wall_at(Time::from_nanos(time)).unix_nanos()
}

/// The monotonic time of a past event that was recorded with `date`. If the clock that recorded it
/// was ahead of this one, the result is now, so a wait that began then never exceeds its length.
pub(crate) fn past_time_at(clocks: Clocks, date: u64) -> u64 {
    clocks.time_at(WallTime::from_unix_nanos(date)).min(clocks.now).nanos()
}

/// Parses a Go-style duration into nanoseconds.
pub(crate) fn duration(text: &str) -> Option<u64> {
    let (mut rest, mut sum) = (text, 0.0_f64);
    if rest.is_empty() {
        return None;
    }
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, unit) = rest.split_at(digits);
        let (unit_len, nanos) = match unit.as_bytes() {
            [b'n', b's', ..] => (2, 1.0),
            [b'u', b's', ..] => (2, 1e3),
            [b'm', b's', ..] => (2, 1e6),
            [b's', ..] => (1, 1e9),
            [b'm', ..] => (1, 60e9),
            [b'h', ..] => (1, 3600e9),
            _ => return None,
        };
        sum += number.parse::<f64>().ok()? * nanos;
        rest = &unit[unit_len..];
    }
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is in range")]
    (0.0..1e19).contains(&sum).then_some(sum as u64)
}
