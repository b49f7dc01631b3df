//! Aggregated interest: subscriber counts per [`InterestKey`].
//!
//! Other shards and servers need not hear of every subscription. They learn only whether a subject
//! has subscribers, and how many members a queue group has. For example, if three clients subscribe
//! to `orders`, only the first SUB and the last UNSUB are announced. If they subscribe in a queue
//! group, every change of the count is announced, so that the others can weight their choice.
//!
//! Invariant: an entry exists exactly while its count is non-zero.

use std::ops::Range;

use foldhash::quality::FixedState;
use ringmesh_base::ids::InterestSlot;
use ringmesh_base::slot_index::{SlotIndex, hash_of};

use super::{AsKey, InterestKey};
use crate::sublist::SharedKey;

/// A table of subscriber counts.
pub struct LocalInterest {
    /// Entries by their keys.
    table: SlotIndex<InterestSlot>,
    /// Indices are stable, so that an iteration can resume in a later turn of the event loop.
    entries: Vec<Option<Entry>>,
    free: Vec<InterestSlot>,
    hasher: FixedState,
}

struct Entry {
    key: SharedKey,
    sum: Sum,
}

/// The subscriber counts of one key, in two parts.
///
/// Where the line between the parts runs depends on the table. For clients, it is between this
/// shard and the other shards. For leaf nodes, it is between this server and the servers behind its
/// routes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sum {
    /// Subscribers on this shard, or on this server.
    pub own: u32,
    /// Subscribers on other shards, or on other servers.
    pub others: u32,
}

/// Which part of a sum changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// [`Sum::own`].
    Own,
    /// [`Sum::others`].
    Others,
}

impl Sum {
    /// The total of both parts.
    #[must_use]
    pub const fn all(self) -> u32 {
        self.own.saturating_add(self.others)
    }
}

impl Entry {
    fn key(&self) -> InterestKey<'_> {
        self.key.key()
    }
}

impl LocalInterest {
    /// An empty table.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let table = SlotIndex::default();
        let entries = Vec::new();
        let free = Vec::new();
        Self { table, entries, free, hasher: FixedState::with_seed(seed) }
    }

    /// Adds `change` subscribers, or removes them if it is negative. Returns the sums before and
    /// after.
    pub fn change(&mut self, part: Part, key: impl AsKey, change: i32) -> (Sum, Sum) {
        let (_, before, after) = self.change_in_slot(part, key, change);
        (before, after)
    }

    /// Like [`change`](Self::change), and also returns the slot that the entry has or had.
    pub fn change_in_slot(
        &mut self,
        part: Part,
        key: impl AsKey,
        change: i32,
    ) -> (usize, Sum, Sum) {
        let slot = self.slot(key);
        let entry = self.entries[slot.index()].as_mut().expect("the slot is occupied");
        let sum = &mut entry.sum;
        let before = *sum;
        let changed = match part {
            Part::Own => &mut sum.own,
            Part::Others => &mut sum.others,
        };
        *changed = changed.saturating_add_signed(change);
        let after = *sum;
        if after == Sum::default() {
            self.remove(slot);
        }
        (slot.index(), before, after)
    }

    /// The current counts of a key.
    #[must_use]
    pub fn sum(&self, key: InterestKey<'_>) -> Sum {
        let found = self.find(self.hash(key), key);
        found
            .and_then(|slot| self.entries[slot.index()].as_ref())
            .map_or_else(Sum::default, |entry| entry.sum)
    }

    fn find(&self, hash: u32, key: InterestKey<'_>) -> Option<InterestSlot> {
        let entry = |slot: InterestSlot| self.entries[slot.index()].as_ref();
        self.table.find(hash, |slot| entry(slot).is_some_and(|entry| entry.key() == key))
    }

    /// The slot of an entry, which is inserted if missing.
    fn slot(&mut self, key: impl AsKey) -> InterestSlot {
        let hash = self.hash(key.as_key());
        if let Some(slot) = self.find(hash, key.as_key()) {
            return slot;
        }
        let slot = self.free.pop().unwrap_or_else(|| InterestSlot::at(self.entries.len()));
        self.table.insert(hash, slot);
        let entry = Some(Entry { key: key.share(), sum: Sum::default() });
        match self.entries.get_mut(slot.index()) {
            Some(vacant) => *vacant = entry,
            None => self.entries.push(entry),
        }
        slot
    }

    fn hash(&self, key: InterestKey<'_>) -> u32 {
        hash_of(&self.hasher, key)
    }

    fn remove(&mut self, slot: InterestSlot) {
        let Some(entry) = self.entries[slot.index()].take() else { return };
        self.table.remove(self.hash(entry.key()), slot);
        self.free.push(slot);
        if self.table.is_empty() {
            // Release the capacity.
            self.table = SlotIndex::default();
            self.entries = Vec::new();
            self.free = Vec::new();
        }
    }

    /// The number of slots, including vacant ones.
    #[must_use]
    pub const fn slots(&self) -> usize {
        self.entries.len()
    }

    /// The entries in a range of slots.
    pub fn range(&self, slots: Range<usize>) -> impl Iterator<Item = (InterestKey<'_>, Sum)> {
        let entries = self.entries.get(slots).unwrap_or_default().iter().flatten();
        entries.map(|entry| (entry.key(), entry.sum))
    }

    /// The keys in a range of slots that have [own](Sum::own) subscribers, each with its slot.
    pub fn own_keys(&self, slots: Range<usize>) -> impl Iterator<Item = (usize, &SharedKey)> {
        slots.filter_map(|slot| {
            let entry = self.entries.get(slot)?.as_ref()?;
            (entry.sum.own > 0).then_some((slot, &entry.key))
        })
    }

    /// All entries.
    pub fn iter(&self) -> impl Iterator<Item = (InterestKey<'_>, Sum)> {
        self.range(0..self.slots())
    }

    /// The number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether there is no interest.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }
}

/// Whether a change must be propagated: any change for a queue group, otherwise only to or from
/// zero.
#[must_use]
pub const fn must_announce(key: &InterestKey<'_>, before: u32, after: u32) -> bool {
    if key.queue.is_some() { before != after } else { (before == 0) != (after == 0) }
}

#[cfg(test)]
mod tests {
    use ringmesh_base::ids::AccountId;
    use ringmesh_base::subject::valid;

    use super::*;

    #[test]
    fn counts_accumulate_and_empty_entries_are_removed() {
        let mut table = LocalInterest::new(7);
        let key =
            InterestKey { account: AccountId::GLOBAL, subject: valid::filter(b"a"), queue: None };
        let sum = |own, others| Sum { own, others };
        assert_eq!(table.change(Part::Own, key, 1), (sum(0, 0), sum(1, 0)));
        assert_eq!(table.change(Part::Others, key, 2), (sum(1, 0), sum(1, 2)));
        assert_eq!(table.iter().map(|(_, sum)| sum.all()).collect::<Vec<_>>(), [3]);
        assert_eq!(table.change(Part::Own, key, -1), (sum(1, 2), sum(0, 2)));
        assert_eq!(table.change(Part::Others, key, -2), (sum(0, 2), sum(0, 0)));
        assert!(table.is_empty());
    }

    #[test]
    fn plain_interest_is_announced_once_and_queue_weights_on_every_change() {
        let key =
            |queue| InterestKey { account: AccountId::GLOBAL, subject: valid::filter(b"a"), queue };
        assert!(must_announce(&key(None), 0, 1) && !must_announce(&key(None), 1, 2));
        assert!(
            must_announce(&key(Some(valid::name(b"q"))), 1, 2)
                && !must_announce(&key(Some(valid::name(b"q"))), 2, 2)
        );
    }
}
