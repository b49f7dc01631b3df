//! The outbound byte queue of one connection.
//!
//! A queue holds encoded protocol data as a list of segments. Small messages are copied one after
//! another into the last block, the *tail*. A payload of 2 KiB or more can instead be a reference
//! to a shared block, so 100 subscribers of a 1 MiB message cost 100 control lines and no copy of
//! the payload.
//!
//! The queue does no I/O. Its owner takes a [`Batch`] of segments, sends it, and reports how many
//! bytes the socket accepted. The remainder of a short send becomes the next batch.
//!
//! Invariant: `pending_bytes` counts all unsent bytes, including the batch in flight.

use std::collections::VecDeque;
use std::sync::Arc;

use ringmesh_ring::{Batch, Block, Segment};

use super::pool::{LARGE_BYTES, Pool, SMALL_BYTES};
use super::registered::Eviction;

/// Maximum batch size, excluding the last segment. It must cover what one iteration of the event
/// loop can receive; otherwise queues would grow while their sockets are writable.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum segments per batch.
pub(crate) const BATCH_SEGMENTS_MAX: usize = 256;
/// The size from which sharing a block between recipients is cheaper than copying.
pub const SHARE_BYTES_MIN: usize = 2 << 10;

/// A FIFO of owned, shared and static segments.
#[derive(Default)]
pub struct Queue {
    segments: VecDeque<Segment>,
    /// The block being appended to; has zero capacity if there is none.
    tail: Vec<u8>,
    /// The remainder of a partially sent batch.
    rest: Option<Box<Batch>>,
    pending_bytes: usize,
    /// Bytes in shared segments, counted until their batch is fully sent.
    shared_bytes: usize,
    /// How many segments were appended since the last call of `evict`. Earlier segments no longer
    /// refer to io_uring's registered buffers, so `evict` skips them.
    appended: u32,
    /// Whether the last append was a shared segment.
    ends_with_shared: bool,
}

impl Queue {
    /// Bytes not yet sent.
    #[must_use]
    pub const fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// Pending bytes, excluding shared blocks, which the pool accounts for.
    #[must_use]
    pub(crate) const fn own_bytes(&self) -> usize {
        self.pending_bytes.saturating_sub(self.shared_bytes)
    }

    /// The number of segments that are not in flight.
    #[must_use]
    pub fn chunks(&self) -> usize {
        let rest = self.rest.as_ref().map_or(0, |rest| rest.slices().count());
        rest + self.segments.len() + usize::from(!self.tail.is_empty())
    }

    /// The segments that are not in a batch yet, including the tail: their bytes, and whether they
    /// are shared.
    pub(super) fn queued(&self) -> impl Iterator<Item = (&[u8], bool)> {
        let segments =
            self.segments.iter().map(|segment| (segment.as_slice(), shared_len(segment) > 0));
        segments.chain([(&self.tail[..], false)])
    }

    /// Whether there is data to send.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.segments.is_empty() || !self.tail.is_empty() || self.rest.is_some()
    }

    /// Whether the next batch is the remainder of a partial send.
    #[must_use]
    pub const fn has_partial_batch(&self) -> bool {
        self.rest.is_some()
    }

    /// Lets `write` append to a block with at least `reserve` bytes of spare capacity.
    pub fn write(&mut self, pool: &mut Pool, reserve: usize, write: impl FnOnce(&mut Vec<u8>)) {
        if self.tail.capacity() - self.tail.len() < reserve {
            self.close_tail(pool);
            // Use large blocks once there is a backlog, to keep the segment count low. After a
            // shared payload, however, usually only the next control line follows.
            let bulk = self.pending_bytes >= SMALL_BYTES / 2 && !self.ends_with_shared;
            let min = if bulk { LARGE_BYTES } else { 0 };
            self.tail = pool.block(reserve.max(min));
        }
        let before = self.tail.len();
        self.ends_with_shared = false;
        write(&mut self.tail);
        self.pending_bytes += self.tail.len() - before;
    }

    /// Appends a copy of `bytes`.
    pub fn copy(&mut self, pool: &mut Pool, bytes: &[u8]) {
        self.write(pool, bytes.len(), |out| out.extend_from_slice(bytes));
    }

    /// Appends static bytes such as PONG. An empty queue only references the bytes, which saves
    /// taking a block. Any other queue copies them, since a few bytes take less room than a new
    /// segment.
    pub fn push_static(&mut self, pool: &mut Pool, bytes: &'static [u8]) {
        if self.segments.is_empty() && self.tail.capacity() == 0 {
            self.push(pool, Segment::Static(bytes));
        } else {
            self.copy(pool, bytes);
        }
    }

    /// Appends a range of a shared block.
    pub fn share(&mut self, pool: &mut Pool, block: &Arc<Block>, start: u32, end: u32) {
        self.shared_bytes += (end - start) as usize;
        self.push(pool, Segment::Shared { block: Arc::clone(block), start, end });
        self.ends_with_shared = true;
    }

    fn push(&mut self, pool: &mut Pool, segment: Segment) {
        self.close_tail(pool);
        self.pending_bytes += segment.len();
        self.append(pool, segment);
    }

    fn append(&mut self, pool: &mut Pool, segment: Segment) {
        if self.segments.capacity() == 0 {
            self.segments = pool.list().into();
        }
        self.segments.push_back(segment);
        self.appended = self.appended.saturating_add(1);
    }

    /// Copies the queued payloads from the ring's registered buffers to the heap.
    ///
    /// The ring has a limited number of those buffers, and this eviction keeps slow connections
    /// from holding them all. Segments that are already in a batch are not copied.
    pub fn evict(&mut self, pool: &mut Pool, eviction: &mut Eviction) {
        let appended = std::mem::take(&mut self.appended) as usize;
        for segment in self.segments.iter_mut().rev().take(appended) {
            if let Segment::Shared { block, .. } = segment {
                eviction.evict(pool, block);
            }
        }
    }

    fn close_tail(&mut self, pool: &mut Pool) {
        let tail = std::mem::take(&mut self.tail);
        if tail.is_empty() {
            pool.recycle_block(tail);
        } else {
            self.append(pool, Segment::Own(tail));
        }
    }

    /// Takes the next batch, if any. The previous batch must have been [completed](Self::complete).
    pub fn take(&mut self, pool: &mut Pool) -> Option<Batch> {
        debug_assert!(self.counts_its_bytes(), "`pending_bytes` differs from the unsent bytes");
        if let Some(rest) = self.rest.take() {
            return Some(*rest);
        }
        self.close_tail(pool);
        if self.segments.is_empty() {
            debug_assert_eq!(self.shared_bytes, 0, "an empty queue shares no block");
            return None;
        }
        let count = self.batch_segments();
        if count == self.segments.len() {
            return Some(Batch::new(std::mem::take(&mut self.segments).into()));
        }
        let mut list = pool.list();
        list.extend(self.segments.drain(..count));
        Some(Batch::new(list))
    }

    /// Checks `pending_bytes` while no batch is in flight. A long queue passes unchecked, or
    /// sending it would take quadratic time.
    fn counts_its_bytes(&self) -> bool {
        let rest = self.rest.as_ref().map_or(0, |rest| rest.remaining());
        self.segments.len() > BATCH_SEGMENTS_MAX
            || self.pending_bytes
                == rest + self.queued().map(|(bytes, _)| bytes.len()).sum::<usize>()
    }

    /// How many segments the next batch has.
    fn batch_segments(&self) -> usize {
        let mut bytes = 0;
        let mut count = 0;
        for segment in &self.segments {
            if bytes >= BATCH_BYTES_MAX || count == BATCH_SEGMENTS_MAX {
                break;
            }
            bytes += segment.len();
            count += 1;
        }
        count
    }

    /// Moves as much to `out` as one send can take. That may end within a message.
    pub(crate) fn drain_batch(&mut self, pool: &mut Pool, out: &mut Vec<Segment>) {
        self.close_tail(pool);
        for segment in self.segments.drain(..self.batch_segments()) {
            self.pending_bytes -= segment.len();
            self.shared_bytes -= shared_len(&segment);
            out.push(segment);
        }
    }

    /// The minimum number of bytes that [`drain_to`](Self::drain_to) moves.
    #[must_use]
    pub(crate) fn first_bytes(&self) -> usize {
        let mut segments = self.segments.iter();
        let Some(first) = segments.next() else { return self.tail.len() };
        let payload = segments.take_while(|segment| matches!(segment, Segment::Shared { .. }));
        first.len() + payload.map(Segment::len).sum::<usize>()
    }

    /// Moves whole messages to `out` until `bytes` is reached, and returns the number of bytes
    /// moved.
    ///
    /// Shared segments stay with the preceding segment, which holds their control line.
    pub(crate) fn drain_to(
        &mut self,
        pool: &mut Pool,
        bytes: usize,
        out: &mut Vec<Segment>,
    ) -> usize {
        self.close_tail(pool);
        let mut taken = 0;
        let mut count = 0;
        for segment in &self.segments {
            if taken >= bytes && !matches!(segment, Segment::Shared { .. }) {
                break;
            }
            taken += segment.len();
            self.shared_bytes -= shared_len(segment);
            count += 1;
        }
        out.extend(self.segments.drain(..count));
        self.pending_bytes -= taken;
        taken
    }

    /// Appends segments, in order.
    pub(crate) fn append_all(&mut self, pool: &mut Pool, segments: &mut Vec<Segment>) {
        self.close_tail(pool);
        for segment in segments.drain(..) {
            self.pending_bytes += segment.len();
            self.shared_bytes += shared_len(&segment);
            self.append(pool, segment);
        }
    }

    /// Appends a whole block.
    pub fn append_block(&mut self, pool: &mut Pool, block: Vec<u8>) {
        if block.is_empty() {
            // With an empty segment in the queue, `has_work` would be true although there is
            // nothing to send.
            return pool.recycle_block(block);
        }
        self.push(pool, Segment::Own(block));
    }

    /// Prepends `segments` as the next batch. They must be ready for the socket: nothing compresses
    /// or encrypts them any more.
    pub(crate) fn prepend(&mut self, pool: &mut Pool, segments: Vec<Segment>) {
        debug_assert!(self.rest.is_none(), "a batch is under way");
        let shared: usize = segments.iter().map(shared_len).sum();
        let batch = Batch::new(segments);
        if batch.remaining() == 0 {
            pool.recycle(batch);
            return;
        }
        self.shared_bytes += shared;
        self.pending_bytes += batch.remaining();
        self.rest = Some(Box::new(batch));
    }

    /// Makes the blocks of a batch that was [taken](Self::take) shared, so that a zero-copy send
    /// can outlast the batch. The pool counts their memory until the send is
    /// [released](Pool::release).
    pub fn freeze(&mut self, pool: &mut Pool, batch: &mut Batch) {
        batch.share_owned(|bytes| {
            self.shared_bytes += bytes.len();
            pool.freeze(bytes)
        });
    }

    /// Records that `bytes` of `batch` were sent, and keeps any remainder.
    pub fn complete(&mut self, pool: &mut Pool, mut batch: Batch, bytes: usize) {
        debug_assert!(self.rest.is_none(), "only one batch is in flight");
        self.pending_bytes -= bytes;
        batch.advance(bytes);
        if batch.remaining() == 0 {
            self.shared_bytes -= pool.recycle(batch);
        } else {
            self.rest = Some(Box::new(batch));
        }
    }

    /// Drops the remainder of a partial send, and keeps what follows it.
    pub(crate) fn discard_partial_batch(&mut self, pool: &mut Pool) {
        if let Some(rest) = self.rest.take() {
            self.pending_bytes -= rest.remaining();
            self.shared_bytes -= pool.recycle(*rest);
        }
    }

    /// Drops all unsent data. No batch may be in flight, because `pending_bytes` would stop
    /// counting that batch.
    pub fn discard(&mut self, pool: &mut Pool) {
        self.pending_bytes = 0;
        self.shared_bytes = 0;
        let segments = std::mem::take(&mut self.segments);
        pool.recycle(Batch::new(segments.into()));
        pool.recycle_block(std::mem::take(&mut self.tail));
        if let Some(rest) = self.rest.take() {
            pool.recycle(*rest);
        }
    }
}

const fn shared_len(segment: &Segment) -> usize {
    match segment {
        Segment::Shared { start, end, .. } => (*end - *start) as usize,
        Segment::Own(_) | Segment::Static(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes everything, `step` bytes at a time.
    fn drain(queue: &mut Queue, pool: &mut Pool, step: usize) -> Vec<u8> {
        let mut sent = Vec::new();
        while let Some(batch) = queue.take(pool) {
            let bytes: Vec<u8> = batch.slices().flatten().copied().take(step).collect();
            sent.extend_from_slice(&bytes);
            queue.complete(pool, batch, bytes.len());
        }
        sent
    }

    #[test]
    fn empty_block_is_not_queued() {
        let mut queue = Queue::default();
        let mut pool = Pool::default();
        queue.append_block(&mut pool, Vec::new());
        assert!(!queue.has_work());
        queue.append_block(&mut pool, b"words".to_vec());
        assert!(queue.has_work());
    }

    #[test]
    fn order_is_preserved_across_segment_kinds_and_short_writes() {
        for step in [1, 7, 100, usize::MAX] {
            let mut queue = Queue::default();
            let mut pool = Pool::default();
            let block = Arc::new(Block::Heap(b"0123456789".to_vec()));
            queue.copy(&mut pool, b"one ");
            queue.push_static(&mut pool, b"two ");
            queue.share(&mut pool, &block, 2, 5);
            queue.write(&mut pool, 6, |out| out.extend_from_slice(b" three"));
            assert_eq!(queue.pending_bytes(), 17);
            assert_eq!(drain(&mut queue, &mut pool, step), b"one two 234 three", "step {step}");
            assert_eq!(queue.pending_bytes(), 0);
            assert!(!queue.has_work());
        }
    }

    #[test]
    fn a_batch_is_bounded_and_the_rest_follows() {
        let mut queue = Queue::default();
        let mut pool = Pool::default();
        let chunk = vec![7_u8; 100_000];
        for _ in 0..30 {
            queue.copy(&mut pool, &chunk);
        }
        let batch = queue.take(&mut pool).expect("a batch");
        assert!(batch.remaining() < BATCH_BYTES_MAX + chunk.len());
        let all = batch.remaining();
        queue.complete(&mut pool, batch, all);
        assert_eq!(queue.pending_bytes(), 3_000_000 - all);
        assert_eq!(drain(&mut queue, &mut pool, usize::MAX).len(), 3_000_000 - all);
    }

    #[test]
    fn control_lines_of_shared_payloads_use_small_blocks() {
        let mut queue = Queue::default();
        let mut pool = Pool::default();
        let block = Arc::new(Block::Heap(vec![7; 8 << 10]));
        for _ in 0..3 {
            queue.copy(&mut pool, b"head");
            queue.share(&mut pool, &block, 0, 8 << 10);
        }
        queue.copy(&mut pool, &[7; SMALL_BYTES]);
        queue.copy(&mut pool, b"bulk");
        let segments = queue.take(&mut pool).expect("a batch").into_segments();
        let capacities: Vec<usize> = segments
            .iter()
            .filter_map(|segment| match segment {
                Segment::Own(block) => Some(block.capacity()),
                Segment::Static(_) | Segment::Shared { .. } => None,
            })
            .collect();
        assert_eq!(capacities, [SMALL_BYTES, SMALL_BYTES, SMALL_BYTES, SMALL_BYTES, LARGE_BYTES]);
    }

    #[test]
    fn static_segments_use_memory_proportional_to_their_length() {
        const PONG: &[u8] = b"PONG\r\n";
        let mut queue = Queue::default();
        let mut pool = Pool::default();
        let block = Arc::new(Block::Heap(vec![7; SHARE_BYTES_MIN]));
        for before in [0, 1, SMALL_BYTES, LARGE_BYTES - 1] {
            queue.copy(&mut pool, &vec![7; before]);
            for _ in 0..100_000 {
                queue.push_static(&mut pool, PONG);
            }
            queue.share(&mut pool, &block, 0, 10);
        }
        let bytes = queue.pending_bytes();
        assert!(queue.chunks() < bytes / LARGE_BYTES + 20, "{} chunks", queue.chunks());
        let held: usize = queue.segments.iter().map(held_bytes).sum();
        assert!(held < bytes * 5 / 4, "{held} bytes hold {bytes}");
    }

    /// The memory that a segment takes.
    fn held_bytes(segment: &Segment) -> usize {
        let heap = match segment {
            Segment::Static(_) => 0,
            Segment::Own(block) => block.capacity(),
            Segment::Shared { start, end, .. } => (end - start) as usize,
        };
        heap + size_of::<Segment>()
    }

    #[test]
    fn blocks_are_recycled() {
        let mut queue = Queue::default();
        let mut pool = Pool::default();
        queue.copy(&mut pool, b"x");
        let batch = queue.take(&mut pool).expect("a batch");
        let address = batch.slices().next().expect("a slice").as_ptr();
        queue.complete(&mut pool, batch, 1);
        queue.copy(&mut pool, b"y");
        let batch = queue.take(&mut pool).expect("a batch");
        assert_eq!(batch.slices().next().expect("a slice").as_ptr(), address);
    }
}
