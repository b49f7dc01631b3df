//! The block cache, with second-chance eviction.
//!
//! Blocks that are not durable yet are pinned, since they cannot be read from disk.

use std::collections::{BTreeMap, VecDeque};

use super::Position;

/// The capacity, in bytes.
const BYTES_MAX: usize = 32 << 20;

/// Evicted buffers kept for reuse.
const SPARE_MAX: usize = 3;

/// Recently written and read blocks, decrypted.
#[derive(Debug, Default)]
pub(super) struct Cache {
    /// Keyed by the position before their first record.
    blocks: BTreeMap<Position, Cached>,
    /// The eviction queue.
    order: VecDeque<Position>,
    bytes: usize,
}

#[derive(Debug)]
struct Cached {
    last: Position,
    /// `None` if the block is corrupt.
    bytes: Option<Vec<u8>>,
    /// The reference bit.
    is_used: bool,
}

impl Cache {
    /// Inserts a block, or `None` to mark it as corrupt.
    pub(super) fn insert(&mut self, after: Position, last: Position, bytes: Option<Vec<u8>>) {
        self.bytes += bytes.as_ref().map_or(0, Vec::capacity);
        let before = self.blocks.insert(after, Cached { last, bytes, is_used: false });
        match before {
            None => self.order.push_back(after),
            Some(Cached { bytes, .. }) => self.bytes -= bytes.as_ref().map_or(0, Vec::capacity),
        }
    }

    /// Finds the block containing `at`. Returns its last position and, unless corrupt, its bytes.
    pub(super) fn find(&mut self, at: Position) -> Option<(Position, Option<&[u8]>)> {
        let (_, cached) = self.blocks.range_mut(..at).next_back()?;
        cached.is_used = true;
        (at <= cached.last).then_some((cached.last, cached.bytes.as_deref()))
    }

    /// Evicts durable blocks down to the capacity, recycling some buffers into `spare`.
    pub(super) fn trim(&mut self, durable: Position, spare: &mut Vec<Vec<u8>>) {
        // One block always stays, or a very long one would be evicted before its reader runs.
        while self.bytes > BYTES_MAX
            && self.order.len() > 1
            && let Some(after) = self.order.pop_front()
        {
            let Some(cached) = self.blocks.get_mut(&after) else { continue };
            if std::mem::take(&mut cached.is_used) || cached.last > durable {
                self.order.push_back(after);
                if cached.last > durable {
                    return;
                }
            } else if let Some(Cached { bytes: Some(bytes), .. }) = self.blocks.remove(&after) {
                self.bytes -= bytes.capacity();
                if spare.len() < SPARE_MAX && bytes.capacity() <= BYTES_MAX / 2 {
                    spare.push(bytes);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_spares_referenced_and_unsynced_blocks() {
        let mut cache = Cache::default();
        let block = || Some(vec![0; BYTES_MAX / 4]);
        for after in 0..6 {
            cache.insert(Position(after), Position(after + 1), block());
        }
        assert!(cache.find(Position(1)).is_some());
        cache.trim(Position(3), &mut Vec::new());
        let here: Vec<bool> = (1..=6).map(|at| cache.find(Position(at)).is_some()).collect();
        assert_eq!(here, [true, false, false, true, true, true]);
        assert!(cache.bytes <= BYTES_MAX);
    }
}
