//! Accounts whose backlog has filled a route or gateway.
//!
//! A route is never closed for exceeding `cluster.max_pending`, because other accounts share it.
//! Its producers wait instead. Connections of the route's own shard see its queue directly. Those
//! of other shards, and JetStream, rely on this table, which every shard keeps a copy of.

use std::collections::BTreeMap;

use base::ids::{AccountId, ShardId, ShardSet};
use ring::Token;
use routing::mailbox::ShardMessage;

use crate::Engine;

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

    /// Records a shard's report.
    pub(crate) fn set(&mut self, shard: ShardId, account: AccountId, is_full: bool) {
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

impl Engine {
    /// Records the routes that the latest deliveries in `account` found full.
    pub(crate) fn note_full_routes(&mut self, account: AccountId) {
        if self.router.load.over.is_empty() {
            return;
        }
        let routes = self.backpressure.full_routes.local.entry(account).or_default();
        let is_first = routes.is_empty();
        for token in self.router.load.over.iter().map(|slot| self.links.token(*slot)) {
            if !routes.contains(&token) {
                routes.push(token);
            }
        }
        if is_first {
            self.broadcast_full_routes(account, true);
        }
    }

    /// Releases the accounts whose routes have drained or closed.
    pub(super) fn release_full_routes(&mut self) {
        let mut local = std::mem::take(&mut self.backpressure.full_routes.local);
        local.retain(|account, routes| {
            routes.retain(|route| !self.has_route_capacity(*route));
            if routes.is_empty() {
                self.broadcast_full_routes(*account, false);
            }
            !routes.is_empty()
        });
        self.backpressure.full_routes.local = local;
    }

    fn broadcast_full_routes(&mut self, account: AccountId, is_full: bool) {
        self.backpressure.full_routes.set(self.mail.shard, account, is_full);
        self.mail.post_all(self.mail.others(), || ShardMessage::FullRoutes { account, is_full });
    }
}
