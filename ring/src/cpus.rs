//! CPU affinity: gives the thread of a ring (one event loop's I/O backend) a CPU of its own, and
//! keeps other threads off that CPU.
//!
//! A thread inherits the affinity of the one that starts it. A program therefore first [`avoid`]s
//! the dedicated CPUs, and each ring's thread then [dedicates](dedicate) one to itself. The
//! kernel's workers for such a ring run where its thread ran before.

use std::cell::Cell;
use std::io;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

thread_local! {
    /// The affinity that this thread had before it dedicated a CPU to itself.
    #[expect(clippy::disallowed_types, reason = "it describes the thread, and no engine reads it")]
    static SHARED: Cell<Option<CpuSet>> = const { Cell::new(None) };
}

/// Removes `cpus` from the affinity of the calling thread.
///
/// # Errors
/// `EINVAL` if no CPU would remain.
pub fn avoid(cpus: &[usize]) -> io::Result<()> {
    let mut set = sched_getaffinity(None)?;
    for cpu in cpus.iter().filter(|cpu| **cpu < CpuSet::MAX_CPU) {
        set.unset(*cpu);
    }
    Ok(sched_setaffinity(None, &set)?)
}

/// Pins the calling thread to `cpu`. Call it once, before the thread creates its ring.
///
/// # Errors
/// `EINVAL` if the CPU does not exist, is offline, or is outside the process's cpuset.
pub fn dedicate(cpu: usize) -> io::Result<()> {
    let shared = sched_getaffinity(None)?;
    let mut only = CpuSet::new();
    if cpu < CpuSet::MAX_CPU {
        only.set(cpu);
    }
    sched_setaffinity(None, &only)?;
    SHARED.set(Some(shared));
    Ok(())
}

/// The CPUs on which the calling thread could run before it dedicated one to itself. io_uring's
/// kernel workers run there. `None` if the thread has no dedicated CPU.
pub(crate) fn shared() -> Option<libc::cpu_set_t> {
    let shared = SHARED.get()?;
    // SAFETY: all zeros is the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for cpu in (0..CpuSet::MAX_CPU).filter(|cpu| shared.is_set(*cpu)) {
        // SAFETY: the index is within the set.
        unsafe { libc::CPU_SET(cpu, &mut set) };
    }
    Some(set)
}
