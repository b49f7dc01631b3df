//! Pauses and resumes publishers, tells other shards about the load, and closes slow consumers.

use base::close::CloseReason;
use base::ids::{AccountId, ConnSlot, ShardId};
use conn::{Disconnect, PauseReason};
use routing::mailbox::{MessageSource, ShardMessage};

use crate::Engine;
use crate::jetstream::inbox::PublisherId;
use crate::scheduling::backpressure::{RESUMES_PER_TURN, await_progress, await_progress_again};
use crate::scheduling::queues::Queues;

/// Borrows the [`Queues`] of an engine, leaving its other fields available.
macro_rules! queues {
    ($engine:expr) => {
        Queues {
            now: $engine.now,
            options: &$engine.options,
            links: &$engine.links,
            mail: &$engine.mail,
            pending_bytes: &$engine.shared.pending_bytes,
        }
    };
}

impl Engine {
    /// Pauses a client if it must wait for the recipients of its messages.
    pub(crate) fn pause_if_slow(&mut self, slot: ConnSlot) {
        if self.router.load.is_light() && self.backpressure.reached_shards().is_empty() {
            return;
        }
        if let Some(account) = self.router.load.congested.take() {
            let publisher = PublisherId { shard: self.mail.shard, token: self.links.token(slot) };
            self.throttle(publisher, account);
        }
        let Some(client) = self.sessions.get(slot) else { return self.pause_if_mailbox_full(slot) };
        let reason = self.backpressure.reason_to_pause(
            (slot, client),
            &self.router.load,
            self.router.drop_for_slow,
            &queues!(self),
        );
        if let Some(reason) = reason {
            self.pause(slot, reason);
        }
    }

    /// Pauses a route that has filled a mailbox. Shards always drain their mailboxes, so the route
    /// waits only for CPU time, as it would for deliveries on its own shard.
    pub(crate) fn pause_if_mailbox_full(&mut self, slot: ConnSlot) {
        let full = queues!(self).full_mailboxes(self.backpressure.reached_shards());
        if !full.is_empty() {
            self.pause(slot, PauseReason::FullMailboxes(full));
        }
    }

    /// Pauses a connection whose last operation has added interest changes to a backlog.
    #[inline]
    pub(crate) fn pause_if_interest_backlog(&mut self, slot: ConnSlot) {
        if self.backpressure.take_interest_change()
            && self.mail.has_backlog()
            && self.sessions.publisher(slot).is_some_and(|publisher| !publisher.is_paused())
        {
            self.pause(slot, PauseReason::InterestBacklog);
        }
    }

    fn pause(&mut self, slot: ConnSlot, reason: PauseReason) {
        self.backpressure.pause(slot, reason, &mut self.links, &mut self.sessions);
        self.counters.stalled_clients += 1;
    }

    /// Resumes a limited number of publishers whose cause for pausing has cleared.
    pub(crate) fn resume_paused(&mut self) {
        if !self.backpressure.begin_check(self.now) {
            return;
        }
        let queues = queues!(self);
        let caught_up =
            self.backpressure.take_caught_up(|slow, account| queues.is_wait_over(slow, account));
        let full_routes = self.backpressure.full_routes_mut();
        let released =
            full_routes.release(self.mail.shard, |route| queues.has_route_capacity(route));
        for (shard, publisher) in caught_up {
            self.mail.post(shard, ShardMessage::CaughtUp(publisher));
        }
        for account in released {
            let message = || ShardMessage::FullRoutes { account, is_full: false };
            self.mail.post_all(self.mail.others(), message);
        }
        let mut resumed = 0;
        let mut paused = self.backpressure.take_paused();
        paused.retain(|&token| {
            if !self.links.is_live(token) {
                return false;
            }
            if resumed < RESUMES_PER_TURN
                && self.backpressure.may_resume(token, &self.sessions, &queues!(self))
            {
                resumed += 1;
                self.resume(ConnSlot::of(token));
                return false;
            }
            await_progress_again(&mut self.links, &self.sessions, token);
            true
        });
        self.backpressure.restore_paused(paused, resumed);
    }

    /// Reports a change in recipient load to a publisher's shard.
    pub(crate) fn report_load(
        &mut self,
        shard: ShardId,
        source: Option<(MessageSource, AccountId)>,
    ) {
        if let (Some((source, _)), Some(account)) = (source, self.router.load.congested) {
            self.throttle(PublisherId { shard: source.home, token: source.publisher }, account);
        }
        if let Some((_, account)) = source {
            self.note_full_routes(account);
        }
        if let Some((MessageSource { publisher, hops: 0, .. }, account)) = source {
            if self.router.load.all_slow() {
                let queues = queues!(self);
                let slow = queues.tokens(&self.router.load.slow);
                if !queues.is_wait_over(&slow, account) {
                    await_progress(&mut self.links, &slow);
                    if self.backpressure.report_slow(shard, publisher, account, slow) {
                        self.mail.post(shard, ShardMessage::Slow(publisher));
                    }
                }
            } else if self.router.load.has_fast && self.backpressure.retract_slow(shard, publisher)
            {
                self.mail.post(shard, ShardMessage::CaughtUp(publisher));
            }
        }
        self.router.load.clear();
    }

    /// Records the routes that the latest deliveries in `account` found full.
    pub(crate) fn note_full_routes(&mut self, account: AccountId) {
        if self.router.load.over.is_empty() {
            return;
        }
        let routes = self.router.load.over.iter().map(|slot| self.links.token(*slot));
        if self.backpressure.full_routes_mut().note(self.mail.shard, account, routes) {
            let message = || ShardMessage::FullRoutes { account, is_full: true };
            self.mail.post_all(self.mail.others(), message);
        }
    }

    /// Closes the recipients that have exceeded `max_pending`.
    pub(crate) fn settle_overflowed(&mut self) {
        while let Some(slot) = self.router.overflowed.pop() {
            let client = self.sessions.get(slot).filter(|_| self.links.is_open(slot));
            if let Some(client) = client {
                let label = self.label(client);
                let max = self.options.outbound.max_pending;
                tracing::info!("{label} - Slow Consumer Detected: MaxPending of {max} Exceeded");
                self.close_slow(slot, CloseReason::SlowConsumerPendingBytes);
            }
        }
    }

    /// Counts and closes a slow consumer.
    pub(super) fn close_slow(&mut self, slot: ConnSlot, reason: CloseReason) {
        self.count_slow_consumer(slot);
        self.close(slot, Disconnect { reason, error: None });
    }
}
