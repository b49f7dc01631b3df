//! Allocation of group, replica and partition ids.

use serde::{Deserialize, Serialize};

/// Allocates ids, and remembers which were allocated.
///
/// An id is a 16-bit series, a 32-bit counter and a 16-bit slot, which selects the shard. A
/// partition whose id was allocated and that no assignment mentions has been removed by a committed
/// entry, so removals need no tombstones. A catalog that may have lost entries starts a random new
/// series. It thus neither reuses the ids that it has forgotten nor takes them for removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ids {
    /// The last counter of each series. The last series is in use.
    series: Vec<(u16, u32)>,
    /// Forgotten ids whose partitions an operator has restored.
    adopted: Vec<u64>,
}

impl Ids {
    /// Starts a new series. Series 0 is reserved for partitions that the catalog does not manage.
    pub(crate) fn start_series(&mut self, random: u16) {
        let is_free = |tag: &u16| self.series.iter().all(|(used, _)| used != tag);
        let tag = (random.max(1)..=u16::MAX).chain(1..random).find(is_free);
        self.series.push((tag.expect("fewer than 65,535 series"), 0));
    }

    pub(crate) fn allocate(&mut self, slot: u16) -> u64 {
        if self.series.last().is_none_or(|(_, counter)| *counter == u32::MAX) {
            self.start_series(1);
        }
        let (tag, counter) = self.series.last_mut().expect("a series was started");
        *counter += 1;
        u64::from(*tag) << 48 | u64::from(*counter) << 16 | u64::from(slot)
    }

    /// Makes an id count as allocated, so that its partition is deleted with its group.
    pub(crate) fn adopt(&mut self, id: u64) {
        if !self.is_allocated(id) {
            self.adopted.push(id);
        }
    }

    pub(crate) fn is_allocated(&self, id: u64) -> bool {
        let tag = id >> 48;
        let counter = id >> 16 & u64::from(u32::MAX);
        self.series.iter().any(|&(used, last)| u64::from(used) == tag && counter <= u64::from(last))
            || self.adopted.contains(&id)
    }

    /// Makes the ids of `other` count as allocated. The result must not allocate any more.
    pub(crate) fn absorb(&mut self, other: &Self) {
        self.series.extend(&other.series);
        // Of each series, the highest counter stays.
        self.series.sort_unstable_by(|a, b| b.cmp(a));
        self.series.dedup_by_key(|(tag, _)| *tag);
    }

    /// Whether the catalog has lost no entries since it allocated `id`.
    pub(crate) fn is_current(&self, id: u64) -> bool {
        self.series.last().is_some_and(|(tag, _)| u64::from(*tag) == id >> 48)
    }
}

/// Whether the catalog manages the partition. The others hold a node's identity and its metadata.
pub(crate) fn is_managed(partition: u64) -> bool {
    partition >> 48 != 0
}

/// The shard that hosts a partition.
pub(crate) fn shard_of(partition: u64, shards: u32) -> u32 {
    u32::try_from(storage::PartitionId(partition).shard(shards.max(1) as usize)).expect("16 bits")
}
