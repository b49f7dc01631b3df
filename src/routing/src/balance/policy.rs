//! The rules of `queue_balance`.
//!
//! By default a member is drawn at random. It is *stuck* if its [delay](Load::delay) exceeds 250 ms
//! and four times the group's usual latency. While the stuck members are a minority, their requests
//! go to a member that *keeps up*, whose delay is at most 25 ms or twice the usual latency. If
//! there is none, the stuck member gets the request: it is better that some requests fail than that
//! the working members collapse.

use std::time::Duration;

use ringmesh_ring::Time;

use super::load::Load;

/// The least delay of a stuck member.
const STUCK_DELAY_MIN: Duration = Duration::from_millis(250);
/// A delay that is harmless in any group. Twice the usual latency may be less than the jitter.
const HARMLESS_DELAY: Duration = Duration::from_millis(25);
/// How long a count of the stuck members is reused. It takes a visit to every member.
const COUNT_LIFETIME: Duration = Duration::from_millis(10);
/// The age at which a request is unanswered: at least this, and 20 times the usual latency.
const OVERDUE_MIN: Duration = Duration::from_secs(1);

/// How the member of a queue group is selected for a request (`queue_balance`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// At random, but not from a minority of members that are stuck.
    #[default]
    SkipStuck,
    /// At random. Requests are not tracked.
    Random,
    /// The member with the fewest outstanding requests.
    LeastRequests,
}

/// What a shard knows about a group as a whole.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// An estimate of the median latency of requests that need not queue; `None` until a member has
    /// responded. A group whose members never respond therefore has no stuck ones.
    usual: Option<Duration>,
    /// When the stuck members were last counted, and whether they were a minority.
    count: Option<(Time, bool)>,
}

impl Health {
    /// Moves the usual latency one step towards a sample, however far away that is. It settles
    /// where half of the samples are on either side, so a slow minority cannot raise it much.
    ///
    /// A request that may have queued behind another cannot raise it at all. Members that stand in
    /// for a stuck one build queues, and would otherwise seem to keep up under any load.
    #[inline]
    pub(super) fn measure(&mut self, latency: Duration, may_have_queued: bool) {
        let usual = self.usual.unwrap_or(latency);
        let latency = if may_have_queued { latency.min(usual) } else { latency };
        // A request and its response can share a turn, and an estimate of zero must still grow.
        let step = usual / 8 + Duration::from_micros(1);
        self.usual = Some(latency.clamp(usual.saturating_sub(step), usual + step));
    }

    #[inline]
    pub(super) fn is_stuck(&self, load: &Load, now: Time) -> bool {
        let delay = load.delay(now);
        delay > STUCK_DELAY_MIN && self.usual.is_some_and(|usual| delay > 4 * usual)
    }

    pub(super) fn keeps_up(&self, load: &Load, now: Time) -> bool {
        load.delay(now) <= HARMLESS_DELAY.max(2 * self.usual.unwrap_or_default())
    }

    /// Whether stuck members may be skipped. `members` yields the weight of each member, and its
    /// load if it has had a request. If half of them are stuck, the fault is probably not theirs.
    pub(super) fn may_skip<'a>(
        &mut self,
        members: impl Iterator<Item = (u32, Option<&'a Load>)>,
        now: Time,
    ) -> bool {
        if let Some((at, is_minority)) = self.count
            && now - at < COUNT_LIFETIME
        {
            return is_minority;
        }
        let mut all = 0;
        let mut stuck = 0;
        for (weight, load) in members {
            all += u64::from(weight);
            if load.is_some_and(|load| self.is_stuck(load, now)) {
                stuck += u64::from(weight);
            }
        }
        let is_minority = 2 * stuck < all;
        self.count = Some((now, is_minority));
        is_minority
    }

    /// The age at which a request counts as unanswered.
    pub(super) fn overdue_after(&self) -> Duration {
        self.usual.map_or(2 * OVERDUE_MIN, |usual| OVERDUE_MIN.max(20 * usual))
    }
}

/// Orders the members of a comparison. The lowest wins.
pub(super) type Rank = (u32, Duration);

/// The rank of a member under [`Policy::LeastRequests`]. `weight` is the number of members that it
/// stands for.
///
/// At low load every member is idle, and a slow one would get a request as soon as it has finished
/// the last. Among equals, a member therefore first rests for as long as it has worked.
pub(super) fn busyness(load: &Load, weight: u32, now: Time) -> Rank {
    let rest_left = if weight == 1 { load.rest_left(now) } else { Duration::ZERO };
    (load.outstanding() / weight.max(1), rest_left)
}
