//! The changes that one layer of a subject index holds in memory: for each subject, a `Delta` with
//! the sequences that were added and removed.
//!
//! A subject index maps each subject to the sequences of its messages. It is on disk as of the last
//! checkpoint, and later changes collect in layers on top of that.

use std::collections::BTreeMap;
use std::collections::btree_map;
use std::hash::BuildHasher;
use std::ops::Bound;

use foldhash::fast::FixedState;
use ringmesh_base::slot_index::SlotIndex;
use slab::Slab;

use super::footprints::Footprints;
use super::key::Key;
use super::overlay::Delta;

/// A map from subjects to their deltas. Scans and checkpoints need the subjects in order, so there
/// is a B-tree. Every key-value get and put looks up a single subject, so there is a hash table
/// too. Both refer to an entry by its *slot* in `entries`.
#[derive(Debug)]
pub(super) struct Deltas {
    entries: Slab<Entry>,
    by_hash: SlotIndex<u32>,
    in_order: BTreeMap<Key, u32>,
    hasher: FixedState,
    /// The sizes of the added messages, with which they can later be removed without being read.
    pub(super) footprints: Footprints,
}

#[derive(Debug)]
struct Entry {
    subject: Key,
    delta: Delta,
}

/// An iterator in byte order.
pub(super) struct Iter<'a> {
    slots: btree_map::Range<'a, Key, u32>,
    entries: &'a Slab<Entry>,
}

impl Deltas {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            entries: Slab::new(),
            by_hash: SlotIndex::default(),
            in_order: BTreeMap::new(),
            hasher: FixedState::with_seed(seed),
            footprints: Footprints::default(),
        }
    }

    /// The estimated memory of an entry, in tables that are two thirds full.
    pub(super) fn entry_bytes(subject: &Key) -> usize {
        (size_of::<Entry>() + size_of::<Key>() + 16) * 3 / 2 + 2 * subject.heap_bytes()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn get(&self, subject: &[u8]) -> Option<&Delta> {
        self.slot(subject).map(|slot| &self.entries[slot].delta)
    }

    pub(super) fn get_mut(&mut self, subject: &[u8]) -> Option<&mut Delta> {
        self.slot(subject).map(|slot| &mut self.entries[slot].delta)
    }

    /// The delta in a [slot](Self::slot).
    pub(super) fn at(&self, slot: usize) -> &Delta {
        &self.entries[slot].delta
    }

    pub(super) fn at_mut(&mut self, slot: usize) -> &mut Delta {
        &mut self.entries[slot].delta
    }

    /// Adds a subject that is not present, and returns its slot.
    pub(super) fn insert(&mut self, subject: Key, delta: Delta) -> usize {
        let hash = self.hash(&subject);
        let slot = self.entries.insert(Entry { subject: subject.clone(), delta });
        let slot = u32::try_from(slot).expect("a layer has fewer than four billion subjects");
        self.by_hash.insert(hash, slot);
        self.in_order.insert(subject, slot);
        slot as usize
    }

    pub(super) fn remove(&mut self, subject: &[u8]) -> Option<Key> {
        let slot = self.in_order.remove(subject)?;
        let was_hashed = self.by_hash.remove(self.hash(subject), slot);
        assert!(was_hashed, "every entry is hashed");
        Some(self.entries.remove(slot as usize).subject)
    }

    /// The subjects at or after `from`.
    pub(super) fn iter_from(&self, from: &[u8]) -> Iter<'_> {
        let slots = self.in_order.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        Iter { slots, entries: &self.entries }
    }

    /// The place of a subject, which stays the same until the subject is removed.
    pub(super) fn slot(&self, subject: &[u8]) -> Option<usize> {
        let matches = |slot: u32| *self.entries[slot as usize].subject == *subject;
        self.by_hash.find(self.hash(subject), matches).map(|slot| slot as usize)
    }

    fn hash(&self, subject: &[u8]) -> u32 {
        (self.hasher.hash_one(subject) >> 32) as u32
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a [u8], &'a Delta);

    fn next(&mut self) -> Option<Self::Item> {
        self.slots.next().map(|(subject, slot)| (&**subject, &self.entries[*slot as usize].delta))
    }
}
