//! Tables: immutable sorted maps, each a tree of blocks that is written once, from the leaves up.
//!
//! The *leaves* have the entries. A *branch* has the last key and the place of each of its
//! children. The branches right above the leaves also have a Bloom filter of the keys below them.
//! The filters take 10 bits per key, so they stay cached long after the leaves have outgrown the
//! cache, and the lookup of a new subject then reads nothing.
//!
//! A partition has tables in several runs. The newest table that has a key decides. An empty value
//! is a *tombstone*: the key was removed.

use std::cmp::Ordering;
use std::sync::Arc;

use ringmesh_base::varint;
use serde::{Deserialize, Serialize};

use super::block::{Block, BlockCursor, Encoder, Value};
use super::postings::parse_len;
use super::run::{Extent, Output, Run};
use crate::crc;
use crate::error::Result;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Table {
    root: Extent,
    /// 0 if the root is a leaf.
    height: usize,
}

/// Where a search gets its blocks from: a cache, or the disk.
pub(super) trait Blocks {
    type Error;

    /// The block at `extent`, which is `height` levels above the leaves.
    fn block(
        &mut self,
        run: &Run,
        extent: Extent,
        height: usize,
    ) -> Result<Arc<Block>, Self::Error>;
}

/// A position in the union of some tables, which only moves forward.
#[derive(Debug)]
pub(super) struct Cursor {
    /// The tables that have entries left, newest first.
    tables: Vec<TableCursor>,
    /// The first of the tables that are at the lowest key.
    lowest: Option<usize>,
}

#[derive(Debug)]
struct TableCursor {
    run: Arc<Run>,
    table: Table,
    /// `None` until the leaf has been read.
    leaf: Option<BlockCursor>,
    /// No newer table is at a lower key.
    is_lowest_so_far: bool,
}

/// Writes a table. It holds one unfinished block of each level.
#[derive(Debug, Default)]
pub(super) struct Builder {
    levels: Vec<Encoder>,
    /// The hashes of the keys for the next filter.
    hashes: Vec<u32>,
}

/// A block ends with the entry that reaches this size.
const BLOCK_BYTES: usize = 2048;
/// A filter ends with the leaf that reaches this many keys. A small filter is cheap to read again,
/// which matters once the filters no longer fit into the cache.
const FILTER_KEYS: usize = 1024;
/// With these, about one absent key in 120 passes a filter.
const FILTER_BITS_PER_KEY: usize = 10;
const FILTER_PROBES: usize = 6;
const LEAF_RESTART_INTERVAL: usize = 16;

/// The value of `key` in the first of `tables` that has it, unless that is a tombstone.
pub(super) fn find<'a, B: Blocks>(
    blocks: &mut B,
    tables: impl Iterator<Item = (&'a Arc<Run>, Table)>,
    key: &[u8],
) -> Result<Option<Value>, B::Error> {
    let hash = crc::of(key);
    for (run, table) in tables {
        if let Some(block) = table.leaf(blocks, run, key, Some(hash))?
            && let Some((range, true)) = block.find_from(key)
        {
            return Ok((!range.is_empty()).then_some(Value { block, range }));
        }
    }
    Ok(None)
}

impl Table {
    /// The leaf with the first key at or after `key`. With the key's `hash`, the result is also
    /// `None` if the filter shows that the table lacks exactly that key.
    fn leaf<B: Blocks>(
        self,
        blocks: &mut B,
        run: &Run,
        key: &[u8],
        hash: Option<u32>,
    ) -> Result<Option<Arc<Block>>, B::Error> {
        let mut block = blocks.block(run, self.root, self.height)?;
        for height in (0..self.height).rev() {
            if height == 0 && hash.is_some_and(|hash| !may_contain(block.filter(), hash)) {
                return Ok(None);
            }
            let Some((value, _)) = block.find_from(key) else { return Ok(None) };
            let mut value = &block.bytes()[value];
            let child = Extent { offset: parse_len(&mut value) as u64, len: parse_len(&mut value) };
            block = blocks.block(run, child, height)?;
        }
        Ok(Some(block))
    }
}

impl Cursor {
    /// A cursor over `tables`, newest first. It has no entry until it has [sought](Self::seek).
    pub(super) fn new<'a>(tables: impl Iterator<Item = (&'a Arc<Run>, Table)>) -> Self {
        let start = |(run, table): (&Arc<Run>, _)| TableCursor {
            run: run.clone(),
            table,
            leaf: None,
            is_lowest_so_far: false,
        };
        Self { tables: tables.map(start).collect(), lowest: None }
    }

    /// Moves forward to the first key at or after `key`. It may be called again after an error.
    pub(super) fn seek<B: Blocks>(&mut self, blocks: &mut B, key: &[u8]) -> Result<(), B::Error> {
        self.lowest = None;
        let mut index = 0;
        while let Some(cursor) = self.tables.get_mut(index) {
            if cursor.seek(blocks, key)? {
                index += 1;
            } else {
                self.tables.remove(index);
            }
        }
        self.find_lowest();
        Ok(())
    }

    /// Moves past the current entry, with far fewer comparisons than a [`seek`](Self::seek).
    /// Returns false if that needs another leaf. The caller must then seek to the next key.
    pub(super) fn step(&mut self) -> bool {
        let Some(lowest) = self.lowest.take() else { return false };
        let mut at_entry = self.tables[lowest..].iter_mut().filter(|it| it.is_lowest_so_far);
        let has_moved = at_entry.all(|it| it.leaf.as_mut().is_some_and(BlockCursor::advance));
        if has_moved {
            self.find_lowest();
        }
        has_moved
    }

    fn find_lowest(&mut self) {
        let mut lowest: Option<(usize, &[u8])> = None;
        for (index, cursor) in self.tables.iter_mut().enumerate() {
            let Some(leaf) = &cursor.leaf else { continue };
            let order = lowest.map_or(Ordering::Less, |(_, key)| leaf.key().cmp(key));
            cursor.is_lowest_so_far = order.is_le();
            if order.is_lt() {
                lowest = Some((index, leaf.key()));
            }
        }
        self.lowest = lowest.map(|(index, _)| index);
    }

    /// The lowest key of all tables, with its newest value, which may be a tombstone.
    pub(super) fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.tables[self.lowest?].leaf.as_ref().map(|leaf| (leaf.key(), leaf.value()))
    }

    /// Moves each table to its next leaf, in order to read ahead. Returns whether any is left.
    pub(super) fn skip_leaves<B: Blocks>(&mut self, blocks: &mut B) -> Result<bool, B::Error> {
        self.lowest = None;
        for cursor in &mut self.tables {
            let Some(leaf) = &mut cursor.leaf else { continue };
            while leaf.advance() {}
            let next = [leaf.key(), &[0]].concat();
            cursor.seek(blocks, &next)?;
        }
        self.tables.retain(|cursor| cursor.leaf.is_some());
        self.find_lowest();
        Ok(!self.tables.is_empty())
    }
}

impl TableCursor {
    /// Returns whether the table has a key at or after `key`.
    fn seek<B: Blocks>(&mut self, blocks: &mut B, key: &[u8]) -> Result<bool, B::Error> {
        if !self.leaf.as_mut().is_some_and(|leaf| leaf.seek(key)) {
            self.leaf = None;
            let block = self.table.leaf(blocks, &self.run, key, None)?;
            self.leaf = block.and_then(|block| BlockCursor::new(block, key));
        }
        Ok(self.leaf.is_some())
    }
}

impl Builder {
    /// Adds an entry. Keys must ascend.
    pub(super) fn push(&mut self, out: &mut Output, key: &[u8], value: &[u8]) -> Result<()> {
        self.hashes.push(crc::of(key));
        self.push_at(0, out, key, value)
    }

    /// Writes the remaining blocks, and begins the next table. An empty table is `None`.
    pub(super) fn finish(&mut self, out: &mut Output) -> Result<Option<Table>> {
        let mut height = 0;
        while height + 1 < self.levels.len() {
            if self.levels[height].count > 0 {
                self.close(height, out)?;
            }
            height += 1;
        }
        let root = if self.levels.is_empty() { None } else { Some(self.write(height, out)?) };
        self.levels.clear();
        self.hashes.clear();
        Ok(root.map(|root| Table { root, height }))
    }

    fn push_at(&mut self, height: usize, out: &mut Output, key: &[u8], value: &[u8]) -> Result<()> {
        if height == self.levels.len() {
            self.levels.push(Encoder::new(if height == 0 { LEAF_RESTART_INTERVAL } else { 1 }));
        }
        let level = &mut self.levels[height];
        level.push(key, value);
        let is_full =
            level.size() >= BLOCK_BYTES || (height == 1 && self.hashes.len() >= FILTER_KEYS);
        // If branches had one child each, as long subjects would cause, the tree would never end.
        if is_full && (height == 0 || level.count > 1) { self.close(height, out) } else { Ok(()) }
    }

    /// Writes the block of a level, and adds it to its parent.
    fn close(&mut self, height: usize, out: &mut Output) -> Result<()> {
        let extent = self.write(height, out)?;
        let mut value = Vec::new();
        varint::encode(&mut value, extent.offset);
        varint::encode(&mut value, extent.len as u64);
        let last = self.levels[height].last.clone();
        self.push_at(height + 1, out, &last, &value)
    }

    fn write(&mut self, height: usize, out: &mut Output) -> Result<Extent> {
        let mut filter = Vec::new();
        if height == 1 {
            filter.resize((self.hashes.len() * FILTER_BITS_PER_KEY).div_ceil(8), 0);
            for hash in self.hashes.drain(..) {
                probes(hash, filter.len()).for_each(|(byte, bit)| filter[byte] |= bit);
            }
        }
        out.append(&self.levels[height].finish(&filter))
    }
}

fn may_contain(filter: &[u8], hash: u32) -> bool {
    probes(hash, filter.len()).all(|(byte, bit)| filter[byte] & bit != 0)
}

/// The bits of a key in a filter of `len` bytes, each as the index of a byte and a mask.
///
/// The hash is a CRC, because filters are stored, and the output of our other hash functions may
/// change with a release. A tenant that crafts collisions slows only its own lookups.
fn probes(hash: u32, len: usize) -> impl Iterator<Item = (usize, u8)> {
    let mut state = u64::from(hash);
    (0..FILTER_PROBES).map(move |_| {
        state = (state ^ state >> 29).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let bit = usize::try_from(((state >> 32) * (8 * len as u64)) >> 32).unwrap_or(0);
        (bit / 8, 1 << (bit % 8))
    })
}
