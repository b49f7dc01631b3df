//! CPU affinity: gives a ring's thread a CPU of its own, and keeps other threads off it.
//!
//! A thread inherits the affinity of the one that starts it. A program therefore first [`avoid`]s
//! the dedicated CPUs, and each ring's thread then [dedicates](dedicate) one to itself. The
//! kernel's workers for such a ring run where its thread ran before.

use std::cell::Cell;
use std::io;

/// The number of CPUs that an affinity mask can name.
const CPUS_MAX: usize = 8 * size_of::<libc::cpu_set_t>();

thread_local! {
    /// The affinity that this thread had before it dedicated a CPU to itself.
    static SHARED: Cell<Option<libc::cpu_set_t>> = const { Cell::new(None) };
}

/// Removes `cpus` from the affinity of the calling thread.
///
/// # Errors
/// `EINVAL` if no CPU would remain.
pub fn avoid(cpus: &[usize]) -> io::Result<()> {
    let mut set = affinity()?;
    for cpu in cpus.iter().filter(|cpu| **cpu < CPUS_MAX) {
        // SAFETY: the index is within the set.
        unsafe { libc::CPU_CLR(*cpu, &mut set) };
    }
    set_affinity(&set)
}

/// Pins the calling thread to `cpu`. Call it once, before the thread creates its ring.
///
/// # Errors
/// `EINVAL` if the CPU does not exist, is offline, or is outside the process's cpuset.
pub fn dedicate(cpu: usize) -> io::Result<()> {
    let shared = affinity()?;
    set_affinity(&only(cpu))?;
    SHARED.set(Some(shared));
    Ok(())
}

/// The CPUs for the helpers of the calling thread, if it has a dedicated one.
pub(crate) fn shared() -> Option<libc::cpu_set_t> {
    SHARED.get()
}

/// The set of one CPU; empty if a mask cannot name it.
fn only(cpu: usize) -> libc::cpu_set_t {
    let mut set = empty();
    if cpu < CPUS_MAX {
        // SAFETY: the index is within the set.
        unsafe { libc::CPU_SET(cpu, &mut set) };
    }
    set
}

const fn empty() -> libc::cpu_set_t {
    // SAFETY: all zeros is the empty set.
    unsafe { std::mem::zeroed() }
}

fn affinity() -> io::Result<libc::cpu_set_t> {
    let mut set = empty();
    // SAFETY: the set has the given size and outlives the call.
    match unsafe { libc::sched_getaffinity(0, size_of_val(&set), &raw mut set) } {
        0 => Ok(set),
        _ => Err(io::Error::last_os_error()),
    }
}

fn set_affinity(set: &libc::cpu_set_t) -> io::Result<()> {
    // SAFETY: the set has the given size and outlives the call.
    match unsafe { libc::sched_setaffinity(0, size_of_val(set), set) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
