//! `CONSUMER.REDRIVE`: makes one consumer deliver messages again, with a fresh delivery count.
//!
//! The request names stream sequences, or else takes all exhausted messages. A message is taken
//! only if it has been delivered and is no longer pending, and only while `max_ack_pending` has
//! room. A message must also wait while its dead letter is unconfirmed. With `ringmesh.order_by`,
//! it must wait while its key is busy.
//!
//! Nothing is republished. A republished message would reach every other consumer too, and its
//! subject would have to come from the headers of a dead letter, which can be forged.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use ringmesh_storage::{Meta, Pending};
use serde::{Deserialize, Serialize};

use super::Consumer;
use super::config::{AckPolicy, DeliverPolicy};
use super::state::Change;
use crate::core::{Core, MESSAGE_VISITS};
use crate::error::ApiError;
use crate::operation::GatedBus;
use crate::stream::log::MessageLog;
use crate::stream::messages::Messages;
use crate::time::stored_at;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct RedriveRequest {
    seqs: Option<Vec<u64>>,
}

/// The response to a redrive.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Redriven {
    redriven: usize,
    /// How many messages were left for a later request, because `max_ack_pending` was reached,
    /// their keys were busy, or their dead letters were unconfirmed.
    remaining: usize,
}

/// A redrive in progress. It runs in steps, as a [task](crate::stream::tasks) of its stream,
/// because looking its messages up may take disk reads.
#[derive(Debug)]
pub(crate) struct Redrive {
    /// The sequences of the request; `None` for the messages that have reached `max_deliver`.
    named: Option<BTreeSet<u64>>,
    /// The lowest sequence that has not been considered.
    from: u64,
    result: Redriven,
}

impl Redrive {
    /// Considers one message. Breaks with the result after the last.
    pub(crate) fn step(
        &mut self,
        core: &mut Core,
        consumer: &mut Consumer,
        messages: &Messages,
    ) -> Result<ControlFlow<Redriven>, Pending> {
        let next = match &self.named {
            // Look at named messages even when the consumer is full, to count how many remain.
            Some(named) => named.range(self.from..).next().copied(),
            None if consumer.state.is_full() => None,
            None => consumer.state.first_exhausted(self.from),
        };
        let Some(seq) = next else {
            if self.named.is_none() {
                self.result.remaining = consumer.state.exhausted_count();
            }
            return Ok(ControlFlow::Break(self.result));
        };
        core.spend_work(MESSAGE_VISITS);
        match messages.get(seq)? {
            Some(stored) => self.take(core, consumer, &stored),
            // The stream has removed the message. After a filter update, the consumer is not
            // notified of every removal, so drop any state that it still has for the message.
            None if consumer.state.mark_acked(seq) => consumer.log_removed(core, seq),
            None => {}
        }
        self.from = seq + 1;
        Ok(ControlFlow::Continue(()))
    }

    /// Queues one message for redelivery, or counts it as `remaining` if it must wait. Ignores a
    /// message that the consumer has not finished with.
    fn take(&mut self, core: &mut Core, consumer: &mut Consumer, stored: &Meta) {
        let seq = stored.seq;
        if consumer.state.has_failed(seq) {
            // The message has failed, and the other stream has not yet confirmed its dead letter. A
            // client may already have read that dead letter, and so ask this early. The message can
            // be redriven once the PubAck has arrived.
            self.result.remaining += 1;
            return;
        }
        if !consumer.state.is_exhausted(seq) && !consumer.has_finished(core, stored) {
            return;
        }
        let keys = consumer.state.keys.as_ref();
        if consumer.state.is_full() || keys.is_some_and(|keys| !keys.is_available(&stored.subject))
        {
            self.result.remaining += 1;
            return;
        }
        let key = keys.map_or(&[][..], |keys| keys.key_of(&stored.subject));
        consumer.record(core, Change::Redriven { seq, at: core.date(), key });
        self.result.redriven += 1;
    }
}

impl Consumer {
    /// Whether a message has been delivered, and is no longer pending.
    fn has_finished(&self, core: &Core, stored: &Meta) -> bool {
        // A redrive must not reveal what precedes the consumer's start.
        let is_after_start = match self.config.deliver_policy {
            DeliverPolicy::All => true,
            DeliverPolicy::ByStartSequence => stored.seq >= self.config.opt_start_seq,
            DeliverPolicy::ByStartTime => {
                stored_at(stored) >= self.config.opt_start_time.unwrap_or_default().wall()
            }
            // The configuration does not say where these consumers started, so only messages since
            // their creation count.
            DeliverPolicy::Last | DeliverPolicy::New | DeliverPolicy::LastPerSubject => {
                stored_at(stored) >= self.created
            }
        };
        is_after_start
            && stored.seq <= self.state.delivered.stream_seq
            && self.matches(core, &stored.subject)
            && !self.state.needs(stored.seq, &stored.subject)
    }

    /// Validates a redrive request, and returns the task that carries it out.
    pub(crate) fn plan_redrive(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        RedriveRequest { seqs }: RedriveRequest,
    ) -> Result<Redrive, ApiError> {
        if !matches!(self.config.ack_policy, AckPolicy::Explicit | AckPolicy::All) {
            return Err(ApiError::new(400, 10003, "redrive requires ack policy explicit or all"));
        }
        // A message whose last allowed delivery got a NAK stays queued until a worker pulls. Mark
        // such messages as exhausted now, so that the redrive finds them.
        let queued = self.state.redeliveries().inspect(|_| core.spend_work(1));
        let spent: Vec<u64> =
            queued.filter(|seq| self.state.has_reached_max_deliver(*seq)).collect();
        let parent = log.stream_ref();
        for seq in spent {
            self.exhaust(core, bus, parent, seq);
        }
        self.wake(core, log.slot);
        let is_delivered = |seq: &u64| *seq < self.state.cursor.next;
        let named = seqs.map(|seqs| seqs.into_iter().filter(is_delivered).collect());
        Ok(Redrive { named, from: 0, result: Redriven::default() })
    }
}
