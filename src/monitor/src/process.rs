//! Process statistics: resident memory, CPU time, core count and disk space.

use std::fs;
use std::path::Path;
use std::time::Duration;

use ringmesh_ring::Time;

/// Measures CPU usage between samples.
#[derive(Debug, Default)]
pub struct ProcessMeter {
    last_sample: Option<Sample>,
    cpu_percent: f64,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Time,
    busy: Duration,
}

impl ProcessMeter {
    /// CPU usage since the previous sample (initially since `start`), in percent of one core.
    /// Samples at most once per second.
    pub fn cpu_percent(&mut self, start: Time, now: Time) -> f64 {
        let before = self.last_sample.unwrap_or(Sample { at: start, busy: Duration::ZERO });
        let span = now.since(before.at);
        if self.last_sample.is_none() || span >= SAMPLE_INTERVAL_MIN {
            let busy = cpu_time().unwrap_or(before.busy);
            self.cpu_percent = percent(busy.saturating_sub(before.busy), span);
            self.last_sample = Some(Sample { at: now, busy });
        }
        self.cpu_percent
    }
}

/// A percentage with one decimal place, as in nats-server.
fn percent(busy: Duration, span: Duration) -> f64 {
    if span.is_zero() {
        return 0.0;
    }
    (busy.as_secs_f64() / span.as_secs_f64() * 1000.0).round() / 10.0
}

/// The resident set size in bytes; zero if `/proc` is unavailable.
#[must_use]
pub fn resident_bytes() -> u64 {
    let pages = fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

/// Cores that the process may use.
#[must_use]
pub fn cores() -> u64 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64)
}

/// The space on a file system.
pub(super) struct Volume {
    pub(super) free_bytes: u64,
    pub(super) size_bytes: u64,
}

/// The volume of a directory, or of its closest ancestor that exists.
pub(super) fn volume(directory: &str) -> Option<Volume> {
    let stats = Path::new(directory).ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
    Some(Volume {
        free_bytes: stats.f_bavail * stats.f_frsize,
        size_bytes: stats.f_blocks * stats.f_frsize,
    })
}

/// The user and system CPU time of the process.
fn cpu_time() -> Option<Duration> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The parenthesized command name may contain anything, so parse from the last `)`.
    let (_, after_name) = stat.rsplit_once(')')?;
    // `utime` and `stime` are fields 14 and 15 in proc(5), and `after_name` starts at field 3.
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let ticks = fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?;
    Some(Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second()))
}

/// CPU time has a resolution of several milliseconds, so shorter intervals are too noisy.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_statistics_are_available() {
        assert!(resident_bytes() > 1_000_000);
        assert!(cores() > 0);
        assert!(cpu_time().is_some());
    }

    #[test]
    fn cpu_usage_is_a_percentage_of_one_core() {
        assert_eq!(percent(Duration::from_millis(505), Duration::from_secs(2)), 25.3);
        assert_eq!(percent(Duration::from_secs(1), Duration::ZERO), 0.0);
    }

    #[test]
    fn cpu_usage_is_cached_for_a_second() {
        let mut meter = ProcessMeter::default();
        let at = Time::from_nanos(2_000_000_000);
        let first = meter.cpu_percent(Time::ZERO, at);
        assert_eq!(meter.cpu_percent(Time::ZERO, at + Duration::from_millis(999)), first);
    }
}
