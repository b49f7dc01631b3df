//! Adding and removing subscriptions, and the interest of other shards and servers.
//!
//! The interest of this shard's routes, leaf nodes and gateways is stored as one `Subscription` per
//! `Owner`, account, filter and queue group.
//!
//! Most interest of other shards is [`indexed`](super::indexed). Of the rest, every shard has a
//! copy: with 8 shards, 100,000 subjects would become 700,000 further subscriptions. So each
//! account's `Sublist` keeps it in compact entries, which this file calls *shared*. To route a
//! message we need to know only an entry's owner. So each such owner has a single subscription per
//! account, its *proxy*. The proxy is in no sublist, but a match reports the proxy's id for every
//! entry of that owner.

use std::sync::Arc;

use ringmesh_base::ids::{AccountId, ConnSlot, SubscriptionId};
use ringmesh_base::slot_index::{IntoSlots, SlotIndex, hash_of};
use ringmesh_base::subject::{Filter, FilterBuf, Name, NameBuf, SubjectError};

use super::local_subjects::OBJECTS;
use super::{Router, fence};
use crate::balance::MemberKey;
use crate::sublist::{
    Importer, Member, OwnedKey, Owner, QueueMembership, SharedKey, SharedUpdate, Sublist,
    Subscription,
};

/// Identifies interest: an account, a filter and an optional queue group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct InterestKey<'a> {
    /// The account.
    pub account: AccountId,
    /// The subject, possibly with wildcards.
    pub subject: &'a Filter,
    /// The queue group.
    pub queue: Option<&'a Name>,
}

impl<'a> InterestKey<'a> {
    /// Validates interest that this or another server composed.
    ///
    /// # Errors
    /// If the filter or the queue group is invalid.
    pub fn new(
        account: AccountId,
        subject: &'a [u8],
        queue: Option<&'a [u8]>,
    ) -> Result<Self, SubjectError> {
        Ok(Self {
            account,
            subject: Filter::new(subject)?,
            queue: queue.map(Name::new).transpose()?,
        })
    }

    /// Whether the queue group is a [`fence`] group, in which a stream's leader subscribes so that
    /// it does not receive publishes that were meant for an earlier leader.
    #[must_use]
    pub fn is_fence(&self) -> bool {
        self.queue.is_some_and(|name| fence::is_group(name))
    }

    /// Like [`new`](Self::new), without a queue group.
    ///
    /// # Errors
    /// If the filter is invalid.
    pub fn plain(account: AccountId, subject: &'a [u8]) -> Result<Self, SubjectError> {
        Self::new(account, subject, None)
    }
}

/// A key that a table may have to store. Storing an `InterestKey` copies its bytes, whereas storing
/// a `SharedKey` only adds a reference.
pub trait AsKey: Copy {
    /// The key, borrowed.
    fn as_key(&self) -> InterestKey<'_>;
    /// The key, to be stored or sent to other shards.
    fn share(self) -> SharedKey;
}

impl AsKey for InterestKey<'_> {
    fn as_key(&self) -> InterestKey<'_> {
        *self
    }

    fn share(self) -> SharedKey {
        let queue = self.queue.map(Into::into);
        Arc::new(OwnedKey { account: self.account, subject: self.subject.into(), queue })
    }
}

impl AsKey for &SharedKey {
    fn as_key(&self) -> InterestKey<'_> {
        self.key()
    }

    fn share(self) -> SharedKey {
        Arc::clone(self)
    }
}

impl OwnedKey {
    /// The key, borrowed.
    #[must_use]
    pub fn key(&self) -> InterestKey<'_> {
        InterestKey { account: self.account, subject: &self.subject, queue: self.queue.as_deref() }
    }
}

/// The subscription that stands for all interest that one owner on another shard has in one
/// account.
pub(super) struct Proxy {
    id: SubscriptionId,
    /// The number of entries in the sublist; never zero between updates.
    entries: u32,
}

/// The interest that was added since [`Router::take_new_interest`].
#[derive(Default)]
pub(super) struct NewInterest {
    subscriptions: Vec<SubscriptionId>,
    shared: Vec<SharedKey>,
}

/// An interest update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WeightedInterest {
    /// The account.
    pub account: AccountId,
    /// The subject, possibly with wildcards.
    pub subject: FilterBuf,
    /// The queue group.
    pub queue: Option<NameBuf>,
    /// The number of queue members. For plain interest, only zero or non-zero matters.
    pub weight: u32,
}

impl WeightedInterest {
    /// The interest that is updated.
    #[must_use]
    pub fn key(&self) -> InterestKey<'_> {
        InterestKey { account: self.account, subject: &self.subject, queue: self.queue.as_deref() }
    }
}

impl Subscription {
    /// A subscription that stands for the interest of `owner`.
    pub(super) fn proxy(owner: Owner, account: AccountId) -> Self {
        Self {
            owner,
            account,
            weight: 0,
            sid: Box::default(),
            subject: FilterBuf::new(">").expect("it is a valid filter"),
            queue: None,
            max: 0,
            delivered: 0,
        }
    }

    /// The subscription's account, subject and queue group.
    #[must_use]
    pub fn key(&self) -> InterestKey<'_> {
        InterestKey { account: self.account, subject: &self.subject, queue: self.queue.as_deref() }
    }

    /// The subscription's queue group membership, if any.
    fn membership(&self) -> Option<QueueMembership<'_>> {
        let client = match self.owner {
            Owner::Client(index) | Owner::Import(Importer::Client(index)) => Some(index),
            Owner::Import(Importer::Leaf(..) | Importer::Stream(_))
            | Owner::Internal(_)
            | Owner::Route(_)
            | Owner::RouteLeafs(..)
            | Owner::Leaf(_)
            | Owner::Gateway(_)
            | Owner::Shard(_)
            | Owner::ShardRoutes(_)
            | Owner::ShardRouteLeafs(..)
            | Owner::ShardLeafs(..)
            | Owner::ShardGateway(..) => None,
        };
        self.queue.as_deref().map(|group| QueueMembership { group, client })
    }
}

impl Router {
    /// Adds a subscription and returns its id.
    pub fn subscribe(&mut self, subscription: Subscription) -> SubscriptionId {
        let entry = self.subscriptions.vacant_entry();
        let id = SubscriptionId::at(entry.key());
        let InterestKey { account, subject, .. } = subscription.key();
        let member = Member { id, weight: subscription.weight };
        self.sublists[account].insert(subject, subscription.membership(), member);
        entry.insert(subscription);
        if let Some(added) = &mut self.new_interest {
            added.subscriptions.push(id);
        }
        id
    }

    /// Visits the account and subject of the subscriptions added since the last call. JetStream
    /// uses this to resume push consumers whose deliver subject has gained a subscriber.
    ///
    /// The first call starts the recording; from then on, the caller must call it in every
    /// iteration of the event loop in which [`has_new_interest`](Self::has_new_interest) holds.
    pub fn take_new_interest(&mut self, mut visit: impl FnMut(AccountId, &[u8])) {
        let added = self.new_interest.get_or_insert_default();
        for key in added.shared.drain(..) {
            visit(key.account, &key.subject);
        }
        for id in added.subscriptions.drain(..) {
            if let Some(subscription) = self.subscriptions.get(id.index()) {
                visit(subscription.account, &subscription.subject);
            }
        }
    }

    /// Records new interest of another shard, for [`take_new_interest`](Self::take_new_interest).
    pub fn note_new_interest(&mut self, key: SharedKey) {
        if let Some(added) = &mut self.new_interest {
            added.shared.push(key);
        }
    }

    /// Forgets the new interest for whose account and subject `is_awaited` returns false.
    pub fn retain_new_interest(&mut self, is_awaited: impl Fn(AccountId, &[u8]) -> bool) {
        if let Some(added) = &mut self.new_interest {
            added.shared.retain(|key| is_awaited(key.account, &key.subject));
            added.subscriptions.retain(|id| {
                let subscription = self.subscriptions.get(id.index());
                subscription.is_some_and(|added| is_awaited(added.account, &added.subject))
            });
        }
    }

    /// Whether [`take_new_interest`](Self::take_new_interest) has anything to visit.
    #[must_use]
    pub fn has_new_interest(&self) -> bool {
        let added = self.new_interest.as_ref();
        added.is_some_and(|added| !added.subscriptions.is_empty() || !added.shared.is_empty())
    }

    /// Removes a subscription.
    pub fn unsubscribe(&mut self, id: SubscriptionId) -> Option<Subscription> {
        let subscription = self.subscriptions.try_remove(id.index())?;
        let InterestKey { account, subject, .. } = subscription.key();
        let was_listed = self.sublists[account].remove(subject, subscription.membership(), id);
        debug_assert!(was_listed, "a subscription is in its account's sublist");
        if subscription.queue.is_some() {
            self.balancer.remove(MemberKey::Subscription(id));
        }
        Some(subscription)
    }

    /// Sets the weight of remote interest; 0 removes it. Returns the previous weight. Plain
    /// interest is capped at 1.
    pub fn set_interest(&mut self, owner: Owner, key: impl AsKey, weight: u32) -> u32 {
        let weight = if key.as_key().queue.is_some() { weight } else { weight.min(1) };
        let (before, _) = self.update_interest(owner, key, |_| weight);
        before
    }

    /// Updates the weight of remote interest, by passing the current weight to `update`; 0 means no
    /// interest. Returns the weights before and after.
    pub fn update_interest(
        &mut self,
        owner: Owner,
        key: impl AsKey,
        update: impl FnOnce(u32) -> u32,
    ) -> (u32, u32) {
        // An object store's messages (`$O.`) are withheld from leaf nodes if a stream of this
        // cluster stores them. `is_stored_here` recognizes such a stream by the filter of its
        // subscription. A proxy has no real filter, so `$O.` interest gets a full subscription.
        if owner.is_on_other_shard() && !key.as_key().subject.starts_with(OBJECTS) {
            self.update_shared(owner, key, update)
        } else {
            self.update_subscription(owner, key.as_key(), update)
        }
    }

    /// Like `update_interest`, for interest that the sublist keeps as a compact entry with a proxy.
    fn update_shared(
        &mut self,
        owner: Owner,
        key: impl AsKey,
        update: impl FnOnce(u32) -> u32,
    ) -> (u32, u32) {
        let InterestKey { account, subject, queue } = key.as_key();
        let proxy = self.proxies.entry((owner, account)).or_insert_with(|| {
            let index = self.subscriptions.insert(Subscription::proxy(owner, account));
            Proxy { id: SubscriptionId::at(index), entries: 0 }
        });
        let sublist = &mut self.sublists[account];
        let SharedUpdate { before, after, removed } =
            sublist.update_shared((subject, queue), proxy.id, || key.share(), update);
        proxy.entries = proxy.entries + u32::from(after > 0) - u32::from(before > 0);
        if proxy.entries == 0 {
            self.subscriptions.remove(proxy.id.index());
            self.proxies.remove(&(owner, account));
        }
        if let Some(entry) = removed {
            self.balancer.remove(MemberKey::Shared(account, entry));
        }
        if before == 0 && after > 0 {
            self.note_new_interest(key.share());
        }
        (before, after)
    }

    fn update_subscription(
        &mut self,
        owner: Owner,
        key: InterestKey<'_>,
        update: impl FnOnce(u32) -> u32,
    ) -> (u32, u32) {
        let hash = hash_of(&self.hasher, (owner, key));
        let found = self.find_hashed(hash, owner, key);
        let before = found.map_or(0, |id| self.subscriptions[id.index()].weight);
        let weight = update(before);
        match (found, weight) {
            _ if weight == before => {}
            (Some(id), 0) => {
                self.remote_indexes.entry(owner.link()).or_default().remove(hash, id);
                self.unsubscribe(id);
            }
            (Some(id), _) => self.set_weight(id, weight),
            (None, _) => {
                let id = self.subscribe(Subscription {
                    owner,
                    account: key.account,
                    weight,
                    sid: Box::default(),
                    subject: key.subject.into(),
                    queue: key.queue.map(Into::into),
                    max: 0,
                    delivered: 0,
                });
                self.remote_indexes.entry(owner.link()).or_default().insert(hash, id);
            }
        }
        (before, weight)
    }

    /// The subscription that represents the interest of one of this shard's connections.
    #[must_use]
    pub fn find_interest(&self, owner: Owner, key: InterestKey<'_>) -> Option<SubscriptionId> {
        self.find_hashed(hash_of(&self.hasher, (owner, key)), owner, key)
    }

    fn find_hashed(&self, hash: u32, owner: Owner, key: InterestKey<'_>) -> Option<SubscriptionId> {
        self.remote_indexes.get(&owner.link())?.find(hash, |id: SubscriptionId| {
            let subscription = &self.subscriptions[id.index()];
            subscription.owner == owner && subscription.key() == key
        })
    }

    fn set_weight(&mut self, id: SubscriptionId, weight: u32) {
        let subscription = &mut self.subscriptions[id.index()];
        subscription.weight = weight;
        if let Some(queue) = &subscription.queue {
            let sublist = &mut self.sublists[subscription.account];
            sublist.set_weight(&subscription.subject, queue, id, weight);
        }
    }

    /// Removes the interest of a link to another server from the index that `find_interest`
    /// searches. Returns the ids of its subscriptions, which the caller must
    /// [unsubscribe](Self::unsubscribe).
    #[must_use]
    pub fn detach_interest(&mut self, link: ConnSlot) -> IntoSlots<SubscriptionId> {
        self.remote_indexes.remove(&Some(link)).unwrap_or_default().into_slots()
    }

    /// The interest of one of this shard's routes, leaf nodes or gateways.
    pub fn interest_of(&self, link: ConnSlot) -> impl Iterator<Item = &Subscription> {
        let ids = self.remote_indexes.get(&Some(link)).into_iter().flat_map(SlotIndex::iter);
        ids.map(|id| &self.subscriptions[id.index()])
    }

    /// All interest, local and remote, with its owner and its weight, except what is only in the
    /// index.
    pub fn all_interest(&self) -> impl Iterator<Item = (Owner, InterestKey<'_>, u32)> {
        // A subscription of weight 0 is a proxy, whose entries are listed below.
        let stored = self.subscriptions.iter().filter(|(_, subscription)| subscription.weight > 0);
        let stored = stored.map(|(_, own)| (own.owner, own.key(), own.weight));
        let shared = self.sublists.iter().flat_map(Sublist::shared).map(|(key, member)| {
            (self.subscriptions[member.id.index()].owner, key.key(), member.weight)
        });
        stored.chain(shared)
    }

    /// The number of remote subscriptions, including proxies.
    #[must_use]
    pub fn remote_len(&self) -> usize {
        let proxies = self.proxies.len() + self.index_proxies;
        self.remote_indexes.values().map(SlotIndex::len).sum::<usize>() + proxies
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ringmesh_base::ids::{ConnSlot, ShardId};
    use ringmesh_base::subject::valid;

    use super::*;
    use crate::router::tests::UNLIMITED;

    fn router() -> Router {
        Router::new(UNLIMITED, Arc::default(), 7)
    }

    fn route(slot: usize) -> Owner {
        Owner::Route(ConnSlot::at(slot))
    }

    #[test]
    fn remote_interest_is_keyed_by_owner_subject_and_group() {
        let mut router = router();
        let account = AccountId::GLOBAL;
        let plain = None;
        let a = InterestKey { account, subject: valid::filter(b"a"), queue: plain };
        let q =
            InterestKey { account, subject: valid::filter(b"a"), queue: Some(valid::name(b"q")) };
        assert_eq!(router.set_interest(route(1), a, 1), 0);
        assert_eq!(router.set_interest(route(1), a, 1), 1);
        assert_eq!(router.set_interest(route(2), a, 1), 0);
        assert_eq!(router.set_interest(route(1), q, 3), 0);
        assert_eq!(router.set_interest(route(1), q, 5), 3);
        assert_eq!((router.remote_len(), router.subscriptions.len()), (3, 3));
        assert_eq!(router.set_interest(route(1), a, 0), 1);
        assert_eq!(router.set_interest(route(1), a, 0), 0);
        assert_eq!(router.interest_of(ConnSlot::at(1)).count(), 1);
        let disowned: Vec<_> = router.detach_interest(ConnSlot::at(1)).collect();
        let weights: Vec<_> = disowned
            .iter()
            .filter_map(|id| router.unsubscribe(*id))
            .map(|sub| sub.weight)
            .collect();
        assert_eq!((weights, router.remote_len()), (vec![5], 1));
    }

    /// The members that match `subject`: the number of each owner, its queue group and its weight.
    fn matching(router: &mut Router, subject: &str) -> Vec<(usize, Option<Vec<u8>>, u32)> {
        let (matches, groups) = router.sublists[AccountId::GLOBAL].search(subject.as_bytes());
        let plain = matches.plain.iter().map(|member| (*member, None));
        let queued = matches.queues.iter().flat_map(|queue| {
            groups.others(queue).map(move |member| (member, Some(queue.name.to_vec())))
        });
        let describe = |(member, queue): (Member, _)| {
            let number = match router.subscriptions[member.id.index()].owner {
                Owner::Shard(shard) => shard.index(),
                Owner::Route(slot) => slot.index(),
                owner => panic!("{owner:?}"),
            };
            (number, queue, member.weight)
        };
        let mut all: Vec<_> = plain.chain(queued).map(describe).collect();
        all.sort();
        all
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// The interest of routes is in the trie, which has a model of its own.
        #[test]
        fn the_interest_of_shards_matches_like_that_of_routes(
            steps in prop::collection::vec(
                (0..3_u16, "([ab*]\\.){0,3}[ab*>]", prop::option::of("[qr]"), 0..3_u32),
                1..60,
            ),
            subjects in prop::collection::vec("([abc*]?\\.){0,4}[ab>]", 8),
        ) {
            let (mut shared, mut reference) = (router(), router());
            let removals = steps.iter().cloned().map(|(owner, filter, queue, _)| {
                (owner, filter, queue, 0)
            });
            for (owner, filter, queue, weight) in steps.iter().cloned().chain(removals) {
                let queue = queue.as_ref().map(String::as_bytes);
                let key = InterestKey::new(AccountId::GLOBAL, filter.as_bytes(), queue).unwrap();
                prop_assert_eq!(
                    shared.set_interest(Owner::Shard(ShardId(owner)), key, weight),
                    reference.set_interest(route(owner.into()), key, weight)
                );
                for subject in subjects.iter().chain([&filter]) {
                    let expected = matching(&mut reference, subject);
                    prop_assert_eq!(matching(&mut shared, subject), expected, "{}", subject);
                }
                let [ours, theirs] = [&shared, &reference].map(|router| {
                    let has_key = router.has_subscription_to(key.account, key.subject, queue);
                    (has_key, router.all_interest().count())
                });
                prop_assert_eq!(ours, theirs);
            }
            prop_assert!(shared.subscriptions.is_empty());
            prop_assert!(shared.sublists[AccountId::GLOBAL].is_empty());
        }
    }

    #[test]
    fn a_match_costs_the_same_among_many_filters_of_other_shards() {
        for pattern in ["a.N", "N.a.b.c", "*.*.N", "a.b.c.N.*.d.>"] {
            let mut router = router();
            for number in 0..2000 {
                let filter = pattern.replace('N', &number.to_string());
                let key = InterestKey::plain(AccountId::GLOBAL, filter.as_bytes()).unwrap();
                router.set_interest(Owner::Shard(ShardId(1)), key, 1);
            }
            let subject = pattern.replace(['N', '*', '>'], "7");
            let matches = router.sublists[AccountId::GLOBAL].matches(subject.as_bytes());
            assert_eq!(matches.plain.len(), 1, "{pattern}");
            assert!(matches.work < 16 * ringmesh_base::work::NODE, "{pattern}: {}", matches.work);
        }
    }

    #[test]
    fn the_new_interest_of_other_shards_is_reported() {
        let mut router = router();
        router.take_new_interest(|_, _| {});
        let key = InterestKey::plain(AccountId::GLOBAL, b"deliver").unwrap();
        router.set_interest(Owner::Shard(ShardId(1)), key, 1);
        assert!(router.has_new_interest());
        let mut subjects = Vec::new();
        router.take_new_interest(|_, subject| subjects.push(subject.to_vec()));
        assert_eq!(subjects, [b"deliver"]);
    }
}
