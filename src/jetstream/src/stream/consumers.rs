//! The requests to a consumer that also involve its stream's retention or tasks.
//!
//! A [`Consumer`](crate::consumer::Consumer) only reads the [log](super::log), and returns what the
//! rest of the stream has to do: release acknowledged messages, or run a scan.
//!
//! To *release* a message is to remove it from an interest stream or work queue, unless another
//! consumer still needs it; the `reaper` does that. The `runner` runs scans that may take several
//! turns of the event loop.

use ringmesh_auth::permissions::Principal;
use ringmesh_routing::router::Delivered;

use super::Stream;
use super::config::Retention;
use super::consumer_tasks::ConsumerTask;
use super::table::{Definition, Key};
use super::tasks::Confirmation;
use crate::consumer::Announcement;
use crate::consumer::acks::{AckSubject, Acked, Applied, confirmation, send_no_responders};
use crate::consumer::config::{AckPolicy, ConsumerConfig, PriorityPolicy};
use crate::consumer::lifecycle::Updated;
use crate::core::Core;
use crate::error::ApiError;
use crate::operation::GatedBus;

impl Stream {
    /// Adds a consumer at its start position, and announces it. Returns its slot.
    pub(crate) fn create_consumer(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        config: ConsumerConfig,
        creator: Principal,
    ) -> Result<u32, ApiError> {
        let name = if config.name.is_empty() { core.random_name(8) } else { config.name.clone() };
        let slot = self.consumers.add(core, &self.log, &name, config, creator)?;
        self.consumers[slot].announcement = Announcement::Due;
        self.runner().seek_to_start(core, slot);
        self.consumers.open(core, bus, &self.log, slot);
        self.consumers[slot].announce(core, bus, self.log.stream_ref());
        Ok(slot)
    }

    /// Applies a new configuration to the consumer in `slot`, if the change is allowed.
    pub(crate) fn update_consumer(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        slot: u32,
        config: ConsumerConfig,
    ) -> Result<(), ApiError> {
        let Updated { needs_recount, old_filters, revisions, old_pages } =
            self.consumers.update(core, bus, &self.log, slot, config)?;
        self.runner().delete_pages(core, old_pages);
        for revision in revisions {
            self.runner()
                .start_consumer_task(core, ConsumerTask::Revise { slot, revision, from: 0 });
        }
        if needs_recount {
            self.runner().recount(core, slot);
        }
        // The filters have changed. An interest stream may now have messages that only the old
        // filters matched, and that no consumer needs any more.
        if let Some(filters) = old_filters {
            self.runner().release_matching(core, filters);
        }
        Ok(())
    }

    /// Deletes a consumer, fails its pull requests and removes messages that only it retained.
    pub(crate) fn remove_consumer(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, slot: u32) {
        let Some((mut consumer, pages)) = self.consumers.delete(core, &self.log, slot) else {
            return;
        };
        self.runner().delete_pages(core, pages);
        self.runner().release_matching(core, std::mem::take(&mut consumer.filters));
        consumer.close(core, bus, self.log.stream_ref());
    }

    /// Gives a stream that has restarted empty the consumers of its [`Definition`]. `lines` is
    /// their backup from the cluster's catalog of streams, one consumer per line.
    pub(crate) fn recreate_consumers(&mut self, core: &mut Core, lines: &str) {
        for line in lines.lines() {
            if let Some(slot) = self.consumers.recreate(core, &self.log, line) {
                self.runner().seek_to_start(core, slot);
            }
        }
    }

    /// After an operator has restored an abandoned replica, adds the consumers that were created
    /// while it was abandoned.
    ///
    /// The consumers are added once per restore. The catalog may still list a consumer that has
    /// been deleted since, and doing it at every start would bring that consumer back.
    pub(crate) fn add_interim_consumers(&mut self, core: &mut Core, definition: &Definition) {
        let Some(epoch) = definition.restored_epoch.map(u64::to_le_bytes) else { return };
        let key = Key::RestoredEpoch.encode();
        if self.log.messages.value(&key).is_none_or(|seen| seen != epoch) {
            self.log.messages.put(&key, &epoch);
            self.recreate_consumers(core, &definition.consumers);
        }
    }

    /// Lets a consumer deliver its available messages, within the work budget of this turn. It also
    /// publishes its dead letters.
    pub(crate) fn serve(&mut self, slot: u32, core: &mut Core, bus: &mut GatedBus<'_>) {
        self.check_for_losses(core);
        let Some(consumer) = self.consumers.get_mut(slot) else { return };
        // While the stream has an unfinished scan, or an API request that waits for a scan, the
        // consumer is put on a waiting list and is served afterwards. `is_ready` marks the consumer
        // as queued, so that `wake` does not queue it a second time.
        consumer.is_ready = self.tasks.defer_consumer(slot);
        if consumer.is_ready {
            return;
        }
        // With the ack policy `none`, a delivery counts as an acknowledgement. `None` means that
        // the account has no JetStream.
        let Some(acked) = consumer.deliver(core, bus, &mut self.log) else { return };
        if !acked.is_empty() {
            self.consumers.on_advanced(core, &self.log, slot);
        }
        self.reaper().release(core, &acked);
        // Skip this during a restore, during a handover to another leader, and after a disk
        // failure.
        if self.log.is_complete && !self.log.is_leaving(core) && !self.log.has_failed(core) {
            let consumer = &mut self.consumers[slot];
            // With `ringmesh.order_by`, find the next message of each key whose messages the
            // consumer has had to skip.
            consumer.search_backlogs(core, &mut self.log);
            let acked = consumer.send_dead_letters(core, bus, &mut self.log);
            self.reaper().release(core, &acked);
        }
        self.consumers[slot].end_round(core, bus, &self.log);
    }

    /// Validates and queues a pull request.
    pub(crate) fn pull(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        slot: u32,
        body: &[u8],
        reply: &[u8],
    ) {
        let consumer = &mut self.consumers[slot];
        let Some(pull) = consumer.admit_pull(core, bus, self.log.account, body, reply) else {
            return;
        };
        // If this leader crashes, the next leader must end the request, so that the client pulls
        // again. The next leader needs the reply subject for that and, for an ordered consumer, the
        // size of the request (see `consumer::failover`). Only a replicated stream can get a new
        // leader while the client stays connected.
        let is_recorded = self.log.commits.is_replicated && pull.is_recorded();
        if self.log.commits.is_replicated {
            consumer.record_pull_size(&pull);
        }
        consumer.pulls.waiting.push_back(pull);
        if consumer.config.priority_policy == PriorityPolicy::Prioritized {
            // Deliver at the end of the turn, because a request with a higher priority may still
            // arrive.
            consumer.wake(core, self.log.slot);
        } else {
            self.serve(slot, core, bus);
        }
        if is_recorded {
            self.consumers[slot].record_inbox(core, reply);
        }
    }

    /// Applies an acknowledgement, and confirms it if it has a reply subject.
    pub(crate) fn on_ack(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        ack: AckSubject<'_>,
        message: &Delivered,
    ) {
        let slot = self.consumers.slot_of(ack.consumer);
        let expects_acks = |slot: u32| self.consumers[slot].config.ack_policy != AckPolicy::None;
        let Some(slot) = slot.filter(|slot| expects_acks(*slot)) else {
            return send_no_responders(core, bus, self.log.account, message);
        };
        // The acknowledgement would be discarded, so it must not be confirmed.
        if self.consumers[slot].awaits_room(&self.log) {
            return;
        }
        let applied = self.consumers[slot].on_ack(core, bus, &self.log, ack, message);
        let Some(Applied { acked, pull, redelivered_up_to }) = applied else { return };
        self.on_acked(core, acked);
        // `+NXT` is both an acknowledgement and a pull request, and its reply subject is for the
        // messages.
        match (pull, &message.reply) {
            (Some(request), Some(reply)) => self.pull(core, bus, slot, request, reply),
            (None, Some(reply)) => {
                let body = confirmation(message, redelivered_up_to);
                // A task is still removing the message. Followers do not know of that task, and
                // would return the message to a get that follows the confirmation.
                if self.tasks.is_running() && self.log.config.retention != Retention::Limits {
                    self.tasks.confirmation =
                        Some(Confirmation { reply: reply.clone(), body: body.into() });
                } else {
                    bus.reply(self.log.account, reply, &body);
                }
            }
            (_, None) => {}
        }
    }

    /// Releases acknowledged messages, and starts the rest of a large cumulative acknowledgement.
    /// That task is persisted as an intent, so a crash cannot undo a confirmed part of it.
    fn on_acked(&mut self, core: &mut Core, Acked { seqs, rest }: Acked) {
        self.reaper().release(core, &seqs);
        if let Some(task) = rest {
            self.runner().start_consumer_task(core, *task);
        }
    }

    /// Handles a flow control response, which may also acknowledge messages.
    pub(crate) fn on_flow_response(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        slot: u32,
        message: &Delivered,
    ) {
        if !self.consumers[slot].awaits_room(&self.log)
            && let Some(acked) = self.consumers[slot].on_flow_message(core, message)
        {
            self.on_acked(core, acked);
            self.serve(slot, core, bus);
        }
    }

    /// Handles the reply to a dead letter: the copy of a failed message that a consumer has
    /// published to another stream. The PubAck of the copy acknowledges the original.
    pub(crate) fn on_dead_letter_reply(&mut self, core: &mut Core, message: &Delivered) {
        if let Some(seq) = self.consumers.on_dead_letter_reply(core, &self.log, message) {
            self.reaper().release(core, &[seq]);
        }
    }
}
