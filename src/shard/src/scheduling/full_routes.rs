//! Accounts whose JetStream has filled a route or gateway.
//!
//! A full route sheds the messages of connections, but not JetStream's responses and deliveries.
//! JetStream waits instead. It may run on another shard than the route, so every shard keeps a copy
//! of this table.

use std::collections::BTreeMap;

use ringmesh_base::ids::{AccountId, ShardId, ShardSet};
use ringmesh_ring::Token;

/// The full routes of the whole server, by the account that has filled them.
#[derive(Default)]
pub(crate) struct FullRoutes {
    /// The routes of this shard.
    local: BTreeMap<AccountId, Vec<Token>>,
    /// The shards that have one, including this shard. No set is empty.
    shards: BTreeMap<AccountId, ShardSet>,
}

impl FullRoutes {
    /// Whether an account has filled a route on any shard.
    pub(crate) fn contains(&self, account: AccountId) -> bool {
        self.shards.contains_key(&account)
    }

    /// Whether no route is full.
    pub(crate) fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }

    /// Whether this shard must watch a route until it drains.
    pub(super) fn is_watching(&self) -> bool {
        !self.local.is_empty()
    }

    /// Records routes of this shard that an account has filled; at least one. Returns whether the
    /// other shards have yet to be told.
    pub(super) fn note(
        &mut self,
        own: ShardId,
        account: AccountId,
        full: impl Iterator<Item = Token>,
    ) -> bool {
        let routes = self.local.entry(account).or_default();
        let is_first = routes.is_empty();
        for token in full {
            if !routes.contains(&token) {
                routes.push(token);
            }
        }
        if is_first {
            self.set(own, account, true);
        }
        is_first
    }

    /// Forgets the routes that have drained or closed. Returns the accounts that have no full route
    /// left on this shard, of which the other shards must be told.
    pub(super) fn release(
        &mut self,
        own: ShardId,
        has_capacity: impl Fn(Token) -> bool,
    ) -> Vec<AccountId> {
        let mut released = Vec::new();
        self.local.retain(|account, routes| {
            routes.retain(|route| !has_capacity(*route));
            released.extend(routes.is_empty().then_some(*account));
            !routes.is_empty()
        });
        for account in &released {
            self.set(own, *account, false);
        }
        released
    }

    /// Records a shard's report.
    pub(super) fn set(&mut self, shard: ShardId, account: AccountId, is_full: bool) {
        let shards = self.shards.entry(account).or_insert(ShardSet::NONE);
        if is_full {
            shards.insert(shard);
        } else {
            shards.remove(shard);
        }
        if shards.is_empty() {
            self.shards.remove(&account);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_waits_until_its_routes_have_drained_on_every_shard() {
        let [own, other] = [0, 1].map(ShardId);
        let [first, second] = [1, 2].map(|index| Token::new(index, 1));
        let account = AccountId::GLOBAL;
        let mut routes = FullRoutes::default();
        assert!(routes.note(own, account, std::iter::once(first)));
        assert!(!routes.note(own, account, [first, second].into_iter()));
        routes.set(other, account, true);
        assert!(routes.release(own, |route| route == first).is_empty());
        assert_eq!(routes.release(own, |_| true), [account]);
        assert!(routes.contains(account));
        routes.set(other, account, false);
        assert!(!routes.contains(account) && !routes.is_watching());
    }
}
