//! The subject index of a volatile partition: the messages of a stream that is kept only in memory.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use super::sequences::Sequences;
use crate::types::{SubjectState, Visit};

/// The sequences of each subject, in memory. Dropping a large index at once would stall the shard.
/// To clear it, replace it with the default, and call [`free_some`](Self::free_some) on the old
/// index until nothing remains.
///
/// Invariant: every subject has at least one sequence.
#[derive(Debug, Default)]
pub(crate) struct VolatileIndex {
    subjects: BTreeMap<Rc<[u8]>, Subject>,
}

#[derive(Debug)]
struct Subject {
    /// The key again, which `get_mut` does not return.
    name: Rc<[u8]>,
    seqs: Sequences,
}

/// The most subjects and lists of sequences that one call of `free_some` frees.
const FREED_MAX: usize = 1024;
/// After a `Visit::Seek`, `subjects` steps over this many subjects one by one, in case the target
/// is near, before it searches the tree.
const STEPS_MAX: usize = 8;

impl VolatileIndex {
    /// Adds a sequence that is not present, in any order. Returns the interned subject.
    pub(crate) fn insert(&mut self, subject: &[u8], seq: u64) -> Rc<[u8]> {
        if let Some(known) = self.subjects.get_mut(subject) {
            known.seqs.insert(seq);
            return Rc::clone(&known.name);
        }
        let name: Rc<[u8]> = subject.into();
        let known = Subject { name: Rc::clone(&name), seqs: Sequences::One(seq) };
        self.subjects.insert(Rc::clone(&name), known);
        name
    }

    pub(crate) fn remove(&mut self, subject: &[u8], seq: u64) {
        let known = self.subjects.get_mut(subject);
        debug_assert!(known.is_some(), "every message is indexed");
        let Some(known) = known else { return };
        let was_indexed = known.seqs.remove(seq);
        debug_assert!(was_indexed, "every message is indexed");
        if known.seqs.is_empty() {
            self.subjects.remove(subject);
        }
    }

    /// Frees a bounded part of a discarded index. Returns whether anything remains.
    pub(crate) fn free_some(&mut self) -> bool {
        let mut budget = FREED_MAX;
        while let Some(mut first) = self.subjects.first_entry() {
            budget -= first.get_mut().seqs.free_some(budget);
            if budget == 0 {
                return true;
            }
            first.remove();
            budget -= 1;
        }
        false
    }

    pub(crate) fn subject(&self, subject: &[u8]) -> Option<SubjectState> {
        state(&self.subjects.get(subject)?.seqs)
    }

    pub(crate) fn subject_count(&self) -> u64 {
        self.subjects.len() as u64
    }

    pub(crate) fn subject_next(&self, subject: &[u8], seq: u64) -> Option<u64> {
        self.subjects.get(subject)?.seqs.next_from(seq)
    }

    pub(crate) fn subject_prev(&self, subject: &[u8], seq: u64) -> Option<u64> {
        self.subjects.get(subject)?.seqs.prev_from(seq)
    }

    pub(crate) fn subject_count_from(&self, subject: &[u8], seq: u64) -> u64 {
        self.subjects.get(subject).map_or(0, |known| known.seqs.len() - known.seqs.count_below(seq))
    }

    /// Visits subjects in byte order. `visit` can skip ahead, but never back, by returning
    /// `Visit::Seek` with the subject at which to continue.
    pub(crate) fn subjects(
        &self,
        from: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], SubjectState) -> Visit,
    ) {
        let mut rest = self.subjects.range::<[u8], _>((from, Bound::Unbounded));
        let mut target = Vec::new();
        let mut skipped = 0;
        while let Some((subject, known)) = rest.next() {
            if **subject < *target {
                skipped += 1;
                if skipped == STEPS_MAX {
                    let from = Bound::Included(&target[..]);
                    rest = self.subjects.range::<[u8], _>((from, Bound::Unbounded));
                }
                continue;
            }
            match state(&known.seqs).map_or(Visit::Next, |state| visit(subject, state)) {
                Visit::Next => target.clear(),
                Visit::Seek(to) => {
                    target = to;
                    skipped = 0;
                }
                Visit::Stop => return,
            }
        }
    }
}

fn state(seqs: &Sequences) -> Option<SubjectState> {
    Some(SubjectState { count: seqs.len(), first: seqs.first()?, last: seqs.last()? })
}
