//! Selects the queue group member for a request, by the responses to earlier ones.
//!
//! A response passes through every shard that chose a hop for its request. Each shard therefore
//! learns from the responses that it routes and decides by itself, without any protocol. Its
//! *members* are what a random draw selects from: its clients' subscriptions, and other shards and
//! servers, whose weight is the number of members behind them. A stuck member among working ones is
//! skipped by its own shard. If it has a shard or server to itself, the hop before that skips it.
//!
//! The router draws a member and lets the balancer `examine` it. If that asks
//! for it, the router offers the alternatives to a `Comparison`. It then delivers the request and
//! has it recorded.
//!
//! | module | responsibility |
//! |---|---|
//! | `policy` | the rules: who is stuck, and who may stand in |
//! | `load` | what is known about one member |
//! | `requests` | the requests of one account that await a response |
//! | `services` | the groups, and their statistics for monitoring |
//! | `suspension` | stops tracking a group that responds to nothing |
//!
//! # Invariants
//!
//! - A request is never delayed, dropped or sent twice because of load.
//! - No payload is read.
//! - Nothing allocates once the tables have grown.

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
pub use policy::Policy;
use policy::{Health, Rank};
use requests::{Record, RequestStatus, Requests};
pub(crate) use services::ServiceKey;
use services::Services;

/// How often the requests of an account are checked for their age.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request is remembered. A late response still proves that its member is alive.
const RECORD_LIFETIME: Duration = Duration::from_secs(60);
/// How long the return path of requests is verified after a shard or server was found stuck.
const DOUBT_DURATION: Duration = Duration::from_secs(10);
/// The groups that track one reply subject. The bound keeps lookups short.
const GROUPS_PER_REPLY_MAX: usize = 4;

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

/// What to do with a request for which a member has been drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The drawn member gets it, and it must not be recorded.
    Untracked,
    /// The drawn member gets it.
    Keep,
    /// The winner of a [`Comparison`] gets it, or the drawn member if there is none.
    Compare,
}

/// What a response says about its request, in the header of the NATS service API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// There is no error code.
    Success,
    /// The code is not 5xx.
    Rejected,
    /// The code is 5xx.
    Failed,
}

/// Identifies a member.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MemberKey {
    /// A subscription of this shard.
    Subscription(SubscriptionId),
    /// An entry of the other shards' interest in an account. Its id would not do: a shard has the
    /// same one in all groups, and may be stuck in only one of them.
    Shared(AccountId, u32),
}

/// The slots of the tracked members, by their keys.
#[derive(Default)]
struct Slots {
    subscriptions: Vec<Option<u32>>,
    shared: Vec<Vec<Option<u32>>>,
}

/// A member that has been drawn for a request.
struct Tracked {
    load: Load,
    /// The slot of the member's group.
    service: usize,
    /// Whether the member is a client, whose responses count in the group's statistics.
    is_measured: bool,
    /// The number of records that refer to the member.
    records: u32,
    /// The subscription has ended, and only records keep this state alive.
    has_left: bool,
}

/// The requests and queue groups that one shard tracks.
pub struct Balancer {
    policy: Policy,
    hasher: FixedState,
    /// The pending requests, by account id.
    requests: Vec<Requests>,
    /// The accounts with pending requests, in the order of their next sweep.
    sweeps: VecDeque<(Time, AccountId)>,
    members: Slab<Tracked>,
    slots: Slots,
    services: Services,
}

impl Balancer {
    pub(crate) fn new(seed: u64) -> Self {
        Self::with_hasher(FixedState::with_seed(seed))
    }

    fn with_hasher(hasher: FixedState) -> Self {
        Self {
            policy: Policy::default(),
            hasher,
            requests: Vec::new(),
            sweeps: VecDeque::new(),
            members: Slab::new(),
            slots: Slots::default(),
            services: Services::default(),
        }
    }

    /// Sets the policy. [`Policy::Random`] discards all state, including the statistics.
    pub fn set_policy(&mut self, policy: Policy) {
        if policy == Policy::Random {
            *self = Self::with_hasher(self.hasher.clone());
        }
        self.policy = policy;
    }

    /// Describes a request; `None` if requests are not tracked.
    #[inline]
    pub(crate) fn request(&self, account: AccountId, reply: &[u8], now: Time) -> Option<Request> {
        (self.policy != Policy::Random).then(|| Request { account, reply: self.key(reply), now })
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

    /// Judges the member that has been drawn for a request. `describe` is called if the member is
    /// new, and `group` if it is stuck. That lists the members with their weights, also those that
    /// are not eligible for this request: a shard with two members needs the others to tell whether
    /// one is a minority.
    #[inline]
    pub(crate) fn examine<'a, I: Iterator<Item = (MemberKey, u32)>>(
        &mut self,
        request: &Request,
        drawn: MemberKey,
        describe: impl FnOnce() -> ServiceKey<'a>,
        group: impl FnOnce() -> I,
    ) -> Verdict {
        let now = request.now;
        let slot = self.slot_or_add(drawn, describe, now);
        let service = self.members[slot].service;
        if !self.services.suspension_mut(service).admits(now) || !self.admits(request, service) {
            return Verdict::Untracked;
        }
        let Self { members, slots, services, requests, .. } = self;
        let health = services.health_mut(service);
        let is_stuck = health.is_stuck(&members[slot].load, now);
        if is_stuck && !members[slot].is_measured {
            requests[request.account.index()].doubts_until = now + DOUBT_DURATION;
        }
        if self.policy == Policy::LeastRequests {
            return Verdict::Compare;
        }
        if !is_stuck {
            return Verdict::Keep;
        }
        let load = |id| Some(&members[slots.get(id)?].load);
        let group = group().map(|(id, weight)| (weight, load(id)));
        if health.may_skip(group, now) && members[slot].load.skip(now) {
            Verdict::Compare
        } else {
            Verdict::Keep
        }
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
            let member = &mut self.members[record.member as usize];
            if member.service == service {
                if record.state == RequestStatus::Waiting {
                    member.load.settle();
                }
                record.state = RequestStatus::Shared;
                member.load.advance(record.number, record.sent_at);
                return false;
            }
            groups += 1;
        }
        groups < GROUPS_PER_REPLY_MAX && !requests.is_full()
    }

    /// Starts the comparison that [`examine`](Self::examine) has asked for.
    pub(crate) fn compare<T>(
        &self,
        request: &Request,
        drawn: MemberKey,
        random: u64,
    ) -> Comparison<'_, T> {
        let slot = self.slots.get(drawn).expect("the drawn member has been examined");
        Comparison {
            balancer: self,
            health: self.services.health(self.members[slot].service),
            now: request.now,
            random: fastrand::Rng::with_seed(random),
            best: None,
            tied: 0,
        }
    }

    /// Records that a member has been given a request that was [examined](Self::examine).
    #[inline]
    pub(crate) fn record<'a>(
        &mut self,
        request: &Request,
        id: MemberKey,
        describe: impl FnOnce() -> ServiceKey<'a>,
    ) {
        let slot = self.slot_or_add(id, describe, request.now);
        let member = &mut self.members[slot];
        member.records += 1;
        let may_have_queued = member.load.is_waiting();
        let record = Record {
            hash: request.reply.hash,
            sent_at: request.now,
            number: member.load.send(request.now),
            member: narrow(slot),
            state: RequestStatus::Waiting,
            may_have_queued,
        };
        if self.requests[request.account.index()].insert(request.reply, record) {
            self.sweeps.push_back((request.now + SWEEP_INTERVAL, request.account));
        }
    }

    /// Completes the requests that await a message to this subject.
    pub(crate) fn complete(
        &mut self,
        account: AccountId,
        subject: ReplyKey,
        outcome: impl Fn() -> Outcome,
        now: Time,
    ) {
        let Self { requests, members, services, .. } = self;
        let Some(requests) = requests.get_mut(account.index()) else { return };
        while let Some(record) = requests.take(subject) {
            let member = &mut members[record.member as usize];
            let latency = now - record.sent_at;
            let outcome = outcome();
            if record.state == RequestStatus::Waiting {
                member.load.settle();
            }
            member.load.advance(record.number, record.sent_at);
            // The speed of an error says nothing about the work. Beside members that fail at once,
            // those with long jobs would look stuck.
            if outcome == Outcome::Success {
                member.load.measure(latency, now);
                services.health_mut(member.service).measure(latency, record.may_have_queued);
            }
            if member.is_measured {
                services.count_response(member.service, latency, outcome == Outcome::Failed);
            }
            services.suspension_mut(member.service).end();
            release(members, services, &record);
        }
    }

    /// Forgets a subscription that has ended. Its pending requests still count in the statistics.
    pub(crate) fn remove(&mut self, id: MemberKey) {
        let Some(slot) = self.slots.get(id) else { return };
        self.slots.set(id, None);
        self.members[slot].has_left = true;
        free_if_unused(&mut self.members, &mut self.services, slot);
    }

    /// When [`Router::sweep_requests`](crate::router::Router::sweep_requests) has work.
    #[must_use]
    #[inline]
    pub fn next_sweep(&self) -> Option<Time> {
        self.sweeps.front().map(|(at, _)| *at).into_iter().chain(self.services.next_check()).min()
    }

    /// Counts overdue requests as unanswered and drops old ones, for one account at most so that
    /// turns stay short. Also drops the statistics of groups that have no members any more, for
    /// which it calls `has_members` with an account, a filter and a queue name.
    #[inline]
    pub(crate) fn sweep(
        &mut self,
        now: Time,
        has_members: impl Fn(AccountId, &[u8], &[u8]) -> bool,
    ) {
        if self.sweeps.front().is_some_and(|(at, _)| *at <= now) {
            self.sweep_next(now);
        }
        if self.services.next_check().is_some_and(|at| at <= now) {
            self.services.expire(now, has_members);
        }
    }

    fn sweep_next(&mut self, now: Time) {
        let Self { requests, sweeps, members, services, .. } = self;
        let Some((_, account)) = sweeps.pop_front() else { return };
        let requests = &mut requests[account.index()];
        let is_crowded = requests.is_crowded();
        let is_active = requests.sweep(|record| {
            let member = &mut members[record.member as usize];
            let age = now - record.sent_at;
            if record.state == RequestStatus::Waiting
                && age >= services.health(member.service).overdue_after().min(RECORD_LIFETIME)
            {
                record.state = RequestStatus::Overdue;
                member.load.settle();
                if member.is_measured {
                    services.count_unanswered(member.service);
                }
            }
            let is_kept =
                record.state == RequestStatus::Waiting || (age < RECORD_LIFETIME && !is_crowded);
            if !is_kept {
                release(members, services, record);
            }
            is_kept
        });
        if is_active {
            sweeps.push_back((now + SWEEP_INTERVAL, account));
        }
    }

    /// Where the slots of [`report`](Self::report) end.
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
    fn slot_or_add<'a>(
        &mut self,
        id: MemberKey,
        describe: impl FnOnce() -> ServiceKey<'a>,
        now: Time,
    ) -> usize {
        self.slots.get(id).unwrap_or_else(|| self.add(id, &describe(), now))
    }

    #[cold]
    fn add(&mut self, id: MemberKey, key: &ServiceKey<'_>, now: Time) -> usize {
        let slot = self.members.insert(Tracked {
            load: Load::default(),
            service: self.services.acquire(key, &self.hasher, now),
            is_measured: key.is_measured,
            records: 0,
            has_left: false,
        });
        self.slots.set(id, Some(narrow(slot)));
        slot
    }
}

/// Finds the best of the members that are offered to it, and draws among equals. `T` is the
/// caller's handle of a member.
pub(crate) struct Comparison<'a, T> {
    balancer: &'a Balancer,
    health: &'a Health,
    now: Time,
    random: fastrand::Rng,
    /// The lowest rank so far, and the member that is drawn among those that have it.
    best: Option<(Rank, T)>,
    /// The sum of their shares.
    tied: u64,
}

impl<T> Comparison<'_, T> {
    /// Offers a member. Its `share` of a draw is its weight, or more if it was sampled from a large
    /// group.
    pub(crate) fn offer(&mut self, id: MemberKey, weight: u32, share: u32, handle: T) {
        let Balancer { members, slots, policy, .. } = self.balancer;
        let idle = Load::default();
        let load = slots.get(id).map_or(&idle, |slot| &members[slot].load);
        let rank = match policy {
            Policy::LeastRequests => policy::busyness(load, weight, self.now),
            Policy::SkipStuck if self.health.keeps_up(load, self.now) => Rank::default(),
            Policy::SkipStuck | Policy::Random => return,
        };
        if share == 0 || self.best.as_ref().is_some_and(|(best, _)| *best < rank) {
            return;
        }
        if self.best.as_ref().is_some_and(|(best, _)| rank < *best) {
            self.tied = 0;
        }
        self.tied += u64::from(share);
        if self.random.u64(..self.tied) < u64::from(share) {
            self.best = Some((rank, handle));
        }
    }

    /// The winner; `None` if no member may stand in for the drawn one.
    pub(crate) fn winner(self) -> Option<T> {
        self.best.map(|(_, handle)| handle)
    }
}

impl MemberKey {
    /// The key of a member of a match, given its entry if it is on another shard.
    pub(crate) fn of(account: AccountId, id: SubscriptionId, entry: Option<u32>) -> Self {
        entry.map_or(Self::Subscription(id), |entry| Self::Shared(account, entry))
    }
}

impl Slots {
    #[inline]
    fn get(&self, key: MemberKey) -> Option<usize> {
        let slot = match key {
            MemberKey::Subscription(id) => self.subscriptions.get(id.index()),
            MemberKey::Shared(account, entry) => {
                self.shared.get(account.index())?.get(entry as usize)
            }
        };
        slot.copied().flatten().map(|slot| slot as usize)
    }

    fn set(&mut self, key: MemberKey, slot: Option<u32>) {
        let (table, index) = match key {
            MemberKey::Subscription(id) => (&mut self.subscriptions, id.index()),
            MemberKey::Shared(account, entry) => {
                if self.shared.len() <= account.index() {
                    self.shared.resize_with(account.index() + 1, Vec::new);
                }
                (&mut self.shared[account.index()], entry as usize)
            }
        };
        if table.len() <= index {
            table.resize(index + 1, None);
        }
        table[index] = slot;
    }
}

/// Drops a record's reference to its member.
#[inline]
fn release(members: &mut Slab<Tracked>, services: &mut Services, record: &Record) {
    members[record.member as usize].records -= 1;
    free_if_unused(members, services, record.member as usize);
}

#[inline]
fn free_if_unused(members: &mut Slab<Tracked>, services: &mut Services, slot: usize) {
    if members[slot].has_left && members[slot].records == 0 {
        services.release(members.remove(slot).service);
    }
}

fn narrow(slot: usize) -> u32 {
    u32::try_from(slot).expect("a table has fewer than 2^32 slots")
}
