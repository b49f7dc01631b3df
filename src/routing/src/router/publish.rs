//! The publication of one message: match its subject, select the recipients, and deliver to them.
//!
//! 1. The account's sublist finds the plain subscriptions and the queue groups that match the
//!    subject.
//! 2. Each plain subscriber on this shard gets the message at once. For the interest of another
//!    shard or server, the router only notes that the shard or server needs a copy.
//! 3. Each queue group gets one member drawn (`queue_group`), which is treated in the same way.
//! 4. Each noted server gets one copy, which names the groups that it must serve (`forward`).
//! 5. The caller gets an `Outcome` with the rest: the other shards that need the message, and the
//!    copies for internal subscriptions.

use ringmesh_auth::permissions::Rule;
use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::ids::{AccountId, ConnSlot, SubscriptionId};
use ringmesh_base::subject::{self, Name, Subject};
use ringmesh_base::work;
use ringmesh_proto::encode::{CRLF, MsgHead};

use super::balanced::{BalancedRequest, draws_responses};
use super::forward::{Scope, is_between_hubs};
use super::load::awaits_response;
use super::local_subjects::is_stored_here;
use super::{Delivered, Delivery, InternalId, Message, Outcome, Refusal, RemoteTarget, Router};
use crate::outbound::{Link, LinkTable, Pool, Queue, SHARE_BYTES_MIN, Unacked};
use crate::sublist::{Matches, Member, Owner};

/// One call of [`Router::publish`], after the subject has been matched.
pub(super) struct Publication<'a> {
    /// The router. The account's sublist has been taken out of it, because the matches borrow the
    /// sublist while the router changes.
    pub(super) router: &'a mut Router,
    pub(super) links: &'a mut LinkTable,
    pub(super) scope: Scope,
    pub(super) outcome: &'a mut Outcome,
    /// Set if the message is a request for which the balancer, and not a random draw, picks the
    /// members of queue groups.
    pub(super) request: Option<BalancedRequest>,
    /// A subscriber's permissions were checked, so `publish` ends by caching which subscribers may
    /// receive this subject.
    is_checked: bool,
    /// The message has been dropped for a slow member of the current queue group.
    pub(super) is_shed: bool,
}

/// The most internal subscriptions that one message is delivered to. Each importing account has a
/// count of its own, and the streams of one account cannot share a subject.
const COPIES_MAX: usize = 1024;
/// The most bytes that one message's copies may take, for the internal subscriptions of one
/// account. Only stream sources that share a deliver subject need more than a few copies, and a
/// source notices a message that it has missed.
const COPIED_BYTES_MAX: usize = 64 << 20;

impl Router {
    /// Delivers a message to every matching plain subscription and to one member of each queue
    /// group. The caller completes the outcome, and then [recycles](Self::recycle) it.
    ///
    /// A client gets the message as soon as it is selected. Other servers get it last, because one
    /// copy serves all their plain subscriptions and names all their queue groups.
    pub fn publish(&mut self, links: &mut LinkTable, message: &Message<'_>) -> Box<Outcome> {
        let mut outcome = self.spare.take().unwrap_or_default();
        links.withheld_by.set(None);
        if let Some(reply) = message.reply
            && subject::without_gateway_prefix(reply).is_some()
        {
            // The request comes from another cluster, and the `_GR_.` prefix of its reply subject
            // names the requester's server. The responder will not see the prefix, so remember it,
            // to put it back on the response.
            self.replies.expect(message.account, reply, self.now);
        }
        // The balancer steers requests away from queue group members that seem stuck. It learns
        // that a member is working by seeing the member's responses.
        self.note_response(message);

        let mut sublist = self.sublists.take(message.account);
        let (mut matches, mut groups) = sublist.search(message.subject);
        let mut request = BalancedRequest::of(&self.balancer, matches, message, self.now);
        // A member on another shard or server has seemed stuck, but its responses may just reach
        // the requesters without passing this shard. So check from the subscribers of the reply
        // subject whether this shard will see the response to this request.
        if let (Some(request), Some(reply)) = (&mut request, message.reply)
            && self.balancer.is_in_doubt(message.account, self.now)
        {
            request.sees_remote_response &=
                draws_responses(sublist.matches(reply), &self.subscriptions, &message.origin);
            // The second search has overwritten the result of the first.
            (matches, groups) = sublist.search(message.subject);
        }

        let mut publication = Publication::new(self, links, &mut outcome, message);
        publication.request = request;
        let mut matching = work::MESSAGE + matches.work;
        // A message is redirected when the queue group member for which it was meant has left.
        // Plain subscribers have already got it, so it is only for the queue groups that it names.
        if message.origin.is_redirected() {
            publication.router.note_detours(publication.links, matches, message);
        } else {
            matching += matches.plain.len() as u64 * work::MEMBER;
            publication.publish_to_plain(matches, message);
        }
        if !matches.queues.is_empty() && !is_for_servers(message) {
            for queue in &matches.queues {
                // Draw a number even for a group that will turn out not to be eligible, so that
                // later choices do not depend on which groups were.
                let random = publication.router.random.u64(..);
                publication.publish_to_one((matches, groups), queue, message, random);
            }
        }
        publication.publish_to_servers(message);

        let is_checked = publication.is_checked;
        self.sublists.put_back(message.account, sublist);
        if is_checked {
            self.cache_permitted(links, message);
        }
        outcome.withheld_by = links.withheld_by.get();
        self.charge(matching, &outcome.delivery, message.body.len() as u64);
        outcome
    }

    /// Delivers a message only to the connection `slot`, as if it had been drawn for the queue
    /// group. Does nothing unless the connection is a member that may receive the message.
    #[cold]
    pub fn publish_to_member(
        &mut self,
        links: &mut LinkTable,
        slot: ConnSlot,
        group: &Name,
        message: &Message<'_>,
    ) -> Outcome {
        let mut outcome = Outcome::default();
        let scope = self.scope(message);
        let target = RemoteTarget::Link(slot);
        let (matches, groups) = self.sublists[message.account].search(message.subject);
        let Some(queue) = matches.queues.iter().find(|queue| *queue.name == *group) else {
            return outcome;
        };
        let owner = |member: &Member| self.subscriptions[member.id.index()].owner;
        let leads_there = |member: Member| {
            owner(&member).link() == Some(slot)
                && scope.target(links, owner(&member), message, Some(group)) == Some(target)
        };
        if groups.others(queue).any(leads_there) {
            outcome.groups.push((target, queue.name.clone()));
        }
        let client = groups.members(queue).find(|member| owner(member) == Owner::Client(slot));
        let mut publication = Publication::new(self, links, &mut outcome, message);
        if let Some(member) = client {
            publication.publish_to_client(member.id, slot, message, false);
        }
        publication.publish_to_servers(message);
        outcome
    }

    /// Takes back the buffers of an outcome, so that the next message needs no allocation.
    #[inline(always)]
    pub fn recycle(&mut self, mut outcome: Box<Outcome>) {
        outcome.clear();
        self.spare = Some(outcome);
    }

    /// Counts the work of one message, whose body has `size` bytes.
    #[inline]
    fn charge(&mut self, matching: u64, delivery: &Delivery, size: u64) {
        let deliveries = u64::from(delivery.local + delivery.own + delivery.routes);
        let bytes = size + delivery.local_bytes + u64::from(delivery.routes) * size;
        let delivering = deliveries * work::DELIVERY + work::bytes(bytes);
        self.work += matching + delivering;
        self.load.excess_work = matching.saturating_sub(delivering);
    }

    /// The clients of this shard that have a plain subscription which matches a subject.
    pub fn clients_of(&mut self, account: AccountId, subject: &[u8]) -> Vec<ConnSlot> {
        let mut slots = Vec::new();
        for member in &self.sublists[account].matches(subject).plain {
            let subscription = self.subscriptions.get(member.id.index());
            if let Some(Owner::Client(slot)) = subscription.map(|subscription| subscription.owner) {
                slots.push(slot);
            }
        }
        slots
    }

    /// The sid of a client's plain subscription that matches a subject.
    pub fn own_sid(&mut self, account: AccountId, subject: &[u8], slot: ConnSlot) -> Option<&[u8]> {
        let matches = self.sublists[account].matches(subject);
        matches
            .plain
            .iter()
            .filter_map(|member| self.subscriptions.get(member.id.index()))
            .find(|subscription| subscription.owner == Owner::Client(slot))
            .map(|subscription| &*subscription.sid)
    }
}

impl<'a> Publication<'a> {
    #[inline(always)]
    pub(super) fn new(
        router: &'a mut Router,
        links: &'a mut LinkTable,
        outcome: &'a mut Outcome,
        message: &Message<'_>,
    ) -> Self {
        let scope = router.scope(message);
        Self { router, links, scope, outcome, request: None, is_checked: false, is_shed: false }
    }

    pub(super) fn owner(&self, member: Member) -> Option<Owner> {
        self.router.subscriptions.get(member.id.index()).map(|subscription| subscription.owner)
    }

    /// Delivers to the plain subscribers on this shard, and notes the other shards and servers that
    /// have plain subscribers.
    #[inline]
    fn publish_to_plain(&mut self, matches: &Matches, message: &Message<'_>) {
        let is_for_servers = is_for_servers(message);
        let subscriptions = &self.router.subscriptions;
        let all = matches.plain.iter().filter_map(|member| subscriptions.get(member.id.index()));
        let is_stored_here = is_stored_here(message.subject, all);
        // The cache says that the first `permitted` subscribers need no permission check.
        let permitted = matches.free();
        for (index, member) in matches.plain.iter().enumerate() {
            let Some(owner) = self.owner(*member) else { continue };
            match owner {
                Owner::Client(_) | Owner::Import(_) if is_for_servers => {}
                Owner::Client(slot) => {
                    self.publish_to_client(member.id, slot, message, index < permitted);
                }
                Owner::Import(importer) => {
                    self.publish_to_importer(member.id, importer, message);
                }
                Owner::Internal(InternalId::INTEREST_ONLY) => {}
                Owner::Internal(_) if is_gateway_reply(message) => {}
                Owner::Internal(id) => {
                    self.publish_to_internal(id, message);
                }
                // The message belongs to an object store of this cluster. A leaf node or hub may
                // have another bucket of the same name, which must not store the message too.
                remote if is_stored_here && remote.is_leaf() => {
                    if self.scope.target(self.links, remote, message, None).is_some() {
                        self.links.withheld_by.set(Some(Rule::LocalObject));
                    }
                }
                remote => self.select_remote(remote, message),
            }
        }
        // A gateway reply goes to the cluster that its prefix names, regardless of interest.
        if is_for_servers
            && let Some((cluster, _)) = subject::gateway_hashes(message.subject)
            && let Some(gateway) = self.router.directory.gateway_to(cluster)
        {
            self.select_remote(gateway, message);
        }
    }

    /// Selects the shard or server that owns a plain subscription, if the message may go there.
    fn select_remote(&mut self, owner: Owner, message: &Message<'_>) {
        if owner.is_routed() && !message.origin.may_leave() {
            return;
        }
        match self.scope.target(self.links, owner, message, None) {
            Some(RemoteTarget::Link(slot)) if !self.outcome.links.contains(&slot) => {
                self.outcome.links.push(slot);
            }
            Some(RemoteTarget::Shard(shard) | RemoteTarget::ShardRoutes(shard))
                if message.origin.may_cross_shards() =>
            {
                self.outcome.delivery.shards.insert(shard);
            }
            None if is_between_hubs(self.links, owner, message) => {
                self.links.withheld_by.set(Some(Rule::BetweenHubs));
            }
            Some(_) | None => {}
        }
    }

    /// Queues a message for a client, unless its limits or permissions forbid that. Returns whether
    /// the client got the message. `is_permitted` means that the cache already says the client may
    /// receive this subject.
    #[inline(always)]
    pub(super) fn publish_to_client(
        &mut self,
        id: SubscriptionId,
        slot: ConnSlot,
        message: &Message<'_>,
        is_permitted: bool,
    ) -> bool {
        if message.origin.excluded() == Some(slot) {
            return self.refuse(id, Refusal::NoEcho, message);
        }
        let router = &mut *self.router;
        let subscription = &mut router.subscriptions[id.index()];
        if subscription.max > 0 && subscription.delivered >= subscription.max {
            return self.refuse(id, Refusal::Exceeded, message);
        }
        let Some((link, pool)) = self.links.writer(slot) else {
            return self.refuse(id, Refusal::Closed, message);
        };
        // A client of another protocol, such as MQTT, has an adapter that encodes its messages.
        if link.kind.adapter().is_some() {
            return self.publish_to_adapter(id, slot, message);
        }
        // A client does not always see the subjects under which the message was routed. A gateway
        // prefix is removed from the reply subject. A consumer's delivery carries the stored
        // message's subject at the end of its reply subject, and that part becomes the subject.
        // Both changes shorten the reply subject, so comparing lengths detects them.
        let (subject, reply) = message.subject.delivered_as(message.reply);
        let len = |reply: &Subject| reply.len();
        let is_rewritten = reply.map(len) != message.reply.map(len);
        // The guard holds the client's permissions. The cache knows only the subject under which
        // the message was routed. So a rewritten message is always checked, under both subjects,
        // and that result is not cached.
        if let Some(guard) = &link.guard
            && (!is_permitted || is_rewritten)
            && guard.is_filtered()
        {
            self.is_checked |= !is_rewritten;
            let queue = subscription.queue.as_deref().map(Name::as_bytes);
            if guard.withholds(subject, queue)
                || (is_rewritten && guard.withholds(message.subject, queue))
            {
                if !guard.permissions().withholds(subject, queue) {
                    self.links.withheld_by.set(Some(Rule::DeniedAlias));
                }
                return self.refuse(id, Refusal::Denied, message);
            }
        }
        let slow = link.is_slow(message.account, &router.marks);
        let pending = link.queue.pending_bytes();
        if router.drop_for_slow && pending > router.marks.drop {
            router.dropped += 1;
            self.is_shed = true;
            return self.refuse(id, Refusal::Slow, message);
        }
        if pending + message.body.len() > link.room.limit(&router.marks) {
            router.overflowed.push(slot);
            return self.refuse(id, Refusal::Slow, message);
        }
        if message.is_trace_only() {
            return self.accept(id, 0, message);
        }
        subscription.delivered += 1;
        if subscription.delivered == subscription.max {
            self.outcome.exhausted.push(id);
        }
        let is_imported = subscription.account != message.account;
        router.load.note(slot, link, message.account, slow && !router.drop_for_slow, is_imported);
        if let Some(reply) = reply {
            if awaits_response(reply) {
                link.lag.requested_at = Some(router.load.now);
            }
            // With `allow_responses`, receiving a request permits the client to respond to it.
            match &mut link.guard {
                Some(guard) if message.origin.client() == Some(slot) => {
                    guard.note_own_request(reply, router.now);
                }
                Some(guard) => guard.note_request(reply, router.now),
                None => {}
            }
            // This may be the delivery of a consumer that redelivers as soon as its worker
            // disconnects. Such a consumer marks its deliveries with a header.
            if is_rewritten && message.header_len.is_some() {
                Unacked::on_delivery(link, subscription, message, reply);
            }
            if is_rewritten && let Some(unacked) = &mut link.unacked {
                unacked.jobs.on_delivery(reply, router.now);
            }
        }
        let (header_len, from) = headers_for(link, message);
        let size = size_of_body(message.body) - from;
        link.count_out(1, size.into());
        let head = MsgHead { subject, sid: &subscription.sid, reply, header_len, size };
        write(&mut link.queue, pool, head.len_max(), |out| head.encode(out), from, message);
        self.accept(id, size.into(), message)
    }

    /// Whether another internal subscription may get the message.
    pub(super) fn has_capacity(&self) -> bool {
        self.outcome.internal.len() < COPIES_MAX
    }

    /// Delivers to an internal subscription. Returns whether it did.
    pub(super) fn publish_to_internal(&mut self, id: InternalId, message: &Message<'_>) -> bool {
        // Only streams understand trace-only messages. Any other internal subscriber would execute
        // the request.
        let is_for_stream = id.is_jetstream() && !message.subject.starts_with(b"$JS.");
        if !self.has_capacity() || (message.is_trace_only() && !is_for_stream) {
            return false;
        }
        // This cheap upper bound avoids counting the account's entries in the common case.
        if self.outcome.internal.len() * message.body.len() > COPIED_BYTES_MAX {
            let copies =
                self.outcome.internal.iter().filter(|queued| queued.account == message.account);
            if copies.count() * message.body.len() > COPIED_BYTES_MAX {
                return false;
            }
        }
        // JetStream gets the body with its final CRLF, and other internal subscribers without.
        let line_end = if id.is_jetstream() { 0 } else { CRLF.len() };
        let body = &message.body[..message.body.len() - line_end];
        self.outcome.internal.push(Delivered {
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
        self.outcome.delivery.own += 1;
        true
    }
}

/// Whether a message is only for servers, so that no client may receive it.
#[inline]
fn is_for_servers(message: &Message<'_>) -> bool {
    is_gateway_reply(message) || is_replication(message)
}

/// Whether the subject has a gateway prefix (`_GR_.`). Subscribers get such a response only after
/// the requester's server has removed the prefix.
#[inline]
fn is_gateway_reply(message: &Message<'_>) -> bool {
    subject::without_gateway_prefix(message.subject).is_some()
}

/// Replication messages hold the data of all accounts, so no client receives them.
#[inline]
pub(super) fn is_replication(message: &Message<'_>) -> bool {
    message.account == AccountId::SYSTEM
        && Namespace::of(message.account, message.subject) == Namespace::Replication
}

/// The header length to announce to a recipient, and the offset in the body at which to start
/// sending. A recipient that does not support headers gets only the payload.
pub(super) fn headers_for(link: &Link, message: &Message<'_>) -> (u32, u32) {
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
