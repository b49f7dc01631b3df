//! Bounds what the shards can queue for the control thread.
//!
//! The channel to the control thread is unbounded, and clients could send it requests faster than
//! it handles them. So each batch is an `Inbound`, which adds the sizes of its items to a shared
//! counter, the *backlog*, and subtracts them when the batch is taken or dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A batch for the control plane, which counts towards its backlog until dropped.
#[derive(Debug)]
pub struct Inbound<T> {
    list: Vec<T>,
    bytes: usize,
    /// The size of the backlog in bytes.
    waiting: Arc<AtomicUsize>,
}

impl<T> Inbound<T> {
    /// An empty batch that charges the backlog `waiting`.
    pub fn new(waiting: &Arc<AtomicUsize>) -> Self {
        Self { list: Vec::new(), bytes: 0, waiting: Arc::clone(waiting) }
    }

    /// Adds an item of `bytes`, unless the backlog has reached `bytes_max`. Returns whether it did.
    /// An empty backlog accepts an item of any size.
    #[must_use]
    pub fn push(&mut self, item: T, bytes: usize, bytes_max: usize) -> bool {
        // Relaxed ordering suffices, because the channel that carries the batch synchronizes the
        // data.
        if self.waiting.load(Ordering::Relaxed) >= bytes_max {
            return false;
        }
        self.waiting.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
        self.list.push(item);
        true
    }

    /// Whether the batch has no items.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// The oldest item.
    #[must_use]
    pub fn first(&self) -> Option<&T> {
        self.list.first()
    }

    /// Takes up to `count` of the oldest items. They stay charged until the batch is dropped.
    pub fn take_first(&mut self, count: usize) -> Vec<T> {
        self.list.drain(..count.min(self.list.len())).collect()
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
    fn items_beyond_the_limit_are_dropped() {
        let waiting = Arc::default();
        let mut first = Inbound::new(&waiting);
        let mut second = Inbound::new(&waiting);
        assert!(first.push(1, 200, 100));
        assert!(!second.push(2, 1, 100));
        assert_eq!(first.take(), [1]);
        assert!(second.push(3, 1, 100));
        drop(second);
        assert_eq!(waiting.load(Ordering::Relaxed), 0);
    }
}
