//! Time zones by the names that nats-server accepts in schedules and user JWTs.

use jiff::tz::TimeZone;

/// The zone of this name, if there is one.
///
/// As in Go, `UTC` and `Local`, the host's zone, exist on every host. Any other name is looked up
/// in the system's database, which a minimal container may lack.
#[must_use]
pub fn named(name: &str) -> Option<TimeZone> {
    match name {
        "UTC" => Some(TimeZone::UTC),
        "Local" => Some(TimeZone::system()),
        name => TimeZone::get(name).ok(),
    }
}
