//! Keeps subscribers behind a failed connection from counting as present.
//!
//! A *link* is a route, gateway or leaf node connection. It is *away* if it has failed for so long
//! that nats-server would have closed it, but may still resume. An away link keeps its
//! subscriptions, so that it collects messages until its peer returns. But nobody should wait for
//! those subscribers: a request that only they match gets "no responders", and a consumer stops
//! delivering to them.
//!
//! The publisher may be on another shard, which knows only the total *weight* (the number of
//! subscribers) on the link's shard. So every shard gets a copy of the link's interest, and
//! subtracts it. For example, `orders` has a weight of 3, from a client and two leaf nodes. If both
//! leaf nodes go away, the away weight is 2, and the subject is still *reachable*. Once the client
//! unsubscribes, it is not.
//!
//! Invariant: the away weight never exceeds what the away links really contribute, so that a
//! subscriber who is present is never overlooked. A copy that is partly added only undercounts,
//! which is safe. A copy that is partly removed overcounts, so the shard ignores all away weights
//! until the removal is complete.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use ringmesh_base::ids::{AccountId, ConnSlot, ShardId, SubscriptionId};

use super::{AsKey, Router};
use crate::sublist::{Owner, SharedKey, Sublist};

/// The subscriptions of a link at the moment when it went away, with their weights.
pub type AwayKeys = Arc<[(SharedKey, u32)]>;

/// The keys that one turn adds or removes.
const KEYS_PER_TURN: usize = 256;

#[derive(Default)]
pub(super) struct AwayInterest {
    /// The away weights of the accounts that have any.
    weights: BTreeMap<AccountId, Sublist>,
    copies: BTreeMap<(ShardId, ConnSlot), InterestCopy>,
    /// The links whose copies may have keys left to add.
    adding: VecDeque<(ShardId, ConnSlot)>,
    /// The copies that are withdrawn, and not yet removed.
    removing: Vec<InterestCopy>,
    /// The links of this shard that have a copy.
    own: BTreeSet<ConnSlot>,
    /// Links of this shard that have lost interest since it was copied, so that their copy must be
    /// withdrawn.
    outdated: Vec<ConnSlot>,
}

struct InterestCopy {
    keys: AwayKeys,
    /// How many leading keys are in `weights`.
    added: usize,
}

impl AwayInterest {
    /// Notes that `owner` has lost some interest. That can happen while it is away, in a reload.
    pub(super) fn on_removal(&mut self, owner: Owner) {
        self.outdated.extend(owner.link().filter(|slot| self.own.remove(slot)));
    }

    /// The away weights of an account, unless it has none or they cannot be trusted.
    fn of(&self, account: AccountId) -> Option<&Sublist> {
        self.weights.get(&account).filter(|_| self.removing.is_empty() && self.outdated.is_empty())
    }
}

impl Router {
    /// Copies the interest of a link of this shard that has gone away. The caller must
    /// [pass](Self::set_away) the copy to every shard.
    pub fn copy_interest(&mut self, slot: ConnSlot) -> AwayKeys {
        self.away.own.insert(slot);
        let subscriptions = self.interest_of(|owner| owner.link() == Some(slot));
        subscriptions
            .map(|subscription| (subscription.key().share(), subscription.weight))
            .collect()
    }

    /// Stores the copy of the interest of a link of any shard, or withdraws it if `keys` is `None`.
    /// `here` is this router's shard.
    pub fn set_away(
        &mut self,
        here: ShardId,
        (shard, slot): (ShardId, ConnSlot),
        keys: Option<AwayKeys>,
    ) {
        if shard == here && keys.is_none() {
            self.away.own.remove(&slot);
            self.away.outdated.retain(|outdated| *outdated != slot);
        }
        self.away.removing.extend(self.away.copies.remove(&(shard, slot)));
        if let Some(keys) = keys {
            self.away.copies.insert((shard, slot), InterestCopy { keys, added: 0 });
            self.away.adding.push_back((shard, slot));
        }
    }

    /// A link of this shard whose copy the caller must withdraw from every shard.
    pub fn pop_outdated_away(&mut self) -> Option<ConnSlot> {
        self.away.outdated.pop()
    }

    /// Whether [`update_away`](Self::update_away) has nothing to do.
    #[must_use]
    pub fn is_away_current(&self) -> bool {
        self.away.adding.is_empty()
            && self.away.removing.is_empty()
            && self.away.outdated.is_empty()
    }

    /// Does one turn's work of adding and removing copies.
    pub fn update_away(&mut self) {
        for _ in 0..KEYS_PER_TURN {
            let away = &mut self.away;
            if let Some(copy) = away.removing.last_mut() {
                let Some(last) = copy.added.checked_sub(1) else {
                    away.removing.pop();
                    continue;
                };
                copy.added = last;
                let (key, weight) = copy.keys[last].clone();
                self.change_away(&key, |total| total - weight);
                // A push consumer that has stopped for this subscriber may continue.
                self.report_new_interest(&key);
            } else if let Some(link) = away.adding.front() {
                let copy = away.copies.get_mut(link).filter(|copy| copy.added < copy.keys.len());
                let Some(copy) = copy else {
                    away.adding.pop_front();
                    continue;
                };
                let (key, weight) = copy.keys[copy.added].clone();
                copy.added += 1;
                self.change_away(&key, |total| total + weight);
            } else {
                return;
            }
        }
    }

    fn change_away(&mut self, key: &SharedKey, update: impl FnOnce(u32) -> u32) {
        let weights =
            self.away.weights.entry(key.account).or_insert_with(|| self.sublists.uncached());
        let filter = (&*key.subject, key.queue.as_deref());
        weights.update_shared(filter, SubscriptionId::at(0), || key.share(), update);
        if weights.is_empty() {
            self.away.weights.remove(&key.account);
        }
        // Consumers and repeated publishes look at the interest again only if it has changed.
        self.sublists[key.account].invalidate_matching(&key.subject);
    }

    /// Whether a subject has interest, and all of it is behind links that are away.
    #[inline]
    pub fn is_only_away(&mut self, account: AccountId, subject: &[u8]) -> bool {
        if self.away.of(account).is_none() {
            return false;
        }
        let weights = self.away.weights.get_mut(&account).expect("the account has away weights");
        let away = weights.matching_weight(subject);
        away > 0 && away >= self.sublists[account].matching_weight(subject)
    }

    /// Whether a subscription that is not away has exactly this subject and queue group.
    #[must_use]
    pub fn has_reachable_subscription(
        &self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> bool {
        match self.away_weight(account, subject, queue) {
            0 => self.has_subscription_to(account, subject, queue),
            away => self.sublists[account].exact_weight(subject, queue) > away,
        }
    }

    /// The weight that away links on any shard contribute to exactly this subject and queue group.
    pub(super) fn away_weight(
        &self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> u64 {
        self.away.of(account).map_or(0, |weights| weights.exact_weight(subject, queue))
    }
}
