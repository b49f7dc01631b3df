//! Which other shards hear of the plain interest of this shard's clients.
//!
//! Routers find that interest in the index. Only a shard whose route carries the account must be
//! told of it, for the route's peer. Were it posted to all shards, a subscription in a cluster would
//! cost time and memory on each of them.
//!
//! So before a shard registers its first route of a lane, it becomes a *follower* of that lane on
//! all other shards. It asks each for one page of its table at a time, which keeps the mailboxes
//! short. It follows the lane from then on, even without a route.
//!
//! Invariant: a follower has been told of an entry exactly if [`Followers::of`] names it for the
//! entry's slot. Followers count the changes, so none may be lost or repeated.

use std::ops::Range;

use ringmesh_base::ids::{ShardId, ShardSet};
use ringmesh_conn::EngineOptions;
use ringmesh_proto::route::{RouteLane, pool_index};
use ringmesh_routing::mailbox::{ShardMessage, Side};
use ringmesh_routing::router::AsKey;

use crate::drivers::Subscriptions;

/// The slots of the table that one request covers.
const PAGE_SLOTS: usize = 256;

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
        followers.iter().filter(knows).map(|follower| follower.shard).collect()
    }

    /// Moves a follower past its next page of a table with this many slots, and returns that page.
    fn advance(&mut self, shard: ShardId, lane: RouteLane, slots: usize) -> Range<usize> {
        let Self::ByLane { followers, .. } = self else { return slots..slots };
        let known = followers.iter().position(|it| it.shard == shard && it.lane == lane);
        let start = known.map_or(0, |at| followers.swap_remove(at).next_slot).min(slots);
        let end = slots.min(start + PAGE_SLOTS);
        let next_slot = if end == slots { usize::MAX } else { end };
        followers.push(Follower { shard, lane, next_slot });
        start..end
    }
}

impl Subscriptions<'_> {
    /// Posts the next page of a lane's interest to `shard`.
    pub(crate) fn on_follow(&mut self, shard: ShardId, lane: RouteLane) {
        let (before, slots) = (self.routing.followers.clone(), self.routing.interest.local.slots());
        let page = self.routing.followers.advance(shard, lane, slots);
        let is_last = page.end == slots;
        self.post_to_new_followers(&before, page);
        self.cx.mail.post(shard, ShardMessage::LanePage { is_last });
    }

    /// Makes all shards followers, if a reload has added a leaf node remote or resized the pool.
    pub(crate) fn update_followers(&mut self) {
        let options = &self.cx.options;
        if let Followers::ByLane { pool_size, .. } = self.routing.followers
            && (pool_size != options.routes.pool_size || options.has_leafs_or_gateways())
        {
            let before = std::mem::replace(&mut self.routing.followers, Followers::All);
            self.post_to_new_followers(&before, 0..self.routing.interest.local.slots());
        }
    }

    /// Posts the entries in `slots` to the shards that did not know them `before`. A new follower
    /// may know some already, because a pinned account also has a place in the pool.
    fn post_to_new_followers(&mut self, before: &Followers, slots: Range<usize>) {
        let (now, others) = (&self.routing.followers, self.cx.mail.others());
        for (slot, key) in self.routing.interest.local.own_keys(slots) {
            if self.routing.router.is_indexed(key.key()) {
                let account = self.cx.options.accounts.name(key.key().account);
                let new = now.of(others, account, slot).without(before.of(others, account, slot));
                self.cx
                    .mail
                    .post_all(new, || ShardMessage::Interest(Side::Clients, key.share(), 1));
            }
        }
    }
}
