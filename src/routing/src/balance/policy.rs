//! Which candidate gets a request. Latencies are in nanoseconds.
//!
//! The candidate with the shortest backlog wins, if it has credit. Credit bounds the long-term
//! shares: a member that fails fast always has the shortest backlog, and its responses can look
//! like any other. Only a candidate that is worse than the *majority* of its group loses its share
//! to the others. A group without a majority, such as one fast and one slow member, is split
//! evenly. A fast majority may be failing, so it does not set the norm if the responses of a slower
//! candidate look different, or if the whole group used to be slower.

use ringmesh_ring::Time;
use slab::Slab;

use super::likeness::Likeness;
use super::load::{Load, STRIDE_MAX};
use super::suspension::Suspension;

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1000 * MILLISECOND;

/// A latency must exceed twice the typical one by this much to be slow, so that jitter is not.
const SLOW_MARGIN: u64 = MILLISECOND / 4;
/// By how much a failing candidate's error rate exceeds the lowest in its group.
const ERROR_MARGIN: f32 = 0.375;
/// A shard or server loses requests if it needs this many times more per response than the best
/// candidate.
const LOSSY_FACTOR: f32 = 1.5;
/// The least backlog and time without a response that make a candidate silent.
const SILENT_BACKLOG: u64 = 4;
const SILENT_AFTER: u64 = 250 * MILLISECOND;
/// A candidate is probed once it has not won for this long, and has missed this many requests.
const PROBE_AFTER: u64 = 2 * SECOND;
const PROBE_AFTER_MISSED: f32 = 16.0;
/// The credit that a normal candidate earns, relative to an even split. The surplus lets it stand
/// in for others that are busy.
const SURPLUS: f32 = 1.125;
/// The most that any candidate earns, relative to its random share.
const SHARE_FACTOR_MAX: f32 = 2.0;
/// The most credit that a candidate can save, in requests.
const CREDIT_MAX: f32 = 32.0;
/// A group is overloaded if its typical latency exceeds this, and has grown by this factor while
/// candidates were avoided.
const OVERLOAD_ABOVE: u64 = 250 * MILLISECOND;
const OVERLOAD_FACTOR: u64 = 8;
/// For how long after avoiding a candidate a rise of the latency is attributed to that.
const AVOIDANCE_MEMORY: u64 = 10 * SECOND;
/// The norm is reviewed after this many choices or this time, whichever comes first.
const REVIEW_AFTER_CHOICES: u32 = 64;
const REVIEW_AFTER: u64 = 10 * MILLISECOND;
/// The [`History`] takes a sample once both this time and this many choices have passed.
const SAMPLE_AFTER: u64 = SECOND;
const SAMPLE_AFTER_CHOICES: u32 = 64;
/// The samples that establish a group's latency. The lowest counts, because a start can be slow.
const FIRST_SAMPLES: u8 = 3;

/// The cost of a failing candidate, which exceeds any backlog.
const COST_FAILING: u64 = u64::MAX / 2;
const COST_LOSSY: u64 = 16;
const COST_WITHOUT_CREDIT: u64 = u64::MAX;

/// How a candidate compares with its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Normal,
    /// Less than half the typical latency. The candidate may be better, or may fail without saying
    /// so, and gets no more than its random share.
    Fast,
    /// The responses bypass this shard, so the candidate gets its random share.
    Unseen,
    /// More than twice the typical latency.
    Slow,
    /// Several members, of which some do not respond. A nats-server does not avoid those itself.
    Lossy,
    /// Far more error responses than the best candidate.
    Failing,
    /// Several requests and no response.
    Silent,
}

/// A candidate during a choice.
pub(super) struct Entry {
    pub(super) load: usize,
    weight: u32,
    share: u32,
    standing: Standing,
    cost: u64,
}

impl Entry {
    pub(super) const fn new(load: usize, weight: u32, share: u32) -> Self {
        Self { load, weight, share, standing: Standing::Normal, cost: 0 }
    }
}

/// A latency, and the number of members that have it.
pub(super) type Vote = (u64, u64);

/// The long-term latency of a group's majority.
#[derive(Debug, Default)]
struct History {
    latency: u64,
    /// The number of samples, up to [`FIRST_SAMPLES`].
    samples: u8,
    sampled_at: Time,
    /// The choices since the last sample.
    choices: u32,
}

impl History {
    fn established(&self) -> Option<u64> {
        (self.samples == FIRST_SAMPLES).then_some(self.latency)
    }

    /// Moves towards `median`, far more slowly than the averages of the members do.
    fn follow(&mut self, median: u64, choices: u32, now: Time) {
        self.choices = self.choices.saturating_add(choices);
        let elapsed = now.nanos().saturating_sub(self.sampled_at.nanos());
        if self.choices < SAMPLE_AFTER_CHOICES || elapsed < SAMPLE_AFTER {
            return;
        }
        self.choices = 0;
        self.sampled_at = now;
        let step = self.latency / 32;
        self.latency = match self.samples {
            0 => median,
            FIRST_SAMPLES => median.clamp(self.latency - step, self.latency + step),
            _ => median.min(self.latency),
        };
        self.samples = (self.samples + 1).min(FIRST_SAMPLES);
    }
}

/// What is normal for a group.
#[derive(Debug, Default)]
pub(super) struct Norm {
    /// The lowest latency that more than half of the members achieve. While those may be failing,
    /// it is the latency of the others.
    typical: Option<u64>,
    history: History,
    pub(super) likeness: Likeness,
    /// The lowest error rate of a candidate.
    errors: f32,
    /// The fewest requests per response of a candidate.
    stride: f32,
    /// The backlog that requests which nobody answers can explain. Unless it is zero, backlogs do
    /// not show the load.
    noise: u64,
    /// The typical latency before candidates were avoided.
    baseline: Option<u64>,
    /// When a candidate was last found slow, failing or silent.
    avoided_at: Option<Time>,
    /// The other candidates cannot carry the share of the avoided ones. All then get their random
    /// share: it is better that some requests fail than that all time out.
    is_overloaded: bool,
    choices: u32,
    reviewed_at: Time,
    pub(super) suspension: Suspension,
}

impl Norm {
    /// The credit of a new candidate. A member that restarts in a loop must not gain from it.
    pub(super) const fn initial_credit(&self) -> f32 {
        if self.typical.is_some() { 1.0 } else { CREDIT_MAX / 4.0 }
    }

    /// Returns the position of the winner, and charges it. `entries` must not be empty.
    #[inline]
    pub(super) fn choose(
        &self,
        entries: &mut [Entry],
        loads: &mut Slab<Load>,
        now: Time,
        random: u64,
    ) -> usize {
        let index = match entries {
            [_] => 0,
            _ => self.compete(entries, loads, now, random),
        };
        let winner = &mut loads[entries[index].load];
        if entries.len() > 1 {
            winner.credit = (winner.credit - 1.0).max(0.0);
        }
        winner.missed = 0.0;
        winner.chosen_at = now;
        winner.is_aggregate = entries[index].weight > 1;
        index
    }

    fn compete(
        &self,
        entries: &mut [Entry],
        loads: &mut Slab<Load>,
        now: Time,
        random: u64,
    ) -> usize {
        let mut shares = Shares::default();
        for entry in entries.iter_mut() {
            entry.standing = self.standing(&loads[entry.load], now);
            shares.add(entry.standing, entry.share);
        }
        let income = shares.income(self.is_overloaded);
        let mut lowest = u64::MAX;
        let mut tied = 0;
        for entry in entries.iter_mut() {
            let load = &mut loads[entry.load];
            let share = entry.share as f32;
            load.credit = (load.credit + share * income.of(entry.standing)).min(CREDIT_MAX);
            load.missed += share * income.random;
            load.eligible_at = now;
            entry.cost = self.cost(entry, load, now);
            if entry.cost < lowest {
                lowest = entry.cost;
                tied = 0;
            }
            if entry.cost == lowest {
                tied += u64::from(entry.share);
            }
        }
        // Ties are drawn in proportion to their shares.
        let mut at = (u128::from(random) * u128::from(tied)) >> 64;
        let is_drawn = |entry: &Entry| {
            let share = if entry.cost == lowest { u128::from(entry.share) } else { 0 };
            at.checked_sub(share).map(|rest| at = rest).is_none()
        };
        entries.iter().position(is_drawn).unwrap_or(0)
    }

    #[inline]
    fn standing(&self, load: &Load, now: Time) -> Standing {
        if load.is_unseen {
            return Standing::Unseen;
        }
        if self.is_silent(load, now) {
            return Standing::Silent;
        }
        if load.errors > self.errors + ERROR_MARGIN {
            return Standing::Failing;
        }
        if load.is_aggregate && load.stride > LOSSY_FACTOR * self.stride.max(1.0) {
            return Standing::Lossy;
        }
        match (load.latency, self.typical) {
            (Some(own), Some(typical)) if is_slow(own.average, typical) => Standing::Slow,
            (Some(own), Some(typical)) if own.average < typical / 2 => Standing::Fast,
            _ => Standing::Normal,
        }
    }

    #[inline]
    pub(super) fn is_silent(&self, load: &Load, now: Time) -> bool {
        load.backlog() >= SILENT_BACKLOG * (1 + self.noise)
            && load.silence(now) > SILENT_AFTER
            && load.silence(now) > self.patience(load, 4)
            && !load.is_unseen
    }

    /// Whether a candidate is about to be silent while others have responded.
    pub(super) fn is_suspect(&self, load: &Load, now: Time) -> bool {
        self.typical.is_some()
            && 2 * load.backlog() >= SILENT_BACKLOG * (1 + self.noise)
            && 2 * load.silence(now) > self.patience(load, 4)
    }

    /// A wait that exceeds the candidate's recent latencies, and `factor` times the typical one.
    fn patience(&self, load: &Load, factor: u64) -> u64 {
        let peak = load.latency.map_or(0, |latency| latency.peak);
        (2 * peak).max(factor * self.typical.unwrap_or(0))
    }

    /// The age at which a request counts as unanswered.
    pub(super) fn overdue_after(&self, load: &Load) -> std::time::Duration {
        let least = if self.typical.is_some() { SECOND } else { 2 * SECOND };
        std::time::Duration::from_nanos(self.patience(load, 20).max(least))
    }

    /// How long a new request would wait, in typical latencies.
    #[inline]
    fn cost(&self, entry: &Entry, load: &Load, now: Time) -> u64 {
        if load.credit < 1.0 {
            return COST_WITHOUT_CREDIT;
        }
        if load.missed >= PROBE_AFTER_MISSED && is_rested(load, now) {
            return 0;
        }
        let backlog = load.backlog().saturating_sub(self.noise);
        let queued = match entry.standing {
            Standing::Silent => backlog.div_ceil(entry.weight.max(1).into()),
            Standing::Unseen => 0,
            // A member whose last requests need no response would look busy, and so stay idle.
            _ if self.noise > 0 => 0,
            _ if entry.weight > 1 => backlog / u64::from(entry.weight),
            _ => backlog,
        };
        // After a good response, an avoided candidate gets one request at a time, until its
        // average has recovered or a response is bad again.
        match (entry.standing, load.latency, self.typical) {
            (Standing::Failing, ..) if backlog > 0 || load.last_was_error => COST_FAILING + queued,
            (Standing::Lossy, ..) if backlog > 0 => COST_LOSSY + queued,
            (Standing::Slow, Some(own), Some(typical))
                if backlog > 0 || is_slow(own.last, typical) =>
            {
                queued + own.average / typical - 1
            }
            _ => queued,
        }
    }

    /// Counts a choice. Returns whether a review is due.
    #[inline]
    pub(super) const fn count_choice(&mut self, now: Time) -> bool {
        self.choices += 1;
        self.choices >= REVIEW_AFTER_CHOICES
            || now.nanos().saturating_sub(self.reviewed_at.nanos()) >= REVIEW_AFTER
    }

    /// Derives the norm from the candidates and their shares. `votes` is a buffer.
    pub(super) fn review<'a>(
        &mut self,
        candidates: impl Iterator<Item = (&'a Load, u32)> + Clone,
        votes: &mut Vec<Vote>,
        now: Time,
    ) {
        let choices = std::mem::take(&mut self.choices);
        self.reviewed_at = now;
        let responsive =
            candidates.clone().filter(|(load, _)| !load.is_unseen && !self.is_silent(load, now));
        let heard = responsive.clone().filter(|(load, _)| load.has_responded());
        let stride = heard.clone().map(|(load, _)| load.stride).reduce(f32::min).unwrap_or(1.0);
        let errors = heard.map(|(load, _)| load.errors).reduce(f32::min).unwrap_or(0.0);
        votes.clear();
        // The highest latency whose responses are not known to be like those of the majority.
        let mut unlike = 0;
        for (load, share) in responsive.filter(|(load, _)| load.errors <= errors + ERROR_MARGIN) {
            let Some(latency) = load.latency else { continue };
            if !self.likeness.is_alike(load.distance) {
                unlike = unlike.max(latency.average);
            }
            // One slow member raises the average of its shard or server. The best member there
            // votes by itself, or a group of four on two shards would never have a majority.
            let others = u64::from(share).saturating_sub(1);
            if load.is_aggregate && others > 0 {
                let excess = latency.average.saturating_sub(latency.low);
                votes.push((latency.low, 1));
                votes.push((latency.average + excess / others, others));
            } else {
                votes.push((latency.average, share.into()));
            }
        }
        self.errors = errors;
        self.stride = stride;
        self.noise = noise(stride);
        if let Some(median) = upper_median(votes) {
            // Members that begin to fail without saying so become fast. If they are the majority,
            // the working members must not count as slow.
            let is_split = votes.iter().any(|(latency, _)| is_slow(*latency, median));
            let former =
                self.history.established().filter(|former| is_split && median < former / 2);
            let unlike = Some(unlike).filter(|latency| is_slow(*latency, median));
            self.typical = former.max(unlike).or(Some(median));
            self.likeness.renew(slow_above(median));
            if self.typical == Some(median) {
                self.history.follow(median, choices, now);
            }
        }
        let is_avoided = |load| {
            !matches!(
                self.standing(load, now),
                Standing::Normal | Standing::Fast | Standing::Unseen
            )
        };
        if candidates.map(|(load, _)| load).any(is_avoided) {
            self.avoided_at = Some(now);
        }
        self.check_overload(now);
    }

    fn check_overload(&mut self, now: Time) {
        let Some(typical) = self.typical else { return };
        let is_recent = |at: Time| now.nanos().saturating_sub(at.nanos()) < AVOIDANCE_MEMORY;
        let baseline = match self.baseline {
            Some(before) if self.avoided_at.is_some_and(is_recent) => before.min(typical),
            _ => typical,
        };
        self.baseline = Some(baseline);
        self.is_overloaded = typical > OVERLOAD_ABOVE.max(OVERLOAD_FACTOR * baseline);
    }
}

/// The length that few runs of unanswered requests exceed, given the requests per response.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
const fn noise(stride: f32) -> u64 {
    // A stride is underestimated near its limit, and then no run is too long.
    if stride > STRIDE_MAX as f32 * 0.75 { u32::MAX as u64 } else { (8.0 * (stride - 1.0)) as u64 }
}

const fn slow_above(typical: u64) -> u64 {
    2 * typical + SLOW_MARGIN
}

const fn is_slow(latency: u64, typical: u64) -> bool {
    latency > slow_above(typical)
}

/// Whether enough time has passed to probe a candidate.
fn is_rested(load: &Load, now: Time) -> bool {
    let average = load.latency.map_or(0, |latency| latency.average);
    now.nanos().saturating_sub(load.chosen_at.nanos()) >= PROBE_AFTER.max(4 * average)
}

/// The lowest latency that more than half of the votes do not exceed.
fn upper_median(votes: &mut [Vote]) -> Option<u64> {
    votes.sort_unstable();
    let total: u64 = votes.iter().map(|(_, members)| members).sum();
    let mut seen = 0;
    votes.iter().find_map(|(latency, members)| {
        seen += members;
        (2 * seen > total).then_some(*latency)
    })
}

/// The members of a choice, by standing.
#[derive(Default)]
struct Shares {
    all: u64,
    normal: u64,
    fast: u64,
    slow: u64,
}

/// The credit that one member earns in a choice. Together the members earn at least one request.
struct Income {
    /// One member's share under random choice.
    random: f32,
    normal: f32,
    fast: f32,
}

impl Shares {
    #[inline]
    fn add(&mut self, standing: Standing, share: u32) {
        let share = u64::from(share);
        self.all += share;
        match standing {
            Standing::Normal => self.normal += share,
            Standing::Fast | Standing::Unseen => self.fast += share,
            Standing::Slow | Standing::Lossy => self.slow += share,
            Standing::Failing | Standing::Silent => {}
        }
    }

    #[inline]
    fn income(&self, is_overloaded: bool) -> Income {
        let random = 1.0 / self.all as f32;
        if is_overloaded {
            return Income { random, normal: random, fast: random };
        }
        if self.normal == self.all {
            return Income { random, normal: SURPLUS * random, fast: random };
        }
        let most = SHARE_FACTOR_MAX * random;
        // A fast candidate inherits only requests that would have failed anyway.
        let working = self.normal + self.fast + self.slow;
        let fast = (1.0 / working.max(1) as f32).min(most);
        let rest = 1.0 - fast * self.fast as f32;
        let normal = (SURPLUS * rest / self.normal.max(1) as f32).min(most);
        Income { random, normal, fast }
    }
}

impl Income {
    #[inline]
    const fn of(&self, standing: Standing) -> f32 {
        match standing {
            Standing::Normal => self.normal,
            Standing::Fast | Standing::Unseen => self.fast,
            Standing::Slow | Standing::Lossy | Standing::Failing | Standing::Silent => self.random,
        }
    }
}
