//! Operations whose cost grows with the size of a stream: bulk removals and subject scans.
//!
//! A task starts in the turn that requests it, where a small one also ends. Otherwise it continues
//! with a bounded amount of work per turn, and the stream is *busy*: its messages, timers and
//! deliveries wait (see `jetstream::backlog`), so that no request observes a partial result. Other
//! streams are not affected.
//!
//! Invariant: a removal that outlasts its first turn is persisted as an [`Intent`] along with its
//! first effects. Recovery or a new leader completes it.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::ControlFlow;
use std::rc::Rc;

use super::Stream;
use super::config::Retention;
use super::scan::{MessageScan, Scanned, SubjectScan};
use super::select::{Selected, Selection};
use crate::jetstream::consumer::seek::Seek;
use crate::jetstream::consumer::state::Change;
use crate::jetstream::core::Core;

/// The unfinished tasks of a stream.
#[derive(Default)]
pub(crate) struct Tasks {
    queue: VecDeque<Task>,
    /// The removals in the stream's configuration record.
    pub(crate) intents: Vec<Intent>,
    /// A removal was queued since `intents` was logged.
    has_new_intent: bool,
    /// The stream is in [`Core::busy`]: it has tasks, or a backlog that they caused.
    pub(crate) is_busy: bool,
    /// Consumers whose deliveries wait for the tasks.
    pub(crate) deferred_consumers: Vec<u32>,
    /// The result of the last purge.
    pub(crate) purged: u64,
    /// The result of the last subject listing.
    pub(crate) listing: Listing,
    /// The result of the last selection.
    pub(crate) selected: Selected,
}

/// The persistent form of a removal. Repeating one is harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// Remove the messages below a sequence that match a filter; all of them if it is empty.
    Purge { filter: Box<[u8]>, below: u64 },
    /// Enforce the limits in the configuration.
    Limits,
    /// Remove the messages that no consumer needs.
    Interest,
}

/// A page of subjects with their message counts.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) subjects: Vec<(Rc<[u8]>, usize)>,
    /// The number of matching subjects, on all pages.
    pub(crate) total: usize,
}

enum Task {
    /// Finds the `keep` newest messages that match a filter, and then purges the others.
    Keep {
        filter: Box<[u8]>,
        keep: u64,
        scan: MessageScan,
        newest: BinaryHeap<Reverse<u64>>,
    },
    Purge {
        filter: Box<[u8]>,
        below: u64,
        scan: MessageScan,
    },
    /// Enforces `max_msgs_per_subject`, then `max_msgs` and `max_bytes`.
    Limits {
        subjects: Option<SubjectScan>,
        subject: Option<Rc<[u8]>>,
    },
    Interest {
        scan: MessageScan,
    },
    /// Positions a consumer and counts its pending messages.
    Seek {
        slot: u32,
        seek: Seek,
    },
    Select(Selection),
    List {
        scan: SubjectScan,
        page: std::ops::Range<usize>,
    },
}

/// Work that a task may do even if the turn's budget is spent, so that small ones never wait.
const VISITS_MIN: u64 = 512;

impl Tasks {
    /// Whether a task is unfinished.
    pub(crate) fn is_running(&self) -> bool {
        !self.queue.is_empty()
    }
}

impl Task {
    fn purge(filter: &[u8], below: u64) -> Self {
        Self::Purge { filter: filter.into(), below, scan: scan_of(filter, below) }
    }

    fn intent(&self) -> Option<Intent> {
        match self {
            Self::Purge { filter, below, .. } => {
                Some(Intent::Purge { filter: filter.clone(), below: *below })
            }
            Self::Limits { .. } => Some(Intent::Limits),
            Self::Interest { .. } => Some(Intent::Interest),
            Self::Keep { .. } | Self::Seek { .. } | Self::Select(_) | Self::List { .. } => None,
        }
    }
}

fn scan_of(filter: &[u8], below: u64) -> MessageScan {
    let filters = if filter.is_empty() { Vec::new() } else { vec![filter.into()] };
    MessageScan::new(filters, below)
}

impl Stream {
    /// Purges the messages that match `filter`: those below `seq`, or all but the newest `keep`. An
    /// empty or zero argument is unset. The number removed accumulates in [`Tasks::purged`].
    pub(crate) fn purge(&mut self, core: &mut Core, filter: &[u8], seq: u64, keep: u64) {
        let filter = if filter == b">" { b"" } else { filter };
        let end = self.messages.last_seq + 1;
        let below = if seq > 0 { seq.min(end) } else { end };
        self.tasks.purged = 0;
        let task = match (filter, keep) {
            (b"", 0) if below == end => {
                self.tasks.purged = self.take_all(core);
                self.skip_to(core, seq.saturating_sub(1));
                self.log_new_first(core);
                return self.skip_consumers(core);
            }
            (_, 0) => Task::purge(filter, below),
            (b"", _) => Task::purge(filter, self.messages.nth_newest(keep).unwrap_or(0)),
            (_, _) => {
                let (scan, newest) = (scan_of(filter, below), BinaryHeap::new());
                Task::Keep { filter: filter.into(), keep, scan, newest }
            }
        };
        self.start(core, task);
    }

    /// Moves the consumers that are behind the first message up to it, as nats-server does after a
    /// purge.
    fn skip_consumers(&mut self, core: &mut Core) {
        let first = self.messages.first_seq();
        core.charge(self.consumers.len());
        let last = first.saturating_sub(1);
        for consumer in self.consumers.iter_mut().filter(|it| it.ack_floor.stream_seq < last) {
            consumer.record(core, Change::Purged { first });
        }
    }

    /// Enforces the limits once the removals that are queued so far have finished.
    pub(crate) fn enforce_limits(&mut self, core: &mut Core, per_subject: bool) {
        // An earlier pass would discard messages to free capacity that a later roll-up frees.
        self.tasks.queue.retain(|task| !matches!(task, Task::Limits { subjects: None, .. }));
        self.start(core, self.limits_task(per_subject));
    }

    fn limits_task(&self, per_subject: bool) -> Task {
        let is_limited = per_subject && self.config.max_msgs_per_subject > 0;
        Task::Limits { subjects: is_limited.then(|| SubjectScan::new(Vec::new())), subject: None }
    }

    /// Applies interest retention to the messages that a consumer with these filters has given up.
    pub(crate) fn release_matching(&mut self, core: &mut Core, filters: Vec<Box<[u8]>>) {
        if self.config.retention != Retention::Interest {
            return;
        }
        if self.consumers.is_empty() {
            return self.purge(core, b"", 0, 0);
        }
        self.start(core, Task::Interest { scan: MessageScan::new(filters, u64::MAX) });
    }

    /// Positions a new consumer according to its deliver policy, then persists it.
    pub(crate) fn seek_to_start(&mut self, core: &mut Core, slot: u32) {
        let seek = self.consumers[slot].seek_to_start(&self.messages);
        self.start(core, Task::Seek { slot, seek });
    }

    /// Recomputes a consumer's `num_pending`.
    pub(crate) fn recount(&mut self, core: &mut Core, slot: u32) {
        self.start(core, Task::Seek { slot, seek: Seek::recount(&self.consumers[slot]) });
    }

    /// Collects a page of the subjects that match `filter` in [`Tasks::listing`].
    pub(crate) fn list_subjects(
        &mut self,
        core: &mut Core,
        filter: &[u8],
        page: std::ops::Range<usize>,
    ) {
        self.tasks.listing = Listing::default();
        self.start(core, Task::List { scan: SubjectScan::new(vec![filter.into()]), page });
    }

    /// Runs the scan of a get request, and leaves its result in [`Tasks::selected`].
    pub(crate) fn select(&mut self, core: &mut Core, selection: Selection) {
        self.start(core, Task::Select(selection));
    }

    /// Restarts the persisted removals, and rebuilds the consumer state that is not persisted.
    pub(crate) fn resume_tasks(&mut self, core: &mut Core) {
        for intent in self.tasks.intents.clone() {
            let task = match intent {
                Intent::Purge { filter, below } => Task::purge(&filter, below),
                Intent::Limits => self.limits_task(true),
                Intent::Interest => Task::Interest { scan: scan_of(b"", u64::MAX) },
            };
            self.enqueue(core, task);
        }
        let slots: Vec<u32> = self.consumers.iter().map(|it| it.slot).collect();
        for slot in slots {
            self.consumers[slot].drop_missing(&self.messages);
            self.recount(core, slot);
        }
    }

    fn start(&mut self, core: &mut Core, mut task: Task) {
        // Purges commute, which lets each roll-up of a batch take effect at once.
        let is_purge = |task: &Task| matches!(task, Task::Purge { .. });
        let may_run = self.tasks.queue.front().is_none_or(|it| is_purge(it) && is_purge(&task));
        let was_atomic = core.set_atomic(true);
        if !(may_run && self.advance(core, &mut task)) {
            self.tasks.has_new_intent |= task.intent().is_some();
            self.enqueue(core, task);
        }
        self.log_new_first(core);
        self.end_atomic(core, was_atomic);
    }

    /// Ends what [`Core::set_atomic`] began, for an operation that may start tasks. The outermost
    /// one persists their intents: a record for each roll-up of a batch would take quadratic space.
    pub(crate) fn end_atomic(&mut self, core: &mut Core, was_atomic: bool) {
        if !was_atomic && std::mem::take(&mut self.tasks.has_new_intent) {
            self.log_intents(core);
        }
        core.set_atomic(was_atomic);
    }

    fn enqueue(&mut self, core: &mut Core, task: Task) {
        self.tasks.queue.push_back(task);
        if !std::mem::replace(&mut self.tasks.is_busy, true) {
            core.busy.push_back(self.slot);
        }
    }

    /// Continues the tasks until the turn's budget is spent.
    pub(crate) fn run_tasks(&mut self, core: &mut Core) {
        let was_atomic = core.set_atomic(true);
        while !core.is_budget_spent()
            && let Some(mut task) = self.tasks.queue.pop_front()
        {
            let was_keep = matches!(task, Task::Keep { .. });
            if !self.advance(core, &mut task) {
                self.tasks.has_new_intent |= was_keep && matches!(task, Task::Purge { .. });
                self.tasks.queue.push_front(task);
            }
            self.log_new_first(core);
        }
        self.end_atomic(core, was_atomic);
        if !self.tasks.is_running() {
            // The stream accepts no change until now, so finished intents could stay meanwhile.
            self.log_intents(core);
            let waiting = self.tasks.deferred_consumers.drain(..);
            core.ready.extend(waiting.map(|slot| (self.slot, slot)));
        }
    }

    fn log_intents(&mut self, core: &mut Core) {
        let intents: Vec<Intent> = self.tasks.queue.iter().filter_map(Task::intent).collect();
        if intents != self.tasks.intents {
            self.tasks.intents = intents;
            self.relog_config(core);
        }
    }

    /// Runs a task until the turn's budget is spent. Returns whether it has finished.
    fn advance(&mut self, core: &mut Core, task: &mut Task) -> bool {
        let visited_min = core.visited.get() + VISITS_MIN;
        while core.visited.get() < visited_min || !core.is_budget_spent() {
            if self.step(core, task).is_break() {
                return true;
            }
        }
        false
    }

    /// Removes at most one message or visits a few subjects. Breaks when the task has finished.
    fn step(&mut self, core: &mut Core, task: &mut Task) -> ControlFlow<()> {
        match task {
            Task::Keep { filter, keep, scan, newest } => match scan.step(&self.messages) {
                Scanned::Message(seq) => {
                    core.charge(2);
                    newest.push(Reverse(seq));
                    if newest.len() as u64 > *keep {
                        newest.pop();
                    }
                }
                Scanned::Paused => {}
                Scanned::Done => *task = Task::purge(filter, newest.peek().map_or(0, |it| it.0)),
            },
            Task::Purge { filter, scan, .. } => match scan.step(&self.messages) {
                Scanned::Message(seq) => {
                    self.tasks.purged += u64::from(self.take(core, seq).is_some());
                }
                Scanned::Paused => {}
                Scanned::Done => {
                    if filter.is_empty() && self.tasks.purged > 0 {
                        self.skip_consumers(core);
                    }
                    return ControlFlow::Break(());
                }
            },
            Task::Limits { subjects, subject } => return self.step_limits(core, subjects, subject),
            Task::Interest { scan } => match scan.step(&self.messages) {
                Scanned::Message(seq) => self.release_one(core, seq),
                Scanned::Paused => {}
                Scanned::Done => return ControlFlow::Break(()),
            },
            Task::Seek { slot, seek } => {
                return seek.step(core, &mut self.consumers[*slot], &self.messages);
            }
            Task::Select(selection) => {
                if selection.step(&self.messages).is_break() {
                    self.tasks.selected = std::mem::take(&mut selection.selected);
                    return ControlFlow::Break(());
                }
            }
            Task::List { scan, .. } if scan.is_done() => return ControlFlow::Break(()),
            Task::List { scan, page } => {
                let listing = &mut self.tasks.listing;
                scan.step::<()>(&self.messages, |subject, seqs| {
                    if page.contains(&listing.total) {
                        listing.subjects.push((Rc::clone(subject), seqs.len()));
                    }
                    listing.total += 1;
                    ControlFlow::Continue(())
                });
            }
        }
        ControlFlow::Continue(())
    }

    fn step_limits(
        &mut self,
        core: &mut Core,
        subjects: &mut Option<SubjectScan>,
        subject: &mut Option<Rc<[u8]>>,
    ) -> ControlFlow<()> {
        if let Some(seq) = subject.as_ref().and_then(|it| self.excess_of_subject(it)) {
            self.take(core, seq);
        } else if let Some(scan) = subjects.as_mut().filter(|it| !it.is_done()) {
            let max = usize::try_from(self.config.max_msgs_per_subject).unwrap_or(usize::MAX);
            *subject = scan.step(&self.messages, |subject, seqs| {
                if seqs.len() > max {
                    ControlFlow::Break(Rc::clone(subject))
                } else {
                    ControlFlow::Continue(())
                }
            });
        } else if let Some(seq) = self.excess_of_totals() {
            self.take(core, seq);
        } else {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }
}
