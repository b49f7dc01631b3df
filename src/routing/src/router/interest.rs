//! Adding and removing subscriptions, and the interest of other shards and servers.
//!
//! Remote interest is stored as one subscription per owner, account, subject and queue group.

use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::slot_index::hash_of;
use ringmesh_base::subject::{Filter, FilterBuf, Name, NameBuf, SubjectError};

use super::{Router, fence};
use crate::sublist::{Importer, Member, Owner, QueueMembership, Subscription};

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

    /// Whether the queue group is a [`fence`] group.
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
        self.sublists[account.index()].insert(subject, subscription.membership(), member);
        entry.insert(subscription);
        if let Some(added) = &mut self.new_interest {
            added.push(id);
        }
        id
    }

    /// Visits the account and subject of the subscriptions added since the last call. The first
    /// call starts the recording; from then on, the caller must call it in every turn in which
    /// [`has_new_interest`](Self::has_new_interest) holds.
    pub fn take_new_interest(&mut self, mut visit: impl FnMut(AccountId, &[u8])) {
        for id in self.new_interest.get_or_insert_default().drain(..) {
            if let Some(subscription) = self.subscriptions.get(id.index()) {
                visit(subscription.account, &subscription.subject);
            }
        }
    }

    /// Whether [`take_new_interest`](Self::take_new_interest) has anything to visit.
    #[must_use]
    pub fn has_new_interest(&self) -> bool {
        self.new_interest.as_ref().is_some_and(|added| !added.is_empty())
    }

    /// Removes a subscription.
    pub fn unsubscribe(&mut self, id: SubscriptionId) -> Option<Subscription> {
        let subscription = self.subscriptions.try_remove(id.index())?;
        let InterestKey { account, subject, .. } = subscription.key();
        self.sublists[account.index()].remove(subject, subscription.membership(), id);
        if subscription.queue.is_some() {
            self.balancer.remove(id);
        }
        Some(subscription)
    }

    /// Sets the weight of remote interest; 0 removes it. Returns the previous weight. Plain
    /// interest is capped at 1.
    pub fn set_interest(&mut self, owner: Owner, key: InterestKey<'_>, weight: u32) -> u32 {
        let weight = if key.queue.is_some() { weight } else { weight.min(1) };
        let (before, _) = self.update_interest(owner, key, |_| weight);
        before
    }

    /// Updates the weight of remote interest, given the current one; 0 means none. Returns the
    /// weights before and after.
    pub fn update_interest(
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
                self.remote_index.remove(hash, id);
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
                self.remote_index.insert(hash, id);
            }
        }
        (before, weight)
    }

    /// The subscription that represents remote interest.
    #[must_use]
    pub fn find_interest(&self, owner: Owner, key: InterestKey<'_>) -> Option<SubscriptionId> {
        self.find_hashed(hash_of(&self.hasher, (owner, key)), owner, key)
    }

    fn find_hashed(&self, hash: u32, owner: Owner, key: InterestKey<'_>) -> Option<SubscriptionId> {
        self.remote_index.find(hash, |id: SubscriptionId| {
            let subscription = &self.subscriptions[id.index()];
            subscription.owner == owner && subscription.key() == key
        })
    }

    fn set_weight(&mut self, id: SubscriptionId, weight: u32) {
        let subscription = &mut self.subscriptions[id.index()];
        subscription.weight = weight;
        if let Some(queue) = &subscription.queue {
            let sublist = &mut self.sublists[subscription.account.index()];
            sublist.set_weight(&subscription.subject, queue, id, weight);
        }
    }

    /// Removes remote interest from the lookup index. Returns its subscriptions, which the caller
    /// must [unsubscribe](Self::unsubscribe).
    #[must_use]
    pub fn detach_interest(
        &mut self,
        matches_owner: impl Fn(Owner) -> bool,
    ) -> Vec<SubscriptionId> {
        let subscriptions = &self.subscriptions;
        self.remote_index.take(|id| matches_owner(subscriptions[id.index()].owner))
    }

    /// The interest of other shards or servers.
    pub fn interest_of(
        &self,
        matches_owner: impl Fn(Owner) -> bool,
    ) -> impl Iterator<Item = &Subscription> {
        let subscription = |id: SubscriptionId| self.subscriptions.get(id.index());
        self.remote_index
            .iter()
            .filter_map(subscription)
            .filter(move |sub| matches_owner(sub.owner))
    }

    /// The number of remote subscriptions.
    #[must_use]
    pub fn remote_len(&self) -> usize {
        self.remote_index.len()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ringmesh_base::ids::ConnSlot;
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
        assert_eq!(router.interest_of(|owner| owner == route(1)).count(), 1);
        let disowned = router.detach_interest(|owner| owner == route(1));
        let weights: Vec<_> = disowned
            .iter()
            .filter_map(|id| router.unsubscribe(*id))
            .map(|sub| sub.weight)
            .collect();
        assert_eq!((weights, router.remote_len()), (vec![5], 1));
    }
}
