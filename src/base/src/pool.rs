//! Shares an account's limit on a [`Bound`] among the shards or connections that hold its state.
//!
//! Fixed parts would waste most of the limit: a service's only client is on one of eight shards,
//! and would get an eighth. So one holder may take the whole limit. But a holder cannot free what
//! another holds, so each may always have an equal part, even if that overdraws the limit. At worst,
//! holders fill up one after another and then stay idle. Eight of them then have 2.7 times the
//! limit, and a thousand 7.5 times.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::ids::AccountId;
use crate::memory::{Bound, ProcessMemory};

/// A holder reports its bytes in multiples of this size, so that most requests write to no shared
/// memory. A holder with less is never full.
const GRAIN_BYTES: usize = 16 << 10;

/// What each account holds, on all shards of a server.
#[derive(Debug, Default)]
pub struct Pools(Mutex<BTreeMap<(AccountId, Bound), Arc<Pool>>>);

#[derive(Debug, Default)]
struct Pool {
    grains: AtomicUsize,
    /// The holders with at least one grain.
    holders: AtomicUsize,
}

/// The bytes that one shard or connection holds of an account's limit, until it is dropped. The
/// default has no limit.
#[derive(Debug)]
pub struct Holding {
    pool: Arc<Pool>,
    bytes: usize,
    limit: usize,
}

impl Pools {
    /// An empty holding. This takes a lock.
    #[must_use]
    pub fn join(&self, account: AccountId, bound: Bound, memory: ProcessMemory) -> Holding {
        let mut pools = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let pool = Arc::clone(pools.entry((account, bound)).or_default());
        Holding { pool, bytes: 0, limit: memory.limit(bound) }
    }
}

impl Holding {
    /// An empty holding that has `limit` bytes to itself.
    #[must_use]
    pub fn alone(limit: usize) -> Self {
        Self { pool: Arc::default(), bytes: 0, limit }
    }

    /// Whether nothing is held.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Whether the account has reached its limit, and this holder has at least an equal part.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let Pool { grains, holders } = &*self.pool;
        self.bytes >= GRAIN_BYTES
            && grains.load(Ordering::Relaxed) * GRAIN_BYTES + self.bytes % GRAIN_BYTES >= self.limit
            && self.bytes.saturating_mul(holders.load(Ordering::Relaxed)) >= self.limit
    }

    /// Adds bytes, regardless of the limit.
    pub fn add(&mut self, bytes: usize) {
        self.resize(self.bytes + bytes);
    }

    /// Releases bytes that were added.
    pub fn release(&mut self, bytes: usize) {
        self.resize(self.bytes - bytes);
    }

    fn resize(&mut self, bytes: usize) {
        let (before, after) = (self.bytes / GRAIN_BYTES, bytes / GRAIN_BYTES);
        self.bytes = bytes;
        if before != after {
            let Pool { grains, holders } = &*self.pool;
            grains.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
            holders.fetch_add(after.min(1).wrapping_sub(before.min(1)), Ordering::Relaxed);
        }
    }
}

impl Default for Holding {
    fn default() -> Self {
        Self::alone(usize::MAX)
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(holding: &mut Holding) -> usize {
        while !holding.is_full() {
            holding.add(GRAIN_BYTES);
        }
        holding.bytes
    }

    #[test]
    fn one_holder_may_take_everything_and_others_still_get_their_part() {
        let (pools, memory) = (Pools::default(), ProcessMemory::default());
        let limit = memory.limit(Bound::ServiceRequests);
        let [mut first, mut second, mut foreign] =
            [2, 2, 3].map(|id| pools.join(AccountId(id), Bound::ServiceRequests, memory));
        assert_eq!([&mut first, &mut second, &mut foreign].map(fill), [limit, limit / 2, limit]);
        drop(first);
        assert_eq!(fill(&mut second), limit);
    }
}
