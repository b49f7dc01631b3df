//! Accounts whose backlog has filled a route or gateway.
//!
//! A route is never closed for exceeding `cluster.max_pending`, because other accounts share it.
//! Its producers wait instead. Connections of the route's own shard see its queue directly.
//! Connections of other shards, and JetStream, rely on this table, which every shard keeps a copy
//! of.

use std::collections::BTreeMap;

use base::ids::{AccountId, ShardId, ShardSet};
use ring::Token;

/// The full routes of the whole server, by the account with the largest backlog on them.
#[derive(Default)]
pub(crate) struct FullRoutes {
    /// The routes of this shard.
    local: BTreeMap<AccountId, Vec<Token>>,
    /// The shards that have one, including this shard. No set is empty.
    shards: BTreeMap<AccountId, ShardSet>,
}

impl FullRoutes {
    /// The shards on which an account has filled a route.
    pub(crate) fn shards_of(&self, account: AccountId) -> ShardSet {
        self.shards.get(&account).copied().unwrap_or(ShardSet::NONE)
    }

    /// Whether an account has filled a route on any shard.
    pub(crate) fn contains(&self, account: AccountId) -> bool {
        self.shards.contains_key(&account)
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
        assert_eq!(routes.shards_of(account), ShardSet::of(other));
        routes.set(other, account, false);
        assert!(!routes.contains(account) && !routes.is_watching());
    }
}
