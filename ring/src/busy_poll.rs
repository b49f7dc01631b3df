//! Busy polling: how long a ring (the I/O backend of one thread) spins before it sleeps.
//!
//! Sleeping and waking cost more than processing a small message, so polling lowers latency. It
//! also takes CPU time from whatever shares the core or the CPU quota, and only the operator knows
//! whether there is any to spare. A ring therefore polls only when it is told to.

use std::time::Duration;

use crate::{Completion, Outcome, Time};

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
}

impl PollPolicy {
    pub(crate) const fn new(mode: BusyPoll) -> Self {
        Self { mode, last_arrival: Time::ZERO }
    }

    /// Records the completions of one iteration of the event loop. `rung` is whether another thread
    /// has woken the ring through its doorbell.
    pub(crate) fn end_turn(&mut self, now: Time, rung: bool, done: &[Completion]) {
        let is_data =
            |completion: &Completion| matches!(completion.outcome, Outcome::Received { .. });
        if rung || done.iter().any(is_data) {
            self.last_arrival = now;
        }
    }

    /// When to stop polling, or `None` not to poll.
    pub(crate) fn poll_until(&self, now: Time) -> Option<Time> {
        match self.mode {
            BusyPoll::Off => None,
            BusyPoll::Always => Some(Time::MAX),
            BusyPoll::For(window) => Some(self.last_arrival + window).filter(|end| *end > now),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
