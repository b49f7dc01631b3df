//! Removes a range of sequences from a subject index without knowing their subjects.
//!
//! When corruption destroys messages 100 to 150, their subjects are lost with them. The only way to
//! take them out of the index is to search every subject for sequences in that range. A *sweep*
//! does that in bounded steps, and reads of the index are pending until it ends.
//!
//! Changes to the index queue up behind the sweep. Otherwise a repair could insert message 120
//! again, and the sweep would then remove it.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::rc::Rc;

use super::key::Key;
use super::overlay::{Change, Charge};
use super::state::Layers;
use crate::types::{Pending, Visit};

pub(super) struct Sweep {
    steps: VecDeque<Step>,
    /// The memory of the deferred changes, which counts against the shard's budget.
    charge: Charge,
}

enum Step {
    /// A range to remove, with the first subject that may still have sequences in it.
    Range(RangeInclusive<u64>, Vec<u8>),
    /// A change that waits behind a range, with its subject and sequence.
    Change(Change, Key, u64),
}

/// The subjects visited, sequences removed or changes applied per step.
const WORK_MAX: usize = 1024;

impl Sweep {
    pub(super) fn new(overlay_bytes: &Rc<Cell<usize>>) -> Self {
        Self { steps: VecDeque::new(), charge: Charge::new(overlay_bytes) }
    }

    pub(super) fn push(&mut self, range: RangeInclusive<u64>) {
        self.steps.push_back(Step::Range(range, Vec::new()));
    }

    pub(super) fn defer(&mut self, change: Change, subject: &[u8], seq: u64) {
        self.charge.adjust(0, size_of::<Step>() + subject.len());
        self.steps.push_back(Step::Change(change, subject.into(), seq));
    }

    /// Does a bounded amount of work. Returns whether the sweep is complete.
    pub(super) fn step(&mut self, state: &mut Layers) -> Result<bool, Pending> {
        let mut budget = WORK_MAX;
        while budget > 0 {
            match self.steps.front_mut() {
                None => break,
                Some(Step::Change(change, subject, seq)) => {
                    state.apply(*change, subject, *seq);
                    self.charge.adjust(size_of::<Step>() + subject.len(), 0);
                    budget -= 1;
                }
                Some(Step::Range(range, from)) => {
                    if !remove_some(state, range, from, &mut budget)? {
                        continue;
                    }
                }
            }
            self.steps.pop_front();
        }
        Ok(self.steps.is_empty())
    }
}

/// Advances to the next subject that overlaps the range, and removes its sequences. Returns whether
/// all subjects are done.
///
/// `from` is where the search continues, inclusive. To move past the subject `a.b`, we set it to
/// `a.b\0`, the next possible key in byte order.
fn remove_some(
    state: &mut Layers,
    range: &RangeInclusive<u64>,
    from: &mut Vec<u8>,
    budget: &mut usize,
) -> Result<bool, Pending> {
    let mut is_found = false;
    state.scan(from.clone(), &mut |subject, seqs| {
        *budget -= 1;
        subject.clone_into(from);
        is_found = seqs.first <= *range.end() && seqs.last >= *range.start();
        if !is_found {
            from.push(0);
        }
        if is_found || *budget == 0 { Visit::Stop } else { Visit::Next }
    })?;
    if !is_found {
        // With budget left, the scan has ended because there are no more subjects.
        return Ok(*budget > 0);
    }
    while *budget > 0 {
        let next = state.view(from, |view| view.next_from(*range.start()))?;
        let Some(seq) = next.filter(|seq| range.contains(seq)) else {
            from.push(0);
            break;
        };
        state.apply(Change::Remove, from, seq);
        *budget -= 1;
    }
    Ok(false)
}
