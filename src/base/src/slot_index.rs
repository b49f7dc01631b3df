//! A hash index that grows without a long pause.
//!
//! The index maps the hash of a key to a slot in a table that the caller owns. An ordinary hash
//! table rehashes all its entries when it grows. With a million entries that takes tens of
//! milliseconds, during which the shard serves no client.
//!
//! Above 16,384 entries, this index therefore splits into 64 tables that grow independently, so one
//! insert rehashes at most about a 64th of the entries. Each hash is stored with its slot, so
//! rehashing never reads the caller's keys.

use std::hash::{BuildHasher, Hash};

use hashbrown::HashTable;

/// Maps key hashes to slots. The caller stores and compares the keys.
#[derive(Debug)]
pub struct SlotIndex<S> {
    /// All entries, until the index is partitioned.
    small: HashTable<Entry<S>>,
    /// Empty, or [`PARTITIONS`] tables.
    partitions: Vec<HashTable<Entry<S>>>,
    len: usize,
}

#[derive(Clone, Copy, Debug)]
struct Entry<S> {
    hash: u32,
    slot: S,
}

/// The number of tables in a partitioned index.
const PARTITIONS: usize = 64;
/// The index is partitioned when it grows beyond this size.
const SMALL_MAX: usize = 1 << 14;
/// The partition is selected by the hash bits from here up. Lower bits select the bucket, and the
/// top seven are hashbrown's tag.
const PARTITION_SHIFT: u32 = 19;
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

impl<S> Default for SlotIndex<S> {
    fn default() -> Self {
        Self { small: HashTable::new(), partitions: Vec::new(), len: 0 }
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
        if self.len == SMALL_MAX && self.partitions.is_empty() {
            self.partitions.resize_with(PARTITIONS, HashTable::new);
            for entry in std::mem::take(&mut self.small) {
                self.table_mut(entry.hash).insert_unique(entry.spread(), entry, Entry::spread);
            }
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
        if self.len == 0 {
            self.partitions = Vec::new();
        }
        true
    }

    /// Removes and returns the slots that match `predicate`.
    pub fn take(&mut self, mut predicate: impl FnMut(S) -> bool) -> Vec<S> {
        let mut taken = Vec::new();
        for table in self.partitions.iter_mut().chain([&mut self.small]) {
            taken.extend(table.extract_if(|entry| predicate(entry.slot)).map(|entry| entry.slot));
        }
        self.len -= taken.len();
        taken
    }

    /// All slots, in no order.
    pub fn iter(&self) -> impl Iterator<Item = S> {
        self.partitions.iter().chain([&self.small]).flatten().map(|entry| entry.slot)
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
        self.partitions.iter().chain([&self.small]).map(HashTable::allocation_size).sum()
    }

    #[inline]
    fn table(&self, hash: u32) -> &HashTable<Entry<S>> {
        self.partitions.get(partition(hash)).unwrap_or(&self.small)
    }

    fn table_mut(&mut self, hash: u32) -> &mut HashTable<Entry<S>> {
        self.partitions.get_mut(partition(hash)).unwrap_or(&mut self.small)
    }
}

const fn partition(hash: u32) -> usize {
    (hash >> PARTITION_SHIFT) as usize % PARTITIONS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pairs of slots collide.
    fn hash(slot: u32) -> u32 {
        (slot / 2).wrapping_mul(0x9e37_79b9)
    }

    #[test]
    fn lookups_survive_partitioning() {
        let mut index = SlotIndex::default();
        let many = u32::try_from(SMALL_MAX * 8).unwrap();
        for slot in 0..many {
            index.insert(hash(slot), slot);
            assert_eq!(index.find(hash(slot), |other| other == slot), Some(slot));
        }
        assert!((0..many).all(|slot| index.find(hash(slot), |other| other == slot) == Some(slot)));
        assert_eq!(index.find(hash(many), |other| other == many), None);
        let mut all: Vec<u32> = index.iter().collect();
        all.sort_unstable();
        assert!(all.into_iter().eq(0..many));
    }

    #[test]
    #[ignore = "slow"]
    fn growth_moves_a_bounded_number_of_entries() {
        let mut index = SlotIndex::default();
        let many = u32::try_from(SMALL_MAX * 16).unwrap();
        let capacities = |index: &SlotIndex<u32>| -> Vec<usize> {
            index.partitions.iter().chain([&index.small]).map(HashTable::capacity).collect()
        };
        for slot in 0..many {
            let before = capacities(&index);
            index.insert(hash(slot), slot);
            if before.len() == PARTITIONS + 1 {
                let grown = before.iter().zip(capacities(&index)).filter(|(a, b)| **a != *b);
                let moved: usize = grown.map(|(before, _)| *before).sum();
                assert!(moved <= SMALL_MAX, "{moved} entries moved at once");
            }
        }
    }

    #[test]
    fn removal_releases_memory() {
        let mut index = SlotIndex::default();
        let many = u32::try_from(SMALL_MAX * 4).unwrap();
        (0..many).for_each(|slot| index.insert(hash(slot), slot));
        assert!(index.heap_bytes() > SMALL_MAX * 4 * size_of::<Entry<u32>>());
        let odd = index.take(|slot| slot % 2 == 1);
        assert_eq!((odd.len(), index.len()), (SMALL_MAX * 2, SMALL_MAX * 2));
        assert!((0..many).all(|slot| index.remove(hash(slot), slot) == (slot % 2 == 0)));
        assert!(index.is_empty());
        assert!(index.heap_bytes() < SMALL_MAX, "{} bytes are left", index.heap_bytes());
    }
}
