//! Storage allowances: what one shard of a cluster may add to an account's storage without asking
//! the other shards.
//!
//! An account's storage limit applies to the whole cluster, but asking every shard before each
//! publish would be too slow. So each shard has an *allowance* that it may spend by itself. The
//! allowance is at most the shard's *share*, and all shares together are a sixth of the limit. The
//! shard renews its allowance with a [`Survey`] of what the account stores on all shards, and gets
//! no more than was free then. A survey can miss only what other shards spend from their
//! allowances, so the account exceeds its limit by at most the sum of the shares. A publish that
//! the allowance does not cover waits for a renewal, and is rejected only if the limit has no room
//! for it.
//!
//! For example, with a limit of 600 MB and 10 shards, each share is 10 MB. A shard starts a survey
//! once it has added 5 MB. If the survey finds 597 MB stored, the new allowance is at most 3 MB.
//!
//! A message that is larger than half a share needs a *claim*: the shard announces the amount
//! before its survey, and the surveys of other shards count it as stored. Say 100 MB are free, and
//! two shards each have a message of 60 MB. Without claims, both would find room. With claims, at
//! least one of the two surveys sees the other shard's claim. A shard that finds too little room
//! because of such a claim tries again after a random pause.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;
use ringmesh_routing::router::Delivered;
use serde::{Deserialize, Serialize};

use super::bus::Subscription;
use super::core::Core;
use super::quotas::Resource;
use super::stream::log::MessageLog;
use super::stream::messages::message_size;
use super::streams::Streams;
use super::time::nanos;

/// All shares together are the limit divided by this number.
const LIMIT_PER_SHARES: u64 = 6;
/// How long the result of a survey is trusted to reject messages, and how long a granted claim
/// lasts.
const SURVEY_LIFETIME: Duration = Duration::from_millis(50);

/// The streams that count towards one storage limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pool {
    pub(crate) account: AccountId,
    /// The replica count of the streams, or 0 if the account has no tiers.
    pub(crate) tier: usize,
    pub(crate) is_durable: bool,
}

/// What determines a shard's share of a pool: the limit, and the number of shards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    pub(crate) pool: Pool,
    pub(crate) max: u64,
    /// The number of shards in the cluster, which is not 0.
    pub(crate) shards: u64,
}

/// What the shards of a cluster hold of a pool, in bytes that count towards its limit.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Survey {
    pub(crate) stored: u64,
    /// The claims of the shards other than the one that has asked.
    pub(crate) claimed: u64,
}

/// The allowances of one shard.
#[derive(Debug, Default)]
pub(crate) struct StorageAllowances {
    allowances: BTreeMap<Pool, StorageAllowance>,
    /// The allowances that need a renewal or have an expiry.
    active: BTreeSet<Pool>,
}

#[derive(Debug, Default)]
struct StorageAllowance {
    max: u64,
    share: u64,
    /// What the shard may still add. Only a granted claim raises it above `share`.
    left: u64,
    /// What the shard has added since its last survey began, which that survey may have missed.
    growth: u64,
    /// The largest amount that waits for a renewal, or 0 if none is needed.
    wanted: u64,
    /// What the limit has room for according to a recent survey.
    free: Option<u64>,
    /// When `free`, a granted claim and a pause expire.
    expires_at: Option<Time>,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Surveying {
        wanted: u64,
        since: Time,
    },
    /// The survey has failed, or the claims of other shards have left too little.
    Pausing,
}

impl Pool {
    /// How many times a stream with this replica count counts towards the pool. Without tiers,
    /// every replica counts. With tiers, the stream counts once, and only in its own tier.
    pub(crate) const fn weight(self, replicas: usize) -> u64 {
        if self.tier == 0 { replicas as u64 } else { (self.tier == replicas) as u64 }
    }
}

impl StorageAllowance {
    /// The claim of the survey in progress; 0 if there is no survey, or its amount is too small to
    /// need a claim.
    const fn pending_claim(&self) -> u64 {
        match self.phase {
            Phase::Surveying { wanted, .. } if wanted > self.share / 2 => wanted,
            Phase::Surveying { .. } | Phase::Idle | Phase::Pausing => 0,
        }
    }

    const fn needs_survey(&self) -> bool {
        self.wanted > 0 && matches!(self.phase, Phase::Idle)
    }
}

impl StorageAllowances {
    /// The allowance for a pool, adjusted to the current `terms`. A new allowance is a full share.
    fn of(&mut self, terms: Terms) -> &mut StorageAllowance {
        let share = terms.max / LIMIT_PER_SHARES / terms.shards;
        let new = || StorageAllowance {
            max: terms.max,
            share,
            left: share,
            ..StorageAllowance::default()
        };
        let allowance = self.allowances.entry(terms.pool).or_insert_with(new);
        if allowance.max != terms.max || allowance.share != share {
            allowance.max = terms.max;
            allowance.share = share;
            allowance.left = allowance.left.min(share);
            allowance.free = None;
        }
        allowance
    }

    /// Whether the shard may add `bytes` without a renewal.
    pub(crate) fn covers(&mut self, terms: Terms, bytes: u64) -> bool {
        bytes <= self.of(terms).left
    }

    /// Whether a recent survey has found no room for `bytes`.
    pub(crate) fn denies(&self, pool: Pool, bytes: u64) -> bool {
        self.allowances
            .get(&pool)
            .and_then(|allowance| allowance.free)
            .is_some_and(|free| bytes > free)
    }

    /// Asks for a renewal that covers `bytes`.
    pub(crate) fn request(&mut self, terms: Terms, bytes: u64) {
        let allowance = self.of(terms);
        allowance.wanted = allowance.wanted.max(bytes);
        self.active.insert(terms.pool);
    }

    /// Records a stored message. A message that could not wait for a renewal may overdraw the
    /// allowance.
    pub(crate) fn spend(&mut self, terms: Terms, bytes: u64) {
        let allowance = self.of(terms);
        let is_overdrawn = bytes > allowance.left;
        allowance.left = allowance.left.saturating_sub(bytes);
        allowance.growth = allowance.growth.saturating_add(bytes);
        allowance.free = allowance.free.map(|free| free.saturating_sub(bytes));
        // Renew when half of the share is spent, so that a steady publisher never has to wait. No
        // message waits for this renewal, so ask for the least amount: 0 would mean no request.
        if is_overdrawn || allowance.growth > allowance.share / 2 {
            self.request(terms, 1);
        }
    }

    /// Records a removed message, so that a stream of constant size needs no renewals.
    ///
    /// A refund raises the allowance to one share at most. An allowance that is already higher,
    /// because of a granted claim, stays as it is.
    pub(crate) fn refund(&mut self, terms: Terms, bytes: u64) {
        let allowance = self.of(terms);
        allowance.left =
            allowance.left.saturating_add(bytes).min(allowance.share).max(allowance.left);
        allowance.growth = allowance.growth.saturating_sub(bytes);
        allowance.free = allowance.free.map(|free| free.saturating_add(bytes));
    }

    /// Makes the next message that exceeds the allowance wait for a new survey, instead of failing.
    pub(crate) fn forget_survey(&mut self, pool: Pool) {
        if let Some(allowance) = self.allowances.get_mut(&pool) {
            allowance.free = None;
        }
    }

    /// The bytes that the surveys of other shards must count as stored: the claim that this shard
    /// is asking for, plus what is left of a granted claim.
    pub(crate) fn claim(&self, pool: Pool) -> u64 {
        let claim = |allowance: &StorageAllowance| {
            allowance.pending_claim() + allowance.left.saturating_sub(allowance.share)
        };
        self.allowances.get(&pool).map_or(0, claim)
    }

    /// Expires the results of old surveys, and returns the pools that need a new survey. Each of
    /// these pools must then be [renewed](Self::renew). Call this after the streams that were
    /// waiting have run.
    pub(crate) fn poll(&mut self, now: Time) -> Vec<Pool> {
        let mut due = Vec::new();
        self.active.retain(|pool| {
            let Some(allowance) = self.allowances.get_mut(pool) else { return false };
            if allowance.expires_at.take_if(|expires_at| *expires_at <= now).is_some() {
                allowance.free = None;
                allowance.left = allowance.left.min(allowance.share);
                if allowance.phase == Phase::Pausing {
                    allowance.phase = Phase::Idle;
                }
            }
            if allowance.needs_survey() {
                allowance.phase = Phase::Surveying { wanted: allowance.wanted, since: now };
                allowance.growth = 0;
                due.push(*pool);
            }
            allowance.expires_at.is_some()
        });
        due
    }

    /// Applies the result of a survey; `None` means that it has failed.
    ///
    /// A failed survey grants nothing. Otherwise a tenant could exceed its limit by slowing down
    /// the shards that hold its data. Whether the survey has failed or not, this clears the
    /// request, so the account's waiting streams must ask again.
    pub(crate) fn renew(&mut self, pool: Pool, survey: Option<Survey>, now: Time, random: u64) {
        let Some(allowance) = self.allowances.get_mut(&pool) else { return };
        let Phase::Surveying { wanted, since } = allowance.phase else { return };
        self.active.insert(pool);
        let Some(survey) = survey else {
            allowance.wanted = 0;
            allowance.phase = Phase::Pausing;
            allowance.expires_at = Some(now + SURVEY_LIFETIME);
            return;
        };
        let free = allowance.max.saturating_sub(survey.stored);
        let unclaimed = free.saturating_sub(survey.claimed);
        // The limit has room for the amount, but not together with the claims of other shards.
        let is_contended = wanted <= free && wanted > unclaimed;
        let claim = if wanted <= unclaimed { allowance.pending_claim() } else { 0 };
        // Grant a share plus our own claim, as far as the limit has room. Subtract what this shard
        // has added during the survey, because `survey.stored` may not include it.
        allowance.left = (allowance.share + claim).min(unclaimed).saturating_sub(allowance.growth);
        allowance.free = Some(free);
        allowance.wanted = 0;
        if is_contended {
            // The pauses must be longer than a survey, or the claims would keep overlapping.
            let pause = Duration::from_nanos(random % nanos(SURVEY_LIFETIME + 4 * (now - since)));
            allowance.phase = Phase::Pausing;
            allowance.expires_at = Some(now + pause);
        } else {
            allowance.phase = Phase::Idle;
            allowance.expires_at = Some(now + SURVEY_LIFETIME);
        }
    }

    /// When to [`poll`](Self::poll) next.
    pub(crate) fn next_deadline(&self, now: Time) -> Option<Time> {
        let allowances = self.active.iter().filter_map(|pool| self.allowances.get(pool));
        allowances
            .filter_map(|allowance| {
                allowance.needs_survey().then_some(now).or(allowance.expires_at)
            })
            .min()
    }
}

/// Whether a message must wait until the shard's allowance is renewed, which this requests.
pub(crate) fn awaits_allowance(core: &mut Core, log: &MessageLog, message: &Delivered) -> bool {
    // Only publishes, and messages from the origin of a mirror or source, have to wait.
    if !matches!(Subscription::of(message), Subscription::Stream(_) | Subscription::Upstream(_)) {
        return false;
    }
    let Some(terms) = core.ledger.allowance_terms(log.account, &log.config) else { return false };
    let block = &message.body[..message.header_len as usize];
    // The body ends with CR LF, which is not stored.
    let len = message.body.len().saturating_sub(2);
    let mut bytes = message_size(log.config.storage, message.subject.len(), block.len(), len);
    let staged = core.quotas.used(log.account, Resource::StagedBytes);
    if staged > 0 && memchr::memmem::find(block, b"Nats-Batch-Commit").is_some() {
        // This message commits an atomic batch, whose earlier messages are staged. They need room
        // too. All of the account's staged bytes are an upper bound on their size.
        bytes += staged as u64;
    }
    core.ledger.awaits_allowance(terms, &log.config, bytes)
}

impl Streams {
    /// Resumes the streams that wait for an allowance of this account.
    pub(crate) fn on_allowance_renewed(&mut self, account: AccountId) {
        for slot in &self.core.busy {
            let stream = &mut self.streams[*slot as usize];
            if stream.account == account {
                stream.tasks.is_waiting = false;
            }
        }
        // The first stream to run may use up the allowance, so the streams take turns at being
        // first.
        if !self.core.busy.is_empty() {
            self.core.busy.rotate_left(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: u64 = 1_000_000;
    const SHARDS: usize = 6;
    const POOL: Pool = Pool { account: AccountId::GLOBAL, tier: 0, is_durable: true };
    const TERMS: Terms = Terms { pool: POOL, max: MAX, shards: SHARDS as u64 };

    #[derive(Default)]
    struct Shard {
        allowances: StorageAllowances,
        stored: u64,
        /// The survey in progress, and how many shards have replied to it.
        survey: Option<(Survey, usize)>,
        /// The size of the message that is next.
        next: Option<u64>,
    }

    /// Interleaves the publishes and surveys of all shards at random. Returns what is stored.
    fn fill(seed: u64, message_bytes_max: u64) -> u64 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut shards: [Shard; SHARDS] = Default::default();
        for step in 0..10_000 {
            let now = Time::ZERO + Duration::from_millis(step);
            let own = random.usize(..SHARDS);
            let total: u64 = shards.iter().map(|shard| shard.stored).sum();
            let continues = shards[own].survey.is_some() && random.bool();
            let survey = if continues { shards[own].survey } else { None };
            match survey {
                Some((survey, SHARDS)) => {
                    shards[own].survey = None;
                    shards[own].allowances.renew(POOL, Some(survey), now, random.u64(..));
                }
                Some((mut survey, other)) => {
                    survey.stored += shards[other].stored;
                    if other != own {
                        survey.claimed += shards[other].allowances.claim(POOL);
                    }
                    shards[own].survey = Some((survey, other + 1));
                }
                None => {}
            }
            let shard = &mut shards[own];
            let bytes = *shard.next.get_or_insert_with(|| random.u64(1..=message_bytes_max));
            if shard.allowances.denies(POOL, bytes) {
                assert!(total + bytes > MAX, "rejected at {total}");
                shard.next = None;
            } else if shard.allowances.covers(TERMS, bytes) {
                shard.allowances.spend(TERMS, bytes);
                shard.stored += bytes;
                shard.next = None;
            } else {
                shard.allowances.request(TERMS, bytes);
            }
            if !shard.allowances.poll(now).is_empty() {
                shard.survey = Some((Survey::default(), 0));
            }
        }
        shards.iter().map(|shard| shard.stored).sum()
    }

    #[test]
    fn failed_surveys_grant_nothing_and_are_repeated() {
        let mut allowances = StorageAllowances::default();
        let (mut added, mut surveys) = (0, 0);
        for now in (0..1000).map(|millis| Time::ZERO + Duration::from_millis(millis)) {
            if allowances.covers(TERMS, 1000) {
                allowances.spend(TERMS, 1000);
                added += 1000;
            } else {
                allowances.request(TERMS, 1000);
            }
            for pool in allowances.poll(now) {
                allowances.renew(pool, None, now, 0);
                surveys += 1;
            }
            assert!(!allowances.denies(POOL, 1000), "the message waits");
        }
        assert!(added <= MAX / LIMIT_PER_SHARES / TERMS.shards, "{added} bytes");
        assert_eq!(surveys, 1000 / SURVEY_LIFETIME.as_millis());

        let later = Time::ZERO + Duration::from_secs(2);
        assert_eq!(allowances.poll(later), [POOL]);
        allowances.renew(POOL, Some(Survey::default()), later, 0);
        assert!(allowances.covers(TERMS, 1000));
    }

    #[test]
    fn concurrent_shards_fill_a_limit_and_exceed_it_by_their_shares_at_most() {
        for seed in 0..5 {
            for message_bytes_max in [2000, 40_000, 400_000] {
                let stored = fill(seed, message_bytes_max);
                let bounds = MAX - message_bytes_max..=MAX + MAX / LIMIT_PER_SHARES;
                assert!(bounds.contains(&stored), "seed {seed}: {stored} bytes");
            }
        }
    }
}
