//! Output that waits for a commit.
//!
//! A leader changes its stream before the change is durable. Responses, advisories and republished
//! messages are therefore staged in a temporary outbox during an operation. When the operation
//! ends, they are queued behind a [`Gate`].
//!
//! For example, a publish makes change 7 of its stream, and its PubAck is queued with a gate that
//! names change 7. When that change has committed, the gate is *open* and the PubAck leaves.
//!
//! Invariant: a stream's output is sent in order, and only after everything that the stream had
//! changed by the end of its operation has committed.

use std::collections::VecDeque;

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::AccountId;
use ringmesh_storage::ChangeId;

use super::bus::{Destination, MessageBus, PublishOutcome, publish};

/// Capacity that an empty outbox keeps, in bytes.
const BYTES_KEPT: usize = 4096;
/// Capacity that an empty staging outbox keeps, in bytes. It can be large, since a shard has only a
/// few staging outboxes.
const STAGING_BYTES_KEPT: usize = 1 << 20;

/// What must have happened before a message is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gate {
    /// The stream must have committed this change.
    pub(crate) change_id: ChangeId,
    /// A quorum must have confirmed the read barrier with this number, which proves that this
    /// server still leads the stream.
    pub(crate) read_barrier: u64,
}

impl Gate {
    /// Whether the gate is open when commits and read barriers have got as far as `reached`.
    pub(crate) fn is_open(self, reached: Self) -> bool {
        self.change_id <= reached.change_id && self.read_barrier <= reached.read_barrier
    }
}

/// A message that JetStream publishes.
#[derive(Clone, Copy)]
pub(crate) struct Outgoing<'a> {
    pub(crate) to: Destination<'a>,
    pub(crate) reply: Option<&'a [u8]>,
    pub(crate) header_len: u32,
    /// Headers, payload and CR LF.
    pub(crate) body: &'a [u8],
}

impl Outgoing<'_> {
    pub(crate) fn publish(self, bus: &mut dyn MessageBus) -> PublishOutcome {
        publish(bus, self.to, self.reply, self.header_len, self.body)
    }

    /// The bytes that the message occupies in an `Outbox<T>`.
    pub(crate) fn held_size<T>(self) -> usize {
        let reply_len = self.reply.map_or(0, <[u8]>::len);
        size_of::<Held<T>>() + self.to.subject.len() + reply_len + self.body.len()
    }
}

/// A FIFO queue of messages in one buffer, each with a gate and a *tag* of the caller's choice.
/// Only the deliveries of consumers use tags.
#[derive(Debug)]
pub(crate) struct Outbox<T = ()> {
    messages: VecDeque<Held<T>>,
    /// The subject, reply subject and body of each message. The bytes before `start` belong to
    /// messages that have been sent.
    bytes: Vec<u8>,
    start: usize,
    /// The number of messages that have left the queue.
    removed: u64,
}

/// A place in an [`Outbox`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position(u64);

#[derive(Clone, Copy, Debug)]
struct Held<T> {
    gate: Gate,
    tag: T,
    principal: Principal,
    account: AccountId,
    header_len: u32,
    subject_len: usize,
    /// Zero if the message has no reply subject.
    reply_len: usize,
    body_len: usize,
}

impl<T> Default for Outbox<T> {
    fn default() -> Self {
        Self { messages: VecDeque::new(), bytes: Vec::new(), start: 0, removed: 0 }
    }
}

impl<T: Copy> Outbox<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// The size of the queued messages, in bytes.
    pub(crate) fn memory_size(&self) -> usize {
        self.bytes.len() - self.start + self.messages.len() * size_of::<Held<T>>()
    }

    /// The place behind the last message.
    pub(crate) fn end(&self) -> Position {
        Position(self.removed + self.messages.len() as u64)
    }

    /// Whether all messages before `position` have left the queue.
    pub(crate) const fn has_passed(&self, position: Position) -> bool {
        self.removed >= position.0
    }

    /// Queues a message behind an open gate.
    pub(crate) fn push_tagged(&mut self, message: Outgoing<'_>, tag: T) {
        let Outgoing { to, reply, header_len, body } = message;
        let reply = reply.unwrap_or_default();
        self.messages.push_back(Held {
            gate: Gate::default(),
            tag,
            principal: to.principal,
            account: to.account,
            header_len,
            subject_len: to.subject.len(),
            reply_len: reply.len(),
            body_len: body.len(),
        });
        for part in [to.subject, reply, body] {
            self.bytes.extend_from_slice(part);
        }
    }

    /// Moves all messages of `staged` to the back, each behind the gate for its tag.
    pub(crate) fn append_tagged(&mut self, staged: &mut Self, mut gate_for: impl FnMut(T) -> Gate) {
        let gated = staged.messages.drain(..).map(|held| Held { gate: gate_for(held.tag), ..held });
        self.messages.extend(gated);
        self.bytes.extend_from_slice(&staged.bytes[staged.start..]);
        staged.reset(STAGING_BYTES_KEPT);
    }

    /// The first message, with its gate and its tag.
    pub(crate) fn front(&self) -> Option<(Gate, T, Outgoing<'_>)> {
        let held = self.messages.front()?;
        let (subject, rest) = self.bytes[self.start..].split_at(held.subject_len);
        let (reply, rest) = rest.split_at(held.reply_len);
        let message = Outgoing {
            to: Destination::new(held.principal, held.account, subject),
            reply: Some(reply).filter(|reply| !reply.is_empty()),
            header_len: held.header_len,
            body: &rest[..held.body_len],
        };
        Some((held.gate, held.tag, message))
    }

    /// Removes the first message.
    pub(crate) fn pop(&mut self) {
        let held = self.messages.pop_front().expect("the caller has seen the first message");
        self.removed += 1;
        self.start += held.subject_len + held.reply_len + held.body_len;
        if self.messages.is_empty() {
            debug_assert_eq!(self.start, self.bytes.len(), "every byte belongs to a message");
            self.reset(BYTES_KEPT);
        }
    }

    /// Reclaims the space of removed messages once they take up half of the buffer.
    pub(crate) fn compact(&mut self) {
        if self.start > self.bytes.len() / 2 {
            self.bytes.drain(..std::mem::take(&mut self.start));
        }
    }

    /// Drops everything.
    pub(crate) fn clear(&mut self) {
        self.reset(BYTES_KEPT);
    }

    fn reset(&mut self, bytes_kept: usize) {
        self.removed += self.messages.len() as u64;
        self.messages.clear();
        self.bytes.clear();
        self.start = 0;
        if self.bytes.capacity() > bytes_kept {
            self.bytes = Vec::new();
            self.messages = VecDeque::new();
        }
    }
}

impl Outbox {
    /// Queues a message whose body ends with CR LF.
    pub(crate) fn push(&mut self, to: Destination<'_>, header_len: u32, body: &[u8]) {
        self.push_tagged(Outgoing { to, reply: None, header_len, body }, ());
    }

    /// Moves all messages of `staged` behind `gate`.
    pub(crate) fn append(&mut self, staged: &mut Self, gate: Gate) {
        self.append_tagged(staged, |()| gate);
    }

    /// Sends the leading messages whose gates are open.
    pub(crate) fn send(&mut self, reached: Gate, bus: &mut dyn MessageBus) {
        while let Some((gate, (), message)) = self.front()
            && gate.is_open(reached)
        {
            message.publish(bus);
            self.pop();
        }
        self.compact();
    }

    /// Sends everything.
    pub(crate) fn send_all(&mut self, bus: &mut dyn MessageBus) {
        self.send(Gate { change_id: ChangeId(u64::MAX), read_barrier: u64::MAX }, bus);
    }
}
