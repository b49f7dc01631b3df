//! Finds a consumer's start position and counts its pending messages, in bounded steps.
//!
//! With filters, both need a scan of the stream's subjects, and a stream can have millions. A
//! `Seek` therefore runs as a task over several iterations of the event loop. The stream must not
//! change between the steps; see [`tasks`](crate::stream::tasks).
//!
//! If the stream keeps one message per subject, every matching message is its subject's last. The
//! start list then only saves searching, so the consumer drops it if matches are frequent or memory
//! is short. A watcher of a whole bucket of a million keys thus needs no list.

use std::ops::ControlFlow;

use ringmesh_storage::Pending;

use super::config::{ConsumerConfig, DeliverPolicy};
use super::start_list::StartList;
use super::{Consumer, SequencePair};
use crate::core::Core;
use crate::stream::log::MessageLog;
use crate::stream::messages::Messages;
use crate::stream::scan::SubjectScan;

/// A scan of the subjects that a consumer matches.
#[derive(Debug)]
pub(crate) struct Seek {
    goal: Goal,
    scan: SubjectScan,
    /// The consumer is new, and is persisted once it has its position.
    is_new: bool,
    /// The lowest sequence on any matching subject that the count has seen. It may precede the
    /// cursor.
    first: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
enum Goal {
    /// Position the cursor according to the deliver policy.
    Start,
    /// From this sequence on, forget the messages that the stream no longer has, if they are
    /// unacknowledged or in the start list. Then count.
    Reconcile(u64),
    /// Count the matching messages from the cursor on. This is the count so far.
    Count(u64),
    /// Find the last matching message. This is the highest sequence so far.
    Last(Option<u64>),
    /// Build the start list, of the subjects whose last message has at least this sequence.
    LastPerSubject(u64),
    /// Move the cursor back to the first matching message, in place of a start list. This is the
    /// number of matches so far.
    AllMatches(u64),
    /// Persist the consumer. A long start list takes a step for each of its pages.
    Persist,
}

/// An insertion into a start list is charged as much work as visiting this many subjects.
const LIST_VISITS: usize = 4;
/// Searching is cheap enough to replace a start list if one in this many messages matches.
const MESSAGES_PER_MATCH: u64 = 256;

impl Seek {
    /// Recomputes `num_pending`.
    pub(crate) fn recount(consumer: &Consumer) -> Self {
        let scan = SubjectScan::new(consumer.filters.clone());
        Self { goal: Goal::Count(0), scan, is_new: false, first: None }
    }

    /// Positions a new consumer.
    pub(crate) fn start(consumer: &Consumer) -> Self {
        Self { goal: Goal::Start, is_new: true, ..Self::recount(consumer) }
    }

    /// Finds the pending messages of a consumer that was reset.
    ///
    /// If the consumer needs a start list, the list is built anew from the cursor on. Otherwise a
    /// `last_per_subject` consumer would get every message from there on, outdated values included.
    pub(crate) fn after_reset(consumer: &Consumer, log: &MessageLog) -> Self {
        let mut seek = Self::recount(consumer);
        if consumer.config.needs_start_list(log) {
            seek.goal = Goal::LastPerSubject(consumer.state.cursor.next);
        }
        seek
    }

    /// Catches up on removals that the consumer was not notified of.
    pub(crate) fn reconcile(consumer: &Consumer) -> Self {
        Self { goal: Goal::Reconcile(0), ..Self::recount(consumer) }
    }

    /// Does a bounded amount of work. Returns `Break` once the consumer is updated, and
    /// `Err(Pending)` if the step must be repeated after data has been loaded from disk.
    pub(crate) fn step(
        &mut self,
        core: &mut Core,
        consumer: &mut Consumer,
        log: &MessageLog,
    ) -> Result<ControlFlow<()>, Pending> {
        let messages = &log.messages;
        // Without filters, every message from the cursor on is pending, and the stream can count
        // those without a scan. The same holds if no message follows the cursor. The exception is a
        // consumer with `ringmesh.order_by`: it skips a message while an earlier message with the
        // same key is unacknowledged. Skipped messages are pending although they lie below the
        // cursor, and only a scan counts them.
        let needs_no_scan = consumer.state.first_skipped().is_none()
            && (consumer.filters.is_empty() || consumer.state.cursor.next > messages.last_seq());
        match self.goal {
            Goal::Start => {
                (consumer.state.cursor.next, self.goal) = consumer.start_position(messages)?
            }
            Goal::Reconcile(from) => {
                let next = consumer.drop_if_missing(core, messages, from)?;
                self.goal = next.map_or(Goal::Count(0), Goal::Reconcile);
            }
            Goal::Persist => return Ok(persist(core, consumer)),
            Goal::Count(_) if needs_no_scan => {
                self.goal = Goal::Count(messages.count_from(consumer.state.cursor.next)?);
                return Ok(self.finish(core, consumer, messages));
            }
            Goal::Count(_) | Goal::Last(_) | Goal::LastPerSubject(_) | Goal::AllMatches(_)
                if self.scan.is_done() =>
            {
                if self.is_new && consumer.config.deliver_policy == DeliverPolicy::ByStartTime {
                    // The cursor is at the first message since the start time, whether or not it
                    // matches the filters. If the oldest matching message comes later, start there
                    // as nats-server does, unless it is the last message of the stream.
                    let first = self.first.filter(|first| *first < messages.last_seq());
                    consumer.state.cursor.next = consumer.state.cursor.next.max(first.unwrap_or(0));
                }
                return Ok(self.finish(core, consumer, messages));
            }
            Goal::Count(_) | Goal::Last(_) | Goal::LastPerSubject(_) | Goal::AllMatches(_) => {
                self.scan(consumer, messages)?;
                if log.config.max_msgs_per_subject == 1 {
                    self.drop_costly_list(consumer, messages);
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Continues without the start list, unless it is short and fits the account's quota.
    fn drop_costly_list(&mut self, consumer: &mut Consumer, messages: &Messages) {
        let cursor = &mut consumer.state.cursor;
        let (Goal::LastPerSubject(_), Some(first)) = (self.goal, cursor.listed().first()) else {
            return;
        };
        let count = cursor.listed().len() as u64;
        let is_overdrawn = cursor.permit().account_total() > cursor.permit().limit();
        if is_overdrawn || count * MESSAGES_PER_MATCH >= messages.len() {
            cursor.edit_list(StartList::clear);
            cursor.next = first;
            self.goal = Goal::AllMatches(count);
        }
    }

    fn scan(&mut self, consumer: &mut Consumer, messages: &Messages) -> Result<(), Pending> {
        let result = self.scan.step::<()>(messages, |subject, state| {
            match &mut self.goal {
                Goal::Count(count) => {
                    *count += messages.count_of(
                        subject,
                        state,
                        consumer.state.undelivered_from(subject),
                    )?;
                    self.first =
                        Some(self.first.map_or(state.first, |first| first.min(state.first)));
                }
                Goal::Last(last) => *last = Some(state.last).max(*last),
                Goal::LastPerSubject(from) if state.last < *from => {}
                Goal::LastPerSubject(_) => {
                    messages.spend_work(LIST_VISITS);
                    consumer.state.cursor.edit_list(|listed| listed.insert(state.last));
                }
                Goal::AllMatches(count) => {
                    *count += state.count;
                    consumer.state.cursor.next = consumer.state.cursor.next.min(state.first);
                }
                Goal::Start | Goal::Reconcile(_) | Goal::Persist => {
                    unreachable!("these goals need no scan")
                }
            }
            Ok(ControlFlow::Continue(()))
        });
        result.map(drop)
    }

    fn finish(
        &mut self,
        core: &Core,
        consumer: &mut Consumer,
        messages: &Messages,
    ) -> ControlFlow<()> {
        let count = match self.goal {
            Goal::Count(count) | Goal::AllMatches(count) => count,
            Goal::Last(Some(last)) => {
                consumer.state.cursor.next = last;
                1
            }
            Goal::Last(None)
            | Goal::LastPerSubject(_)
            | Goal::Start
            | Goal::Reconcile(_)
            | Goal::Persist => 0,
        };
        consumer.state.cursor.num_pending = consumer.state.cursor.listed().len() as u64 + count;
        consumer.state.cursor.is_counted = true;
        if self.is_new {
            let start = consumer.state.cursor.start();
            consumer.state.delivered =
                SequencePair { stream_seq: start - 1, ..SequencePair::default() };
            consumer.state.ack_floor = consumer.state.delivered;
        } else if let Goal::LastPerSubject(from) = self.goal {
            // After a reset, the complete list takes the place of the stored messages.
            consumer.state.cursor.next = from.max(messages.last_seq() + 1);
        } else {
            return ControlFlow::Break(());
        }
        self.goal = Goal::Persist;
        persist(core, consumer)
    }
}

/// Takes a step of [`Goal::Persist`].
fn persist(core: &Core, consumer: &mut Consumer) -> ControlFlow<()> {
    if let Some(persistence) = &mut consumer.persistence
        && persistence.write_new_page(core, &mut consumer.state)
    {
        return ControlFlow::Continue(());
    }
    consumer.log_state(core);
    ControlFlow::Break(())
}

impl ConsumerConfig {
    /// Whether the consumer cannot do without a start list in this stream.
    pub(crate) fn needs_start_list(&self, log: &MessageLog) -> bool {
        self.deliver_policy == DeliverPolicy::LastPerSubject && log.config.max_msgs_per_subject != 1
    }
}

impl Consumer {
    /// The first sequence according to the deliver policy, and the goal of the scan that must
    /// follow.
    fn start_position(&self, messages: &Messages) -> Result<(u64, Goal), Pending> {
        let (first, end) = (messages.first_seq().max(1), messages.last_seq() + 1);
        Ok(match self.config.deliver_policy {
            DeliverPolicy::All => (first, Goal::Count(0)),
            DeliverPolicy::New => (end, Goal::Count(0)),
            DeliverPolicy::Last if self.filters.is_empty() => {
                (messages.nth_newest(1)?.unwrap_or(end), Goal::Count(0))
            }
            // If nothing matches, the cursor stays at the first message, as in nats-server. If an
            // update changes the filter before the first pull, the stored messages then count.
            DeliverPolicy::Last => (first, Goal::Last(None)),
            DeliverPolicy::ByStartSequence => {
                (self.config.opt_start_seq.max(first), Goal::Count(0))
            }
            DeliverPolicy::ByStartTime => {
                let time = self.config.opt_start_time.unwrap_or_default().wall();
                (messages.first_at(time)?.max(first), Goal::Count(0))
            }
            DeliverPolicy::LastPerSubject => (end, Goal::LastPerSubject(first)),
        })
    }
}
