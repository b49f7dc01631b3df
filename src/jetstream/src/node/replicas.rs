//! Runs a stream for each Raft group that this shard leads, and serves the calls to those streams.
//!
//! The replication node (`ctx.node`) runs Raft for this shard. It reports when a group starts
//! serving here. It also reports when the group begins to transfer its leadership, or stops
//! serving. This module starts, drains and stops the stream to match. In the other direction, it
//! passes on what streams ask of the node, such as read barriers.
//!
//! To *drain* a stream is to withdraw its subscriptions, so that its last writes can commit before
//! the transfer. A stream's *view* has the cluster information for its API responses.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use ringmesh_base::api::JsOp;
use ringmesh_base::ids::AccountId;
use ringmesh_replication::{Barrier, GroupId, StopReason};
use ringmesh_ring::Time;
use ringmesh_routing::router::Delivered;
use ringmesh_storage::{ChangeId, Partition};
use serde_json::{Value, json};

use super::consumer_backup::ConsumerBackups;
use super::context::{Context, HOLD};
use super::envelope::{Caller, Method, Outcome};
use super::operations::{Parsed, Route, route_of};
use super::responses::BarrierScope;
use super::{admin, gets, index, stranded, view};
use crate::bus::MessageBus;
use crate::core::Event;
use crate::stream::Role;
use crate::stream::messages::COUNT_WAIT;
use crate::streams::{StartError, Stop};

/// How long a response waits until other shards and servers have applied a change to a stream's
/// subscriptions. This wait is unrelated to read barriers.
pub(super) const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a shard waits for the removal of a deleted stream.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the report of a finished restore waits for a metadata leader. If the stream gets a new
/// leader meanwhile, that leader repeats the report.
const END_RESTORE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// A group that this shard leads.
struct Led {
    since: Time,
    /// The leader is handing over, and takes no new requests.
    is_draining: bool,
    /// Why the group's stream is not running.
    error: Option<StartError>,
}

/// The replicas of one shard.
#[derive(Default)]
pub(super) struct Replicas {
    led: BTreeMap<GroupId, Led>,
    /// The pending read barriers. Streams and the replication node number them separately, so this
    /// maps a group and the node's number to the stream's number.
    barriers: BTreeMap<(GroupId, u64), u64>,
    /// Streams whose restore has finished, each with the id of its last change. Once that change
    /// has committed, the metadata leader is told to make the stream visible to clients.
    restored: BTreeMap<GroupId, ChangeId>,
    /// Callers that wait for the removal of a stream, and their deadlines.
    removals: Vec<(GroupId, Caller, Time)>,
    consumer_backups: ConsumerBackups,
    /// The server is shutting down.
    is_stopping: bool,
}

impl Replicas {
    /// When this shard became the leader of a group.
    pub(super) fn leader_since(&self, group: GroupId) -> Option<Time> {
        self.led.get(&group).map(|led| led.since)
    }

    pub(super) const fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Why a group that this shard leads has no stream.
    pub(super) fn error_of(&self, group: GroupId) -> Option<&StartError> {
        self.led.get(&group)?.error.as_ref()
    }

    pub(super) fn on_serving(
        &mut self,
        group: GroupId,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if self.is_stopping {
            return;
        }
        stop_reader(group, ctx, bus);
        let is_replicated = ctx.node.hosted(group).is_some_and(|hosted| hosted.replicas.len() > 1);
        let role = if ctx.node.awaits_room(group) {
            Role::ReadOnlyLeader
        } else if is_replicated {
            Role::ReplicatedLeader
        } else {
            Role::Leader
        };
        let error = start(group, role, ctx, bus).err();
        if let Some(error) = &error {
            warn_offline(group, error, ctx);
        }
        ctx.streams.set_full(group, ctx.node.is_full(group));
        self.led.insert(group, Led { since: ctx.now, is_draining: false, error });
        self.refresh_view(group, ctx);
        // A stream that is being restored is hidden, and announced at the end.
        let definition = ctx.node.hosted(group).and_then(|hosted| index::decode(hosted));
        if !definition.is_some_and(|stream| stream.is_restoring) {
            announce_leader(group, ctx, bus);
        }
    }

    /// Fills in the `cluster` block of each leading stream that lacks it. A stream lacks it if it
    /// has started later than `on_serving`, because its account was not known then.
    pub(super) fn set_missing_views(&self, ctx: &mut Context) {
        let missing =
            ctx.streams.iter().filter(|stream| !stream.is_reader && stream.view.cluster.is_null());
        let missing = missing.map(|stream| stream.group);
        missing.collect::<Vec<_>>().into_iter().for_each(|group| self.refresh_view(group, ctx));
    }

    pub(super) fn on_draining(
        &mut self,
        group: GroupId,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if let Some(led) = self.led.get_mut(&group) {
            led.is_draining = true;
            ctx.with_streams(bus, |streams, bus| streams.drain(group, bus));
        }
    }

    pub(super) fn on_stopped(
        &mut self,
        group: GroupId,
        reason: StopReason,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        let stop = match reason {
            StopReason::Deleted => Stop::Deleted,
            StopReason::LeadershipLost if self.is_stopping => Stop::Shutdown,
            StopReason::LeadershipLost => Stop::LeadershipChange,
        };
        self.led.remove(&group);
        gets::reset(group, ctx);
        self.restored.remove(&group);
        self.take_barriers(group, u64::MAX);
        ctx.with_streams(bus, |streams, bus| streams.stop(group, stop, bus));
        ctx.responses.fail(ctx.now, group, &mut ctx.transport);
        if stop == Stop::LeadershipChange {
            gets::continue_as_reader(group, ctx, bus);
        }
    }

    /// Removes the group's read barriers up to the replication node's number `index`. Returns the
    /// stream's number for the last barrier removed.
    fn take_barriers(&mut self, group: GroupId, index: u64) -> Option<u64> {
        let mut last = None;
        while let Some((&key, _)) = self.barriers.range((group, 0)..=(group, index)).next() {
            last = self.barriers.remove(&key);
        }
        last
    }

    /// Stops all streams at shutdown.
    pub(super) fn stop_all(&mut self, ctx: &mut Context, bus: &mut dyn MessageBus) {
        self.is_stopping = true;
        for group in self.led.keys().copied().collect::<Vec<_>>() {
            self.on_stopped(group, StopReason::LeadershipLost, ctx, bus);
        }
        for group in ctx.node.hosted_groups().map(|assignment| assignment.group).collect::<Vec<_>>()
        {
            stop_reader(group, ctx, bus);
        }
    }

    pub(super) fn on_definition_changed(
        &mut self,
        group: GroupId,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if let Some(definition) = ctx.node.hosted(group).and_then(|hosted| index::decode(hosted)) {
            ctx.with_streams(bus, |streams, bus| streams.update(group, definition, bus));
        }
        self.consumer_backups.schedule(group, ctx);
        self.probe(group, ctx);
    }

    /// Lets a follower start or stop serving direct gets, according to whether it keeps up with its
    /// leader.
    pub(super) fn probe(&self, group: GroupId, ctx: &mut Context) {
        if !self.is_stopping && !self.led.contains_key(&group) {
            gets::probe(group, ctx);
        }
    }

    pub(super) fn on_quorum_lost(
        &self,
        group: GroupId,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if !self.is_stopping {
            announce(group, "QUORUM_LOST", ctx, bus);
        }
        // A replica that has had no leader since its start may serve `direct_gets: local` now.
        self.probe(group, ctx);
    }

    /// Handles a stream's request to the replication layer.
    pub(super) fn on_stream_event(
        &mut self,
        event: Event,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        match event {
            Event::Restored(group) => {
                let change_id = ctx.node.partition(group).map(Partition::change_id);
                self.restored.extend(change_id.map(|change_id| (group, change_id)));
            }
            Event::ConsumersChanged(group) => self.consumer_backups.schedule(group, ctx),
            Event::LoadFailed(group) => self.on_load_failed(group, ctx, bus),
            Event::RestoreFailed(group) => end_restore(group, false, ctx),
            Event::ReadBarrier { group, number } => match ctx.node.read_barrier(group) {
                // A sole voter needs no confirmation.
                Some(Barrier::Passed) => ctx.with_streams(bus, |streams, bus| {
                    streams.on_read_confirmed(group, number, bus)
                }),
                Some(Barrier::Pending(index)) => _ = self.barriers.insert((group, index), number),
                // This replica no longer serves, so it cannot confirm the read.
                None => {}
            },
        }
    }

    fn on_load_failed(&mut self, group: GroupId, ctx: &mut Context, bus: &mut dyn MessageBus) {
        let error = ctx.with_streams(bus, |streams, bus| streams.stop_invalid(group, bus));
        // The shard may have lost the leadership since the event.
        let (Some(error), Some(led)) = (error, self.led.get_mut(&group)) else { return };
        warn_offline(group, &error, ctx);
        led.error = Some(error);
        ctx.responses.fail(ctx.now, group, &mut ctx.transport);
    }

    pub(super) fn on_read_confirmed(
        &mut self,
        group: GroupId,
        index: u64,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if let Some(number) = self.take_barriers(group, index) {
            ctx.with_streams(bus, |streams, bus| streams.on_read_confirmed(group, number, bus));
        }
        gets::on_leader_confirmed(group, index, ctx, bus);
    }

    /// Checks that this shard serves a stream with at least this version of its definition; 0
    /// accepts any version. The error tells the caller to retry, at the leader if that is known.
    pub(super) fn check_leader(
        &self,
        group: GroupId,
        version: u64,
        ctx: &Context,
    ) -> Result<(), Outcome> {
        let is_current = ctx.node.hosted(group).is_some_and(|hosted| hosted.version >= version);
        match self.led.get(&group) {
            Some(led) if led.error.is_none() && !led.is_draining && is_current => Ok(()),
            Some(_) => Err(Outcome::Retry(None)),
            None => {
                let leader = ctx
                    .node
                    .status(group)
                    .and_then(|status| status.leader)
                    .map(|member| member.node);
                Err(Outcome::Retry(leader.filter(|node| *node != ctx.address().node)))
            }
        }
    }

    /// Serves a client's request that another shard or server has forwarded.
    ///
    /// `from_catalog` is what the forwarding server has looked up in the cluster's list of streams:
    /// the stream's `alternates` for an info request, or the candidates for a step-down.
    pub(super) fn handle(
        &self,
        group: GroupId,
        from_catalog: Value,
        message: Delivered,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if let Err(refusal) = self.check_leader(group, 0, ctx) {
            return match stranded::respond(group, &message, ctx) {
                Some(result) => ctx.respond(&message, result, bus),
                None => ctx.finish(&message, refusal),
            };
        }
        let Some(request) = Parsed::new(&message) else {
            return ctx.finish(&message, Outcome::Unavailable);
        };
        if route_of(request.op) == Route::StepDown {
            let result = admin::step_down(group, &message, request, from_catalog, ctx);
            return ctx.respond(&message, result, bus);
        }
        if ctx.is_clustered() && request.op != JsOp::MessageGet {
            self.refresh_view(group, ctx);
        }
        // Set the alternates only for an info request. Another request must not overwrite them,
        // because the response to an earlier info may still be deferred.
        if request.op == JsOp::StreamInfo
            && let Some(view) = ctx.streams.view_mut(group)
        {
            view.alternates = from_catalog;
        }
        // An info does not wait for the lease as a get does, or later requests would overtake it.
        let is_info = matches!(request.op, JsOp::StreamInfo | JsOp::ConsumerInfo);
        ctx.streams.core.is_leased_read = is_info && gets::use_lease(group, ctx);
        ctx.serve(message, bus);
        ctx.streams.core.is_leased_read = false;
    }

    /// Updates the `cluster` block that the stream includes in its responses.
    pub(super) fn refresh_view(&self, group: GroupId, ctx: &mut Context) {
        let cluster = view::cluster_info(group, self.leader_since(group), ctx);
        if let Some(view) = ctx.streams.view_mut(group) {
            view.cluster = cluster;
        }
    }

    /// The encoded info of a stream; empty while the stream is being restored.
    pub(super) fn describe(&self, group: GroupId, ctx: &mut Context) -> Result<Bytes, Outcome> {
        self.check_leader(group, 0, ctx)?;
        // The caller repeats a call that is refused, but in a cluster only for `HOLD`.
        let wait_max = if ctx.is_clustered() { HOLD / 2 } else { COUNT_WAIT };
        let stream = ctx.streams.stream(group);
        if stream.is_some_and(|stream| stream.messages.await_count(ctx.now, wait_max).is_err()) {
            return Err(Outcome::Retry(None));
        }
        self.refresh_view(group, ctx);
        Ok(ctx.streams.list_entry(group).unwrap_or_default().into())
    }

    /// The encoded error if the stream's consumers violate a new configuration; otherwise empty.
    pub(super) fn check_update(
        &self,
        group: GroupId,
        config: &[u8],
        ctx: &Context,
    ) -> Result<Bytes, Outcome> {
        self.check_leader(group, 0, ctx)?;
        let stream = ctx.streams.stream(group).filter(|stream| !stream.consumers.is_loading);
        let stream = stream.ok_or(Outcome::Retry(None))?;
        let config = serde_json::from_slice(config).map_err(|_| Outcome::Unavailable)?;
        let error = stream.consumers.check_limits(&stream.config, &config).err();
        Ok(error.and_then(|error| serde_json::to_vec(&error).ok()).unwrap_or_default().into())
    }

    /// Makes `poll` reply to `caller` once this shard has removed the deleted stream of `group`.
    pub(super) fn await_removal(&mut self, group: GroupId, caller: Caller, now: Time) {
        self.removals.push((group, caller, now + REMOVAL_TIMEOUT));
    }

    /// Copies changed consumer definitions to the cluster's list of streams, reports committed
    /// restores, and replies to the callers whose streams are gone.
    pub(super) fn poll(&mut self, ctx: &mut Context, bus: &mut dyn MessageBus) {
        self.consumer_backups.poll(ctx);
        self.restored.retain(|group, change_id| {
            let is_committed = ctx
                .node
                .partition(*group)
                .is_some_and(|partition| partition.committed_change_id() >= *change_id);
            if is_committed {
                end_restore(*group, true, ctx);
                announce_leader(*group, ctx, bus);
            }
            !is_committed
        });
        for (group, caller, deadline) in std::mem::take(&mut self.removals) {
            if ctx.node.hosted(group).is_none() && !self.led.contains_key(&group) {
                // Reply once the other shards and servers know that the stream has unsubscribed.
                ctx.reply_after_barrier(caller, BarrierScope::Routes, BARRIER_TIMEOUT);
            } else if ctx.now < deadline {
                self.removals.push((group, caller, deadline));
            } else {
                ctx.transport.reply(caller, Outcome::Unavailable, Bytes::new());
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.consumer_backups.next_deadline()
    }
}

/// Stops serving direct gets from a replica that does not lead.
pub(super) fn stop_reader(group: GroupId, ctx: &mut Context, bus: &mut dyn MessageBus) {
    gets::reset(group, ctx);
    ctx.with_streams(bus, |streams, bus| streams.stop(group, Stop::LeadershipChange, bus));
}

/// Starts the stream of a local replica: as its leader, or as a reader that serves direct gets.
pub(super) fn start(
    group: GroupId,
    role: Role,
    ctx: &mut Context,
    bus: &mut dyn MessageBus,
) -> Result<(), StartError> {
    let (Some(assignment), Some(partition)) =
        (ctx.node.hosted(group), ctx.node.partition(group).cloned())
    else {
        return Err(StartError::NoReplica);
    };
    let mut definition = index::decode(assignment).ok_or(StartError::LaterVersion)?;
    if assignment.epoch > 0 {
        // In an epoch above 0, the group may have restarted empty. The stream would then reuse
        // sequences, so give it a new creation time, which tells its mirrors and sources that it is
        // a new stream. If the replica's storage (`partition`) still has the definition, the
        // creation time stored there wins.
        definition.created = ctx.streams.core.date();
    }
    ctx.with_streams(bus, |streams, bus| streams.start(group, partition, definition, role, bus))
}

fn warn_offline(group: GroupId, error: &StartError, ctx: &Context) {
    if let Some(assignment) = ctx.node.hosted(group) {
        tracing::warn!("JetStream stream {assignment} is offline: {error}");
    }
}

fn end_restore(group: GroupId, is_complete: bool, ctx: &mut Context) {
    ctx.notify_metadata_leader(Method::EndRestore { group, is_complete }, END_RESTORE_TIMEOUT);
}

fn announce_leader(group: GroupId, ctx: &mut Context, bus: &mut dyn MessageBus) {
    if ctx.node.hosted(group).is_some_and(|hosted| hosted.spec.replicas > 1) {
        announce(group, "LEADER_ELECTED", ctx, bus);
    }
}

/// Sends an advisory about a group's leadership to its account and to the system account.
fn announce(group: GroupId, event: &str, ctx: &mut Context, bus: &mut dyn MessageBus) {
    let (Some(assignment), Some(status)) =
        (ctx.node.hosted(group).cloned(), ctx.node.status(group))
    else {
        return;
    };
    let (subject, kind) =
        (format!("STREAM.{event}.{}", assignment.name), format!("stream_{}", event.to_lowercase()));
    let mut fields =
        json!({ "stream": assignment.name, "replicas": view::replicas(&assignment, &status, ctx) });
    if status.serving {
        fields["leader"] = json!(ctx.options().server_name);
    }
    if let Some(account) = ctx.streams.core.accounts.find(assignment.namespace.as_bytes()) {
        ctx.send_advisory((account, &subject), &kind, &fields, bus);
    }
    fields["account"] = json!(assignment.namespace);
    ctx.send_advisory((AccountId::SYSTEM, &subject), &kind, &fields, bus);
}
