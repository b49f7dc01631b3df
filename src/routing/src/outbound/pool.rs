//! The buffer pool for outbound data, so that a warm shard delivers messages without allocating.
//!
//! There are two kinds of block. An ordinary block (2, 8 or 64 KiB) belongs to one queue, which
//! copies messages into it. A *shared* block is reference-counted, and holds bytes that several
//! queues send, such as one large payload for 100 subscribers.
//!
//! Blocks return to the pool once they are sent. The block that returned last is reused first,
//! because it is probably still in the CPU cache. The free lists are bounded, and surplus blocks
//! are deallocated.
//!
//! A large payload may instead get a block from the registered pool, for zero-copy sends. An
//! ordinary block can be *frozen*, which makes it shared without a copy, for as long as a send or a
//! retransmission may need it. It is *thawed* afterwards.
//!
//! A long body that is already in a reference-counted buffer, such as a stored message, is
//! *adopted* instead of copied. The pool wraps it in a shared block of its own, and so counts it
//! for as long as this shard's queues hold it, whoever else refers to the buffer.

use std::sync::Arc;

use bytes::Bytes;
use ringmesh_base::memory::MemoryShare;
use ringmesh_ring::{Batch, Block, Segment};
use ringmesh_transport::Scratch;

use super::registered::RegisteredBlocks;

/// Capacity of a block for a few small messages.
pub(super) const SMALL_BYTES: usize = 2 << 10;
/// Capacity of a block for a message of a few kilobytes.
const MEDIUM_BYTES: usize = 8 << 10;
/// Capacity of a block for bulk data.
pub(crate) const LARGE_BYTES: usize = 64 << 10;
/// The length from which a body is passed on by reference, to be [adopted](Pool::adopt). Copying a
/// shorter body costs no more than a buffer of its own.
pub const ADOPTED_BYTES_MIN: usize = 16 << 10;
/// Shared blocks larger than this are not kept.
const KEPT_BYTES_MAX: usize = 2 << 20;

/// The total capacity of the free shared blocks, before [`MemoryShare`] scales it. The pool never
/// shrinks, so this is only enough for a steady flow of large messages. The blocks of a burst go
/// back to the allocator, which can return them to the kernel.
const SHARED_FREE_BYTES: usize = 4 << 20;

const SMALL_FREE_MAX: usize = 512;
const MEDIUM_FREE_MAX: usize = 256;
const LARGE_FREE_MAX: usize = 64;
const SHARED_FREE_MAX: usize = 32;
const LIST_FREE_MAX: usize = 256;

/// Free lists of blocks and segment vectors.
#[derive(Default)]
pub struct Pool {
    small: Vec<Vec<u8>>,
    medium: Vec<Vec<u8>>,
    large: Vec<Vec<u8>>,
    shared: Vec<Arc<Block>>,
    /// Empty vectors for the segments of a `Batch`.
    lists: Vec<Vec<Segment>>,
    /// The emptied `Arc`s of thawed blocks. `wrap` reuses them, and so need not allocate.
    thawed: Vec<Arc<Block>>,
    /// The total capacity of the shared blocks in use.
    shared_bytes_in_use: usize,
    /// The total capacity of the blocks in `shared`.
    shared_bytes_free: usize,
    /// Scales the bound of `shared_bytes_free`.
    pub memory: MemoryShare,
    /// The source of blocks for large payloads.
    pub registered: RegisteredBlocks,
    /// Scratch buffers for compression and encryption.
    pub scratch: Scratch,
}

impl Pool {
    /// An empty block with a capacity of at least `len` bytes.
    #[must_use]
    pub fn block(&mut self, len: usize) -> Vec<u8> {
        let (free_list, capacity) = if len <= SMALL_BYTES {
            (&mut self.small, SMALL_BYTES)
        } else if len <= MEDIUM_BYTES {
            (&mut self.medium, MEDIUM_BYTES)
        } else if len <= LARGE_BYTES {
            (&mut self.large, LARGE_BYTES)
        } else {
            return Vec::with_capacity(len);
        };
        free_list.pop().unwrap_or_else(|| Vec::with_capacity(capacity))
    }

    /// Like [`shared`](Self::shared), for a payload of `len` bytes: in registered memory if a
    /// recipient could benefit and there is space.
    #[must_use]
    pub fn payload(&mut self, len: usize) -> Arc<Block> {
        // Ask for no minimum capacity, whereas `shared` asks for 64 KiB. A backlog holds thousands
        // of payloads, and their whole capacity counts as memory in use.
        let Some(block) = self.registered.allocate(len) else { return self.heap_block(len, 0) };
        self.count(&block);
        block
    }

    /// Replaces a registered block with a copy on the heap, of at least the same capacity.
    pub fn move_to_heap(&mut self, block: &mut Arc<Block>) {
        let mut copy = self.shared(block.capacity());
        Arc::get_mut(&mut copy).expect("a new block is unique").extend_from_slice(block);
        self.registered.counters.evictions += 1;
        self.recycle_shared(std::mem::replace(block, copy));
    }

    /// An empty, uniquely owned heap block for sharing, with a capacity of at least `len` bytes.
    #[must_use]
    pub fn shared(&mut self, len: usize) -> Arc<Block> {
        self.heap_block(len, LARGE_BYTES)
    }

    /// A shared block for `len` bytes. A new block gets a capacity of at least `min`.
    fn heap_block(&mut self, len: usize, min: usize) -> Arc<Block> {
        let fits = |block: &Arc<Block>| {
            // Limit the waste to a factor of two.
            block.capacity() >= len && block.capacity() <= (len * 2).max(min)
        };
        let block = match self.shared.iter().rposition(fits) {
            Some(at) => self.take_shared(at),
            // Round up, so that the block can be reused for similar sizes, but only by an eighth.
            // A payload of 64 KiB and its CRLF would otherwise take twice its size of the memory
            // limit.
            None => {
                let capacity = len.next_multiple_of((len.next_power_of_two() / 16).max(1));
                Arc::new(Block::Heap(Vec::with_capacity(capacity.max(min))))
            }
        };
        self.shared_bytes_in_use += block.capacity();
        block
    }

    fn take_shared(&mut self, at: usize) -> Arc<Block> {
        let block = self.shared.swap_remove(at);
        self.shared_bytes_free -= block.capacity();
        block
    }

    /// Makes a filled block shareable without copying it.
    pub(crate) fn freeze(&mut self, bytes: Vec<u8>) -> Arc<Block> {
        self.wrap(Block::Heap(bytes))
    }

    /// A shared block that refers to `body`. Only the body's length is counted, so its buffer must
    /// not be much larger.
    #[must_use]
    pub fn adopt(&mut self, body: Bytes) -> Arc<Block> {
        self.wrap(Block::Foreign(body))
    }

    /// Like [`adopt`](Self::adopt), but a copy in registered memory if a recipient could benefit
    /// and there is space.
    pub(crate) fn register_or_adopt(&mut self, body: &Bytes) -> Arc<Block> {
        let Some(mut block) = self.registered.allocate(body.len()) else {
            return self.adopt(body.clone());
        };
        Arc::get_mut(&mut block).expect("a new block is unique").extend_from_slice(body);
        self.count(&block);
        block
    }

    fn wrap(&mut self, memory: Block) -> Arc<Block> {
        let mut block = self.thawed.pop().unwrap_or_else(|| Arc::new(Block::Heap(Vec::new())));
        *Arc::get_mut(&mut block).expect("a thawed block is unique") = memory;
        self.count(&block);
        block
    }

    /// Drops a reference to a [frozen](Self::freeze) or adopted block. If it was the last, frozen
    /// memory becomes an ordinary block again.
    pub(crate) fn thaw(&mut self, mut block: Arc<Block>) {
        let Some(unique) = Arc::get_mut(&mut block) else { return };
        self.shared_bytes_in_use = self.shared_bytes_in_use.saturating_sub(unique.capacity());
        if let Block::Heap(bytes) = std::mem::replace(unique, Block::Heap(Vec::new())) {
            self.recycle_block(bytes);
        }
        if self.thawed.len() < LARGE_FREE_MAX {
            self.thawed.push(block);
        }
    }

    /// Excludes a block from `shared_bytes_in_use` until [`count`](Self::count) is called.
    ///
    /// This is for a payload that is still being received. If it counted, a peer that never
    /// finishes its payloads could push the server to its memory limit.
    pub fn set_aside(&mut self, block: &Arc<Block>) {
        self.shared_bytes_in_use = self.shared_bytes_in_use.saturating_sub(block.capacity());
    }

    /// Reverses [`set_aside`](Self::set_aside).
    pub fn count(&mut self, block: &Arc<Block>) {
        self.shared_bytes_in_use += block.capacity();
    }

    /// Memory of the blocks that queues share, each counted once.
    #[must_use]
    pub const fn shared_bytes_in_use(&self) -> usize {
        self.shared_bytes_in_use
    }

    /// An empty segment vector.
    #[must_use]
    pub fn list(&mut self) -> Vec<Segment> {
        self.lists.pop().unwrap_or_default()
    }

    /// Recycles a batch's buffers. Returns how many of its bytes were in shared segments.
    pub(crate) fn recycle(&mut self, batch: Batch) -> usize {
        let mut shared = 0;
        let mut segments = batch.into_segments();
        for segment in segments.drain(..) {
            match segment {
                Segment::Static(_) => {}
                Segment::Own(block) => self.recycle_block(block),
                Segment::Shared { block, start, end } => {
                    shared += (end - start) as usize;
                    self.recycle_shared(block);
                }
            }
        }
        if self.lists.len() < LIST_FREE_MAX && segments.capacity() > 0 {
            self.lists.push(segments);
        }
        shared
    }

    /// Drops the references that a zero-copy send has held until the kernel released it.
    pub fn release(&mut self, batch: Batch) {
        for segment in batch.into_segments() {
            match segment {
                // Most blocks of this size are a queue's own, which were frozen for the send.
                Segment::Shared { block, .. }
                    if !block.is_registered() && block.capacity() <= LARGE_BYTES =>
                {
                    self.thaw(block);
                }
                Segment::Shared { block, .. } => self.recycle_shared(block),
                Segment::Static(_) | Segment::Own(_) => {}
            }
        }
    }

    /// Recycles a block.
    pub fn recycle_block(&mut self, mut block: Vec<u8>) {
        let (free_list, max) = match block.capacity() {
            SMALL_BYTES => (&mut self.small, SMALL_FREE_MAX),
            MEDIUM_BYTES => (&mut self.medium, MEDIUM_FREE_MAX),
            LARGE_BYTES => (&mut self.large, LARGE_FREE_MAX),
            _ => return,
        };
        if free_list.len() < max {
            block.clear();
            free_list.push(block);
        }
    }

    /// Drops a reference to a shared block, and recycles the block if it was the last.
    pub fn recycle_shared(&mut self, mut block: Arc<Block>) {
        if matches!(*block, Block::Foreign(_)) {
            return self.thaw(block);
        }
        let Some(unique) = Arc::get_mut(&mut block) else { return };
        self.shared_bytes_in_use = self.shared_bytes_in_use.saturating_sub(unique.capacity());
        let Block::Heap(bytes) = unique else { return self.registered.recycle(block) };
        let free_max = self.memory.scale_len(SHARED_FREE_BYTES);
        let capacity = bytes.capacity();
        if capacity > KEPT_BYTES_MAX.min(free_max) {
            return;
        }
        bytes.clear();
        while self.shared.len() == SHARED_FREE_MAX || self.shared_bytes_free + capacity > free_max {
            // Evict an old block.
            self.take_shared(0);
        }
        self.shared_bytes_free += capacity;
        self.shared.push(block);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_adopted_body_counts_until_its_last_send_ends_and_is_then_let_go() {
        // `release` treats blocks of up to `LARGE_BYTES` differently.
        for len in [ADOPTED_BYTES_MIN, 10 * LARGE_BYTES] {
            for is_zero_copy in [false, true] {
                let (mut pool, cached) = (Pool::default(), Bytes::from(vec![7; len]));
                let block = pool.adopt(cached.clone());
                assert_eq!(block.as_ptr(), cached.as_ptr());
                let send =
                    Batch::new(vec![Segment::Shared { block: block.clone(), start: 0, end: 1 }]);
                pool.recycle_shared(block);
                assert_eq!(pool.shared_bytes_in_use(), len);
                if is_zero_copy {
                    pool.release(send);
                } else {
                    pool.recycle(send);
                }
                assert_eq!(pool.shared_bytes_in_use(), 0);
                assert!(cached.is_unique());
            }
        }
    }

    #[test]
    fn the_blocks_that_stay_after_a_burst_fit_into_the_memory_share() {
        let small = MemoryShare::of(Some(64 << 20), 8);
        for (memory, len, kept) in [
            (MemoryShare::default(), KEPT_BYTES_MAX, 2),
            (MemoryShare::default(), 500_000, 8),
            (MemoryShare::default(), 10_000, SHARED_FREE_MAX),
            (small, 1_000_000, 0),
            (small, 10_000, 8),
        ] {
            let mut pool = Pool { memory, ..Pool::default() };
            // The second burst reuses the blocks of the first.
            for _ in 0..2 {
                let burst: Vec<_> = (0..100).map(|_| pool.payload(len)).collect();
                for block in burst {
                    pool.recycle_shared(block);
                }
                assert_eq!(pool.shared.len(), kept, "{memory:?}, {len} bytes");
            }
        }
    }
}
