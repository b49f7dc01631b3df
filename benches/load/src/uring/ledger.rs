//! Accounts for the operations of a run. It performs no I/O and reads no clock.
//!
//! Invariant: a run is complete only if every operation completed exactly once.

use super::Outcome;
use crate::error::Fault;
use crate::failover::Failover;
use crate::latency::Latencies;
use crate::modes::paced::Plan;
use crate::recorder::Recorder;
use std::collections::VecDeque;

/// The time from which an operation's latency and timeout count.
#[derive(Clone, Copy, Debug)]
pub(super) enum CountsFrom {
    /// An open loop: waiting to start is part of the latency.
    Due,
    /// A closed loop, which is behind its plan on purpose.
    Start,
}

pub(super) struct Ledger {
    plan: Plan,
    counts_from: CountsFrom,
    /// The oldest incomplete operation.
    floor: u64,
    /// For each started operation from `floor` on, the time that it counts from, until it
    /// completes.
    window: VecDeque<Option<u64>>,
    completed: u64,
    latencies: Vec<Recorder>,
    send_lag: Latencies,
}

impl Ledger {
    pub(super) fn new(plan: Plan, counts_from: CountsFrom, latencies: Vec<Recorder>) -> Self {
        Self {
            plan,
            counts_from,
            floor: 0,
            window: VecDeque::new(),
            completed: 0,
            latencies,
            send_lag: Latencies::new(),
        }
    }

    pub(super) fn start_at(&mut self, start_ns: u64) {
        self.plan = self.plan.starting_at(start_ns);
    }

    /// Starts the next operation, if it is due and the window is below `in_flight_max`.
    pub(super) fn poll_due(&mut self, now_ns: u64, in_flight_max: usize) -> Option<u64> {
        let number = self.sent();
        if number == self.plan.count || self.window.len() >= in_flight_max {
            return None;
        }
        let due_ns = self.plan.due_ns(number);
        let lag_ns = now_ns.checked_sub(due_ns)?;
        if self.is_recorded(number) {
            self.send_lag.record(lag_ns);
        }
        self.window.push_back(Some(match self.counts_from {
            CountsFrom::Due => due_ns,
            CountsFrom::Start => now_ns,
        }));
        Some(number)
    }

    /// Records the operation's latency.
    ///
    /// # Errors
    /// [`Fault::Disordered`] if it has already completed or was never started.
    pub(super) fn complete(&mut self, number: u64, kind: usize, now_ns: u64) -> Result<(), Fault> {
        let index = number.checked_sub(self.floor).and_then(|index| usize::try_from(index).ok());
        let since_ns = index.and_then(|index| self.window.get_mut(index)?.take());
        let since_ns = since_ns.ok_or(Fault::Disordered { messages: 1 })?;
        self.completed += 1;
        let is_warm_up = !self.is_recorded(number);
        self.latencies[kind].record(now_ns, now_ns.saturating_sub(since_ns), is_warm_up);
        self.raise_floor();
        Ok(())
    }

    /// Gives up the oldest incomplete operation, so that the run can go on without it.
    pub(super) fn abandon_oldest(&mut self) {
        if let Some(oldest) = self.window.front_mut() {
            *oldest = None;
        }
        self.raise_floor();
    }

    #[inline]
    fn raise_floor(&mut self) {
        while self.window.front() == Some(&None) {
            self.window.pop_front();
            self.floor += 1;
        }
    }

    /// # Errors
    /// [`Fault::Lost`] if an operation has been incomplete for `lost_after_ns`.
    pub(super) fn check_overdue(&self, now_ns: u64, lost_after_ns: u64) -> Result<(), Fault> {
        let oldest_ns = self.window.front().copied().flatten();
        if oldest_ns.is_some_and(|since_ns| now_ns > since_ns + lost_after_ns) {
            return Err(Fault::Lost { received: self.completed, wanted: self.plan.count });
        }
        Ok(())
    }

    /// Whether every operation has completed or was abandoned.
    pub(super) fn is_complete(&self) -> bool {
        self.floor == self.plan.count
    }

    pub(super) fn completed(&self) -> u64 {
        self.completed
    }

    /// Ends the recording. Without another `fault`, abandoned operations are the run's fault.
    pub(super) fn take_outcome(&mut self, failover: Failover, fault: Option<Fault>) -> Outcome {
        let latencies = self.latencies.drain(..).map(Recorder::finish).collect();
        let (sent, completed, wanted) = (self.sent(), self.completed, self.plan.count);
        let lost = (completed < wanted).then_some(Fault::Lost { received: completed, wanted });
        let (send_lag, fault) = (self.send_lag.clone(), fault.or(lost));
        Outcome { sent, completed, latencies, send_lag, failover, fault }
    }

    fn sent(&self) -> u64 {
        self.floor + self.window.len() as u64
    }

    /// The first tenth warms up.
    fn is_recorded(&self, number: u64) -> bool {
        number >= self.plan.count / 10
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// 100 operations, one per millisecond.
    fn ledger() -> Ledger {
        Ledger::new(Plan::new(0, 1000.0, 100 * MS), CountsFrom::Due, vec![Recorder::new(None, "")])
    }

    fn start_due(ledger: &mut Ledger, now_ns: u64, in_flight_max: usize) -> Vec<u64> {
        std::iter::from_fn(|| ledger.poll_due(now_ns, in_flight_max)).collect()
    }

    #[test]
    fn operations_start_on_schedule_without_waiting_for_responses() {
        let mut ledger = ledger();
        assert_eq!(start_due(&mut ledger, 2 * MS, 100), [0, 1, 2]);
        assert_eq!(start_due(&mut ledger, 3 * MS - 1, 100), [0; 0]);
        assert_eq!(start_due(&mut ledger, 1000 * MS, 5), [3, 4]);
        assert_eq!(start_due(&mut ledger, 1000 * MS, 1000).last(), Some(&99));
    }

    #[test]
    fn a_stall_counts_in_every_operation_that_was_due_during_it() {
        let mut ledger = ledger();
        // Nothing can be sent for 100 ms. Then each operation completes as soon as it starts.
        while let Some(number) = ledger.poll_due(100 * MS, 1) {
            ledger.complete(number, 0, 100 * MS).unwrap();
        }
        let outcome = ledger.take_outcome(Failover::new(0), None);
        assert_eq!((outcome.completed, outcome.latencies[0].latencies.len()), (100, 90));
        let median_ms = outcome.latencies[0].latencies.percentile_us(50.0) / 1e3;
        assert!((44.0..47.0).contains(&median_ms), "{median_ms}");
    }

    #[test]
    fn a_closed_loop_counts_from_the_start_of_each_operation() {
        let mut ledger =
            Ledger::new(Plan::at_once(100), CountsFrom::Start, vec![Recorder::new(None, "")]);
        for number in 0..100 {
            assert_eq!(start_due(&mut ledger, number * MS, 1), [number]);
            assert!(ledger.check_overdue((number + 1) * MS, MS).is_ok());
            assert!(ledger.check_overdue((number + 2) * MS, MS).is_err());
            ledger.complete(number, 0, (number + 1) * MS).unwrap();
        }
        assert!(ledger.is_complete());
        assert!(
            ledger.take_outcome(Failover::new(0), None).latencies[0].latencies.max_us() < 1002.0
        );
    }

    #[test]
    fn duplicate_and_unknown_completions_are_rejected() {
        let mut ledger = ledger();
        start_due(&mut ledger, 3 * MS, 100);
        for number in [2, 0] {
            ledger.complete(number, 0, 3 * MS).unwrap();
        }
        for number in [0, 2, 4, u64::MAX] {
            assert!(ledger.complete(number, 0, 3 * MS).is_err(), "{number}");
        }
    }

    #[test]
    fn one_lost_operation_fails_the_run_while_others_complete() {
        let mut ledger = ledger();
        for number in start_due(&mut ledger, 100 * MS, 100) {
            if number != 7 {
                ledger.complete(number, 0, 100 * MS).unwrap();
            }
        }
        assert!(!ledger.is_complete());
        assert!(ledger.check_overdue(207 * MS, 200 * MS).is_ok());
        let fault = ledger.check_overdue(208 * MS, 200 * MS).unwrap_err();
        assert!(matches!(fault, Fault::Lost { received: 99, wanted: 100 }), "{fault}");
        ledger.abandon_oldest();
        assert!(ledger.is_complete());
        let fault = ledger.take_outcome(Failover::new(0), None).fault.unwrap();
        assert!(matches!(fault, Fault::Lost { received: 99, wanted: 100 }), "{fault}");
    }
}
