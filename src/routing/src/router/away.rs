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
//! A link that works can have away interest too, if its peer reports that the subscribers lie
//! behind an away link of the peer's own. Each such subscription is then copied separately.
//!
//! Invariant: the away weight never exceeds what the away links really contribute, so that a
//! subscriber who is present is never overlooked. A copy that is partly added only undercounts,
//! which is safe. A copy that is partly removed overcounts, so the shard ignores all away weights
//! until the removal is complete.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use ringmesh_base::ids::{AccountId, ConnSlot, ShardId, SubscriptionId};
use ringmesh_base::subject::Subject;

use super::{AsKey, Router};
use crate::sublist::{Owner, SharedKey, Sublist, Subscription};

/// The subscriptions of a link at the moment when it went away.
pub type AwayKeys = Arc<[AwayKey]>;

/// The copy of one subscription.
#[derive(Clone, Debug)]
pub struct AwayKey {
    key: SharedKey,
    weight: u32,
    /// Whether the link leads to a leaf node or hub. If not, it is a route or gateway.
    is_leaf: bool,
}

/// Identifies a copy of interest by its original: a link, or one subscription of a link. It is
/// unique only on the shard that has the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AwaySource {
    link: ConnSlot,
    /// `None` stands for all interest of the link.
    subscription: Option<SubscriptionId>,
}

/// The most keys (subjects with their queue groups) that one event loop iteration adds or removes.
const KEYS_PER_TURN: usize = 256;

#[derive(Default)]
pub(super) struct AwayInterest {
    /// The away weights of the accounts that have any.
    weights: BTreeMap<AccountId, Sublist>,
    copies: BTreeMap<(ShardId, AwaySource), InterestCopy>,
    /// The copies that may have keys left to add.
    adding: VecDeque<(ShardId, AwaySource)>,
    /// The copies that are withdrawn, and not yet removed.
    removing: Vec<InterestCopy>,
    /// The sources on this shard that have a copy.
    own: BTreeSet<AwaySource>,
    /// The sources on this shard whose copy is no longer true, and must be withdrawn.
    outdated: Vec<AwaySource>,
}

struct InterestCopy {
    keys: AwayKeys,
    /// How many leading keys are in `weights`.
    added: usize,
}

fn copy_of(subscription: &Subscription) -> AwayKey {
    let is_leaf = matches!(subscription.owner, Owner::Leaf(_));
    AwayKey { key: subscription.key().share(), weight: subscription.weight, is_leaf }
}

/// The made-up subscription id under which `weights` stores the weights of one kind of link.
///
/// Leaf nodes get 1, and routes and gateways get 0, so that `is_only_away_for` can count the leaf
/// nodes alone.
fn member(is_leaf: bool) -> SubscriptionId {
    SubscriptionId::at(is_leaf.into())
}

impl AwayInterest {
    /// Notes that a subscription has ended or lost weight. Even for a link that is away, a reload
    /// can cause that.
    pub(super) fn on_removal(&mut self, owner: Owner, id: SubscriptionId) {
        if let Some(link) = owner.link() {
            self.outdate(AwaySource { link, subscription: None });
            self.outdate(AwaySource { link, subscription: Some(id) });
        }
    }

    fn outdate(&mut self, source: AwaySource) {
        self.outdated.extend(self.own.take(&source));
    }

    /// The away weights of an account, unless it has none or they cannot be trusted.
    fn of(&self, account: AccountId) -> Option<&Sublist> {
        self.weights.get(&account).filter(|_| self.removing.is_empty() && self.outdated.is_empty())
    }
}

impl Router {
    /// Copies the interest of a link of this shard that has gone away. The caller must
    /// [pass](Self::set_away) the copy to every shard.
    pub fn copy_interest(&mut self, link: ConnSlot) -> (AwaySource, AwayKeys) {
        let source = AwaySource { link, subscription: None };
        self.away.own.insert(source);
        let subscriptions = self.interest_of(|owner| owner.link() == Some(link));
        (source, subscriptions.map(copy_of).collect())
    }

    /// Handles the report of a link's peer that all its subscribers of `subject` are away. That
    /// covers each of the link's subscriptions which match, including those with wildcards. Returns
    /// the new copies, which the caller must [pass](Self::set_away) to every shard.
    pub fn copy_matching(
        &mut self,
        link: ConnSlot,
        account: AccountId,
        subject: &Subject,
    ) -> Vec<(AwaySource, AwayKeys)> {
        let mut copies = Vec::new();
        for id in self.matching_of(link, account, subject) {
            let source = AwaySource { link, subscription: Some(id) };
            if self.away.own.insert(source) {
                copies.push((source, [copy_of(&self.subscriptions[id.index()])].into()));
            }
        }
        copies
    }

    /// Undoes [`copy_matching`](Self::copy_matching).
    pub fn outdate_matching(&mut self, link: ConnSlot, account: AccountId, subject: &Subject) {
        for id in self.matching_of(link, account, subject) {
            self.away.outdate(AwaySource { link, subscription: Some(id) });
        }
    }

    /// Marks all copies of a link's interest as outdated, for `pop_outdated_away` to return.
    pub fn outdate_link(&mut self, link: ConnSlot) {
        let sources = self.away.own.range(AwaySource { link, subscription: None }..);
        let sources: Vec<_> = sources.copied().take_while(|source| source.link == link).collect();
        sources.into_iter().for_each(|source| self.away.outdate(source));
    }

    /// The subscriptions of a link that match `subject`.
    fn matching_of(
        &mut self,
        link: ConnSlot,
        account: AccountId,
        subject: &Subject,
    ) -> Vec<SubscriptionId> {
        let (matches, groups) = self.sublists[account].search(subject);
        let members = matches.queues.iter().flat_map(|queue| groups.others(queue));
        let ids = matches.plain.iter().copied().chain(members).map(|member| member.id);
        ids.filter(|id| self.subscriptions[id.index()].owner.link() == Some(link)).collect()
    }

    /// Stores a copy of interest from any shard, or withdraws it if `keys` is `None`.
    ///
    /// A whole link can have a million keys, so [`update_away`](Self::update_away) applies its copy
    /// over several turns. The copy of one subscription is applied at once, because a peer can
    /// cause those faster than a queue would drain.
    pub fn set_away(&mut self, shard: ShardId, source: AwaySource, keys: Option<AwayKeys>) {
        let is_single = source.subscription.is_some();
        match self.away.copies.remove(&(shard, source)) {
            Some(copy) if is_single => self.remove_away(&copy.keys[0]),
            copy => self.away.removing.extend(copy),
        }
        let Some(keys) = keys else { return };
        if is_single {
            self.change_away(&keys[0], |total, weight| total + weight);
        } else {
            self.away.adding.push_back((shard, source));
        }
        self.away.copies.insert((shard, source), InterestCopy { keys, added: is_single.into() });
    }

    /// A source on this shard whose copy the caller must withdraw from every shard. The caller must
    /// take all of them before it makes a new copy, which could have the same source.
    pub fn pop_outdated_away(&mut self) -> Option<AwaySource> {
        self.away.outdated.pop()
    }

    /// Whether [`update_away`](Self::update_away) has nothing to do.
    #[must_use]
    pub fn is_away_current(&self) -> bool {
        self.away.adding.is_empty()
            && self.away.removing.is_empty()
            && self.away.outdated.is_empty()
    }

    /// Adds or removes up to `KEYS_PER_TURN` keys of the copies. Call it once per event loop
    /// iteration.
    pub fn update_away(&mut self) {
        for _ in 0..KEYS_PER_TURN {
            let away = &mut self.away;
            if let Some(copy) = away.removing.last_mut() {
                let Some(last) = copy.added.checked_sub(1) else {
                    away.removing.pop();
                    continue;
                };
                copy.added = last;
                let key = copy.keys[last].clone();
                self.remove_away(&key);
            } else if let Some(link) = away.adding.front() {
                let copy = away.copies.get_mut(link).filter(|copy| copy.added < copy.keys.len());
                let Some(copy) = copy else {
                    away.adding.pop_front();
                    continue;
                };
                let key = copy.keys[copy.added].clone();
                copy.added += 1;
                self.change_away(&key, |total, weight| total + weight);
            } else {
                return;
            }
        }
    }

    fn remove_away(&mut self, away: &AwayKey) {
        self.change_away(away, |total, weight| total - weight);
        // A push consumer that has stopped for this subscriber may continue.
        self.report_new_interest(&away.key);
    }

    fn change_away(&mut self, away: &AwayKey, update: fn(u32, u32) -> u32) {
        let AwayKey { key, weight, is_leaf } = away;
        let weights =
            self.away.weights.entry(key.account).or_insert_with(|| self.sublists.uncached());
        let filter = (&*key.subject, key.queue.as_deref());
        weights.update_shared(
            filter,
            member(*is_leaf),
            || key.share(),
            |total| update(total, *weight),
        );
        if weights.is_empty() {
            self.away.weights.remove(&key.account);
        }
        // Consumers and repeated publishes look at the interest again only if it has changed.
        self.sublists[key.account].invalidate_matching(&key.subject);
    }

    /// Whether a subject has interest, and all of it is behind links that are away.
    #[inline]
    pub fn is_only_away(&mut self, account: AccountId, subject: &[u8]) -> bool {
        self.is_only_away_for(account, subject, false)
    }

    /// Like [`is_only_away`](Self::is_only_away), but `is_routed` asks about a message that arrives
    /// over a route.
    ///
    /// Such a message is not forwarded to another route or gateway, so their interest is left out.
    /// Suppose that hubs A and B share a route, and each has one member of a queue group, behind a
    /// leaf node that is away. If route interest counted, A would rely on B's member and B on A's,
    /// and neither would see that the group is unreachable.
    #[inline]
    pub fn is_only_away_for(
        &mut self,
        account: AccountId,
        subject: &[u8],
        is_routed: bool,
    ) -> bool {
        if self.away.of(account).is_none() {
            return false;
        }
        let weights = self.away.weights.get_mut(&account).expect("the account has away weights");
        let away = weights.matching_weight(subject, |id| !is_routed || id == member(true));
        let counts = |id: SubscriptionId| {
            let owner = self.subscriptions[id.index()].owner;
            let is_gateway = matches!(owner, Owner::Gateway(_) | Owner::ShardGateway(..));
            !(is_routed && (owner.is_routed() || is_gateway))
        };
        away > 0 && away >= self.sublists[account].matching_weight(subject, counts)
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
