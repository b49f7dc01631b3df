//! Messages between this shard and the others.

use std::collections::BTreeMap;

use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_base::subject::Name;
use ringmesh_ring::{Time, Token};
use ringmesh_routing::mailbox::{
    BatchedMessage, GroupLists, MessageBatch, RequestId, Run, ShardMessage, UnansweredRequest,
};
use ringmesh_routing::router::{CachedPublish, Message, Origin, RemoteTarget, Requester, names};

use super::imports::responses::ImportedRequest;
use super::scheduling::churn::Step;
use super::subscriptions::cluster_barrier::BarrierWaiter;
use super::subscriptions::shard_barrier::Upstream;
use super::{Engine, ShardEvent};

/// Mailbox input left over from the previous turn.
#[derive(Default)]
pub(super) struct Incoming {
    /// More may be in the mailboxes.
    has_more: bool,
    /// A batch that exceeded the turn's budget.
    partial_batch: Option<(ShardId, MessageBatch)>,
    /// The recipients of the last run.
    last_run: Option<Box<CachedPublish>>,
    /// By sender, the client of the first message in its next batch.
    requesters: BTreeMap<ShardId, Box<Requester>>,
    /// The client of the message that is being delivered, if its shard has described it.
    pub(super) requester: Option<Box<Requester>>,
    /// Until this time the mailboxes count as a bulk source, for which turns are not shortened.
    bulk_until: Time,
    /// The option updates that this shard has applied. Every shard gets the same ones, in order.
    options_applied: u64,
    /// The most option updates that another shard has applied. Mailboxes are not read until this
    /// shard has caught up.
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
/// Redirections of a queue message beyond one per shard, for members that leave while it is in
/// flight. It then goes to another server, and is dropped after twice as many.
const SPARE_HOPS: usize = 6;

impl Engine {
    /// Processes commands and mailbox messages within the turn's budget.
    pub(crate) fn read_shard_messages(&mut self) {
        self.incoming.has_more = false;
        let mut batches = 0;
        while let Some(command) = self.mail.next_command() {
            self.on_command(command);
        }
        let bulk_work = self.bulk_work();
        self.budget.begin_part(bulk_work.min(self.options.work_per_turn / BUDGET_DIVISOR));
        for _ in 0..MESSAGES_PER_TURN {
            let Some((from, message)) = self.next_shard_message() else { return };
            if let ShardMessage::Batch(mut batch) = message {
                self.on_batch(from, &mut batch);
                if !batch.is_read() {
                    self.incoming.partial_batch = Some((from, batch));
                    break;
                }
                batches += 1;
                if batches == BATCHES_PER_TURN {
                    break;
                }
            } else {
                self.on_shard_message(from, message);
            }
            if self.is_share_used() {
                break;
            }
        }
        self.incoming.has_more = true;
    }

    /// Makes the other shards apply an option update before they read what follows from it here.
    pub(super) fn post_options_barrier(&mut self) {
        self.incoming.options_applied += 1;
        let applied = self.incoming.options_applied;
        self.mail.post_all(self.mail.others(), || ShardMessage::OptionsApplied(applied));
    }

    fn next_shard_message(&mut self) -> Option<(ShardId, ShardMessage)> {
        if self.incoming.options_applied < self.incoming.options_required {
            // The command is on its way, and will wake this shard.
            return None;
        }
        let partial = self.incoming.partial_batch.take();
        let partial = partial.map(|(from, batch)| (from, ShardMessage::Batch(batch)));
        partial.or_else(|| self.mail.next_message())
    }

    fn on_shard_message(&mut self, from: ShardId, message: ShardMessage) {
        match message {
            ShardMessage::Adopt { socket, peer, kind } => {
                self.pace(Step::Adopt { socket, peer, kind });
            }
            ShardMessage::Interest(side, interest) => {
                self.budget.spend_change();
                self.on_shard_interest(from, side, &interest);
            }
            ShardMessage::PeerInterest { side, interest, is_added } => {
                self.budget.spend_change();
                self.on_peer_interest(from, &side, &interest, is_added);
            }
            ShardMessage::Peer(slot, peer) => {
                self.router.directory.set(self.mail.shard, (from, slot), peer);
            }
            ShardMessage::Evict(token) => self.evict_for(from, token),
            ShardMessage::Batch(_) => unreachable!("the caller delivers batches"),
            ShardMessage::Requester(client) => drop(self.incoming.requesters.insert(from, client)),
            ShardMessage::JetStream(packet) => self.jetstream_host.push_packet(packet),
            ShardMessage::Drained => self.backpressure.note_progress(),
            ShardMessage::Barrier { token, hops } => self.on_barrier(from, token, hops),
            ShardMessage::RoutesBarrier(token) => {
                self.begin_cluster_barrier(BarrierWaiter { shard: from, token });
            }
            ShardMessage::BarrierDone(token) => self.on_barrier_done(from, token),
            ShardMessage::UnansweredRequest(request) => self.on_no_responders(&request),
            ShardMessage::Backlog { publisher, fill } => {
                self.on_shard_backlog(from, publisher, fill)
            }
            ShardMessage::Throttle { publisher, is_throttled } => {
                self.backpressure.set_throttled(publisher, is_throttled);
            }
            ShardMessage::FullRoutes { account, is_full } => {
                self.backpressure.on_full_routes(from, account, is_full);
            }
            ShardMessage::OptionsApplied(applied) => {
                self.incoming.options_required = self.incoming.options_required.max(applied);
            }
            ShardMessage::ControlDeliveries(list) => self.emit(ShardEvent::Deliveries(list)),
            ShardMessage::ControlTraces(list) => self.emit(ShardEvent::Traces(list)),
            ShardMessage::Traced { number, steps } => self.add_to_trace(number, steps),
        }
    }

    /// Closes a connection that a connection on shard `from` replaces, unless it has closed
    /// already. That shard's next barrier covers all that the old connection has published,
    /// including its will.
    fn evict_for(&mut self, from: ShardId, token: Token) {
        self.on_evicted(token);
        crate::protocols::mqtt::finish_disconnects(self);
        for shard in self.mail.others().iter() {
            self.relays.note(Upstream { shard: from, hops: 0 }, shard);
        }
    }

    /// Posts the message that was just matched to the interested shards. With `needs_responder`,
    /// they report back if they have no responder.
    pub(super) fn post_to_shards(
        &mut self,
        publisher: Token,
        needs_responder: bool,
        message: &Message<'_>,
    ) {
        let requester = self.audited_client(message);
        let targets = &self.router.targets;
        let shards = targets.all_shards();
        let request_id = needs_responder.then(|| self.requests.register(shards.len()));
        let mut clients = Vec::new();
        let mut routes = Vec::new();
        for shard in shards.iter() {
            clients.clear();
            routes.clear();
            for (target, name) in &targets.groups {
                let list = match target {
                    RemoteTarget::Shard(of) if *of == shard => &mut clients,
                    RemoteTarget::ShardRoutes(of) if *of == shard => &mut routes,
                    RemoteTarget::Shard(_)
                    | RemoteTarget::ShardRoutes(_)
                    | RemoteTarget::Route(_) => continue,
                };
                list.extend_from_slice(name);
                list.push(b' ');
            }
            let groups = GroupLists { clients: &clients, routes: &routes };
            if let Some(requester) = &requester {
                self.mail.post(shard, ShardMessage::Requester(requester.clone()));
            }
            self.mail.post_message(shard, publisher, request_id, message, groups);
        }
        self.counters.mailbox_out_msgs += 1;
    }

    /// Delivers messages of a batch until the budget is spent, but at least one.
    fn on_batch(&mut self, from: ShardId, batch: &mut MessageBatch) {
        if (batch.read, batch.bodies_read) == (0, 0) {
            self.incoming.requester = self.incoming.requesters.remove(&from);
            self.counters.mailbox_in_msgs += u64::from(batch.messages);
            self.telemetry.latency.record_mailbox(self.now, batch.posted_at, batch.messages);
            let bulk_until = &mut self.incoming.bulk_until;
            self.budget.note_batch(self.now, batch.weight, bulk_until);
        }
        let dirty_before = self.links.dirty_count();
        let mut last = None;
        let mut last_run = self.incoming.last_run.take().unwrap_or_default();
        let mut at = batch.read;
        let mut bodies_at = batch.bodies_read;
        self.router.load.clear();
        while let Some((mut batched, run)) = batch.message(at, self.mail.shard) {
            let source = (batched.source, batched.message.account);
            if last != Some(source) {
                self.report_load(last.replace(source));
            }
            let rest = Run { bodies: &run.bodies[bodies_at..], ..run };
            batched.message.body = &rest.bodies[..batched.message.body.len()];
            bodies_at += match self.deliver_run(&mut last_run, &batched.message, &rest) {
                0 => self.deliver_batched(from, &batched),
                used => used,
            };
            self.incoming.requester = None;
            if bodies_at == run.bodies.len() {
                at = run.next;
                bodies_at = 0;
            }
            if self.is_share_used() {
                break;
            }
        }
        batch.read = at;
        batch.bodies_read = bodies_at;
        self.incoming.last_run = Some(last_run);
        if self.now < self.incoming.bulk_until {
            self.budget.note_bulk_sockets(self.links.dirty_count() - dirty_before);
        }
        self.report_load(last);
        self.close_overflowed();
    }

    /// Delivers one message of a batch. Returns the length of its body.
    fn deliver_batched(&mut self, from: ShardId, batched: &BatchedMessage<'_>) -> usize {
        let message = &batched.message;
        if crate::protocols::gateway::forward_reply(self, message) {
            return message.body.len();
        }
        let traced = message.traced.map(|traced| self.trace_for_shard(from, traced, message));
        let message = Message { traced, ..*message };
        let delivery = self.deliver(batched.source.publisher, false, &message);
        self.close_trace(traced);
        let redirected = self.redirect_unserved(from, batched);
        let is_unanswered = delivery.has_no_recipient() && !redirected;
        if is_unanswered {
            crate::protocols::mqtt::on_undelivered(self, &message);
        }
        if is_unanswered && let Some(id) = batched.source.request_id {
            self.report_no_responders(batched, id);
        }
        message.body.len()
    }

    /// Redirects a message for queue groups that have no local member any more. The target shard
    /// has already received that interest update, because mailboxes are FIFO. Returns whether the
    /// message was redirected.
    fn redirect_unserved(&mut self, from: ShardId, batched: &BatchedMessage<'_>) -> bool {
        let Origin::Shard { groups, route_groups, .. } = batched.message.origin else {
            return false;
        };
        if usize::from(batched.source.hops) >= self.mail.shards() + 2 * SPARE_HOPS {
            return false;
        }
        if batched.message.traced.is_some_and(|traced| traced.is_trace_only) {
            return false;
        }
        let message = Message { traced: None, ..batched.message };
        let batched = &BatchedMessage { source: batched.source, message };
        let mut redirected = false;
        for group in names(groups).chain(names(route_groups)) {
            if self.router.targets.is_served(group) {
                continue;
            }
            let target = self.redirect_group(batched, group);
            redirected |= target.is_some();
            if let Some((shard, groups)) =
                target.and_then(|target| GroupLists::remote(target, group))
            {
                self.mail.redirect(shard, batched, groups);
                self.relays.note(Upstream { shard: from, hops: batched.source.hops }, shard);
            }
        }
        redirected
    }

    /// Picks the next target of a queue message that no local member has accepted.
    ///
    /// Members whose permissions deny the message keep their interest, so repeated random draws can
    /// miss the only eligible one. After the first, the message visits the shards in cyclic order.
    fn redirect_group(
        &mut self,
        batched: &BatchedMessage<'_>,
        group: &Name,
    ) -> Option<RemoteTarget> {
        let router = &mut self.router;
        let links = &mut self.links;
        let message = &batched.message;
        let hops = usize::from(batched.source.hops);
        if hops == 0 {
            return router.redirect(links, message, group);
        }
        let shards = router.shards_with_members(links, message, group);
        let next =
            shards.iter().find(|shard| *shard > self.mail.shard).or_else(|| shards.iter().next());
        if hops <= shards.len() as usize + SPARE_HOPS && next.is_some() {
            return next.map(RemoteTarget::Shard);
        }
        router.redirect_among(links, message, group, |target| {
            !matches!(target, RemoteTarget::Shard(_))
        })
    }

    /// Notifies the publisher's shard that its request had no responder here.
    fn report_no_responders(&mut self, batched: &BatchedMessage<'_>, id: RequestId) {
        let BatchedMessage { source, message } = batched;
        let Some(reply) = message.reply else { return };
        let request = UnansweredRequest {
            publisher: source.publisher,
            account: message.account,
            subject: message.subject.into(),
            reply: reply.into(),
            id,
        };
        if source.home == self.mail.shard {
            self.on_no_responders(&request);
        } else {
            self.mail.post(source.home, ShardMessage::UnansweredRequest(request));
        }
    }

    fn on_no_responders(&mut self, request: &UnansweredRequest) {
        let UnansweredRequest { publisher, account, subject, reply, id } = request;
        if self.requests.count_report(*id) && self.links.is_live(*publisher) {
            self.counters.unrouted_msgs += 1;
            let slot = ConnSlot::of(*publisher);
            match self.cancel_request(reply) {
                Some(ImportedRequest { account, subject, reply, .. }) => {
                    self.send_no_responders(slot, account, &reply, &subject);
                }
                None => self.send_no_responders(slot, *account, reply, subject),
            }
        }
    }
}
