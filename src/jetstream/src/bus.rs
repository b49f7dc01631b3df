//! JetStream's interface to the shard, and the ids of its internal subscriptions.

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::report::Step;
use ringmesh_base::subject::{Name, Subject};
use ringmesh_routing::router::fence::INTEREST_ONLY;
use ringmesh_routing::router::{InterestKey, Message, Origin, WITH_CRLF};

/// The lowest id of JetStream's internal subscriptions.
pub const FIRST_ID: u32 = WITH_CRLF;
/// API requests.
pub(crate) const API_ID: u32 = FIRST_ID;
/// API requests with a domain prefix.
pub(crate) const DOMAIN_ID: u32 = FIRST_ID + 1;
/// Acknowledgements.
pub(crate) const ACK_ID: u32 = FIRST_ID + 2;
/// Flow control responses.
pub(crate) const FLOW_ID: u32 = FIRST_ID + 3;
/// Pull and reset requests to one consumer.
pub(crate) const CONSUMER_ID: u32 = FIRST_ID + 4;
/// Direct gets on one stream.
pub(crate) const DIRECT_ID: u32 = FIRST_ID + 5;
/// Replication messages from other servers.
pub(crate) const GROUP_ID: u32 = FIRST_ID + 6;
/// Replaces the id of a queued message whose stream was deleted. Only its trace is completed.
pub const DISCARDED_ID: u32 = FIRST_ID + 7;
/// API requests that another shard or server has forwarded.
pub(crate) const FORWARDED_ID: u32 = FIRST_ID + 8;
/// The copies of `META.RESCUE` that every server receives.
pub(crate) const RESCUE_ID: u32 = FIRST_ID + 9;
/// The PubAcks of dead letters.
pub(crate) const DEAD_LETTER_ID: u32 = FIRST_ID + 10;
/// Messages published to a stream; offset by the stream's slot.
pub(crate) const STREAMS: u32 = FIRST_ID + 0x100;
/// Snapshot acknowledgements and restore chunks; offset by the job's slot.
pub(crate) const SNAPSHOTS: u32 = FIRST_ID + 0x1000_0000;
pub(crate) const RESTORES: u32 = FIRST_ID + 0x1800_0000;
/// Direct gets that a mirror serves for its origin; offset by the stream's slot.
pub(crate) const MIRROR_GETS: u32 = FIRST_ID + 0x2000_0000;
/// Deliveries to mirrors and sources; offset by the link number.
pub(crate) const UPSTREAMS: u32 = FIRST_ID + 0x4000_0000;

/// Whether an internal subscription captures the subjects of a stream.
#[must_use]
pub const fn is_stream_id(id: u32) -> bool {
    matches!(id, STREAMS..SNAPSHOTS | INTEREST_ONLY)
}

/// Whether a message is a direct get. One with a domain prefix arrives as an API request.
pub(crate) fn is_direct_get(message: &ringmesh_routing::router::Delivered) -> bool {
    match message.subscription {
        API_ID => message.subject.starts_with(b"$JS.API.DIRECT.GET."),
        id => matches!(id, DIRECT_ID | MIRROR_GETS..UPSTREAMS),
    }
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
    pub(crate) group: u64,
    pub(crate) slot: u32,
    /// Detects reuse of the slot.
    pub(crate) id: u32,
}

/// JetStream's interface to its shard: subscriptions, interest queries and publishing.
pub trait MessageBus {
    /// Subscribes to `key`. Matching messages are delivered tagged with `id`.
    fn subscribe(&mut self, key: InterestKey<'_>, id: u32) -> SubscriptionId;
    /// Removes a subscription.
    fn unsubscribe(&mut self, id: SubscriptionId);
    /// Whether another shard or server will publish the response to `reply`. If so, the waiter is
    /// woken once that has happened. Only JetStream's own wrapper of the bus implements this.
    fn await_relay(&mut self, _account: AccountId, _reply: &[u8], _waiter: Waiter) -> bool {
        false
    }
    /// Discards the account's queued messages that carry `id`, so that the id can be reused.
    fn discard_queued(&mut self, _account: AccountId, _id: u32) {}
    /// Whether `subject` has a subscriber or, if `queue` is given, a member of that queue group.
    fn has_interest(&mut self, account: AccountId, subject: &[u8], queue: Option<&[u8]>) -> bool;
    /// Whether a subscription has exactly this subject and queue group.
    fn has_literal_interest(
        &self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> bool;
    /// Whether a server of this cluster takes the direct gets on `subject`, other than through this
    /// shard's subscription `except`.
    fn has_get_responder(&mut self, _account: AccountId, _subject: &[u8], _except: u32) -> bool {
        false
    }
    /// Visits the account and subject of each subscription that was added since the last call.
    fn take_new_interest(&mut self, _visit: &mut dyn FnMut(AccountId, &[u8])) {}
    /// A counter that changes whenever the account's subscriptions do.
    fn generation(&self, account: AccountId) -> u64;
    /// Whether an account's backlog fills a route, so that further messages would only use memory.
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
    /// Completes JetStream's part of a message trace. `step` is `None` if no stream was involved.
    fn record_trace_event(&mut self, trace: u32, step: Option<Step>);
}

/// Subscribes to a filter that JetStream composed. Requests are validated, so only a record that an
/// earlier version stored can make it invalid; that is logged and yields `None`.
pub(crate) fn subscribe(
    bus: &mut dyn MessageBus,
    account: AccountId,
    filter: &str,
    queue: Option<&Name>,
    id: u32,
) -> Option<SubscriptionId> {
    let key = InterestKey::plain(account, filter.as_bytes())
        .inspect_err(|error| tracing::warn!("JetStream subscription skipped: subject {error}"))
        .ok()?;
    Some(bus.subscribe(InterestKey { queue, ..key }, id))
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

/// Publishes a message whose body ends with CR LF. With an invalid subject it reaches nobody.
pub(crate) fn publish(
    bus: &mut dyn MessageBus,
    to: Destination<'_>,
    reply: Option<&[u8]>,
    header_len: u32,
    body: &[u8],
) -> PublishOutcome {
    let Destination { principal, account, subject } = to;
    let (subject, reply) = match Subject::with_reply(subject, reply) {
        Ok(subjects) => subjects,
        Err(error) => {
            tracing::warn!("JetStream message dropped: subject {error}");
            return PublishOutcome::NoInterest;
        }
    };
    bus.publish(&Message {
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
