//! JetStream's side of back-pressure: which streams must wait for their commits, what waits for
//! them, and the responses to messages that had to be rejected.
//!
//! A stream that cannot commit keeps its messages in its own [backlog](super::backlog), so that its
//! account's queue moves on. The shard throttles or rejects that stream's publishers.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;
use ringmesh_routing::router::Delivered;

use super::bus::{Destination, MessageBus, Subscription};
use super::core::Core;
use super::error::TOO_MANY_REQUESTS;
use super::operation::GatedBus;
use super::quotas::{Permit, Quotas, Resource};
use super::stream::Stream;
use super::streams::Streams;

/// The uncommitted changes, and the held responses, that a stream may have beyond its share.
pub(crate) const SHARE_BYTES_MIN: usize = 256 << 10;
/// The least that a deferred request is charged, which bounds their number.
const REQUEST_BYTES_MIN: usize = 1024;
/// A backlog is stuck when it has waited this long for the disk or a quorum without progress.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The messages that wait for one busy stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamBacklog {
    /// The id with which publishes to the stream are delivered.
    pub subscription: u32,
    /// The stream's account.
    pub account: AccountId,
    /// The number of messages.
    pub messages: usize,
    /// Their size, plus half of that of the account's other backlogs. A limit on this gives every
    /// stream a share, and all of them together twice the limit.
    pub bytes: usize,
    /// The messages that have left the backlog.
    pub served: u64,
    /// Whether the stream has made no progress for seconds.
    pub is_stuck: bool,
}

/// Counts the messages of one backlog.
pub(crate) struct Tally(Rc<RefCell<Counts>>);

struct Counts {
    messages: usize,
    served: u64,
    /// The size of the messages other than publishes. The shard cannot tell which stream those are
    /// for, so they hold up their account's queue, but only until the backlog is stuck.
    request_bytes: usize,
    /// Since when the backlog has waited without progress.
    waiting_since: Option<Time>,
    is_stuck: bool,
    queued: Permit,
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

    /// Whether a message must be rejected, because no back-pressure would reach its sender.
    pub(crate) fn refuses(&self, message: &Delivered) -> bool {
        let counts = self.0.borrow();
        counts.is_stuck
            && !is_publish(message)
            && counts.request_bytes >= Resource::BacklogBytes.limit()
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

    /// Records whether the backlog waits for the disk or a quorum at the end of a turn.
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
    /// Whether an account must make no change, to spare the margin of a full disk.
    pub(crate) fn is_rationed(&self, account: AccountId) -> bool {
        self.margin.blocks(self.quotas.used(account, Resource::UncommittedBytes))
    }
}

impl Streams {
    /// Whether all messages of an account should stay queued.
    pub(crate) fn is_blocked(&self, account: AccountId) -> bool {
        let Core { quotas, options, .. } = &self.core;
        // This is the last resort: the shard keeps a single backlog far below it.
        let queued_max =
            Resource::QueuedBytes.limit().max(options.inbox_limits.bytes.saturating_mul(4));
        quotas.used(account, Resource::QueuedBytes) >= queued_max
            || !quotas.allows(account, Resource::BacklogBytes, 1)
            // A replica holds its gets for a round trip, or at most until it gives up its role.
            || !quotas.allows(account, Resource::HeldGetBytes, Resource::HeldGetBytes.limit() / 2)
            || self.core.is_rationed(account)
            || self.backlogs.has_orphans(account)
    }

    /// Responds with error 429 to a message that was not queued. Its body is not read.
    pub(crate) fn reject(&mut self, message: &Delivered, bus: &mut dyn MessageBus) {
        if let Some(traced) = message.traced {
            bus.record_trace_event(traced.number, None);
        }
        self.operate(None, bus, |streams, bus| streams.refuse(message, bus));
    }

    /// Like [`reject`](Self::reject), within an operation, which completes the message's trace.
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
            // Any response would confirm an acknowledgement or a delivery. Redelivery and gap
            // detection recover these.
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
