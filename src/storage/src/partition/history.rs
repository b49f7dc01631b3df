//! Tracks which of a partition's log entries have committed, and the state at the end of each.
//!
//! A leader changes its partition before the changes commit. For each entry that it proposes, the
//! history keeps a `Mark` with the partition's counters at that point. If entry 5 ended at change
//! id 8 and sequence 42, then committing entry 5 makes those the committed change id and sequence,
//! even if the partition has reached sequence 50 by then. A rollback returns to the committed mark.
//!
//! The history also keeps the annotations. A checkpoint or a snapshot stores the annotation that is
//! in force at its index.

use std::collections::VecDeque;

use super::{Annotation, ChangeId, Settings};

/// A partition's counters and settings at the end of an entry.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mark {
    pub(super) index: u64,
    pub(super) change_id: ChangeId,
    pub(super) last_seq: u64,
    pub(super) last_time: u64,
    pub(super) settings: Settings,
    /// How many messages have been securely erased so far.
    pub(super) erasures: u64,
}

#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) committed: Mark,
    /// The entries that were proposed and have not committed, with their sizes in bytes.
    proposed: VecDeque<(Mark, u64)>,
    pub(super) proposed_bytes: u64,
    /// The last entry that the partition's state includes. On a leader, it may be uncommitted.
    pub(super) applied: u64,
    /// In order of index. The first is the annotation in force at `checkpoint`, or at the commit
    /// index if there is no checkpoint.
    annotations: VecDeque<Annotation>,
    /// The index of a durable partition's last checkpoint, to which a rollback may return.
    pub(super) checkpoint: Option<u64>,
}

impl History {
    pub(super) fn propose(&mut self, mark: Mark, bytes: u64) {
        assert!(mark.index > self.applied, "entry {} follows {}", mark.index, self.applied);
        debug_assert!(mark.change_id >= self.committed.change_id, "change ids never decrease");
        self.applied = mark.index;
        self.proposed.push_back((mark, bytes));
        self.proposed_bytes += bytes;
    }

    /// The last change id of the entries before the uncommitted entry `index`.
    pub(super) fn change_id_before(&self, index: u64) -> ChangeId {
        let earlier = self.proposed.iter().map(|(mark, _)| mark).rfind(|mark| mark.index < index);
        earlier.unwrap_or(&self.committed).change_id
    }

    pub(super) fn has_proposals(&self) -> bool {
        !self.proposed.is_empty()
    }

    /// Commits the entries up to `index`, as far as the partition has applied them. The commit
    /// index never moves back.
    pub(super) fn commit(&mut self, index: u64) {
        let index = index.min(self.applied).max(self.committed.index);
        let count = self.proposed.partition_point(|(mark, _)| mark.index <= index);
        for (mark, bytes) in self.proposed.drain(..count) {
            self.committed = mark;
            self.proposed_bytes -= bytes;
        }
        self.committed.index = index;
        self.trim_annotations();
    }

    /// Forgets all proposals. `mark` describes the current state.
    pub(super) fn reset(&mut self, mark: Mark) {
        self.committed = mark;
        self.applied = mark.index;
        self.proposed_bytes = 0;
        self.proposed.clear();
        self.trim_annotations();
    }

    /// Records an annotation, which replaces all annotations at or after its index.
    pub(super) fn annotate(&mut self, annotation: Annotation) {
        self.annotations
            .truncate(self.annotations.partition_point(|known| known.index < annotation.index));
        self.annotations.push_back(annotation);
        self.trim_annotations();
    }

    pub(super) fn annotation(&self) -> Annotation {
        self.annotation_at(self.committed.index)
    }

    pub(super) fn annotation_at(&self, index: u64) -> Annotation {
        self.annotations
            .iter()
            .rfind(|annotation| annotation.index <= index)
            .cloned()
            .unwrap_or_default()
    }

    /// Drops the annotations that were superseded at or before the lowest index to which a rollback
    /// can return.
    fn trim_annotations(&mut self) {
        let index = self.committed.index.min(self.checkpoint.unwrap_or(u64::MAX));
        while self.annotations.get(1).is_some_and(|next| next.index <= index) {
            self.annotations.pop_front();
        }
    }
}
