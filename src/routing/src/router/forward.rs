//! Forwarding to other servers: where a message may go, and its encoding for routes, gateways and
//! leaf nodes.
//!
//! Another server gets one copy of a message, however many of its subscriptions match. The copy
//! names the queue groups that the server must serve. For example, if a route has interest in
//! `orders.*` and `orders.>`, and was also drawn for the group `workers`, it gets one `RMSG` that
//! names `workers`. So the router first selects all servers, and `publish_to_servers` sends the
//! copies at the end.

use ringmesh_auth::permissions::{Principal, Rule, namespace};
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::{self, Name, Subject};
use ringmesh_proto::encode::CRLF;
use ringmesh_proto::headers;
use ringmesh_proto::route::RoutedHead;

use super::local_subjects::crosses_gateway;
use super::origin::{Excluded, HUBS, Provenance};
use super::publish::{Publication, headers_for, is_replication, size_of_body, write};
use super::redirect::is_hub;
use super::{Delivery, Forwarded, Message, Origin, Outcome, RemoteTarget, Router, fence};
use crate::outbound::{Cargo, LinkTable, Traffic};
use crate::sublist::Owner;

/// The servers that a message must not reach.
#[derive(Clone, Copy)]
pub(super) struct Scope {
    /// The routes' permissions deny its export.
    pub(super) skips_routes: bool,
    /// It must stay in this cluster.
    pub(super) skips_gateways: bool,
    /// The leaf node clusters that already have the message.
    pub(super) excluded: Excluded,
}

/// The subscribers of another server that one copy of a message is for.
pub(super) struct Audience<G> {
    /// The queue groups of which that server selects one member each.
    pub(super) groups: G,
    pub(super) plain: Plain,
}

/// What a copy of a message means to the plain subscribers of another server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Plain {
    /// The copy is for them too.
    Included,
    /// That server has no plain subscribers.
    Absent,
    /// They have already had a copy, and this second copy replaces a delivery to a queue group
    /// member that had left. So this copy is marked as being for queue groups only. A nats-server
    /// does not know the mark, so it gets such a copy only if it has no plain subscribers.
    Served,
}

impl Plain {
    const fn of(message: &Message<'_>, has_interest: bool) -> Self {
        match (message.origin.is_redirected(), has_interest) {
            (true, _) => Self::Served,
            (false, true) => Self::Included,
            (false, false) => Self::Absent,
        }
    }
}

impl Scope {
    /// The shard or link through which a message reaches a subscription of `owner`. `queue` is the
    /// subscription's queue group, if it has any. Returns `None` if the message must not go there,
    /// or if the subscriber is on this shard.
    #[inline]
    pub(super) fn target(
        self,
        links: &LinkTable,
        owner: Owner,
        message: &Message<'_>,
        queue: Option<&[u8]>,
    ) -> Option<RemoteTarget> {
        if owner.leaf_cluster().is_some_and(|cluster| self.excluded.contains(cluster))
            || (self.skips_routes && owner.is_routed())
        {
            return None;
        }
        let (slot, is_allowed) = match owner {
            Owner::Client(_) | Owner::Import(_) | Owner::Internal(_) => return None,
            Owner::Gateway(_) | Owner::ShardGateway(..) if self.skips_gateways => return None,
            Owner::Shard(shard) | Owner::ShardLeafs(shard, _) | Owner::ShardGateway(shard, _) => {
                return Some(RemoteTarget::Shard(shard));
            }
            Owner::ShardRoutes(shard) | Owner::ShardRouteLeafs(shard, _) => {
                return Some(RemoteTarget::ShardRoutes(shard));
            }
            // Removing a closed link's interest takes several iterations of the event loop. If the
            // link were picked for a queue group in the meantime, the message would be lost.
            Owner::Route(slot) | Owner::RouteLeafs(slot, _) => {
                (slot, queue.is_none() || links.is_open(slot))
            }
            Owner::Gateway(slot) => (slot, may_cross(links, slot, message)),
            Owner::Leaf(slot) => (slot, may_go_to_leaf(links, slot, message, self.excluded, queue)),
        };
        is_allowed.then_some(RemoteTarget::Link(slot))
    }
}

impl Publication<'_> {
    /// Sends one copy to each server that has been selected, and adds the shards that were drawn
    /// for a queue group to the shards that must get the message.
    #[inline]
    pub(super) fn publish_to_servers(&mut self, message: &Message<'_>) {
        if !self.outcome.links.is_empty() || !self.outcome.groups.is_empty() {
            self.publish_to_links(message);
        }
        if !self.outcome.importing_leafs.is_empty() {
            self.publish_to_importing_leafs(message);
        }
    }

    fn publish_to_links(&mut self, message: &Message<'_>) {
        let Outcome { links: routes, groups, delivery, hops, .. } = &mut *self.outcome;
        // Servers that only serve queue groups are appended, so the first `with_plain` entries are
        // the ones with plain interest.
        let with_plain = routes.len();
        for (target, _) in groups.iter() {
            match *target {
                RemoteTarget::Link(slot) if routes.contains(&slot) => {}
                RemoteTarget::Link(slot) => routes.push(slot),
                RemoteTarget::Shard(shard) | RemoteTarget::ShardRoutes(shard) => {
                    delivery.shards.insert(shard);
                }
            }
        }
        for (index, slot) in routes.iter().copied().enumerate() {
            let link = self.links.at(slot);
            let (hop_body, with_hop);
            let message = if message.traced.is_some() {
                hop_body = self.router.hops.add_hop(slot, link, message, hops);
                // The message is trace-only, and that server would deliver it because it does not
                // support tracing.
                if hop_body.is_none() {
                    continue;
                }
                with_hop = message.with_body(hop_body.as_ref());
                &with_hop
            } else {
                message
            };
            let own = groups.iter().filter(|(target, _)| *target == RemoteTarget::Link(slot));
            let plain = Plain::of(message, index < with_plain);
            let audience = Audience { groups: own.map(|(_, name)| &**name), plain };
            self.router.send(self.links, slot, message, audience, delivery);
        }
    }

    /// Sends the message to the leaf nodes that import it, under their local subjects.
    #[cold]
    fn publish_to_importing_leafs(&mut self, message: &Message<'_>) {
        // Turn tracing off in these copies. The leaf node would publish its trace in the importing
        // account, but the destination was authorized in the exporting account only.
        let untraced = headers::requests_trace(message.headers()).then(|| message.untraced_body());
        let message = message.with_body(untraced.as_ref());
        for leaf in &self.outcome.importing_leafs {
            let imported = Message { account: leaf.account, subject: &leaf.subject, ..message };
            let groups = leaf.groups.iter().map(|name| &**name);
            let audience = Audience { groups, plain: Plain::of(&message, leaf.has_plain) };
            let delivery = &mut self.outcome.delivery;
            self.router.send(self.links, leaf.slot, &imported, audience, delivery);
            self.router.load.note_import(leaf.slot);
        }
    }
}

impl Router {
    #[inline(always)]
    pub(super) fn scope(&self, message: &Message<'_>) -> Scope {
        let excluded = if message.origin.is_stranded() {
            Excluded::NONE
        } else {
            self.origins.excluded(message.origin.provenance())
        };
        let skips_gateways = !message.origin.may_leave_cluster();
        Scope { skips_routes: self.skips_routes(message.subject), skips_gateways, excluded }
    }

    /// Forwards a gateway reply over a route to the requester's server.
    pub fn forward_reply(&mut self, links: &mut LinkTable, slot: ConnSlot, response: &Message<'_>) {
        let audience = Audience { groups: std::iter::empty(), plain: Plain::Included };
        self.send(links, slot, response, audience, &mut Delivery::default());
    }

    /// Queues a message on a route, gateway or leaf node connection, and counts it in `delivery`.
    /// Does nothing if the link is closed. A redirected message gets its [trail](super::trail).
    ///
    /// A message that the link drops because of its backlog is still counted. The subject has
    /// subscribers, so the requester must not be told "no responders".
    #[inline]
    pub(super) fn send<'g>(
        &mut self,
        links: &mut LinkTable,
        slot: ConnSlot,
        message: &Message<'_>,
        audience: Audience<impl Iterator<Item = &'g Name> + Clone>,
        delivery: &mut Delivery,
    ) {
        if audience.plain == Plain::Served
            && let Some(link) = links.at(slot).filter(|link| link.kind.is_ringmesh())
        {
            let mut word = std::mem::take(&mut self.detours.word);
            if let Some(trail) = self.detours.trail(message, link, &mut word) {
                let groups = audience.groups.map(Some).chain([None]);
                let groups = groups.map(|name| name.unwrap_or(trail));
                let audience = Audience { groups, plain: Plain::Served };
                self.send_as_is(links, slot, message, audience, delivery);
            }
            self.detours.word = word;
            return;
        }
        self.send_as_is(links, slot, message, audience, delivery);
    }

    /// `reply` without its gateway prefix, if that names the cluster behind the gateway in `slot`.
    ///
    /// A redirected request can return to the requester's cluster. A nats-server sends a response
    /// to a prefixed subject only to other clusters, so it would lose the response.
    fn returned_reply<'r>(&self, slot: ConnSlot, reply: &'r Subject) -> Option<&'r Subject> {
        let (cluster, _) = subject::gateway_hashes(reply.as_bytes())?;
        if self.directory.gateway_to(cluster) != Some(Owner::Gateway(slot)) {
            return None;
        }
        Subject::new(subject::without_gateway_prefix(reply.as_bytes())?).ok()
    }

    fn send_as_is<'g>(
        &mut self,
        links: &mut LinkTable,
        slot: ConnSlot,
        message: &Message<'_>,
        audience: Audience<impl Iterator<Item = &'g Name> + Clone>,
        delivery: &mut Delivery,
    ) {
        let Message { account, subject, reply, .. } = *message;
        let Some((link, pool)) = links.writer(slot) else { return };
        let is_leaf = link.kind.leaf().is_some();
        let is_gateway = link.kind.is_outbound_gateway();
        delivery.routes += 1;
        delivery.leafs += u32::from(is_leaf);
        delivery.gateways += u32::from(is_gateway);
        if !self.load.admit_to_server(slot, link, account, &self.route_marks, || cargo(message)) {
            return;
        }
        // The leaf node's permissions may allow responses to the requests that it gets. Record the
        // reply subject in the form that its clients will see and respond to.
        // A request that it has sent itself permits nothing, because it has chosen that subject.
        if let Some(guard) = &mut link.guard
            && let (_, Some(reply)) = subject.delivered_as(reply)
            && !link.kind.leaf().is_some_and(|leaf| self.detours.returns_to(&message.origin, leaf))
        {
            guard.note_request(reply, self.now);
        }
        let prefixed = reply
            .filter(|_| is_gateway)
            .and_then(|reply| self.replies.with_prefix(account, reply, self.now));
        let (header_len, from) = headers_for(link, message);
        let size = size_of_body(message.body) - from;
        link.count_out(1, size.into());
        let can_mark = link.kind.is_ringmesh();
        let returned = reply
            .filter(|_| is_gateway && !can_mark && audience.plain == Plain::Served)
            .and_then(|reply| self.returned_reply(slot, reply));
        let mut head = RoutedHead {
            // Only routes name the cluster of the leaf node that a message came from.
            origin: message.origin.provenance().leaf_cluster().filter(|_| !is_leaf && !is_gateway),
            account: link.kind.names_accounts().then(|| self.accounts.wire_name(account)),
            subject,
            reply: prefixed.as_deref().or(returned).or(reply),
            queues: audience.groups,
            queues_only: can_mark && audience.plain == Plain::Served,
            header_len: (header_len > 0).then_some(header_len),
            size,
        };
        loop {
            let encode = |out: &mut Vec<u8>| {
                if is_leaf { head.encode_for_leaf(out) } else { head.encode(out) }
            };
            if self.trace && !is_replication(message) {
                let mut line = Vec::new();
                encode(&mut line);
                let subject = subject.as_bytes().into();
                let body = message.body[from as usize..].into();
                self.forwarded.push(Forwarded { slot, subject, line, body, header_len });
            }
            write(link.queue_of(account), pool, head.len_max(), encode, from, message);
            // Queue groups that do not fit one control line get another copy of the message. That
            // is safe only if the copy cannot reach plain subscribers a second time.
            match head.overflow() {
                Some(queues) if can_mark || audience.plain != Plain::Included => {
                    head.queues = queues;
                    head.queues_only = can_mark;
                }
                Some(_) | None => return,
            }
        }
    }
}

/// Describes a message for the decision whether a link with a backlog may drop it.
fn cargo(message: &Message<'_>) -> Cargo {
    let traffic = match message.principal {
        _ if is_replication(message) => Traffic::Replication,
        Principal::User | Principal::Leaf | Principal::Server => Traffic::BestEffort,
        Principal::Mqtt | Principal::Source | Principal::Response | Principal::Delivery => {
            Traffic::Served
        }
    };
    let bytes = message.subject.len() + message.body.len();
    Cargo { account: message.account, traffic, messages: 1, bytes }
}

/// Whether a message may be sent to a gateway. A closed gateway can still match, because removing
/// its interest takes several iterations of the event loop.
pub(super) fn may_cross(links: &LinkTable, slot: ConnSlot, message: &Message<'_>) -> bool {
    if !links.is_open(slot) {
        return false;
    }
    let crosses = crosses_gateway(links, slot, message.account, message.subject);
    // In the system account, these are the servers' own messages, which no user misses.
    if !crosses && message.account != AccountId::SYSTEM {
        links.withheld_by.set(Some(Rule::SeparateJetStream));
    }
    crosses
}

/// Whether a user's message has come from one hub, and `owner` stands for another hub.
///
/// Only the shard that has read the message can tell. To any other shard, the interest of the
/// sending hub looks the same as the interest of a second hub.
pub(super) fn is_between_hubs(links: &LinkTable, owner: Owner, message: &Message<'_>) -> bool {
    let Origin::Leaf { slot: sender, cluster: None, .. } = message.origin else { return false };
    let is_other = !matches!(owner, Owner::Leaf(slot) if slot == sender || !links.is_open(slot));
    is_other && is_hub(links, owner) && message.account != AccountId::SYSTEM
}

/// Whether a leaf node may receive a message. It must not return to its origin cluster unless it is
/// stranded, and isolation, permissions and deny lists apply.
pub(super) fn may_go_to_leaf(
    links: &LinkTable,
    slot: ConnSlot,
    message: &Message<'_>,
    excluded: Excluded,
    queue: Option<&[u8]>,
) -> bool {
    let Some(link) = links.at(slot).filter(|link| link.is_open()) else {
        return false;
    };
    let Some(leaf) = link.kind.leaf() else { return false };
    let is_sender = message.origin.excluded() == Some(slot);
    let is_barred = if message.origin.is_stranded() {
        // A hub's message may return to that hub alone, because no message passes between hubs. The
        // hub would replace a description of the requester with that of this server.
        (leaf.cluster == HUBS && message.origin.provenance() == Provenance::Hub)
            && (!is_sender || headers::contains(message.headers(), headers::REQUEST_INFO))
    } else {
        is_sender || excluded.contains(leaf.cluster)
    };
    if is_barred {
        return false;
    }
    // The request came from a hub through a service import. If it went back to that hub's cluster,
    // the hub's own imports could send it here again, without end.
    if let Provenance::HubRequest(hub) = message.origin.provenance()
        && leaf.may_belong_to_hub(hub)
    {
        return false;
    }
    // `replication` is set only in the system account, while the leaf node is a member of its hub's
    // JetStream cluster. Raft traffic must then pass, whatever the size limit and the deny lists.
    if leaf
        .replication
        .as_ref()
        .is_some_and(|prefix| message.subject.starts_with(prefix.as_bytes()))
    {
        return true;
    }
    // Withholding interest does not keep leaf nodes apart: one subscriber on this server draws
    // their messages here, where they match the subscriptions of all the others.
    // A stranded message that goes back to its sender reaches no other leaf node.
    if leaf.is_isolated && !is_sender && message.origin.provenance().is_from_leaf_connection() {
        // In the system account, these are the servers' own messages, which no user misses.
        if message.account != AccountId::SYSTEM && !leaf.has_withheld.replace(true) {
            links.withheld_by.set(Some(Rule::IsolatedLeaf));
        }
        return false;
    }
    // The limit excludes the CRLF.
    let size = message.body.len().saturating_sub(CRLF.len());
    if leaf.max_payload.is_some_and(|limit| size > limit as usize) {
        links.withheld_by.set(Some(Rule::HubPayload));
        return false;
    }
    let subject = message.subject;
    // For permissions, a subscription in a fence group counts as a plain subscription.
    let queue = fence::for_permissions(queue);
    let is_allowed = link.guard.as_ref().is_none_or(|guard| {
        guard.may_forward(subject, message.reply.map(Subject::as_bytes), queue)
    });
    let subject = namespace::strip_gateway_prefix(subject);
    // An MQTT publisher would get no acknowledgement, and no hint why.
    if !is_allowed && namespace::mqtt_topic(subject).is_some() {
        links.withheld_by.set(Some(Rule::LeafMqtt));
    }
    is_allowed && !leaf.denied.iter().any(|filter| subject::matches(filter.as_bytes(), subject))
}
