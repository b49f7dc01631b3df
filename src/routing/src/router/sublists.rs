//! The sublists (subscription tables) of all accounts on one shard.
//!
//! An account id is never reused, so a server whose accounts come and go has many ids that are no
//! longer in use. To save memory, only an account that is *active* (it exists on this server and is
//! not disabled) or has subscriptions keeps a sublist. Reading the sublist of any other account
//! gives a shared empty sublist. Mutable access creates a real sublist, and the next
//! [sweep](Sublists::sweep) frees it again if it is still empty.
//!
//! A sublist's *generation* is a counter that changes with its subscriptions. Whoever caches the
//! recipients of a subject compares generations to see whether they are still valid.

use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_ring::Time;

use crate::sublist::{InterestIndex, ShardIndex, Sublist, SublistStats};

/// How often the caches are aged and unused sublists are freed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Sublists, indexed by account id.
pub(super) struct Sublists {
    by_account: Vec<Option<Box<Sublist>>>,
    /// Stands in for a missing sublist. Its generation is higher than the generation of every freed
    /// sublist, and a new sublist starts from there. If an account's generation could return to an
    /// earlier value, stale cached recipients would look valid.
    empty: Sublist,
    /// The counters of the freed sublists, without which the totals would fall.
    freed: SublistStats,
    /// `None` on a server with one shard.
    index: Option<ShardIndex>,
    seed: u64,
    swept_at: Time,
}

impl Sublists {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            by_account: Vec::new(),
            empty: Sublist::new(seed),
            freed: SublistStats::default(),
            index: None,
            seed,
            swept_at: Time::ZERO,
        }
    }

    /// Makes all sublists search the index too.
    pub(super) fn join(&mut self, index: Arc<InterestIndex>, shard: ShardId) {
        let index = self.index.insert(ShardIndex::new(index, shard, self.seed));
        for (account, sublist) in (0..).map(AccountId).zip(&mut self.by_account) {
            sublist.iter_mut().for_each(|sublist| sublist.join(index, account));
        }
    }

    #[inline]
    pub(super) const fn shared(&self) -> Option<&ShardIndex> {
        self.index.as_ref()
    }

    /// A counter that changes with the account's subscriptions, on any shard.
    #[inline]
    pub(super) fn generation(&self, account: AccountId) -> u64 {
        self[account].generation() + self.shared().map_or(0, |index| index.version(account))
    }

    /// Whether any shard has a plain subscription with exactly this filter.
    pub(super) fn has_filter(&self, account: AccountId, filter: &[u8]) -> bool {
        self[account].has_filter(filter)
            || self.shared().is_some_and(|index| index.contains(account, filter))
    }

    /// Applies a new set of accounts, or a new cache setting.
    ///
    /// An account that is not active never has a cache. Other servers can name any number of such
    /// accounts, and a single message in each would allocate a cache of 80 KiB.
    pub(super) fn configure(&mut self, accounts: &Accounts, is_cached: bool) {
        self.by_account.resize_with(accounts.len(), || None);
        for (id, _) in accounts.iter() {
            if accounts.is_active(id) {
                self[id].set_cached(is_cached);
            } else if let Some(sublist) = &mut self.by_account[id.index()] {
                sublist.set_cached(false);
            }
        }
    }

    /// Ages the caches and frees the unused sublists, if that is due.
    #[inline]
    pub(super) fn sweep(&mut self, accounts: &Accounts, now: Time) {
        if now >= self.swept_at + SWEEP_INTERVAL {
            self.swept_at = now;
            self.sweep_now(accounts);
        }
    }

    #[cold]
    fn sweep_now(&mut self, accounts: &Accounts) {
        let mut generation = self.empty.generation();
        for ((id, _), entry) in accounts.iter().zip(&mut self.by_account) {
            let Some(sublist) = entry else { continue };
            sublist.age_cache();
            if sublist.is_empty() && !accounts.is_active(id) {
                generation = generation.max(sublist.generation() + 1);
                self.freed.merge(&sublist.stats());
                *entry = None;
            }
        }
        self.empty = Sublist::with_generation(self.seed, generation);
    }

    /// Takes an account's sublist out, so that its matches can be read while the router changes.
    /// Nothing may use that account's entry until [`put_back`](Self::put_back).
    #[inline]
    pub(super) fn take(&mut self, account: AccountId) -> Box<Sublist> {
        let sublist = self.by_account[account.index()].take();
        sublist.unwrap_or_else(|| uncached(self.seed, &self.empty, self.shared(), account))
    }

    #[inline]
    pub(super) fn put_back(&mut self, account: AccountId, sublist: Box<Sublist>) {
        let previous = self.by_account[account.index()].replace(sublist);
        assert!(previous.is_none(), "the sublist was used while it was taken out");
    }

    /// The sublist of each account, in the order of ids.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Sublist> {
        self.by_account.iter().map(|sublist| sublist.as_deref().unwrap_or(&self.empty))
    }

    /// Invalidates all cached results.
    pub(super) fn invalidate(&mut self) {
        self.by_account.iter_mut().flatten().for_each(|sublist| sublist.invalidate());
    }

    /// The statistics of all accounts together, including former ones.
    pub(super) fn stats(&self) -> SublistStats {
        let mut all = self.freed;
        self.by_account.iter().flatten().for_each(|sublist| all.merge(&sublist.stats()));
        all
    }
}

impl Index<AccountId> for Sublists {
    type Output = Sublist;

    #[inline]
    fn index(&self, account: AccountId) -> &Sublist {
        self.by_account[account.index()].as_deref().unwrap_or(&self.empty)
    }
}

impl IndexMut<AccountId> for Sublists {
    #[inline]
    fn index_mut(&mut self, account: AccountId) -> &mut Sublist {
        self.by_account[account.index()]
            .get_or_insert_with(|| uncached(self.seed, &self.empty, self.index.as_ref(), account))
    }
}

/// A sublist that takes the place of `empty`.
#[cold]
fn uncached(
    seed: u64,
    empty: &Sublist,
    index: Option<&ShardIndex>,
    account: AccountId,
) -> Box<Sublist> {
    let mut sublist = Sublist::with_generation(seed, empty.generation());
    sublist.set_cached(false);
    if let Some(index) = index {
        sublist.join(index, account);
    }
    Box::new(sublist)
}

#[cfg(test)]
mod tests {
    use ringmesh_base::ids::SubscriptionId;
    use ringmesh_base::subject::valid;

    use super::*;
    use crate::sublist::Member;

    #[test]
    fn a_removed_account_loses_its_sublist_once_that_is_empty() {
        let mut accounts = Accounts::default();
        let tenant = accounts.add("T", false);
        let mut sublists = Sublists::new(1);
        sublists.configure(&accounts, true);
        let member = Member { id: SubscriptionId::at(0), weight: 1 };
        let mut now = Time::ZERO;
        let mut generations = Vec::new();
        // In the second round, only another server uses the account.
        for round in 1..=2 {
            sublists[tenant].insert(valid::filter(b"a"), None, member);
            accounts.remove(tenant);
            sublists.configure(&accounts, true);
            for is_subscribed in [true, false] {
                generations.push(sublists[tenant].generation());
                now = now + SWEEP_INTERVAL;
                sublists.sweep(&accounts, now);
                assert_eq!(sublists.by_account[tenant.index()].is_some(), is_subscribed);
                assert_eq!(sublists[tenant].has_filter(b"a"), is_subscribed);
                if is_subscribed {
                    assert!(sublists[tenant].remove(b"a", None, member.id));
                }
            }
            generations.push(sublists[tenant].generation());
            assert_eq!(sublists.stats().num_removes, round);
        }
        assert!(generations.is_sorted_by(|a, b| a < b), "{generations:?}");
        assert!(sublists.by_account[AccountId::GLOBAL.index()].is_some());
    }
}
