//! Load-aware selection of queue group members.
//!
//! A response passes through every shard that chose a hop for its request. Each shard therefore
//! learns from the responses that it routes and balances by itself, without any protocol. Its
//! *candidates* are what a random draw selects from: its clients' subscriptions, and other shards
//! and servers with the number of members behind them.
//!
//! The exception is a member that responds through another connection. Before a shard gives up on a
//! silent candidate, it therefore *watches* some requests: it subscribes to their reply subjects.
//!
//! | module | responsibility |
//! |---|---|
//! | `requests` | the requests of one account that await a response |
//! | `load` | what is known about one candidate |
//! | `likeness` | whether slow responses look like the others |
//! | `policy` | what is normal for a group, and which candidate gets a request |
//! | `services` | the groups, and their statistics for monitoring |
//! | `suspension` | stops tracking a group that responds to nothing |
//!
//! # Invariants
//!
//! - A request is never delayed, dropped or sent twice because of load.
//! - Over time, no candidate gets more than twice its random share.
//! - Speed alone earns no requests, because a member that fails may be the fastest.
//! - Nothing but a watch allocates once the tables have grown.

mod likeness;
mod load;
mod policy;
mod requests;
mod services;
mod suspension;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::ops::Range;
use std::time::Duration;

use foldhash::quality::FixedState;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::report::ServiceReport;
use ringmesh_ring::Time;
use slab::Slab;

use load::Load;
use policy::{Entry, Vote};
use requests::{Record, RequestStatus, Requests};
pub(crate) use services::ServiceKey;
use services::Services;

/// The id of an internal subscription that watches a reply subject. It delivers nothing.
pub const WATCH_ID: u32 = crate::router::WITH_CRLF - 64;

/// How often the requests of an account are checked for their age.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request is remembered. A late response still proves that its member is alive.
const RECORD_LIFETIME: Duration = Duration::from_secs(60);
/// How long the return path of requests is verified after a shard or server was found silent.
const DOUBT_DURATION: Duration = Duration::from_secs(10);
/// The groups that track one reply subject. The bound keeps lookups short.
const GROUPS_PER_REPLY_MAX: usize = 4;

/// A member, shard or server that may get a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate<T> {
    /// The candidate's subscription.
    pub(crate) id: SubscriptionId,
    /// The number of members behind the subscription.
    pub(crate) weight: u32,
    /// The number of members that the candidate stands for in this choice. It exceeds `weight` if
    /// the candidate was sampled from a large group.
    pub(crate) share: u32,
    /// Whether the candidate is a client of this shard.
    pub(crate) is_client: bool,
    /// The caller's handle.
    pub(crate) target: T,
}

/// A message whose response can be recognized.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    account: AccountId,
    reply: ReplyKey,
    now: Time,
}

/// Identifies a reply subject without storing it. The hash is seeded and has 64 bits, and a
/// collision would only distort one sample of the same account.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplyKey {
    hash: u64,
    shape: u64,
}

/// The outcome of [`Balancer::choose`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Choice {
    /// The position of the winner among the candidates.
    pub(crate) index: usize,
    /// Whether the caller must call [`Balancer::review`].
    pub(crate) needs_review: bool,
    load: usize,
    service: usize,
}

/// The load balancing state of one shard.
pub struct Balancer {
    is_enabled: bool,
    hasher: FixedState,
    /// The pending requests, by account id.
    requests: Vec<Requests>,
    /// The accounts with pending requests, in the order of their next sweep.
    sweeps: VecDeque<(Time, AccountId)>,
    loads: Slab<Load>,
    /// Slots of `loads`, by subscription id.
    slots: Vec<Option<u32>>,
    services: Services,
    /// The reply subjects to which the shard has yet to subscribe.
    watches: Vec<(AccountId, Box<[u8]>)>,
    /// Buffers, kept for their capacity.
    entries: Vec<Entry>,
    votes: Vec<Vote>,
}

impl Balancer {
    pub(crate) fn new(seed: u64) -> Self {
        Self::with_hasher(FixedState::with_seed(seed), true)
    }

    fn with_hasher(hasher: FixedState, is_enabled: bool) -> Self {
        Self {
            is_enabled,
            hasher,
            requests: Vec::new(),
            sweeps: VecDeque::new(),
            loads: Slab::new(),
            slots: Vec::new(),
            services: Services::default(),
            watches: Vec::new(),
            entries: Vec::new(),
            // The first votes are cast in a group's second review, long after its first request.
            votes: Vec::with_capacity(16),
        }
    }

    /// Turns balancing on or off. A change discards all state, including the statistics.
    pub fn set_enabled(&mut self, is_enabled: bool) {
        if is_enabled != self.is_enabled {
            *self = Self::with_hasher(self.hasher.clone(), is_enabled);
        }
    }

    /// Describes a request; `None` if balancing is off.
    #[inline]
    pub(crate) fn request(&self, account: AccountId, reply: &[u8], now: Time) -> Option<Request> {
        self.is_enabled.then(|| Request { account, reply: self.key(reply), now })
    }

    #[inline]
    pub(crate) fn key(&self, subject: &[u8]) -> ReplyKey {
        ReplyKey { hash: self.hasher.hash_one(subject), shape: requests::shape(subject) }
    }

    /// Whether a message may be a response. This test spares most other messages the hash.
    #[inline]
    pub(crate) fn may_await(&self, account: AccountId, subject: &[u8]) -> bool {
        let requests = self.requests.get(account.index());
        requests.is_some_and(|requests| requests.has_shape(requests::shape(subject)))
    }

    /// Whether a shard or server has stopped responding in this account. The cause may be that
    /// responses bypass this shard, so the caller must verify that they do not.
    pub(crate) fn is_in_doubt(&self, account: AccountId, now: Time) -> bool {
        self.requests.get(account.index()).is_some_and(|requests| now < requests.doubts_until)
    }

    /// Selects a candidate, or returns `None` if the request cannot be tracked and the caller must
    /// draw at random. `describe` is called for candidates that are new.
    pub(crate) fn choose<'a, T>(
        &mut self,
        request: &Request,
        candidates: &[Candidate<T>],
        describe: impl Fn(SubscriptionId) -> ServiceKey<'a>,
        random: u64,
    ) -> Option<Choice> {
        self.entries.clear();
        for candidate in candidates {
            let load = match self.slot(candidate.id) {
                Some(load) => load,
                None => self.add(candidate.id, &describe(candidate.id), request.now),
            };
            self.entries.push(Entry::new(load, candidate.weight, candidate.share));
        }
        // A group that spans several filters keeps its norm with the first.
        let service = self.loads[self.entries.first()?.load].service;
        let is_heard = self.services.norm_mut(service).suspension.admits(request.now);
        if !is_heard || !self.admits(request, service) {
            return None;
        }
        let norm = self.services.norm_mut(service);
        let index = norm.choose(&mut self.entries, &mut self.loads, request.now, random);
        let needs_review = norm.count_choice(request.now);
        Some(Choice { index, needs_review, load: self.entries[index].load, service })
    }

    /// Whether a request can be recorded. If its reply subject already awaits a response of this
    /// group, responses cannot be attributed, and that subject is no longer tracked.
    fn admits(&mut self, request: &Request, service: usize) -> bool {
        if self.requests.len() <= request.account.index() {
            self.requests.resize_with(request.account.index() + 1, Requests::default);
        }
        let requests = &mut self.requests[request.account.index()];
        let mut groups = 0;
        for record in requests.find_mut(request.reply) {
            let load = &mut self.loads[record.load as usize];
            if load.service == service {
                if record.state != RequestStatus::Shared {
                    record.state = RequestStatus::Shared;
                    load.skip(record.number, request.now);
                }
                return false;
            }
            groups += 1;
        }
        groups < GROUPS_PER_REPLY_MAX && !requests.is_full()
    }

    /// Updates what is normal for the group of a choice. `members` includes those that were not
    /// eligible for it: a shard with two members needs the others to judge them.
    pub(crate) fn review<T>(
        &mut self,
        request: &Request,
        choice: Choice,
        members: &[Candidate<T>],
    ) {
        let now = request.now;
        let Self { loads, slots, services, votes, requests, .. } = self;
        let known = members.iter().filter_map(|member| {
            let slot = (*slots.get(member.id.index())?)?;
            let load = &loads[slot as usize];
            (member.is_client || load.is_current(now)).then_some((member, load))
        });
        let norm = services.norm_mut(choice.service);
        norm.review(known.clone().map(|(member, load)| (load, member.share)), votes, now);
        if known.into_iter().any(|(member, load)| !member.is_client && norm.is_silent(load, now)) {
            requests[request.account.index()].doubts_until = now + DOUBT_DURATION;
        }
    }

    /// Records that the winner of the last choice has been given the request. `relayed_reply` is
    /// the reply subject, unless the requester is connected to this shard.
    #[inline]
    pub(crate) fn record<'a>(
        &mut self,
        request: &Request,
        choice: Choice,
        relayed_reply: impl FnOnce() -> Option<&'a [u8]>,
    ) {
        let load = &mut self.loads[choice.load];
        let mut is_watched = false;
        if load.is_watch_due(request.now)
            && self.entries.len() > 1
            && self.services.norm(choice.service).is_suspect(load, request.now)
            && let Some(reply) = relayed_reply()
        {
            is_watched = true;
            load.watched_at = request.now;
            self.watches.push((request.account, reply.into()));
        }
        load.records += 1;
        let record = Record {
            hash: request.reply.hash,
            sent_at: request.now,
            number: load.send(request.now),
            load: narrow(choice.load),
            state: RequestStatus::Waiting,
            is_watched,
        };
        if self.requests[request.account.index()].insert(request.reply, record) {
            self.sweeps.push_back((request.now + SWEEP_INTERVAL, request.account));
        }
    }

    /// A reply subject to which the shard must subscribe for a few seconds, with [`WATCH_ID`].
    #[inline]
    pub fn take_watch(&mut self) -> Option<(AccountId, Box<[u8]>)> {
        self.watches.pop()
    }

    /// Completes the requests that await a message to this subject.
    pub(crate) fn complete(
        &mut self,
        account: AccountId,
        subject: ReplyKey,
        payload: &[u8],
        is_error: impl Fn() -> bool,
        now: Time,
    ) {
        let Self { requests, loads, services, .. } = self;
        let Some(requests) = requests.get_mut(account.index()) else { return };
        while let Some(record) = requests.take(subject) {
            let load = &mut loads[record.load as usize];
            let latency = now.nanos().saturating_sub(record.sent_at.nanos());
            let is_error = is_error();
            load.note_path(record.number, record.is_watched);
            load.answer(record.number, (!is_error).then_some(latency), now);
            if !is_error {
                let likeness = &mut services.norm_mut(load.service).likeness;
                likeness.observe(payload, latency, &mut load.distance);
            }
            if load.is_measured {
                services.count_response(load.service, latency, is_error);
            }
            services.norm_mut(load.service).suspension.end();
            release(loads, services, &record);
        }
    }

    /// Forgets a subscription that has ended. Its pending requests still count in the statistics.
    pub(crate) fn remove(&mut self, id: SubscriptionId) {
        let Some(slot) = self.slots.get_mut(id.index()).and_then(Option::take) else { return };
        self.loads[slot as usize].has_left = true;
        free_if_unused(&mut self.loads, &mut self.services, slot as usize);
    }

    /// When [`sweep`](Self::sweep) has work.
    #[must_use]
    #[inline]
    pub fn next_sweep(&self) -> Option<Time> {
        self.sweeps.front().map(|(at, _)| *at)
    }

    /// Counts overdue requests as unanswered and drops old ones. To keep turns short, a call
    /// handles one account at most.
    #[inline]
    pub fn sweep(&mut self, now: Time) {
        if self.next_sweep().is_some_and(|at| at <= now) {
            self.sweep_next(now);
        }
    }

    fn sweep_next(&mut self, now: Time) {
        let Self { requests, sweeps, loads, services, .. } = self;
        let Some((_, account)) = sweeps.pop_front() else { return };
        let requests = &mut requests[account.index()];
        let is_crowded = requests.is_crowded();
        let is_active = requests.sweep(|record| {
            let load = &loads[record.load as usize];
            let age = now - record.sent_at;
            if record.state == RequestStatus::Waiting
                && age >= services.norm(load.service).overdue_after(load).min(RECORD_LIFETIME)
            {
                record.state = RequestStatus::Overdue;
                if load.is_measured && !load.is_unseen {
                    services.count_unanswered(load.service);
                }
            }
            let is_kept =
                record.state == RequestStatus::Waiting || (age < RECORD_LIFETIME && !is_crowded);
            if !is_kept {
                release(loads, services, record);
            }
            is_kept
        });
        if is_active {
            sweeps.push_back((now + SWEEP_INTERVAL, account));
        }
    }

    /// The number of groups with statistics, where the slots of [`report`](Self::report) end.
    #[must_use]
    pub fn report_slots(&self) -> usize {
        self.services.measured_len()
    }

    /// The statistics of the groups in these slots. They cover this shard's clients only, so that
    /// a request counts once in a cluster.
    #[must_use]
    pub fn report(
        &self,
        slots: Range<usize>,
        account_name: impl Fn(AccountId) -> String,
    ) -> Vec<ServiceReport> {
        self.services.report(slots, account_name)
    }

    #[inline]
    fn slot(&self, id: SubscriptionId) -> Option<usize> {
        self.slots.get(id.index()).copied().flatten().map(|slot| slot as usize)
    }

    #[cold]
    fn add(&mut self, id: SubscriptionId, key: &ServiceKey<'_>, now: Time) -> usize {
        let service = self.services.acquire(key, &self.hasher);
        let credit = self.services.norm(service).initial_credit();
        let slot = self.loads.insert(Load::new(service, key.is_measured, credit, now));
        if self.slots.len() <= id.index() {
            self.slots.resize(id.index() + 1, None);
        }
        self.slots[id.index()] = Some(narrow(slot));
        slot
    }
}

/// Drops a record's reference to its candidate.
#[inline]
fn release(loads: &mut Slab<Load>, services: &mut Services, record: &Record) {
    loads[record.load as usize].records -= 1;
    free_if_unused(loads, services, record.load as usize);
}

#[inline]
fn free_if_unused(loads: &mut Slab<Load>, services: &mut Services, slot: usize) {
    if loads[slot].has_left && loads[slot].records == 0 {
        services.release(loads.remove(slot).service);
    }
}

fn narrow(slot: usize) -> u32 {
    u32::try_from(slot).expect("a table has fewer than 2^32 slots")
}
