//! Pauses and resumes publishers, reports backlogs to their shards and servers, and closes slow
//! consumers.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnSlot, ShardId, ShardSet};
use ringmesh_conn::{Disconnect, PauseReason, Protocol};
use ringmesh_proto::route::{Fill, encode_backlog};
use ringmesh_ring::Token;
use ringmesh_routing::mailbox::{MessageSource, ShardMessage};
use ringmesh_routing::outbound::ReceiveMode;

use crate::drivers::{Closer, FlowControl, Reader};
use crate::pipeline::NO_PUBLISHER;
use crate::scheduling::PublisherId;
use crate::scheduling::backpressure::{RESUMES_PER_TURN, sent};
use crate::scheduling::queues::Queues;

impl FlowControl<'_> {
    /// Pauses a connection if it must wait for the recipients of its last message.
    pub(crate) fn pause_if_slow(&mut self, slot: ConnSlot) {
        let shards = self.flow.backpressure.reached_shards();
        if self.routing.router.load.is_light() && shards.is_empty() {
            return;
        }
        let publisher = self.publisher_id(slot);
        if let Some(account) = self.routing.router.load.congested.take() {
            self.throttle(publisher, account);
        }
        let Some(client) = self.conns.sessions.get(slot) else {
            return self.pause_if_mailbox_full(slot);
        };
        // Pausing a gateway for one account's streams would stall the other accounts.
        if self.flow.backpressure.is_throttled(publisher.token)
            && !client.kind.profile().is_multiplexed
        {
            return self.pause(slot, PauseReason::JetStreamBacklog);
        }
        if self.flow.backpressure.is_assessment_due(&client.publisher) {
            self.assess_recipients(slot);
        }
        if !self.conns.sessions.is_paused(slot) {
            self.pause_if_mailbox_full(slot);
        }
    }

    /// Records the recipients of a read.
    #[inline]
    pub(crate) fn end_publisher(&mut self, slot: ConnSlot) {
        if self.routing.router.load.has_recipients()
            || !self.flow.backpressure.reached_shards().is_empty()
        {
            self.assess_recipients(slot);
        }
    }

    fn publisher_id(&self, slot: ConnSlot) -> PublisherId {
        PublisherId { shard: self.cx.mail.shard, token: self.conns.links.token(slot) }
    }

    /// Records the current publisher's latest recipients. If all its recipients lag, it may have to
    /// wait, or is told so if it is a server.
    fn assess_recipients(&mut self, slot: ConnSlot) {
        let id = self.publisher_id(slot);
        let shards = self.flow.backpressure.reached_shards();
        let feed = self.flow.backpressure.feeds.entry(id);
        feed.record(&mut self.routing.router.load, shards, &self.conns.links);
        if feed.is_calm() {
            return;
        }
        let queues = Queues::new(self.cx, self.conns);
        let fill = feed.assess(&queues);
        let Some(publisher) = self.conns.sessions.publisher(slot) else { return };
        let protocol = self.conns.sessions.get(slot).map(|session| session.kind.protocol());
        let may_pause = match protocol {
            Some(Protocol::Client | Protocol::Mqtt) => true,
            Some(Protocol::Leaf) => {
                self.conns.links.at(slot).is_some_and(|link| !link.lag.peer_reports)
            }
            Some(Protocol::Gateway) | None => false,
        };
        match fill {
            None => feed.pacing.on_healthy(self.cx.now),
            Some(fill) if may_pause && !publisher.is_paused() => {
                if feed.pacing.pauses(
                    fill,
                    sent(publisher),
                    &self.routing.router.marks,
                    self.cx.now,
                ) {
                    if feed.has_low_bandwidth(&queues)
                        && let Some(link) = self.conns.links.at_mut(slot)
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
        self.conns.sessions.is_route(slot) || self.conns.sessions.get(slot).is_some_and(is_peer)
    }

    /// Tells a publisher's shard, or the server that it is, how its recipients are doing.
    fn report_backlog(&mut self, publisher: PublisherId, fill: Option<Fill>) {
        if self.flow.backpressure.tell(publisher, fill) {
            self.send_backlog(publisher, fill);
        }
    }

    fn send_backlog(&mut self, PublisherId { shard, token }: PublisherId, fill: Option<Fill>) {
        if shard != self.cx.mail.shard {
            self.cx.mail.post(shard, ShardMessage::Backlog { publisher: token, fill });
        } else if self.conns.links.is_live(token) {
            self.conns.send(ConnSlot::of(token), |out| encode_backlog(out, fill));
        }
    }

    /// Handles another shard's report about the recipients of a connection of this shard.
    pub(crate) fn on_shard_backlog(&mut self, from: ShardId, token: Token, fill: Option<Fill>) {
        if !self.conns.links.is_live(token) {
            return;
        }
        let publisher = PublisherId { shard: self.cx.mail.shard, token };
        let feed = self.flow.backpressure.feeds.entry(publisher);
        feed.set_report(from, fill);
        let fill = feed.assess(&Queues::new(self.cx, self.conns));
        self.flow.backpressure.note_progress();
        if self.is_server(ConnSlot::of(token)) {
            self.report_backlog(publisher, fill);
        }
    }

    /// Handles another server's report about the recipients of what this server sends it.
    pub(crate) fn on_peer_backlog(&mut self, slot: ConnSlot, fill: Option<Fill>) {
        let Some(link) = self.conns.links.at_mut(slot) else { return };
        link.lag.reported = fill;
        self.flow.backpressure.note_progress();
        // The peer pauses a leaf node connection unless it learns that its reports are heeded.
        if !std::mem::replace(&mut link.lag.peer_reports, true) && link.kind.leaf().is_some() {
            let publisher = self.publisher_id(slot);
            let told = self.flow.backpressure.feeds.entry(publisher).told;
            self.send_backlog(publisher, told);
        }
    }

    /// Pauses a connection that has filled a mailbox. Shards always drain their mailboxes, so it
    /// waits only for CPU time, as it would for deliveries on its own shard.
    pub(crate) fn pause_if_mailbox_full(&mut self, slot: ConnSlot) {
        let full = Queues::new(self.cx, self.conns)
            .full_mailboxes(self.flow.backpressure.reached_shards());
        if !full.is_empty() {
            self.pause(slot, PauseReason::FullMailboxes(full));
        }
    }

    /// Pauses a connection whose last operation has added interest changes to a backlog.
    #[inline]
    pub(crate) fn pause_if_interest_backlog(&mut self, slot: ConnSlot) {
        if self.flow.backpressure.take_interest_change()
            && self.cx.mail.has_backlog()
            && self.conns.sessions.publisher(slot).is_some_and(|publisher| !publisher.is_paused())
        {
            self.pause(slot, PauseReason::InterestBacklog);
        }
    }

    fn pause(&mut self, slot: ConnSlot, reason: PauseReason) {
        self.flow.backpressure.pause(
            self.conns.links.token(slot),
            reason,
            &mut self.conns.sessions,
        );
        self.telemetry.counters.stalled_clients += 1;
    }

    /// Records the recipients of messages from another shard, and reports a change to it.
    pub(crate) fn report_load(&mut self, source: Option<(MessageSource, AccountId)>) {
        if let Some((source, account)) = source {
            let publisher = PublisherId { shard: source.home, token: source.publisher };
            if let Some(account) = self.routing.router.load.congested {
                self.throttle(publisher, account);
            }
            if publisher.token == NO_PUBLISHER {
                self.note_full_routes(account);
            } else if source.hops == 0 && self.routing.router.load.has_recipients() {
                let feed = self.flow.backpressure.feeds.entry(publisher);
                feed.record(&mut self.routing.router.load, ShardSet::NONE, &self.conns.links);
                if !feed.is_calm() {
                    let fill = feed.assess(&Queues::new(self.cx, self.conns));
                    self.report_backlog(publisher, fill);
                }
            }
        }
        self.routing.router.load.clear();
    }

    /// Records the routes that JetStream's latest messages in `account` found full.
    pub(crate) fn note_full_routes(&mut self, account: AccountId) {
        if self.routing.router.load.over.is_empty() {
            return;
        }
        let routes = self.routing.router.load.over.iter().map(|slot| self.conns.links.token(*slot));
        if self.flow.backpressure.full_routes_mut().note(self.cx.mail.shard, account, routes) {
            let message = || ShardMessage::FullRoutes { account, is_full: true };
            self.cx.mail.post_all(self.cx.mail.others(), message);
        }
    }
}

impl Reader<'_> {
    /// Resumes a limited number of publishers whose cause for pausing has cleared.
    pub(crate) fn resume_paused(&mut self) {
        if !self.flow.backpressure.begin_check(self.cx.now) {
            return;
        }
        let queues = Queues::new(self.cx, self.conns);
        let revised = self.flow.backpressure.revise_reports(&queues);
        let full_routes = self.flow.backpressure.full_routes_mut();
        let released =
            full_routes.release(self.cx.mail.shard, |route| queues.has_route_capacity(route));
        for (publisher, fill) in revised {
            self.flow_control().send_backlog(publisher, fill);
        }
        for account in released {
            let message = || ShardMessage::FullRoutes { account, is_full: false };
            self.cx.mail.post_all(self.cx.mail.others(), message);
        }
        let mut resumed = 0;
        let mut paused = self.flow.backpressure.take_paused();
        paused.retain(|&token| {
            if !self.conns.links.is_live(token) {
                return false;
            }
            if resumed < RESUMES_PER_TURN
                && self.flow.backpressure.may_resume(
                    token,
                    &self.conns.sessions,
                    &Queues::new(self.cx, self.conns),
                )
            {
                resumed += 1;
                self.resume(ConnSlot::of(token));
                return false;
            }
            true
        });
        self.flow.backpressure.restore_paused(paused, resumed);
    }
}

impl Closer<'_> {
    /// Closes the recipients that have exceeded `max_pending`.
    pub(crate) fn close_overflowed(&mut self) {
        while let Some(slot) = self.routing.router.overflowed.pop() {
            if let Some(client) = self.conns.sessions.get(slot)
                && self.conns.links.is_open(slot)
            {
                let label = self.conns.log(self.cx).label(client);
                let max = self.cx.options.outbound.max_pending;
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
