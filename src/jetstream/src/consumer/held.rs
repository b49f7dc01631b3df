//! Deliveries that a consumer has decided on, but may not send yet.
//!
//! A consumer picks a message, updates its own state and records the delivery in the stream's log,
//! all in one step. Until that record commits, a crash can undo it, and the leader may even have
//! been deposed without knowing it. A delivery that could do harm in that interval is *held*: it
//! waits in a queue of its stream. [`Needs`] says what it waits for:
//!
//! - On a replicated stream, a quorum must confirm the leader after the decision. Otherwise a
//!   deposed leader could deliver a message that a worker has already acknowledged to the new
//!   leader.
//! - A redelivery, and any delivery under `max_deliver`, waits until its record has committed.
//!   Otherwise a crash could reset the delivery count, and the message could exceed `max_deliver`.
//! - With `order_by`, every delivery waits until its record has committed. Otherwise a crash could
//!   forget that worker A has key K, and give K to worker B while A is still working.
//! - A mirror, a source or an ordered consumer never returns to a sequence that it has passed. If
//!   message 5 was removed, the delivery of message 6 waits until the removal has committed.
//!   Otherwise a crash could bring 5 back, and the client would never receive it.
//!
//! A delivery that needs none of this, on a stream with one replica, is sent at once.
//!
//! An ordered consumer without acknowledgements needs only the last rule, on any stream. A deposed
//! leader can send it nothing but committed messages, and its client notices a repeat.
//!
//! Holding need not cost a round trip. For example, a pull request waits on a stream with three
//! replicas, and message 7 arrives. The consumer decides on the delivery in the same turn of the
//! event loop, so message 7 and the record of its delivery go into one log entry. When that entry
//! commits, the message is durable and a quorum has confirmed the leader, and the delivery leaves.
//!
//! Push consumers and consumers without acknowledgements normally do not share the entry in this
//! way. If the leader crashed between the commit and the send, the next leader would take message 7
//! for delivered, and for these consumers a repeated delivery is better than a missed delivery.
//! They decide in the turn in which message 7 commits, and that commit counts as the confirmation.
//!
//! Each held message has a `Gate`: the change that must commit, and the read barrier that must
//! complete, before the message leaves.
//!
//! Each stream has one `HeldDeliveries`, which is the queue. Each consumer has a `Window`, through
//! which it sends, and which counts the consumer's bytes in that queue.
//!
//! Invariant: a consumer's deliveries, and the status messages that refer to them, are sent in
//! order. Once one of its messages is held, its later messages are held too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;
use ringmesh_storage::ChangeId;

use super::Consumer;
use super::table::Consumers;
use crate::bus::{Destination, MessageBus, PublishOutcome, publish};
use crate::core::Core;
use crate::operation::GatedBus;
use crate::outbox::{Body, Gate, Outbox, Outgoing};
use crate::quotas::{Permit, Resource};

/// The most bytes of deliveries that a stream holds. The last message may take the total above
/// this.
const STREAM_BYTES_MAX: usize = 10 << 20;
/// A consumer may hold the stream's free space divided by this, so that other consumers get room
/// too.
const SHARE_DIVISOR: usize = 4;
/// How long a consumer pauses after delivering to a subscriber that is falling behind.
pub(super) const SLOW_BACKOFF: Duration = Duration::from_millis(2);
/// A message that has been held for longer than this is *stale*, and a quorum must confirm the
/// leader again. The process may have been paused while the responses of its followers waited in a
/// socket, and the followers may have elected another leader since.
pub(crate) const CONFIRMATION_TIME_MAX: Duration = Duration::from_millis(500);

/// What must happen before a consumer's message may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    /// The consumer's earlier messages must have been sent.
    Order,
    /// A quorum must also confirm the leader, which takes no disk write.
    Leadership,
    /// In addition, all changes that the stream has made so far must commit.
    Commit,
}

/// The kinds of message that a consumer sends.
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
    /// The consumer's unique id, since another consumer may take the slot while the message is
    /// held.
    id: u32,
    is_pull: bool,
}

/// Which consumer has sent a message, and what the message waits for. Only a [`Window`] creates a
/// tag, so no message can bypass the window's ordering.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tag {
    sender: Sender,
    kind: Kind,
    needs: Needs,
    is_held: bool,
    /// Counts the consumer's messages, to assert their order. It wraps.
    number: u8,
    /// When the consumer decided to send the message.
    decided_at: Time,
}

/// Sends one consumer's messages in order, and counts how much of [`HeldDeliveries`] they occupy.
#[derive(Debug, Default)]
pub(crate) struct Window {
    sender: Sender,
    /// The size of this consumer's held messages.
    bytes: usize,
    /// The subscriber is falling behind, so only one delivery is held at a time.
    is_slow: bool,
    /// The [numbers](Tag::number) of the next message to be decided, and of the next to be sent.
    next_decided: u8,
    next_sent: u8,
    /// The reply subjects of pull requests whose held deliveries found no subscriber when they
    /// left.
    abandoned: BTreeSet<Box<[u8]>>,
}

/// The held messages of one stream's consumers.
pub(crate) struct HeldDeliveries {
    queue: Outbox<Tag>,
    /// For each held redelivery, in order, the id of the change that must commit before it is sent.
    redeliveries: VecDeque<ChangeId>,
    /// The read barrier that confirms the leader again for stale messages, and when it was
    /// requested.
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

    /// Whether a consumer may decide on one more delivery. The answer is no only while the stream
    /// holds messages, so a consumer that is refused can wait for their release.
    pub(crate) fn has_room(
        &self,
        core: &Core,
        account: AccountId,
        window: &Window,
        bus: &GatedBus<'_>,
    ) -> bool {
        // Staged messages were produced during the current call into the stream, and have not
        // reached the queue yet.
        let staged = bus.staged_delivery_bytes();
        if self.is_empty() && staged == 0 {
            return true;
        }
        // If the queue is stuck, hold nothing more. The ack wait of a held delivery is already
        // running, so messages would use up `max_deliver` without ever being sent.
        let is_stuck = self.queue.front().is_some_and(|(_, tag, _)| tag.is_stale(core.now));
        if is_stuck || (window.is_slow && !window.is_empty()) {
            return false;
        }
        // The whole queue may be released at once and to one connection, so keep it well below
        // `max_pending`, at which that connection would be a slow consumer.
        let stream_max = STREAM_BYTES_MAX.min(bus.max_pending() / 4);
        let account_free = core.quotas.free(account, Resource::HeldDeliveryBytes);
        let free = stream_max.saturating_sub(self.queue.memory_size()).min(account_free);
        window.bytes < free.saturating_sub(staged) / SHARE_DIVISOR
    }

    /// Queues the `staged` messages, which consumers have produced while the stream handled one
    /// publish, request or timer.
    ///
    /// `gate_for` translates what a message needs into the commit and read barrier that it waits
    /// for.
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

    /// The change id of the first held redelivery. Responses to later changes must wait until that
    /// redelivery has left, or a client could receive a message after the server has confirmed its
    /// acknowledgement.
    pub(crate) fn first_redelivery(&self) -> Option<ChangeId> {
        self.redeliveries.front().copied()
    }

    /// Whether the caller must request a [`recheck`](Self::recheck). Call it after `release`: if
    /// the first message is still queued although its gate is open, then it is stale.
    pub(crate) fn needs_recheck(&self, reached: Gate) -> bool {
        self.recheck.is_none() && self.queue.front().is_some_and(|(gate, ..)| gate.is_open(reached))
    }

    /// Records the read barrier that confirms the leader again for all messages that are stale
    /// `now`. They are sent after that barrier however long it takes. Otherwise a slow network
    /// could hold them for ever.
    pub(crate) const fn recheck(&mut self, read_barrier: u64, now: Time) {
        self.recheck = Some((read_barrier, now));
    }

    /// Sends messages from the front of the queue while their gates are open, and tells each
    /// consumer the outcome. Returns whether it sent anything.
    ///
    /// `reached` is the last committed change and the last completed read barrier. With
    /// `doubts_stale`, sending stops at a stale message, unless a quorum has confirmed the leader
    /// again since the message became stale.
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
                consumer.window.note_sent(tag);
                consumer.on_released(core, stream, message, outcome);
            }
            if tag.kind == Kind::Redelivery {
                let change_id = self.redeliveries.pop_front();
                debug_assert_eq!(change_id, Some(gate.change_id), "each redelivery has its entry");
            }
            self.queue.pop();
            has_sent = true;
        }
        self.queue.compact();
        self.permit.resize(self.queue.memory_size());
        has_sent
    }

    /// Drops all held messages, because they can no longer be released.
    ///
    /// A pull request whose last delivery is held has already left its consumer's queue, so nothing
    /// else would answer it. Such requests get `status`.
    pub(crate) fn abandon(
        &mut self,
        core: &mut Core,
        bus: &mut dyn MessageBus,
        (account, consumers): (AccountId, &mut Consumers),
        status: &str,
    ) {
        if self.queue.is_empty() {
            return;
        }
        let mut inboxes = BTreeMap::<Box<[u8]>, _>::new();
        while let Some((_, tag, message)) = self.queue.front() {
            if tag.sender.is_pull && !inboxes.contains_key(message.to.subject) {
                // The consumer may have been deleted since.
                let ending = match tag.consumer(consumers) {
                    Some(consumer) => consumer.status_of_lost_pulls(status),
                    None => (status, String::new()),
                };
                inboxes.insert(message.to.subject.into(), ending);
            }
            self.queue.pop();
        }
        self.redeliveries.clear();
        self.permit.resize(0);
        for consumer in consumers.iter_mut() {
            consumer.window = Window::of(consumer);
            // A request that is still in its consumer's queue gets a status from the consumer, and
            // needs none from here. The exception is an ordered consumer that `hides` the status:
            // it ends its requests with a 408, as if they had expired. That 408 tells the client
            // how many of the requested messages will not come, but it counts the messages that
            // were dropped here as sent. Without a status from here, the client would go on
            // expecting them.
            if !consumer.hides(status) {
                for pull in &consumer.pulls.waiting {
                    inboxes.remove(&pull.reply);
                }
            }
        }
        for (inbox, (status, headers)) in inboxes {
            let header_len = core.encode_status(status, &headers);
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

    /// Sends a message, or stages it if it has to wait. For a staged message this returns `Queued`,
    /// and `Consumer::on_released` gets the real outcome later.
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
        let number = self.next_decided;
        self.next_decided = number.wrapping_add(1);
        let tag = Tag { sender: self.sender, kind, needs, is_held, number, decided_at: now };
        let outcome = bus.deliver(message, tag);
        if !is_held {
            self.note_sent(tag);
            self.is_slow = outcome == PublishOutcome::Slow;
        }
        outcome
    }

    fn note_sent(&mut self, tag: Tag) {
        debug_assert_eq!(tag.number, self.next_sent, "a consumer's messages are sent in order");
        self.next_sent = tag.number.wrapping_add(1);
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
        let message = Outgoing { to, reply, header_len, body: Body::Borrowed(&core.scratch) };
        self.send(core.now, bus, message, Kind::Status, needs);
    }
}

impl Consumer {
    /// Handles the outcome of a held message that has now been sent.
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

    /// Drops the pull requests whose held deliveries found no subscriber, so that they do not take
    /// further messages.
    pub(super) fn drop_abandoned_pulls(&mut self, core: &Core) {
        if !self.window.abandoned.is_empty() {
            let abandoned = std::mem::take(&mut self.window.abandoned);
            core.spend_work(self.pulls.waiting.len());
            self.pulls.waiting.retain(|pull| !abandoned.contains(&pull.reply));
        }
    }
}
