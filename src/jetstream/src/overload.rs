//! JetStream's side of back-pressure: measures what waits for a stream, and answers the messages
//! that have to be rejected.
//!
//! The shard queues messages for JetStream per account. If a stream that cannot commit left its
//! messages there, it would hold up the account's other streams. It therefore moves them to its own
//! [backlog](super::backlog), and the account's queue moves on. This module reports the size of
//! each backlog as a `StreamBacklog`, and the shard throttles or rejects only that stream's
//! publishers.
//!
//! That works only for publishes. For the other messages, such as API calls and acknowledgements
//! (*requests* here), the shard cannot tell the stream, so it cannot throttle just one stream's
//! senders. Instead, once an account's backlogs hold 16 MiB of requests, the account's whole queue
//! waits. A stream without a quorum would then block its account for ever, so a backlog that makes
//! no progress for 3 seconds is *stuck*. Its requests no longer count towards the account's 16 MiB,
//! and it rejects further requests once it holds 16 MiB of them itself.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;
use ringmesh_routing::router::{Delivered, InternalId};

use super::bus::{Destination, MessageBus, Subscription};
use super::core::Core;
use super::error::TOO_MANY_REQUESTS;
use super::operation::GatedBus;
use super::quotas::{Permit, Quotas, Resource};
use super::stream::Stream;
use super::streams::Streams;

/// Unless its account is at the limit, a stream may always have this many bytes of uncommitted
/// changes, and as many bytes of responses that wait for a commit. See `Permit::has_its_share`.
pub(crate) const SHARE_BYTES_MIN: usize = 256 << 10;
/// A queued request is charged at least this many bytes, which bounds the number of such requests.
const REQUEST_BYTES_MIN: usize = 1024;
/// A backlog is stuck when it has waited this long for the disk or a quorum without progress.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The messages that wait for one busy stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamBacklog {
    /// The id with which publishes to the stream are delivered.
    pub subscription: InternalId,
    /// The stream's account.
    pub account: AccountId,
    /// The number of messages.
    pub messages: usize,
    /// The size of those messages, plus half the size of the account's other backlogs. If the shard
    /// limits this to 64 MiB, for example, one stream alone can queue 64 MiB, and all streams of
    /// the account together about 128 MiB.
    pub bytes: usize,
    /// How many messages have left the backlog so far.
    pub served: u64,
    /// Whether the stream has made no progress for seconds.
    pub is_stuck: bool,
}

/// Counts the messages of one backlog.
pub(crate) struct Tally(Rc<RefCell<Counts>>);

struct Counts {
    messages: usize,
    served: u64,
    /// The size of the messages that are not publishes. The shard cannot tell which stream such
    /// messages are for, so they hold up their account's queue, but only until the backlog is
    /// stuck.
    request_bytes: usize,
    /// Since when the backlog has waited without progress.
    waiting_since: Option<Time>,
    is_stuck: bool,
    /// Charges the size of all messages to the account's quota.
    queued: Permit,
    /// Charges `request_bytes`, or 0 while the backlog is stuck, to the 16 MiB at which the
    /// account's whole queue waits.
    blocking: Permit,
}

/// A message's part of a [`Tally`], released on drop.
pub(crate) struct Charge {
    counts: Rc<RefCell<Counts>>,
    bytes: usize,
    request_bytes: usize,
}

impl Tally {
    pub(crate) fn new(quotas: &mut Quotas, account: AccountId) -> Self {
        Self(Rc::new(RefCell::new(Counts {
            messages: 0,
            served: 0,
            request_bytes: 0,
            waiting_since: None,
            is_stuck: false,
            queued: quotas.charge(account, Resource::QueuedBytes, 0),
            blocking: quotas.charge(account, Resource::BacklogBytes, 0),
        })))
    }

    /// Whether a message must be rejected. A stuck backlog does not hold up its account, so nothing
    /// else would stop its requests from piling up.
    pub(crate) fn refuses(&self, message: &Delivered) -> bool {
        let counts = self.0.borrow();
        counts.is_stuck && !is_publish(message) && counts.request_bytes >= counts.blocking.limit()
    }

    pub(crate) fn charge(&self, message: &Delivered) -> Charge {
        let bytes = message.memory_size();
        let request_bytes = if is_publish(message) { 0 } else { bytes.max(REQUEST_BYTES_MIN) };
        let counts = &mut *self.0.borrow_mut();
        counts.messages += 1;
        counts.request_bytes += request_bytes;
        counts.queued.resize(counts.queued.amount() + bytes);
        counts.update_blocking();
        Charge { counts: Rc::clone(&self.0), bytes, request_bytes }
    }

    /// Records, at the end of a turn of the event loop, whether the backlog waits for the disk or a
    /// quorum.
    pub(crate) fn observe(&self, is_waiting: bool, now: Time) {
        let counts = &mut *self.0.borrow_mut();
        counts.waiting_since = is_waiting.then_some(counts.waiting_since.unwrap_or(now));
        counts.is_stuck = counts.waiting_since.is_some_and(|since| since + STUCK_AFTER <= now);
        counts.update_blocking();
    }

    /// When the backlog will be stuck, unless it makes progress.
    pub(crate) fn stuck_at(&self) -> Option<Time> {
        let counts = self.0.borrow();
        if counts.is_stuck {
            return None;
        }
        counts.waiting_since.map(|since| since + STUCK_AFTER)
    }

    pub(crate) fn report(&self, stream: &Stream) -> StreamBacklog {
        let Counts { messages, served, is_stuck, ref queued, .. } = *self.0.borrow();
        // The account's total includes this backlog, so the midpoint is this backlog plus half of
        // the others.
        let bytes = queued.amount().midpoint(queued.account_total());
        let subscription = Subscription::Stream(stream.slot).id();
        StreamBacklog { subscription, account: stream.account, messages, bytes, served, is_stuck }
    }
}

impl Counts {
    fn update_blocking(&mut self) {
        self.blocking.resize(if self.is_stuck { 0 } else { self.request_bytes });
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let counts = &mut *self.counts.borrow_mut();
        counts.messages -= 1;
        counts.served += 1;
        counts.waiting_since = None;
        counts.request_bytes -= self.request_bytes;
        counts.queued.resize(counts.queued.amount() - self.bytes);
        counts.update_blocking();
    }
}

const fn is_publish(message: &Delivered) -> bool {
    matches!(Subscription::of(message), Subscription::Stream(_))
}

impl Core {
    /// Whether an account must make no change, because the disk is nearly full. The space that is
    /// left must last for the acknowledgements and purges that drain the disk.
    pub(crate) fn is_rationed(&self, account: AccountId) -> bool {
        self.margin.blocks(self.quotas.used(account, Resource::UncommittedBytes))
    }
}

impl Streams {
    /// Whether the shard should leave all of an account's messages in the account's queue for now.
    pub(crate) fn is_blocked(&self, account: AccountId) -> bool {
        let Core { quotas, options, .. } = &self.core;
        // This limit is a last resort: the shard throttles publishers long before a single backlog
        // reaches it.
        let queued_max = quotas
            .limit(account, Resource::QueuedBytes)
            .max(options.inbox_limits.bytes.saturating_mul(4));
        quotas.used(account, Resource::QueuedBytes) >= queued_max
            || !quotas.allows(account, Resource::BacklogBytes, 1)
            // Direct gets that wait until their replica is known to be up to date have used more
            // than half of their quota. This passes soon: they wait for a round trip, or at most
            // until the replica stops serving direct gets.
            || quotas.used(account, Resource::HeldGetBytes)
                > quotas.free(account, Resource::HeldGetBytes)
            || self.core.awaits_reads(account)
            || self.core.is_rationed(account)
            // Orphans are requests that still waited in a backlog when its stream went away. The
            // account's later requests must not overtake them.
            || self.backlogs.has_orphans(account)
    }

    /// Responds with error 429 to a message that was not queued. Its body is not read.
    pub(crate) fn reject(&mut self, message: &Delivered, bus: &mut dyn MessageBus) {
        if let Some(traced) = message.traced {
            bus.record_trace_event(traced.number, None);
        }
        self.operate(None, bus, |streams, bus| streams.refuse(message, bus));
    }

    /// Like [`reject`](Self::reject), for a caller that already has a `GatedBus`, which delays
    /// output until the stream's changes commit, and that completes the message's trace itself.
    pub(crate) fn refuse(&mut self, message: &Delivered, bus: &mut GatedBus<'_>) {
        let subscription = Subscription::of(message);
        if let Subscription::Restore(job) = subscription {
            return self.on_chunk_rejected(job, message, bus);
        }
        let Some(reply) = &message.reply else { return };
        match subscription {
            Subscription::Api | Subscription::DomainApi => {
                bus.refuse(Destination::response(message.account, reply), &TOO_MANY_REQUESTS);
            }
            Subscription::Consumer | Subscription::DirectGet | Subscription::MirrorGet(_) => {
                self.core.send_status(
                    bus,
                    Destination::response(message.account, reply),
                    "429 Too Many Requests",
                    "",
                );
            }
            Subscription::Stream(slot) => {
                let stream = self.streams.get(slot as usize);
                if let Some(stream) = stream.filter(|stream| stream.account == message.account) {
                    let refusal = Err(TOO_MANY_REQUESTS);
                    stream.intake.send_pub_ack(&mut self.core, bus, &stream.log, reply, refusal);
                }
            }
            // Send nothing, because the sender would take any response for a confirmation.
            // Redelivery and gap detection make up for the lost message.
            Subscription::Ack(_)
            | Subscription::FlowControl(_)
            | Subscription::DeadLetterAck
            | Subscription::Snapshot(_)
            | Subscription::Upstream(_) => {}
            // These expect no response, or have been handled.
            Subscription::Replication
            | Subscription::Discarded
            | Subscription::Forwarded
            | Subscription::Rescue
            | Subscription::Restore(_)
            | Subscription::InterestOnly => {}
        }
    }
}
