//! Queue members that leave while a nats-server has both members and plain subscribers.
//!
//! Say shard 0 picks shard 1 for the group `workers`, and sends the same message to a nats-server
//! for a plain subscriber. If shard 1 has no member left, the message cannot be
//! [redirected](super::redirect) to the workers on that nats-server: the plain subscriber would get
//! it twice. So such a message must find its member on shard 1, whichever way that member leaves:
//!
//! - After UNSUB, it still gets what other shards had posted for it, until they have acknowledged
//!   a barrier. Its next PONG follows those messages, as on nats-server.
//! - With an auto-unsubscribe limit, it could not take them. Shards therefore tell each other of
//!   such *limited* members, and pick a shard that has no others only as a last resort.
//! - If its connection has closed, it loses what was on its way, as on nats-server.
//!
//! A member whose deny list covers some of its subjects is [limited](super::limited) too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringmesh_auth::account::imports::StreamImport;
use ringmesh_base::ids::{ConnSlot, ShardId, ShardSet, SubscriptionId};
use ringmesh_base::subject::{self, Name};
use ringmesh_base::work;
use ringmesh_ring::Token;

use super::limited::{Limit, LimitedMembers, Odds};
use super::publish::Publication;
use super::redirect::link_to;
use super::shadows::may_be_imported;
use super::{AsKey, Delivery, InterestKey, Message, Outcome, Router};
use crate::outbound::LinkTable;
use crate::sublist::{Groups, Matches, Member, Owner, QueueMatch, SharedKey, Subscription};

/// What a shard knows of nats-servers, and of members that have left or will leave.
#[derive(Default)]
pub struct Departures {
    /// This shard's links to nats-servers.
    foreign_links: BTreeSet<ConnSlot>,
    /// The other shards that have such a link.
    foreign_shards: ShardSet,
    /// This shard's limited members, with the interest under which they were announced.
    own_limited: BTreeMap<SubscriptionId, LimitedInterest>,
    limited: LimitedMembers,
    /// Members that have unsubscribed, by the number of their barrier.
    departed: BTreeMap<u32, Departed>,
    next_barrier: u32,
}

/// The interest of a limited member, in its own account and through each stream import.
pub type LimitedInterest = Vec<(SharedKey, Limit)>;

/// A member that has unsubscribed, and that other shards may still pick.
struct Departed {
    conn: Token,
    subscription: Subscription,
    /// The member's interest, in its own account and through each stream import.
    interest: Vec<(SharedKey, Option<Arc<StreamImport>>)>,
    /// The shards that have not acknowledged the barrier.
    unaware: ShardSet,
}

/// The way to a subscriber that may be on a nats-server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    Link(ConnSlot),
    /// Another shard, whose links this shard cannot tell apart.
    Shard(ShardId),
}

impl Departures {
    /// Records whether a link leads to a nats-server. Returns whether this shard has any such link,
    /// if that has changed.
    pub fn set_foreign_link(&mut self, slot: ConnSlot, is_foreign: bool) -> Option<bool> {
        let had_any = !self.foreign_links.is_empty();
        if is_foreign {
            self.foreign_links.insert(slot);
        } else {
            self.foreign_links.remove(&slot);
        }
        (had_any == self.foreign_links.is_empty()).then_some(!had_any)
    }

    /// Records whether another shard has a link to a nats-server.
    pub const fn set_foreign_shard(&mut self, shard: ShardId, is_foreign: bool) {
        if is_foreign {
            self.foreign_shards.insert(shard);
        } else {
            self.foreign_shards.remove(shard);
        }
    }

    /// Records that another shard has gained (`change` is 1) or lost (-1) a limited member.
    pub fn count_limited(
        &mut self,
        from: ShardId,
        key: InterestKey<'_>,
        limit: &Limit,
        change: i32,
    ) {
        self.limited.count(from, key, limit, change);
    }

    /// Forgets a subscription's limit. Returns what [`Router::note_limit`] has returned for it.
    pub fn take_limited(&mut self, id: SubscriptionId) -> LimitedInterest {
        self.own_limited.remove(&id).unwrap_or_default()
    }

    /// Handles a shard's acknowledgement of the barrier of [`Router::depart`].
    pub fn acknowledge(&mut self, from: ShardId, barrier: u32) {
        let Some(member) = self.departed.get_mut(&barrier) else { return };
        member.unaware.remove(from);
        if member.unaware.is_empty() {
            self.departed.remove(&barrier);
        }
    }

    /// Gives a client nothing more for the subscriptions that it has ended.
    pub fn forget_client(&mut self, slot: ConnSlot) {
        self.departed.retain(|_, member| ConnSlot::of(member.conn) != slot);
    }

    /// Whether some members of a group may have to be avoided.
    #[inline]
    pub(super) fn has_limited(&self) -> bool {
        !self.limited.is_empty()
    }

    /// The other shards not to pick, because all their members refuse the message, or because they
    /// all may and it could then not be redirected.
    #[cold]
    pub(super) fn shards_to_avoid(
        &self,
        (matches, groups): (&Matches, &Groups),
        queue: &QueueMatch,
        message: &Message<'_>,
        owner: impl Fn(Member) -> Option<Owner>,
    ) -> ShardSet {
        let is_barred = self.has_foreign() && self.bars_redirect((matches, groups), queue, &owner);
        let odds = if is_barred { Odds::Possible } else { Odds::Certain };
        let avoided = |member: Member| {
            let Owner::Shard(shard) = owner(member)? else { return None };
            let refusing = self.limited.refusing(shard, message, &queue.name, odds);
            // A shard has one entry for each filter, and picks among the members of all of them.
            let entries = groups.others(queue).filter(|other| other.id == member.id);
            (refusing > 0 && refusing >= entries.map(|entry| entry.weight).sum()).then_some(shard)
        };
        groups.others(queue).filter_map(avoided).collect()
    }

    /// Whether a group has members on a nats-server that gets the message for plain subscribers.
    #[cold]
    fn bars_redirect(
        &self,
        (matches, groups): (&Matches, &Groups),
        queue: &QueueMatch,
        owner: impl Fn(Member) -> Option<Owner>,
    ) -> bool {
        let way = |member| self.way_to(owner(member)?);
        let mut served = matches.plain.iter().copied().filter_map(way);
        served.any(|served| groups.others(queue).any(|member| way(member) == Some(served)))
    }

    #[inline]
    fn has_foreign(&self) -> bool {
        !self.foreign_links.is_empty() || !self.foreign_shards.is_empty()
    }

    fn way_to(&self, owner: Owner) -> Option<Way> {
        if let Owner::ShardRoutes(shard)
        | Owner::ShardRouteLeafs(shard, _)
        | Owner::ShardLeafs(shard, _)
        | Owner::ShardGateway(shard, _) = owner
        {
            return self.foreign_shards.contains(shard).then_some(Way::Shard(shard));
        }
        link_to(owner).filter(|slot| self.foreign_links.contains(slot)).map(Way::Link)
    }
}

impl Router {
    /// Sets the auto-unsubscribe limit of a client's subscription. Returns whether it had none.
    pub fn limit(&mut self, id: SubscriptionId, max: u64) -> bool {
        let subscription = &mut self.subscriptions[id.index()];
        let is_first = std::mem::replace(&mut subscription.max, max) == 0;
        let account = subscription.account;
        // The fast path does not check auto-unsubscribe limits. Invalidate the cached recipients,
        // so that messages for this subscription take the ordinary path.
        self.invalidate(account);
        is_first
    }

    /// If a subscription is a limited member, records that and returns its interest, which the
    /// caller must announce to the other shards.
    pub fn note_limit(&mut self, links: &LinkTable, id: SubscriptionId) -> LimitedInterest {
        let Some(&Subscription { owner: Owner::Client(slot), queue: Some(_), max, .. }) =
            self.subscriptions.get(id.index())
        else {
            return Vec::new();
        };
        let guard = links.at(slot).and_then(|link| link.guard.as_ref());
        let denying = guard.filter(|guard| guard.is_filtered()).map(|guard| guard.permissions());
        if max == 0 && denying.is_none() {
            return Vec::new();
        }
        let limit = |import| match denying {
            Some(permissions) => {
                Limit::Denied { permissions: Arc::clone(permissions), import, has_count: max > 0 }
            }
            None => Limit::Count,
        };
        let interest: LimitedInterest =
            self.interest_with_shadows(id).map(|(key, import)| (key, limit(import))).collect();
        self.departures.own_limited.insert(id, interest.clone());
        interest
    }

    /// Call this before a subscription is removed at the request of its client `conn`. If it must
    /// stay reachable, returns the number of a barrier, which the caller must post to the `others`
    /// behind the change of interest.
    pub fn depart(&mut self, id: SubscriptionId, conn: Token, others: ShardSet) -> Option<u32> {
        let subscription = &self.subscriptions[id.index()];
        if subscription.queue.is_none() || others.is_empty() || !self.departures.has_foreign() {
            return None;
        }
        let interest = self.interest_with_shadows(id).collect();
        let subscription = subscription.clone();
        let barrier = self.departures.next_barrier;
        self.departures.next_barrier = barrier.wrapping_add(1);
        let member = Departed { conn, subscription, interest, unaware: others };
        self.departures.departed.insert(barrier, member);
        Some(barrier)
    }

    /// Delivers another shard's message to a member of `group` that has just unsubscribed, if a
    /// redirect could lose the message. `is_reused` says whether a client has a new subscription
    /// with a sid, to which the message would seem to belong.
    pub fn publish_to_departed(
        &mut self,
        links: &mut LinkTable,
        message: &Message<'_>,
        group: &Name,
        is_reused: impl Fn(&Self, ConnSlot, &[u8]) -> bool,
    ) -> Option<Delivery> {
        if self.departures.departed.is_empty() {
            return None;
        }
        let (matches, groups) = self.sublists[message.account].search(message.subject);
        let queue = matches.queues.iter().find(|queue| *queue.name == *group)?;
        let owner = |member: Member| Some(self.subscriptions.get(member.id.index())?.owner);
        if !self.departures.bars_redirect((matches, groups), queue, owner) {
            return None;
        }
        let mut departed = std::mem::take(&mut self.departures.departed);
        let delivery = departed.values_mut().find_map(|member| {
            self.work += work::MEMBER;
            let slot = ConnSlot::of(member.conn);
            if !links.is_live(member.conn) || is_reused(self, slot, &member.subscription.sid) {
                return None;
            }
            member.deliver(self, links, message, group)
        });
        self.departures.departed = departed;
        delivery
    }

    fn interest_with_shadows(
        &self,
        id: SubscriptionId,
    ) -> impl Iterator<Item = (SharedKey, Option<Arc<StreamImport>>)> {
        let shadows = self.shadows.imports_of(id).map(|(id, import)| (id, Some(import.clone())));
        let all = std::iter::once((id, None)).chain(shadows);
        all.map(|(id, import)| (self.subscriptions[id.index()].key().share(), import))
    }
}

impl Departed {
    fn deliver(
        &mut self,
        router: &mut Router,
        links: &mut LinkTable,
        message: &Message<'_>,
        group: &Name,
    ) -> Option<Delivery> {
        let (_, import) = self.interest.iter().find(|(key, _)| {
            key.account == message.account
                && key.queue.as_deref() == Some(group)
                && subject::matches(key.subject.as_bytes(), message.subject)
        })?;
        let renamed = match import {
            Some(import) => {
                Some(import.rename(message.subject).filter(|_| may_be_imported(message))?)
            }
            None => None,
        };
        let message =
            Message { subject: renamed.as_deref().unwrap_or(message.subject), ..*message };
        // The subscription is in the table for this one delivery, and in no sublist.
        let id = SubscriptionId::at(router.subscriptions.insert(self.subscription.clone()));
        let mut outcome = Outcome::default();
        let is_delivered = Publication::new(router, links, &mut outcome, &message)
            .publish_to_client(id, ConnSlot::of(self.conn), &message, false);
        self.subscription = router.subscriptions.remove(id.index());
        is_delivered.then_some(outcome.delivery)
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_base::ids::AccountId;

    use super::*;
    use crate::router::tests::UNLIMITED;

    #[test]
    fn a_departed_member_is_kept_beside_a_nats_server_until_all_shards_know() {
        let mut router = Router::new(UNLIMITED, Arc::default(), 7);
        let key = InterestKey::new(AccountId::GLOBAL, b"job", Some(b"q")).unwrap();
        let conn = Token::new(0, 0);
        let id = router.subscribe(Subscription {
            owner: Owner::Client(ConnSlot::of(conn)),
            account: key.account,
            weight: 1,
            sid: Box::default(),
            subject: key.subject.into(),
            queue: key.queue.map(Into::into),
            max: 0,
            delivered: 0,
        });
        let others: ShardSet = [ShardId(1), ShardId(2)].into_iter().collect();
        assert_eq!(router.depart(id, conn, others), None);
        router.departures.set_foreign_shard(ShardId(1), true);
        let barrier = router.depart(id, conn, others).unwrap();
        for shard in others.iter() {
            assert_eq!(router.departures.departed.len(), 1);
            router.departures.acknowledge(shard, barrier);
        }
        assert!(router.departures.departed.is_empty());
    }
}
