//! Deliveries that wait for their stream's commit or quorum.
//!
//! A consumer decides on a delivery and records it at once. Whether the delivery may be sent then
//! depends on what it [`Needs`]:
//!
//! - The leader of a replicated stream may have been deposed without knowing it, and its successor
//!   may have had the message acknowledged. A quorum must confirm the leader after the decision.
//! - A redelivery, or a delivery under `max_deliver`, must not be forgotten in a crash or failover.
//!   Its record must commit.
//! - So must that of a delivery in key order, and with it the release of the key.
//! - A mirror, source or ordered consumer never returns to a message that it has passed. If that
//!   message was removed, the removal must commit.
//!
//! A delivery that waits anyway is decided as soon as its message is stored. It then shares the
//! message's log entry, whose commit also confirms the leader, and costs no further round trip.
//! Other deliveries of an unreplicated stream are never held.
//!
//! A push consumer, or one without acknowledgements, rather repeats a first delivery than misses
//! it. It decides in the turn in which the message commits, and that commit is its confirmation.
//!
//! Invariant: a consumer's deliveries, and the statuses that refer to them, are sent in order.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;
use ringmesh_storage::ChangeId;

use super::Consumer;
use super::table::Consumers;
use crate::bus::{Destination, MessageBus, PublishOutcome, publish};
use crate::core::Core;
use crate::operation::GatedBus;
use crate::outbox::{Gate, Outbox, Outgoing};
use crate::quotas::{Permit, Resource};

/// The deliveries that a stream holds, in bytes. The message that reaches the limit may exceed it.
const STREAM_BYTES_MAX: usize = 10 << 20;
/// A consumer may hold this fraction of the free space, so that some is left for the others.
const SHARE_DIVISOR: usize = 4;
/// The backoff after delivering to a slow subscriber.
pub(super) const SLOW_BACKOFF: Duration = Duration::from_millis(2);
/// A confirmation that took longer than this is repeated. The process may have been paused while
/// the responses of its followers waited in a socket, and a successor may have been elected since.
pub(crate) const CONFIRMATION_TIME_MAX: Duration = Duration::from_millis(500);

/// What a consumer's message waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    /// Only the consumer's earlier messages.
    Order,
    /// A quorum's confirmation of the leader, which takes no disk write.
    Leadership,
    /// That confirmation, and the commit of the stream's changes so far.
    Commit,
}

/// What a consumer's message is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Delivery,
    Redelivery,
    Status,
}

/// The consumer that a message is from.
#[derive(Clone, Copy, Debug, Default)]
struct Sender {
    slot: u32,
    /// Detects reuse of the slot.
    id: u32,
    is_pull: bool,
}

/// The origin of a consumer's message, and what it waits for. Only a [`Window`] issues it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tag {
    sender: Sender,
    kind: Kind,
    needs: Needs,
    is_held: bool,
    /// The time of the decision.
    decided_at: Time,
}

/// The way out for one consumer's messages, and its share of [`HeldDeliveries`].
#[derive(Debug, Default)]
pub(crate) struct Window {
    sender: Sender,
    /// The size of the held messages.
    bytes: usize,
    /// The subscriber is falling behind, so only one delivery is held at a time.
    is_slow: bool,
    /// The reply subjects of pull requests whose held deliveries have reached nobody.
    abandoned: BTreeSet<Box<[u8]>>,
}

/// The held messages of one stream's consumers.
pub(crate) struct HeldDeliveries {
    queue: Outbox<Tag>,
    /// The change ids that the held redeliveries wait for.
    redeliveries: VecDeque<ChangeId>,
    /// The read barrier that repeats a slow confirmation, and when it was requested.
    recheck: Option<(u64, Time)>,
    /// When the last confirmed recheck was requested.
    rechecked_at: Time,
    permit: Permit,
}

impl HeldDeliveries {
    pub(crate) fn new(account: &Permit) -> Self {
        Self {
            queue: Outbox::default(),
            redeliveries: VecDeque::new(),
            recheck: None,
            rechecked_at: Time::ZERO,
            permit: account.sibling(Resource::HeldDeliveryBytes),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether a consumer may decide on one more delivery. If not, the stream holds messages, and
    /// their release makes room.
    pub(crate) fn has_room(
        &self,
        core: &Core,
        account: AccountId,
        window: &Window,
        bus: &GatedBus<'_>,
    ) -> bool {
        let staged = bus.staged_delivery_bytes();
        if self.is_empty() && staged == 0 {
            return true;
        }
        // While the stream is stuck, ack waits would use up deliveries that were never sent.
        let is_stuck = self.queue.front().is_some_and(|(_, tag, _)| tag.is_stale(core.now));
        if is_stuck || (window.is_slow && !window.is_empty()) {
            return false;
        }
        // Everything may be released at once, and to one connection.
        let stream_max = STREAM_BYTES_MAX.min(bus.max_pending() / 4);
        let resource = Resource::HeldDeliveryBytes;
        let account_free = resource.limit().saturating_sub(core.quotas.used(account, resource));
        let free = stream_max.saturating_sub(self.queue.memory_size()).min(account_free);
        window.bytes < free.saturating_sub(staged) / SHARE_DIVISOR
    }

    /// Takes the messages that an operation has staged.
    pub(crate) fn hold(
        &mut self,
        staged: &mut Outbox<Tag>,
        mut gate_for: impl FnMut(Needs) -> Gate,
    ) {
        self.queue.append_tagged(staged, |tag| {
            let gate = gate_for(tag.needs);
            if tag.kind == Kind::Redelivery {
                self.redeliveries.push_back(gate.change_id);
            }
            gate
        });
        self.permit.resize(self.queue.memory_size());
    }

    /// The change id of the first held redelivery. Responses to later changes wait for it, or a
    /// message could be delivered after its acknowledgement was confirmed.
    pub(crate) fn first_redelivery(&self) -> Option<ChangeId> {
        self.redeliveries.front().copied()
    }

    /// Whether the first message needs a [`recheck`](Self::recheck) that was not requested yet.
    pub(crate) fn needs_recheck(&self, reached: Gate) -> bool {
        self.recheck.is_none() && self.queue.front().is_some_and(|(gate, ..)| gate.is_open(reached))
    }

    /// Notes the read barrier that repeats the confirmation of all stale messages. They then wait
    /// for no third one, so that a slow link cannot hold them for ever.
    pub(crate) const fn recheck(&mut self, read_barrier: u64, now: Time) {
        self.recheck = Some((read_barrier, now));
    }

    /// Sends the leading messages whose gates are open, and tells their consumers the outcome.
    /// With `doubts_stale`, a stale message waits for a recheck. Returns whether any was sent.
    pub(crate) fn release(
        &mut self,
        core: &mut Core,
        bus: &mut dyn MessageBus,
        (stream, consumers): (u32, &mut Consumers),
        reached: Gate,
        doubts_stale: bool,
    ) -> bool {
        if let Some((_, at)) = self.recheck.take_if(|(number, _)| *number <= reached.read_barrier) {
            self.rechecked_at = at;
        }
        let mut has_sent = false;
        while let Some((gate, tag, message)) = self.queue.front()
            && gate.is_open(reached)
            && !(doubts_stale && tag.is_stale(core.now) && !tag.is_stale(self.rechecked_at))
        {
            let outcome = message.publish(bus);
            if let Some(consumer) = tag.consumer(consumers) {
                consumer.on_released(core, stream, message, outcome);
            }
            if tag.kind == Kind::Redelivery {
                self.redeliveries.pop_front();
            }
            self.queue.pop();
            has_sent = true;
        }
        self.queue.compact();
        self.permit.resize(self.queue.memory_size());
        has_sent
    }

    /// Drops all messages. The pull requests that they would have completed get `status`.
    pub(crate) fn abandon(
        &mut self,
        core: &mut Core,
        bus: &mut dyn MessageBus,
        (account, consumers): (AccountId, &mut Consumers),
        status: &str,
    ) {
        let mut inboxes = BTreeSet::<Box<[u8]>>::new();
        while let Some((_, tag, message)) = self.queue.front() {
            if tag.sender.is_pull && !inboxes.contains(message.to.subject) {
                inboxes.insert(message.to.subject.into());
            }
            self.queue.pop();
        }
        self.redeliveries.clear();
        self.permit.resize(0);
        for consumer in consumers.iter_mut() {
            consumer.window = Window::of(consumer);
            for pull in &consumer.pulls.waiting {
                inboxes.remove(&pull.reply);
            }
        }
        let header_len = core.encode_status(status, "");
        for inbox in inboxes {
            publish(bus, Destination::response(account, &inbox), None, header_len, &core.scratch);
        }
    }
}

impl Tag {
    pub(crate) const fn is_held(self) -> bool {
        self.is_held
    }

    fn is_stale(self, now: Time) -> bool {
        now - self.decided_at > CONFIRMATION_TIME_MAX
    }

    fn consumer(self, consumers: &mut Consumers) -> Option<&mut Consumer> {
        consumers.get_mut(self.sender.slot).filter(|consumer| consumer.id == self.sender.id)
    }
}

impl Window {
    /// An empty window for a consumer that has its slot.
    pub(super) fn of(consumer: &Consumer) -> Self {
        let sender =
            Sender { slot: consumer.slot, id: consumer.id, is_pull: consumer.push.is_none() };
        Self { sender, ..Self::default() }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Sends a message, or stages it if it has to wait. Its outcome is then reported later.
    pub(super) fn send(
        &mut self,
        now: Time,
        bus: &mut GatedBus<'_>,
        message: Outgoing<'_>,
        kind: Kind,
        needs: Needs,
    ) -> PublishOutcome {
        let is_held = needs != Needs::Order || !self.is_empty();
        if is_held {
            self.bytes += message.held_size::<Tag>();
        }
        let tag = Tag { sender: self.sender, kind, needs, is_held, decided_at: now };
        let outcome = bus.deliver(message, tag);
        if !is_held {
            self.is_slow = outcome == PublishOutcome::Slow;
        }
        outcome
    }

    /// Sends a status behind the consumer's held deliveries. `headers` holds complete lines.
    pub(super) fn send_status(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        (to, reply): (Destination<'_>, Option<&[u8]>),
        (status, headers): (&str, &str),
        needs: Needs,
    ) {
        let header_len = core.encode_status(status, headers);
        let message = Outgoing { to, reply, header_len, body: &core.scratch };
        self.send(core.now, bus, message, Kind::Status, needs);
    }
}

impl Consumer {
    /// Applies the outcome of a held message.
    fn on_released(
        &mut self,
        core: &mut Core,
        stream: u32,
        message: Outgoing<'_>,
        outcome: PublishOutcome,
    ) {
        self.window.bytes -= message.held_size::<Tag>();
        self.window.is_slow = outcome == PublishOutcome::Slow;
        let Destination { account, subject, .. } = message.to;
        match outcome {
            PublishOutcome::Queued => {}
            PublishOutcome::Slow => {
                self.pace.delay_until(core.now + SLOW_BACKOFF);
            }
            PublishOutcome::NoInterest if self.push.is_none() => {
                self.window.abandoned.insert(subject.into());
                self.wake(core, stream);
            }
            // An update may have changed the deliver subject meanwhile.
            PublishOutcome::NoInterest if subject == self.config.deliver_subject.as_bytes() => {
                self.unbind(core, account, stream);
                self.wake(core, stream);
            }
            PublishOutcome::NoInterest => {}
        }
    }

    /// Drops the pull requests whose held deliveries have reached nobody.
    pub(super) fn drop_abandoned_pulls(&mut self, core: &Core) {
        if !self.window.abandoned.is_empty() {
            let abandoned = std::mem::take(&mut self.window.abandoned);
            core.charge(self.pulls.waiting.len());
            self.pulls.waiting.retain(|pull| !abandoned.contains(&pull.reply));
        }
    }
}
