//! Which other shards hear of the plain interest of this shard's clients.
//!
//! Routers find that interest in the index. Only a shard whose route carries the account must be
//! told of it, for the route's peer. Were it posted to all shards, a subscription in a cluster
//! would cost time and memory on each of them.
//!
//! So before a shard registers its first route of a lane, it becomes a *follower* of that lane on
//! all other shards. It asks each for one page of its table at a time, so that neither stalls. It
//! follows the lane from then on, even without a route.
//!
//! Invariant: a follower has been told of an entry exactly if [`Followers::of`] names it for the
//! entry's slot. Followers count the changes, so none may be lost or repeated.

use std::ops::Range;

use ringmesh_base::ids::{ShardId, ShardSet};
use ringmesh_conn::EngineOptions;
use ringmesh_conn::peer::SYNC_BATCH_SIZE;
use ringmesh_proto::route::{RouteLane, pool_index};
use ringmesh_routing::mailbox::{LanePage, ShardMessage, Side};
use ringmesh_routing::router::AsKey;
use ringmesh_routing::sublist::SharedKey;

use crate::drivers::Subscriptions;
use crate::owners::Routing;

/// The shards that are told of indexed interest.
#[derive(Clone)]
pub(crate) enum Followers {
    /// Those that have asked for the account's lane in a pool of this size.
    ByLane { pool_size: u16, followers: Vec<Follower> },
    /// All, because any shard may have a leaf node or a gateway, or accounts have changed lanes.
    All,
}

/// A shard that follows a lane.
#[derive(Clone)]
pub(crate) struct Follower {
    shard: ShardId,
    lane: RouteLane,
    /// It knows the slots before this one. After the last page, that is all of them.
    next_slot: usize,
}

impl Followers {
    pub(crate) fn new(options: &EngineOptions) -> Self {
        if options.has_leafs_or_gateways() {
            return Self::All;
        }
        Self::ByLane { pool_size: options.routes.pool_size, followers: Vec::new() }
    }

    /// Those of `others` that know the entry of `account` in `slot`.
    pub(super) fn of(&self, others: ShardSet, account: &str, slot: usize) -> ShardSet {
        let Self::ByLane { pool_size, followers } = self else { return others };
        let index = pool_index(account.as_bytes(), *pool_size);
        let knows = |it: &&Follower| slot < it.next_slot && it.lane.includes(account, index);
        let shards = followers.iter().filter(knows).map(|follower| follower.shard);
        shards.filter(|shard| others.contains(*shard)).collect()
    }

    /// Moves a follower past its next page of a table with this many slots, and returns that page.
    fn advance(&mut self, shard: ShardId, lane: RouteLane, slots: usize) -> Range<usize> {
        let Self::ByLane { followers, .. } = self else { return slots..slots };
        let known = followers.iter().position(|it| it.shard == shard && it.lane == lane);
        let start = known.map_or(0, |at| followers.swap_remove(at).next_slot).min(slots);
        let end = slots.min(start + SYNC_BATCH_SIZE);
        let next_slot = if end == slots { usize::MAX } else { end };
        followers.push(Follower { shard, lane, next_slot });
        start..end
    }
}

impl Subscriptions<'_> {
    /// Posts the next page of a lane's interest to `shard`.
    pub(crate) fn on_follow(&mut self, shard: ShardId, lane: RouteLane) {
        let (before, slots) = (self.routing.followers.clone(), self.routing.interest.local.slots());
        let page = self.routing.followers.advance(shard, lane.clone(), slots);
        let is_last = page.end == slots;
        let untold = self.routing.untold(&self.cx.options, ShardSet::of(shard), &before, page);
        let keys = untold.map(|(_, key)| key.share()).collect();
        self.cx
            .mail
            .post(shard, ShardMessage::LanePage(Box::new(LanePage { lane, keys, is_last })));
    }

    /// Makes all shards followers, if a reload has added a leaf node remote or resized the pool.
    pub(crate) fn update_followers(&mut self) {
        let options = &self.cx.options;
        if let Followers::ByLane { pool_size, .. } = self.routing.followers
            && (pool_size != options.routes.pool_size || options.has_leafs_or_gateways())
        {
            let before = std::mem::replace(&mut self.routing.followers, Followers::All);
            let slots = 0..self.routing.interest.local.slots();
            for (shards, key) in self.routing.untold(options, self.cx.mail.others(), &before, slots)
            {
                let message = || ShardMessage::Interest(Side::Clients, key.share(), 1);
                self.cx.mail.post_all(shards, message);
            }
        }
    }
}

impl Routing {
    /// The entries in `slots`, each with the shards that follow it now and did not `before`. Lanes
    /// overlap, because a pinned account also has a place in the pool.
    fn untold(
        &self,
        options: &EngineOptions,
        shards: ShardSet,
        before: &Followers,
        slots: Range<usize>,
    ) -> impl Iterator<Item = (ShardSet, &SharedKey)> {
        self.interest.local.own_keys(slots).filter_map(move |(slot, key)| {
            let account = options.accounts.name(key.key().account);
            let new = self.followers.of(shards, account, slot);
            let new = new.without(before.of(shards, account, slot));
            (!new.is_empty() && self.router.is_indexed(key.key())).then_some((new, key))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_knows_the_pages_so_far_and_after_the_last_every_slot() {
        const PAGE: usize = SYNC_BATCH_SIZE;
        let (shard, mut followers) = (ShardId(1), Followers::new(&EngineOptions::default()));
        let lane = || RouteLane::Account("A".into());
        let knows = |followers: &Followers, account, slot| {
            followers.of(ShardSet::of(shard), account, slot).contains(shard)
        };
        assert!(!knows(&followers, "A", 0));
        assert_eq!(followers.advance(shard, lane(), 3 * PAGE), 0..PAGE);
        assert!(knows(&followers, "A", PAGE - 1) && !knows(&followers, "A", PAGE));
        // The table has emptied, and its new entries were posted as changes.
        assert_eq!(followers.advance(shard, lane(), 5), 5..5);
        assert!(knows(&followers, "A", 9 * PAGE) && !knows(&followers, "B", 0));
    }
}
