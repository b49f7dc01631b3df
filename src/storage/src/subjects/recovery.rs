//! Derives a partition's unsaved runs again, after a restart has lost them.
//!
//! On a full disk, a checkpoint keeps its run in memory. After a restart, the saved runs are then
//! behind the partition's checkpoint. A rebuild would need room for the whole index, so reads by
//! subject would wait for as long as another program keeps the disk full. But the difference has
//! fitted into memory before, and the segments show what it is.
//!
//! For example, the saved runs have the messages 1 to 100, and the segments 16 to 110. Recovery
//! removes 1 to 15, adds 101 to 110, and keeps that as an unsaved run with the checkpoint's stamp.
//!
//! It runs while the store opens, and blocks. The partitions of a shard share one memory budget for
//! their runs. If recovery gives up, the index is rebuilt as usual.

use std::ops::Bound;

use super::database::{Chain, Coverage, Snapshot};
use super::durable::DurableIndex;
use super::state::{STAMP_EMPTY, STAMP_LOST};
use super::store::SubjectStore;
use crate::segments::Segments;
use crate::types::{PartitionId, Scan, Visit, blocking};

/// The most sequences that recovery checks, which takes seconds. A longer start could fail an
/// orchestrator's probe again and again.
const SEQUENCES_MAX: u64 = 1 << 24;
/// The subjects or messages that are read at a time.
const PAGE_LEN: usize = 256;

struct Recovery<'a> {
    /// Begins as the saved state.
    index: DurableIndex,
    segments: &'a Segments,
    /// How many sequences of the saved runs have been checked.
    checked: u64,
    /// How many live sequences the index has been found to have, or has been given.
    live: u64,
    /// The highest live sequence of the saved runs.
    last_saved: u64,
}

impl SubjectStore {
    /// Brings a partition's saved runs up to `stamp`, if unsaved runs had led there. `segments` must
    /// be as of the same checkpoint. Call it before [`index`](Self::index).
    pub(crate) fn recover(&self, partition: PartitionId, stamp: u64, segments: &Segments) {
        let loader = self.loader();
        let before = loader.snapshot.borrow().clone();
        let totals = segments.totals();
        let Some(saved) = before.chains.get(&partition.0).map(Chain::record) else { return };
        if !before.behind.contains(&partition.0)
            || [STAMP_EMPTY, saved.stamp].contains(&stamp)
            || saved.coverage != Coverage::Complete
            || totals.messages > SEQUENCES_MAX
        {
            return;
        }
        let epoch = loader.epoch.get();
        let index = self.index(partition, saved.stamp);
        let mut recovery = Recovery { index, segments, checked: 0, live: 0, last_saved: 0 };
        // The counts differ if a repair has brought older messages back, or a read has just found
        // corruption.
        let outcome = blocking(|| Ok(recovery.remove_stale().and_then(|()| recovery.add_newer())))
            .filter(|()| recovery.live == totals.messages && segments.totals() == totals)
            .and_then(|()| recovery.flush(stamp));
        if outcome.is_none() && epoch == loader.epoch.get() {
            loader.replace_snapshot(Snapshot::clone(&before));
            self.release(partition, saved.stamp);
        }
    }
}

/// Each step returns `None` to give up.
impl Recovery<'_> {
    /// Removes the sequences that the segments no longer have.
    fn remove_stale(&mut self) -> Option<()> {
        let mut after = None;
        loop {
            let mut page = Vec::new();
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let visited = self.index.subjects(from, &mut |subject, state| {
                page.push((subject.to_vec(), state));
                if page.len() < PAGE_LEN { Visit::Next } else { Visit::Stop }
            });
            visited.ok()?;
            for (subject, state) in &page {
                let mut seq = state.first;
                self.check(subject, seq)?;
                while seq < state.last {
                    seq = self.index.subject_next(subject, seq + 1).ok()??;
                    self.check(subject, seq)?;
                }
            }
            let Some((last, _)) = page.pop() else { return Some(()) };
            after = Some(last);
        }
    }

    fn check(&mut self, subject: &[u8], seq: u64) -> Option<()> {
        self.checked += 1;
        if self.segments.contains(seq).ok()? {
            self.live += 1;
            self.last_saved = self.last_saved.max(seq);
        } else {
            self.index.remove(subject, seq);
            self.limit_overlay()?;
        }
        (self.checked <= 2 * SEQUENCES_MAX).then_some(())
    }

    /// Adds the messages after those of the saved runs.
    fn add_newer(&mut self) -> Option<()> {
        let keeps_footprints = self.segments.settings().has_random_reads;
        let mut from = self.last_saved + 1;
        loop {
            let scan = self.segments.scan_with_footprints(from, PAGE_LEN, |seq, subject, known| {
                self.live += 1;
                self.index.insert(subject, seq);
                if keeps_footprints {
                    self.index.note_footprint(seq, known);
                }
                false
            });
            let Scan::Paused(next) = scan else { return Some(()) };
            from = next;
            self.limit_overlay()?;
        }
    }

    /// Turns a large overlay into a run, which takes a sixth of the memory.
    fn limit_overlay(&self) -> Option<()> {
        let store = &self.index.store;
        if store.wants_checkpoint() {
            self.flush(store.random().max(STAMP_LOST + 1))
        } else {
            Some(())
        }
    }

    /// Moves the overlay to an unsaved run, whose section has `stamp`.
    fn flush(&self, stamp: u64) -> Option<()> {
        let mut state = self.index.state.borrow_mut();
        state.freeze(stamp);
        let update = state.update(stamp);
        // No worker runs yet that could free the layer.
        state.frozen.clear();
        state.set_base(Some(self.index.store.add_unsaved(&update)?));
        Some(())
    }
}
