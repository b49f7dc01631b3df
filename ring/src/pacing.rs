//! Keeps a background thread from holding a CPU that the thread of a ring, which runs an event loop
//! and serves clients, is waiting for.
//!
//! The kernel lets a running thread finish its time slice, which lasts milliseconds. A ring that
//! shares its CPU with a thread that copies a large file would stall that long. Such a thread
//! therefore works in short steps, and calls [`offer_cpu`] after each. A lower priority does not
//! help: it changes how often a thread runs, but not for how long.

#![expect(clippy::disallowed_methods, reason = "no outcome depends on these times")]

use std::cell::Cell;
use std::time::{Duration, Instant};

/// How long a background thread runs before it offers its CPU.
const RUN: Duration = Duration::from_micros(100);
/// A thread that had to wait for its CPU then runs for at least an eighth of that wait before it
/// offers the CPU again. Otherwise busy neighbours could starve it.
const SHARE_DIVISOR: u32 = 8;

thread_local! {
    /// When this thread offers its CPU next; `None` unless it is a background thread.
    #[expect(clippy::disallowed_types, reason = "only background threads set it")]
    static DUE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Marks the calling thread as a background thread that has just begun a piece of work.
pub fn begin_background_work() {
    DUE.set(Some(Instant::now() + RUN));
}

/// Lets waiting threads run, if this is a background thread that has been working for a while. It
/// does nothing on other threads, so code that a ring's thread also runs may call it.
pub fn offer_cpu() {
    let Some(due) = DUE.get() else { return };
    let offered_at = Instant::now();
    if offered_at >= due {
        std::thread::yield_now();
        let now = Instant::now();
        DUE.set(Some(now + run_after(now - offered_at)));
    }
}

fn run_after(wait: Duration) -> Duration {
    RUN.max(wait / SHARE_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_background_thread_offers_its_cpu() {
        offer_cpu();
        assert_eq!(DUE.get(), None);
        let overdue = Instant::now();
        DUE.set(Some(overdue));
        offer_cpu();
        assert!(DUE.get() > Some(overdue));
    }

    #[test]
    fn a_long_wait_earns_a_longer_run() {
        assert_eq!(run_after(Duration::ZERO), RUN);
        assert_eq!(run_after(Duration::from_millis(8)), Duration::from_millis(1));
    }
}
