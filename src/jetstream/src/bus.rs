//! JetStream's interface to the shard, and its internal subscriptions.
//!
//! JetStream does no I/O on connections. It subscribes and publishes through `MessageBus`, which
//! the shard implements. Each message that JetStream receives carries the numeric id of the
//! subscription that matched, and `Subscription` turns that id into its meaning: an API request, an
//! acknowledgement, a publish to the stream in slot 3, and so on.

use bytes::Bytes;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::report::Step;
use ringmesh_base::subject::{Name, Subject};
use ringmesh_replication::GroupId;
pub(crate) use ringmesh_routing::router::JetStreamSubscription as Subscription;
use ringmesh_routing::router::{Delivered, InterestKey, InternalId, Message, Origin};
use ringmesh_storage::Gather;

/// Whether a message is a direct get. A direct get with a domain prefix arrives on the API
/// subscription.
pub(crate) fn is_direct_get(message: &Delivered) -> bool {
    let subscription = Subscription::of(message);
    matches!(subscription, Subscription::DirectGet | Subscription::MirrorGet(_))
        || (subscription == Subscription::Api
            && message.subject.starts_with(b"$JS.API.DIRECT.GET."))
}

/// The outcome of a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishOutcome {
    /// No subscription matched.
    NoInterest,
    /// Queued for at least one subscriber.
    Queued,
    /// Queued, but a subscriber is falling behind.
    Slow,
}

/// A push consumer that waits until the response to its creation has been published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waiter {
    pub(crate) group: GroupId,
    pub(crate) slot: u32,
    /// The consumer's unique id, since another consumer may take the slot meanwhile.
    pub(crate) id: u32,
}

/// JetStream's interface to its shard: subscriptions, interest queries and publishing.
pub trait MessageBus {
    /// Subscribes to `key`. Matching messages are delivered tagged with `id`.
    fn subscribe(&mut self, key: InterestKey<'_>, id: InternalId) -> SubscriptionId;
    /// Removes a subscription.
    fn unsubscribe(&mut self, id: SubscriptionId);
    /// Says that a request has added all its subscriptions. If its response to `reply` must wait
    /// until other shards and servers know of them, that wait begins now. It is over at once if
    /// they know of all subscriptions already.
    ///
    /// Only the wrapper that JetStream puts around the shard's bus overrides this method.
    fn begin_barrier(&mut self, _account: AccountId, _reply: &[u8]) {}
    /// Whether the response to a request will be published on `reply` by another shard or server,
    /// which has forwarded the request here. If so, `waiter` is woken once that has happened.
    ///
    /// Only the wrapper that JetStream puts around the shard's bus overrides this method.
    fn await_relay(&mut self, _account: AccountId, _reply: &[u8], _waiter: Waiter) -> bool {
        false
    }
    /// Discards the account's queued messages that carry `id`, so that the id can be reused.
    fn discard_queued(&mut self, _account: AccountId, _id: InternalId) {}
    /// Whether `subject` has a subscriber or, if `queue` is given, a member of that queue group.
    fn has_interest(&mut self, account: AccountId, subject: &[u8], queue: Option<&[u8]>) -> bool;
    /// Whether a subscription has exactly this subject and queue group.
    fn has_literal_interest(
        &self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> bool;
    /// Whether a server of this cluster answers direct gets on `subject`. This shard's own
    /// subscription `except` does not count.
    fn has_get_responder(
        &mut self,
        _account: AccountId,
        _subject: &[u8],
        _except: InternalId,
    ) -> bool {
        false
    }
    /// Whether a pull or an acknowledgement on `subject` also reaches someone other than the stream
    /// of this shard, such as a stream of the same name in an exporting account.
    fn has_other_responder(&mut self, _account: AccountId, _subject: &[u8]) -> bool {
        false
    }
    /// Visits the account and subject of each subscription that was added since the last call.
    fn take_new_interest(&mut self, _visit: &mut dyn FnMut(AccountId, &[u8])) {}
    /// A counter that changes whenever the account's subscriptions do.
    fn generation(&self, account: AccountId) -> u64;
    /// Whether the account's outgoing messages have filled a route, so that publishing more would
    /// only use memory.
    fn is_backlogged(&self, _account: AccountId) -> bool {
        false
    }
    /// The server's `max_pending`, in bytes.
    fn max_pending(&self) -> usize {
        usize::MAX
    }
    /// The server's `max_payload`, in bytes.
    fn max_payload(&self) -> u32 {
        ringmesh_base::limits::MAX_PAYLOAD_DEFAULT
    }
    /// Adds what a stream's leader sends to the other replicas to the account's traffic.
    fn count_replicated(&mut self, _account: AccountId, _messages: u64, _bytes: u64) {}
    /// Publishes a message.
    fn publish(&mut self, message: &Message<'_>) -> PublishOutcome;
    /// Like [`publish`](Self::publish), for a message whose body is all of `body`. A shard sends it
    /// from there, without a copy.
    fn publish_shared(&mut self, message: &Message<'_>, _body: &Bytes) -> PublishOutcome {
        self.publish(message)
    }
    /// Like [`publish`](Self::publish), with `body` in place of the message's own. A shard copies
    /// the pieces straight into the buffer from which it sends.
    fn publish_gathered(&mut self, message: &Message<'_>, body: &Gather) -> PublishOutcome {
        self.publish(&Message { body: &body.to_vec(), ..*message })
    }
    /// Completes JetStream's part of the message trace (`Nats-Trace-Dest`) with the id `trace`.
    /// `step` is `None` if no stream was involved.
    fn record_trace_event(&mut self, trace: u32, step: Option<Step>);
}

/// Subscribes to a filter that JetStream has composed. Returns `None` and logs a warning if the
/// filter is invalid, which the validation of requests should have prevented.
pub(crate) fn subscribe(
    bus: &mut dyn MessageBus,
    account: AccountId,
    filter: &str,
    queue: Option<&Name>,
    subscription: Subscription,
) -> Option<SubscriptionId> {
    let key = InterestKey::plain(account, filter.as_bytes())
        .inspect_err(|error| tracing::warn!("JetStream subscription skipped: subject {error}"))
        .ok()?;
    Some(bus.subscribe(InterestKey { queue, ..key }, subscription.id()))
}

/// Where JetStream publishes a message, and on whose authority.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    pub(crate) principal: Principal,
    pub(crate) account: AccountId,
    pub(crate) subject: &'a [u8],
}

impl<'a> Destination<'a> {
    pub(crate) const fn new(principal: Principal, account: AccountId, subject: &'a [u8]) -> Self {
        Self { principal, account, subject }
    }

    /// The reply subject of a request.
    pub(crate) const fn response(account: AccountId, subject: &'a [u8]) -> Self {
        Self::new(Principal::Response, account, subject)
    }
}

/// Publishes a message whose body ends with CR LF. A message with an invalid subject is dropped,
/// and the outcome is `NoInterest`.
pub(crate) fn publish(
    bus: &mut dyn MessageBus,
    to: Destination<'_>,
    reply: Option<&[u8]>,
    header_len: u32,
    body: &[u8],
) -> PublishOutcome {
    let message = message(to, reply, header_len, body);
    message.map_or(PublishOutcome::NoInterest, |message| bus.publish(&message))
}

/// Like [`publish`], for a body that the recipients' queues may keep.
pub(crate) fn publish_shared(
    bus: &mut dyn MessageBus,
    to: Destination<'_>,
    reply: Option<&[u8]>,
    header_len: u32,
    body: &Bytes,
) -> PublishOutcome {
    let message = message(to, reply, header_len, body);
    message.map_or(PublishOutcome::NoInterest, |message| bus.publish_shared(&message, body))
}

/// Like [`publish`], for a body in pieces, without headers or a reply subject.
pub(crate) fn publish_gathered(bus: &mut dyn MessageBus, to: Destination<'_>, body: &Gather) {
    if let Some(message) = message(to, None, 0, &[]) {
        bus.publish_gathered(&message, body);
    }
}

/// The message to `to`; `None` if a subject is invalid, which is logged.
fn message<'a>(
    to: Destination<'a>,
    reply: Option<&'a [u8]>,
    header_len: u32,
    body: &'a [u8],
) -> Option<Message<'a>> {
    let Destination { principal, account, subject } = to;
    let (subject, reply) = Subject::with_reply(subject, reply)
        .inspect_err(|error| tracing::warn!("JetStream message dropped: subject {error}"))
        .ok()?;
    Some(Message {
        account,
        subject,
        reply,
        header_len: Some(header_len).filter(|len| *len > 0),
        body,
        block: None,
        origin: Origin::Internal,
        principal,
        traced: None,
    })
}
