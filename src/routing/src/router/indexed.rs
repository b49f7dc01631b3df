//! The router's use of the [`InterestIndex`], from which it learns the plain interest of the other
//! shards' clients and routes.
//!
//! All other interest arrives through the mailboxes. For a queue group, its order among the messages
//! matters, and a leaf node's or a gateway's interest has more to say than which shard wants it.

use std::sync::Arc;

use ringmesh_base::ids::{AccountId, ShardId, ShardSet};

use super::local_subjects::OBJECTS;
use super::{AsKey, InterestKey, Router, fence};
use crate::mailbox::Side;
use crate::sublist::{InterestIndex, Role, ShardIndex, Subscription};

impl Router {
    /// Joins the index of a server with several shards.
    ///
    /// # Panics
    /// If the router has subscriptions, or its seed is not the [index's](InterestIndex::seed).
    pub fn join(&mut self, index: Arc<InterestIndex>, shard: ShardId, shards: u16) {
        assert!(self.subscriptions.is_empty(), "the proxies take the first ids");
        for owner in ShardIndex::owners(shards) {
            self.subscriptions.insert(Subscription::proxy(owner, AccountId::GLOBAL));
        }
        self.index_proxies = self.subscriptions.len();
        self.sublists.join(index, shard);
    }

    /// Whether the other shards learn from the index that clients or routes have this interest.
    #[must_use]
    pub fn is_indexed(&self, key: InterestKey<'_>) -> bool {
        self.index_of(key).is_some()
    }

    fn index_of(&self, key: InterestKey<'_>) -> Option<&ShardIndex> {
        // `is_stored_here` must see the filters of object stores, and the index has only hashes.
        let fits = || {
            key.queue.is_none()
                && !key.subject.starts_with(OBJECTS)
                && ShardIndex::admits(key.subject)
        };
        self.sublists.shared().filter(|_| fits())
    }

    /// Enters a change of a shard's [indexed](Self::is_indexed) interest. Returns the shards that
    /// [await](Self::await_interest) it.
    #[must_use]
    pub fn index_interest(
        &self,
        shard: ShardId,
        side: Side,
        key: InterestKey<'_>,
        change: i32,
    ) -> ShardSet {
        let role = match side {
            Side::Clients => Role::Clients,
            Side::Routes => Role::Routes,
        };
        let index = self.sublists.shared().expect("the interest is indexed");
        index.change((shard, role), key.account, key.subject, change)
    }

    /// Begins (`change` is 1) or ends (-1) a wait for the first subscriber with exactly this
    /// subject, which its shard then reports.
    ///
    /// The subscriber may have come just before. In that case this returns true, and
    /// [`take_new_interest`](Self::take_new_interest) visits the subject.
    pub fn await_interest(&mut self, key: InterestKey<'_>, change: i32) -> bool {
        let Some(index) = self.index_of(key) else { return false };
        index.change((index.shard, Role::Waiting), key.account, key.subject, change);
        let has_come = change > 0 && index.contains(key.account, key.subject);
        if has_come {
            self.note_new_interest(key.share());
        }
        has_come
    }

    /// Whether this shard or one of its routes has a fence group with the filter of `key`.
    #[must_use]
    pub fn has_fence(&self, key: InterestKey<'_>) -> bool {
        self.sublists[key.account].groups_of(key.subject).any(|name| fence::is_group(name))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use proptest::prelude::*;
    use ringmesh_base::subject;

    use super::*;
    use crate::router::tests::UNLIMITED;
    use crate::sublist::Owner;

    const GLOBAL: AccountId = AccountId::GLOBAL;

    fn routers<const N: usize>() -> [Router; N] {
        let index = Arc::new(InterestIndex::default());
        let shards = u16::try_from(N).unwrap();
        std::array::from_fn(|shard| {
            let mut router = Router::new(UNLIMITED, Arc::default(), index.seed(7));
            router.join(Arc::clone(&index), ShardId(shard.try_into().unwrap()), shards);
            router
        })
    }

    fn change(router: &Router, filter: &str, change: i32) -> ShardSet {
        let key = InterestKey::plain(GLOBAL, filter.as_bytes()).unwrap();
        router.index_interest(router.sublists.shared().unwrap().shard, Side::Clients, key, change)
    }

    /// The shards and sides that match `subject`.
    fn matching(router: &mut Router, subject: &str) -> Vec<(usize, Side)> {
        let members = &router.sublists[GLOBAL].matches(subject.as_bytes()).plain;
        let owners = members.iter().map(|member| router.subscriptions[member.id.index()].owner);
        let describe = |owner| match owner {
            Owner::Shard(shard) => (shard.index(), Side::Clients),
            Owner::ShardRoutes(shard) => (shard.index(), Side::Routes),
            owner => panic!("{owner:?}"),
        };
        let mut found: Vec<_> = owners.map(describe).collect();
        found.sort_unstable();
        found
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_shard_sees_exactly_the_matching_filters_of_the_others(
            added in prop::collection::vec(
                (0..3_usize, prop::sample::select(vec![Side::Clients, Side::Routes]),
                    "([ab*]\\.){0,3}[ab*>]"),
                1..40,
            ),
            subjects in prop::collection::vec("([abc*]?\\.){0,4}[ab>]", 6),
        ) {
            let mut routers = routers::<3>();
            let steps = (0..added.len()).map(|at| (at, 1, 0..at + 1));
            let removals = (0..added.len()).map(|at| (at, -1, at + 1..added.len()));
            for (at, change, live) in steps.chain(removals) {
                let (shard, side, filter) = &added[at];
                let key = InterestKey::plain(GLOBAL, filter.as_bytes()).unwrap();
                let id = ShardId(u16::try_from(*shard).unwrap());
                prop_assert!(routers[*shard].index_interest(id, *side, key, change).is_empty());
                let others = || added[live.clone()].iter().filter(|(shard, ..)| *shard != 0);
                for subject in subjects.iter().chain([filter]) {
                    let is_valid = subject.split('.').all(|token| !token.is_empty());
                    let expected: BTreeSet<_> = others()
                        .filter(|(.., filter)| {
                            is_valid && subject::matches(filter.as_bytes(), subject.as_bytes())
                        })
                        .map(|(shard, side, _)| (*shard, *side))
                        .collect();
                    let found = matching(&mut routers[0], subject);
                    prop_assert_eq!(found, Vec::from_iter(expected), "{}", subject);
                    prop_assert!(!routers[0].has_interest(AccountId::SYSTEM, subject.as_bytes()));
                }
                prop_assert_eq!(
                    routers[0].has_subscription_to(GLOBAL, filter.as_bytes(), None),
                    others().any(|(.., known)| known == filter)
                );
            }
        }
    }

    #[test]
    fn the_longest_filters_match_longer_subjects() {
        let [mut reader, writer] = routers();
        let tokens = |count| "a.".repeat(count);
        change(&writer, &format!("{}>", tokens(15)), 1);
        for (count, expected) in [(14, 0), (15, 1), (16, 1), (100, 1)] {
            assert_eq!(matching(&mut reader, &format!("{}b", tokens(count))).len(), expected);
        }
        let longer = format!("{}>", tokens(16));
        assert!(!writer.is_indexed(InterestKey::plain(GLOBAL, longer.as_bytes()).unwrap()));
    }

    #[test]
    fn other_subjects_leave_a_result_in_the_cache() {
        let [mut reader, writer] = routers();
        change(&writer, "orders.*", 1);
        (0..3).for_each(|_| assert_eq!(matching(&mut reader, "orders.new").len(), 1));
        let (hits, generation) = (reader.sublist_stats().cache_hits, reader.generation(GLOBAL));
        change(&writer, "_INBOX.1", 1);
        assert_eq!(matching(&mut reader, "orders.new").len(), 1);
        assert_eq!(reader.sublist_stats().cache_hits, hits + 1);
        assert!(reader.generation(GLOBAL) > generation);
    }

    #[test]
    fn a_waiting_shard_hears_of_a_subscriber_that_comes_before_or_after() {
        let [mut waiting, writer] = routers();
        waiting.take_new_interest(|_, _| {});
        assert_eq!(change(&writer, "early", 1), ShardSet::NONE);
        let key = |subject: &'static str| InterestKey::plain(GLOBAL, subject.as_bytes()).unwrap();
        assert!(waiting.await_interest(key("early"), 1));
        assert!(!waiting.await_interest(key("late"), 1));
        assert!(!writer.has_subscription_to(GLOBAL, b"late", None));
        let mut subjects = Vec::new();
        waiting.take_new_interest(|_, subject| subjects.push(subject.to_vec()));
        assert_eq!(subjects, [b"early"]);
        assert_eq!(change(&writer, "late", 1), ShardSet::of(ShardId(0)));
        assert_eq!(change(&writer, "other", 1), ShardSet::NONE);
        assert_eq!(change(&writer, "late", -1), ShardSet::NONE);
        assert!(!waiting.await_interest(key("late"), -1));
        assert_eq!(change(&writer, "late", 1), ShardSet::NONE);
    }

    #[test]
    fn a_fence_group_is_found_only_under_its_own_filter() {
        let [mut router, _] = routers();
        let route = Owner::Route(ringmesh_base::ids::ConnSlot::at(0));
        for (filter, group) in [("a.*", "_js_fence_1"), ("a.*", "q"), ("b", "q")] {
            let key = InterestKey::new(GLOBAL, filter.as_bytes(), Some(group.as_bytes())).unwrap();
            router.set_interest(route, key, 1);
        }
        let has_fence =
            |filter: &str| router.has_fence(InterestKey::plain(GLOBAL, filter.as_bytes()).unwrap());
        assert_eq!(["a.*", "a.b", "b"].map(has_fence), [true, false, false]);
    }

    /// The writers share the entries of `a.*` and `a.*.all`, and make the tables grow.
    #[test]
    fn a_change_shows_as_soon_as_its_thread_has_reported_it() {
        const ROUNDS: usize = 4000;
        let [mut reader, first, second] = routers();
        let done = [AtomicUsize::new(0), AtomicUsize::new(0)];
        change(&first, "a.*.all", 1);
        std::thread::scope(|scope| {
            for (writer, done) in [first, second].into_iter().zip(&done) {
                scope.spawn(move || {
                    for round in 1..=ROUNDS {
                        for (filter, step) in [("a.*.all", 1), ("a.*.brief", 1), ("a.*.all", -1)] {
                            change(&writer, filter, step);
                        }
                        change(&writer, &format!("a.*.{round}"), 1);
                        change(&writer, "a.*.brief", -1);
                        done.store(round, Ordering::Release);
                    }
                });
            }
            let mut rounds = [0; 2];
            while rounds != [ROUNDS; 2] {
                rounds = done.each_ref().map(|done| done.load(Ordering::Acquire));
                for (shard, round) in (1..).zip(rounds) {
                    // This caches a result that the next round outdates.
                    matching(&mut reader, &format!("a.b.{}", round + 1));
                    let found = matching(&mut reader, &format!("a.b.{round}"));
                    assert!(round == 0 || found.contains(&(shard, Side::Clients)), "{round}");
                }
                assert!(matching(&mut reader, "a.b.all").contains(&(1, Side::Clients)));
            }
        });
        assert_eq!(matching(&mut reader, "a.b.all"), [(1, Side::Clients)]);
        assert_eq!(matching(&mut reader, "a.b.brief"), []);
    }
}
