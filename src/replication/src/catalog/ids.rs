//! Allocates the ids of groups, replicas and partitions, and remembers which it has allocated.
//!
//! A server that comes back may have a partition that no assignment mentions. If the catalog has
//! allocated that id, the stream was deleted or moved, and the partition can go. If it has not, the
//! catalog has lost entries, and the partition may be the only copy of a stream. Remembering the
//! allocated ids thus replaces a tombstone for every deleted stream.
//!
//! One counter would not be enough. If the catalog is rolled back from 20 to 15, it issues 16 to 20
//! again. It would then conclude that the old partitions with those ids belong to deleted streams.
//! A catalog cannot tell that it was rolled back, so every metadata leader starts a new *series*
//! with a random tag:
//!
//! ```text
//! id = tag of the series (32 bits) | counter (16 bits) | slot (16 bits), which selects the shard
//! ```

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The ids that the catalog has allocated, as the last counter of each series.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ids {
    /// Ordered by when an assignment was last seen to mention one of their ids, oldest first. New
    /// ids come from the last series.
    series: Vec<Series>,
    /// Ids that the catalog had forgotten, and whose partitions an operator has restored.
    adopted: Vec<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Series {
    tag: u32,
    /// The counter of the last id.
    last: u16,
    /// Whether the catalog has been rescued since the series began.
    predates_rescue: bool,
}

impl Ids {
    /// Starts a new series. `in_use` are the ids that assignments still mention. Of the series
    /// without such an id, only the newest 256 are remembered.
    pub(crate) fn start_series(
        &mut self,
        rng: &mut fastrand::Rng,
        in_use: impl Iterator<Item = u64>,
    ) {
        let live: BTreeSet<_> = in_use.map(tag_of).collect();
        self.series.sort_by_key(|series| live.contains(&series.tag));
        let unused = self.series.partition_point(|series| !live.contains(&series.tag));
        self.series.drain(..unused.saturating_sub(UNUSED_SERIES_MAX));
        let is_free = |tag: &u32| self.series.iter().all(|series| series.tag != *tag);
        let tag = std::iter::repeat_with(|| rng.u32(TAG_MIN..)).find(is_free);
        let tag = tag.expect("the draws never end");
        self.series.push(Series { tag, last: 0, predates_rescue: false });
    }

    /// The next id of the last series; `None` if that is used up.
    pub(crate) fn allocate(&mut self, slot: u16) -> Option<u64> {
        let series = self.series.last_mut()?;
        series.last = series.last.checked_add(1)?;
        Some(u64::from(series.tag) << 32 | u64::from(series.last) << 16 | u64::from(slot))
    }

    /// Makes an id count as allocated, so that its partition is deleted with its group.
    pub(crate) fn adopt(&mut self, id: u64) {
        if !self.is_allocated(id) {
            self.adopted.push(id);
        }
    }

    /// Records that the catalog was rescued from one replica. For any id allocated so far, the
    /// catalog may have lost the latest changes to the assignment.
    pub(crate) fn on_rescue(&mut self) {
        self.series.iter_mut().for_each(|series| series.predates_rescue = true);
    }

    pub(crate) fn is_allocated(&self, id: u64) -> bool {
        self.series_of(id).is_some() || self.adopted.contains(&id)
    }

    /// Whether the catalog has allocated `id`, and has not been rescued since.
    pub(crate) fn is_current(&self, id: u64) -> bool {
        self.series_of(id).is_some_and(|series| !series.predates_rescue)
    }

    fn series_of(&self, id: u64) -> Option<&Series> {
        let counter = id >> 16 & u64::from(u16::MAX);
        let has_id =
            |series: &&Series| series.tag == tag_of(id) && counter <= u64::from(series.last);
        self.series.iter().rfind(has_id)
    }
}

fn tag_of(id: u64) -> u32 {
    u32::try_from(id >> 32).expect("32 bits")
}

/// Whether the catalog manages the partition. The others hold a node's identity and its metadata.
pub(crate) fn is_managed(partition: u64) -> bool {
    tag_of(partition) >= TAG_MIN
}

/// The shard that hosts a partition.
pub(crate) fn shard_of(partition: u64, shards: u32) -> u32 {
    u32::try_from(ringmesh_storage::PartitionId(partition).shard(shards.max(1) as usize))
        .expect("16 bits")
}

/// Lower tags are reserved for partitions that the catalog does not manage.
const TAG_MIN: u32 = 1 << 16;
/// How many series are remembered although all their partitions have been removed.
///
/// A server that was away for more changes of the metadata leader may return with a partition of a
/// forgotten series. It then keeps and reports that partition instead of deleting it.
const UNUSED_SERIES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn next_leader(ids: &mut Ids, seed: u64, in_use: &[u64]) -> u64 {
        ids.start_series(&mut fastrand::Rng::with_seed(seed), in_use.iter().copied());
        ids.allocate(0).unwrap()
    }

    #[test]
    fn a_series_is_remembered_while_it_is_in_use_and_long_afterwards() {
        let mut ids = Ids::default();
        let first = next_leader(&mut ids, 0, &[]);
        let removed = next_leader(&mut ids, 1, &[first]);
        (2..1000).for_each(|seed| _ = next_leader(&mut ids, seed, &[first]));
        assert!(ids.is_current(first) && !ids.is_allocated(removed));
        assert_eq!(ids.series.len(), UNUSED_SERIES_MAX + 2);
        (1000..1200).for_each(|seed| _ = next_leader(&mut ids, seed, &[]));
        assert!(ids.is_allocated(first));
    }

    #[test]
    fn a_series_ends_before_its_counter_wraps() {
        let mut ids = Ids::default();
        let first = next_leader(&mut ids, 0, &[]);
        let last = std::iter::from_fn(|| ids.allocate(u16::MAX)).last().unwrap();
        assert_eq!(last, first | u64::from(u32::MAX));
        assert!(is_managed(first) && ids.is_allocated(last));
    }
}
