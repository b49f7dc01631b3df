//! The history of one key of a bucket, which must be linearizable.
//!
//! The state of the key is its revision. [`Messages`] checks that each revision has one value.

use std::collections::BTreeMap;

use todc_utils::{Action, History, Specification, WGLChecker};

use super::{Messages, Span, Tick};

/// The gets of a key, and the rejected updates, which also reveal its revision.
#[derive(Default)]
pub struct Register {
    reads: Vec<(Span, u64)>,
}

#[derive(Clone, Copy, Debug)]
pub enum Operation {
    Read(u64),
    Write { revision: u64, expected: Option<u64> },
}

impl Specification for Register {
    type State = u64;
    type Operation = Operation;

    fn init() -> u64 {
        0
    }

    fn apply(operation: &Operation, current: &u64) -> (bool, u64) {
        match *operation {
            Operation::Read(revision) => (revision == *current, *current),
            Operation::Write { revision, expected } => (
                revision > *current && expected.is_none_or(|expected| expected == *current),
                revision,
            ),
        }
    }
}

impl Register {
    /// Revision 0 means that the key does not exist.
    pub fn on_read(&mut self, span: Span, revision: u64) {
        self.reads.push((span, revision));
    }

    pub(super) fn rewind(&mut self, moment: Tick) {
        self.reads.retain(|(span, _)| span.received < moment);
    }

    pub(super) fn check(&self, subject: usize, messages: &Messages) {
        let reads = self.reads.iter().map(|(span, seq)| (*span, Operation::Read(*seq)));
        let operations: Vec<_> = reads.chain(self.writes(subject, messages)).collect();
        let mut events = Vec::new();
        for (process, (span, operation)) in operations.iter().enumerate() {
            events.push((span.sent, process, Action::Call(*operation)));
            events.push((span.received, process, Action::Response(*operation)));
        }
        events.sort_by_key(|(tick, ..)| *tick);
        let actions: Vec<_> =
            events.into_iter().map(|(_, process, action)| (process, action)).collect();
        assert!(
            actions.is_empty()
                || WGLChecker::<Self>::is_linearizable(History::from_actions(actions)),
            "key {} is not linearizable: {operations:?}",
            messages.subject(subject)
        );
    }

    /// The writes that somebody has observed. The others cannot explain any response.
    fn writes(&self, subject: usize, messages: &Messages) -> Vec<(Span, Operation)> {
        let (mut writes, mut first_unresolved) = (BTreeMap::new(), None::<Tick>);
        for write in
            messages.writes.iter().filter(|write| write.subject == subject && write.attempts > 0)
        {
            if let Some((revision, received)) = write.revealed {
                writes.insert(revision, (Span { sent: write.sent, received }, write.expected));
            } else {
                first_unresolved.get_or_insert(write.sent);
            }
        }
        // A rejected update reveals a revision, but not which of the unresolved writes has it.
        for (Span { received, .. }, revision) in
            self.reads.iter().filter(|read| read.1 > 0).copied()
        {
            if let Some(sent) = first_unresolved.filter(|sent| *sent < received) {
                writes.entry(revision).or_insert((Span { sent, received }, None));
            }
        }
        let writes = writes.into_iter();
        writes
            .map(|(revision, (span, expected))| (span, Operation::Write { revision, expected }))
            .collect()
    }
}
