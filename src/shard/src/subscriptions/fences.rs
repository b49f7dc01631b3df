//! Fencing of the publishes of a nats-server, which cannot name [fence groups](routing::router::fence).
//!
//! Only routes and hubs need this, because they send a copy to each interested member of the
//! cluster. The PING for a new fence group precedes the stream's interest on the connection, so no
//! message that this interest attracts is held back.

use std::collections::BTreeMap;

use base::ids::{AccountId, ConnSlot};
use base::subject::Name;
use proto::encode;

use crate::Engine;
use crate::protocols::route;

/// The fence groups of this server's streams, each with its number of subscriptions.
#[derive(Default)]
pub(crate) struct OwnFences(BTreeMap<Box<[u8]>, i32>);

impl OwnFences {
    /// Applies a change, and returns whether the group is new. A stream that only gains a subject
    /// has had no election, and must keep taking every message.
    fn change(&mut self, group: &Name, change: i32) -> bool {
        let count = self.0.entry(group.as_bytes().into()).or_default();
        let is_new = *count == 0 && change > 0;
        *count += change;
        if *count <= 0 {
            self.0.remove(group.as_bytes());
        }
        is_new
    }
}

impl Engine {
    /// Applies a change of this server's interest in a fence group. A new group takes no messages
    /// from a route or hub that cannot name it until that peer has answered a PING.
    pub(super) fn on_fence_interest(&mut self, account: AccountId, group: &Name, change: i32) {
        if !self.own_fences.change(group, change) {
            return;
        }
        for slot in self.routes.registered().to_vec() {
            let is_carried =
                self.sessions.route(slot).is_some_and(|route| route.interest.carries(account));
            let link = self.links.at_mut(slot).filter(|link| !link.kind.supports_fences());
            if let Some(link) = link.filter(|_| is_carried) {
                link.unconfirmed_fences.add(group, self.now);
                route::ping_for_fences(self, slot);
            }
        }
        for slot in self.leafs.advertiser.slots_of(account).to_vec() {
            let Some(link) = self.links.at_mut(slot) else { continue };
            if link.kind.leaf().is_some_and(|leaf| leaf.is_hub && !leaf.supports_fences) {
                link.unconfirmed_fences.add(group, self.now);
                self.ping_hub_for_fences(slot);
            }
        }
    }

    /// Handles a leaf node connection's PONG. Returns false if it answers a keepalive.
    pub(crate) fn confirm_hub_fences(&mut self, slot: ConnSlot) -> bool {
        let Some(link) = self.links.at_mut(slot) else { return false };
        let ping = link.kind.leaf_mut().and_then(|leaf| leaf.fence_pings.pop_front()).flatten();
        ping.inspect(|sent_at| link.unconfirmed_fences.confirm(*sent_at)).is_some()
    }

    fn ping_hub_for_fences(&mut self, slot: ConnSlot) {
        let keepalives = self.sessions.get(slot).map_or(0, |session| session.pings.outstanding);
        let Some(leaf) = self.links.at_mut(slot).and_then(|link| link.kind.leaf_mut()) else {
            return;
        };
        if leaf.fence_pings.is_empty() {
            leaf.fence_pings.resize(keepalives as usize, None);
        }
        // One PING covers all groups of this turn, because it is sent when the turn ends.
        if leaf.fence_pings.back() != Some(&Some(self.now)) {
            leaf.fence_pings.push_back(Some(self.now));
            self.send_static(slot, encode::PING);
        }
    }
}
