//! Measures how much the thread of an event loop has worked, for monitoring.
//!
//! Most of the work for a message is done in the kernel, partly in the same system call that then
//! sleeps. A clock around the thread's own code would miss that work, so this module reads the
//! thread's CPU time instead. The CPU time also includes busy polling, which is only waiting, and
//! is subtracted. A thread that has used 10 ms of CPU time, and has polled in vain for 7 ms of
//! them, has worked for 3 ms.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::Time;

/// Reading the CPU time takes a system call, so it is done at most this often.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// The CPU time of the calling thread, less the time that it has polled in vain.
#[derive(Debug, Default)]
pub(crate) struct BusyTime {
    total: Duration,
    sample_at: Time,
    /// The thread's CPU time at the last sample.
    cpu_time: Duration,
    /// The time of polling since the last sample.
    polled: Duration,
}

impl BusyTime {
    /// The total as of the last sample.
    pub(crate) const fn total(&self) -> Duration {
        self.total
    }

    /// Records polling that found nothing.
    pub(crate) fn add_polling(&mut self, span: Duration) {
        self.polled += span;
    }

    /// Takes a sample if one is due.
    pub(crate) fn end_turn(&mut self, now: Time) {
        if now >= self.sample_at {
            self.sample_at = now + SAMPLE_INTERVAL;
            self.record(thread_cpu_time());
        }
    }

    fn record(&mut self, cpu_time: Duration) {
        let used = cpu_time.saturating_sub(std::mem::replace(&mut self.cpu_time, cpu_time));
        // A thread that was preempted while it polled has polled for longer than it has run.
        self.total += used.saturating_sub(std::mem::take(&mut self.polled));
    }
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("CPU time is not negative")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_is_not_work() {
        let millis = Duration::from_millis;
        let mut busy = BusyTime::default();
        for (cpu_time, polled, total) in [(10, 0, 10), (20, 7, 13), (25, 50, 13), (30, 0, 18)] {
            busy.add_polling(millis(polled));
            busy.record(millis(cpu_time));
            assert_eq!(busy.total(), millis(total), "at {cpu_time} ms");
        }
    }
}
