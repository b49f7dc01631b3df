//! The output of a session that the peer has not acknowledged.
//!
//! When a session continues on a new TCP connection, the peer says how many bytes it has received,
//! and this buffer supplies the rest again. The four offsets below count bytes from the beginning
//! of the session.
//!
//! Bulk data is not copied: this buffer and the socket's send share its block. Small segments are
//! copied, because each would keep a mostly empty block from being reused.
//!
//! ```text
//!   start        acknowledged            sent              end
//!     ├───────────────┼────────────────────┼─────────────────┤
//!       rest of a part    on its way           to be sent again, after a resumption
//! ```
//!
//! The buffer is a list of *parts*, and frees only whole parts, so `start` usually lies a little
//! before `acknowledged`. It may also be beyond `acknowledged`, once the buffer was
//! [trimmed](ReplayBuffer::trim).

use std::collections::VecDeque;
use std::sync::Arc;

use ringmesh_ring::{Block, Segment};

use super::SessionError;
use crate::outbound::{BATCH_SEGMENTS_MAX, Eviction, Pool, SHARE_BYTES_MIN};

/// The length at which a new run of copies is started. Memory is released a whole run at a time.
const RUN_BYTES_MAX: usize = 32 << 10;

#[derive(Default)]
pub(super) struct ReplayBuffer {
    parts: VecDeque<Part>,
    /// The bytes of all [`Part::Copied`], in order.
    copies: VecDeque<u8>,
    /// The offset of the first part in the session's output.
    start: u64,
    acknowledged: u64,
    sent: u64,
    end: u64,
}

enum Part {
    /// This many bytes of `copies`.
    Copied(usize),
    /// A block that [`Pool::freeze`] has made shareable.
    Frozen(Arc<Block>),
    /// A range of a block that other connections may share.
    Shared { block: Arc<Block>, start: u32, end: u32 },
}

impl Part {
    fn len(&self) -> usize {
        match self {
            Self::Copied(len) => *len,
            Self::Frozen(block) => block.len(),
            Self::Shared { start, end, .. } => (end - start) as usize,
        }
    }
}

impl ReplayBuffer {
    /// The buffer of a session whose peer has acknowledged this many bytes.
    #[cfg(test)]
    pub(super) fn at(offset: u64) -> Self {
        Self { start: offset, acknowledged: offset, sent: offset, end: offset, ..Self::default() }
    }

    /// The bytes that the buffer holds.
    pub(super) fn len(&self) -> usize {
        distance(self.start, self.end)
    }

    /// The bytes that the buffer has copied. Shared blocks do not count, because the pool accounts
    /// for them.
    pub(super) fn own_bytes(&self) -> usize {
        self.copies.len()
    }

    /// The bytes that are still to be sent again.
    pub(super) fn unsent_bytes(&self) -> usize {
        distance(self.sent, self.end)
    }

    /// The bytes that were sent and may not have arrived.
    pub(super) fn unacknowledged_bytes(&self) -> usize {
        distance(self.acknowledged, self.sent)
    }

    /// Keeps a segment that is sent for the first time. A large segment that owns its block becomes
    /// a `Segment::Shared`, so that this buffer can hold the block too.
    pub(super) fn push(&mut self, pool: &mut Pool, segment: &mut Segment) {
        debug_assert!(self.sent == self.end, "new output would overtake the replay");
        let len = segment.len();
        self.end += len as u64;
        self.sent = self.end;
        match segment {
            Segment::Shared { block, start, end } => {
                let block = Arc::clone(block);
                self.parts.push_back(Part::Shared { block, start: *start, end: *end });
            }
            Segment::Own(bytes) if len >= SHARE_BYTES_MIN.max(bytes.capacity() / 2) => {
                let block = pool.freeze(std::mem::take(bytes));
                *segment = share(&block, 0, len);
                self.parts.push_back(Part::Frozen(block));
            }
            Segment::Own(_) | Segment::Static(_) => {
                self.copies.extend(segment.as_slice());
                match self.parts.back_mut() {
                    Some(Part::Copied(run)) if *run < RUN_BYTES_MAX => *run += len,
                    Some(_) | None => self.parts.push_back(Part::Copied(len)),
                }
            }
        }
    }

    /// Appends about `bytes` of the output that is to be sent again.
    pub(super) fn replay(&mut self, pool: &mut Pool, bytes: usize, out: &mut Vec<Segment>) {
        let stop = self.sent.saturating_add(bytes as u64);
        // Where the current part begins: `offset` in the session's output, and `copied` in
        // `copies`.
        let mut offset = self.start;
        let mut copied = 0;
        for part in &self.parts {
            if self.sent >= stop || out.len() >= BATCH_SEGMENTS_MAX {
                break;
            }
            let len = part.len();
            let skip = distance(offset, self.sent);
            offset += len as u64;
            if skip < len {
                self.sent = offset;
                out.push(match part {
                    Part::Copied(_) => {
                        let mut block = pool.block(len - skip);
                        block.extend(self.copies.range(copied + skip..copied + len));
                        Segment::Own(block)
                    }
                    Part::Frozen(block) => share(block, skip, len),
                    Part::Shared { block, start, end } => {
                        share(block, *start as usize + skip, *end as usize)
                    }
                });
            }
            if let Part::Copied(len) = part {
                copied += len;
            }
        }
    }

    /// Releases the output before `offset`, which the peer has received.
    pub(super) fn acknowledge(&mut self, pool: &mut Pool, offset: u64) -> Result<(), SessionError> {
        let Self { acknowledged, sent, .. } = *self;
        if !(acknowledged..=sent).contains(&offset) {
            return Err(SessionError::WrongOffset { offset, acknowledged, sent });
        }
        self.acknowledged = offset;
        while self.first_part_end().is_some_and(|end| end <= offset) {
            self.pop(pool);
        }
        Ok(())
    }

    /// Continues at `offset` on a new connection.
    pub(super) fn rewind(&mut self, pool: &mut Pool, offset: u64) -> Result<(), SessionError> {
        self.acknowledge(pool, offset)?;
        if offset < self.start {
            return Err(SessionError::Trimmed { bytes: self.start - offset });
        }
        self.sent = offset;
        Ok(())
    }

    /// Forgets the oldest output that was sent, until at most `bytes` of sent output are left. A
    /// later `rewind` fails if the peer has not received the forgotten output.
    pub(super) fn trim(&mut self, pool: &mut Pool, bytes: usize) {
        while distance(self.start, self.sent) > bytes
            && self.first_part_end().is_some_and(|end| end <= self.sent)
        {
            self.pop(pool);
        }
    }

    /// Forgets everything.
    pub(super) fn clear(&mut self, pool: &mut Pool) {
        self.sent = self.end;
        while !self.parts.is_empty() {
            self.pop(pool);
        }
    }

    /// Returns the memory that a burst has left unused.
    pub(super) fn shrink(&mut self) {
        self.copies.shrink_to(2 * self.copies.len());
        self.parts.shrink_to(2 * self.parts.len());
    }

    /// Copies the payloads from the ring's scarce registered buffers to the heap.
    pub(super) fn evict(&mut self, pool: &mut Pool, eviction: &mut Eviction) {
        for part in &mut self.parts {
            if let Part::Shared { block, .. } = part {
                eviction.evict(pool, block);
            }
        }
    }

    fn first_part_end(&self) -> Option<u64> {
        self.parts.front().map(|part| self.start + part.len() as u64)
    }

    fn pop(&mut self, pool: &mut Pool) {
        let Some(part) = self.parts.pop_front() else { return };
        self.start += part.len() as u64;
        match part {
            Part::Copied(len) => drop(self.copies.drain(..len)),
            Part::Frozen(block) => pool.thaw(block),
            Part::Shared { block, .. } => pool.recycle_shared(block),
        }
    }
}

fn share(block: &Arc<Block>, start: usize, end: usize) -> Segment {
    let position = |at: usize| u32::try_from(at).expect("a block is smaller than 4 GiB");
    Segment::Shared { block: Arc::clone(block), start: position(start), end: position(end) }
}

/// The bytes from one offset to a later one.
fn distance(from: u64, to: u64) -> usize {
    usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX)
}
