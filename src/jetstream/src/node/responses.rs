//! Returns the responses to forwarded requests through the shard that forwarded them.
//!
//! Suppose that a client of server A subscribes to its inbox and sends a request, which A forwards
//! to server B. The request and the subscription reach B on different paths. If B published the
//! response itself, it might not know of the inbox yet, and would drop the response. A forwarded
//! request therefore gets a private reply subject, and [`Intercept`] captures what the handler
//! publishes to that subject. The captured response returns to A as the reply to its call.
//!
//! A request may add subscriptions: a new stream subscribes to its subjects, for example. A client
//! that publishes as soon as it has the response must find those subscriptions in place. So such a
//! response is held back until a *barrier* completes: a round trip through all shards and routes,
//! after which those shards and servers know of the subscriptions. A stream subscribes for its first
//! consumer before the creation has committed, so that barrier runs during the commit. Its further
//! consumers add no subscription, and rely on the same barrier.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::report::Step;
use ringmesh_base::secrets::Secrets;
use ringmesh_replication::{Address, GroupId};
use ringmesh_ring::Time;
use ringmesh_routing::router::{Delivered, InterestKey, InternalId, Message};
use serde_json::Value;

use super::envelope::{Caller, Outcome};
use super::transport::Transport;
use crate::bus::{MessageBus, PublishOutcome, Waiter};

/// A request that is still without a response after this time fails.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// Barrier numbers wrap here, so that they fit into the token that identifies a barrier. The shard
/// uses the higher numbers for its own barriers.
const BARRIERS_MAX: u32 = 1 << 23;

/// Who must have processed a shard's earlier output when a barrier completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BarrierScope {
    /// The other shards of this server, of which there must be at least one.
    Shards,
    /// All shards, and the servers at the other end of their routes.
    Routes,
}

/// A forwarded request in progress.
pub(super) struct Inbound {
    pub(super) caller: Caller,
    /// The Raft group of the request's stream; `None` for a request to the metadata leader.
    pub(super) group: Option<GroupId>,
    /// The cluster of the client's server.
    pub(super) cluster: String,
    /// What the forwarding server has looked up for the request, such as a stream's alternates.
    pub(super) from_catalog: Value,
    /// The request is no longer queued, and may have had an effect. Until then it is safe to retry.
    pub(super) is_started: bool,
    /// How long its response may wait for a [barrier](Responses::reply_after_barrier), if it needs
    /// one.
    pub(super) barrier: Option<Duration>,
    /// The number of that barrier, if it has begun ahead of the response. It may have completed.
    pub(super) early_barrier: Option<u32>,
    /// The push consumer that the request has created. It delivers nothing until the response has
    /// been published, so that no message overtakes the response.
    pub(super) waiter: Option<Waiter>,
}

/// Names a forwarded request. It includes the account, so that a message in another account cannot
/// pass for the response even if its sender knows the private reply subject.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RequestId {
    number: u64,
    account: AccountId,
}

struct HeldReply {
    caller: Caller,
    outcome: Outcome,
    payload: Bytes,
    deadline: Time,
    waiter: Option<Waiter>,
}

impl HeldReply {
    /// Sends the reply. If a push consumer waits for it to be published, returns the shard that
    /// will publish it, and that consumer.
    fn send(self, transport: &mut Transport) -> Option<(Address, Waiter)> {
        transport.reply(self.caller, self.outcome, self.payload);
        Some((self.caller.address, self.waiter?))
    }
}

/// The barriers that have not completed.
#[derive(Default)]
struct Barriers {
    /// The replies that wait for each barrier, by its number.
    held: BTreeMap<u32, Vec<HeldReply>>,
    /// The barriers that the shard has yet to start: at most one of each scope.
    unstarted: Vec<(u32, BarrierScope)>,
    /// A barrier through all shards and routes since which no stream has subscribed to anything.
    /// It may have completed.
    covering: Option<u32>,
    last_number: u32,
}

impl Barriers {
    /// The number of a barrier that will cover the shard's output so far.
    fn begin(&mut self, scope: BarrierScope) -> u32 {
        if let Some((number, _)) = self.unstarted.iter().find(|(_, other)| *other == scope) {
            return *number;
        }
        self.last_number = (self.last_number + 1) % BARRIERS_MAX;
        self.unstarted.push((self.last_number, scope));
        self.held.entry(self.last_number).or_default();
        self.last_number
    }

    /// The number of a barrier that covers the streams' subscriptions so far.
    fn cover_subscriptions(&mut self) -> u32 {
        let number = self.covering.unwrap_or_else(|| self.begin(BarrierScope::Routes));
        self.covering = Some(number);
        number
    }
}

/// The forwarded requests that one shard is serving.
pub(super) struct Responses {
    /// The start of the private reply subjects. It is random, so that no client can name one.
    prefix: Box<[u8]>,
    /// The requests that have no response yet, each with the time at which it fails.
    inbound: BTreeMap<RequestId, (Inbound, Time)>,
    last_id: u64,
    /// The request, header length and body of each captured response.
    captured: Vec<(RequestId, u32, Bytes)>,
    barriers: Barriers,
    /// The push consumers whose creation responses have been sent, each with the shard that will
    /// publish the response.
    pub(super) relayed: Vec<(Address, Waiter)>,
}

impl Responses {
    pub(super) fn new(secrets: &mut Secrets) -> Self {
        Self {
            prefix: format!("_RM_.{}.", secrets.name(16)).into_bytes().into(),
            inbound: BTreeMap::new(),
            last_id: 0,
            captured: Vec::new(),
            barriers: Barriers::default(),
            relayed: Vec::new(),
        }
    }

    /// Registers a request and gives it its private reply subject.
    pub(super) fn register(&mut self, now: Time, inbound: Inbound, message: &mut Delivered) {
        self.last_id += 1;
        let id = RequestId { number: self.last_id, account: message.account };
        self.inbound.insert(id, (inbound, now + REQUEST_TIMEOUT));
        message.reply = Some([&*self.prefix, self.last_id.to_string().as_bytes()].concat().into());
    }

    /// The registration of a request, unless it has been failed meanwhile.
    pub(super) fn find(&mut self, message: &Delivered) -> Option<&mut Inbound> {
        let id = id_of(&self.prefix, message.account, message.reply.as_deref()?)?;
        self.inbound.get_mut(&id).map(|(inbound, _)| inbound)
    }

    /// Ends a request with a reply that is meant for the forwarding server, not for the client.
    pub(super) fn finish(
        &mut self,
        message: &Delivered,
        outcome: Outcome,
        payload: Bytes,
        transport: &mut Transport,
    ) {
        let id =
            message.reply.as_deref().and_then(|reply| id_of(&self.prefix, message.account, reply));
        if let Some((inbound, _)) = id.and_then(|id| self.inbound.remove(&id)) {
            transport.reply(inbound.caller, outcome, payload);
        }
    }

    /// Fails the requests to a stream that has stopped or is gone. Responses that were already
    /// captured are still sent.
    pub(super) fn fail(&mut self, now: Time, group: GroupId, transport: &mut Transport) {
        self.flush(now, transport);
        self.inbound.retain(|_, (inbound, _)| {
            if inbound.group != Some(group) {
                return true;
            }
            let outcome =
                if inbound.is_started { Outcome::Unavailable } else { Outcome::Retry(None) };
            transport.reply(inbound.caller, outcome, Bytes::new());
            false
        });
    }

    pub(super) fn intercept<'a>(&'a mut self, bus: &'a mut dyn MessageBus) -> Intercept<'a> {
        let Self { prefix, inbound, captured, barriers, .. } = self;
        Intercept { bus, prefix, inbound, captured, barriers }
    }

    /// Sends the captured responses.
    pub(super) fn flush(&mut self, now: Time, transport: &mut Transport) {
        for (id, header_len, payload) in std::mem::take(&mut self.captured) {
            let Some((inbound, _)) = self.inbound.remove(&id) else { continue };
            let Inbound { caller, barrier, early_barrier, waiter, .. } = inbound;
            let outcome = Outcome::Done(header_len);
            match barrier.map(|timeout| now + timeout) {
                Some(deadline) => {
                    let number =
                        early_barrier.unwrap_or_else(|| self.barriers.begin(BarrierScope::Routes));
                    let reply = HeldReply { caller, outcome, payload, deadline, waiter };
                    match self.barriers.held.get_mut(&number) {
                        Some(waiting) => waiting.push(reply),
                        // The early barrier has completed.
                        None => self.relayed.extend(reply.send(transport)),
                    }
                }
                None => transport.reply(caller, outcome, payload),
            }
        }
    }

    /// Sends an empty reply once everyone in `scope` has processed this shard's messages and
    /// interest changes so far. The deadline keeps an unresponsive route from delaying the API.
    pub(super) fn reply_after_barrier(
        &mut self,
        caller: Caller,
        scope: BarrierScope,
        deadline: Time,
    ) {
        let (outcome, payload) = (Outcome::Done(0), Bytes::new());
        let number = self.barriers.begin(scope);
        let reply = HeldReply { caller, outcome, payload, deadline, waiter: None };
        self.barriers.held.entry(number).or_default().push(reply);
    }

    /// The number and scope of a barrier that the shard must start.
    pub(super) fn take_barrier(&mut self) -> Option<(u32, BarrierScope)> {
        self.barriers.unstarted.pop()
    }

    /// Sends the replies that were waiting for the barrier that has now completed.
    pub(super) fn on_barrier(&mut self, number: u32, transport: &mut Transport) {
        for reply in self.barriers.held.remove(&number).unwrap_or_default() {
            self.relayed.extend(reply.send(transport));
        }
    }

    /// Fails the requests that have timed out, and sends the held replies whose barrier is overdue.
    pub(super) fn expire(&mut self, now: Time, transport: &mut Transport) {
        // Requests are numbered as they arrive and have the same timeout, so the first entry
        // expires first.
        while let Some(oldest) = self.inbound.first_entry()
            && let (_, deadline) = oldest.get()
            && *deadline <= now
        {
            let (Inbound { caller, waiter, .. }, _) = oldest.remove();
            transport.reply(caller, Outcome::Unavailable, Bytes::new());
            self.relayed.extend(waiter.map(|waiter| (caller.address, waiter)));
        }
        for waiting in self.barriers.held.values_mut() {
            for late in waiting.extract_if(.., |held| held.deadline <= now) {
                self.relayed.extend(late.send(transport));
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.barriers.held.values().flatten().map(|held| held.deadline).min()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.captured.is_empty() && self.relayed.is_empty() && self.barriers.unstarted.is_empty()
    }
}

fn id_of(prefix: &[u8], account: AccountId, subject: &[u8]) -> Option<RequestId> {
    let number = std::str::from_utf8(subject.strip_prefix(prefix)?).ok()?.parse().ok()?;
    Some(RequestId { number, account })
}

/// The bus of the request handlers. It captures what they publish to a private reply subject, and
/// passes everything else on to the real bus.
pub(super) struct Intercept<'a> {
    bus: &'a mut dyn MessageBus,
    prefix: &'a [u8],
    inbound: &'a mut BTreeMap<RequestId, (Inbound, Time)>,
    captured: &'a mut Vec<(RequestId, u32, Bytes)>,
    barriers: &'a mut Barriers,
}

impl MessageBus for Intercept<'_> {
    fn publish(&mut self, message: &Message<'_>) -> PublishOutcome {
        let Some(id) = id_of(self.prefix, message.account, message.subject) else {
            return self.bus.publish(message);
        };
        self.captured.push((
            id,
            message.header_len.unwrap_or(0),
            Bytes::copy_from_slice(message.body),
        ));
        PublishOutcome::Queued
    }

    fn publish_shared(&mut self, message: &Message<'_>, body: &Bytes) -> PublishOutcome {
        if id_of(self.prefix, message.account, message.subject).is_some() {
            return self.publish(message);
        }
        self.bus.publish_shared(message, body)
    }

    fn subscribe(&mut self, key: InterestKey<'_>, id: InternalId) -> SubscriptionId {
        self.barriers.covering = None;
        self.bus.subscribe(key, id)
    }

    fn unsubscribe(&mut self, id: SubscriptionId) {
        self.bus.unsubscribe(id);
    }

    fn begin_barrier(&mut self, account: AccountId, reply: &[u8]) {
        let found = id_of(self.prefix, account, reply).and_then(|id| self.inbound.get_mut(&id));
        if let Some((inbound, _)) = found.filter(|(inbound, _)| inbound.barrier.is_some()) {
            inbound.early_barrier = Some(self.barriers.cover_subscriptions());
        }
    }

    fn await_relay(&mut self, account: AccountId, reply: &[u8], waiter: Waiter) -> bool {
        let found = id_of(self.prefix, account, reply).and_then(|id| self.inbound.get_mut(&id));
        // A request to create a consumer has no barrier if this shard has forwarded the request to
        // itself. This shard then publishes the response too, and the consumer need not wait.
        let Some((inbound, _)) = found.filter(|(inbound, _)| inbound.barrier.is_some()) else {
            return false;
        };
        inbound.waiter = Some(waiter);
        true
    }

    fn count_replicated(&mut self, account: AccountId, messages: u64, bytes: u64) {
        self.bus.count_replicated(account, messages, bytes);
    }

    fn discard_queued(&mut self, account: AccountId, id: InternalId) {
        self.bus.discard_queued(account, id);
    }

    fn has_interest(&mut self, account: AccountId, subject: &[u8], queue: Option<&[u8]>) -> bool {
        self.bus.has_interest(account, subject, queue)
    }

    fn has_literal_interest(
        &self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> bool {
        self.bus.has_literal_interest(account, subject, queue)
    }

    fn has_get_responder(
        &mut self,
        account: AccountId,
        subject: &[u8],
        except: InternalId,
    ) -> bool {
        self.bus.has_get_responder(account, subject, except)
    }

    fn has_other_responder(&mut self, account: AccountId, subject: &[u8]) -> bool {
        self.bus.has_other_responder(account, subject)
    }

    fn take_new_interest(&mut self, visit: &mut dyn FnMut(AccountId, &[u8])) {
        self.bus.take_new_interest(visit);
    }

    fn generation(&self, account: AccountId) -> u64 {
        self.bus.generation(account)
    }

    fn is_backlogged(&self, account: AccountId) -> bool {
        self.bus.is_backlogged(account)
    }

    fn max_pending(&self) -> usize {
        self.bus.max_pending()
    }

    fn max_payload(&self) -> u32 {
        self.bus.max_payload()
    }

    fn record_trace_event(&mut self, trace: u32, step: Option<Step>) {
        self.bus.record_trace_event(trace, step);
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_auth::permissions::Principal;
    use ringmesh_replication::{Address, NodeId};

    use super::*;
    use crate::bus::{Destination, Subscription, publish};
    use crate::tests::bus::TestBus;

    #[test]
    fn only_the_account_that_was_asked_can_respond() {
        let mut responses = Responses::new(&mut Secrets::simulated(1));
        let mut request = Delivered {
            subscription: Subscription::Api.id(),
            account: AccountId::GLOBAL,
            subject: b"$JS.API.INFO"[..].into(),
            reply: None,
            header_len: 0,
            body: b"\r\n"[..].into(),
            requester: None,
            principal: Principal::User,
            traced: None,
        };
        let inbound = Inbound {
            waiter: None,
            caller: Caller { address: Address { node: NodeId(1), shard: 0 }, id: 1 },
            group: None,
            cluster: String::new(),
            from_catalog: Value::Null,
            is_started: true,
            barrier: None,
            early_barrier: None,
        };
        responses.register(Time::ZERO, inbound, &mut request);
        let reply = request.reply.clone().unwrap();
        let mut bus = TestBus::default();
        let mut transport = Transport::new(0, "", 0);
        for (account, is_pending) in [(AccountId::SYSTEM, true), (AccountId::GLOBAL, false)] {
            let to = Destination::response(account, &reply);
            publish(&mut responses.intercept(&mut bus), to, None, 0, b"{}\r\n");
            responses.flush(Time::ZERO, &mut transport);
            assert_eq!(responses.find(&request).is_some(), is_pending, "{account:?}");
        }
    }

    #[test]
    fn barrier_numbers_stay_distinct_and_in_range_when_they_wrap() {
        let mut barriers = Barriers { last_number: BARRIERS_MAX - 3, ..Barriers::default() };
        for _ in 0..4 {
            assert!(barriers.begin(BarrierScope::Routes) < BARRIERS_MAX);
            barriers.unstarted.clear();
        }
        assert_eq!(barriers.held.len(), 4);
    }
}
