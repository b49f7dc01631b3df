//! The node's inner loop: passes each pending item to its handler.
//!
//! There are four kinds of item: events of the replication node, envelopes, calls of this shard
//! that have finished, and the requests of streams to the replication node. Handling one can
//! produce others, so `Handlers::dispatch` runs until all four queues are empty.
//!
//! The host's *inbox* queues messages for JetStream per account.
//!
//! A new push consumer waits until the response to its creation has been relayed, so that its
//! messages follow the response.

use std::time::Duration;

use bytes::Bytes;
use ringmesh_base::api::JsOp;
use ringmesh_base::ids::AccountId;
use ringmesh_replication::{Event, GroupId, NodeId};
use ringmesh_routing::router::Delivered;
use serde_json::{Value, json};

use super::calls::{Owner, Target};
use super::consumer_backup;
use super::context::{Context, STANDALONE_BARRIER_TIMEOUT};
use super::deleted_accounts::DeletedAccounts;
use super::envelope::{Caller, Envelope, Forwarded, Head, Method, Outcome};
use super::frontend::Frontend;
use super::metadata::{self, Metadata};
use super::missing_accounts::MissingAccounts;
use super::operations::Parsed;
use super::replicas::{BARRIER_TIMEOUT, Replicas, stop_reader};
use super::responses::{BarrierScope, Inbound};
use super::surveys::{self, Surveys};
use super::usage::ShardUsage;
use super::{gets, stranded, view};
use crate::bus::{MessageBus, Subscription};

/// How long a response waits for routes to confirm a consumer's interest. It can be short, because
/// servers also retry a pull request that arrives before that interest.
const CONSUMER_BARRIER_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a push consumer waits to learn that the response to its creation has been published.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);

/// The handlers of one shard, each with its own state.
#[derive(Default)]
pub(super) struct Handlers {
    pub(super) frontend: Frontend,
    metadata: Metadata,
    surveys: Surveys,
    pub(super) replicas: Replicas,
    pub(super) missing_accounts: MissingAccounts,
    pub(super) deleted_accounts: DeletedAccounts,
    /// Forwarded requests that the host must put into its inbox, behind earlier messages of the
    /// same account.
    pub(super) forwarded: Vec<Delivered>,
}

impl Handlers {
    /// Runs until nothing is pending. Returns whether it handled anything other than commits and
    /// read confirmations, in which case the event loop must not sleep yet.
    ///
    /// The replication node's events come first. Such an event may end this shard's leadership of a
    /// stream, after which no other item may change that stream.
    pub(super) fn dispatch(&mut self, ctx: &mut Context, bus: &mut dyn MessageBus) -> bool {
        let mut has_acted = false;
        loop {
            while let Some(event) = ctx.node.poll_event() {
                has_acted |= !matches!(
                    event,
                    Event::Committed(_)
                        | Event::ReadConfirmed(..)
                        | Event::FollowerReadConfirmed(..)
                );
                self.on_event(event, ctx, bus);
            }
            ctx.responses.flush(ctx.now, &mut ctx.transport);
            // These responses have just gone to the shards that forwarded their requests. Ask each
            // shard to reply once it has passed its response on to the client.
            for (shard, waiter) in std::mem::take(&mut ctx.responses.relayed) {
                let method = Method::AwaitRelay(waiter.group);
                let owner = Owner::Relay(waiter);
                ctx.query(Target::Shard(shard), method, Bytes::new(), owner, RELAY_TIMEOUT);
            }
            if let Some(envelope) = ctx.transport.received.pop_front() {
                self.on_envelope(envelope, ctx, bus);
            } else if let Some(finished) = ctx.calls.finished.pop_front() {
                match finished.owner {
                    Owner::Nobody => {}
                    Owner::Get(key) => gets::on_forwarded(key, finished.outcome, ctx, bus),
                    Owner::Relay(waiter) => {
                        ctx.with_streams(bus, |streams, bus| streams.on_relayed(waiter, bus))
                    }
                    Owner::Allowance(pool) => surveys::renew(pool, &finished.payload, ctx),
                    Owner::Survey { id, is_caller } => {
                        self.surveys.on_reply(id, is_caller, &finished.payload, ctx)
                    }
                    Owner::Frontend(id) => self.frontend.on_finished(id, &finished, ctx, bus),
                    Owner::Gather(id, part) => {
                        self.metadata.on_finished((id, part), finished, ctx, bus)
                    }
                }
            } else if ctx.streams.core.events.is_empty() {
                return has_acted;
            } else {
                for event in ctx.streams.take_events() {
                    self.replicas.on_stream_event(event, ctx, bus);
                }
            }
            has_acted = true;
        }
    }

    fn on_event(&mut self, event: Event, ctx: &mut Context, bus: &mut dyn MessageBus) {
        match event {
            Event::Identified(node) => {
                ctx.transport.address.node = node;
                if ctx.is_clustered() {
                    ctx.transport.listen(bus);
                }
            }
            Event::Serving(group) => self.replicas.on_serving(group, ctx, bus),
            Event::Draining(group) => self.replicas.on_draining(group, ctx, bus),
            Event::Stopped(group, reason) => self.replicas.on_stopped(group, reason, ctx, bus),
            Event::DefinitionChanged(group) => self.replicas.on_definition_changed(group, ctx, bus),
            Event::Committed(group) => {
                ctx.with_streams(bus, |streams, bus| streams.on_commit(group, bus))
            }
            Event::SpaceChanged(group) => ctx.streams.set_full(group, ctx.node.is_full(group)),
            Event::Ready(group) => {
                ctx.with_streams(bus, |streams, bus| streams.on_ready(group, bus))
            }
            Event::ReadConfirmed(group, index) => {
                self.replicas.on_read_confirmed(group, index, ctx, bus)
            }
            Event::FollowerReadConfirmed(group, number) => {
                gets::on_follower_confirmed(group, number, ctx, bus)
            }
            // This server does not lead the stream. Find out whether its replica is current enough
            // to serve direct gets.
            Event::LeaderChanged(group, leader) if leader != Some(ctx.address().node) => {
                self.replicas.probe(group, ctx)
            }
            Event::Removed(group) => stop_reader(group, ctx, bus),
            Event::QuorumLost(group) => self.replicas.on_quorum_lost(group, ctx, bus),
            Event::MetadataServing => {
                announce_metadata_leader(ctx, bus);
                self.deleted_accounts.delete_streams(ctx);
            }
            Event::MetadataStopped => self.metadata.on_stopped(ctx, bus),
            Event::MetadataLeaderChanged(leader) => log_metadata_leader(leader, ctx),
            // The metadata leader responds to a request once its catalog changes have committed and
            // a quorum has confirmed its leadership. `release` carries out what is now ready. It
            // takes the number of a new confirmation, or 0 if there is none.
            Event::CatalogCommitted(_) => self.metadata.release(0, ctx, bus),
            Event::CatalogReadConfirmed(number) => self.metadata.release(number, ctx, bus),
            Event::AssignmentChanged(group) => {
                ctx.index.refresh(group, ctx.node.catalog());
                // The stream may have moved, so forget which server has last led it.
                ctx.calls.forget(group);
                if let Some(assignment) = ctx.node.catalog().get(group) {
                    self.missing_accounts.require(&assignment.namespace, ctx);
                }
            }
            Event::LeaderChanged(..) => {}
        }
    }

    fn on_envelope(&mut self, envelope: Envelope, ctx: &mut Context, bus: &mut dyn MessageBus) {
        let Envelope { head, payload } = envelope;
        match head {
            Head::Call(caller, method) => {
                ctx.transport.on_call(caller, method.account(&ctx.node));
                if let Err(refusal) = self.on_call(caller, method, &payload, ctx, bus) {
                    ctx.transport.reply(caller, refusal, Bytes::new());
                }
            }
            Head::Reply(id, outcome) => {
                ctx.with_calls(|calls, network| calls.on_reply(id, outcome, payload, network))
            }
            Head::Accepted(id) => {
                if let Some(Owner::Frontend(id)) = ctx.calls.owner_of(id) {
                    self.frontend.on_accepted(id, ctx);
                }
            }
            Head::Inquiry(caller, attempt) => ctx.transport.on_inquiry(caller, attempt),
            Head::Lost(id, attempt) => {
                ctx.with_calls(|calls, network| calls.on_lost(id, attempt, network))
            }
            Head::Probe(from, bytes) => {
                ctx.transport.send(from, Head::ProbeAck(ctx.address().node, bytes), Bytes::new())
            }
            Head::ProbeAck(from, bytes) => {
                ctx.transport.on_probe_ack(ctx.now, from, bytes, &mut ctx.node);
            }
        }
    }

    /// Serves a call, and replies now or arranges a later reply. `Err` is a refusal, which
    /// `on_envelope` sends as the reply.
    fn on_call(
        &mut self,
        caller: Caller,
        method: Method,
        payload: &[u8],
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) -> Result<(), Outcome> {
        let result = match method {
            Method::Catalog(_) if !ctx.node.is_metadata_leader() => {
                return Err(metadata::redirect(ctx));
            }
            Method::Catalog(request) => {
                return self.accept((caller, None), request, payload, ctx, bus);
            }
            Method::Stream { group, version, from_catalog, request } => {
                if !request.op().is_some_and(|op| stranded::answers(op, group, version, ctx)) {
                    self.replicas.check_leader(group, version, ctx)?;
                }
                return self.accept(
                    (caller, Some((group, from_catalog))),
                    request,
                    payload,
                    ctx,
                    bus,
                );
            }
            Method::EndRestore { group, is_complete } => {
                self.metadata.end_restore(caller, (group, is_complete), ctx, bus);
                return Ok(());
            }
            Method::SaveConsumers { group, version } => {
                consumer_backup::save(group, version, payload, ctx)?;
                Bytes::new()
            }
            Method::AwaitRemoval(group) => {
                self.replicas.await_removal(group, caller, ctx.now);
                return Ok(());
            }
            // With several shards, the response may still be in the mailbox of its client's shard.
            // A barrier waits until that shard has taken it.
            Method::AwaitRelay(_) if ctx.shards > 1 => {
                ctx.reply_after_barrier(caller, BarrierScope::Shards, CONSUMER_BARRIER_TIMEOUT);
                return Ok(());
            }
            Method::AwaitRelay(_) => Bytes::new(),
            Method::Survey(pool) => return self.surveys.start(caller, &pool, ctx),
            Method::Holdings(pool, groups) => surveys::holdings(&pool, &groups, ctx),
            Method::Describe(group) => self.replicas.describe(group, ctx)?,
            Method::CheckUpdate(group) => self.replicas.check_update(group, payload, ctx)?,
            Method::Usage(name) => {
                let usage = ctx
                    .streams
                    .core
                    .accounts
                    .find(name.as_bytes())
                    .map(|account| ShardUsage::of(account, ctx));
                serde_json::to_vec(&usage.unwrap_or_default()).unwrap_or_default().into()
            }
        };
        ctx.transport.reply(caller, Outcome::Done(0), result);
        Ok(())
    }

    /// Queues a client's request. `stream` has the stream's group and the catalog data that came
    /// with the request, or is `None` for a request to the metadata leader.
    fn accept(
        &mut self,
        (caller, stream): (Caller, Option<(GroupId, Value)>),
        mut request: Forwarded,
        body: &[u8],
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) -> Result<(), Outcome> {
        let cluster = std::mem::take(&mut request.cluster);
        // The account may still be on its way to this server.
        if self.missing_accounts.require(&request.account, ctx) {
            return Err(Outcome::Retry(None));
        }
        let mut message = request
            .into_message(body, &ctx.streams.core.accounts, Subscription::Forwarded)
            .ok_or(Outcome::Retry(None))?;
        let op = Parsed::new(&message).ok_or(Outcome::Unavailable)?.op;
        // A pull request or direct get keeps its client's reply subject, and the stream responds
        // there directly. The call has nothing more to return, so end it now.
        if message.reply.is_some() {
            ctx.transport.reply(caller, Outcome::Done(0), Bytes::new());
            ctx.serve(Delivered { subscription: Subscription::Api.id(), ..message }, bus);
            return Ok(());
        }
        let is_here = ctx.transport.is_here(caller);
        let barrier = if stream.is_some() { barrier_timeout(op, is_here, ctx) } else { None };
        let (group, from_catalog) =
            stream.map_or((None, Value::Null), |(group, data)| (Some(group), data));
        let inbound = Inbound {
            caller,
            group,
            cluster,
            from_catalog,
            is_started: false,
            barrier,
            early_barrier: None,
            waiter: None,
        };
        ctx.responses.register(ctx.now, inbound, &mut message);
        if is_here {
            // The request came from this shard, so it has been through this inbox already.
            self.handle_forwarded(message, ctx, bus);
        } else {
            self.forwarded.push(message);
        }
        Ok(())
    }

    /// Handles a forwarded request that has passed through the inbox.
    pub(super) fn handle_forwarded(
        &mut self,
        message: Delivered,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        let Some(inbound) = ctx.responses.find(&message) else { return };
        inbound.is_started = true;
        match (inbound.group, inbound.from_catalog.take()) {
            (Some(group), from_catalog) => {
                // Overwriting a deleted message on disk can take long, so let the forwarding server
                // send its later requests meanwhile.
                if Parsed::new(&message).is_some_and(Parsed::is_erasure)
                    && self.replicas.check_leader(group, 0, ctx).is_ok()
                {
                    ctx.send_accepted(&message);
                }
                self.replicas.handle(group, from_catalog, message, ctx, bus)
            }
            // A request without a stream's group is for the metadata leader.
            (None, ..) => self.metadata.handle(message, false, ctx, bus),
        }
    }
}

/// How long a response may wait until all shards and servers know of the subscriptions that its
/// request has added.
///
/// Otherwise the client's next message could find no responder. `None` if the response need not
/// wait.
///
/// `is_here` says that this shard has forwarded the request to itself.
fn barrier_timeout(op: JsOp, is_here: bool, ctx: &Context) -> Option<Duration> {
    let timeout = match op {
        JsOp::StreamCreate | JsOp::StreamUpdate | JsOp::StreamRestore => BARRIER_TIMEOUT,
        // If this shard has forwarded the request itself, the response follows the new
        // subscriptions on the same path, and needs no barrier.
        JsOp::ConsumerCreate | JsOp::DurableCreate if !is_here => CONSUMER_BARRIER_TIMEOUT,
        _ => return None,
    };
    if ctx.is_clustered() {
        Some(timeout)
    } else {
        (ctx.shards > 1).then_some(STANDALONE_BARRIER_TIMEOUT)
    }
}

fn announce_metadata_leader(ctx: &mut Context, bus: &mut dyn MessageBus) {
    if ctx.is_clustered() {
        tracing::info!("Self is new JetStream cluster metadata leader");
        let leader = view::peer_id(&ctx.options().server_name);
        let fields =
            json!({ "leader": leader, "replicas": view::servers(ctx), "cluster": ctx.cluster });
        ctx.send_advisory(
            (AccountId::SYSTEM, "DOMAIN.LEADER_ELECTED"),
            "domain_leader_elected",
            &fields,
            bus,
        );
    }
}

fn log_metadata_leader(leader: Option<NodeId>, ctx: &Context) {
    let other = leader.filter(|leader| *leader != ctx.address().node);
    if let Some(name) = other.and_then(|node| ctx.node.server_name(node)) {
        tracing::info!("JetStream cluster new metadata leader: {name}");
    }
}
