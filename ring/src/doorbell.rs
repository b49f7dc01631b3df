//! The *doorbell*, with which another thread wakes a ring.
//!
//! A shard that posts a message to another shard calls `Doorbell::ring` on that shard's doorbell.
//! If the other shard is busy, this only sets a flag. Only if it is asleep in the kernel does the
//! sender pay for a system call, by writing to an eventfd.

use std::fs::File;
use std::io::Write;

use crate::sync::Arc;
use crate::sync::atomic::{AtomicBool, Ordering, fence};

/// Wakes a ring from any thread. Clones wake the same ring.
///
/// A sender publishes its message and then calls `Doorbell::ring`. Before sleeping, the ring sets
/// `asleep` and then checks `rung` again. The two fences ensure that at least one side sees the
/// other's write, so no wakeup is lost. A system call is needed only if the ring is asleep.
#[derive(Clone, Debug)]
pub struct Doorbell {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    rung: AtomicBool,
    /// Written only by swaps, because loom does not order a store against a concurrent swap.
    /// The ring writes it only around a sleep, where the cost is negligible.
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
        if self.announce()
            && let Some(mut wake) = self.shared.wake.as_ref()
        {
            #[expect(clippy::let_underscore_must_use, reason = "a full counter wakes the ring too")]
            let _ = wake.write(&1_u64.to_ne_bytes());
        }
    }

    /// Records a wakeup. Returns whether the ring is asleep and this caller must signal it.
    fn announce(&self) -> bool {
        // Release pairs with the acquire in `take`: what was published before is seen after it.
        // A store would end the release sequence of another sender, whose message the ring could
        // then miss although it has consumed the wakeup. A swap continues the sequence.
        self.shared.rung.swap(true, Ordering::Release);
        // Pairs with the fence in `sleep`: either this sees `asleep`, or `sleep` sees `rung`.
        fence(Ordering::SeqCst);
        self.shared.asleep.load(Ordering::Relaxed)
            && self.shared.asleep.swap(false, Ordering::Relaxed)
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
        self.shared.asleep.swap(true, Ordering::Relaxed);
        // Pairs with the fence in `announce`.
        fence(Ordering::SeqCst);
        if self.shared.rung.load(Ordering::Relaxed) {
            self.awake();
            return false;
        }
        true
    }

    /// Declares the ring awake.
    pub(crate) fn awake(&self) {
        self.shared.asleep.swap(false, Ordering::Relaxed);
    }
}

#[cfg(all(test, loom))]
mod loom_models {
    use loom::sync::{Condvar, Mutex};
    use loom::thread;

    use super::*;

    /// An eventfd: a signal stays pending until a wait consumes it.
    #[derive(Default)]
    struct Event {
        is_signalled: Mutex<bool>,
        changed: Condvar,
    }

    impl Event {
        fn signal(&self) {
            *self.is_signalled.lock().unwrap() = true;
            self.changed.notify_one();
        }

        fn wait(&self) {
            let mut is_signalled = self.is_signalled.lock().unwrap();
            while !std::mem::take(&mut *is_signalled) {
                is_signalled = self.changed.wait(is_signalled).unwrap();
            }
        }
    }

    /// Each sender publishes one message and rings, while the ring waits as the backends do. A lost
    /// wakeup leaves the ring asleep, which loom reports as a deadlock.
    fn check_wakeups(senders: usize) {
        let mut model = loom::model::Builder::new();
        model.preemption_bound.get_or_insert(3);
        model.check(move || {
            // The standard `Arc` keeps the fixtures' reference counts out of the search.
            let bell = std::sync::Arc::new(Doorbell::new(None));
            let event = std::sync::Arc::new(Event::default());
            let messages: Vec<_> =
                (0..senders).map(|_| std::sync::Arc::new(AtomicBool::new(false))).collect();
            for message in &messages {
                let message = message.clone();
                let bell = bell.clone();
                let event = event.clone();
                thread::spawn(move || {
                    message.store(true, Ordering::Relaxed);
                    if bell.announce() {
                        event.signal();
                    }
                });
            }
            while !messages.iter().all(|message| message.load(Ordering::Relaxed)) {
                if bell.sleep() {
                    event.wait();
                    bell.awake();
                }
                let _ = bell.take();
            }
        });
    }

    #[test]
    fn no_wakeup_of_one_sender_is_lost() {
        check_wakeups(1);
    }

    #[test]
    fn no_wakeup_of_two_senders_is_lost() {
        check_wakeups(2);
    }
}
