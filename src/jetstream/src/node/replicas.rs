//! Runs a stream for each group that this shard leads, and serves the calls to their leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::api::JsOp;
use base::ids::AccountId;
use bytes::Bytes;
use replication::{GroupId, StopReason};
use ring::Time;
use routing::router::Delivered;
use serde_json::{Value, json};
use storage::{Partition, Ticket};

use super::consumer_backup::ConsumerBackups;
use super::context::Context;
use super::envelope::{Caller, Method, Outcome};
use super::operations::{Parsed, Route, route_of};
use super::{admin, index, view};
use crate::bus::MessageBus;
use crate::core::Event;
use crate::stream::Role;
use crate::streams::Stop;

/// How long a response waits for routes to confirm the interest of a stream.
pub(super) const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a shard waits for the removal of a deleted stream.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the end of a restore waits for a metadata leader. A new leader of the stream repeats it.
const END_RESTORE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How often readers check that their replicas still exist, for which there is no event.
const READER_INTERVAL: Duration = Duration::from_millis(500);

struct Led {
    since: Time,
    /// It is handing over, and takes no new requests.
    is_draining: bool,
    /// Why its stream is not running.
    error: Option<String>,
}

/// The replicas of one shard.
#[derive(Default)]
pub(super) struct Replicas {
    led: BTreeMap<GroupId, Led>,
    /// Replicas without a leader that serve direct gets.
    readers: BTreeSet<GroupId>,
    readers_due: Time,
    /// The streams' own barrier numbers, by group and the number that the node has given them.
    barriers: BTreeMap<(GroupId, u64), u64>,
    /// Restored streams, which the catalog reveals once these tickets have committed.
    restored: BTreeMap<GroupId, Ticket>,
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
    pub(super) fn error_of(&self, group: GroupId) -> Option<&str> {
        self.led.get(&group)?.error.as_deref()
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
        self.stop_reader(group, ctx, bus);
        let is_replicated = ctx.node.hosted(group).is_some_and(|it| it.replicas.len() > 1);
        let role = if is_replicated { Role::FencedLeader } else { Role::Leader };
        let error = start(group, role, ctx, bus).err();
        if let (Some(error), Some(assignment)) = (&error, ctx.node.hosted(group)) {
            tracing::warn!("JetStream stream {assignment} is offline: {error}");
        }
        ctx.streams.set_full(group.0, ctx.node.is_full(group));
        self.led.insert(group, Led { since: ctx.now, is_draining: false, error });
        self.refresh_view(group, ctx);
        // A stream that is being restored is hidden, and announced at the end.
        let definition = ctx.node.hosted(group).and_then(|it| index::decode(it));
        if !definition.is_some_and(|it| it.is_restoring) {
            announce_leader(group, ctx, bus);
        }
    }

    /// Sets the views of the streams that have waited for their accounts.
    pub(super) fn set_missing_views(&self, ctx: &mut Context) {
        let missing =
            ctx.streams.iter().filter(|it| it.view.cluster.is_null()).map(|it| GroupId(it.group));
        missing.collect::<Vec<_>>().into_iter().for_each(|it| self.refresh_view(it, ctx));
    }

    pub(super) fn on_draining(
        &mut self,
        group: GroupId,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if let Some(led) = self.led.get_mut(&group) {
            led.is_draining = true;
            ctx.with_streams(bus, |streams, bus| streams.drain(group.0, bus));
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
        self.restored.remove(&group);
        self.take_barriers(group, u64::MAX);
        ctx.with_streams(bus, |streams, bus| streams.stop(group.0, stop, bus));
        ctx.responses.fail(ctx.now, group, &mut ctx.transport);
    }

    /// Removes the group's read barriers up to `index`, and returns the number of the last one.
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
        for group in self.led.keys().chain(&self.readers).copied().collect::<Vec<_>>() {
            self.on_stopped(group, StopReason::LeadershipLost, ctx, bus);
        }
        self.readers.clear();
    }

    pub(super) fn on_definition_changed(
        &mut self,
        group: GroupId,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if let Some(definition) = ctx.node.hosted(group).and_then(|it| index::decode(it)) {
            ctx.with_streams(bus, |streams, bus| streams.update(group.0, definition, bus));
        }
        self.consumer_backups.schedule(group, ctx);
    }

    /// Keeps direct gets working while the group cannot elect a leader.
    pub(super) fn on_quorum_lost(
        &mut self,
        group: GroupId,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if self.is_stopping {
            return;
        }
        announce(group, "QUORUM_LOST", ctx, bus);
        let definition = ctx.node.hosted(group).and_then(|it| index::decode(it));
        // A replica that is still joining has arbitrarily little.
        let is_member = ctx.node.status(group).is_some_and(|it| {
            matches!(it.role, replication::Role::Follower | replication::Role::Candidate)
        });
        if is_member
            && definition.is_some_and(|it| it.config.allow_direct && !it.is_restoring)
            && ctx.streams.stream(group.0).is_none()
            && start(group, Role::Reader, ctx, bus).is_ok()
        {
            self.readers.insert(group);
        }
    }

    pub(super) fn stop_reader(
        &mut self,
        group: GroupId,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if self.readers.remove(&group) {
            ctx.with_streams(bus, |streams, bus| {
                streams.stop(group.0, Stop::LeadershipChange, bus)
            });
        }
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
                let ticket = ctx.node.partition(GroupId(group)).map(Partition::ticket);
                self.restored.extend(ticket.map(|ticket| (GroupId(group), ticket)));
            }
            Event::ConsumersChanged(group) => self.consumer_backups.schedule(GroupId(group), ctx),
            Event::RestoreFailed(group) => end_restore(GroupId(group), false, ctx),
            Event::ReadBarrier { group, number } => match ctx.node.read_barrier(GroupId(group)) {
                Some(0) => ctx.with_streams(bus, |streams, bus| {
                    streams.on_read_confirmed(group, number, bus)
                }),
                Some(index) => _ = self.barriers.insert((GroupId(group), index), number),
                None => {}
            },
        }
    }

    pub(super) fn on_read_confirmed(
        &mut self,
        group: GroupId,
        index: u64,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if let Some(number) = self.take_barriers(group, index) {
            ctx.with_streams(bus, |streams, bus| streams.on_read_confirmed(group.0, number, bus));
        }
    }

    /// Checks that this shard serves a stream with at least this version of its definition.
    pub(super) fn check_leader(
        &self,
        group: GroupId,
        version: u64,
        ctx: &Context,
    ) -> Result<(), Outcome> {
        let is_current = ctx.node.hosted(group).is_some_and(|it| it.version >= version);
        match self.led.get(&group) {
            Some(led) if led.error.is_none() && !led.is_draining && is_current => Ok(()),
            Some(_) => Err(Outcome::Retry(None)),
            None => {
                let leader = ctx.node.status(group).and_then(|it| it.leader).map(|it| it.node);
                Err(Outcome::Retry(leader.filter(|it| *it != ctx.address().node)))
            }
        }
    }

    /// Serves a client's request that has left the inbox.
    pub(super) fn handle(
        &self,
        group: GroupId,
        from_catalog: Value,
        message: Delivered,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        if let Err(refusal) = self.check_leader(group, 0, ctx) {
            return ctx.finish(&message, refusal);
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
        // Other requests leave them alone, because the response may be deferred.
        if request.op == JsOp::StreamInfo
            && let Some(view) = ctx.streams.view_mut(group.0)
        {
            view.alternates = from_catalog;
        }
        ctx.serve(message, bus);
    }

    pub(super) fn refresh_view(&self, group: GroupId, ctx: &mut Context) {
        let cluster = view::cluster_info(group, self.leader_since(group), ctx);
        if let Some(view) = ctx.streams.view_mut(group.0) {
            view.cluster = cluster;
        }
    }

    /// The encoded info of a stream; empty if it is hidden.
    pub(super) fn describe(&self, group: GroupId, ctx: &mut Context) -> Result<Bytes, Outcome> {
        self.check_leader(group, 0, ctx)?;
        self.refresh_view(group, ctx);
        Ok(ctx.streams.list_entry(group.0).unwrap_or_default().into())
    }

    /// The encoded error if the stream's consumers violate a new configuration; otherwise empty.
    pub(super) fn check_update(
        &self,
        group: GroupId,
        config: &[u8],
        ctx: &Context,
    ) -> Result<Bytes, Outcome> {
        self.check_leader(group, 0, ctx)?;
        let stream = ctx.streams.stream(group.0).ok_or(Outcome::Retry(None))?;
        let config = serde_json::from_slice(config).map_err(|_| Outcome::Unavailable)?;
        let error = stream.check_consumers(&config).err();
        Ok(error.and_then(|it| serde_json::to_vec(&it).ok()).unwrap_or_default().into())
    }

    pub(super) fn await_removal(&mut self, group: GroupId, caller: Caller, now: Time) {
        self.removals.push((group, caller, now + REMOVAL_TIMEOUT));
    }

    /// Backs up consumers, reports committed restores, stops readers without a replica, and replies
    /// to the callers whose streams are gone.
    pub(super) fn poll(&mut self, ctx: &mut Context, bus: &mut dyn MessageBus) {
        self.consumer_backups.poll(ctx);
        self.restored.retain(|group, ticket| {
            let is_committed =
                ctx.node.partition(*group).is_some_and(|it| it.committed_ticket() >= *ticket);
            if is_committed {
                end_restore(*group, true, ctx);
                announce_leader(*group, ctx, bus);
            }
            !is_committed
        });
        if !self.readers.is_empty() && self.readers_due <= ctx.now {
            self.readers_due = ctx.now + READER_INTERVAL;
            let gone = self.readers.iter().copied().filter(|it| ctx.node.hosted(*it).is_none());
            gone.collect::<Vec<_>>().into_iter().for_each(|it| self.stop_reader(it, ctx, bus));
        }
        for (group, caller, deadline) in std::mem::take(&mut self.removals) {
            if ctx.node.hosted(group).is_none() && !self.led.contains_key(&group) {
                self.stop_reader(group, ctx, bus);
                ctx.reply_after_barrier(caller, BARRIER_TIMEOUT);
            } else if ctx.now < deadline {
                self.removals.push((group, caller, deadline));
            } else {
                ctx.transport.reply(caller, Outcome::Unavailable, Bytes::new());
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let readers = (!self.readers.is_empty()).then_some(self.readers_due);
        readers.into_iter().chain(self.consumer_backups.next_deadline()).min()
    }
}

fn start(
    group: GroupId,
    role: Role,
    ctx: &mut Context,
    bus: &mut dyn MessageBus,
) -> Result<(), String> {
    let (Some(assignment), Some(partition)) =
        (ctx.node.hosted(group), ctx.node.partition(group).cloned())
    else {
        return Err("it has no replica here".into());
    };
    let mut definition =
        index::decode(assignment).ok_or("a later version has written its configuration")?;
    if assignment.epoch > 0 {
        // A partition with a definition keeps its own creation time. One without has restarted
        // empty and reuses sequences, which sources must learn from a new identity.
        definition.created = ctx.streams.core.date();
    }
    ctx.with_streams(bus, |streams, bus| streams.start(group.0, partition, definition, role, bus))
}

fn end_restore(group: GroupId, is_complete: bool, ctx: &mut Context) {
    ctx.notify_metadata_leader(Method::EndRestore { group, is_complete }, END_RESTORE_TIMEOUT);
}

fn announce_leader(group: GroupId, ctx: &mut Context, bus: &mut dyn MessageBus) {
    if ctx.node.hosted(group).is_some_and(|it| it.spec.replicas > 1) {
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
