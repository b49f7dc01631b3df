//! A hash index that grows without a long pause.
//!
//! The index maps the hash of a key to a slot in a table that the caller owns. An ordinary hash
//! table rehashes all its entries when it grows. With a million entries that takes tens of
//! milliseconds, during which the shard serves no client.
//!
//! This index is therefore a list of small tables, and grows by *linear hashing*: for every 6,144
//! entries that it gains, it splits one table in two. With four tables, two bits of a hash select
//! the table. The fifth table takes the entries of table 0 whose third bit is set, the sixth table
//! takes such entries from table 1, and so on. Shrinking undoes the splits in reverse order. However
//! large the index is, no call moves more than about 12,000 entries.
//!
//! Each hash is stored with its slot, so moving an entry never reads the caller's keys.

use std::hash::{BuildHasher, Hash};

use hashbrown::HashTable;

/// Maps key hashes to slots. The caller stores and compares the keys.
#[derive(Debug)]
pub struct SlotIndex<S> {
    /// Table 0. Most indexes have no other, and are spared an indirection.
    first: HashTable<Entry<S>>,
    /// The tables from number 1 on.
    others: Vec<HashTable<Entry<S>>>,
    len: usize,
}

/// Builds a large [`SlotIndex`] in steps.
///
/// Inserting millions of slots in their own order misses the CPU's caches every time. The builder
/// first sorts the slots by table, and then fills one table after the other, which is several times
/// faster.
#[derive(Debug)]
pub struct Builder<S> {
    index: SlotIndex<S>,
    /// For each table, the entries that it has yet to get.
    queued: Vec<Vec<Entry<S>>>,
}

#[derive(Clone, Copy, Debug)]
struct Entry<S> {
    hash: u32,
    slot: S,
}

/// The average number of entries per table at which a table is split. The table that is split next
/// has up to twice as many.
const SPLIT_LEN: usize = 6144;
/// The average number of entries per table below which two tables are merged.
const MERGE_LEN: usize = SPLIT_LEN / 4;
/// The table is selected by the hash bits from here up. Lower bits select the bucket.
const TABLE_SHIFT: u32 = 14;
/// The most slots that one call of [`Builder::fill_some`] handles.
const FILLED_PER_CALL: usize = 2048;
/// Tables up to this capacity are never shrunk.
const CAPACITY_KEPT: usize = 1024;

impl<S> Entry<S> {
    fn spread(&self) -> u64 {
        spread(self.hash)
    }
}

/// The 32-bit hash of `key`.
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "a truncated hash is sufficient")]
pub fn hash_of(hasher: &impl BuildHasher, key: impl Hash) -> u32 {
    hasher.hash_one(key) as u32
}

/// Widens a hash for hashbrown, which takes the bucket from the low bits and the tag from the top.
#[must_use]
pub fn spread(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

impl<S: Copy + PartialEq> Builder<S> {
    /// A builder for about `len` slots.
    #[must_use]
    pub fn new(len: usize) -> Self {
        let others = vec![HashTable::new(); len / SPLIT_LEN];
        let queued = vec![Vec::new(); others.len() + 1];
        Self { index: SlotIndex { others, ..SlotIndex::default() }, queued }
    }

    /// Queues a slot. All slots must be queued before the first call of `fill_some`.
    #[inline]
    pub fn push(&mut self, hash: u32, slot: S) {
        self.queued[self.index.number_of(hash)].push(Entry { hash, slot });
    }

    /// Indexes up to 2,048 queued slots, and returns the index once it has them all. Of the slots
    /// that have the same key, it keeps the slot that was queued last.
    pub fn fill_some(&mut self, have_same_key: impl Fn(S, S) -> bool) -> Option<SlotIndex<S>> {
        let Self { index, queued } = self;
        let number = queued.len().checked_sub(1).expect("the index is returned only once");
        let entries = &mut queued[number];
        index.numbered_mut(number).reserve(entries.len().min(2 * SPLIT_LEN), Entry::spread);
        for Entry { hash, slot } in std::iter::from_fn(|| entries.pop()).take(FILLED_PER_CALL) {
            if index.find(hash, |later| have_same_key(slot, later)).is_none() {
                index.insert(hash, slot);
            }
        }
        queued.pop_if(|entries| entries.is_empty());
        queued.is_empty().then(|| std::mem::take(index))
    }
}

impl<S> Default for SlotIndex<S> {
    fn default() -> Self {
        Self { first: HashTable::new(), others: Vec::new(), len: 0 }
    }
}

impl<S: Copy + PartialEq> SlotIndex<S> {
    /// Finds the slot with this hash for which `eq` returns true.
    #[inline]
    pub fn find(&self, hash: u32, eq: impl Fn(S) -> bool) -> Option<S> {
        let is_entry = |entry: &Entry<S>| entry.hash == hash && eq(entry.slot);
        self.table(hash).find(spread(hash), is_entry).map(|entry| entry.slot)
    }

    /// All slots with this hash.
    #[inline]
    pub fn find_all(&self, hash: u32) -> impl Iterator<Item = S> {
        let candidates = self.table(hash).iter_hash(spread(hash));
        candidates.filter(move |entry| entry.hash == hash).map(|entry| entry.slot)
    }

    /// Any slot with this hash. For callers that treat the hash itself as the key.
    pub fn find_mut(&mut self, hash: u32) -> Option<&mut S> {
        let found = self.table_mut(hash).find_mut(spread(hash), |entry| entry.hash == hash);
        found.map(|entry| &mut entry.slot)
    }

    /// Adds a slot that is not there yet.
    pub fn insert(&mut self, hash: u32, slot: S) {
        if self.len >= SPLIT_LEN * (self.others.len() + 1) {
            self.split();
        }
        self.table_mut(hash).insert_unique(spread(hash), Entry { hash, slot }, Entry::spread);
        self.len += 1;
    }

    /// Removes a slot and returns whether it was present. Shrinks tables that become sparse.
    pub fn remove(&mut self, hash: u32, slot: S) -> bool {
        let table = self.table_mut(hash);
        let is_entry = |entry: &Entry<S>| entry.hash == hash && entry.slot == slot;
        let Ok(found) = table.find_entry(spread(hash), is_entry) else { return false };
        found.remove();
        if table.capacity() > CAPACITY_KEPT && table.len() < table.capacity() / 8 {
            table.shrink_to(table.len() * 2, Entry::spread);
        }
        self.len -= 1;
        if self.len < MERGE_LEN * (self.others.len() + 1) {
            self.merge();
        }
        true
    }

    /// Takes the index apart, without visiting its entries yet.
    #[must_use]
    pub fn into_slots(self) -> IntoSlots<S> {
        let mut tables = self.others;
        tables.push(self.first);
        IntoSlots { current: Vec::new().into_iter(), tables, len: self.len }
    }

    /// All slots, in no order.
    pub fn iter(&self) -> impl Iterator<Item = S> {
        self.tables().flatten().map(|entry| entry.slot)
    }

    /// The number of slots.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether the index has no slots.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Memory of the tables, in bytes.
    #[must_use]
    pub fn heap_bytes(&self) -> usize {
        self.tables().map(HashTable::allocation_size).sum()
    }

    /// Adds a table, which takes about half of the entries of an existing table.
    #[cold]
    fn split(&mut self) {
        let number = self.others.len() + 1;
        let bit = 1 << number.ilog2();
        let parent = self.numbered_mut(number - bit);
        let mut halves = [(); 2].map(|()| HashTable::with_capacity(parent.len() / 2));
        for entry in std::mem::take(parent) {
            let half = usize::from(table_bits(entry.hash) & bit != 0);
            halves[half].insert_unique(entry.spread(), entry, Entry::spread);
        }
        let [kept, moved] = halves;
        *parent = kept;
        self.others.push(moved);
    }

    /// Undoes the last split, if there was one.
    fn merge(&mut self) {
        let Some(last) = self.others.pop() else { return };
        for entry in last {
            self.table_mut(entry.hash).insert_unique(entry.spread(), entry, Entry::spread);
        }
    }

    fn tables(&self) -> impl Iterator<Item = &HashTable<Entry<S>>> {
        self.others.iter().chain([&self.first])
    }

    /// The number of the table that holds `hash`.
    #[inline]
    fn number_of(&self, hash: u32) -> usize {
        let last = self.others.len();
        let Some(level) = last.checked_ilog2() else { return 0 };
        let number = table_bits(hash) & ((2 << level) - 1);
        // If that table has not been split off yet, its parent still has the entry.
        number - (usize::from(number > last) << level)
    }

    #[inline]
    fn table(&self, hash: u32) -> &HashTable<Entry<S>> {
        self.number_of(hash).checked_sub(1).map_or(&self.first, |index| &self.others[index])
    }

    fn table_mut(&mut self, hash: u32) -> &mut HashTable<Entry<S>> {
        self.numbered_mut(self.number_of(hash))
    }

    fn numbered_mut(&mut self, number: usize) -> &mut HashTable<Entry<S>> {
        number.checked_sub(1).map_or(&mut self.first, |index| &mut self.others[index])
    }
}

const fn table_bits(hash: u32) -> usize {
    (hash >> TABLE_SHIFT) as usize
}

/// The slots of a former [`SlotIndex`], in no order. It frees the tables one by one, so a caller
/// can spread millions of slots over many turns.
#[derive(Debug)]
pub struct IntoSlots<S> {
    current: std::vec::IntoIter<S>,
    tables: Vec<HashTable<Entry<S>>>,
    len: usize,
}

impl<S> From<Vec<S>> for IntoSlots<S> {
    fn from(slots: Vec<S>) -> Self {
        Self { len: slots.len(), current: slots.into_iter(), tables: Vec::new() }
    }
}

impl<S> Iterator for IntoSlots<S> {
    type Item = S;

    fn next(&mut self) -> Option<S> {
        while self.current.as_slice().is_empty() {
            let slots: Vec<S> = self.tables.pop()?.into_iter().map(|entry| entry.slot).collect();
            self.current = slots.into_iter();
        }
        self.len -= 1;
        self.current.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len, Some(self.len))
    }
}

impl<S> ExactSizeIterator for IntoSlots<S> {}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pairs of slots collide.
    fn hash(slot: u32) -> u32 {
        (slot / 2).wrapping_mul(0x9e37_79b9)
    }

    #[test]
    fn lookups_survive_splits() {
        let mut index = SlotIndex::default();
        let many = u32::try_from(SPLIT_LEN * 8).unwrap();
        for slot in 0..many {
            index.insert(hash(slot), slot);
            assert_eq!(index.find(hash(slot), |other| other == slot), Some(slot));
        }
        assert!((0..many).all(|slot| index.find(hash(slot), |other| other == slot) == Some(slot)));
        assert_eq!(index.find(hash(many), |other| other == many), None);
        assert_eq!(index.iter().count(), index.len());
        let mut all: Vec<u32> = index.into_slots().collect();
        all.sort_unstable();
        assert!(all.into_iter().eq(0..many));
    }

    #[test]
    #[ignore = "slow"]
    fn no_table_grows_with_the_index() {
        let mut index = SlotIndex::default();
        for slot in 0..1_000_000 {
            index.insert(hash(slot), slot);
            assert!(index.table(hash(slot)).len() < SPLIT_LEN * 9 / 4);
        }
    }

    #[test]
    fn removal_releases_memory() {
        let mut index = SlotIndex::default();
        let many = u32::try_from(SPLIT_LEN * 4).unwrap();
        (0..many).for_each(|slot| index.insert(hash(slot), slot));
        assert!(index.heap_bytes() > SPLIT_LEN * 4 * size_of::<Entry<u32>>());
        assert!((1..many).step_by(2).all(|slot| index.remove(hash(slot), slot)));
        assert!((0..many).all(|slot| index.remove(hash(slot), slot) == (slot % 2 == 0)));
        assert!(index.is_empty());
        assert!(index.heap_bytes() < 16 << 10, "{} bytes are left", index.heap_bytes());
    }
}
