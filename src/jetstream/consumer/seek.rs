//! Positioning a consumer and counting its pending messages, in bounded steps.
//!
//! A `last_per_subject` consumer begins with a *start list*: the last sequence of each subject.
//!
//! The stream must not change between the steps; see [`tasks`](crate::jetstream::stream::tasks).

use std::ops::ControlFlow;

use super::config::DeliverPolicy;
use super::{Consumer, SequencePair};
use crate::jetstream::core::Core;
use crate::jetstream::stream::index::MessageIndex;
use crate::jetstream::stream::scan::SubjectScan;

/// A scan of the subjects that a consumer matches.
#[derive(Debug)]
pub(crate) struct Seek {
    goal: Goal,
    scan: SubjectScan,
    /// The consumer is new, and is persisted once it has its position.
    is_new: bool,
}

#[derive(Clone, Copy, Debug)]
enum Goal {
    /// The number of messages from the cursor on, so far.
    Count(u64),
    /// The last message so far.
    Last(Option<u64>),
    LastPerSubject,
}

/// The cost of an insertion into a start list, in subject visits.
const LIST_VISITS: usize = 4;

impl Seek {
    /// Recomputes `num_pending`.
    pub(crate) fn recount(consumer: &Consumer) -> Self {
        let scan = SubjectScan::new(consumer.filters.clone());
        Self { goal: Goal::Count(0), scan, is_new: false }
    }

    /// Visits a bounded number of subjects. Breaks once the consumer is updated.
    pub(crate) fn step(
        &mut self,
        core: &mut Core,
        consumer: &mut Consumer,
        messages: &MessageIndex,
    ) -> ControlFlow<()> {
        if let Goal::Count(count) = &mut self.goal
            && (consumer.filters.is_empty() || consumer.next > messages.last_seq)
        {
            *count = messages.count_all_from(consumer.next);
        } else if !self.scan.is_done() {
            self.scan.step::<()>(messages, |_, seqs| {
                match &mut self.goal {
                    Goal::Count(count) => {
                        *count += (seqs.len() - seqs.count_below(consumer.next)) as u64;
                    }
                    Goal::Last(last) => *last = Some(seqs.last()).max(*last),
                    Goal::LastPerSubject => {
                        messages.charge(LIST_VISITS);
                        consumer.listed.insert(seqs.last());
                    }
                }
                ControlFlow::Continue(())
            });
            consumer.charge_start_list();
            return ControlFlow::Continue(());
        }
        self.finish(core, consumer);
        ControlFlow::Break(())
    }

    fn finish(&self, core: &mut Core, consumer: &mut Consumer) {
        let count = match self.goal {
            Goal::Count(count) => count,
            Goal::Last(Some(last)) => {
                consumer.next = last;
                1
            }
            Goal::Last(None) | Goal::LastPerSubject => 0,
        };
        consumer.num_pending = consumer.listed.len() as u64 + count;
        if self.is_new {
            let start = consumer.listed.first().copied().unwrap_or(consumer.next);
            consumer.delivered = SequencePair { stream_seq: start - 1, ..SequencePair::default() };
            consumer.ack_floor = consumer.delivered;
            consumer.log_state(core);
        }
    }
}

impl Consumer {
    /// Starts positioning the cursor according to the deliver policy.
    pub(crate) fn seek_to_start(&mut self, messages: &MessageIndex) -> Seek {
        let (first, end) = (messages.first_seq().max(1), messages.last_seq + 1);
        let (next, goal) = match self.config.deliver_policy {
            DeliverPolicy::All => (first, Goal::Count(0)),
            DeliverPolicy::New => (end, Goal::Count(0)),
            DeliverPolicy::Last if self.filters.is_empty() => {
                (messages.nth_newest(1).unwrap_or(end), Goal::Count(0))
            }
            DeliverPolicy::Last => (end, Goal::Last(None)),
            DeliverPolicy::ByStartSequence => {
                (self.config.opt_start_seq.max(first), Goal::Count(0))
            }
            DeliverPolicy::ByStartTime => {
                let time = self.config.opt_start_time.unwrap_or_default();
                (messages.first_at(time.0).max(first), Goal::Count(0))
            }
            DeliverPolicy::LastPerSubject => (end, Goal::LastPerSubject),
        };
        self.next = next;
        Seek { goal, is_new: true, ..Seek::recount(self) }
    }
}
