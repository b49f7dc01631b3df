//! Sends messages to the other shards of this server, and handles what they send here.
//!
//! A mailbox carries changes of interest, barriers, and batches of published messages.
//!
//! At the start of a turn, `read_shard_messages` reads the mailboxes with at most half of the
//! turn's budget. If the budget ends in the middle of a batch, the next turn continues there.
//!
//! The publisher's shard has already authorized each message, and has chosen which shard serves
//! each queue group. Its knowledge can be out of date, which this module repairs in two ways:
//!
//! - Shard 0 picks this shard for the group `workers`, but our last worker has just left. We
//!   redirect the message to another shard or server that has a member.
//! - A request finds no subscriber here. We tell the requester's shard, which answers "no
//!   responders" if no other shard had a subscriber either.

use std::collections::BTreeMap;

use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_ring::{Time, Token};
use ringmesh_routing::mailbox::{
    BatchedMessage, GroupLists, MessageBatch, RequestId, Run, ShardMessage, UnansweredRequest,
};
use ringmesh_routing::router::{
    CachedPublish, Message, Origin, Outcome, Provenance, RemoteTarget, Requester, names,
};

use super::ShardEvent;
use super::imports::responses::ImportedRequest;
use super::scheduling::churn::Step;
use super::subscriptions::cluster_barrier::BarrierWaiter;
use super::subscriptions::shard_barrier::Upstream;
use crate::Engine;
use crate::drivers::{MailboxDriver, Pipeline, Reloader};
use crate::inline::Turn;

/// Mailbox input left over from the previous turn.
#[derive(Default)]
pub(super) struct Incoming {
    /// More may be in the mailboxes.
    has_more: bool,
    /// A batch that exceeded the turn's budget.
    partial_batch: Option<(ShardId, MessageBatch)>,
    /// The cached recipients of the last run.
    last_run: Option<Box<CachedPublish>>,
    /// For each sending shard, the client that sent the JetStream API request at the start of that
    /// shard's next batch.
    requesters: BTreeMap<ShardId, Box<Requester>>,
    /// The client of the message that is being delivered, if its shard has described it.
    pub(super) requester: Option<Box<Requester>>,
    /// Until this time the mailboxes count as a source of bulk traffic.
    ///
    /// A shard shortens its turns while a connection sends only a little, to keep that connection's
    /// latency low. It does not shorten them for a source of bulk traffic.
    bulk_until: Time,
    /// How many option updates this shard has applied. Every shard gets the same updates, in the
    /// same order.
    options_applied: u64,
    /// The most option updates that another shard has applied. Its messages may name an account
    /// that the latest update added, so the mailboxes are not read until this shard has caught up.
    options_required: u64,
}

impl Incoming {
    /// Whether everything has been read.
    pub(super) const fn is_idle(&self) -> bool {
        !self.has_more
    }

    /// Invalidates the cached recipients.
    pub(super) fn invalidate_publish_cache(&mut self) {
        self.last_run = None;
    }

    /// Requests another turn if an outgoing mailbox is full.
    pub(super) const fn set_outbox_blocked(&mut self, is_waiting: bool) {
        self.has_more |= is_waiting;
    }
}

/// Mailbox messages read per turn.
const MESSAGES_PER_TURN: usize = 256;
/// Batches read per turn, so that their output is flushed before more is queued.
const BATCHES_PER_TURN: usize = 8;
/// Mailboxes get the turn's budget divided by this.
const BUDGET_DIVISOR: u64 = 2;
/// The extra *hops* (redirections) of a queue message, for members that leave while it is in
/// flight. Besides these, a message may take two per shard: one to try each, and one to return to a
/// shard that it has left for a member that seemed better.
const SPARE_HOPS: usize = 12;

impl MailboxDriver<'_> {
    /// Delivers messages of a batch until the budget is spent, but at least one.
    fn on_batch(&mut self, from: ShardId, batch: &mut MessageBatch) {
        // Nothing of the batch has been read yet. A batch that takes several turns is counted only
        // once.
        if (batch.read, batch.bodies_read) == (0, 0) {
            self.routing.incoming.requester = self.routing.incoming.requesters.remove(&from);
            self.telemetry.counters.mailbox_in_msgs += u64::from(batch.messages);
            self.telemetry.latency.record_mailbox(self.cx.now, batch.posted_at, batch.messages);
            let bulk_until = &mut self.routing.incoming.bulk_until;
            self.flow.budget.note_batch(self.cx.now, batch.weight, bulk_until);
        }
        let dirty_before = self.conns.links.dirty_count();
        let mut last = None;
        let mut last_run = self.routing.incoming.last_run.take().unwrap_or_default();
        let mut at = batch.read;
        let mut bodies_at = batch.bodies_read;
        self.routing.router.load.clear();
        // A run stores its subject once, and its bodies back to back. `at` is the position of the
        // current run in the batch, and `bodies_at` is how many bytes of that run's bodies have
        // been delivered.
        while let Some((mut batched, run)) = batch.message(at, self.cx.mail.shard) {
            // The publisher, and whether it is another server that relays the message.
            let source = (batched.source, batched.message.origin.provenance() != Provenance::Local);
            // The publisher changes, so report whether the previous publisher's recipients keep up.
            // `replace` returns that previous publisher. The last one is reported after the loop.
            if last != Some(source) {
                self.flow_control().report_load(last.replace(source));
            }
            // `batched` is always the run's first message. All bodies of a run have the same
            // length, so giving it the first undelivered body turns it into the next message.
            let rest = Run { bodies: &run.bodies[bodies_at..], ..run };
            batched.message.body = &rest.bodies[..batched.message.body.len()];
            // `deliver_run` is the fast path. It returns how many bytes of bodies it has delivered,
            // or 0 if the next message needs the general path.
            bodies_at += match self.pipeline().deliver_run(&mut last_run, &batched.message, &rest) {
                0 => self.deliver_batched(from, &batched),
                used => used,
            };
            self.routing.incoming.requester = None;
            if bodies_at == run.bodies.len() {
                at = run.next;
                bodies_at = 0;
            }
            if self.flow_control().is_share_used() {
                break;
            }
        }
        batch.read = at;
        batch.bodies_read = bodies_at;
        self.routing.incoming.last_run = Some(last_run);
        if self.cx.now < self.routing.incoming.bulk_until {
            self.flow.budget.note_bulk_sockets(self.conns.links.dirty_count() - dirty_before);
        }
        self.flow_control().report_load(last);
    }

    /// Delivers one message of a batch. Returns the length of its body.
    fn deliver_batched(&mut self, from: ShardId, batched: &BatchedMessage<'_>) -> usize {
        let message = &batched.message;
        // A response from another cluster may only be passing through, because this shard has the
        // route to the requester's server.
        if crate::protocols::gateway::forward_reply(&mut self.pipeline(), message) {
            return message.body.len();
        }
        let traced = message
            .traced
            .map(|traced| self.trace_recorder().trace_for_shard(from, traced, message));
        let message = Message { traced, ..*message };
        let block = batched.long_body.map(|body| body.to_block(&mut self.conns.links.pool));
        let shared = Message { block: block.as_ref(), ..message };
        let outcome = self.pipeline().fan_out(batched.source.publisher, false, &shared);
        if let Some(block) = block {
            self.conns.links.pool.recycle_shared(block);
        }
        self.trace_recorder().close_trace(traced);
        let redirected = self.redirect_unserved(from, batched, &outcome);
        let is_unanswered = outcome.delivery.has_no_recipient() && !redirected;
        self.routing.router.recycle(outcome);
        if is_unanswered {
            crate::protocols::mqtt::on_undelivered(&mut self.pipeline(), &message);
        }
        if is_unanswered && let Some(id) = batched.source.request_id {
            self.report_no_responders(batched, id);
        }
        message.body.len()
    }

    /// Redirects a message for each queue group that it names and that no longer has a member here.
    /// Returns whether the message was redirected, or given to the member that has left.
    ///
    /// Mailboxes are FIFO, so the target shard learns that our member has left before it gets the
    /// message, and does not send the message straight back.
    fn redirect_unserved(
        &mut self,
        from: ShardId,
        batched: &BatchedMessage<'_>,
        outcome: &Outcome,
    ) -> bool {
        let Origin::Shard { groups, route_groups, .. } = batched.message.origin else {
            return false;
        };
        // Give up on a message that keeps missing members, so that it cannot circle for ever.
        if usize::from(batched.source.hops) >= 2 * self.cx.mail.shards() + SPARE_HOPS {
            return false;
        }
        if batched.message.is_trace_only() {
            return false;
        }
        let message = Message { traced: None, ..batched.message };
        let mut redirected = false;
        for group in names(groups).chain(names(route_groups)) {
            // A member here has taken the message.
            if outcome.is_served(group) {
                continue;
            }
            let stranded = outcome.stranded_in(group);
            let origin = stranded.map_or(message.origin, |it| message.origin.stranded(it));
            let message = Message { origin, ..message };
            let batched = &BatchedMessage { message, ..*batched };
            if names(groups).any(|name| name == group)
                && self.pipeline().deliver_to_departed(&message, group)
            {
                redirected = true;
                continue;
            }
            let target = self.routing.router.redirect(&mut self.conns.links, &message, group);
            redirected |= target.is_some();
            if let Some((target, tried)) = target
                && let Some((shard, groups)) = GroupLists::remote(target, group)
            {
                // The publisher's PONG must not overtake the message. So note in `relays` that the
                // next barrier from `from` must also be passed on to `shard`.
                self.cx.mail.redirect(shard, batched, groups, tried);
                self.routing
                    .relays
                    .note(Upstream { shard: from, hops: batched.source.hops }, shard);
            }
        }
        redirected
    }

    /// Notifies the publisher's shard that its request had no responder here.
    fn report_no_responders(&mut self, batched: &BatchedMessage<'_>, id: RequestId) {
        let BatchedMessage { source, message, .. } = batched;
        let Some(reply) = message.reply else { return };
        let request = UnansweredRequest {
            publisher: source.publisher,
            account: message.account,
            subject: message.subject.into(),
            reply: reply.into(),
            id,
        };
        // `home` is the publisher's shard. A redirection may have brought the request back there.
        if source.home == self.cx.mail.shard {
            self.on_no_responders(&request);
        } else {
            self.cx.mail.post(source.home, ShardMessage::UnansweredRequest(request));
        }
    }

    /// Handles one shard's report that a request of ours has found no subscriber there. Once all
    /// the shards that got the request have reported, the client gets "no responders".
    fn on_no_responders(&mut self, request: &UnansweredRequest) {
        let UnansweredRequest { publisher, account, subject, reply, id } = request;
        if self.routing.requests.count_report(*id) && self.conns.links.is_live(*publisher) {
            self.telemetry.counters.unrouted_msgs += 1;
            let slot = ConnSlot::of(*publisher);
            // If the request crossed a service import, answer with the account and subjects that
            // the requester used.
            match self.pipeline().cancel_request(reply) {
                Some(ImportedRequest { account, subject, reply, .. }) => {
                    self.responder().send_no_responders(slot, account, &reply, &subject);
                }
                None => self.responder().send_no_responders(slot, *account, reply, subject),
            }
        }
    }
}

impl Engine {
    /// Processes commands and mailbox messages within the turn's budget.
    pub(crate) fn read_shard_messages(&mut self, sample: crate::SampleSocket<'_>) {
        self.routing.incoming.has_more = false;
        let mut batches = 0;
        // Whoever sends a command also rings the doorbell, so an own turn follows.
        if self.cx.turn == Turn::Own {
            while let Some(command) = self.peers.routes.following.next_released() {
                self.run_route_command(command);
                self.reader().resume_woken();
            }
            while let Some(command) = self.cx.mail.next_command() {
                self.on_command(command, sample);
                self.reader().resume_woken();
            }
        }
        let bulk_work = self.flow.bulk_work(&self.cx);
        self.flow.budget.begin_part(bulk_work.min(self.cx.work_per_turn() / BUDGET_DIVISOR));
        for _ in 0..MESSAGES_PER_TURN {
            let Some((from, message)) = self.next_shard_message() else { return };
            if let ShardMessage::Batch(mut batch) = message {
                self.mailbox().on_batch(from, &mut batch);
                self.closer().close_overflowed();
                if !batch.is_read() {
                    self.routing.incoming.partial_batch = Some((from, batch));
                    break;
                }
                batches += 1;
                if batches == BATCHES_PER_TURN {
                    break;
                }
            } else {
                self.on_shard_message(from, message);
                self.reader().resume_woken();
            }
            if self.flow_control().is_share_used() {
                break;
            }
        }
        self.routing.incoming.has_more = true;
    }

    fn next_shard_message(&mut self) -> Option<(ShardId, ShardMessage)> {
        if self.routing.incoming.options_applied < self.routing.incoming.options_required {
            // The command with the missing option update is on its way from the control plane, and
            // will wake this shard.
            return None;
        }
        let partial = self.routing.incoming.partial_batch.take();
        let partial = partial.map(|(from, batch)| (from, ShardMessage::Batch(batch)));
        partial.or_else(|| self.cx.mail.next_message())
    }

    fn on_shard_message(&mut self, from: ShardId, message: ShardMessage) {
        match message {
            ShardMessage::Adopt { socket, peer, kind } => {
                self.reader().pace(Step::Adopt { socket, peer, kind });
            }
            ShardMessage::Resume(handover) => self.resumer().on_handover(*handover),
            ShardMessage::Interest(side, key, weight) => {
                self.flow.budget.spend_change();
                self.subscriptions().on_shard_interest(from, side, &key, weight);
            }
            ShardMessage::FollowLane(lane) => self.subscriptions().on_follow(from, lane),
            ShardMessage::LanePage(page) => self.route().on_lane_page(from, *page),
            ShardMessage::NewInterest(key) => self.routing.router.note_new_interest(key),
            ShardMessage::IndexChange(deferred) => {
                self.flow.budget.spend_change();
                self.subscriptions().on_index_change(from, deferred);
            }
            ShardMessage::PeerInterest { side, key, change } => {
                self.flow.budget.spend_change();
                self.subscriptions().on_peer_interest(from, &side, &key, change);
            }
            ShardMessage::LimitedMember { key, limit, change } => {
                self.flow.budget.spend_change();
                self.routing.router.departures.count_limited(from, key.key(), &limit, change);
            }
            ShardMessage::HasNatsServer(has_any) => {
                self.routing.router.departures.set_foreign_shard(from, has_any);
            }
            ShardMessage::Peer(slot, peer) => {
                self.routing.router.directory.set(self.cx.mail.shard, (from, slot), peer);
            }
            ShardMessage::MemberQuestion(question) => self.route().on_question(from, &question),
            ShardMessage::MemberAnswer(answer) => self.routing.router.balancer.on_answer(*answer),
            ShardMessage::Evict(token) => self.evict_for(from, token),
            ShardMessage::Batch(_) => unreachable!("the caller delivers batches"),
            ShardMessage::Requester(client) => {
                drop(self.routing.incoming.requesters.insert(from, client))
            }
            ShardMessage::JetStream(packet) => self.services.jetstream_host.push_packet(packet),
            ShardMessage::Drained => self.flow.backpressure.note_progress(),
            ShardMessage::Barrier { token, hops } => self.barriers().on_barrier(from, token, hops),
            ShardMessage::RoutesBarrier(token) => {
                self.barriers().begin_cluster_barrier(BarrierWaiter { shard: from, token });
            }
            ShardMessage::ControlBarrier(guard) => drop(guard),
            ShardMessage::BarrierDone(token) => self.on_barrier_done(from, token),
            ShardMessage::UnansweredRequest(request) => self.mailbox().on_no_responders(&request),
            ShardMessage::Recipients { publisher, all_lag } => {
                self.flow_control().on_shard_recipients(from, publisher, all_lag);
            }
            ShardMessage::Hold { publisher, cause, awaited } => {
                self.flow_control().on_hold(from, publisher, cause, awaited);
            }
            ShardMessage::OptionsApplied(applied) => {
                self.routing.incoming.options_required =
                    self.routing.incoming.options_required.max(applied);
            }
            ShardMessage::ControlDeliveries(list) => self.cx.emit(ShardEvent::Deliveries(list)),
            ShardMessage::ControlTraces(list) => self.cx.emit(ShardEvent::Traces(list)),
            ShardMessage::Traced { number, steps, charges } => {
                self.trace_recorder().add_shard_report(number, steps, charges)
            }
        }
    }

    /// Closes a connection that a new connection on shard `from` replaces, unless it has already
    /// closed.
    ///
    /// The old connection's last messages, including an MQTT will, may still be on their way to
    /// other shards. So the next barrier from `from` is relayed to all shards, and completes only
    /// when those messages have been delivered.
    fn evict_for(&mut self, from: ShardId, token: Token) {
        self.on_evicted(token);
        self.mqtt().finish_disconnects();
        for shard in self.cx.mail.others().iter() {
            self.routing.relays.note(Upstream { shard: from, hops: 0 }, shard);
        }
    }
}

impl Reloader<'_> {
    /// Tells the other shards that this shard has applied an option update. They apply the update
    /// too before they read our later messages, which may depend on it.
    pub(super) fn post_options_barrier(&mut self) {
        self.routing.incoming.options_applied += 1;
        let applied = self.routing.incoming.options_applied;
        self.cx.mail.post_all(self.cx.mail.others(), || ShardMessage::OptionsApplied(applied));
    }
}

impl Pipeline<'_> {
    /// Posts a message to the interested shards. With `needs_responder`,
    /// they report back if they have no responder.
    pub(super) fn post_to_shards(
        &mut self,
        publisher: Token,
        needs_responder: bool,
        message: &Message<'_>,
        outcome: &Outcome,
    ) {
        let requester = self.conns.audited_client(message);
        let shards = outcome.delivery.shards;
        let request_id = needs_responder.then(|| self.routing.requests.register(shards.len()));
        let mut clients = Vec::new();
        let mut routes = Vec::new();
        for shard in shards.iter() {
            clients.clear();
            routes.clear();
            for (target, name) in &outcome.groups {
                let list = match target {
                    RemoteTarget::Shard(of) if *of == shard => &mut clients,
                    RemoteTarget::ShardRoutes(of) if *of == shard => &mut routes,
                    RemoteTarget::Shard(_)
                    | RemoteTarget::ShardRoutes(_)
                    | RemoteTarget::Link(_) => continue,
                };
                list.extend_from_slice(name);
                list.push(b' ');
            }
            let groups = GroupLists { clients: &clients, routes: &routes };
            if let Some(requester) = &requester {
                self.cx.mail.post(shard, ShardMessage::Requester(requester.clone()));
            }
            self.cx.mail.post_message(shard, publisher, request_id, message, groups);
        }
        self.telemetry.counters.mailbox_out_msgs += 1;
    }
}
