//! The checkpoint of a large delivery state, divided into pages.
//!
//! A checkpoint of a million pending messages in one value would stall the shard whenever it is
//! written or loaded. So a large state is stored in *pages*. A page is a value of the stream's
//! table with all that the consumer knows about a range of stream sequences, such as 64 pending
//! messages. A checkpoint rewrites only the pages in which something has changed. Pages split and
//! merge by their contents, so a consumer that matches one message in a thousand has full pages
//! too.
//!
//! The pages of one consumer form a [`PageSet`], which counts only while the consumer's [`Summary`]
//! names it. One write therefore makes all pages valid or obsolete, although writing or deleting
//! them takes many turns. If the leader crashes meanwhile, the next leader finds pages that no
//! consumer names, and deletes them.

use std::collections::BTreeSet;
use std::ops::Bound;

use ringmesh_storage::Partition;
use serde::{Deserialize, Serialize};

use super::persist::{Checkpoint, StoredPair, put_checkpoint};
use super::state::AckState;
use crate::codec::{self, InvalidState};
use crate::core::{Core, MESSAGE_VISITS};
use crate::stream::table::{Key, PAGES};

/// The pages of one consumer.
pub(super) struct Pages {
    pub(super) set: PageSet,
    /// The first sequence of each page. A page ends where the next page begins, and the first page
    /// begins at 0.
    starts: BTreeSet<u64>,
    /// Where a new set continues, until all its pages have been written once.
    unwritten_from: Option<u64>,
}

impl Pages {
    /// Begins a new set. The caller must [`write_next`](Self::write_next) until it is complete.
    pub(super) fn create(table: &Partition) -> Self {
        let key = Key::LastPageSet.encode();
        let last = table.value(&key).and_then(|value| codec::decode::<u64>(&value).ok());
        let set = PageSet(last.unwrap_or(0) + 1);
        table.put(&key, &codec::encode(&set));
        Self { set, starts: BTreeSet::new(), unwritten_from: Some(0) }
    }

    /// A stored set. The caller must [`load_next`](Self::load_next) until it is complete.
    pub(super) const fn open(set: PageSet) -> Self {
        Self { set, starts: BTreeSet::new(), unwritten_from: None }
    }

    /// Writes one page of a new set. Returns false if the set was complete already.
    pub(super) fn write_next(&mut self, core: &Core, table: &Partition, state: &AckState) -> bool {
        let Some(start) = self.unwritten_from else { return false };
        self.unwritten_from = self.write(core, table, state, start);
        true
    }

    /// Adds one stored page to `state`. Returns false if all pages were loaded already.
    pub(super) fn load_next(
        &mut self,
        core: &Core,
        table: &Partition,
        state: &mut AckState,
    ) -> Result<bool, InvalidState> {
        let after = self.starts.last().map(|start| self.set.key(*start)).unwrap_or_default();
        let Some((key, value)) = table.values_after(&self.set.prefix(), &after, 1).pop() else {
            return if self.starts.contains(&0) { Ok(false) } else { Err(InvalidState::NoPage) };
        };
        let Some(Key::Page { start, .. }) = Key::decode(&key) else {
            return Err(InvalidState::UnknownKey);
        };
        core.spend_work(2 * value.len());
        state.extend(codec::decode::<Checkpoint>(&value)?.into(), core.clocks());
        self.starts.insert(start);
        Ok(true)
    }

    /// Rewrites the pages of the messages whose state has changed.
    pub(super) fn update(&mut self, core: &Core, table: &Partition, state: &mut AckState) {
        let mut dirty = state.take_dirty();
        dirty.sort_unstable();
        let mut rest = &dirty[..];
        while let Some(seq) = rest.first() {
            let start = self.merge_around(table, state, *seq);
            let end = self.next_start(start);
            // A page that has grown becomes several pages.
            let mut next = Some(start);
            while let Some(start) = next.filter(|_| next != end) {
                next = self.write(core, table, state, start);
            }
            rest = &rest[rest.partition_point(|seq| end.is_none_or(|end| *seq < end))..];
        }
    }

    /// Merges the page of `seq` with its neighbours as far as one page has room for them. Returns
    /// the start of the merged page, which the caller must write.
    fn merge_around(&mut self, table: &Partition, state: &AckState, seq: u64) -> u64 {
        let mut earlier = self.starts.range(..=seq).rev().copied();
        let own = earlier.next().expect("the first page begins at 0");
        let start = earlier.next().filter(|start| self.fit(state, *start, own)).unwrap_or(own);
        while let Some(next) = self.next_start(start).filter(|next| self.fit(state, start, *next)) {
            self.starts.remove(&next);
            table.delete(&self.set.key(next));
        }
        start
    }

    /// Whether the neighbouring pages that begin at `first` and at `second` fit into one page.
    fn fit(&self, state: &AckState, first: u64, second: u64) -> bool {
        let end = self.next_start(second);
        state.page_end(first).is_none_or(|limit| end.is_some_and(|end| end <= limit))
    }

    /// Writes the page that begins at `start`. Returns where the next page begins, if one follows.
    fn write(
        &mut self,
        core: &Core,
        table: &Partition,
        state: &AckState,
        start: u64,
    ) -> Option<u64> {
        let end = state.page_end(start).into_iter().chain(self.next_start(start)).min();
        let lists = state.lists(start..=end.map_or(u64::MAX, |end| end - 1), core.clocks());
        put_checkpoint(core, table, &self.set.key(start), lists);
        self.starts.insert(start);
        end
    }

    fn next_start(&self, start: u64) -> Option<u64> {
        self.starts.range((Bound::Excluded(start), Bound::Unbounded)).next().copied()
    }
}

/// The number under which one consumer's pages are stored. A stream never reuses a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PageSet(u64);

impl PageSet {
    /// The lowest set in the table that is above `after`.
    pub(super) fn next_stored(table: &Partition, after: Option<Self>) -> Option<Self> {
        let after = after.map(|set| set.key(u64::MAX)).unwrap_or_default();
        let (key, _) = table.values_after(&[PAGES], &after, 1).pop()?;
        let Key::Page { set, .. } = Key::decode(&key)? else { return None };
        Some(Self(set))
    }

    /// Deletes one page. Returns false if none was left.
    pub(crate) fn delete_next(self, core: &Core, table: &Partition) -> bool {
        core.spend_work(8 * MESSAGE_VISITS);
        let page = table.values_after(&self.prefix(), &[], 1).pop();
        page.inspect(|(key, _)| table.delete(key)).is_some()
    }

    fn key(self, start: u64) -> Vec<u8> {
        Key::Page { set: self.0, start }.encode()
    }

    fn prefix(self) -> Vec<u8> {
        let mut key = self.key(0);
        key.truncate(key.len() - size_of::<u64>());
        key
    }
}

/// The value of [`Key::Summary`], which only a consumer with pages has. Besides naming the pages,
/// it has the figures that monitoring reports. A follower would otherwise load all pages for a
/// scrape.
#[derive(Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) set: PageSet,
    pub(super) delivered: StoredPair,
    pub(super) ack_floor: StoredPair,
    pub(super) pending: usize,
    pub(super) redelivered: usize,
}

impl Summary {
    pub(super) fn new(set: PageSet, state: &AckState) -> Self {
        Self {
            set,
            delivered: state.delivered.into(),
            ack_floor: state.ack_floor.into(),
            pending: state.pending_count(),
            redelivered: state.redelivered_count(),
        }
    }

    pub(super) fn load(table: &Partition, name: &str) -> Result<Option<Self>, InvalidState> {
        table.value(&Key::Summary(name).encode()).map(|value| codec::decode(&value)).transpose()
    }
}
