//! Bounds what the shards can queue for the control thread.
//!
//! The channel to the control thread is unbounded, and clients could send it requests faster than
//! it handles them. So each batch is wrapped in an `Inbound`, which adds the batch's size to a
//! shared counter, the *backlog*, and subtracts the size when the batch is taken or dropped. While
//! the backlog is at 8 MiB or more, new batches are refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size limit of a backlog, beyond which batches are dropped: a few hundred large requests or
/// ten thousand small ones.
const INBOUND_BYTES_MAX: usize = 8 << 20;

/// A batch for the control plane, which counts towards its backlog until dropped.
#[derive(Debug)]
pub struct Inbound<T> {
    list: Vec<T>,
    bytes: usize,
    /// The size of the backlog in bytes.
    waiting: Arc<AtomicUsize>,
}

impl<T> Inbound<T> {
    /// Charges a batch of `bytes` to a backlog; `None` if the backlog is full.
    pub fn new(list: Vec<T>, bytes: usize, waiting: &Arc<AtomicUsize>) -> Option<Self> {
        // Relaxed ordering suffices, because the channel that carries the batch synchronizes the
        // data.
        let before = waiting.fetch_add(bytes, Ordering::Relaxed);
        let inbound = Self { list, bytes, waiting: Arc::clone(waiting) };
        // A rejected batch is dropped here, which takes its charge back. The test uses the size
        // before the charge, so an empty backlog accepts a batch of any size.
        (before < INBOUND_BYTES_MAX).then_some(inbound)
    }

    /// Takes the items and releases their charge.
    #[must_use]
    pub fn take(mut self) -> Vec<T> {
        std::mem::take(&mut self.list)
    }
}

impl<T> Drop for Inbound<T> {
    fn drop(&mut self) {
        self.waiting.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_beyond_the_limit_are_dropped() {
        let waiting = Arc::default();
        let first = Inbound::new(vec![1], INBOUND_BYTES_MAX, &waiting).expect("nothing waits yet");
        assert!(Inbound::new(vec![2], 1, &waiting).is_none());
        assert_eq!(first.take(), [1]);
        assert!(Inbound::new(vec![3], 1, &waiting).is_some());
        assert_eq!(waiting.load(Ordering::Relaxed), 0);
    }
}
