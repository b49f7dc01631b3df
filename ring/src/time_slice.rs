//! Shortens the time slice of a ring's thread, so that the thread runs soon after it wakes.
//!
//! The kernel lets a running thread finish its slice of a few milliseconds. If other programs use
//! 40 % of a CPU, a thread that wakes for a message therefore often waits that long. Since Linux
//! 6.12, any thread may ask for a shorter slice, and then preempts threads with longer slices. Its
//! weight stays the same, so it gets the CPU sooner, but no more of it.

use std::io;
use std::time::Duration;

/// The shortest slice that the kernel grants.
const SLICE_NANOS: u64 = 100_000;

/// Why a thread keeps its usual slice.
#[derive(Debug)]
pub enum Unchanged {
    /// The kernel is older than Linux 6.12.
    Unsupported,
    /// The operator has chosen a policy other than `SCHED_OTHER`. A real-time thread has no such
    /// slice, and a batch or idle thread is not meant to preempt others.
    Policy,
    /// A system call has failed, usually because of a seccomp filter.
    Refused(io::Error),
}

/// Asks for a short slice for the calling thread, and returns the slice that is then in effect. The
/// thread keeps its policy, its nice value and its flags.
///
/// Threads that the caller starts later inherit the slice, and so do the kernel's workers for the
/// caller's io_uring. `SCHED_FLAG_RESET_ON_FORK` would prevent that, but would also take a negative
/// nice value from those threads.
///
/// # Errors
/// The reason why nothing has changed.
pub fn shorten() -> Result<Duration, Unchanged> {
    let usual = attributes().map_err(Unchanged::Refused)?;
    if usual.sched_policy != libc::SCHED_OTHER.cast_unsigned() {
        return Err(Unchanged::Policy);
    }
    // An older kernel reports no slice. It would accept the request, and ignore it.
    if usual.sched_runtime == 0 {
        return Err(Unchanged::Unsupported);
    }
    set_attributes(libc::sched_attr { sched_runtime: SLICE_NANOS, ..usual })
        .map_err(Unchanged::Refused)?;
    Ok(Duration::from_nanos(attributes().map_err(Unchanged::Refused)?.sched_runtime))
}

/// Gives the calling thread the kernel's usual slice again, if it has the short slice.
pub(crate) fn restore() {
    if let Ok(short) = attributes()
        && short.sched_policy == libc::SCHED_OTHER.cast_unsigned()
        && short.sched_runtime == SLICE_NANOS
    {
        // After a failure, the thread only goes on waking sooner than it needs to.
        crate::hint(set_attributes(libc::sched_attr { sched_runtime: 0, ..short }));
    }
}

fn set_attributes(attributes: libc::sched_attr) -> io::Result<()> {
    assert!(attributes.size as usize <= size_of_val(&attributes));
    // SAFETY: the kernel reads `attributes.size` bytes, which the structure has.
    match unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn attributes() -> io::Result<libc::sched_attr> {
    // SAFETY: all zeros is a valid value of this C structure.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of_val(&attributes);
    // SAFETY: the kernel writes at most `size` bytes to `attributes`, which outlives the call.
    match unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) } {
        0 => Ok(attributes),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_gets_its_usual_slice_back() {
        let usual = attributes().unwrap().sched_runtime;
        let _ = shorten();
        restore();
        assert_eq!(attributes().unwrap().sched_runtime, usual);
    }
}
