//! Six-field cron expressions: second, minute, hour, day of month, month and day of week.

use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};
use ringmesh_ring::WallTime;

/// A parsed expression and its time zone.
#[derive(Clone, Debug)]
pub(crate) struct Cron {
    second: Field,
    minute: Field,
    hour: Field,
    day: Field,
    month: Field,
    weekday: Field,
    zone: TimeZone,
}

/// The values that a field matches, as a bit set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Field {
    bits: u64,
    /// The field is an unrestricted `*` or `?`.
    is_wildcard: bool,
}

/// The search horizon. An expression without a match in this many days is rejected.
const DAYS_MAX: usize = 5 * 366;
/// Time zone transitions to search across.
const TRANSITIONS_MAX: usize = 32;

const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

impl Cron {
    pub(crate) fn parse(pattern: &str, zone: TimeZone) -> Option<Self> {
        let pattern = match pattern {
            "@yearly" | "@annually" => "0 0 0 1 1 *",
            "@monthly" => "0 0 0 1 * *",
            "@weekly" => "0 0 0 * * 0",
            "@daily" | "@midnight" => "0 0 0 * * *",
            "@hourly" => "0 0 * * * *",
            other => other,
        };
        let fields: Vec<&str> = pattern.split_ascii_whitespace().collect();
        let [second, minute, hour, day, month, weekday] = fields[..] else { return None };
        Some(Self {
            second: Field::parse(second, 0, 59, &[])?,
            minute: Field::parse(minute, 0, 59, &[])?,
            hour: Field::parse(hour, 0, 23, &[])?,
            day: Field::parse(day, 1, 31, &[])?,
            month: Field::parse(month, 1, 12, &MONTHS)?,
            weekday: Field::parse(weekday, 0, 6, &WEEKDAYS)?,
            zone,
        })
    }

    /// The first match after `after`; `None` if it is beyond the horizon.
    pub(crate) fn next(&self, after: WallTime) -> Option<WallTime> {
        let after =
            Timestamp::from_second(i64::try_from(after.since_epoch().as_secs()).ok()?).ok()?;
        let mut from = after.checked_add(1.second()).ok()?;
        for _ in 0..TRANSITIONS_MAX {
            // Search one UTC offset at a time, since a DST transition skips or repeats local times.
            // `next` assumes that the offset at `from` stays in force. If the offset changes first,
            // `next` is wrong, and we search again from the change. So 02:30 has no match on a
            // night that skips from 02:00 to 03:00, and two on a night that repeats that hour.
            let offset = self.zone.to_offset(from);
            let next = offset.to_timestamp(self.time_from(offset.to_datetime(from))?).ok()?;
            let change = self.zone.following(from).next().map(|change| change.timestamp());
            match change.filter(|change| *change <= next) {
                Some(change) => from = change,
                None => {
                    return u64::try_from(next.as_nanosecond()).ok().map(WallTime::from_unix_nanos);
                }
            }
        }
        None
    }

    /// The first matching civil time at or after `from`.
    fn time_from(&self, from: DateTime) -> Option<DateTime> {
        let mut day = from.date();
        for _ in 0..DAYS_MAX {
            if self.is_day(day) {
                let from = if day == from.date() { from } else { day.at(0, 0, 0, 0) };
                if let Some(time) = self.time_of(from) {
                    return Some(time);
                }
            }
            day = day.tomorrow().ok()?;
        }
        None
    }

    fn is_day(&self, day: Date) -> bool {
        let in_month = self.day.has(day.day());
        let in_week = self.weekday.has(day.weekday().to_sunday_zero_offset());
        // As in standard cron, if both day fields are restricted, either may match: day `13` with
        // weekday `fri` means every 13th and every Friday.
        let is_both = self.day.is_wildcard || self.weekday.is_wildcard;
        let matches_day = if is_both { in_month && in_week } else { in_month || in_week };
        self.month.has(day.month()) && matches_day
    }

    /// The first match at or after `from` on the same day.
    fn time_of(&self, from: DateTime) -> Option<DateTime> {
        let (day, now) = (from.date(), from.time());
        for hour in self.hour.at_least(now.hour()) {
            let minute = if hour == now.hour() { now.minute() } else { 0 };
            for minute in self.minute.at_least(minute) {
                let is_now = (hour, minute) == (now.hour(), now.minute());
                let second = if is_now { now.second() } else { 0 };
                if let Some(second) = self.second.at_least(second).next() {
                    return Some(day.at(hour, minute, second, 0));
                }
            }
        }
        None
    }
}

impl Field {
    /// Parses a list of values and ranges, such as `1,10-20,*/15`. `names` are the words for the
    /// values from `min` upwards.
    fn parse(text: &str, min: u8, max: u8, names: &[&str]) -> Option<Self> {
        let mut field = Self::default();
        for range in text.split(',').filter(|range| !range.is_empty()) {
            let (range, step) = match range.split_once('/') {
                Some((range, step)) => (range, Some(step.parse::<u8>().ok()?)),
                None => (range, None),
            };
            let number = |text: &str| {
                let name = names.iter().position(|name| text.eq_ignore_ascii_case(name));
                let named =
                    name.and_then(|index| u8::try_from(index).ok()).map(|index| index + min);
                named.or_else(|| text.parse().ok())
            };
            let is_wildcard = matches!(range, "*" | "?");
            let (first, last) = match range.split_once('-') {
                _ if is_wildcard => (min, max),
                Some((first, last)) => (number(first)?, number(last)?),
                // `5/15` means every 15th value from 5 on.
                None if step.is_some() => (number(range)?, max),
                None => (number(range)?, number(range)?),
            };
            if first < min || last > max || first > last || step == Some(0) {
                return None;
            }
            let step = step.unwrap_or(1);
            (first..=last).step_by(step.into()).for_each(|number| field.bits |= 1 << number);
            field.is_wildcard |= is_wildcard && step == 1;
        }
        Some(field)
    }

    const fn has(self, number: i8) -> bool {
        self.bits & (1 << number) != 0
    }

    /// The matching values from `first` upwards.
    fn at_least(self, first: i8) -> impl Iterator<Item = i8> {
        (first..60).filter(move |number| self.has(*number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(pattern: &str, zone: &str, after: &str) -> Option<String> {
        let cron = Cron::parse(pattern, TimeZone::get(zone).unwrap())?;
        let after: Timestamp = after.parse().unwrap();
        let next = cron.next(crate::json::Stamp::from(after).0)?;
        Some(Timestamp::from_nanosecond(next.unix_nanos().into()).unwrap().to_string())
    }

    #[test]
    fn expressions_yield_their_next_match() {
        let check = |pattern: &str, zone: &str, expected: &str| {
            let found = next(pattern, zone, "2026-12-18T17:30:15.5Z");
            assert_eq!(found.as_deref(), Some(expected), "{pattern} in {zone}");
        };
        check("* * * * * *", "UTC", "2026-12-18T17:30:16Z");
        check("*/10 * * * * *", "UTC", "2026-12-18T17:30:20Z");
        check("0 0 9-17/4 * * *", "UTC", "2026-12-19T09:00:00Z");
        check("0 30 17 * * *", "UTC", "2026-12-19T17:30:00Z");
        check("@hourly", "UTC", "2026-12-18T18:00:00Z");
        check("@daily", "America/New_York", "2026-12-19T05:00:00Z");
        check("@weekly", "UTC", "2026-12-20T00:00:00Z");
        check("@monthly", "UTC", "2027-01-01T00:00:00Z");
        check("@yearly", "UTC", "2027-01-01T00:00:00Z");
        check("0 0 0 29 feb ?", "UTC", "2028-02-29T00:00:00Z");
        check("0 0 0 25 12 mon", "UTC", "2026-12-21T00:00:00Z");
        check("5,7 1 0 * * Tue-Wed", "UTC", "2026-12-22T00:01:05Z");
    }

    #[test]
    fn dst_transitions_skip_or_repeat_a_match() {
        let zone = "Europe/Berlin";
        let found = next("0 30 2 * * *", zone, "2026-03-28T12:00:00Z");
        assert_eq!(found.as_deref(), Some("2026-03-30T00:30:00Z"));
        let found = next("0 30 2 * * *", zone, "2026-10-25T00:10:00Z");
        assert_eq!(found.as_deref(), Some("2026-10-25T00:30:00Z"));
        let found = next("0 30 2 * * *", zone, "2026-10-25T01:10:00Z");
        assert_eq!(found.as_deref(), Some("2026-10-25T01:30:00Z"));
        let found = next("0 30 2 * * *", zone, "2026-10-25T00:30:00Z");
        assert_eq!(found.as_deref(), Some("2026-10-25T01:30:00Z"));
        let found = next("0 */10 * * * *", zone, "2026-10-25T00:50:00Z");
        assert_eq!(found.as_deref(), Some("2026-10-25T01:00:00Z"));
    }

    #[test]
    fn invalid_expressions_are_rejected() {
        for pattern in [
            "",
            "* * * * *",
            "60 * * * * *",
            "* * 24 * * *",
            "* * * 0 * *",
            "* * * * 13 *",
            "* * * * * 7",
            "5-1 * * * * *",
            "1-2-3 * * * * *",
            "*/0 * * * * *",
            "x * * * * *",
            "@never",
        ] {
            assert!(Cron::parse(pattern, TimeZone::UTC).is_none(), "{pattern}");
        }
        let never = Cron::parse("0 0 0 31 2 *", TimeZone::UTC).unwrap();
        assert_eq!(never.next(WallTime::UNIX_EPOCH), None);
    }
}
