//! Blocks that are in memory: those that were written last, and those that were read again.
//!
//! Bound: the bytes of the blocks that are on disk. Those that are not yet there are few, and cannot be read elsewhere.

use std::collections::{BTreeMap, VecDeque};

use super::Position;

/// Bytes beyond which the oldest blocks go.
const BYTES_MAX: usize = 32 << 20;

/// Memory that is kept for other blocks.
const SPARE_MAX: usize = 3;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Cache {
    /// By the place before their first record.
    blocks: BTreeMap<Position, Cached>,
    /// In the order in which they came.
    order: VecDeque<Position>,
    bytes: usize,
}

#[derive(Debug)]
struct Cached {
    last: Position,
    /// None for a block that is damaged on disk.
    bytes: Option<Vec<u8>>,
    /// A reader has asked for it since it was looked at last.
    is_used: bool,
}

impl Cache {
    /// Takes a block, or notes that the one that should be there is damaged.
    pub(super) fn insert(&mut self, after: Position, last: Position, bytes: Option<Vec<u8>>) {
        self.bytes += bytes.as_ref().map_or(0, Vec::capacity);
        let before = self.blocks.insert(after, Cached { last, bytes, is_used: false });
        match before {
            None => self.order.push_back(after),
            Some(Cached { bytes, .. }) => self.bytes -= bytes.as_ref().map_or(0, Vec::capacity),
        }
    }

    /// The last record of the block with a record, and the block's bytes unless it is damaged.
    pub(super) fn find(&mut self, at: Position) -> Option<(Position, Option<&[u8]>)> {
        let (_, cached) = self.blocks.range_mut(..at).next_back()?;
        cached.is_used = true;
        (at <= cached.last).then_some((cached.last, cached.bytes.as_deref()))
    }

    /// Lets old blocks go that are on disk. Those that are in use have a second turn.
    /// Their memory goes to `spare`, if that is short.
    pub(super) fn trim(&mut self, durable: Position, spare: &mut Vec<Vec<u8>>) {
        while self.bytes > BYTES_MAX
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
                if spare.len() < SPARE_MAX {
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
    fn old_blocks_go_unless_they_are_used_or_not_on_disk() {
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
