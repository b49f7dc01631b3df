//! Keeps a stream from storing a delayed copy of a publish that came from a nats-server.
//!
//! A route or a hub sends a copy of a message to each interested member of our cluster. If one copy
//! is delayed until its server has become the stream's leader, the stream would store the message
//! twice. So each new leader subscribes in a new queue group, its [`fence`] group, which a delayed
//! copy cannot name. But a nats-server never names fence groups.
//!
//! For such a peer we use a PING instead. When a new fence group appears, we mark it as
//! *unconfirmed* on the peer's connection and send a PING. Whatever arrives after the PONG was
//! routed after the election, so the PONG confirms the group. Until then, the group refuses those
//! of the peer's messages that could be duplicates.
//!
//! The PING precedes the stream's interest on the connection. So a message that the peer sends
//! because of that interest arrives after the PONG, and is not refused.

use std::collections::{BTreeMap, VecDeque};

use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::Name;
use ringmesh_conn::route::PINGS_MAX;
use ringmesh_proto::encode;
use ringmesh_routing::outbound::{HubPing, LeafLink, LinkKind};
use ringmesh_routing::router::fence;

use crate::drivers::Subscriptions;
use crate::owners::{Connections, Context};
use crate::protocols::route;

/// The fence groups of this server's streams, each with its number of subscriptions.
#[derive(Default)]
pub(crate) struct OwnFences(BTreeMap<Box<[u8]>, i32>);

impl OwnFences {
    /// Applies a change, and returns the group's subscriptions before and after it.
    fn change(&mut self, group: &Name, change: i32) -> (i32, i32) {
        let before = self.0.remove(group.as_bytes()).unwrap_or(0);
        let after = before + change;
        if after > 0 {
            self.0.insert(group.as_bytes().into(), after);
        }
        (before, after)
    }
}

impl Subscriptions<'_> {
    /// Applies a change of this server's interest in a fence group. A new group is unconfirmed on
    /// each route or hub that cannot name it, until that peer has answered a PING.
    pub(super) fn on_fence_interest(&mut self, account: AccountId, group: &Name, change: i32) {
        // The stream was empty when this leader was elected, so no copy can be a duplicate.
        if fence::is_first(group) {
            return;
        }
        // A group has one subscription per subject of its stream. The first subscription means a
        // new leader, and the end of the last means that the group is gone. Any other change only
        // adds or removes a subject, and needs no PING.
        let is_new = match self.routing.own_fences.change(group, change) {
            (0, 1..) => true,
            (1.., 0) => false,
            _ => return,
        };
        for slot in self.peers_fenced_by_ping(account) {
            let Some(link) = self.conns.links.known_mut(slot) else { continue };
            if !is_new {
                link.unconfirmed_fences.remove(group);
                continue;
            }
            link.unconfirmed_fences.add(group, self.cx.now);
            if link.kind.leaf().is_some() {
                self.conns.ping_hub_for_fences(self.cx, slot);
            } else {
                route::ping_for_fences(self.cx, self.conns, slot);
            }
        }
    }

    /// The routes and hubs of an account that cannot name fence groups.
    fn peers_fenced_by_ping(&self, account: AccountId) -> Vec<ConnSlot> {
        let kind = |slot: ConnSlot| self.conns.links.at(slot).map(|link| &link.kind);
        let routes = self.peers.routes.registered().iter().filter(|slot| {
            self.conns.sessions.route(**slot).is_some_and(|route| route.interest.carries(account))
                && kind(**slot).is_some_and(|kind| !kind.is_ringmesh())
        });
        let hubs = self.peers.leafs.advertiser.slots_of(account).iter().filter(|slot| {
            kind(**slot).and_then(LinkKind::leaf).is_some_and(LeafLink::is_fenced_by_ping)
        });
        routes.chain(hubs).copied().collect()
    }
}

impl Connections {
    /// Records that a keepalive PING was sent to a hub. PONGs arrive in the order of their PINGs,
    /// so without the record its PONG would be taken for the answer to a later PING for fence
    /// groups.
    pub(crate) fn note_keepalive(&mut self, slot: ConnSlot) {
        if let Some(pings) = self.hub_pings(slot) {
            pings.push_back(HubPing::KeepAlive);
        }
    }

    /// Handles a PONG on a leaf node connection. Returns true if it answers a PING for fence
    /// groups, and false if it answers a keepalive.
    pub(crate) fn confirm_hub_fences(&mut self, cx: &Context, slot: ConnSlot) -> bool {
        let Some(pings) = self.hub_pings(slot) else { return false };
        let (ping, was_last) = (pings.pop_front(), pings.is_empty());
        let Some(link) = self.links.known_mut(slot) else { return false };
        if let Some(HubPing::Fences(sent_at)) = ping {
            link.unconfirmed_fences.confirm(sent_at);
        }
        // If groups remain unconfirmed with no PING outstanding, they were added while the
        // connection was at its limit of PINGs. Send their PING now.
        if was_last && !link.unconfirmed_fences.is_empty() {
            self.ping_hub_for_fences(cx, slot);
        }
        matches!(ping, Some(HubPing::Fences(_)))
    }

    fn ping_hub_for_fences(&mut self, cx: &Context, slot: ConnSlot) {
        let ping = HubPing::Fences(cx.now);
        let Some(pings) = self.hub_pings(slot) else { return };
        // One PING covers all groups that are added in this iteration of the event loop, because
        // output is sent only when the iteration ends.
        if pings.len() < PINGS_MAX && pings.back() != Some(&ping) {
            pings.push_back(ping);
            self.send_static(slot, encode::PING);
        }
    }

    fn hub_pings(&mut self, slot: ConnSlot) -> Option<&mut VecDeque<HubPing>> {
        let leaf = self.links.known_mut(slot)?.kind.leaf_mut()?;
        leaf.is_fenced_by_ping().then_some(&mut leaf.pings)
    }
}
