//! The [tasks](super::tasks) whose cost grows with the number of a stream's consumers, or with the
//! unacknowledged messages of one consumer.
//!
//! The stream is busy while a task runs, so no consumer is created or deleted between two steps.
//! A task can therefore keep a consumer's slot, and can visit all consumers by counting slots.

use std::rc::Rc;

use ringmesh_base::subject;
use ringmesh_ring::WallTime;
use ringmesh_storage::Pending;

use super::config::Retention;
use super::contents::Contents;
use crate::consumer::Consumer;
use crate::consumer::load::Loader;
use crate::consumer::pages::PageSet;
use crate::consumer::seek::Seek;
use crate::consumer::state::{Change, Revision};
use crate::consumer::table::Consumers;
use crate::core::{Core, Event, MESSAGE_VISITS};

pub(crate) enum ConsumerTask {
    Load(Box<Loader>),
    /// From `slot` on, drops each consumer's state of messages that are gone, and recomputes its
    /// `num_pending`.
    Reconcile {
        slot: u32,
        seek: Option<Seek>,
    },
    /// From `slot` on, moves the consumers that are behind `first` up to it, as nats-server does
    /// after a purge without a filter.
    SkipPurged {
        slot: u32,
        first: u64,
    },
    /// From `slot` on, moves the consumers for which a purge of `filter` has left nothing to the
    /// end of the stream.
    SkipCovered {
        slot: u32,
        filter: Box<[u8]>,
    },
    /// The rest of a cumulative acknowledgement. It has the consumer's name instead of a slot,
    /// because the next leader may have to finish it.
    Acknowledge {
        consumer: Rc<str>,
        seq: u64,
        at: WallTime,
    },
    /// Applies an update of a consumer to its pending messages at or after `from`.
    Revise {
        slot: u32,
        revision: Revision,
        from: u64,
    },
    /// Deletes the pages of a consumer that was deleted or reset.
    DeletePages(PageSet),
}

impl ConsumerTask {
    /// Does a bounded amount of work. Returns whether the task has finished.
    pub(super) fn step(
        &mut self,
        core: &mut Core,
        contents: &mut Contents<'_>,
    ) -> Result<bool, Pending> {
        core.spend_work(1);
        let Contents { log, consumers, .. } = contents;
        match self {
            // The stream must serve nothing until the node has stopped it.
            Self::Load(_) if consumers.load_error.is_some() => Err(Pending::UNSPECIFIED),
            Self::Load(loader) => loader.step(core, log, consumers).map_err(|error| {
                consumers.load_error = Some(error);
                core.events.push(Event::LoadFailed(log.group));
                Pending::UNSPECIFIED
            }),
            Self::Reconcile { slot, seek } => visit(consumers, slot, |consumer| {
                let current = seek.get_or_insert_with(|| {
                    core.spend_work(MESSAGE_VISITS * (2 + consumer.filters.len()));
                    Seek::reconcile(consumer)
                });
                if current.step(core, consumer, log)?.is_break() {
                    *seek = None;
                }
                Ok(seek.is_none())
            }),
            Self::SkipPurged { slot, first } => {
                visit(consumers, slot, |consumer| Ok(consumer.skip_purged(core, log.slot, *first)))
            }
            Self::SkipCovered { slot, filter } => visit(consumers, slot, |consumer| {
                core.spend_work(consumer.filters.len());
                let is_covered = !consumer.filters.is_empty()
                    && consumer.filters.iter().all(|own| subject::covers(filter, own));
                if is_covered && consumer.state.is_drained() {
                    core.spend_work(4 * MESSAGE_VISITS);
                    consumer.record(core, Change::Purged { first: log.messages.last_seq() + 1 });
                }
                Ok(true)
            }),
            Self::Acknowledge { consumer, seq, at } => {
                // A new leader lacks the consumer if the consumer was not persisted.
                let Some(slot) = consumers.slot_of(consumer) else { return Ok(true) };
                acknowledge(core, contents, slot, *seq, *at)
            }
            Self::Revise { slot, revision, from } => {
                let next = consumers[*slot].revise(core, *revision, *from);
                Ok(next.inspect(|next| *from = *next).is_none())
            }
            Self::DeletePages(set) => Ok(!set.delete_next(core, &log.messages)),
        }
    }
}

/// Takes a step with the consumer in `slot`, and moves on to the next slot if `step` returns true.
/// Returns whether all slots have been visited.
fn visit(
    consumers: &mut Consumers,
    slot: &mut u32,
    step: impl FnOnce(&mut Consumer) -> Result<bool, Pending>,
) -> Result<bool, Pending> {
    if consumers.get_mut(*slot).map_or(Ok(true), step)? {
        *slot += 1;
    }
    Ok(*slot as usize >= consumers.slot_count())
}

/// Takes a step of a cumulative acknowledgement. Returns whether it was the last step.
fn acknowledge(
    core: &mut Core,
    contents: &mut Contents<'_>,
    slot: u32,
    seq: u64,
    at: WallTime,
) -> Result<bool, Pending> {
    let consumer = &mut contents.consumers[slot];
    if contents.log.config.retention == Retention::Limits {
        return Ok(consumer.acknowledge_up_to(core, seq, at).rest.is_none());
    }
    // Read the message first, so that it is acknowledged and released in the same step. After a
    // crash between the two, a work queue would keep the message for ever.
    let Some(first) = consumer.state.unacked_up_to(seq, 1).pop() else { return Ok(true) };
    let stored = contents.log.messages.get(first)?;
    core.spend_work(4 * MESSAGE_VISITS);
    consumer.record(core, Change::AckedUpTo { seq: first, at });
    stored.inspect(|meta| contents.release_one(core, meta));
    Ok(false)
}
