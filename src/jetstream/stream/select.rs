//! The subject scans of get requests with wildcards, in bounded steps.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::index::MessageIndex;
use super::scan::SubjectScan;

/// Which of the matching messages a request selects.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Query {
    /// The newest one.
    Last,
    /// The `max` oldest ones at or after `from`.
    Next { from: u64, max: usize },
    /// The last one of each subject up to `up_to`, unless it is below `from`. The scan ends early
    /// once there are more than `max`.
    LastPerSubject { from: u64, up_to: u64, max: usize },
}

/// The result of a [`Query`].
#[derive(Debug, Default)]
pub(crate) struct Selected {
    pub(crate) seqs: BTreeSet<u64>,
    /// For [`Query::Next`]: all matching messages at or after `from`.
    pub(crate) total: u64,
}

/// A query in progress.
#[derive(Debug)]
pub(crate) struct Selection {
    query: Query,
    scan: SubjectScan,
    pub(crate) selected: Selected,
}

impl Selection {
    /// `filters` must be sorted.
    pub(crate) fn new(filters: Vec<Box<[u8]>>, query: Query) -> Self {
        Self { query, scan: SubjectScan::new(filters), selected: Selected::default() }
    }

    /// Visits a bounded number of subjects. Breaks once the result is complete.
    pub(crate) fn step(&mut self, messages: &MessageIndex) -> ControlFlow<()> {
        let Selected { seqs: found, total } = &mut self.selected;
        let ended = self.scan.step(messages, |_, seqs| {
            match self.query {
                Query::Last => {
                    found.insert(seqs.last());
                    if found.len() > 1 {
                        found.pop_first();
                    }
                }
                Query::Next { from, max } => {
                    *total += (seqs.len() - seqs.count_below(from)) as u64;
                    let next = |seq: &u64| seqs.next_from(seq + 1);
                    for seq in std::iter::successors(seqs.next_from(from), next) {
                        if found.len() == max {
                            if found.last().is_none_or(|last| *last < seq) {
                                break;
                            }
                            found.pop_last();
                        }
                        messages.charge(2);
                        found.insert(seq);
                    }
                }
                Query::LastPerSubject { from, up_to, max } => {
                    found.extend(seqs.last_up_to(up_to).filter(|seq| *seq >= from));
                    if found.len() > max {
                        return ControlFlow::Break(());
                    }
                }
            }
            ControlFlow::Continue(())
        });
        if ended.is_some() || self.scan.is_done() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}
