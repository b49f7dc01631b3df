//! Output that waits for a commit.
//!
//! A leader changes its stream before the change is durable. Responses, advisories and republished
//! messages are therefore staged during an operation, and then queued behind a [`Gate`].
//!
//! Invariant: a stream's output is sent in order, and only after everything that the stream had
//! changed by the end of its operation has committed.

use std::collections::VecDeque;

use auth::permissions::Principal;
use base::ids::AccountId;
use storage::Ticket;

use super::bus::{Destination, MessageBus, publish};

/// Capacity that an empty outbox keeps, in bytes.
const BYTES_KEPT: usize = 4096;

/// What must have happened before a message is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gate {
    /// The partition has committed this ticket.
    pub(crate) ticket: Ticket,
    /// A quorum has confirmed this read barrier.
    pub(crate) read_barrier: u64,
}

impl Gate {
    /// Whether the gate is open once `reached` is.
    pub(crate) fn is_open(self, reached: Self) -> bool {
        self.ticket <= reached.ticket && self.read_barrier <= reached.read_barrier
    }
}

/// A FIFO queue of messages in one buffer.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    messages: VecDeque<Held>,
    /// Subjects and bodies, of which those before `start` were sent.
    bytes: Vec<u8>,
    start: usize,
}

#[derive(Clone, Copy, Debug)]
struct Held {
    gate: Gate,
    principal: Principal,
    account: AccountId,
    header_len: u32,
    subject_len: usize,
    body_len: usize,
}

impl Outbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// The size of the queued messages, in bytes.
    pub(crate) fn memory_size(&self) -> usize {
        self.bytes.len() - self.start + self.messages.len() * size_of::<Held>()
    }

    /// Queues a message whose body ends with CR LF.
    pub(crate) fn push(&mut self, to: Destination<'_>, header_len: u32, body: &[u8]) {
        let Destination { principal, account, subject } = to;
        let (gate, subject_len, body_len) = (Gate::default(), subject.len(), body.len());
        self.messages.push_back(Held {
            gate,
            principal,
            account,
            header_len,
            subject_len,
            body_len,
        });
        self.bytes.extend_from_slice(subject);
        self.bytes.extend_from_slice(body);
    }

    /// Moves all messages of `other` behind `gate`.
    pub(crate) fn append(&mut self, other: &mut Self, gate: Gate) {
        self.messages.extend(other.messages.drain(..).map(|held| Held { gate, ..held }));
        self.bytes.extend_from_slice(&other.bytes[other.start..]);
        other.clear();
    }

    /// Sends the leading messages whose gates are open.
    pub(crate) fn send(&mut self, reached: Gate, bus: &mut dyn MessageBus) {
        while let Some(held) = self.messages.front().copied().filter(|it| it.gate.is_open(reached))
        {
            self.messages.pop_front();
            let (subject, rest) = self.bytes[self.start..].split_at(held.subject_len);
            let to = Destination::new(held.principal, held.account, subject);
            publish(bus, to, None, held.header_len, &rest[..held.body_len]);
            self.start += held.subject_len + held.body_len;
        }
        if self.messages.is_empty() {
            self.clear();
        } else if self.start > self.bytes.len() / 2 {
            self.bytes.drain(..std::mem::take(&mut self.start));
        }
    }

    /// Sends everything.
    pub(crate) fn send_all(&mut self, bus: &mut dyn MessageBus) {
        self.send(Gate { ticket: Ticket(u64::MAX), read_barrier: u64::MAX }, bus);
    }

    /// Drops everything.
    pub(crate) fn clear(&mut self) {
        self.messages.clear();
        self.bytes.clear();
        self.start = 0;
        if self.bytes.capacity() > BYTES_KEPT {
            (self.bytes, self.messages) = (Vec::new(), VecDeque::new());
        }
    }
}
