//! Pauses and resumes publishers, reports backlogs to their shards and servers, and closes slow
//! consumers.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnSlot, ShardId, ShardSet};
use ringmesh_conn::{Disconnect, PauseReason, Protocol};
use ringmesh_proto::route::{Fill, encode_backlog};
use ringmesh_ring::Token;
use ringmesh_routing::mailbox::{MessageSource, ShardMessage};
use ringmesh_routing::outbound::ReceiveMode;

use crate::Engine;
use crate::pipeline::NO_PUBLISHER;
use crate::scheduling::PublisherId;
use crate::scheduling::backpressure::{RESUMES_PER_TURN, sent};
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
    /// Pauses a connection if it must wait for the recipients of its last message.
    pub(crate) fn pause_if_slow(&mut self, slot: ConnSlot) {
        let shards = self.backpressure.reached_shards();
        if self.router.load.is_light() && shards.is_empty() {
            return;
        }
        let publisher = self.publisher_id(slot);
        if let Some(account) = self.router.load.congested.take() {
            self.throttle(publisher, account);
        }
        let Some(client) = self.sessions.get(slot) else { return self.pause_if_mailbox_full(slot) };
        // Pausing a gateway for one account's streams would stall the other accounts.
        if self.backpressure.is_throttled(publisher.token) && !client.kind.profile().is_multiplexed
        {
            return self.pause(slot, PauseReason::JetStreamBacklog);
        }
        if self.backpressure.is_assessment_due(&client.publisher) {
            self.assess_recipients(slot);
        }
        if !self.sessions.is_paused(slot) {
            self.pause_if_mailbox_full(slot);
        }
    }

    /// Records the recipients of a read.
    #[inline]
    pub(crate) fn end_publisher(&mut self, slot: ConnSlot) {
        if self.router.load.has_recipients() || !self.backpressure.reached_shards().is_empty() {
            self.assess_recipients(slot);
        }
    }

    fn publisher_id(&self, slot: ConnSlot) -> PublisherId {
        PublisherId { shard: self.mail.shard, token: self.links.token(slot) }
    }

    /// Records the current publisher's latest recipients. If all its recipients lag, it may have to
    /// wait, or is told so if it is a server.
    fn assess_recipients(&mut self, slot: ConnSlot) {
        let id = self.publisher_id(slot);
        let shards = self.backpressure.reached_shards();
        let feed = self.backpressure.feeds.entry(id);
        feed.record(&mut self.router.load, shards, &self.links);
        if feed.is_calm() {
            return;
        }
        let queues = queues!(self);
        let fill = feed.assess(&queues);
        let Some(publisher) = self.sessions.publisher(slot) else { return };
        let protocol = self.sessions.get(slot).map(|session| session.kind.protocol());
        let may_pause = match protocol {
            Some(Protocol::Client | Protocol::Mqtt) => true,
            Some(Protocol::Leaf) => self.links.at(slot).is_some_and(|link| !link.lag.peer_reports),
            Some(Protocol::Gateway) | None => false,
        };
        match fill {
            None => feed.pacing.on_healthy(self.now),
            Some(fill) if may_pause && !publisher.is_paused() => {
                if feed.pacing.pauses(fill, sent(publisher), &self.router.marks, self.now) {
                    if feed.has_low_bandwidth(&queues)
                        && let Some(link) = self.links.at_mut(slot)
                    {
                        link.receive_mode = ReceiveMode::LowBandwidth;
                    }
                    self.pause(slot, PauseReason::SlowRecipients);
                }
            }
            Some(_) => {}
        }
        if self.is_server(slot) {
            self.report_backlog(id, fill);
        }
    }

    fn is_server(&self, slot: ConnSlot) -> bool {
        let is_peer =
            |session: &ringmesh_conn::Session| session.kind.is_leaf() || session.kind.is_gateway();
        self.sessions.is_route(slot) || self.sessions.get(slot).is_some_and(is_peer)
    }

    /// Tells a publisher's shard, or the server that it is, how its recipients are doing.
    fn report_backlog(&mut self, publisher: PublisherId, fill: Option<Fill>) {
        if self.backpressure.tell(publisher, fill) {
            self.send_backlog(publisher, fill);
        }
    }

    fn send_backlog(&mut self, PublisherId { shard, token }: PublisherId, fill: Option<Fill>) {
        if shard != self.mail.shard {
            self.mail.post(shard, ShardMessage::Backlog { publisher: token, fill });
        } else if self.links.is_live(token) {
            self.send(ConnSlot::of(token), |out| encode_backlog(out, fill));
        }
    }

    /// Handles another shard's report about the recipients of a connection of this shard.
    pub(crate) fn on_shard_backlog(&mut self, from: ShardId, token: Token, fill: Option<Fill>) {
        if !self.links.is_live(token) {
            return;
        }
        let publisher = PublisherId { shard: self.mail.shard, token };
        let feed = self.backpressure.feeds.entry(publisher);
        feed.set_report(from, fill);
        let fill = feed.assess(&queues!(self));
        self.backpressure.note_progress();
        if self.is_server(ConnSlot::of(token)) {
            self.report_backlog(publisher, fill);
        }
    }

    /// Handles another server's report about the recipients of what this server sends it.
    pub(crate) fn on_peer_backlog(&mut self, slot: ConnSlot, fill: Option<Fill>) {
        let Some(link) = self.links.at_mut(slot) else { return };
        link.lag.reported = fill;
        self.backpressure.note_progress();
        // The peer pauses a leaf node connection unless it learns that its reports are heeded.
        if !std::mem::replace(&mut link.lag.peer_reports, true) && link.kind.leaf().is_some() {
            let publisher = self.publisher_id(slot);
            let told = self.backpressure.feeds.entry(publisher).told;
            self.send_backlog(publisher, told);
        }
    }

    /// Pauses a connection that has filled a mailbox. Shards always drain their mailboxes, so it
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
        self.backpressure.pause(self.links.token(slot), reason, &mut self.sessions);
        self.counters.stalled_clients += 1;
    }

    /// Resumes a limited number of publishers whose cause for pausing has cleared.
    pub(crate) fn resume_paused(&mut self) {
        if !self.backpressure.begin_check(self.now) {
            return;
        }
        let queues = queues!(self);
        let revised = self.backpressure.revise_reports(&queues);
        let full_routes = self.backpressure.full_routes_mut();
        let released =
            full_routes.release(self.mail.shard, |route| queues.has_route_capacity(route));
        for (publisher, fill) in revised {
            self.send_backlog(publisher, fill);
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
            true
        });
        self.backpressure.restore_paused(paused, resumed);
    }

    /// Records the recipients of messages from another shard, and reports a change to it.
    pub(crate) fn report_load(&mut self, source: Option<(MessageSource, AccountId)>) {
        if let Some((source, account)) = source {
            let publisher = PublisherId { shard: source.home, token: source.publisher };
            if let Some(account) = self.router.load.congested {
                self.throttle(publisher, account);
            }
            if publisher.token == NO_PUBLISHER {
                self.note_full_routes(account);
            } else if source.hops == 0 && self.router.load.has_recipients() {
                let feed = self.backpressure.feeds.entry(publisher);
                feed.record(&mut self.router.load, ShardSet::NONE, &self.links);
                if !feed.is_calm() {
                    let fill = feed.assess(&queues!(self));
                    self.report_backlog(publisher, fill);
                }
            }
        }
        self.router.load.clear();
    }

    /// Records the routes that JetStream's latest messages in `account` found full.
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
    pub(crate) fn close_overflowed(&mut self) {
        while let Some(slot) = self.router.overflowed.pop() {
            if let Some(client) = self.sessions.get(slot)
                && self.links.is_open(slot)
            {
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
