//! Blocks for large payloads in the registered pool, from which zero-copy sends are cheapest.
//!
//! A payload's block is chosen before its recipients are known, so the pool is used whenever the
//! shard has a connection that uses zero-copy sends. Other recipients treat such a block like any
//! other. Nothing ever waits for the pool: without space, a payload goes to the heap.
//!
//! The queues of slow connections would come to hold the whole pool. When the pool is exhausted, an
//! [`Eviction`] therefore copies all queued payloads to the heap. Only two things then still hold
//! any of the pool: the sends in flight, and finished sends whose memory the kernel has not
//! released.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_ring::{AllocateError, Block, PoolUsage, RegisteredPool, Time};

use super::pool::Pool;

/// The smallest payload in the pool. Two of them fill a zero-copy send.
const PAYLOAD_BYTES_MIN: usize = 32 << 10;
/// The minimum time between evictions. Each copies at most the size of the pool.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// A shard's use of its registered pool.
#[derive(Default)]
pub struct RegisteredBlocks {
    pool: RegisteredPool,
    /// The number of links that use zero-copy sends.
    pub(super) zero_copy_links: usize,
    /// Emptied `Arc`s, which are reused so that a payload does not allocate a new `Arc`. Their
    /// number never exceeds the most payloads that the pool has held at once.
    spare: Vec<Arc<Block>>,
    /// Whether a payload has found the pool exhausted since the last eviction.
    is_exhausted: bool,
    /// The earliest time of the next eviction.
    evict_at: Time,
    /// How often the pool was too small.
    pub counters: RegisteredCounters,
}

/// Cumulative counts of payloads.
#[derive(Clone, Copy, Debug, Default)]
pub struct RegisteredCounters {
    /// Payloads that found the pool exhausted.
    pub misses: u64,
    /// Payloads that were moved to the heap.
    pub evictions: u64,
}

impl RegisteredBlocks {
    /// Sets the pool of the shard's ring.
    pub fn set_pool(&mut self, pool: RegisteredPool) {
        self.pool = pool;
    }

    /// The state and occupancy of the pool.
    #[must_use]
    pub fn usage(&self) -> PoolUsage {
        self.pool.usage()
    }

    /// Whether the caller should evict now.
    pub fn take_eviction_due(&mut self, now: Time) -> bool {
        let is_due = self.is_exhausted && now >= self.evict_at;
        if is_due {
            self.is_exhausted = false;
            self.evict_at = now + EVICTION_INTERVAL;
        }
        is_due
    }

    /// An empty, uniquely owned block for a payload of `len` bytes; `None` to use the heap.
    pub(super) fn allocate(&mut self, len: usize) -> Option<Arc<Block>> {
        if len < PAYLOAD_BYTES_MIN || self.zero_copy_links == 0 {
            return None;
        }
        match self.pool.allocate(len) {
            Ok(extent) => {
                let mut block = self.spare.pop().unwrap_or_else(|| Arc::new(EMPTY));
                *Arc::get_mut(&mut block)? = Block::Registered(extent);
                Some(block)
            }
            Err(AllocateError::Exhausted) => {
                self.is_exhausted = true;
                self.counters.misses += 1;
                None
            }
            Err(AllocateError::Unavailable) => None,
        }
    }

    /// Returns the memory of a uniquely owned block to the pool.
    pub(super) fn recycle(&mut self, mut block: Arc<Block>) {
        if let Some(unique) = Arc::get_mut(&mut block) {
            *unique = EMPTY;
            self.spare.push(block);
        }
    }
}

const EMPTY: Block = Block::Heap(Vec::new());

/// One pass over the queues that moves their payloads to the heap.
#[derive(Default)]
pub struct Eviction {
    /// The copies by the address of their original, so that a shared payload is copied once.
    copies: BTreeMap<usize, Arc<Block>>,
}

impl Eviction {
    /// Replaces `block` with its copy on the heap, if it is registered. `pool` is the shard's
    /// general buffer pool, not the registered pool.
    pub(crate) fn evict(&mut self, pool: &mut Pool, block: &mut Arc<Block>) {
        if !block.is_registered() {
            return;
        }
        let address = block.as_ptr().addr();
        if let Some(copy) = self.copies.get(&address) {
            return pool.recycle_shared(std::mem::replace(block, Arc::clone(copy)));
        }
        pool.move_to_heap(block);
        self.copies.insert(address, Arc::clone(block));
    }
}
