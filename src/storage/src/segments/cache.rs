//! A shard's caches for the contents of segment files. There is one cache each for directories,
//! bitmaps, the records of batches, and their bodies.
//!
//! Each cache evicts its least recently used entries, but that alone could starve a reader. One
//! read may need a segment's bitmap, its directory and a batch, which are loaded one after the
//! other, in different turns of the event loop. If the bitmap were evicted while the batch is
//! loading, the retry would start over, possibly for ever.
//!
//! So an entry that was used since the oldest load in flight began is protected, even if the cache
//! exceeds its budget. The protection lasts three turns longer than the load, to give the reader
//! time for its retry. At twice the budget, only entries from the last three turns are still
//! protected.

use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use foldhash::fast::FixedState;
use hashlink::{LinkedHashMap, LruCache};
use roaring::RoaringTreemap;

use super::batch::{Bodies, Records};
use super::directory::{Directory, Entry};
use super::load::Run;
use super::reader::Loaded;
use super::segment::{Part, Segment};
use crate::PartitionId;

/// A segment's key, and an offset in its file.
pub(super) type Key = (u64, u64);

/// The records of a batch, and its bodies. The bodies may be missing if the reader did not ask for
/// them. They are always missing for the batch that is still being filled, whose bodies the reader
/// finds in `SegmentList::open`.
pub(super) type CachedBatch = (Arc<Records>, Option<Arc<Bodies>>);

pub(super) struct Caches {
    pub(super) directories: Cache<Directory>,
    pub(super) bitmaps: Cache<RoaringTreemap>,
    pub(super) records: Cache<Records>,
    pub(super) bodies: Cache<Bodies>,
    /// The batch that was used last in this turn, with its segment's key. The next read is likely
    /// to need it too, and it may be in no cache.
    pub(super) recent: Option<(u64, CachedBatch)>,
    /// The read-ahead state of each sequential reader, by its partition and the last sequence of
    /// the batch that it is reading.
    pub(super) runs: LruCache<(PartitionId, u64), Run, FixedState>,
    /// The loads in flight, with the turn in which they began.
    pins: VecDeque<(u64, Weak<()>)>,
    /// For each of the last few turns, oldest first: the turn in which the oldest load then in
    /// flight had begun, or that turn itself if there was no load. Entries that were used in or
    /// after turn `floors[0]` are protected.
    floors: [u64; GRACE_TURNS],
}

/// Protects the entries that are in use from eviction, until it is dropped.
pub(super) struct CachePin(#[expect(dead_code, reason = "only its lifetime matters")] Rc<()>);

pub(super) struct Cache<T> {
    slots: LinkedHashMap<Key, Slot<T>, FixedState>,
    weigh: fn(&T) -> usize,
    bytes: u64,
    budget: u64,
    turn: u64,
}

struct Slot<T> {
    value: Arc<T>,
    bytes: u64,
    /// The turn in which the entry was last used.
    used: u64,
}

impl Caches {
    pub(super) fn new(budget: u64) -> Self {
        let mut caches = Self {
            directories: Cache::new(|directory| directory.capacity() * size_of::<Entry>()),
            bitmaps: Cache::new(RoaringTreemap::serialized_size),
            records: Cache::new(Records::heap_bytes),
            bodies: Cache::new(|bodies| bodies.capacity),
            recent: None,
            runs: LruCache::with_hasher(RUNS_MAX, FixedState::default()),
            pins: VecDeque::new(),
            floors: [0; GRACE_TURNS],
        };
        caches.set_budget(budget);
        caches
    }

    /// The end of the turn evicts what exceeds a new budget.
    pub(super) const fn set_budget(&mut self, budget: u64) {
        self.directories.budget = budget / 4;
        self.bitmaps.budget = budget / 4;
        self.records.budget = budget / 2;
        self.bodies.budget = budget;
    }

    /// Marks the start of a load. The caller keeps the pin until the load has completed.
    pub(super) fn pin(&mut self) -> CachePin {
        let pin = Rc::new(());
        self.pins.push_back((self.records.turn, Rc::downgrade(&pin)));
        CachePin(pin)
    }

    pub(super) fn insert_batch(&mut self, key: u64, Loaded { offset, records, bodies }: Loaded) {
        self.records.insert((key, offset), Arc::new(records));
        if let Some(bodies) = bodies {
            self.bodies.insert((key, offset), Arc::new(bodies));
        }
    }

    /// A batch, if its records are cached, and also its bodies if those are wanted.
    pub(super) fn batch(&mut self, key: Key, wants_bodies: bool) -> Option<CachedBatch> {
        let records = self.records.get(key)?;
        let bodies = if wants_bodies { Some(self.bodies.get(key)?) } else { None };
        Some((records, bodies))
    }

    /// Caches a batch unless that would exceed the hard limit, twice the budget. No reader may
    /// depend on finding it there.
    pub(super) fn offer_batch(&mut self, key: Key, (records, bodies): CachedBatch) {
        self.records.offer(key, records);
        if let Some(bodies) = bodies {
            self.bodies.offer(key, bodies);
        }
    }

    /// Whether the [recent](Self::recent) batch is of this segment and has what is wanted.
    pub(super) fn is_recent(&self, key: u64, seq: u64, wants_bodies: bool) -> bool {
        self.recent.as_ref().is_some_and(|(recent, (records, bodies))| {
            *recent == key
                && (bodies.is_some() || !wants_bodies)
                && records.spans(seq)
                && records.find(seq).is_some()
        })
    }

    /// Evicts the directory and the batches of a segment that was dropped. If the directory is not
    /// in memory, we cannot find the batches, and leave them to age out.
    pub(super) fn forget(&mut self, segment: &Segment) {
        let directory = match &segment.directory {
            Part::Resident(directory) => Some(directory.clone()),
            Part::Stored(extent) => self.directories.remove((segment.key, extent.offset)),
        };
        for entry in directory.iter().flat_map(|entries| entries.iter()) {
            self.records.remove((segment.key, entry.offset));
            self.bodies.remove((segment.key, entry.offset));
        }
    }

    pub(super) fn end_turn(&mut self) {
        self.recent = None;
        while self.pins.front().is_some_and(|(_, pin)| pin.strong_count() == 0) {
            self.pins.pop_front();
        }
        self.floors.rotate_left(1);
        self.floors[GRACE_TURNS - 1] =
            self.pins.front().map_or(self.records.turn, |&(turn, _)| turn);
        let floor = self.floors[0];
        self.directories.end_turn(floor);
        self.bitmaps.end_turn(floor);
        self.records.end_turn(floor);
        self.bodies.end_turn(floor);
    }

    /// Evicts down to the hard limit, twice the budget, even entries that were used in this turn. A
    /// single turn can read a great deal during recovery.
    pub(super) fn shrink(&mut self) {
        self.directories.shrink(u64::MAX);
        self.bitmaps.shrink(u64::MAX);
        self.records.shrink(u64::MAX);
        self.bodies.shrink(u64::MAX);
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.directories.bytes + self.bitmaps.bytes + self.records.bytes + self.bodies.bytes
    }
}

impl<T> Cache<T> {
    fn new(weigh: fn(&T) -> usize) -> Self {
        let slots = LinkedHashMap::with_hasher(FixedState::default());
        Self { slots, weigh, bytes: 0, budget: 0, turn: 0 }
    }

    pub(super) fn get(&mut self, key: Key) -> Option<Arc<T>> {
        let slot = self.slots.to_back(&key)?;
        slot.used = self.turn;
        Some(slot.value.clone())
    }

    pub(super) fn contains(&self, key: Key) -> bool {
        self.slots.contains_key(&key)
    }

    pub(super) fn insert(&mut self, key: Key, value: Arc<T>) {
        let bytes = ((self.weigh)(&value) + SLOT_BYTES) as u64;
        let replaced = self.slots.insert(key, Slot { value, bytes, used: self.turn });
        self.bytes = self.bytes + bytes - replaced.map_or(0, |slot| slot.bytes);
    }

    /// Inserts a value that no reader waits for, unless that would exceed the hard limit.
    pub(super) fn offer(&mut self, key: Key, value: Arc<T>) {
        if self.bytes + (self.weigh)(&value) as u64 <= self.limit() {
            self.insert(key, value);
        }
    }

    fn remove(&mut self, key: Key) -> Option<Arc<T>> {
        let slot = self.slots.remove(&key)?;
        self.bytes -= slot.bytes;
        Some(slot.value)
    }

    /// Evicts down to the budget, sparing entries used in or after turn `floor`. Then evicts down
    /// to the hard limit, sparing only the entries of the last few turns.
    fn end_turn(&mut self, floor: u64) {
        self.evict(self.budget, floor);
        self.shrink(self.turn.saturating_sub(GRACE_TURNS as u64));
        self.turn += 1;
    }

    fn shrink(&mut self, used_before: u64) {
        self.evict(self.limit(), used_before);
    }

    fn evict(&mut self, bytes_max: u64, used_before: u64) {
        while self.bytes > bytes_max
            && self.slots.front().is_some_and(|(_, slot)| slot.used < used_before)
        {
            self.bytes -= self.slots.pop_front().map_or(0, |(_, slot)| slot.bytes);
        }
    }

    /// The hard limit in bytes. Beyond it, only entries used in the last few turns are protected.
    const fn limit(&self) -> u64 {
        self.budget * 2
    }
}

/// The turns that a reader has to retry after its load has completed.
const GRACE_TURNS: usize = 3;
/// The overhead of an entry.
const SLOT_BYTES: usize = 160;
const RUNS_MAX: usize = 1024;
