//! Makes the connections with the largest backlogs pay for the server's memory limit.

use std::sync::atomic::Ordering;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;

use crate::Engine;
use crate::scheduling::memory_limit::Payment;

impl Engine {
    /// Whether this shard has to watch the memory limit. Those that do not hold at most a quarter
    /// of it together.
    pub(crate) fn holds_much_memory(&self) -> bool {
        let held = self.sends.held_bytes();
        held.saturating_mul(4 * self.mail.shards()) > self.options.max_pending_total
    }

    pub(crate) fn enforce_memory_limit(&mut self) {
        // All shards write the counter, so it is read only if necessary. Relaxed: it synchronizes
        // nothing.
        let total = &self.shared.pending_bytes;
        let used = if self.holds_much_memory() { total.load(Ordering::Relaxed) } else { 0 };
        let largest = (self.mail.shard, &self.shared.largest_backlogs);
        let limit = self.options.max_pending_total;
        for (slot, payment) in self.memory_limit.check(largest, &self.links, used, limit, self.now)
        {
            self.pay(slot, payment);
        }
    }

    fn pay(&mut self, slot: ConnSlot, payment: Payment) {
        let is_open = self.links.is_open(slot);
        let Some(link) = self.links.at_mut(slot) else { return };
        let pending = link.pending_bytes() + link.held_bytes();
        match payment {
            Payment::Shed => link.shedding.get_or_insert_default().cap_below(pending),
            Payment::Close if is_open => {
                let max = self.options.max_pending_total;
                let text = format!(
                    "Slow Consumer Detected: max_pending_total of {max} Exceeded with the largest \
                     backlog, {pending} bytes"
                );
                self.log_notice(slot, &text);
                self.close_slow(slot, CloseReason::SlowConsumerPendingBytes);
            }
            Payment::Close => self.abort(slot),
        }
    }
}
