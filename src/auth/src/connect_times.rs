//! The times of day at which a user JWT allows connections (`times`, `times_location`).

use jiff::civil::Time;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use super::jwt::{Rights, Window};

/// When a connection that logs in at `now` must end: at `expires_at`, or earlier with its time
/// window. `None` is never. If several windows are open, the window that ends last counts. All
/// times are Unix seconds.
///
/// It may read the time zone database, so call it only for a token from a trusted issuer.
///
/// # Errors
/// No window is open, or the claims are invalid.
pub(super) fn expiry(
    rights: &Rights,
    expires_at: Option<i64>,
    now: i64,
) -> Result<Option<i64>, &'static str> {
    const OUTSIDE: &str = "it is outside of valid connect times";
    if rights.times.is_empty() {
        return Ok(expires_at);
    }
    let zone = match &*rights.times_location {
        "" => TimeZone::system(),
        name => ringmesh_base::zone::named(name).ok_or("its times_location is unknown")?,
    };
    let now = Timestamp::from_second(now).map_err(|_| OUTSIDE)?.to_zoned_datetime(zone);
    let mut latest = None;
    for window in &rights.times {
        let end = end_of(window, &now).map_err(|_| "its connect times are not HH:MM:SS")?;
        latest = latest.max(end);
    }
    let end = latest.ok_or(OUTSIDE)?;
    Ok(Some(expires_at.map_or(end, |at| at.min(end))))
}

/// The end of a window, if the window is open now. A window that starts after its end, such as
/// 22:00 to 06:00, spans midnight.
fn end_of(window: &Window, now: &ZonedDateTime) -> Result<Option<i64>, jiff::Error> {
    let parse = |text: &str| Time::strptime("%H:%M:%S", text);
    let start = parse(&window.start)?;
    let end = parse(&window.end)?;
    // The day on which the window ends. The cases are: whether today's start has passed, whether
    // today's end is still ahead, and whether the window spans midnight.
    let day = match (start <= now.time(), now.time() < end, start > end) {
        (true, true, _) | (_, true, true) => now.date(),
        (true, false, true) => now.date().tomorrow()?,
        (false, _, _) | (true, false, false) => return Ok(None),
    };
    Ok(Some(
        day.to_datetime(end).to_zoned_datetime(now.time_zone().clone())?.timestamp().as_second(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3600;

    /// The expiry of a login at an hour of 1970-01-01 UTC, in hours.
    fn end(windows: &[(&str, &str)], zone: &str, hour: i64) -> Result<i64, &'static str> {
        let window = |(start, end): &(&str, &str)| Window {
            start: format!("{start}:00:00"),
            end: format!("{end}:00:00"),
        };
        let times = windows.iter().map(window).collect();
        let rights = Rights { times, times_location: zone.into(), ..Rights::default() };
        expiry(&rights, Some(30 * HOUR), hour * HOUR).map(|at| at.unwrap() / HOUR)
    }

    #[test]
    fn a_session_ends_with_the_longest_open_window() {
        for (windows, hour, expected) in [
            (&[][..], 5, Some(30)),
            (&[("08", "17")], 8, Some(17)),
            (&[("08", "17")], 7, None),
            (&[("08", "17")], 17, None),
            (&[("08", "17"), ("09", "20"), ("12", "23")], 10, Some(20)),
            (&[("22", "04")], 23, Some(28)),
            (&[("22", "04")], 3, Some(4)),
            (&[("22", "04")], 12, None),
            (&[("22", "09")], 23, Some(30)),
            (&[("08", "08")], 8, None),
            (&[("08", "17"), ("x", "25")], 9, None),
        ] {
            assert_eq!(end(windows, "UTC", hour).ok(), expected, "{windows:?} at {hour}");
        }
    }

    #[test]
    fn windows_are_in_the_time_zone_of_the_token() {
        assert!(end(&[("00", "23")], "Nowhere/Unknown", 1).is_err());
        if TimeZone::get("Asia/Tokyo").is_ok() {
            assert_eq!(end(&[("08", "17")], "Asia/Tokyo", 1), Ok(8));
        }
    }
}
