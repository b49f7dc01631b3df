//! Decides when a ring (the I/O backend of one thread) registers its buffer pool with the kernel,
//! and which sends and file writes use the pool.
//!
//! The pool is one mapping, which io_uring knows as a fixed buffer while it is registered. Callers
//! keep large payloads in extents. A send can use the fixed buffer only if all its slices lie in
//! the pool, so the other slices are first copied there, or *staged*. For example, a send of a
//! 40-byte `MSG` line and a 64 KiB payload in an extent stages the 40 bytes.
//!
//! Registration faults in and pins the whole pool, so it happens when a send or write first needs
//! it, and is undone when the pool has gone unused for 10 to 20 s. io_uring and the simulator share
//! this logic.
//!
//! Invariant: the pool's pages are discarded only while it is unregistered and has no extents.
//! Otherwise the kernel would keep sending from pages that the process no longer maps.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::{Activity, Arena, Extent, PoolState, RegisteredPool};
use crate::Time;

/// A pool is released after one to two such intervals without use. A refused registration is
/// retried after at most one.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A send uses the fixed buffer only if at most a quarter of its bytes must be staged.
const STAGED_DIVISOR: usize = 4;

/// A ring's table of fixed buffers, which holds at most the pool, at index 0.
pub(crate) trait BufferTable {
    /// Registers `memory`.
    ///
    /// # Safety
    /// The memory must stay mapped until it is unregistered or the ring is closed.
    unsafe fn register(&mut self, memory: libc::iovec) -> io::Result<()>;

    /// Empties the table.
    fn unregister(&mut self) -> io::Result<()>;
}

/// A pool, and the schedule of its idle checks. Must be dropped after the table's ring.
#[derive(Default)]
pub(crate) struct Registration {
    pool: RegisteredPool,
    check_at: Time,
    /// Whether the pool is known to hold memory, so that a sleeping ring must wake for the check.
    is_resident: bool,
}

/// A send whose slices all lie in the registered pool. Keep it until the kernel notifies the ring
/// that it no longer reads the slices.
pub(crate) struct FixedSend {
    arena: Arc<Arena>,
    /// Copies of the slices that are in ordinary memory, such as control lines, back to back.
    staged: Option<Extent>,
}

impl Registration {
    pub(crate) fn new(pool: RegisteredPool) -> Self {
        Self { pool, ..Self::default() }
    }

    pub(crate) fn pool(&self) -> RegisteredPool {
        self.pool.clone()
    }

    /// Prepares a send of `slices` from the fixed buffer. Returns `None` if too little of them is
    /// in the pool, or if the pool is full or cannot be registered.
    pub(crate) fn prepare_send<'a>(
        &mut self,
        table: &mut impl BufferTable,
        slices: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> Option<FixedSend> {
        let arena = Arc::clone(self.pool.0.as_ref().ok()?);
        let outside = slices.clone().filter(|slice| !arena.contains(slice));
        let total: usize = slices.map(<[u8]>::len).sum();
        let staged_len: usize = outside.clone().map(<[u8]>::len).sum();
        if total == 0 || staged_len > total / STAGED_DIVISOR || !self.register(table) {
            return None;
        }
        let mut staged = None;
        if staged_len > 0 {
            let extent = staged.insert(arena.allocate(staged_len, arena.capacity).ok()?);
            outside.for_each(|slice| extent.extend_from_slice(slice));
        }
        Some(FixedSend { arena, staged })
    }

    /// Whether a file write of `bytes` can use the fixed buffer.
    pub(crate) fn prepare_write(&mut self, table: &mut impl BufferTable, bytes: &[u8]) -> bool {
        let is_inside = self.pool.0.as_ref().is_ok_and(|arena| arena.contains(bytes));
        is_inside && !bytes.is_empty() && self.register(table)
    }

    /// Registers the pool, unless it is registered already or the kernel has refused it since the
    /// last idle check. Returns whether it is registered.
    fn register(&mut self, table: &mut impl BufferTable) -> bool {
        let Ok(arena) = &self.pool.0 else { return false };
        let mut allocator = arena.lock();
        if allocator.state == PoolState::Idle {
            let iov_base = arena.mapping.start.as_ptr().cast();
            // SAFETY: `self` keeps the mapping alive, and outlives the ring.
            let result =
                unsafe { table.register(libc::iovec { iov_base, iov_len: arena.capacity }) };
            allocator.refusals += u64::from(result.is_err());
            allocator.state = result.map_or(PoolState::Refused, |()| PoolState::Registered);
            // A refused registration may have faulted the pages in too.
            self.is_resident = true;
        }
        allocator.state == PoolState::Registered
    }

    /// Runs the idle check if it is due. Returns how long the ring may sleep.
    pub(crate) fn release_if_idle(&mut self, table: &mut impl BufferTable, now: Time) -> Duration {
        if now >= self.check_at {
            self.check_at = now + IDLE_CHECK_INTERVAL;
            self.is_resident = self.pool.0.as_ref().is_ok_and(|arena| check_idle(arena, table));
        }
        if self.is_resident { self.check_at - now } else { Duration::MAX }
    }
}

impl FixedSend {
    /// Maps the slices that were prepared to equal slices in the pool.
    pub(crate) fn slices<'a>(
        &'a self,
        slices: impl Iterator<Item = &'a [u8]>,
    ) -> impl Iterator<Item = &'a [u8]> {
        let mut staged = self.staged.as_deref().unwrap_or_default();
        slices.map(move |slice| {
            if self.arena.contains(slice) {
                return slice;
            }
            staged.split_off(..slice.len()).expect("the slice was staged")
        })
    }
}

/// Releases the pool if it was not used since the last check. Returns whether it still holds
/// memory.
fn check_idle(arena: &Arena, table: &mut impl BufferTable) -> bool {
    let mut allocator = arena.lock();
    // Let the next send or write try again to register the pool.
    if allocator.state == PoolState::Refused {
        allocator.state = PoolState::Idle;
    }
    // Using the pool sets `Recent`, and a check turns that into `Earlier`. So a check that finds
    // `Earlier` knows that a whole interval has passed without use.
    match allocator.activity {
        Activity::Released => return false,
        Activity::Recent => allocator.activity = Activity::Earlier,
        // No extent is allocated. A send or write owns its extents until it completes, so the
        // kernel is not reading the pool either.
        Activity::Earlier if allocator.used == 0 => {
            if allocator.state == PoolState::Registered && table.unregister().is_err() {
                return true;
            }
            let start = arena.mapping.start.as_ptr().cast();
            // SAFETY: there is no extent, and the lock keeps it so. The range stays mapped.
            unsafe { libc::madvise(start, arena.capacity, libc::MADV_DONTNEED) };
            allocator.state = PoolState::Idle;
            allocator.activity = Activity::Released;
            return false;
        }
        Activity::Earlier => {}
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::PAGE;

    /// Counts registrations.
    #[derive(Default)]
    struct Table {
        refuses: bool,
        attempts: usize,
        is_registered: bool,
    }

    impl BufferTable for Table {
        unsafe fn register(&mut self, _: libc::iovec) -> io::Result<()> {
            assert!(!self.is_registered);
            self.attempts += 1;
            self.is_registered = !self.refuses;
            self.is_registered.then_some(()).ok_or_else(|| io::ErrorKind::OutOfMemory.into())
        }

        fn unregister(&mut self) -> io::Result<()> {
            assert!(std::mem::take(&mut self.is_registered));
            Ok(())
        }
    }

    fn with_payload(len: usize) -> (Registration, Extent) {
        let pool = RegisteredPool::new(16 * PAGE);
        let mut extent = pool.allocate(len).expect("an extent");
        extent.extend_from_slice(&vec![7; len]);
        (Registration::new(pool), extent)
    }

    fn after_checks(count: u32) -> Time {
        Time::ZERO + IDLE_CHECK_INTERVAL * count
    }

    #[test]
    fn only_sends_that_are_mostly_in_the_pool_are_fixed() {
        let (mut registration, payload) = with_payload(300);
        let mut table = Table::default();
        let (_, foreign) = with_payload(300);
        for slices in [&[][..], &[&foreign[..]], &[&[1; 101], &payload]] {
            assert!(registration.prepare_send(&mut table, slices.iter().copied()).is_none());
        }
        assert_eq!(table.attempts, 0);
        let slices = [&[1; 60][..], &payload, &[2; 40]];
        let send = registration.prepare_send(&mut table, slices.into_iter()).expect("a send");
        assert!(send.slices(slices.into_iter()).eq(slices));
        assert!(send.slices(slices.into_iter()).all(|slice| send.arena.contains(slice)));
    }

    #[test]
    fn the_pool_is_released_once_it_is_empty_and_idle() {
        let (mut registration, payload) = with_payload(100);
        let mut table = Table::default();
        assert!(registration.prepare_write(&mut table, &payload));
        for checks in 0..3 {
            let wait = registration.release_if_idle(&mut table, after_checks(checks));
            assert!(table.is_registered && wait == IDLE_CHECK_INTERVAL);
        }
        drop(payload);
        assert_eq!(registration.release_if_idle(&mut table, after_checks(3)), Duration::MAX);
        assert!(!table.is_registered);
        let mut next = registration.pool().allocate(100).expect("an extent");
        next.set_len(100);
        assert_eq!(*next, [0; 100], "the pages were discarded");
        assert!(registration.prepare_write(&mut table, &next) && table.is_registered);
    }

    #[test]
    fn a_refused_registration_is_retried_after_the_next_check() {
        let (mut registration, payload) = with_payload(100);
        let mut table = Table { refuses: true, ..Table::default() };
        for _ in 0..2 {
            assert!(!registration.prepare_write(&mut table, &payload));
        }
        assert!(table.attempts == 1 && registration.pool().allocate(1).is_err());
        table.refuses = false;
        registration.release_if_idle(&mut table, after_checks(1));
        assert!(registration.prepare_write(&mut table, &payload));
    }
}
