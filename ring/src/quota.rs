//! The cgroup CPU quota of this process.

use std::fs;
use std::path::Path;

/// The CPU quota in CPUs, or `None` if unlimited.
#[must_use]
pub fn cpu_quota() -> Option<f64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    groups.lines().filter_map(quota_of).reduce(f64::min)
}

/// The smallest quota of the cgroup in one line of `/proc/self/cgroup` and of its ancestors. A
/// container often sees its own cgroup as the root.
fn quota_of(line: &str) -> Option<f64> {
    let (_hierarchy, rest) = line.split_once(':')?;
    let (controllers, group) = rest.split_once(':')?;
    let is_v1 = controllers.split(',').any(|name| name == "cpu");
    if !controllers.is_empty() && !is_v1 {
        return None;
    }
    let read = |path: String| fs::read_to_string(path).ok();
    let quota = |group: &Path| {
        let group = group.display().to_string();
        let group = group.trim_end_matches('/');
        if is_v1 {
            let root = format!("/sys/fs/cgroup/cpu{group}/cpu.cfs");
            let quota = read(format!("{root}_quota_us"))?;
            let period = read(format!("{root}_period_us"))?;
            return parse_quota(&format!("{quota} {period}"));
        }
        parse_quota(&read(format!("/sys/fs/cgroup{group}/cpu.max"))?)
    };
    Path::new(group).ancestors().filter_map(quota).reduce(f64::min)
}

/// Parses "quota period". A quota of `max` or -1 means unlimited.
fn parse_quota(text: &str) -> Option<f64> {
    let mut words = text.split_whitespace().map(str::parse::<f64>);
    let (Some(Ok(quota)), Some(Ok(period))) = (words.next(), words.next()) else { return None };
    (quota > 0.0 && period > 0.0).then(|| quota / period)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kernel_quota_formats() {
        for (text, expected) in [
            ("max 100000\n", None),
            ("-1\n 100000\n", None),
            ("100000 100000", Some(1.0)),
            ("50000\n 100000\n", Some(0.5)),
            ("200000 100000", Some(2.0)),
            ("", None),
        ] {
            assert_eq!(parse_quota(text), expected, "{text:?}");
        }
    }

    #[test]
    fn other_controllers_have_no_quota() {
        assert_eq!(quota_of("4:memory:/a"), None);
        assert_eq!(quota_of("nonsense"), None);
    }
}
