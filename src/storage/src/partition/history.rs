//! Which mutations belong to which entry, and which of them are committed.

use std::collections::VecDeque;

use super::{Annotation, ChangeId, Settings};

/// The scalar state of a partition at the end of an entry.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mark {
    pub(super) index: u64,
    pub(super) change_id: ChangeId,
    pub(super) last_seq: u64,
    pub(super) last_time: u64,
    pub(super) settings: Settings,
    pub(super) erasures: u64,
}

#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) committed: Mark,
    /// Entries that were taken and are not committed, with their sizes.
    proposed: VecDeque<(Mark, u64)>,
    pub(super) proposed_bytes: u64,
    pub(super) applied: u64,
    /// Annotations in order of index, starting with the one in force at `checkpoint`, or else at
    /// the commit index.
    annotations: VecDeque<Annotation>,
    /// The index of a durable partition's last checkpoint, to which a rollback may return.
    pub(super) checkpoint: Option<u64>,
}

impl History {
    pub(super) fn propose(&mut self, mark: Mark, bytes: u64) {
        assert!(mark.index > self.applied, "entry {} follows {}", mark.index, self.applied);
        self.applied = mark.index;
        self.proposed.push_back((mark, bytes));
        self.proposed_bytes += bytes;
    }

    pub(super) fn has_proposals(&self) -> bool {
        !self.proposed.is_empty()
    }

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

    fn trim_annotations(&mut self) {
        let index = self.committed.index.min(self.checkpoint.unwrap_or(u64::MAX));
        while self.annotations.get(1).is_some_and(|next| next.index <= index) {
            self.annotations.pop_front();
        }
    }
}
