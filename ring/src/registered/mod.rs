//! The registered buffer pool: memory that a ring pins once, instead of for every operation.
//!
//! A zero-copy send or a direct write normally makes the kernel pin the pages of its buffer. Memory
//! that is registered with io_uring as a *fixed buffer* is pinned already. Each ring therefore has
//! a pool of such memory, from which callers allocate page-aligned buffers, called [`Extent`]s, for
//! large payloads and log writes.
//!
//! A pool is one mapping, registered as one fixed buffer, because all slices of a vectored send
//! must lie in the same fixed buffer. Pages are faulted in on use. The ring registers the pool on
//! first use, and releases it when idle (see [`registration`]).
//!
//! Invariant: a byte of the mapping is either in the free list or in exactly one extent.

pub(crate) mod registration;

use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::buffer_pool::Mapping;
use crate::file::PAGE;

/// The largest pool of a ring. Registering it takes a few milliseconds.
const POOL_BYTES_MAX: u64 = 8 << 20;
/// The locked memory that the queues of one io_uring instance take, rounded up.
const RING_LOCKED_BYTES: u64 = 128 << 10;
/// Locked memory that a registration leaves free, so that other processes can still create rings.
pub(crate) const HEADROOM_BYTES: usize = 1 << 20;
/// [`RegisteredPool::allocate`] leaves one 16th of the pool free. A send uses that part for copies
/// of the control lines between its payloads, which must be in the fixed buffer too.
const STAGING_DIVISOR: usize = 16;

/// A handle to a ring's pool, or the reason why the ring has no pool. The default reason is
/// [unsupported](PoolState::Unsupported).
#[derive(Clone)]
pub struct RegisteredPool(Result<Arc<Arena>, PoolState>);

/// Whether a pool is registered, and if not, why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PoolState {
    /// The backend is epoll, or the kernel is older than Linux 6.15.
    #[default]
    Unsupported,
    /// `RLIMIT_MEMLOCK` leaves no space for a pool.
    LimitTooLow,
    /// The pool is registered when it is next needed.
    Idle,
    /// The kernel refused the last registration, usually because other processes of the user have
    /// locked too much memory. It is retried later.
    Refused,
    /// The pool is registered.
    Registered,
}

/// A snapshot of a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolUsage {
    /// Whether the pool is registered.
    pub state: PoolState,
    /// The size of the pool in bytes.
    pub capacity: usize,
    /// The bytes in extents.
    pub used: usize,
    /// How many registrations the kernel has refused.
    pub refusals: u64,
}

/// Why a pool has no extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllocateError {
    /// There is no pool, it was refused, or it is too small for this length.
    Unavailable,
    /// Other extents must be dropped first.
    Exhausted,
}

impl RegisteredPool {
    /// The smallest useful pool. A smaller one would be exhausted by a few messages.
    pub const BYTES_MIN: usize = 256 << 10;

    /// The pool size of each of `rings` rings under a locked memory limit; `None` is no limit.
    ///
    /// The pools take half of what the rings leave. The limit is per user, and also covers other
    /// processes and the zero-copy sends in flight from ordinary memory.
    #[must_use]
    pub fn size_for(locked_bytes_max: Option<u64>, rings: u16) -> usize {
        let rings = u64::from(rings.max(1));
        let reserved = rings * RING_LOCKED_BYTES + HEADROOM_BYTES as u64;
        let share = locked_bytes_max.unwrap_or(u64::MAX).saturating_sub(reserved) / 2 / rings;
        let bytes = if share < Self::BYTES_MIN as u64 { 0 } else { share.min(POOL_BYTES_MAX) };
        usize::try_from(bytes).unwrap_or(0) / PAGE * PAGE
    }

    /// Maps a pool of `bytes`, rounded down to whole pages.
    pub(crate) fn new(bytes: usize) -> Self {
        let capacity = bytes / PAGE * PAGE;
        // An empty mapping is an error too.
        let Ok(mapping) = Mapping::new(capacity) else { return Self(Err(PoolState::LimitTooLow)) };
        // Huge pages would inflate resident memory, and are charged to the limit differently.
        // SAFETY: the range is the mapping, and this advice does not change its contents.
        unsafe { libc::madvise(mapping.start.as_ptr().cast(), capacity, libc::MADV_NOHUGEPAGE) };
        // Free and used ranges alternate, so at most every second page starts a free range. With
        // this capacity, freeing an extent never has to allocate.
        let mut free = Vec::with_capacity(capacity / PAGE / 2 + 1);
        free.push(0..capacity);
        let state = PoolState::Idle;
        let allocator = Mutex::new(Allocator {
            free,
            used: 0,
            state,
            refusals: 0,
            activity: Activity::Released,
        });
        Self(Ok(Arc::new(Arena { mapping, capacity, allocator })))
    }

    /// An empty extent with a capacity of at least `len` bytes.
    ///
    /// # Errors
    /// If the pool has no such extent. The caller uses ordinary memory instead.
    pub fn allocate(&self, len: usize) -> Result<Extent, AllocateError> {
        let arena = self.0.as_ref().map_err(|_| AllocateError::Unavailable)?;
        arena.allocate(len, arena.capacity - arena.capacity / STAGING_DIVISOR)
    }

    /// The state and the occupancy.
    #[must_use]
    pub fn usage(&self) -> PoolUsage {
        match &self.0 {
            Ok(arena) => {
                let Allocator { state, used, refusals, .. } = *arena.lock();
                PoolUsage { state, capacity: arena.capacity, used, refusals }
            }
            Err(state) => PoolUsage { state: *state, ..PoolUsage::default() },
        }
    }
}

impl Default for RegisteredPool {
    fn default() -> Self {
        Self(Err(PoolState::Unsupported))
    }
}

impl fmt::Debug for RegisteredPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.usage().fmt(f)
    }
}

impl PoolState {
    /// The name in monitoring responses.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unsupported => "unsupported",
            Self::LimitTooLow => "memlock_too_low",
            Self::Idle => "idle",
            Self::Refused => "refused",
            Self::Registered => "registered",
        }
    }
}

/// A page-aligned buffer of fixed capacity in a [`RegisteredPool`], to which it returns on drop.
///
/// An extent may move to another thread and outlive the ring. Other rings treat it as ordinary
/// memory.
pub struct Extent {
    arena: Arc<Arena>,
    /// The offsets in the mapping.
    range: Range<usize>,
    len: usize,
}

impl Extent {
    /// The size in bytes, a multiple of the page size.
    #[must_use]
    pub const fn capacity(&self) -> usize {
        self.range.end - self.range.start
    }

    /// Appends bytes.
    ///
    /// # Panics
    /// If they exceed the capacity.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        let from = self.len;
        self.set_len(from + bytes.len());
        self[from..].copy_from_slice(bytes);
    }

    /// Sets the length. New bytes hold stale data from earlier extents.
    pub(crate) const fn set_len(&mut self, len: usize) {
        assert!(len <= self.capacity(), "an extent cannot grow");
        self.len = len;
    }

    fn address(&self) -> *mut u8 {
        self.arena.mapping.start.as_ptr().wrapping_add(self.range.start)
    }
}

impl Deref for Extent {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: `arena` keeps the mapping alive, all of which is initialized. The `len` bytes are
        // within `range`, which no other extent overlaps.
        unsafe { std::slice::from_raw_parts(self.address(), self.len) }
    }
}

impl DerefMut for Extent {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and the extent is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.address(), self.len) }
    }
}

impl Drop for Extent {
    fn drop(&mut self) {
        self.arena.lock().free(self.range.clone());
    }
}

impl fmt::Debug for Extent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Extent({} bytes in {:?})", self.len, self.range)
    }
}

/// The memory of a pool.
struct Arena {
    mapping: Mapping,
    capacity: usize,
    /// Contended only when another thread drops an extent.
    allocator: Mutex<Allocator>,
}

// SAFETY: the mapping belongs to no thread. Its bytes are reached only through extents, which are
// disjoint and follow the borrowing rules, and the mutex orders successive owners of a byte.
unsafe impl Send for Arena {}
// SAFETY: as above.
unsafe impl Sync for Arena {}

impl Arena {
    fn lock(&self) -> MutexGuard<'_, Allocator> {
        self.allocator.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Allocates `len` bytes, unless more than `used_max` would then be in use.
    fn allocate(self: &Arc<Self>, len: usize, used_max: usize) -> Result<Extent, AllocateError> {
        let size = len.max(1).checked_next_multiple_of(PAGE).unwrap_or(usize::MAX);
        let mut allocator = self.lock();
        if size > used_max || allocator.state == PoolState::Refused {
            return Err(AllocateError::Unavailable);
        }
        if allocator.used + size > used_max {
            return Err(AllocateError::Exhausted);
        }
        let range = allocator.take(size).ok_or(AllocateError::Exhausted)?;
        Ok(Extent { arena: Arc::clone(self), range, len: 0 })
    }

    /// Whether `bytes` lie in the mapping.
    fn contains(&self, bytes: &[u8]) -> bool {
        bytes.as_ptr().addr().wrapping_sub(self.mapping.start.addr().get()) < self.capacity
    }
}

/// A first-fit allocator. It prefers low addresses, which are likely to be in the CPU cache.
struct Allocator {
    /// Sorted, and never adjacent.
    free: Vec<Range<usize>>,
    used: usize,
    state: PoolState,
    refusals: u64,
    activity: Activity,
}

/// When a pool was last used.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    /// Since the ring last checked whether the pool is idle.
    Recent,
    /// Before that check.
    Earlier,
    /// The pool has not been used since its pages were returned to the kernel.
    Released,
}

impl Allocator {
    fn take(&mut self, size: usize) -> Option<Range<usize>> {
        let at = self.free.iter().position(|range| range.len() >= size)?;
        let start = self.free[at].start;
        self.free[at].start += size;
        if self.free[at].is_empty() {
            self.free.remove(at);
        }
        self.used += size;
        self.activity = Activity::Recent;
        Some(start..start + size)
    }

    fn free(&mut self, mut range: Range<usize>) {
        self.used -= range.len();
        let at = self.free.partition_point(|free| free.start < range.start);
        if self.free.get(at).is_some_and(|next| next.start == range.end) {
            range.end = self.free.remove(at).end;
        }
        match self.free[..at].last_mut() {
            Some(previous) if previous.end == range.start => previous.end = range.end,
            Some(_) | None => self.free.insert(at, range),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Rng;

    #[test]
    fn pools_of_all_rings_take_less_than_half_of_the_limit() {
        const KIB: usize = 1 << 10;
        for (limit, rings, expected) in [
            (None, 8, 8192 * KIB),
            (Some(64 << 20), 1, 8192 * KIB),
            (Some(8 << 20), 1, 3520 * KIB),
            (Some(8 << 20), 2, 1728 * KIB),
            (Some(8 << 20), 8, 384 * KIB),
            (Some(8 << 20), 16, 0),
            (Some(1 << 20), 1, 0),
            (Some(0), 0, 0),
        ] {
            assert_eq!(RegisteredPool::size_for(limit, rings), expected, "{limit:?}, {rings}");
        }
        assert_eq!(RegisteredPool::new(0).usage().state, PoolState::LimitTooLow);
    }

    #[test]
    fn exhaustion_is_distinguished_from_a_length_that_never_fits() {
        let pool = RegisteredPool::new(16 * PAGE);
        let first = pool.allocate(14 * PAGE + 1).expect("an extent");
        assert_eq!(pool.allocate(1).err(), Some(AllocateError::Exhausted));
        for len in [15 * PAGE + 1, usize::MAX] {
            assert_eq!(pool.allocate(len).err(), Some(AllocateError::Unavailable));
        }
        drop(first);
        assert!(pool.allocate(15 * PAGE).is_ok());
    }

    #[test]
    fn extents_never_overlap_and_coalesce_when_dropped() {
        let pool = RegisteredPool::new(64 * PAGE);
        let mut random = Rng::new(1);
        let mut live = Vec::new();
        for fill in (0..=u8::MAX).cycle().take(2000) {
            let len = random.between(1, 8 * PAGE);
            if let Ok(mut extent) = pool.allocate(len) {
                extent.extend_from_slice(&vec![fill; len]);
                assert_eq!(extent.as_ptr().addr() % PAGE, 0);
                live.push((extent, fill));
            } else {
                let (extent, fill) = live.swap_remove(random.between(0, live.len() - 1));
                assert!(*extent == *vec![fill; extent.len()]);
            }
            let used: usize = live.iter().map(|(extent, _)| extent.capacity()).sum();
            assert_eq!(pool.usage().used, used);
        }
        live.clear();
        assert!(pool.allocate(60 * PAGE).is_ok());
    }

    #[test]
    fn an_extent_outlives_its_pool_on_another_thread() {
        let mut extent = RegisteredPool::new(16 * PAGE).allocate(5).expect("an extent");
        extent.extend_from_slice(b"hello");
        std::thread::spawn(move || assert_eq!(&*extent, b"hello")).join().expect("the thread");
    }
}
