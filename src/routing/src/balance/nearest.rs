//! The rule of `queue_balance: nearest`: a request goes to the member that should answer soonest.
//!
//! A member's rank is its *distance*, the round trip of the route to it, plus the *wait* behind the
//! requests that it already has. Say that a job takes 20 ms and the next zone is 1 ms away. A free
//! member here ranks 0, a free one there 1 ms, and a busy one here 20 ms. If a job takes 0.1 ms
//! instead, up to ten requests wait here, because that is still sooner.
//!
//! What one more request ahead costs is learned for each group. It begins as a whole job, and falls
//! towards zero if the members work on many requests at once.
//!
//! The time of the job itself is no part of the rank. It varies by more than a round trip, so
//! requests would follow the member with the luckiest samples, or one that fails at once. Instead,
//! the member that was drawn at random sets a *bar*: a member that is much slower, or has more
//! errors, cannot take that member's request. A bad member therefore gets only the requests that
//! were drawn for it, which is its random share at most, and which shows when it has recovered.
//!
//! All times in this module are nanoseconds.

use std::time::Duration;

use ringmesh_ring::Time;

use super::load::Load;
use super::policy::Health;
use super::survey::Gauge;

/// The distance of a route that has not been measured: behind this server's own members, and ahead
/// of the other routes, so that the route is tried.
const DISTANCE_MIN: u64 = 1000;
/// The time of a job in a group that has never responded. It exceeds any distance, so the first
/// burst of requests is spread evenly.
const JOB_UNKNOWN: u64 = 1_000_000_000;
/// The unit of [`Queueing`].
const WHOLE_JOB: u64 = 1 << 20;
/// The error rate of a member whose responses are all errors.
const ALL_ERRORS: u32 = 1 << 16;
/// The error rate is a moving average of about this many responses.
const ERRORS_WINDOW: u32 = 32;
/// A difference between error rates that can be chance: two errors in the window.
const ERRORS_MARGIN: u32 = 2 * ALL_ERRORS / ERRORS_WINDOW;

/// What is known about how soon one member answers.
#[derive(Debug, Default)]
pub(super) struct Estimate {
    /// The round trip to the member's server; zero for this server.
    distance: u64,
    /// The median latency of the requests that had none ahead of them.
    typical: Option<u64>,
    /// The lowest latency of late. It falls at once, so that a slow first response, from a process
    /// that has yet to warm up, is forgotten with the second.
    recent_fastest: u64,
    /// The share of responses with an error code, out of `ALL_ERRORS`.
    errors: u32,
    /// If the member is behind another shard, the requests of all shards that it has yet to answer.
    pub(super) gauge: Option<Gauge>,
}

/// The median delay that one request ahead has caused in a group, as a share of a job.
///
/// It belongs to the group because a member that seems to build queues gets no request while it has
/// one, and so could not show the contrary.
#[derive(Debug)]
pub(super) struct Queueing(u64);

/// What a member must meet to take a request that was drawn for another.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bar {
    latency: u64,
    errors: u32,
}

/// A member as a candidate for one request.
#[derive(Clone, Copy)]
pub(super) struct Prospect<'a> {
    pub(super) estimate: &'a Estimate,
    pub(super) load: &'a Load,
    /// The number of subscribers that the member stands for.
    pub(super) weight: u32,
    pub(super) health: &'a Health,
    pub(super) now: Time,
}

impl Estimate {
    /// The estimate for a member that has had no request.
    pub(super) fn new(is_behind_route: bool) -> Self {
        Self { distance: if is_behind_route { DISTANCE_MIN } else { 0 }, ..Self::default() }
    }

    pub(super) fn set_distance(&mut self, round_trip: Duration) {
        self.distance = nanos(round_trip).max(DISTANCE_MIN);
    }

    pub(super) const fn has_succeeded(&self) -> bool {
        self.typical.is_some()
    }

    /// The number of requests that a new request would find ahead of it, at the least busy of the
    /// `weight` subscribers that the member stands for.
    #[inline]
    pub(super) fn ahead(&self, load: &Load, weight: u32) -> u32 {
        let outstanding = load.outstanding().max(self.gauge.as_ref().map_or(0, Gauge::read));
        if weight > 1 { outstanding / weight } else { outstanding }
    }

    /// Whether no other member can rank lower.
    #[inline]
    pub(super) fn is_near_and_idle(&self, load: &Load) -> bool {
        self.distance == 0 && self.ahead(load, 1) == 0
    }

    /// Records a response with an error code. Its latency says nothing about a job.
    pub(super) const fn on_error(&mut self) {
        self.errors += (ALL_ERRORS - self.errors) / ERRORS_WINDOW;
    }

    /// Records a successful response to a request that had `ahead` others before it.
    #[inline]
    pub(super) fn on_success(&mut self, latency: Duration, ahead: u16, queueing: &mut Queueing) {
        let latency = nanos(latency);
        self.errors -= self.errors.div_ceil(ERRORS_WINDOW);
        let Some(typical) = self.typical else {
            self.typical = Some(latency);
            self.recent_fastest = latency;
            return;
        };
        self.recent_fastest = latency.min(step_up(step_up(self.recent_fastest)));
        // A request that has queued can only show that the member is faster than we thought.
        if ahead == 0 || latency < typical {
            self.typical = Some(approach(typical, latency));
        }
        // The requests ahead at a distant member may all be on their way. Unless a job takes longer
        // than that way, their number says nothing about a queue.
        let job = typical.saturating_sub(self.distance);
        if ahead > 0 && job > 2 * self.distance {
            let each = latency.saturating_sub(typical) / u64::from(ahead);
            queueing.0 = approach(queueing.0, each.min(job) * WHOLE_JOB / job);
        }
    }

    /// The time of a job. `typical` cannot rise while the member always has a queue, so it may be
    /// out of date.
    #[inline]
    fn job(&self, typical: u64) -> u64 {
        typical.max(self.recent_fastest).saturating_sub(self.distance)
    }
}

impl Queueing {
    /// The time that each request ahead adds.
    ///
    /// On average, a request arrives when the job ahead of it is half done. But it may arrive at
    /// the start, and must not queue for longer than the way to an idle member takes. So the
    /// average counts twice.
    #[inline]
    fn per_request(&self, job: u64) -> u64 {
        job * WHOLE_JOB.min(2 * self.0) / WHOLE_JOB
    }
}

impl Default for Queueing {
    /// Members work on one request at a time.
    fn default() -> Self {
        Self(WHOLE_JOB / 2)
    }
}

impl Prospect<'_> {
    /// The member's rank, of which the lowest wins; `None` if the member misses the `bar`.
    ///
    /// `random` lengthens the distance by up to a quarter. Servers that are about equally far then
    /// share the requests, which would otherwise all go to the one with the luckiest PING.
    #[inline]
    pub(super) fn rank(&self, bar: Option<Bar>, random: &mut fastrand::Rng) -> Option<u64> {
        let Estimate { distance, recent_fastest, errors, .. } = *self.estimate;
        if bar.is_some_and(|bar| recent_fastest > bar.latency || errors > bar.errors) {
            return None;
        }
        let spread = if distance > 0 { random.u64(..=distance / 4) } else { 0 };
        Some(self.wait().saturating_add(distance + spread))
    }

    /// The bar that the member sets if it is the drawn member: twice the latency that it would
    /// have, and half as many errors again.
    ///
    /// A distant member gets no requests while the near ones are free, so we would never learn that
    /// it is faster. When it is new or due for a probe, its job therefore counts as zero. It then
    /// gets the request if the near members take more than twice its distance.
    #[inline]
    pub(super) fn bar(&self, is_stuck: bool) -> Bar {
        let Estimate { distance, typical, errors, .. } = *self.estimate;
        let is_tried = self.load.is_new() || self.load.is_due_for_probe(self.now);
        let latency = match (is_stuck, is_tried) {
            (true, _) => u64::MAX,
            (false, true) => distance,
            // Another shard's routes are one member. If the near server among them has left the
            // group, `typical` takes dozens of responses to rise to the new distance.
            (false, false) => typical.map_or(u64::MAX, |typical| typical.max(distance)),
        };
        Bar {
            latency: latency.saturating_add(self.wait()).saturating_mul(2),
            errors: errors + errors / 2 + ERRORS_MARGIN,
        }
    }

    /// How long a request would wait for the requests ahead of it.
    #[inline]
    fn wait(&self) -> u64 {
        let estimate = self.estimate;
        let ahead = u64::from(estimate.ahead(self.load, self.weight));
        if ahead == 0 {
            return 0;
        }
        // The group's latency stands in until the member has responded.
        let of_group = || Some(nanos(self.health.usual()?) + estimate.distance);
        let Some(typical) = estimate.typical.or_else(of_group) else { return ahead * JOB_UNKNOWN };
        let each = self.health.queueing.per_request(estimate.job(typical));
        // A member that is late will probably take as long again. This is what diverts requests
        // from a member that has just hung, long before it counts as stuck. `waited` can be too
        // high by one latency.
        let late = self.load.waited_nanos(self.now).saturating_sub(2 * typical);
        ahead.saturating_mul(each.max(1)).max(late)
    }
}

/// Moves an estimate towards a sample by at most an eighth, so that it settles at the median.
#[inline]
fn approach(estimate: u64, sample: u64) -> u64 {
    sample.clamp(estimate - estimate / 8, step_up(estimate))
}

/// An eighth more. The constant lets an estimate of zero grow again.
#[inline]
const fn step_up(estimate: u64) -> u64 {
    estimate + estimate / 8 + 1000
}

/// No latency comes near the limit, which keeps a time multiplied by `WHOLE_JOB` from overflowing.
#[inline]
fn nanos(span: Duration) -> u64 {
    const HOUR: u64 = 3600 * 1_000_000_000;
    u64::try_from(span.as_nanos()).map_or(HOUR, |nanos| nanos.min(HOUR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_has_moved_away_yields_to_a_nearer_one() {
        let millis = Duration::from_millis;
        let [mut moved, near] = [1, 4].map(|round_trip| {
            let mut estimate = Estimate::new(true);
            estimate.set_distance(millis(round_trip));
            estimate.on_success(millis(round_trip), 0, &mut Queueing::default());
            estimate
        });
        let (mut load, health, now) = (Load::default(), Health::default(), Time::ZERO);
        let request = load.send(now);
        load.settle();
        load.advance(request, now);
        let yields = |drawn: &Estimate| {
            let [drawn, near] = [drawn, &near].map(|estimate| Prospect {
                estimate,
                load: &load,
                weight: 1,
                health: &health,
                now,
            });
            near.rank(Some(drawn.bar(false)), &mut fastrand::Rng::with_seed(7)).is_some()
        };
        assert!(!yields(&moved));
        moved.set_distance(millis(12));
        assert!(yields(&moved));
    }
}
