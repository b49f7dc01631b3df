//! The delivery stage, and the fast path for repeated control lines.
//!
//! ```text
//!  PUB, HPUB ──▶ protocols::client::on_publish ┐
//!  RMSG ──▶ protocols::route::on_message ──────┴▶ ingest ─▶ deliver ─▶ Router::publish ─┬▶ queues
//!  the same line again ──▶ publish_repeated ──▶ Router::publish_repeated ───────────────┘
//! ```
//!
//! `deliver` is the last stage of the publish pipeline. The router queues the message for this
//! shard's connections. `deliver` then does what the router cannot: it posts the message to other
//! shards, hands copies to JetStream and the other internal subscribers, and updates the
//! statistics.
//!
//! A publisher that sends payloads of one size to one subject repeats its control line, such as
//! `PUB ticks 64`, byte for byte. The first message takes the whole pipeline, and its line is
//! cached. At the second message the recipients are looked up and cached too, until interest
//! changes. From then on such messages skip parsing and matching.
//!
//! A client's line is cached only after the pipeline has reported a plain delivery: the message was
//! authorized, had no headers, and no mapping or import applies. The fast path runs no such stage.

use std::sync::Arc;

use ringmesh_auth::permissions::Rule;
use ringmesh_base::ids::{AccountId, ConnSlot, ShardSet};
use ringmesh_base::subject::Name;
use ringmesh_conn::route::RoutePhase;
use ringmesh_conn::{Disconnect, HeaderSupport, INLINE_MESSAGE_MAX, Policy};
use ringmesh_proto::client::{self, ClientOp, ParseError, Publish, PublishLimits};
use ringmesh_proto::encode::CRLF;
use ringmesh_proto::route::{self, RouteOp};
use ringmesh_ring::{Block, Token};
use ringmesh_routing::mailbox::{GroupLists, Run};
use ringmesh_routing::router::fence::Fencing;
use ringmesh_routing::router::repeat::{PublishTemplate, Repeated};
use ringmesh_routing::router::{CachedPublish, Delivery, Message, Origin, Outcome, Router};

use crate::drivers::{Pipeline, Recorder};
use crate::imports::latency::is_tracked;
use crate::owners::{Connections, Context};

/// The longest control line that is cached.
const LINE_COMPARED_MAX: usize = 512;
/// The fewest similar messages from another shard (see `deliver_run`) for which caching the
/// recipients pays off.
const RUN_MESSAGES_MIN: usize = 4;

impl Pipeline<'_> {
    /// Publishes the leading messages of `bytes` that repeat the cached control line, as far as the
    /// event loop's work budget allows.
    ///
    /// Returns the bytes consumed; 0 if the next message needs the full pipeline.
    pub(crate) fn publish_repeated(&mut self, slot: ConnSlot, bytes: &[u8]) -> usize {
        if !self.is_repeated(slot, bytes) {
            return 0;
        }
        let Some(publisher) = self.conns.sessions.known_publisher(slot) else { return 0 };
        let Some(last) = publisher.last_publish.as_deref() else { return 0 };
        // Leave two cases to the full pipeline: a large payload, which recipients share instead of
        // copying, and `no_fast_producer_stall`, which decides for each message whether to drop it.
        if !last.takes_fast_path
            || last.size as usize > INLINE_MESSAGE_MAX
            || self.routing.router.drop_for_slow
        {
            return 0;
        }
        // A response to a request from another cluster needs a gateway prefix on its subject, which
        // the fast path does not add.
        if !self.routing.router.replies.is_empty() && self.routing.router.has_reply_mapping(last) {
            return 0;
        }
        // `stride` is the length of one message in `bytes`, with its control line.
        let (count, stride) = last.count(bytes, self.flow.budget.messages(last.work));
        if count == 0 {
            return 0;
        }
        let repeated = Repeated { last, bytes, count, stride };
        let account = last.account;
        let messages = count as u64;
        let size = u64::from(last.size);
        let shards = last.shards;
        if !shards.is_empty() {
            let Some(first) = self.first_message(slot, &repeated) else { return 0 };
            for shard in shards.iter() {
                let token = self.conns.links.token(slot);
                let more = repeated.bodies().skip(1);
                self.cx.mail.post_run(shard, token, &first, more);
            }
            self.telemetry.counters.mailbox_out_msgs += messages;
        } else if last.members.is_empty() && !self.conns.sessions.is_route(slot) {
            self.telemetry.counters.unrouted_msgs += messages;
        }
        let delivered = self.routing.router.publish_repeated(&mut self.conns.links, &repeated);
        self.flow.budget.spend(messages * last.work);
        if let Some(publisher) = self.conns.sessions.known_publisher_mut(slot) {
            publisher.active_at = self.cx.now;
            // The publisher's next PONG waits until these shards have processed the messages.
            publisher.touched_shards |= shards;
        }
        self.recorder().count_in(slot, messages, messages * size);
        if self.conns.sessions.is_route(slot) {
            self.telemetry.accounts.of(account).from_routes.count(messages, messages * size);
        }
        self.telemetry.counters.routed_msgs += messages;
        self.recorder().count_out(account, delivered.clients, delivered.clients * size);
        self.recorder().count_forwarded(account, [delivered.routes, delivered.gateways, 0], size);
        self.flow.backpressure.note_shards(shards);
        self.flow_control().pause_if_slow(slot);
        count * stride
    }

    /// The first of a connection's repeated messages, as the pipeline would deliver it.
    fn first_message<'a>(&self, slot: ConnSlot, repeated: &Repeated<'a>) -> Option<Message<'a>> {
        let PublishTemplate { account, subject, reply, origin } =
            self.template(slot, repeated.last.account, repeated.bytes)?;
        let policy =
            if self.conns.sessions.is_route(slot) { Policy::ROUTE } else { Policy::CLIENT };
        let body = repeated.bodies().next()?;
        let principal = policy.principal;
        let header_len = None;
        let block = None;
        let traced = None;
        Some(Message {
            account,
            subject,
            reply,
            header_len,
            body,
            block,
            origin,
            principal,
            traced,
        })
    }

    /// The fast path for a run from another shard. Delivers as many of its messages as the budget
    /// allows. `message` is the first, and `last` caches the recipients of the previous run.
    ///
    /// Returns the bytes of bodies consumed, or 0 if the first message needs
    /// [`deliver`](Self::deliver).
    pub(crate) fn deliver_run(
        &mut self,
        last: &mut CachedPublish,
        message: &Message<'_>,
        run: &Run<'_>,
    ) -> usize {
        let Message { account, subject, reply, origin, .. } = *message;
        let stride = message.body.len();
        if run.bodies.len() < RUN_MESSAGES_MIN * stride
            || self.routing.router.drop_for_slow
            || self.cx.options.trace.is_some()
            || !message.principal.may_address(account, subject)
        {
            return 0;
        }
        if !last.is(run.key) {
            // Remember the run, but let its first message take the full path, as on the publisher's
            // shard. Only that path has side effects such as recording a gateway reply mapping.
            let size = u32::try_from(stride - CRLF.len()).unwrap_or(u32::MAX);
            last.remember(run.key, size, account);
            return 0;
        }
        if last.generation != Some(self.routing.router.generation(account)) {
            let template = PublishTemplate { account, subject, reply, origin };
            self.routing.router.prepare_repeated(&self.conns.links, last, &template);
        }
        if !last.takes_fast_path {
            return 0;
        }
        let count = (run.bodies.len() / stride).min(self.flow.budget.messages(last.work));
        let repeated = Repeated { last, bytes: run.bodies, count, stride };
        let delivered = self.routing.router.publish_repeated(&mut self.conns.links, &repeated);
        let size = u64::from(last.size);
        self.flow.budget.spend(count as u64 * last.work);
        self.recorder().count_out(account, delivered.clients, delivered.clients * size);
        self.recorder().count_forwarded(account, [delivered.routes, delivered.gateways, 0], size);
        count * stride
    }

    /// Whether `bytes` starts with the cached control line. Refreshes its recipients if interest
    /// has changed.
    fn is_repeated(&mut self, slot: ConnSlot, bytes: &[u8]) -> bool {
        let last = self
            .conns
            .sessions
            .publisher(slot)
            .and_then(|publisher| publisher.last_publish.as_deref());
        let Some(last) = last.filter(|last| last.is_set() && last.begins(bytes)) else {
            return false;
        };
        let account = last.account;
        if last.generation == Some(self.routing.router.generation(account)) {
            return true;
        }
        let Some(template) = self.template(slot, account, bytes) else { return false };
        let publisher = self.conns.sessions.publisher_mut(slot);
        let Some(last) = publisher.and_then(|publisher| publisher.last_publish.as_deref_mut())
        else {
            return false;
        };
        self.routing.router.prepare_repeated(&self.conns.links, last, &template);
        true
    }

    /// Parses the repeated control line at the start of `bytes`.
    fn template<'a>(
        &self,
        slot: ConnSlot,
        account: AccountId,
        bytes: &'a [u8],
    ) -> Option<PublishTemplate<'a>> {
        if let Some(client) = self.conns.sessions.get(slot) {
            let origin = Origin::Client { slot, echo: client.options.echo };
            return match client::next(bytes, self.cx.options.limits.max_control_line) {
                client::Step::Op { op: ClientOp::Publish(publish), .. } => {
                    let Publish { subject, reply, .. } = publish;
                    Some(PublishTemplate { account, subject, reply, origin })
                }
                client::Step::Op { .. } | client::Step::Incomplete | client::Step::Failed(_) => {
                    None
                }
            };
        }
        let route = self.conns.sessions.known_route(slot)?;
        match route::next(bytes, route.names_accounts()) {
            route::Step::Op { op: RouteOp::Message(routed), .. }
                if route.phase == RoutePhase::Registered =>
            {
                let (subject, reply) = routed.subjects()?;
                let leaf_cluster = routed.origin.and_then(|cluster| Name::new(cluster).ok());
                let origin = Origin::Route {
                    groups: &[],
                    is_redirected: false,
                    leaf_cluster,
                    // This value has no effect. It concerns only fence groups, and the fast path
                    // declines every subject that has such a group.
                    fencing: Fencing::ByPing(slot),
                };
                Some(PublishTemplate { account, subject, reply, origin })
            }
            route::Step::Op { .. } | route::Step::Incomplete | route::Step::Failed(_) => None,
        }
    }

    /// Finds another member for each of `groups`, for a message from the server `sender`. Returns
    /// the shards to which the message was posted.
    pub(crate) fn redirect_routed<'g>(
        &mut self,
        sender: Token,
        message: &Message<'_>,
        groups: impl Iterator<Item = &'g Name>,
    ) -> ShardSet {
        let mut shards = ShardSet::NONE;
        for group in groups.filter(|_| !message.is_trace_only()) {
            let message = &Message { traced: None, ..*message };
            let target = self.routing.router.redirect(&mut self.conns.links, message, group);
            if let Some((target, tried)) = target
                && let Some((shard, groups)) = GroupLists::remote(target, group)
            {
                self.cx.mail.redirect_routed(shard, sender, message, groups, tried);
                shards.insert(shard);
            }
        }
        shards
    }

    /// Redirects a message from the server `sender` for the groups in which it is stranded. For
    /// another shard's message, the mailbox does that, because it counts the hops.
    #[cold]
    fn redirect_stranded(&mut self, sender: Token, message: &Message<'_>, outcome: &mut Outcome) {
        if matches!(message.origin, Origin::Shard { .. }) {
            return;
        }
        for (group, redirect) in &outcome.stranded {
            let message = Message { origin: message.origin.stranded(*redirect), ..*message };
            outcome.delivery.shards |=
                self.redirect_routed(sender, &message, std::iter::once(&**group));
        }
    }

    /// Gives another shard's message to the member of `group` that has just unsubscribed, if a
    /// redirect could lose it. Returns whether it did.
    pub(crate) fn deliver_to_departed(&mut self, message: &Message<'_>, group: &Name) -> bool {
        if !message.principal.may_address(message.account, message.subject) {
            return false;
        }
        let (sessions, links) = (&self.conns.sessions, &mut self.conns.links);
        let is_reused = |router: &Router, slot: ConnSlot, sid: &[u8]| {
            sessions.get(slot).is_none_or(|it| it.sids.find(&router.subscriptions, sid).is_some())
        };
        let delivery = self.routing.router.publish_to_departed(links, message, group, is_reused);
        let Some(delivery) = delivery else { return false };
        self.recorder().count_out(message.account, delivery.local.into(), delivery.local_bytes);
        true
    }

    /// Delivers a message to matching clients, servers, shards and internal subscribers. With
    /// `wants_responders`, the publisher gets status 503 later if only other shards had interest
    /// and none has a responder.
    #[inline(never)]
    pub(crate) fn deliver(
        &mut self,
        publisher: Token,
        wants_responders: bool,
        message: &Message<'_>,
    ) -> Delivery {
        let outcome = self.fan_out(publisher, wants_responders, message);
        let delivery = outcome.delivery;
        self.routing.router.recycle(outcome);
        delivery
    }

    /// Like [`deliver`](Self::deliver), but returns the whole outcome, so that the caller can
    /// redirect the message for queue groups without a member. The caller then passes the outcome
    /// to `Router::recycle`.
    #[inline(always)]
    pub(crate) fn fan_out(
        &mut self,
        publisher: Token,
        wants_responders: bool,
        message: &Message<'_>,
    ) -> Box<Outcome> {
        // Some subjects are reserved for certain principals. For example, a NATS client must not
        // write the state of MQTT sessions. Such a message reaches nobody.
        if !message.principal.may_address(message.account, message.subject) {
            self.cx.log_withheld(message.account, message.subject, Rule::ApiDelivery);
            return Box::default();
        }
        // Copy a large body once, into a block that all recipients share.
        let block = message.block.is_none().then(|| self.share(message.body)).flatten();
        let mut outcome = match block {
            Some(block) => {
                let message = Message { block: Some(&block), ..*message };
                let outcome = self.routing.router.publish(&mut self.conns.links, &message);
                self.conns.links.pool.recycle_shared(block);
                outcome
            }
            None => self.routing.router.publish(&mut self.conns.links, message),
        };
        if let Some(rule) = outcome.withheld_by {
            self.cx.log_withheld(message.account, message.subject, rule);
        }
        let delivery = &outcome.delivery;
        if let Some(traced) = message.traced {
            self.trace_recorder().note_recipients(traced, message, &outcome);
        }
        self.conns.tracer(self.cx).forwarded(&mut self.routing.router.forwarded);
        // The router lists its delivery attempts (`offers`) only while tracing is on.
        if !outcome.offers.is_empty() {
            self.conns.tracer(self.cx).deliveries(
                message,
                &outcome.offers,
                &self.routing.router,
                &self.conns.links,
            );
        }
        if let Some(reply) = message.reply.filter(|reply| delivery.local > 0 && is_tracked(reply)) {
            // The reply subject shows that the latency of this service request is being measured.
            self.routing.imports.note_tracked_delivery(
                message.account,
                reply,
                self.cx.now,
                self.cx.options.memory,
            );
        }
        let size = (message.body.len() - CRLF.len()) as u64;
        self.recorder().count_out(message.account, delivery.local.into(), delivery.local_bytes);
        let forwarded = [delivery.routes, delivery.gateways, delivery.leafs].map(u64::from);
        self.recorder().count_forwarded(message.account, forwarded, size);
        if !delivery.shards.is_empty() {
            let needs_responder = wants_responders
                && Delivery { shards: ShardSet::NONE, ..*delivery }.has_no_recipient();
            self.post_to_shards(publisher, needs_responder, message, &outcome);
        }
        if !outcome.groups.is_empty() {
            self.services.jetstream_host.note_put(message, &outcome, self.cx.now);
        }
        if !outcome.stranded.is_empty() {
            self.redirect_stranded(publisher, message, &mut outcome);
        }
        if !outcome.importing_streams.is_empty() {
            self.deliver_to_importing_streams(message, &outcome.importing_streams);
        }
        while let Some(id) = outcome.exhausted.pop() {
            // This subscription has reached its auto-unsubscribe limit.
            self.subscriptions().end_exhausted(id);
        }
        if !outcome.internal.is_empty() {
            self.dispatch_internal(message, &mut outcome.internal);
        }
        outcome
    }

    /// Handles a client's message without subscribers: retries it or sends status 503, if enabled.
    #[inline(never)]
    pub(crate) fn on_no_subscriber(
        &mut self,
        slot: ConnSlot,
        wants_responders: bool,
        message: &Message<'_>,
    ) {
        // Two kinds of JetStream request get no 503 here. An operation that the account may not use
        // is rejected separately. A request to a stream or consumer is retried (`defer`), because
        // the first pull from a new consumer can arrive before that consumer's interest.
        if self.reject_out_of_scope(message) || (wants_responders && self.defer(slot, message)) {
            return;
        }
        self.telemetry.counters.unrouted_msgs += 1;
        if wants_responders && let Some(reply) = message.reply {
            self.responder().send_no_responders(slot, message.account, reply, message.subject);
        }
    }

    /// Copies a large body into a shared block.
    fn share(&mut self, body: &[u8]) -> Option<Arc<Block>> {
        let mut block =
            (body.len() > INLINE_MESSAGE_MAX).then(|| self.conns.links.pool.payload(body.len()))?;
        Arc::get_mut(&mut block)?.extend_from_slice(body);
        Some(block)
    }
}

impl Connections {
    pub(crate) fn publish_limits(&self, cx: &Context, slot: ConnSlot) -> PublishLimits {
        let client = self.sessions.get(slot);
        let headers = client.is_some_and(|client| client.options.headers != HeaderSupport::No);
        let own = client.and_then(|client| client.limits.payload).unwrap_or(u32::MAX);
        PublishLimits { max_payload: cx.options.limits.max_payload.min(own), headers }
    }

    /// Checks that `behind`, the bytes after a payload, starts with CRLF. `at` is the offset of
    /// those bytes in the operation.
    #[inline]
    pub(crate) fn check_payload_end(
        &self,
        cx: &Context,
        slot: ConnSlot,
        at: usize,
        behind: &[u8],
    ) -> Result<(), Disconnect> {
        match client::payload_end(behind) {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => {
                Err(self.reject_payload_end(cx, slot, ParseError::UnknownOperation, at, behind))
            }
        }
    }

    /// Caches a control line for the fast path. Without an `account`, clears the cache instead.
    /// Returns false if the fast path is already known not to serve this line.
    pub(crate) fn cache_line(
        &mut self,
        cx: &Context,
        slot: ConnSlot,
        line: &[u8],
        size: u32,
        account: Option<AccountId>,
    ) -> bool {
        let is_comparable = line.len() <= LINE_COMPARED_MAX && cx.options.trace.is_none();
        let Some(publisher) = self.sessions.known_publisher_mut(slot) else { return false };
        if is_comparable && let Some(account) = account {
            let last = publisher.last_publish.get_or_insert_default();
            if !last.is(line) {
                last.remember(line, size, account);
            }
            last.generation.is_none() || last.takes_fast_path
        } else {
            publisher.invalidate_publish_cache();
            false
        }
    }
}

impl Recorder<'_> {
    /// Counts inbound messages and their header and payload bytes.
    #[inline(always)]
    pub(crate) fn count_in(&mut self, slot: ConnSlot, messages: u64, bytes: u64) {
        self.telemetry.counters.in_msgs += messages;
        self.telemetry.counters.in_bytes += bytes;
        if let Some(client) = self.conns.sessions.get_mut(slot) {
            client.publisher.count_in(messages, bytes);
            if let Some(limiter) = &mut client.rate_limiter {
                limiter.charge(self.cx.now, messages, bytes);
            }
            let account = self.telemetry.accounts.of(client.account);
            account.count_in(messages, bytes);
            if client.kind.is_leaf() {
                account.from_leafs.count(messages, bytes);
            }
        } else if let Some(publisher) = self.conns.sessions.publisher_mut(slot) {
            publisher.count_in(messages, bytes);
        }
    }

    /// Counts messages sent to clients.
    fn count_out(&mut self, account: AccountId, messages: u64, bytes: u64) {
        self.telemetry.counters.out_msgs += messages;
        self.telemetry.counters.out_bytes += bytes;
        self.telemetry.accounts.of(account).count_out(messages, bytes);
    }

    /// Counts messages of one size sent to other servers. `all` includes `gateways` and `leafs`.
    #[inline]
    fn count_forwarded(&mut self, account: AccountId, [all, gateways, leafs]: [u64; 3], size: u64) {
        if all == 0 {
            return;
        }
        self.telemetry.counters.out_msgs += all;
        self.telemetry.counters.out_bytes += all * size;
        let account = self.telemetry.accounts.of(account);
        let routes = all - gateways - leafs;
        account.to_routes.count(routes, routes * size);
        account.to_gateways.count(gateways, gateways * size);
        account.to_leafs.count(leafs, leafs * size);
    }
}
