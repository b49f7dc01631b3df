//! Keeps the process's memory resident, so that a ring's thread does not wait for a page fault.

use std::{fs, io};

use rustix::mm::{MlockAllFlags, mlockall};

/// Locks every page of the process from its first use on, and faults in the first `prefault_bytes`
/// of each readable mapping: code, stacks, buffer pools and the start of the heap.
///
/// Populating whole mappings instead would make the gigabyte that an allocator merely reserves
/// resident.
///
/// # Errors
/// The mappings exceed `RLIMIT_MEMLOCK`, or `/proc` is not mounted.
pub fn lock_memory(prefault_bytes: usize) -> io::Result<()> {
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT)?;
    for (start, end) in fs::read_to_string("/proc/self/maps")?.lines().filter_map(readable_range) {
        // SAFETY: the kernel validates the range, and locking changes the contents of no memory.
        // Failure is harmless: the mapping may have been removed since, or be one of the kernel's.
        unsafe {
            libc::mlock(std::ptr::without_provenance(start), (end - start).min(prefault_bytes))
        };
    }
    Ok(())
}

/// The addresses in a line of `/proc/self/maps`, unless the mapping is a guard or a reservation.
fn readable_range(line: &str) -> Option<(usize, usize)> {
    let (range, permissions) = line.split_once(' ')?;
    if !permissions.starts_with('r') {
        return None;
    }
    let (start, end) = range.split_once('-')?;
    Some((usize::from_str_radix(start, 16).ok()?, usize::from_str_radix(end, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_readable_mappings_are_prefaulted() {
        assert_eq!(
            readable_range("1000-3000 r-xp 00000000 fe:00 7 /bin/x"),
            Some((0x1000, 0x3000))
        );
        assert_eq!(readable_range("3000-4000 ---p 00000000 00:00 0"), None);
    }
}
