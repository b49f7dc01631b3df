//! Long work, so that no client waits for that of others: backups and their return in pieces, and lists of subjects one by one.
//!
//! Bound: a turn does one piece of one job and makes one list, and each account has a quota of both.

use std::collections::{BTreeMap, VecDeque};

use slab::Slab;

use super::backup::restore::Restore;
use super::backup::snapshot::Snapshot;
use super::core::{Due, Outside};
use super::quotas::{Permit, Quotas, Resource};
use super::{JetStream, RESTORES, SNAPSHOTS};
use crate::base::ids::AccountId;
use crate::routing::router::Delivered;

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct Jobs {
    pub(crate) snapshots: Slab<Snapshot>,
    pub(crate) restores: Slab<Restore>,
    /// Jobs that can go on, each once, the longest wait first.
    ready: VecDeque<Job>,
    /// Requests for lists of a stream's subjects, of which there may be very many.
    listings: BTreeMap<AccountId, VecDeque<(Delivered, Permit)>>,
    /// The keys of `listings`, in round-robin order.
    listing_order: VecDeque<AccountId>,
}

/// A job, by its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    Snapshot(u32),
    Restore(u32),
}

/// The result of a piece of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// There is more to do at once.
    More,
    /// Something must come first, or a time.
    Waits(u64),
    Over,
}

/// The least that a deferred listing is charged. Those beyond the quota are served from the inbox,
/// which slows their account down.
const LISTING_BYTES_MIN: usize = 1024;
/// The work of one piece, in bytes of messages.
pub(crate) const PIECE: usize = 256 << 10;
/// The work for a message beside its bytes.
pub(crate) const MESSAGE: usize = 256;

impl Jobs {
    /// Lets a job go on.
    pub(crate) fn wake(&mut self, job: Job) {
        if !self.ready.contains(&job) {
            self.ready.push_back(job);
        }
    }

    /// Sets a request aside if it is for a list of subjects; gives back all others.
    pub(crate) fn set_aside(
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

    /// When a job will be looked at, where it waits.
    fn armed(&mut self, job: Job) -> Option<&mut u64> {
        match job {
            Job::Snapshot(slot) => Some(&mut self.snapshots.get_mut(slot as usize)?.armed),
            Job::Restore(slot) => Some(&mut self.restores.get_mut(slot as usize)?.armed),
        }
    }

    /// The time has come for which a job has waited.
    pub(crate) fn on_due(&mut self, job: Job) {
        if let Some(armed) = self.armed(job) {
            *armed = 0;
            self.wake(job);
        }
    }

    /// Ends all of them: their clients begin anew, at another server.
    pub(crate) fn abandon(self, out: &mut dyn Outside) {
        let snapshots = self.snapshots.iter().map(|(_, job)| job.subscription);
        let restores = self.restores.iter().map(|(_, job)| job.subscription);
        snapshots.chain(restores).flatten().for_each(|id| out.unsubscribe(id));
    }

    pub(crate) fn is_at_rest(&self) -> bool {
        self.ready.is_empty() && self.listings.is_empty()
    }
}

impl JetStream {
    /// Makes the list and does a piece of the job that have waited longest.
    pub(crate) fn work_on_jobs(&mut self, out: &mut dyn Outside) {
        // Each has its own budget, so that neither starves the other or the deliveries.
        let visited = self.core.visited.take();
        if let Some(request) = self.jobs.next_listing() {
            self.core.begin_message();
            self.on_request(&request, out);
        }
        self.core.visited.set(0);
        self.step_next_job(out);
        self.core.visited.set(visited);
    }

    fn step_next_job(&mut self, out: &mut dyn Outside) {
        let Some(job) = self.jobs.ready.pop_front() else { return };
        let step = match job {
            Job::Snapshot(slot) => self.go_on_with_snapshot(slot, out),
            Job::Restore(slot) => self.go_on_with_restore(slot, out),
        };
        match step {
            Step::More => self.jobs.wake(job),
            Step::Waits(until) => {
                if let Some(armed) = self.jobs.armed(job) {
                    self.core.arm(armed, until, Due::Job(job));
                }
            }
            Step::Over => {}
        }
    }

    /// Takes a message for a job: that a piece of a backup has arrived, or a piece itself.
    pub(crate) fn on_job_message(&mut self, message: Delivered, out: &mut dyn Outside) {
        if message.subscription >= RESTORES {
            self.on_piece(message.subscription - RESTORES, message, out);
        } else {
            self.on_piece_taken(message.subscription - SNAPSHOTS, &message);
        }
    }
}
