//! Detects the memory available to the process.
//!
//! The defaults of several limits, such as `max_pending_total`, are shares of this amount. In a
//! container with 256 MiB on a host with 64 GiB, they must follow the 256 MiB, or the kernel would
//! kill the server before it reached them.

use rustix::system::sysinfo;

use super::options::MEMORY_BYTES_ASSUMED;

/// The minimum of physical memory and all enclosing cgroup limits.
#[must_use]
pub fn usable_bytes() -> u64 {
    let read = |path: &str| std::fs::read_to_string(path).ok();
    let machine = sysinfo();
    let machine = machine.totalram.checked_mul(u64::from(machine.mem_unit));
    let groups = read("/proc/self/cgroup").unwrap_or_default();
    let limits = groups.lines().flat_map(group_files).filter_map(|path| limit(&read(&path)?));
    limits.chain(machine).min().unwrap_or(MEMORY_BYTES_ASSUMED)
}

/// Parses a cgroup limit; `max` means unlimited.
fn limit(content: &str) -> Option<u64> {
    content.trim().parse().ok().filter(|bytes| *bytes > 0)
}

/// The files with the memory limits of the cgroup in a line of `/proc/self/cgroup`, and of all its
/// ancestors. The root is included, because a container often sees its own cgroup mounted there.
fn group_files(line: &str) -> Vec<String> {
    // A line is `id:controllers:path`. With cgroup v2 the list of controllers is empty, as in
    // `0::/a/b`. With v1 it names them, as in `4:memory:/a/b`.
    let mut fields = line.splitn(3, ':').skip(1);
    let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else {
        return Vec::new();
    };
    let (root, file) = match controllers {
        "" => ("/sys/fs/cgroup", "memory.max"),
        _ if controllers.split(',').any(|name| name == "memory") => {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
        }
        _ => return Vec::new(),
    };
    let ancestors = std::path::Path::new(group).ancestors();
    ancestors
        .map(|group| format!("{root}{}/{file}", group.display().to_string().trim_end_matches('/')))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_usable_memory() {
        assert!(usable_bytes() > 1 << 20);
    }

    #[test]
    fn ancestor_cgroups_limit_memory() {
        assert_eq!(
            group_files("0::/a/b"),
            [
                "/sys/fs/cgroup/a/b/memory.max",
                "/sys/fs/cgroup/a/memory.max",
                "/sys/fs/cgroup/memory.max"
            ]
        );
        assert_eq!(group_files("5:memory,cpu:/"), ["/sys/fs/cgroup/memory/memory.limit_in_bytes"]);
        assert!(group_files("4:pids:/a").is_empty());
        assert_eq!(limit("max\n"), None);
        assert_eq!(limit("1048576\n"), Some(1_048_576));
    }
}
