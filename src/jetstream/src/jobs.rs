//! Background jobs: snapshots and restores, run in steps so that they do not delay other clients.
//!
//! Each turn of the event loop runs one step of one job. Jobs have per-account quotas.

use std::collections::VecDeque;

use ringmesh_ring::Time;
use slab::Slab;

use super::backup::restore::Restore;
use super::backup::snapshot::Snapshot;
use super::bus::MessageBus;
use super::core::{Job, Timer};
use super::streams::Streams;

/// The jobs in progress and their run queue.
#[derive(Default)]
pub(crate) struct Jobs {
    pub(crate) snapshots: Slab<Snapshot>,
    pub(crate) restores: Slab<Restore>,
    /// Runnable jobs in FIFO order, without duplicates.
    ready: VecDeque<Job>,
}

/// The result of running one step of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Still runnable.
    More,
    /// Blocked until it is woken or this deadline passes, if there is one.
    Blocked(Option<Time>),
    Done,
}

/// The work budget of one step, in message bytes.
pub(crate) const STEP_BYTES: usize = 256 << 10;
/// What a message costs of `STEP_BYTES` in addition to its size.
pub(crate) const MESSAGE_OVERHEAD: usize = 256;

impl Jobs {
    /// Makes a job runnable.
    pub(crate) fn wake(&mut self, job: Job) {
        if !self.ready.contains(&job) {
            self.ready.push_back(job);
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.ready.is_empty()
    }
}

impl Streams {
    /// Runs one step of the next job.
    pub(crate) fn run_jobs(&mut self, bus: &mut dyn MessageBus) {
        // `visited` counts the work of this turn. A step is limited by `STEP_BYTES` instead, so
        // restore the count afterwards. Otherwise jobs could use up the budget for deliveries.
        let visited = self.core.visited.take();
        self.step_next_job(bus);
        self.core.end_own_budget(visited);
    }

    fn step_next_job(&mut self, bus: &mut dyn MessageBus) {
        let Some(job) = self.jobs.ready.pop_front() else { return };
        let step = match job {
            // `operate` delays output until the changes of the given stream have committed. A
            // snapshot sends only what has committed already, so it names no stream.
            Job::Snapshot(slot) => {
                self.operate(None, bus, |streams, bus| streams.step_snapshot(slot, bus))
            }
            Job::Restore(slot) => {
                let stream = self.jobs.restores.get(slot as usize).map(|restore| restore.stream);
                self.operate(stream, bus, |streams, bus| streams.step_restore(slot, bus))
            }
        };
        match step {
            Step::More => self.jobs.wake(job),
            Step::Blocked(Some(until)) => self.core.arm(Timer::Job(job), until),
            Step::Blocked(None) => {}
            Step::Done => self.core.timers.cancel(Timer::Job(job)),
        }
    }
}
