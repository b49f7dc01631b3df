//! Limits the bytes that are in flight in one direction of a connection.
//!
//! Servers give up on a snapshot or a restore after five seconds without progress, and close a
//! connection whose backlog they cannot write in ten. At 4 Mbit/s, six snapshots with windows of
//! 2 MiB would each wait for 20 s behind the others. So whatever transfers messages first takes a
//! share of one budget. Small transfers run together, and a large one takes all of it.
//!
//! The budget starts small, and grows to half of what the link has carried in a second. On a fast
//! link, transfers therefore soon run in parallel, with windows that cover a long round trip.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Two seconds at 4 Mbit/s.
const BYTES_MIN: usize = 1 << 20;
/// Less than the 64 MiB at which a server closes a slow client.
const BYTES_MAX: usize = 48 << 20;

pub(crate) struct Budget {
    free: Arc<Semaphore>,
    size: Cell<usize>,
    /// All bytes that the link has carried.
    carried: Cell<usize>,
    /// When the current second began, and `carried` at that time.
    second: Cell<(Instant, usize)>,
}

/// A part of a budget, which is returned when it is dropped.
pub(crate) struct Share(OwnedSemaphorePermit);

impl Budget {
    pub(crate) fn new() -> Self {
        Self {
            free: Arc::new(Semaphore::new(BYTES_MIN)),
            size: Cell::new(BYTES_MIN),
            carried: Cell::new(0),
            second: Cell::new((Instant::now(), 0)),
        }
    }

    /// Waits for a share of `bytes`, or for the whole budget if that is less. Whoever has a share
    /// must not wait for a second one.
    pub(crate) async fn reserve(&self, bytes: usize) -> Share {
        let permits =
            Arc::clone(&self.free).acquire_many_owned(permits(bytes.min(self.size.get())));
        Share(permits.await.expect("the semaphore is never closed"))
    }

    /// Counts bytes that have crossed the link.
    pub(crate) fn record(&self, bytes: usize) {
        if self.second.get().0.elapsed() >= Duration::from_secs(1) {
            self.second.set((Instant::now(), self.carried.get()));
        }
        self.carried.set(self.carried.get() + bytes);
        let size = ((self.carried.get() - self.second.get().1) / 2).min(BYTES_MAX);
        if size > self.size.get() {
            self.free.add_permits(size - self.size.replace(size));
        }
    }

    pub(crate) const fn carried(&self) -> usize {
        self.carried.get()
    }
}

impl Share {
    pub(crate) fn bytes(&self) -> usize {
        self.0.num_permits()
    }

    /// Enlarges the share to `bytes` if the budget has room now. Returns whether it is that large.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        let more = permits(bytes.saturating_sub(self.bytes()));
        let more = Arc::clone(self.0.semaphore()).try_acquire_many_owned(more);
        more.map(|more| self.0.merge(more)).is_ok()
    }
}

fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_large_transfer_runs_alone_until_the_link_has_proved_fast() {
        let budget = Budget::new();
        let mut first = budget.reserve(usize::MAX).await;
        assert_eq!(first.bytes(), BYTES_MIN);
        budget.record(500_000);
        assert!(budget.reserve(1).now_or_never().is_none());
        assert!(!first.try_grow(2 * BYTES_MIN));
        budget.record(8 * BYTES_MIN);
        assert!(first.try_grow(2 * BYTES_MIN));
        assert!(budget.reserve(2 * BYTES_MIN).now_or_never().is_some());
    }
}
