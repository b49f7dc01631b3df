//! The input of a connection that has been received but not yet executed.
//!
//! Most input is parsed directly from the receive buffer, and never comes here. `Input` keeps the
//! rest: a protocol operation, such as a PUB, of which only the start has arrived, or everything
//! that arrives while the connection is paused. A large message whose payload spans several
//! receives is instead assembled in a `PartialPayload`.
//!
//! To parse the buffer, the shard takes it out as a `DetachedInput`, so that the handlers can
//! borrow the connection mutably, and puts it back afterwards.
//!
//! Invariant: unless the connection is paused, the buffer (`carry`) holds at most one incomplete
//! operation.

use std::sync::Arc;

use ringmesh_ring::Block;

/// The largest incomplete message, control line included, that is kept in the input buffer. A
/// larger message is assembled in a shared block and sent from there without another copy.
pub const INLINE_MESSAGE_MAX: usize = 8 << 10;

/// The input buffer of a connection.
#[derive(Default)]
pub struct Input {
    carry: Vec<u8>,
    /// The consumed prefix of `carry`, in bytes.
    taken: usize,
    /// The large message being received, if any.
    pub partial: Option<Box<PartialPayload>>,
}

/// A partly received large message. The allocation is reused.
#[derive(Default)]
pub struct PartialPayload {
    /// The message's control line.
    pub line: Vec<u8>,
    /// The headers, payload and CRLF received so far; `None` between messages.
    pub body: Option<Arc<Block>>,
    /// The length of the complete body.
    pub len: usize,
}

impl PartialPayload {
    /// Appends the missing part of the body from the front of `bytes`, and returns the remainder.
    pub fn take<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let (now, rest) = bytes.split_at(self.missing().min(bytes.len()));
        if let Some(body) = self.body.as_mut().and_then(Arc::get_mut) {
            body.extend_from_slice(now);
        }
        rest
    }

    /// Whether the body is complete.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.missing() == 0
    }

    /// The received part of the trailing CRLF.
    #[must_use]
    pub fn terminator(&self) -> &[u8] {
        let body = self.body.as_ref().map_or(&[][..], |body| body);
        body.get(self.len - 2..).unwrap_or_default()
    }

    fn missing(&self) -> usize {
        self.len - self.body.as_ref().map_or(0, |body| body.len())
    }
}

impl Input {
    /// The number of buffered bytes.
    #[must_use]
    pub fn buffered(&self) -> usize {
        self.carry.len() - self.taken
    }

    /// Appends to the buffer.
    pub fn append(&mut self, bytes: &[u8]) {
        self.carry.extend_from_slice(bytes);
    }

    /// Detaches the buffer for parsing.
    #[must_use]
    pub fn take(&mut self) -> DetachedInput {
        DetachedInput {
            bytes: std::mem::take(&mut self.carry),
            from: std::mem::take(&mut self.taken),
        }
    }

    /// Whether `more` bytes fit without reallocation.
    #[must_use]
    pub const fn has_capacity(&self, more: usize) -> bool {
        self.carry.len() + more <= self.carry.capacity()
    }

    /// Moves the buffered bytes into `memory`, and returns the previous allocation.
    pub fn move_to(&mut self, mut memory: Vec<u8>) -> Vec<u8> {
        memory.clear();
        memory.extend_from_slice(&self.carry[self.taken..]);
        self.taken = 0;
        std::mem::replace(&mut self.carry, memory)
    }

    /// Reattaches the buffer from [`take`](Self::take), consuming its first `used` bytes. Returns
    /// the allocation if it is large and now empty.
    pub fn put_back(&mut self, waiting: DetachedInput, used: usize) -> Option<Vec<u8>> {
        let DetachedInput { mut bytes, from } = waiting;
        let from = from + used;
        if from == bytes.len() {
            // Keep a small allocation for the next incomplete operation.
            if bytes.capacity() > INLINE_MESSAGE_MAX {
                return Some(bytes);
            }
            bytes.clear();
            self.carry = bytes;
        } else if self.carry.is_empty() {
            self.carry = bytes;
            self.taken = from;
        }
        None
    }
}

/// An input buffer that is detached for parsing.
pub struct DetachedInput {
    bytes: Vec<u8>,
    from: usize,
}

impl DetachedInput {
    /// The unconsumed bytes.
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        &self.bytes[self.from..]
    }

    /// Appends to the buffer.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }
}
