//! Busy polling: how long a ring (the I/O backend of one thread) spins before it sleeps.
//!
//! Sleeping and waking cost more than processing a small message, so polling lowers latency. It
//! also takes CPU time from whatever shares the core or the CPU quota, and only the operator knows
//! whether there is any to spare. A ring therefore polls for input only when it is told to.
//!
//! A small write to the page cache is different: its completion is certain to come, and usually
//! within the CPU time that a sleep and a wake-up would take. Every ring polls for that.

use std::time::Duration;

use crate::{Completion, FileOutcome, Outcome, Time};

/// How long a ring polls for a small write. A thread on an idle CPU takes about half of this to
/// wake up and make the write.
const WRITE_WINDOW: Duration = Duration::from_micros(25);
/// The most writes in a row for which a ring does not poll, after polling has failed repeatedly.
const SKIPPED_WRITES_MAX: u16 = 63;

/// Whether a waiting ring polls before it sleeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BusyPoll {
    /// Sleeps at once.
    #[default]
    Off,
    /// Never sleeps. For a dedicated core.
    Always,
    /// Polls this long after the last arrival: received data, or a wakeup from another thread.
    For(Duration),
}

/// Applies a ring's [`BusyPoll`] mode.
#[derive(Debug)]
pub(crate) struct PollPolicy {
    mode: BusyPoll,
    last_arrival: Time,
    /// When the window of the small write in flight ends.
    write_due: Option<Time>,
    /// For how many more small writes the ring does not poll, and what that count started from.
    ///
    /// If the pool's thread needs the ring's own CPU, as in a container with one core, polling
    /// only delays the write. So each window that a write misses doubles the writes to skip, and
    /// each that it meets takes an eighth off. Polling thus fades out if over a sixth of it fails.
    skipped_writes: u16,
    backoff: u16,
}

impl PollPolicy {
    pub(crate) const fn new(mode: BusyPoll) -> Self {
        Self { mode, last_arrival: Time::ZERO, write_due: None, skipped_writes: 0, backoff: 0 }
    }

    /// Records that a [small write](crate::FileOp::is_small_buffered_write) has gone to the pool.
    pub(crate) fn on_small_write(&mut self, now: Time) {
        match self.skipped_writes.checked_sub(1) {
            Some(left) => self.skipped_writes = left,
            None => self.write_due = Some(now + WRITE_WINDOW),
        }
    }

    /// Records the completions of one iteration of the event loop. `rung` is whether another thread
    /// has woken the ring through its doorbell.
    pub(crate) fn end_turn(&mut self, now: Time, rung: bool, done: &[Completion]) {
        let is_data =
            |completion: &Completion| matches!(completion.outcome, Outcome::Received { .. });
        if rung || done.iter().any(is_data) {
            self.last_arrival = now;
        }
        let is_write = |completion: &Completion| {
            matches!(completion.outcome, Outcome::File(FileOutcome::Written { .. }))
        };
        if self.write_due.take_if(|due| *due <= now).is_some() {
            self.backoff = (2 * self.backoff + 3).min(SKIPPED_WRITES_MAX);
            self.skipped_writes = self.backoff;
        } else if self.write_due.take_if(|_| done.iter().any(is_write)).is_some() {
            self.backoff = self.backoff * 7 / 8;
        }
    }

    /// When to stop polling, or `None` not to poll.
    pub(crate) fn poll_until(&self, now: Time) -> Option<Time> {
        let input_due = match self.mode {
            BusyPoll::Off => None,
            BusyPoll::Always => Some(Time::MAX),
            BusyPoll::For(window) => Some(self.last_arrival + window),
        };
        input_due.max(self.write_due).filter(|end| *end > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::Pages;
    use crate::{RecvBuffer, Token};

    fn at(micros: u64) -> Time {
        Time::from_nanos(micros * 1000)
    }

    fn completed(outcome: Outcome) -> [Completion; 1] {
        [Completion { token: Token::new(1, 1), outcome }]
    }

    fn received() -> [Completion; 1] {
        completed(Outcome::Received { bytes: RecvBuffer::own(vec![b'x'; 100], None) })
    }

    #[test]
    fn by_default_no_rate_of_arrivals_starts_polling() {
        let mut policy = PollPolicy::new(BusyPoll::default());
        for micros in 0..100 {
            policy.end_turn(at(micros), true, &received());
            assert_eq!(policy.poll_until(at(micros)), None);
        }
    }

    /// Makes a write that takes `micros`, and returns whether the ring has polled for it.
    fn write(policy: &mut PollPolicy, start: u64, micros: u64) -> bool {
        policy.on_small_write(at(start));
        let has_polled = policy.poll_until(at(start)).is_some();
        let outcome = FileOutcome::Written { bytes: Pages::default(), result: Ok(()) };
        policy.end_turn(at(start + micros), true, &completed(Outcome::File(outcome)));
        assert_eq!(policy.poll_until(at(start + micros)), None);
        has_polled
    }

    #[test]
    fn a_hung_write_is_polled_for_only_within_its_window() {
        let mut policy = PollPolicy::new(BusyPoll::Off);
        policy.on_small_write(at(100));
        policy.end_turn(at(105), true, &received());
        assert_eq!(policy.poll_until(at(105)), Some(at(100) + WRITE_WINDOW));
        assert_eq!(policy.poll_until(at(100) + WRITE_WINDOW), None);
    }

    #[test]
    fn slow_writes_are_rarely_polled_for_until_they_are_fast_again() {
        let mut policy = PollPolicy::new(BusyPoll::Off);
        let mut polls = |range: std::ops::Range<u64>, micros| {
            range.filter(|number| write(&mut policy, number * 100, micros)).count()
        };
        assert_eq!(polls(0..100, 10), 100);
        assert!(polls(100..1100, 50) < 25);
        polls(1100..1700, 10);
        assert_eq!(polls(1700..1800, 10), 100);
    }

    #[test]
    fn polling_fades_out_if_every_third_write_misses_its_window() {
        let (mut policy, mut polls) = (PollPolicy::new(BusyPoll::Off), 0);
        for number in 0..3000 {
            let micros = if polls % 3 == 0 { 50 } else { 10 };
            polls += u32::from(write(&mut policy, number * 100, micros));
        }
        assert!(polls < 200, "{polls}");
    }

    #[test]
    fn a_window_counts_from_the_last_data_or_doorbell() {
        let mut policy = PollPolicy::new(BusyPoll::For(Duration::from_micros(50)));
        policy.end_turn(at(100), false, &received());
        policy.end_turn(at(110), false, &completed(Outcome::AcceptEnded { error: None }));
        assert_eq!(policy.poll_until(at(120)), Some(at(150)));
        assert_eq!(policy.poll_until(at(150)), None);
        policy.end_turn(at(200), true, &[]);
        assert_eq!(policy.poll_until(at(200)), Some(at(250)));
    }
}
