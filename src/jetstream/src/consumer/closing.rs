//! Closes the consumers of streams that have stopped, a few in each turn.
//!
//! When a stream is deleted or loses its leadership, each consumer must end its pull requests and
//! free its memory. For 60,000 consumers that takes many turns, so the stream leaves its consumers
//! here. Another stream may take the stream's slot at once, because timers and the index of unbound
//! consumers also carry a consumer's unique id.

use std::collections::VecDeque;

use ringmesh_base::ids::AccountId;
use ringmesh_storage::Partition;

use super::table::{CONSUMER_VISITS, Consumers};
use crate::core::{Core, MESSAGE_VISITS};
use crate::operation::GatedBus;
use crate::stream::log::MessageLog;

/// The stopped streams of a shard that still have consumers, in round-robin order.
#[derive(Default)]
pub(crate) struct Closing(VecDeque<StoppedStream>);

impl Closing {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[cfg(test)]
    pub(crate) fn consumer_count(&self) -> usize {
        self.0.iter().map(|stream| stream.consumers.len()).sum()
    }

    pub(crate) fn pop(&mut self) -> Option<StoppedStream> {
        self.0.pop_front()
    }
}

/// How fast the consumers of a stopped stream close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    AtOnce,
    WithinBudget,
}

/// What is left of a stream until its last consumer has closed.
pub(crate) struct StoppedStream {
    account: AccountId,
    slot: u32,
    /// Only frees the consumers' memory. The stream may no longer write to its partition.
    partition: Partition,
    consumers: Consumers,
    /// The status that ends waiting pull requests.
    status: &'static str,
}

impl StoppedStream {
    /// Takes all consumers from the stream of `log`.
    pub(crate) fn new(log: &MessageLog, consumers: &mut Consumers, status: &'static str) -> Self {
        Self {
            account: log.account,
            slot: log.slot,
            partition: log.messages.clone(),
            consumers: consumers.take_all(),
            status,
        }
    }

    /// Closes consumers, and leaves any others in [`Core::closing`].
    pub(crate) fn close(mut self, core: &mut Core, bus: &mut GatedBus<'_>, pace: Pace) {
        while (pace == Pace::AtOnce || !core.is_budget_spent())
            && let Some(mut consumer) = self.consumers.detach_first()
        {
            let entries = consumer.pulls.waiting.len() + consumer.filters.len();
            core.spend_work(CONSUMER_VISITS + entries * MESSAGE_VISITS);
            core.unbound.remove(self.account, self.slot, &consumer);
            core.timers.cancel(consumer.timer_key(self.slot));
            consumer.unsubscribe(bus);
            consumer.suspend(core, bus, self.account, self.status);
            consumer.state.discard(&self.partition);
        }
        if !self.consumers.is_empty() {
            core.closing.0.push_back(self);
        }
    }
}
