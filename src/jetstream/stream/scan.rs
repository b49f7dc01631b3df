//! Resumable scans of a stream's index.
//!
//! A scan keeps its position as a subject or a sequence, so messages may be removed between steps.

use std::ops::ControlFlow;
use std::rc::Rc;

use super::filters::any_matches;
use super::index::MessageIndex;
use super::sequences::Sequences;

/// Subject visits after which a scan pauses, so that its caller can check the turn's budget.
const VISITS_PER_STEP: u64 = 512;

/// The subjects that match any of a sorted list of filters, each once.
#[derive(Debug)]
pub(crate) struct SubjectScan {
    filters: Vec<Box<[u8]>>,
    /// The index of the filter that is being scanned.
    current: usize,
    /// The last subject visited for that filter.
    after: Option<Rc<[u8]>>,
}

impl SubjectScan {
    /// No filters match all subjects.
    pub(crate) fn new(mut filters: Vec<Box<[u8]>>) -> Self {
        if filters.is_empty() {
            filters.push(b">"[..].into());
        }
        Self { filters, current: 0, after: None }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.current == self.filters.len()
    }

    /// Visits a bounded number of subjects, or fewer if `visit` breaks. Returns its result then.
    pub(crate) fn step<T>(
        &mut self,
        messages: &MessageIndex,
        mut visit: impl FnMut(&Rc<[u8]>, &Sequences) -> ControlFlow<T>,
    ) -> Option<T> {
        let filter = self.filters.get(self.current)?;
        let earlier = &self.filters[..self.current];
        let after = self.after.take();
        let mut subjects = messages.scan(filter, after.as_deref(), VISITS_PER_STEP);
        for (subject, known) in &mut subjects {
            if !any_matches(earlier, subject)
                && let ControlFlow::Break(found) = visit(subject, &known.seqs)
            {
                self.after = Some(Rc::clone(subject));
                return Some(found);
            }
        }
        self.after = subjects.paused_after().cloned();
        self.current += usize::from(self.after.is_none());
        None
    }
}

/// The result of one step of a [`MessageScan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scanned {
    Message(u64),
    /// Nothing was found in this step.
    Paused,
    Done,
}

/// The messages below a sequence that match a sorted list of filters: subject by subject, or in
/// sequence order if there are no filters.
#[derive(Debug)]
pub(crate) struct MessageScan {
    subjects: Option<SubjectScan>,
    /// The subject that is being scanned.
    subject: Option<Rc<[u8]>>,
    from: u64,
    below: u64,
}

impl MessageScan {
    pub(crate) fn new(filters: Vec<Box<[u8]>>, below: u64) -> Self {
        let is_filtered = filters.first().is_some_and(|filter| **filter != *b">");
        let subjects = is_filtered.then(|| SubjectScan::new(filters));
        Self { subjects, subject: None, from: 0, below }
    }

    pub(crate) fn step(&mut self, messages: &MessageIndex) -> Scanned {
        messages.charge(1);
        let next = match (&self.subjects, &self.subject) {
            (None, _) => messages.seqs_from(self.from).next(),
            (Some(_), Some(subject)) => {
                messages.of_subject(subject).and_then(|seqs| seqs.next_from(self.from))
            }
            (Some(_), None) => None,
        };
        if let Some(seq) = next.filter(|seq| *seq < self.below) {
            self.from = seq + 1;
            return Scanned::Message(seq);
        }
        let Some(subjects) = self.subjects.as_mut().filter(|it| !it.is_done()) else {
            return Scanned::Done;
        };
        self.subject = subjects.step(messages, |subject, _| ControlFlow::Break(Rc::clone(subject)));
        self.from = 0;
        Scanned::Paused
    }
}
