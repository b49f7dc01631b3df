//! Bounds the background I/O that the shards of a store have in flight together.
//!
//! A disk works through its queue roughly in order, and every acknowledgement waits for a WAL
//! write. If a checkpoint hands 50 MB to a volume of 125 MB/s, the next publish waits for 400 ms.
//! Worker threads therefore transfer their data in steps, and hold a [`Permit`] until the disk has
//! completed a step. All permits together cover at most [`IN_FLIGHT_BYTES_MAX`], which that volume
//! transfers in 4 ms.
//!
//! The bound also limits the throughput, to about 400 MB/s if the disk takes a millisecond to
//! respond. So it applies only while some shard has a [`Claim`], because it has publishers to
//! protect, and no shard has a [`Waiver`], because its checkpoint has fallen behind.
//!
//! A thread must not wait for anything but the disk while it holds a permit.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// The most bytes of background I/O in flight, and so the size of the largest step.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 512 << 10;
/// A shorter transfer counts as this many bytes, because disks also limit their operations per
/// second. At 3,000 of those, an operation takes about as long as 32 KiB take at 125 MB/s.
pub(super) const OPERATION_BYTES: usize = 32 << 10;

/// A handle to the bound of one store.
#[derive(Clone, Debug, Default)]
pub(crate) struct IoBound(Arc<Shared>);

/// Keeps the bound in force until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim(IoBound);

/// Lifts the bound until it is dropped, whatever the claims.
#[derive(Debug)]
pub(crate) struct Waiver(IoBound);

/// Which steps a step waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// The step takes its turn, and then waits for room among all steps in flight.
    Normal,
    /// The step prepares a WAL file, without which all publishers of a shard would stop. It waits
    /// only for steps of its own priority, so it may join a full bound of normal steps. Further
    /// normal steps then wait for it.
    Wal,
}

/// The right to have some bytes in flight, until it is dropped.
#[derive(Debug)]
pub(super) struct Permit<'a> {
    shared: &'a Shared,
    priority: Priority,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Shared {
    claims: AtomicUsize,
    waivers: AtomicUsize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    normal: Line,
    wal: Line,
}

/// The steps of one priority. Threads get their permits in the order of their tickets. Otherwise
/// small steps could keep a large step waiting for ever.
#[derive(Debug, Default)]
struct Line {
    in_flight_bytes: usize,
    next_ticket: u64,
    /// The ticket that gets the next permit.
    served_ticket: u64,
}

impl IoBound {
    pub(crate) fn claim(&self) -> Claim {
        self.0.claims.fetch_add(1, Ordering::Relaxed);
        Claim(self.clone())
    }

    pub(crate) fn waive(&self) -> Waiver {
        self.0.waivers.fetch_add(1, Ordering::Relaxed);
        Waiver(self.clone())
    }

    /// Whether steps must keep to the bound.
    pub(crate) fn is_in_force(&self) -> bool {
        self.0.claims.load(Ordering::Relaxed) > 0 && self.0.waivers.load(Ordering::Relaxed) == 0
    }

    /// Waits until a step of `bytes` may start.
    ///
    /// A single short transfer, such as the header of the WAL's next file, does not wait. Each
    /// thread makes one at a time, so the number of threads bounds those.
    pub(super) fn acquire(&self, priority: Priority, bytes: usize) -> Option<Permit<'_>> {
        if bytes <= OPERATION_BYTES {
            return None;
        }
        let mut state = self.0.lock();
        let ticket = state.line(priority).next_ticket;
        state.line(priority).next_ticket += 1;
        while state.line(priority).served_ticket != ticket || !self.admits(&state, priority, bytes)
        {
            state = self.0.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        let line = state.line(priority);
        line.served_ticket += 1;
        line.in_flight_bytes += bytes;
        self.0.wake_waiters(state);
        Some(Permit { shared: &self.0, priority, bytes })
    }

    /// A step that exceeds the bound by itself runs alone.
    fn admits(&self, state: &State, priority: Priority, bytes: usize) -> bool {
        let ahead = match priority {
            Priority::Normal => state.wal.in_flight_bytes + state.normal.in_flight_bytes,
            Priority::Wal => state.wal.in_flight_bytes,
        };
        ahead == 0 || ahead + bytes <= IN_FLIGHT_BYTES_MAX || !self.is_in_force()
    }
}

impl State {
    const fn line(&mut self, priority: Priority) -> &mut Line {
        match priority {
            Priority::Normal => &mut self.normal,
            Priority::Wal => &mut self.wal,
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_waiters(&self, state: MutexGuard<'_, State>) {
        let has_waiters =
            [&state.normal, &state.wal].iter().any(|line| line.served_ticket != line.next_ticket);
        drop(state);
        if has_waiters {
            self.changed.notify_all();
        }
    }
}

impl Drop for Claim {
    /// A thread waits only behind a permit, whose end wakes it. So the shard need not take the
    /// lock.
    fn drop(&mut self) {
        self.0.0.claims.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for Waiver {
    fn drop(&mut self) {
        self.0.0.waivers.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.line(self.priority).in_flight_bytes -= self.bytes;
        self.shared.wake_waiters(state);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn threads_share_the_bound() {
        let io_bound = IoBound::default();
        let _claim = io_bound.claim();
        let in_flight = AtomicUsize::new(0);
        thread::scope(|scope| {
            for eighths in 1..=8 {
                let bytes = IN_FLIGHT_BYTES_MAX * eighths / 8;
                let (io_bound, in_flight) = (&io_bound, &in_flight);
                scope.spawn(move || {
                    for _ in 0..20 {
                        let _permit = io_bound.acquire(Priority::Normal, bytes);
                        let others = in_flight.fetch_add(bytes, Ordering::SeqCst);
                        assert!(others + bytes <= IN_FLIGHT_BYTES_MAX);
                        thread::yield_now();
                        in_flight.fetch_sub(bytes, Ordering::SeqCst);
                    }
                });
            }
        });
    }

    fn has_room(io_bound: &IoBound, priority: Priority, bytes: usize) -> bool {
        io_bound.admits(&io_bound.0.lock(), priority, bytes)
    }

    #[test]
    fn the_bound_needs_a_claim_and_no_waiver() {
        let io_bound = IoBound::default();
        let claim = io_bound.claim();
        let _oversized = io_bound.acquire(Priority::Normal, 2 * IN_FLIGHT_BYTES_MAX);
        let waiver = io_bound.waive();
        assert!(has_room(&io_bound, Priority::Normal, IN_FLIGHT_BYTES_MAX));
        drop(waiver);
        assert!(!has_room(&io_bound, Priority::Normal, IN_FLIGHT_BYTES_MAX));
        drop(claim);
        assert!(has_room(&io_bound, Priority::Normal, IN_FLIGHT_BYTES_MAX));
    }

    #[test]
    fn the_steps_of_wal_files_wait_only_for_each_other() {
        let io_bound = IoBound::default();
        let _claim = io_bound.claim();
        let running = io_bound.acquire(Priority::Normal, IN_FLIGHT_BYTES_MAX);
        // Another thread waits for its turn.
        io_bound.0.lock().normal.next_ticket += 1;
        let _zeros = [(); 2].map(|()| io_bound.acquire(Priority::Wal, IN_FLIGHT_BYTES_MAX / 2));
        drop(running);
        for priority in [Priority::Normal, Priority::Wal] {
            assert!(!has_room(&io_bound, priority, IN_FLIGHT_BYTES_MAX / 2));
        }
    }
}
