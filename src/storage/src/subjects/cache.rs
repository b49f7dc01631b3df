//! The shard's cache of rows from the subject database.
//!
//! Rows are cached under the *version* of their partition. A checkpoint that changes a partition
//! gives it a new version, which invalidates all its cached rows at once. So does the partition's
//! first access after the database was copied to a new file. The blocks of one version therefore
//! never overlap.
//!
//! Eviction uses the CLOCK algorithm: the oldest row is evicted, unless it was used since it was
//! last considered, in which case it goes to the back of the queue.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use super::block::Block;
use super::key::Key;

/// Identifies the rows of one partition in one file, between two checkpoints that change them.
pub(super) type Version = u64;

/// The address of a row within a partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Address {
    /// The block that covers this subject.
    Block(Key),
    /// The page that begins with this sequence.
    Page(u64),
}

#[derive(Clone, Debug)]
pub(super) enum Row {
    Block(Arc<Block>),
    Page(u64, Arc<[u8]>),
}

#[derive(Debug)]
pub(super) struct Cache {
    versions: BTreeMap<Version, Rows>,
    /// The eviction order.
    clock: VecDeque<(Version, Address)>,
    /// `clock` still has entries for versions that were invalidated.
    is_clock_stale: bool,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug, Default)]
pub(super) struct Rows {
    /// By the lower bound of the range of subjects that each block covers.
    blocks: BTreeMap<Key, Slot<Block>>,
    pages: BTreeMap<u64, Slot<[u8]>>,
    bytes: usize,
}

#[derive(Debug)]
struct Slot<T: ?Sized> {
    row: Arc<T>,
    is_referenced: Cell<bool>,
}

/// The memory of a row besides its bytes.
const ROW_OVERHEAD: usize = 256;
/// This many rows stay cached even if they exceed the budget. Otherwise a read that needs several
/// large rows could evict its first row while loading its second, and never complete.
const ROWS_MIN: usize = 16;

impl Row {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Block(block) => ROW_OVERHEAD + block.bytes().len() + 3 * block.low.heap_bytes(),
            Self::Page(_, page) => ROW_OVERHEAD + page.len(),
        }
    }
}

impl Cache {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self {
            versions: BTreeMap::new(),
            clock: VecDeque::new(),
            is_clock_stale: false,
            bytes: 0,
            bytes_max,
        }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn block(&self, version: Version, subject: &[u8]) -> Option<Arc<Block>> {
        let up_to = (Bound::Unbounded, Bound::Included(subject));
        let (_, slot) = self.versions.get(&version)?.blocks.range::<[u8], _>(up_to).next_back()?;
        // The nearest cached block may end before `subject`, if the right block is not cached.
        slot.row.reaches(subject).then(|| slot.reference())
    }

    pub(super) fn page(&self, version: Version, first: u64) -> Option<Arc<[u8]>> {
        self.versions.get(&version)?.pages.get(&first).map(Slot::reference)
    }

    /// Accepts rows of a version until it is invalidated.
    pub(super) fn register(&mut self, version: Version) {
        self.versions.entry(version).or_default();
    }

    pub(super) fn insert(&mut self, version: Version, row: Row) {
        let bytes = row.bytes();
        self.evict(bytes);
        // The version may have been invalidated while the row was being read.
        let Some(rows) = self.versions.get_mut(&version) else { return };
        let (is_new, address) = match row {
            Row::Block(block) => {
                debug_assert!(rows.is_compatible(&block), "blocks of one version overlap");
                let low = block.low.clone();
                (insert_new(&mut rows.blocks, low.clone(), block), Address::Block(low))
            }
            Row::Page(first, page) => {
                (insert_new(&mut rows.pages, first, page), Address::Page(first))
            }
        };
        if is_new {
            rows.bytes += bytes;
            self.bytes += bytes;
            self.clock.push_back((version, address));
        }
    }

    /// Removes all rows of a version, and returns them so that a worker thread can free them.
    pub(super) fn invalidate(&mut self, version: Version) -> Option<Rows> {
        let rows = self.versions.remove(&version)?;
        self.bytes -= rows.bytes;
        self.is_clock_stale |= rows.bytes > 0;
        Some(rows).filter(|rows| rows.bytes > 0)
    }

    fn evict(&mut self, incoming: usize) {
        if std::mem::take(&mut self.is_clock_stale) {
            self.clock.retain(|(version, _)| self.versions.contains_key(version));
        }
        while self.bytes + incoming > self.bytes_max && self.clock.len() > ROWS_MIN {
            let Some((version, address)) = self.clock.pop_front() else { return };
            let Some(rows) = self.versions.get_mut(&version) else { continue };
            let evicted = match &address {
                Address::Block(low) => take_unreferenced(&mut rows.blocks, low).map(Row::Block),
                Address::Page(first) => {
                    take_unreferenced(&mut rows.pages, first).map(|page| Row::Page(*first, page))
                }
            };
            if let Some(row) = evicted {
                rows.bytes -= row.bytes();
                self.bytes -= row.bytes();
            } else {
                self.clock.push_back((version, address));
            }
        }
    }
}

impl Rows {
    /// Whether each cached block either has the same range as `block`, or lies outside that range.
    fn is_compatible(&self, block: &Block) -> bool {
        let end = block.high().map_or(Bound::Unbounded, Bound::Excluded);
        let last = self.blocks.range::<[u8], _>((Bound::Unbounded, end)).next_back();
        last.is_none_or(|(low, Slot { row, .. })| {
            !row.reaches(&block.low) || (*low == block.low && row.high() == block.high())
        })
    }
}

impl<T: ?Sized> Slot<T> {
    const fn new(row: Arc<T>) -> Self {
        Self { row, is_referenced: Cell::new(true) }
    }

    fn reference(&self) -> Arc<T> {
        self.is_referenced.set(true);
        Arc::clone(&self.row)
    }
}

/// Adds a row, and returns whether it is new. A row that was read twice keeps its first copy, whose
/// bytes the cache has counted.
fn insert_new<K: Ord, T: ?Sized>(slots: &mut BTreeMap<K, Slot<T>>, key: K, row: Arc<T>) -> bool {
    let len = slots.len();
    slots.entry(key).or_insert_with(|| Slot::new(row)).is_referenced.set(true);
    slots.len() > len
}

/// Removes a row, unless it was referenced since the last call.
fn take_unreferenced<K: Ord, T: ?Sized>(
    slots: &mut BTreeMap<K, Slot<T>>,
    key: &K,
) -> Option<Arc<T>> {
    if slots.get(key)?.is_referenced.replace(false) {
        return None;
    }
    slots.remove(key).map(|slot| slot.row)
}
