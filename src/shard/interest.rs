//! Interest: what this shard tells others that its subscribers want, and what others tell it.
//!
//! ```text
//!  SUB, UNSUB ─▶ announce ─┬─▶ other shards ─▶ on_shard_interest ─┬─▶ their router
//!                          └──────────────▶ announce_to_routes ◀──┘
//!                                                  │ RS+, RS-
//!                     the router there ◀─ apply_interest ◀─ on_remote_interest, at the other server
//! ```
//!
//! Others are told sums: of a subject whether it has a subscriber, of a queue group how many.

use crate::auth::account::Accounts;
use crate::base::close::ErrorText;
use crate::base::ids::{AccountId, ConnSlot, ShardId, ShardSet};
use crate::base::subject::{Name, SubjectError};
use crate::conn::note_interest;
use crate::conn::route::RoutePhase;
use crate::proto::route::{Interest, encode_interest, interest_len_max};
use crate::routing::mailbox::{ShardMessage, Side};
use crate::routing::outbound::{Link, Pool};
use crate::routing::router::{InterestKey, LocalInterest, Part, WeightedInterest, must_announce};
use crate::routing::sublist::Owner;

use super::Engine;
use super::leaf_interest::Source;

/// The interest that others have been told of.
pub(super) struct Announced {
    /// That of clients here and on other shards, as other shards and other servers know it.
    local: LocalInterest,
    /// That of the servers behind this shard's routes, as other shards know it.
    routed: LocalInterest,
}

impl Announced {
    pub(super) fn new(seed: u64) -> Self {
        Self { local: LocalInterest::new(seed), routed: LocalInterest::new(seed) }
    }

    /// The interest of this server's clients: what other servers hear of.
    pub(super) const fn local(&self) -> &LocalInterest {
        &self.local
    }
}

impl Engine {
    /// This shard's clients want more, or less, of something. Returns the shards that were told.
    pub(super) fn announce(&mut self, key: InterestKey<'_>, change: i32) -> ShardSet {
        self.tell_leafs(key, change, Source::Clients);
        let others = self.mail.others();
        if others.is_empty() && !self.options.routes.enabled {
            return ShardSet::NONE;
        }
        let (before, after) = self.interest.local.change(Part::Own, key, change);
        if must_announce(&key, before.own, after.own) {
            self.post_interest(Side::Clients, key, after.own);
        }
        self.announce_to_routes(None, key, before.all(), after.all());
        // A barrier waits for all: another client's announcement may still be under way.
        others
    }

    /// The servers behind this shard's routes want more, or less, of something, or their leaf nodes of a cluster do.
    pub(super) fn announce_routed(
        &mut self,
        key: InterestKey<'_>,
        change: i32,
        leafs: Option<u32>,
    ) {
        self.tell_leafs(key, change, Source::Routes(leafs));
        if change == 0 || self.mail.others().is_empty() {
            return;
        }
        let (before, after) = self.interest.routed.change(Part::Own, key, change);
        if must_announce(&key, before.own, after.own) {
            self.post_interest(Side::Routes, key, after.own);
        }
    }

    /// Tells the other shards how many want something.
    pub(super) fn post_interest(&mut self, side: Side, key: InterestKey<'_>, weight: u32) {
        self.mail.post_all(self.mail.others(), || {
            let interest = WeightedInterest {
                account: key.account,
                subject: key.subject.into(),
                queue: key.queue.map(Into::into),
                weight,
            };
            ShardMessage::Interest(side, interest)
        });
    }

    /// Another shard tells how many want something there.
    pub(super) fn on_shard_interest(
        &mut self,
        from: ShardId,
        side: Side,
        interest: &WeightedInterest,
    ) {
        let owner = match side {
            Side::Clients => Owner::Shard(from),
            Side::Routes => Owner::ShardRoutes(from),
            Side::Leafnodes => Owner::ShardLeafs(from),
            Side::Gateways => Owner::ShardGateways(from),
        };
        let (key, now) = (interest.key(), interest.weight);
        let before = self.router.set_interest(owner, key, now);
        let now = if key.queue.is_some() { now } else { now.min(1) };
        let change = now.cast_signed().wrapping_sub(before.cast_signed());
        // Beside leaf nodes, other shards have no routes.
        self.tell_leafs(key, change, Source::Clients);
        if side == Side::Clients && self.options.routes.enabled {
            let (before, after) = self.interest.local.change(Part::Others, key, change);
            self.announce_to_routes(None, key, before.all(), after.all());
        }
    }

    /// Tells the servers that are concerned how many want something here: clients, or the leaf nodes of a cluster.
    pub(super) fn announce_to_routes(
        &mut self,
        leafs: Option<&Name>,
        key: InterestKey<'_>,
        before: u32,
        after: u32,
    ) {
        if self.routes.registered().is_empty() || !must_announce(&key, before, after) {
            return;
        }
        if !self.options.routes.import.permits(key.subject) {
            return;
        }
        for slot in self.routes.registered() {
            if self.sessions.route(*slot).is_some_and(|route| route.carries(key.account))
                && let Some((link, pool)) = self.links.writer(*slot)
            {
                write_interest(link, pool, &self.options.accounts, leafs, &key, after);
            }
        }
    }

    /// Another server wants something, or wants it no more.
    pub(super) fn on_remote_interest(&mut self, slot: ConnSlot, interest: &Interest<'_>) {
        let Some(route) = self.sessions.route_mut(slot) else { return };
        route.publisher.active_at = self.now;
        if route.phase != RoutePhase::Registered {
            return;
        }
        // An account that is not known here has no clients here either.
        let Some(account) = self.account_of(slot, interest.account) else { return };
        let key = match InterestKey::new(account, interest.subject, interest.queue) {
            Ok(key) => key,
            Err(SubjectError::Token) => {
                return self.send_error(slot, ErrorText::InvalidSubscription);
            }
            // The peer may have laxer limits, and an error would make it close the route.
            Err(_) => return,
        };
        if !self.options.routes.export.permits(interest.subject) {
            return;
        }
        let weight = match (interest.add, interest.queue) {
            (false, _) => 0,
            (true, None) => 1,
            (true, Some(_)) => interest.weight,
        };
        if interest.leaf {
            let before = self.set_interest_of_routed_leafs(slot, interest.origin, key, weight);
            self.note_route_interest(slot, before, weight);
            return self.touch_shards(slot, self.mail.others());
        }
        self.apply_interest(slot, key, weight);
    }

    /// Sets how many subscribers behind a route want something. Its next PONG waits until other shards know.
    pub(super) fn apply_interest(&mut self, slot: ConnSlot, key: InterestKey<'_>, weight: u32) {
        self.set_route_interest(slot, key, weight);
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            publisher.touched_shards = self.mail.others();
        }
    }

    /// Sets how many subscribers behind a route want something.
    pub(super) fn set_route_interest(&mut self, slot: ConnSlot, key: InterestKey<'_>, weight: u32) {
        let before = self.router.set_interest(Owner::Route(slot), key, weight);
        self.note_route_interest(slot, before, weight);
        self.announce_routed(key, weight.cast_signed().wrapping_sub(before.cast_signed()), None);
    }

    /// So many subscribers behind a route want something no more, or leaf nodes of another server do not.
    pub(super) fn end_route_interest(&mut self, owner: Owner, key: InterestKey<'_>, weight: u32) {
        if let Owner::RouteLeafs(_, cluster) = owner {
            self.announce_routed_leafs(cluster, key, -weight.cast_signed());
            self.leafs.leave_cluster(cluster);
        } else {
            self.announce_routed(key, -weight.cast_signed(), None);
        }
    }

    pub(super) fn note_route_interest(&mut self, slot: ConnSlot, before: u32, weight: u32) {
        if let Some(route) = self.sessions.route_mut(slot) {
            note_interest(&mut route.subscriptions, before, weight);
        }
    }

    /// The account that a line of a route is about; `None` where it is not known here.
    pub(super) fn account_of(&self, slot: ConnSlot, named: Option<&[u8]>) -> Option<AccountId> {
        match named {
            Some(name) => self.options.accounts.find(name),
            None => self.sessions.route(slot)?.account,
        }
    }
}

/// Appends the line that tells another server how many want something here; for none, that it has ended. It may be
/// the interest of leaf nodes, by the name of their cluster.
pub(super) fn write_interest(
    link: &mut Link,
    pool: &mut Pool,
    accounts: &Accounts,
    leafs: Option<&Name>,
    key: &InterestKey<'_>,
    weight: u32,
) {
    let account = link.names_accounts.then(|| accounts.wire_name(key.account));
    let room = interest_len_max(leafs, account, key.subject, key.queue);
    link.control_queue().write(pool, room, |out| {
        encode_interest(out, weight > 0, leafs, account, key.subject, key.queue, weight);
    });
}
