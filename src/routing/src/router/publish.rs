//! Fan-out of a single message.

use ringmesh_auth::account::Accounts;
use ringmesh_auth::permissions::Principal;
use ringmesh_auth::permissions::namespace::{self, Namespace};
use ringmesh_base::ids::{AccountId, ConnSlot, ShardSet, SubscriptionId};
use ringmesh_base::subject::{self, Name, Subject};
use ringmesh_base::work;
use ringmesh_proto::encode::{CRLF, MsgHead};
use ringmesh_proto::headers;
use ringmesh_proto::route::RoutedHead;

use super::balanced::{BalancedRequest, draws_responses};
use super::local_subjects::{crosses_gateway, is_stored_here};
use super::ordinary::{OrdinaryFanOut, is_ordinary};
use super::origin::{Excluded, Provenance};
use super::queue_group::is_avoided;
use super::shadows::Shadows;
use super::{
    Delivered, Directory, Message, Offer, RecipientLoad, Refusal, RemoteTarget, RemoteTargets,
    Router, WITH_CRLF, fence,
};
use crate::balance::{Balancer, Candidate, WATCH_ID};
use crate::outbound::{
    Cargo, Closing, Link, LinkTable, PendingWatermarks, Pool, Queue, SHARE_BYTES_MIN, Traffic,
};
use crate::sublist::{Chosen, Eligible, Groups, Importer, Member, Owner, QueueMatch, Subscription};

/// The outcome of a message's delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delivery {
    /// Deliveries to this shard's clients.
    pub local: u32,
    /// The total size of those deliveries, which excludes headers for clients without header
    /// support.
    pub local_bytes: u64,
    /// Deliveries to internal subscriptions, which the statistics do not count.
    pub own: u32,
    /// Deliveries to this shard's routes, leaf nodes and gateways.
    pub routes: u32,
    /// The part of `routes` that went to gateways.
    pub gateways: u32,
    /// The part of `routes` that went to leaf nodes.
    pub leafs: u32,
    /// The shards to which the message must be posted.
    pub shards: ShardSet,
}

impl Delivery {
    /// Adds the outcome of another delivery of the same message.
    pub fn add(&mut self, other: &Self) {
        self.local += other.local;
        self.local_bytes += other.local_bytes;
        self.own += other.own;
        self.routes += other.routes;
        self.gateways += other.gateways;
        self.leafs += other.leafs;
        self.shards |= other.shards;
    }

    /// Whether the message had no recipient.
    #[must_use]
    pub const fn has_no_recipient(&self) -> bool {
        self.local == 0 && self.own == 0 && self.routes == 0 && self.shards.is_empty()
    }
}

/// The router state that a delivery mutates while the sublist is borrowed.
pub(super) struct FanOut<'a> {
    pub(super) subscriptions: &'a mut slab::Slab<Subscription>,
    pub(super) links: &'a mut LinkTable,
    pub(super) shadows: &'a Shadows,
    pub(super) marks: &'a PendingWatermarks,
    pub(super) load: &'a mut RecipientLoad,
    pub(super) overflowed: &'a mut Vec<ConnSlot>,
    exhausted: &'a mut Vec<SubscriptionId>,
    pub(super) targets: &'a mut RemoteTargets,
    inbox: &'a mut Vec<Delivered>,
    now: ringmesh_ring::Time,
    /// Queue members that have rejected the message.
    pub(super) refused: &'a mut Vec<Chosen>,
    pub(super) balancer: &'a mut Balancer,
    pub(super) candidates: &'a mut Vec<Candidate<Chosen>>,
    /// Set if the message is a request whose queue groups are balanced.
    pub(super) request: Option<BalancedRequest>,
    pub(super) drop_for_slow: bool,
    /// The message must not be forwarded to routes.
    pub(super) skips_routes: bool,
    /// The gateways to other clusters; `None` if none are configured.
    pub(super) gateways: Option<&'a Directory>,
    /// The leaf node clusters that must not receive the message.
    pub(super) excluded: Excluded,
    /// The subject and the reply that clients get instead of the message's own.
    pub(super) renamed: Option<(&'a Subject, Option<&'a Subject>)>,
    /// A permission check ran, so there is a result to cache.
    is_checked: bool,
    pub(super) dropped: &'a mut u64,
    /// Header and payload bytes delivered to clients.
    pub(super) bytes: u64,
    /// Records delivery attempts, if tracing is on.
    pub(super) offers: Option<&'a mut Vec<Offer>>,
    /// The message is trace-only and is not delivered.
    pub(super) is_trace_only: bool,
}

/// The capacity of the router's inbox. Further internal deliveries are dropped.
const INBOX_MAX: usize = 1024;
/// Bytes of one message's copies for the internal subscriptions of one account. Only sources that
/// share a deliver subject need more than a few copies, and they detect the gap.
const COPIED_BYTES_MAX: usize = 64 << 20;

impl Router {
    /// Delivers a message to every matching plain subscription and to one member of each queue
    /// group. Destinations on other shards are left in `targets`.
    ///
    /// A random number is drawn for every group, so the sequence does not depend on eligibility.
    pub fn publish(&mut self, links: &mut LinkTable, message: &Message<'_>) -> Delivery {
        self.targets.clear();
        let inbox_len = self.inbox.len();
        let (subject, reply) = message.subject.delivered_as(message.reply);
        // `delivered_as` only ever shortens the reply subject, so comparing lengths detects a
        // change without comparing bytes.
        let is_renamed = reply.map(|reply| reply.len()) != message.reply.map(|reply| reply.len());
        if is_renamed && let Some(reply) = message.reply {
            self.replies.expect(message.account, reply, self.now);
        }
        let skips_routes = self.skips_routes(message.subject);
        self.note_response(message);
        let sublist = &mut self.sublists[message.account.index()];
        let (mut matches, mut groups) = sublist.search(message.subject);
        let mut request = BalancedRequest::of(&self.balancer, matches, message, self.now);
        if let (Some(request), Some(reply)) = (&mut request, message.reply)
            && self.balancer.is_in_doubt(message.account, self.now)
        {
            request.sees_remote_response &=
                draws_responses(sublist.matches(reply), &self.subscriptions, &message.origin);
            // The second search has overwritten the result of the first.
            (matches, groups) = sublist.search(message.subject);
        }
        let plain = if message.origin.is_for_plain() { &matches.plain[..] } else { &[] };
        let matching = work::MESSAGE + matches.work + plain.len() as u64 * work::MEMBER;
        let is_ordinary = is_ordinary(message) && !self.trace && !self.drop_for_slow;
        let subscriptions = &mut self.subscriptions;
        let first =
            OrdinaryFanOut { subscriptions, links, marks: &self.marks, load: &mut self.load };
        let served = if is_ordinary { first.publish(matches, message) } else { 0 };
        let mut local = u32::try_from(served).unwrap_or(u32::MAX);
        let bytes = u64::from(local) * u64::from(size_of_body(message.body));
        if is_ordinary && served == plain.len() && matches.queues.is_empty() {
            let here = Delivery { local, local_bytes: bytes, ..Delivery::default() };
            self.charge(matching, local, message.body.len() as u64 + bytes);
            return here;
        }
        let plain = &plain[served..];
        let permitted = matches.free().saturating_sub(served);
        let subscribers =
            plain.iter().filter_map(|member| self.subscriptions.get(member.id.index()));
        let is_stored_here = is_stored_here(message.subject, subscribers);
        let mut fan_out = FanOut {
            subscriptions: &mut self.subscriptions,
            links,
            shadows: &self.shadows,
            marks: &self.marks,
            load: &mut self.load,
            overflowed: &mut self.overflowed,
            exhausted: &mut self.exhausted,
            targets: &mut self.targets,
            inbox: &mut self.inbox,
            now: self.now,
            refused: &mut self.refused,
            balancer: &mut self.balancer,
            candidates: &mut self.candidates,
            request,
            drop_for_slow: self.drop_for_slow,
            skips_routes,
            gateways: self.has_gateways.then_some(&self.directory),
            excluded: self.origins.excluded(message.origin.provenance()),
            renamed: is_renamed.then_some((subject, reply)),
            is_checked: false,
            dropped: &mut self.dropped,
            bytes,
            offers: (self.trace || message.traced.is_some()).then_some(&mut self.offers),
            is_trace_only: message.traced.is_some_and(|traced| traced.is_trace_only),
        };
        local += fan_out.publish_to_plain(plain, permitted, is_stored_here, message);
        if !matches.queues.is_empty() && !is_for_servers(message) {
            for queue in &matches.queues {
                let random = self.random.u64(..);
                local += u32::from(fan_out.publish_to_one(groups, queue, message, random));
            }
        }
        let local_bytes = fan_out.bytes;
        if fan_out.is_checked && !is_renamed {
            self.cache_permitted(links, message);
        }
        // The fan-out counts clients and internal subscriptions together. The growth of the inbox
        // tells them apart.
        let own = u32::try_from(self.inbox.len() - inbox_len).unwrap_or(u32::MAX);
        let here = Delivery { local: local - own, local_bytes, own, ..Delivery::default() };
        self.finish_publish(links, message, here, matching)
    }

    /// Writes the message to the servers in `targets`, and charges matching and delivery.
    #[inline]
    fn finish_publish(
        &mut self,
        links: &mut LinkTable,
        message: &Message<'_>,
        mut here: Delivery,
        matching: u64,
    ) -> Delivery {
        let is_local = self.targets.routes.is_empty() && self.targets.groups.is_empty();
        let mut routes =
            if is_local { 0 } else { self.publish_to_routes(links, message, &mut here) };
        if !self.targets.importing_leafs.is_empty() {
            let written = self.publish_to_importing_leafs(links, message);
            routes += written;
            here.leafs += written;
        }
        let streams = u32::try_from(self.targets.importing_streams.len()).unwrap_or(u32::MAX);
        let size = message.body.len() as u64;
        let own = here.own + streams;
        let bytes = size + here.local_bytes + u64::from(routes + streams) * size;
        self.charge(matching, here.local + own + routes, bytes);
        Delivery { own, routes, shards: self.targets.all_shards(), ..here }
    }

    /// Counts the work of one message, given the bytes that were received and queued for it.
    #[inline]
    fn charge(&mut self, matching: u64, deliveries: u32, bytes: u64) {
        let delivering = u64::from(deliveries) * work::DELIVERY + work::bytes(bytes);
        self.work += matching + delivering;
        self.load.excess_work = matching.saturating_sub(delivering);
    }

    /// Writes the message to the leaf nodes that import it, under their local subjects.
    #[cold]
    fn publish_to_importing_leafs(&mut self, links: &mut LinkTable, message: &Message<'_>) -> u32 {
        // The trace destination was authorized in the exporting account only.
        let untraced = headers::requests_trace(message.headers()).then(|| message.untraced_body());
        let message = message.with_body(untraced.as_ref());
        let mut written = 0;
        for leaf in &self.targets.importing_leafs {
            let imported = Message { account: leaf.account, subject: &leaf.subject, ..message };
            let groups = leaf.groups.iter().map(|name| &**name);
            let has_plain = leaf.has_plain;
            let names =
                Names { accounts: &self.accounts, leafs: None, groups, only: false, has_plain };
            let limits = QueueLimits {
                marks: &self.marks,
                load: &mut self.load,
                overflowed: &mut self.overflowed,
            };
            let is_written = write_to_leaf(links, leaf.slot, &imported, &names, limits, self.now);
            written += u32::from(is_written);
        }
        written
    }

    /// Writes the message once to each target server, with the queue groups that it must serve.
    /// Returns the number of writes, and adds those to gateways and leaf nodes to `kinds`.
    fn publish_to_routes(
        &mut self,
        links: &mut LinkTable,
        message: &Message<'_>,
        kinds: &mut Delivery,
    ) -> u32 {
        let RemoteTargets { routes, groups, .. } = &mut self.targets;
        // Servers that only serve queue groups are appended, so the first `with_plain` entries are
        // the ones with plain interest.
        let with_plain = routes.len();
        for (target, _) in groups.iter() {
            if let RemoteTarget::Route(slot) = target
                && !routes.contains(slot)
            {
                routes.push(*slot);
            }
        }
        let leafs = message.origin.provenance().leaf_cluster();
        let mut written = 0;
        for (index, slot) in routes.iter().enumerate() {
            let names = groups
                .iter()
                .filter(|(target, _)| *target == RemoteTarget::Route(*slot))
                .map(|(_, name)| &**name);
            let only = message.origin.is_redirected();
            let link = links.at(*slot);
            let is_leaf = link.is_some_and(|link| link.kind.leaf().is_some());
            let is_gateway = link.is_some_and(|link| link.kind.is_outbound_gateway());
            let hop_body;
            let message = if message.traced.is_some() {
                let Some((header_len, body)) = self.hops.add_hop(*slot, link, message) else {
                    continue;
                };
                hop_body = body;
                &Message { header_len: Some(header_len), body: &hop_body, block: None, ..*message }
            } else {
                message
            };
            // The origin cluster is not sent across gateways.
            let leafs = if is_gateway { None } else { leafs };
            let has_plain = index < with_plain;
            let names = Names { accounts: &self.accounts, leafs, groups: names, only, has_plain };
            let count = u32::from(if is_leaf {
                let limits = QueueLimits {
                    marks: &self.marks,
                    load: &mut self.load,
                    overflowed: &mut self.overflowed,
                };
                write_to_leaf(links, *slot, message, &names, limits, self.now)
            } else if is_gateway {
                let marks = &self.route_marks;
                let load = &mut self.load;
                let prefixed =
                    |reply: &Subject| self.replies.with_prefix(message.account, reply, self.now);
                let prefixed = message.reply.and_then(prefixed);
                let message = Message { reply: prefixed.as_deref().or(message.reply), ..*message };
                write_to_route(links, *slot, &message, &names, marks, load)
            } else {
                let marks = &self.route_marks;
                let load = &mut self.load;
                write_to_route(links, *slot, message, &names, marks, load)
            });
            written += count;
            kinds.gateways += count * u32::from(is_gateway);
            kinds.leafs += count * u32::from(is_leaf);
        }
        written
    }

    /// Forwards a gateway reply over a route to the requester's server.
    pub fn forward_reply(&mut self, links: &mut LinkTable, slot: ConnSlot, response: &Message<'_>) {
        let groups = std::iter::empty();
        let names =
            Names { accounts: &self.accounts, leafs: None, groups, only: false, has_plain: true };
        write_to_route(links, slot, response, &names, &self.route_marks, &mut self.load);
    }

    /// Picks a new target for a queue group without a local member. A server is written to
    /// directly; the caller must post to a shard.
    pub fn redirect(
        &mut self,
        links: &mut LinkTable,
        message: &Message<'_>,
        group: &Name,
    ) -> Option<RemoteTarget> {
        self.redirect_among(links, message, group, |_| true)
    }

    /// Like [`Self::redirect`], but only to a target that `is_candidate` accepts.
    pub fn redirect_among(
        &mut self,
        links: &mut LinkTable,
        message: &Message<'_>,
        group: &Name,
        is_candidate: impl Fn(RemoteTarget) -> bool,
    ) -> Option<RemoteTarget> {
        let random = self.random.u64(..);
        let target = {
            let members = self.remote_members(links, message, group)?;
            let is_preferred = |target| match target {
                RemoteTarget::Route(slot) if is_avoided(links, slot, group) => false,
                target => is_candidate(target),
            };
            members
                .choose(is_preferred, random)
                .or_else(|| members.choose(&is_candidate, random))?
        };
        if let RemoteTarget::Route(slot) = target {
            let groups = std::iter::once(group);
            let accounts = &*self.accounts;
            let leafs = message.origin.provenance().leaf_cluster();
            let names = Names { accounts, leafs, groups, only: true, has_plain: false };
            if links.at(slot).is_some_and(|link| link.kind.leaf().is_some()) {
                let limits = QueueLimits {
                    marks: &self.marks,
                    load: &mut self.load,
                    overflowed: &mut self.overflowed,
                };
                write_to_leaf(links, slot, message, &names, limits, self.now);
                return Some(target);
            }
            write_to_route(links, slot, message, &names, &self.route_marks, &mut self.load);
        }
        Some(target)
    }

    /// The other shards that have a member of a queue group.
    pub fn shards_with_members(
        &mut self,
        links: &LinkTable,
        message: &Message<'_>,
        group: &Name,
    ) -> ShardSet {
        let Some(members) = self.remote_members(links, message, group) else {
            return ShardSet::NONE;
        };
        let shard =
            |target| if let RemoteTarget::Shard(shard) = target { Some(shard) } else { None };
        members.targets().filter_map(shard).collect()
    }

    /// The members of a queue group that a message may be redirected to. As an exception to the
    /// one-hop rule, this applies to routed messages too.
    fn remote_members<'a>(
        &'a mut self,
        links: &'a LinkTable,
        message: &'a Message<'_>,
        group: &'a Name,
    ) -> Option<RemoteMembers<'a, impl Fn(Member) -> Option<RemoteTarget>>> {
        let skips_routes = self.skips_routes(message.subject);
        let excluded = self.origins.excluded(message.origin.provenance());
        let (matches, groups) = self.sublists[message.account.index()].search(message.subject);
        let queue = matches.queues.iter().find(|queue| *queue.name == *group)?;
        let subscriptions = &self.subscriptions;
        // Members that are denied the message keep their interest, so it would loop forever.
        if message.origin.was_redirected_remotely() && groups.has_clients(queue) {
            return None;
        }
        let target = move |member: Member| match subscriptions.get(member.id.index())?.owner {
            owner if owner.leaf_cluster().is_some_and(|cluster| excluded.contains(cluster)) => None,
            owner if skips_routes && owner.is_routed() => None,
            Owner::Shard(shard) | Owner::ShardLeafs(shard, _) => Some(RemoteTarget::Shard(shard)),
            // Messages are never redirected across gateways.
            Owner::Gateway(_) | Owner::ShardGateway(..) => None,
            Owner::Leaf(slot) => may_go_to_leaf(links, slot, message, excluded, Some(group))
                .then_some(RemoteTarget::Route(slot)),
            Owner::ShardRoutes(shard) | Owner::ShardRouteLeafs(shard, _) => {
                Some(RemoteTarget::ShardRoutes(shard))
            }
            Owner::Route(slot) | Owner::RouteLeafs(slot, _) => {
                links.is_open(slot).then_some(RemoteTarget::Route(slot))
            }
            Owner::Client(_) | Owner::Import(_) | Owner::Internal(_) => None,
        };
        Some(RemoteMembers { groups, queue, target })
    }

    /// The sid of a client's plain subscription that matches a subject.
    pub fn own_sid(&mut self, account: AccountId, subject: &[u8], slot: ConnSlot) -> Option<&[u8]> {
        let matches = self.sublists[account.index()].matches(subject);
        matches
            .plain
            .iter()
            .filter_map(|member| self.subscriptions.get(member.id.index()))
            .find(|subscription| subscription.owner == Owner::Client(slot))
            .map(|subscription| &*subscription.sid)
    }
}

/// The members of a queue group other than local clients.
struct RemoteMembers<'a, F> {
    groups: &'a Groups,
    queue: &'a QueueMatch,
    /// Where a member is reached; `None` if the message must not go to it.
    target: F,
}

impl<F: Fn(Member) -> Option<RemoteTarget>> RemoteMembers<'_, F> {
    fn targets(&self) -> impl Iterator<Item = RemoteTarget> {
        self.groups.others(self.queue).filter_map(&self.target)
    }

    /// Draws a target in proportion to the weights of its members.
    fn choose(
        &self,
        is_candidate: impl Fn(RemoteTarget) -> bool,
        random: u64,
    ) -> Option<RemoteTarget> {
        let others = |member| (self.target)(member).is_some_and(&is_candidate);
        let eligible = Eligible { clients: false, except: None, others };
        (self.target)(self.groups.choose(self.queue, &eligible, random)?.member)
    }
}

impl FanOut<'_> {
    pub(super) fn owner(&self, member: Member) -> Option<Owner> {
        self.subscriptions.get(member.id.index()).map(|subscription| subscription.owner)
    }

    /// Handles the plain subscriptions, of which the first `permitted` need no permission check.
    /// Returns the number of deliveries to clients and internal subscriptions.
    #[inline]
    fn publish_to_plain(
        &mut self,
        plain: &[Member],
        permitted: usize,
        is_stored_here: bool,
        message: &Message<'_>,
    ) -> u32 {
        let servers_only = is_for_servers(message);
        let mut local = 0;
        for (index, member) in plain.iter().enumerate() {
            local += u32::from(match self.owner(*member) {
                Some(Owner::Client(_) | Owner::Import(_)) if servers_only => false,
                Some(Owner::Internal(_)) if is_gateway_reply(message) => false,
                Some(Owner::Client(slot)) => {
                    self.publish_to_client(member.id, slot, message, index < permitted)
                }
                Some(Owner::Import(importer)) => {
                    self.publish_to_importer(member.id, importer, message)
                        && matches!(importer, Importer::Client(_))
                }
                Some(owner) if is_stored_here && owner.is_leaf() => false,
                Some(owner) => self.publish_to_other(owner, message),
                None => false,
            });
        }
        self.publish_to_requesting_cluster(message);
        local
    }

    /// Delivers to a client, subject to limits and permissions. Returns whether it did.
    /// `is_permitted` means that the permission check is cached.
    pub(super) fn publish_to_client(
        &mut self,
        id: SubscriptionId,
        slot: ConnSlot,
        message: &Message<'_>,
        is_permitted: bool,
    ) -> bool {
        if message.origin.excluded() == Some(slot) {
            return self.refuse(id, Refusal::NoEcho);
        }
        let subscription = &mut self.subscriptions[id.index()];
        if subscription.max > 0 && subscription.delivered >= subscription.max {
            return self.refuse(id, Refusal::Exceeded);
        }
        let Some((link, pool)) = self.links.writer(slot) else {
            return self.refuse(id, Refusal::Closed);
        };
        if link.kind.adapter().is_some() {
            return if self.is_trace_only {
                self.note_offer(id)
            } else {
                self.publish_to_adapter(id, slot, message)
            };
        }
        let (subject, reply) = self.renamed.unwrap_or((message.subject, message.reply));
        if (!is_permitted || self.renamed.is_some())
            && let Some(guard) = link.guard.as_ref().filter(|guard| guard.is_filtered())
        {
            self.is_checked = true;
            let queue = subscription.queue.as_deref().map(Name::as_bytes);
            // A consumer delivery has both a stored subject and a deliver subject.
            if guard.withholds(subject, queue)
                || (self.renamed.is_some() && guard.withholds(message.subject, queue))
            {
                return self.refuse(id, Refusal::Denied);
            }
        }
        let slow = link.is_slow(message.account, self.marks);
        let pending = link.queue.pending_bytes();
        if self.drop_for_slow && pending > self.marks.drop {
            *self.dropped += 1;
            return self.refuse(id, Refusal::Slow);
        }
        if pending + message.body.len() > self.marks.max {
            self.overflowed.push(slot);
            return self.refuse(id, Refusal::Slow);
        }
        if self.is_trace_only {
            return self.note_offer(id);
        }
        subscription.delivered += 1;
        if subscription.delivered == subscription.max {
            self.exhausted.push(id);
        }
        self.load.note(slot, link, message.account, slow && !self.drop_for_slow);
        if let Some(offers) = &mut self.offers {
            offers.push(Offer { subscription: id, refusal: None, imported_as: None });
        }
        if let (Some(guard), Some(reply)) = (&mut link.guard, reply) {
            if message.origin.client() == Some(slot) {
                guard.note_own_request(reply, self.now);
            } else {
                guard.note_request(reply, self.now);
            }
        }
        if message.header_len.is_some()
            && let Some((_, Some(ack))) = self.renamed
            && crate::outbound::Unacked::applies_to(message.headers(), ack)
        {
            link.unacked.get_or_insert_default().insert(ack);
        }
        let (header_len, from) = headers_for(link, message);
        let size = size_of_body(&message.body[from as usize..]);
        link.count_out(1, size.into());
        self.bytes += u64::from(size);
        let head = MsgHead { subject, sid: &subscription.sid, reply, header_len, size };
        write(&mut link.queue, pool, head.len_max(), |out| head.encode(out), from, message);
        true
    }

    /// Handles a plain subscription that is not a client's. Returns true for an internal delivery.
    fn publish_to_other(&mut self, owner: Owner, message: &Message<'_>) -> bool {
        match owner {
            Owner::Internal(fence::INTEREST_ONLY | WATCH_ID) => {}
            Owner::Internal(id) => return self.publish_to_server(id, message),
            _ if owner.leaf_cluster().is_some_and(|cluster| self.excluded.contains(cluster)) => {}
            _ if owner.is_routed() && (self.skips_routes || !message.origin.may_leave()) => {}
            Owner::Gateway(_) | Owner::ShardGateway(..) if !message.origin.may_leave_cluster() => {}
            Owner::Gateway(slot) if !self.may_cross(slot, message) => {}
            Owner::Leaf(slot)
                if !may_go_to_leaf(self.links, slot, message, self.excluded, None) => {}
            Owner::Route(slot)
            | Owner::RouteLeafs(slot, _)
            | Owner::Leaf(slot)
            | Owner::Gateway(slot) => {
                if !self.targets.routes.contains(&slot) {
                    self.targets.routes.push(slot);
                }
            }
            Owner::Shard(shard)
            | Owner::ShardRoutes(shard)
            | Owner::ShardRouteLeafs(shard, _)
            | Owner::ShardLeafs(shard, _)
            | Owner::ShardGateway(shard, _) => {
                if message.origin.may_cross_shards() {
                    self.targets.shards.insert(shard);
                }
            }
            Owner::Client(_) | Owner::Import(_) => {}
        }
        false
    }

    /// Sends a gateway reply to the cluster that its prefix names, regardless of interest.
    #[inline]
    fn publish_to_requesting_cluster(&mut self, message: &Message<'_>) {
        if let Some(directory) = self.gateways
            && let Some((cluster, _)) = subject::gateway_hashes(message.subject)
            && let Some(gateway) = directory.gateway_to(cluster)
        {
            self.publish_to_other(gateway, message);
        }
    }

    /// Whether a gateway takes the message. The teardown of a closed one may be incomplete.
    pub(super) fn may_cross(&self, slot: ConnSlot, message: &Message<'_>) -> bool {
        self.links.is_open(slot)
            && crosses_gateway(self.links, slot, message.account, message.subject)
    }

    /// Whether the inbox has capacity.
    pub(super) fn has_capacity(&self) -> bool {
        self.inbox.len() < INBOX_MAX
    }

    /// Delivers to an internal subscription. Returns whether it did.
    pub(super) fn publish_to_server(&mut self, id: u32, message: &Message<'_>) -> bool {
        // Only streams understand trace-only messages. Other handlers would execute the request.
        let is_for_stream = id >= WITH_CRLF && !message.subject.starts_with(b"$JS.");
        if !self.has_capacity() || (self.is_trace_only && !is_for_stream) {
            return false;
        }
        // This cheap upper bound avoids counting the account's entries in the common case.
        if self.inbox.len() * message.body.len() > COPIED_BYTES_MAX {
            let copies = self.inbox.iter().filter(|queued| queued.account == message.account);
            if copies.count() * message.body.len() > COPIED_BYTES_MAX {
                return false;
            }
        }
        let line_end = if id >= WITH_CRLF { 0 } else { CRLF.len() };
        let body = &message.body[..message.body.len() - line_end];
        self.inbox.push(Delivered {
            subscription: id,
            account: message.account,
            subject: message.subject.into(),
            reply: message.reply.map(Into::into),
            header_len: message.header_len.unwrap_or(0),
            body: body.into(),
            requester: None,
            principal: message.principal,
            traced: if is_for_stream { message.traced } else { None },
        });
        true
    }
}

/// Whether no client receives a message.
#[inline]
fn is_for_servers(message: &Message<'_>) -> bool {
    is_gateway_reply(message) || is_replication(message)
}

/// Subscribers see a gateway reply once the requester's server has removed its prefix.
#[inline]
fn is_gateway_reply(message: &Message<'_>) -> bool {
    subject::without_gateway_prefix(message.subject).is_some()
}

/// Replication messages hold the data of all accounts, so no client receives them.
fn is_replication(message: &Message<'_>) -> bool {
    message.account == AccountId::SYSTEM
        && Namespace::of(message.account, message.subject) == Namespace::Replication
}

/// The routing fields of a control line for another server.
struct Names<'a, I> {
    accounts: &'a Accounts,
    /// The cluster of the leaf node that the message came from.
    leafs: Option<&'a Name>,
    groups: I,
    /// The message is only for the queue groups, if the peer supports that.
    only: bool,
    /// The server has plain subscribers, which a second line for more groups must not reach.
    has_plain: bool,
}

/// A message as a route or gateway with a backlog sees it.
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

/// Queues a message on a route or gateway. Returns false if the link is closed or sheds it.
fn write_to_route<'a, I: Iterator<Item = &'a Name> + Clone>(
    links: &mut LinkTable,
    slot: ConnSlot,
    message: &Message<'a>,
    names: &Names<'a, I>,
    marks: &PendingWatermarks,
    load: &mut RecipientLoad,
) -> bool {
    let Some((link, pool)) = links.writer(slot) else { return false };
    if !load.admit_to_route(slot, link, message.account, marks, || cargo(message)) {
        return false;
    }
    let (header_len, from) = headers_for(link, message);
    let size = size_of_body(&message.body[from as usize..]);
    let account = names.accounts.wire_name(message.account);
    let mut head = RoutedHead {
        origin: names.leafs,
        account: link.kind.names_accounts().then_some(account),
        subject: message.subject,
        reply: message.reply,
        queues: names.groups.clone(),
        queues_only: names.only && link.kind.supports_queues_only(),
        header_len: (header_len > 0).then_some(header_len),
        size,
    };
    link.count_out(1, size.into());
    loop {
        let queue = link.queue_of(message.account);
        write(queue, pool, head.len_max(), |out| head.encode(out), from, message);
        // Queue groups that do not fit one control line get another copy of the message. That is
        // safe only if the copy cannot reach plain subscribers a second time.
        let may_repeat = link.kind.supports_queues_only() || !names.has_plain;
        match head.overflow() {
            Some(queues) if may_repeat => head.queues = queues,
            _ => return true,
        }
        head.queues_only = link.kind.supports_queues_only();
    }
}

/// Whether a leaf node may receive a message. It must not return to its origin cluster, and
/// permissions and deny lists apply.
pub(super) fn may_go_to_leaf(
    links: &LinkTable,
    slot: ConnSlot,
    message: &Message<'_>,
    excluded: Excluded,
    queue: Option<&[u8]>,
) -> bool {
    let Some(link) = links.at(slot).filter(|link| link.closing == Closing::No) else {
        return false;
    };
    let Some(leaf) = link.kind.leaf() else { return false };
    if message.origin.excluded() == Some(slot) || excluded.contains(leaf.cluster) {
        return false;
    }
    // The hub's own imports could send the request here again, without end.
    if let Provenance::HubRequest(hub) = message.origin.provenance()
        && leaf.may_belong_to_hub(hub)
    {
        return false;
    }
    if leaf
        .replication
        .as_ref()
        .is_some_and(|prefix| message.subject.starts_with(prefix.as_bytes()))
    {
        return true;
    }
    // The limit excludes the CRLF.
    let size = message.body.len().saturating_sub(CRLF.len());
    if leaf.max_payload.is_some_and(|limit| size > limit as usize) {
        return false;
    }
    let subject = message.subject;
    let is_allowed = link.guard.as_ref().is_none_or(|guard| {
        let queue = fence::for_permissions(queue);
        guard.may_forward(subject, message.reply.map(Subject::as_bytes), queue)
    });
    let subject = namespace::strip_gateway_prefix(subject);
    is_allowed && !leaf.denied.iter().any(|filter| subject::matches(filter.as_bytes(), subject))
}

/// The limits of an outbound queue, and where to record that a recipient has reached them.
struct QueueLimits<'a> {
    marks: &'a PendingWatermarks,
    load: &'a mut RecipientLoad,
    overflowed: &'a mut Vec<ConnSlot>,
}

/// Queues a message on a leaf node connection. Returns false if it is closed or overflows.
fn write_to_leaf<'a>(
    links: &mut LinkTable,
    slot: ConnSlot,
    message: &Message<'a>,
    names: &Names<'a, impl Iterator<Item = &'a Name> + Clone>,
    QueueLimits { marks, load, overflowed }: QueueLimits<'_>,
    now: ringmesh_ring::Time,
) -> bool {
    let Some((link, pool)) = links.writer(slot) else { return false };
    if link.queue.pending_bytes() + message.body.len() > marks.max {
        overflowed.push(slot);
        return false;
    }
    load.note(slot, link, message.account, link.is_slow(message.account, marks));
    // The leaf node's clients respond to the reply subject that they see.
    let (_, reply) = message.subject.delivered_as(message.reply);
    if let (Some(guard), Some(reply)) = (&mut link.guard, reply) {
        guard.note_request(reply, now);
    }
    let (header_len, from) = headers_for(link, message);
    let size = size_of_body(&message.body[from as usize..]);
    let mut head = RoutedHead {
        origin: None,
        account: None,
        subject: message.subject,
        reply: message.reply,
        queues: names.groups.clone(),
        queues_only: false,
        header_len: (header_len > 0).then_some(header_len),
        size,
    };
    link.count_out(1, size.into());
    loop {
        let write_head = |out: &mut Vec<u8>| head.encode_for_leaf(out);
        write(&mut link.queue, pool, head.len_max(), write_head, from, message);
        match head.overflow() {
            Some(queues) if !names.has_plain => head.queues = queues,
            _ => return true,
        }
    }
}

/// The header length for a recipient, and the offset of the body to send.
fn headers_for(link: &Link, message: &Message<'_>) -> (u32, u32) {
    let announced = message.header_len.unwrap_or(0);
    if link.headers { (announced, 0) } else { (0, announced) }
}

#[expect(clippy::cast_possible_truncation, reason = "a message's size fits 32 bits")]
pub(super) const fn size_of_body(body: &[u8]) -> u32 {
    (body.len() - CRLF.len()) as u32
}

/// Queues a control line and the body from offset `from`, copied or as a shared block.
#[inline]
pub(super) fn write(
    queue: &mut Queue,
    pool: &mut Pool,
    head_len: usize,
    encode: impl FnOnce(&mut Vec<u8>),
    from: u32,
    message: &Message<'_>,
) {
    let body = &message.body[from as usize..];
    let shared = if body.len() >= SHARE_BYTES_MIN { message.block } else { None };
    let copied = if shared.is_some() { 0 } else { body.len() };
    queue.write(pool, head_len + copied, |out| {
        encode(out);
        if shared.is_none() {
            out.extend_from_slice(body);
        }
    });
    if let Some(block) = shared {
        queue.share(pool, block, from, from + size_of_body(body) + 2);
    }
}
