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
use std::ops::Deref;

use bytes::Bytes;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::AccountId;
use ringmesh_storage::ChangeId;

use super::bus::{Destination, MessageBus, PublishOutcome, publish, publish_shared};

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
    pub(crate) body: Body<'a>,
}

/// The body of an [`Outgoing`] message.
#[derive(Clone, Copy)]
pub(crate) enum Body<'a> {
    /// Outboxes and the recipients' queues copy these bytes.
    Borrowed(&'a [u8]),
    /// They refer to these bytes, which are long, and fill most of their buffer.
    Shared(&'a Bytes),
}

/// The owner of a [`Body`].
pub(crate) enum BodyBuf {
    /// A buffer that is reused for the next body.
    Reused(Vec<u8>),
    Shared(Bytes),
}

impl BodyBuf {
    pub(crate) fn as_body(&self) -> Body<'_> {
        match self {
            Self::Reused(bytes) => Body::Borrowed(bytes),
            Self::Shared(bytes) => Body::Shared(bytes),
        }
    }

    /// A buffer for the next body, with any content.
    pub(crate) fn buffer(&mut self) -> &mut Vec<u8> {
        match self {
            Self::Reused(buffer) => buffer,
            Self::Shared(_) => {
                *self = Self::Reused(Vec::new());
                self.buffer()
            }
        }
    }
}

impl Deref for BodyBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Reused(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Outgoing<'_> {
    pub(crate) fn publish(self, bus: &mut dyn MessageBus) -> PublishOutcome {
        let Self { to, reply, header_len, body } = self;
        match body {
            Body::Borrowed(body) => publish(bus, to, reply, header_len, body),
            Body::Shared(body) => publish_shared(bus, to, reply, header_len, body),
        }
    }

    /// The bytes that the message occupies in an `Outbox<T>`.
    pub(crate) fn held_size<T>(self) -> usize {
        let reply_len = self.reply.map_or(0, <[u8]>::len);
        let body_len = match self.body {
            Body::Borrowed(body) => body.len(),
            Body::Shared(body) => body.len(),
        };
        size_of::<Held<T>>() + self.to.subject.len() + reply_len + body_len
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
    /// The [shared](Body::Shared) bodies, which are not in `bytes`, and their total length.
    shared: VecDeque<Bytes>,
    shared_len: usize,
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
    /// Zero if the body is shared.
    body_len: usize,
    is_shared: bool,
}

impl<T> Default for Outbox<T> {
    fn default() -> Self {
        Self {
            messages: VecDeque::new(),
            bytes: Vec::new(),
            start: 0,
            shared: VecDeque::new(),
            shared_len: 0,
            removed: 0,
        }
    }
}

impl<T: Copy> Outbox<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// The size of the queued messages, in bytes.
    pub(crate) fn memory_size(&self) -> usize {
        self.bytes.len() - self.start + self.shared_len + self.messages.len() * size_of::<Held<T>>()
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
        let is_shared = matches!(body, Body::Shared(_));
        let body = match body {
            Body::Borrowed(body) => body,
            Body::Shared(body) => {
                self.shared_len += body.len();
                self.shared.push_back(body.clone());
                &[]
            }
        };
        self.messages.push_back(Held {
            gate: Gate::default(),
            tag,
            principal: to.principal,
            account: to.account,
            header_len,
            subject_len: to.subject.len(),
            reply_len: reply.len(),
            body_len: body.len(),
            is_shared,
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
        self.shared.append(&mut staged.shared);
        self.shared_len += staged.shared_len;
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
            body: if held.is_shared {
                Body::Shared(&self.shared[0])
            } else {
                Body::Borrowed(&rest[..held.body_len])
            },
        };
        Some((held.gate, held.tag, message))
    }

    /// Removes the first message.
    pub(crate) fn pop(&mut self) {
        let held = self.messages.pop_front().expect("the caller has seen the first message");
        self.removed += 1;
        self.start += held.subject_len + held.reply_len + held.body_len;
        if let Some(body) = self.shared.pop_front_if(|_| held.is_shared) {
            self.shared_len -= body.len();
        }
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
        self.shared.clear();
        self.shared_len = 0;
        if self.bytes.capacity() > bytes_kept {
            self.bytes = Vec::new();
            self.messages = VecDeque::new();
            self.shared = VecDeque::new();
        }
    }
}

impl Outbox {
    /// Queues a message whose body ends with CR LF.
    pub(crate) fn push(&mut self, to: Destination<'_>, header_len: u32, body: &[u8]) {
        self.push_tagged(Outgoing { to, reply: None, header_len, body: Body::Borrowed(body) }, ());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_bodies_keep_their_place_count_in_full_and_are_not_copied() {
        let long = b"ab".map(|fill| Bytes::from(vec![fill; 20_000]));
        let [first, second] = long.each_ref().map(Body::Shared);
        let bodies = [first, Body::Borrowed(b"short\r\n"), second];
        let to = Destination::response(AccountId::GLOBAL, b"inbox");
        let messages = bodies.map(|body| Outgoing { to, reply: None, header_len: 0, body });
        let (mut staged, mut outbox) = (Outbox::default(), Outbox::default());
        for message in messages {
            staged.push_tagged(message, ());
            outbox.append(&mut staged, Gate::default());
        }
        assert_eq!(staged.memory_size(), 0);
        for (at, body) in bodies.into_iter().enumerate() {
            let size: usize = messages[at..].iter().map(|message| message.held_size::<()>()).sum();
            assert_eq!(outbox.memory_size(), size);
            match (outbox.front().unwrap().2.body, body) {
                (Body::Shared(held), Body::Shared(body)) => {
                    assert_eq!(held.as_ptr(), body.as_ptr())
                }
                (Body::Borrowed(held), Body::Borrowed(body)) => assert_eq!(held, body),
                _ => panic!("message {at} has changed its kind"),
            }
            outbox.pop();
        }
        assert!(long.iter().all(Bytes::is_unique));
    }
}
