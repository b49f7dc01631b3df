//! Keeps a few freed mappings, until the heap is next trimmed.
//!
//! A message of 8 MiB needs a block of its own for a moment. In a new mapping, each of its 2,048
//! pages faults when it is first written, which costs as much as receiving and sending the message.

use std::sync::Mutex;

/// The most mappings that are kept.
const COUNT_MAX: usize = 8;
/// The most bytes that are kept. A larger mapping belongs to a table, and is rarely needed again.
const BYTES_MAX: usize = 64 << 20;

/// A mapping that no block uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mapping {
    /// The exposed address of its start.
    pub(super) address: usize,
    pub(super) size: usize,
}

/// The mappings that are kept. No method waits for another thread: it does without them instead.
pub(super) struct Spares(Mutex<[Option<Mapping>; COUNT_MAX]>);

impl Spares {
    pub(super) const fn new() -> Self {
        Self(Mutex::new([None; COUNT_MAX]))
    }

    /// Takes the mapping that is closest to `size`.
    pub(super) fn take(&self, size: usize) -> Option<Mapping> {
        let mut slots = self.0.try_lock().ok()?;
        let distance = |slot: &&mut Option<Mapping>| {
            slot.map_or(usize::MAX, |mapping| mapping.size.abs_diff(size))
        };
        slots.iter_mut().min_by_key(distance)?.take()
    }

    /// Keeps a mapping, or returns it if there is no room.
    pub(super) fn keep(&self, mapping: Mapping) -> Option<Mapping> {
        let Ok(mut slots) = self.0.try_lock() else { return Some(mapping) };
        let kept: usize = slots.iter().flatten().map(|mapping| mapping.size).sum();
        match slots.iter_mut().find(|slot| slot.is_none()) {
            Some(slot) if kept + mapping.size <= BYTES_MAX => slot.replace(mapping),
            Some(_) | None => Some(mapping),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn mapping(mebibytes: usize) -> Mapping {
        Mapping { address: mebibytes, size: mebibytes << 20 }
    }

    #[test]
    fn the_closest_mapping_is_taken_once() {
        let spares = Spares::new();
        for size in [4, 16, 8] {
            assert_eq!(spares.keep(mapping(size)), None);
        }
        let taken = [(); 4].map(|()| spares.take(9 << 20));
        assert_eq!(taken, [Some(mapping(8)), Some(mapping(4)), Some(mapping(16)), None]);
    }

    #[test]
    fn what_is_kept_is_bounded() {
        for (size, count) in [(4, COUNT_MAX), (20, 3), (65, 0)] {
            let spares = Spares::new();
            let kept = (0..20).filter(|_| spares.keep(mapping(size)).is_none()).count();
            assert_eq!(kept, count, "{size} MiB");
        }
    }
}
