//! Detects a disk that has stopped completing writes.
//!
//! The store is *stalled* once the WAL has waited 3 s for a write, and recovers after 8 fast writes
//! in a row. Only WAL writes are timed, because their size is bounded, whereas a checkpoint can
//! take long on a healthy disk. When any other operation is overdue, the watchdog writes an empty
//! WAL block as a *probe*, and times that. It also probes during a stall, because there may be no
//! other writes to show that the disk is back.
//!
//! The wait is counted in samples of 250 ms, not read from the clock. If the process is suspended
//! for 10 s, that makes only one sample, and the disk is not blamed for it.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ringmesh_ring::Time;

use crate::io::Io;
use crate::wal::Wal;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The disk is stalled when the WAL has waited 3 s without completing a write.
const STALL_SAMPLES: u32 = 12;
/// A stall ends after this many writes in a row, none of which took [`SLOW`]. The gap
/// between the two thresholds keeps the state of a slow disk from flapping.
const RECOVERY_WRITES: u32 = 8;
const SLOW: Duration = Duration::from_secs(2);
/// The age of an operation at which the disk is probed, and the pause between such probes.
const OVERDUE: Duration = Duration::from_secs(1);

/// The number of stalled stores, one store per shard, in the server's storage directory. They share
/// one disk, so all count as stalled if any is: an idle store would not notice a stall by itself.
pub(crate) type StalledStores = Arc<AtomicUsize>;

pub(super) struct Watchdog {
    stalled_stores: StalledStores,
    next_sample: Time,
    next_probe: Time,
    /// The WAL's [progress](Wal::progress) at the last sample.
    completed: u64,
    /// Consecutive samples at which the WAL was waiting for the same write.
    waiting_samples: u32,
    /// While this store is stalled, the number of fast writes that it still needs in order to
    /// recover.
    writes_to_recover: Option<u32>,
}

impl Watchdog {
    pub(super) const fn new(stalled_stores: StalledStores) -> Self {
        Self {
            stalled_stores,
            next_sample: Time::ZERO,
            next_probe: Time::ZERO,
            completed: 0,
            waiting_samples: 0,
            writes_to_recover: None,
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.stalled_stores.load(Ordering::Relaxed) > 0
    }

    pub(super) fn next_deadline(&self, io: &Io) -> Option<Time> {
        (self.writes_to_recover.is_some() || !io.is_idle()).then_some(self.next_sample)
    }

    /// Takes a sample if one is due. `may_probe` is false while the store is full or closing, and
    /// no probe is written then.
    pub(super) fn poll(&mut self, io: &Io, wal: &Wal, may_probe: bool) {
        let now = io.now();
        if now < self.next_sample {
            return;
        }
        self.next_sample = now + SAMPLE_INTERVAL;
        let pending_since = wal.stats().pending_since;
        let completed = wal.progress();
        let has_progress = mem::replace(&mut self.completed, completed) != completed;
        // A WAL that is waiting for free space says nothing about the speed of the disk.
        let is_waiting = wal.is_waiting() && wal.retry_at().is_none();
        if has_progress || !is_waiting {
            self.waiting_samples = 0;
        }
        self.waiting_samples = self.waiting_samples.saturating_add(is_waiting.into());
        match self.writes_to_recover {
            None if self.waiting_samples > STALL_SAMPLES => {
                tracing::error!("Storage is stalled: the disk has completed no write for 3 s");
                self.stalled_stores.fetch_add(1, Ordering::Relaxed);
                self.writes_to_recover = Some(RECOVERY_WRITES);
            }
            // A slow write during a stall: the count of fast writes starts again.
            Some(_) if is_waiting && pending_since.is_some_and(|at| at + SLOW <= now) => {
                self.writes_to_recover = Some(RECOVERY_WRITES);
            }
            Some(0) => {
                tracing::info!("Storage is no longer stalled");
                self.clear();
            }
            // A sample without a pending write counts too. Otherwise a store that may not probe
            // would never recover.
            Some(left) if has_progress || !is_waiting => self.writes_to_recover = Some(left - 1),
            Some(_) | None => {}
        }
        let is_overdue = || {
            now >= self.next_probe && io.oldest_submission().is_some_and(|at| at + OVERDUE <= now)
        };
        if may_probe && (self.writes_to_recover.is_some() || is_overdue()) {
            self.next_probe = now + OVERDUE;
            wal.probe();
        }
    }

    /// Ends this store's stall, if it has one.
    pub(super) fn clear(&mut self) {
        if self.writes_to_recover.take().is_some() {
            self.stalled_stores.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.clear();
    }
}
