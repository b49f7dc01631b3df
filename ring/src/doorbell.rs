//! Cross-thread wakeups.

use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};

/// Wakes a ring from any thread. Clones wake the same ring.
///
/// A sender publishes its message and then rings. Before sleeping, the ring sets `asleep` and then
/// checks `rung` again. The two fences ensure that at least one side sees the other's write, so no
/// wakeup is lost. A system call is needed only if the ring is asleep.
#[derive(Clone, Debug)]
pub struct Doorbell {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    rung: AtomicBool,
    asleep: AtomicBool,
    /// The eventfd that a sleeping kernel ring reads; a simulated ring has none.
    wake: Option<File>,
}

impl Doorbell {
    /// Creates a doorbell. `wake` is the eventfd to signal, or `None` in a simulation.
    #[must_use]
    pub(crate) fn new(wake: Option<File>) -> Self {
        let shared = Shared { rung: AtomicBool::new(false), asleep: AtomicBool::new(false), wake };
        Self { shared: Arc::new(shared) }
    }

    /// Ends the ring's current or next wait.
    pub fn ring(&self) {
        // Release pairs with the acquire in `take`: what was published before is seen after it.
        self.shared.rung.store(true, Ordering::Release);
        // Pairs with the fence in `sleep`: either this sees `asleep`, or `sleep` sees `rung`.
        fence(Ordering::SeqCst);
        if self.shared.asleep.load(Ordering::Relaxed)
            && self.shared.asleep.swap(false, Ordering::Relaxed)
            && let Some(mut wake) = self.shared.wake.as_ref()
        {
            // An eventfd write fails only if the counter is full, in which case the ring wakes
            // anyway.
            let _ = wake.write(&1_u64.to_ne_bytes());
        }
    }

    /// Returns and clears the pending wakeup.
    #[must_use]
    pub(crate) fn take(&self) -> bool {
        // Load first, so that a spinning ring does not write to the shared cache line.
        self.shared.rung.load(Ordering::Relaxed) && self.shared.rung.swap(false, Ordering::Acquire)
    }

    /// Marks the ring as asleep. Returns `false`, leaving it awake, if a wakeup is pending.
    #[must_use]
    pub(crate) fn sleep(&self) -> bool {
        self.shared.asleep.store(true, Ordering::Relaxed);
        // Pairs with the fence in `ring`.
        fence(Ordering::SeqCst);
        if self.shared.rung.load(Ordering::Relaxed) {
            self.awake();
            return false;
        }
        true
    }

    /// Declares the ring awake.
    pub(crate) fn awake(&self) {
        self.shared.asleep.store(false, Ordering::Relaxed);
    }
}
