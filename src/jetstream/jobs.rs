//! Background jobs: snapshots, restores and subject listings, run in steps so that they do not
//! delay other clients.
//!
//! Each turn runs one step of one job and serves one listing. Both have per-account quotas.

use std::collections::{BTreeMap, VecDeque};

use slab::Slab;

use super::JetStream;
use super::backup::restore::Restore;
use super::backup::snapshot::Snapshot;
use super::bus::{MessageBus, RESTORES, SNAPSHOTS};
use super::core::{Job, Timer};
use super::quotas::{Permit, Quotas, Resource};
use crate::base::ids::AccountId;
use crate::routing::router::Delivered;

/// The jobs in progress and their run queue.
#[derive(Default)]
pub(crate) struct Jobs {
    pub(crate) snapshots: Slab<Snapshot>,
    pub(crate) restores: Slab<Restore>,
    /// Runnable jobs in FIFO order, without duplicates.
    ready: VecDeque<Job>,
    /// Deferred `STREAM.INFO` requests with a `subjects_filter`.
    listings: BTreeMap<AccountId, VecDeque<(Delivered, Permit)>>,
    /// The keys of `listings`, in round-robin order.
    listing_order: VecDeque<AccountId>,
}

/// The result of running one step of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Still runnable.
    More,
    /// Blocked until it is woken or this deadline passes.
    Blocked(u64),
    Done,
}

/// The least that a deferred listing is charged. Those beyond the quota are served from the inbox,
/// which slows their account down.
const LISTING_BYTES_MIN: usize = 1024;
/// The work budget of one step, in message bytes.
pub(crate) const STEP_BYTES: usize = 256 << 10;
/// The fixed cost of a message, in bytes.
pub(crate) const MESSAGE_OVERHEAD: usize = 256;

impl Jobs {
    /// Makes a job runnable.
    pub(crate) fn wake(&mut self, job: Job) {
        if !self.ready.contains(&job) {
            self.ready.push_back(job);
        }
    }

    /// Defers a subject listing. Returns the request if it should be handled now.
    pub(crate) fn defer_listing(
        &mut self,
        quotas: &mut Quotas,
        request: Delivered,
    ) -> Option<Delivered> {
        let is_listing = request.subject.starts_with(b"$JS.API.STREAM.INFO.")
            && memchr::memmem::find(&request.body, b"\"subjects_filter\"").is_some();
        if !is_listing {
            return Some(request);
        }
        let (account, size) = (request.account, request.memory_size().max(LISTING_BYTES_MIN));
        let Some(permit) = quotas.acquire(account, Resource::ListingBytes, size) else {
            return Some(request);
        };
        let queue = self.listings.entry(account).or_default();
        if queue.is_empty() {
            self.listing_order.push_back(account);
        }
        queue.push_back((request, permit));
        None
    }

    fn next_listing(&mut self) -> Option<Delivered> {
        let account = self.listing_order.pop_front()?;
        let queue = self.listings.get_mut(&account)?;
        let (request, _permit) = queue.pop_front()?;
        if queue.is_empty() {
            self.listings.remove(&account);
        } else {
            self.listing_order.push_back(account);
        }
        Some(request)
    }

    /// The deadline of the job's pending timer.
    fn armed(&mut self, job: Job) -> Option<&mut Option<u64>> {
        match job {
            Job::Snapshot(slot) => Some(&mut self.snapshots.get_mut(slot as usize)?.armed),
            Job::Restore(slot) => Some(&mut self.restores.get_mut(slot as usize)?.armed),
        }
    }

    /// Handles the expiry of a job's timer.
    pub(crate) fn on_timer(&mut self, job: Job) {
        if let Some(armed) = self.armed(job) {
            *armed = None;
            self.wake(job);
        }
    }

    /// Aborts all jobs. Their clients have to retry with the new leader.
    pub(crate) fn abandon(self, bus: &mut dyn MessageBus) {
        let snapshots = self.snapshots.iter().map(|(_, job)| job.subscription);
        let restores = self.restores.iter().map(|(_, job)| job.subscription);
        snapshots.chain(restores).flatten().for_each(|id| bus.unsubscribe(id));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.listings.is_empty()
    }
}

impl JetStream {
    /// Serves the next listing and runs one step of the next job.
    pub(crate) fn run_jobs(&mut self, bus: &mut dyn MessageBus) {
        // Each has its own budget, so that neither starves the other or the deliveries.
        let visited = self.core.visited.take();
        if let Some(request) = self.jobs.next_listing() {
            self.core.begin_message();
            self.on_request(&request, bus);
        }
        self.core.visited.set(0);
        self.step_next_job(bus);
        self.core.visited.set(visited);
    }

    fn step_next_job(&mut self, bus: &mut dyn MessageBus) {
        let Some(job) = self.jobs.ready.pop_front() else { return };
        let step = match job {
            Job::Snapshot(slot) => self.step_snapshot(slot, bus),
            Job::Restore(slot) => self.step_restore(slot, bus),
        };
        match step {
            Step::More => self.jobs.wake(job),
            Step::Blocked(until) => {
                if let Some(armed) = self.jobs.armed(job) {
                    self.core.arm(armed, until, Timer::Job(job));
                }
            }
            Step::Done => {}
        }
    }

    /// Handles a restore chunk or the acknowledgement of a snapshot chunk.
    pub(crate) fn on_job_message(&mut self, message: Delivered, bus: &mut dyn MessageBus) {
        if message.subscription >= RESTORES {
            self.on_restore_chunk(message.subscription - RESTORES, message, bus);
        } else {
            self.on_snapshot_ack(message.subscription - SNAPSHOTS, &message);
        }
    }
}
