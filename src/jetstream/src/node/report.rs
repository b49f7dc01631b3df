//! One shard's part of `/jsz`, `/raftz`, `/healthz` and `/varz`. It covers followers too.
//!
//! Each shard describes the replicas that it hosts, and the monitor merges the reports. For a
//! replica, the `Assignment` is the stream's entry in the catalog (account, name and placement),
//! and the `Partition` is its stored messages and consumers. Only a leader runs the stream's code,
//! so a follower's details are read from its partition. An empty name in a request selects
//! everything.

use std::rc::Rc;

use ringmesh_base::ids::AccountId;
use ringmesh_base::report::{
    JetStreamAccount, JetStreamProblem, JetStreamReport, JetStreamRequest, MissingAsset,
};
use ringmesh_replication::{Assignment, DataLoss, GroupId, Unhealthy, WaitCause};
use ringmesh_storage::{Health, Partition};
use serde_json::{Value, json};

use super::context::Context;
use super::replicas::Replicas;
use super::{index, view};
use crate::api::streams::StreamState;
use crate::bus::MessageBus;
use crate::consumer::Consumer;
use crate::consumer::load::stored_count;
use crate::json::Stamp;
use crate::stream::config::{LEVEL, Storage};
use crate::stream::messages::{Messages, stored_bytes};
use crate::stream::table::Key;

/// The most problems that one shard reports.
const PROBLEMS_MAX: usize = 100;

/// This shard's totals, with the details and health checks that `request` selects.
pub(super) fn report(
    request: &JetStreamRequest,
    replicas: &Replicas,
    ctx: &mut Context,
    bus: &dyn MessageBus,
) -> JetStreamReport {
    let mut report = settings(ctx);
    add_accounts(&mut report, request, ctx);
    report
        .problems
        .extend(server_problem(ctx).map(|error| JetStreamProblem { stream: None, error }));
    // This shard has stored messages that belong to no stream in the catalog.
    if request.health && request.account.is_empty() && ctx.node.unknown_partitions() > 0 {
        let error = format!("JetStream {}", Unhealthy::UnknownReplica);
        report.problems.push(JetStreamProblem { stream: None, error });
    }
    report.missing = missing_asset(request, ctx);
    if request.health {
        report.waits = waits(request, ctx);
    }
    let system = ctx.account_name(AccountId::SYSTEM);
    if ctx.is_clustered()
        && let Some(status) = ctx.node.metadata_status()
    {
        report.ha_assets += 1;
        if request.raft && (request.account.is_empty() || request.account == system) {
            report
                .raft_groups
                .entry(system.into())
                .or_default()
                .insert("_meta_".into(), view::raft_group(&status, ctx));
        }
    }
    // Copy only the assignments whose details are requested. Users decide how large an assignment
    // is, so health probes and `/varz` must not pay for copying all of them.
    let mut detailed = Vec::new();
    for assignment in ctx.node.hosted_groups() {
        add_totals(&mut report, assignment, replicas, ctx);
        if request.account.is_empty() || request.account == assignment.namespace {
            add_status(&mut report, request, assignment, replicas, ctx);
            let is_selected = request.stream.is_empty() || request.stream == assignment.name;
            detailed.extend((request.streams && is_selected).then(|| assignment.clone()));
        }
    }
    for assignment in &detailed {
        add_details(&mut report, request, assignment, replicas, ctx, bus);
    }
    report
}

/// Describes this shard's streams from its cursor on, until the work budget for this iteration of
/// the event loop is spent.
///
/// `cursors` is empty for the first page. Later it has, for each shard, the group at which the
/// shard continues, or `None` once the shard is done.
pub(super) fn page(
    request: &JetStreamRequest,
    cursors: &[Option<u64>],
    replicas: &Replicas,
    ctx: &mut Context,
    bus: &dyn MessageBus,
) -> JetStreamReport {
    let mut report = JetStreamReport::default();
    let mut cursor = cursors.get(ctx.address().shard as usize).copied().unwrap_or(Some(0));
    while let Some(from) = cursor
        && !ctx.streams.core.is_budget_spent()
    {
        let Some(assignment) = ctx.node.hosted_groups_from(GroupId(from)).next().cloned() else {
            return report;
        };
        cursor = assignment.group.0.checked_add(1);
        ctx.streams.core.spend_work(1);
        if request.account.is_empty() || request.account == assignment.namespace {
            report.details.entry(assignment.namespace.clone()).or_default();
            add_details(&mut report, request, &assignment, replicas, ctx, bus);
        }
    }
    report.next_page = cursor;
    report
}

/// A report with the server's settings and the state of the metadata group, and no totals.
pub(super) fn settings(ctx: &Context) -> JetStreamReport {
    let options = ctx.options();
    JetStreamReport {
        level: LEVEL,
        format_level: ctx.node.format_level(),
        supported_format_level: ctx.supported_format_level,
        max_memory: options.max_memory,
        // Clients decode this limit as a signed integer.
        max_storage: options.max_storage.min(i64::MAX.unsigned_abs()),
        max_ha_assets: options.max_ha_assets as u64,
        consumer_limits: options.consumer_limits,
        default_max_consumers: options.stream_limits.default_max_consumers as u64,
        unique_tag: options.unique_tag.clone(),
        store_dir: options.store_dir.display().to_string(),
        syncs_always: !options.defers_syncs,
        is_strict: !options.ignores_unknown_fields,
        domain: options.domain.clone(),
        meta_cluster: view::meta_cluster(ctx),
        leads: ctx.is_clustered() && ctx.node.is_metadata_leader(),
        ..JetStreamReport::default()
    }
}

/// Adds the number of accounts and of their API requests, and an entry for each requested account.
pub(super) fn add_accounts(
    report: &mut JetStreamReport,
    request: &JetStreamRequest,
    ctx: &Context,
) {
    for (id, account) in ctx.streams.core.accounts.iter() {
        let (requests, errors) = ctx.streams.request_counts(id);
        report.requests += requests;
        report.errors += errors;
        if !account.jetstream || id == AccountId::SYSTEM {
            continue;
        }
        report.accounts += 1;
        if request.accounts && (request.account.is_empty() || *request.account == *account.name) {
            let detail = JetStreamAccount { requests, errors, ..usage(id, ctx) };
            report.details.insert(account.name.to_string(), detail);
        }
    }
}

/// An account's limits, and the usage against which the ledger enforces them. That is the usage of
/// the whole cluster. This server's replicas alone may be a third of it, and an alert that divides
/// them by the limit would stay silent until publishes fail.
pub(super) fn usage(account: AccountId, ctx: &Context) -> JetStreamAccount {
    let ledger = &ctx.streams.core.ledger;
    let limits = ledger.limits(account);
    JetStreamAccount {
        memory: ledger.used_by(account, Storage::Memory),
        storage: ledger.used_by(account, Storage::File),
        max_memory: limits.max_memory,
        max_storage: limits.max_storage,
        ..JetStreamAccount::default()
    }
}

pub(super) fn storage_of(assignment: &Assignment) -> Storage {
    if assignment.spec.durable { Storage::File } else { Storage::Memory }
}

/// Adds one replica to the totals.
pub(super) fn add_totals(
    report: &mut JetStreamReport,
    assignment: &Assignment,
    replicas: &Replicas,
    ctx: &Context,
) {
    let Some(partition) = ctx.node.partition(assignment.group) else { return };
    let (totals, storage) = (partition.totals(), storage_of(assignment));
    let bytes = stored_bytes(&totals, storage);
    let (used, reserved) = match storage {
        Storage::Memory => (&mut report.memory, &mut report.reserved_memory),
        Storage::File => (&mut report.storage, &mut report.reserved_storage),
    };
    *used += bytes;
    *reserved = reserved.saturating_add(assignment.spec.reserved_bytes);
    report.bytes += bytes;
    report.messages += totals.messages;
    report.streams += 1;
    report.ha_assets += u64::from(assignment.spec.replicas > 1);
    let leads = replicas.leader_since(assignment.group).is_some();
    report.streams_led += u64::from(leads);
    let stream = if leads { ctx.streams.stream(assignment.group) } else { None };
    report.consumers += stream
        .map_or_else(|| stored_count(partition), |stream| stream.consumers.visible(&stream.log))
        as u64;
}

/// Describes one stream in its account's entry, if the report has one.
fn add_details(
    report: &mut JetStreamReport,
    request: &JetStreamRequest,
    assignment: &Assignment,
    replicas: &Replicas,
    ctx: &mut Context,
    bus: &dyn MessageBus,
) {
    let (group, account, name) = (assignment.group, &assignment.namespace, &assignment.name);
    let leads = replicas.leader_since(group).is_some();
    if (leads || !request.led_only)
        && let Some(details) = report.details.get_mut(account)
    {
        let detail = if leads {
            replicas.refresh_view(group, ctx);
            ctx.streams.stream_detail(group, request, bus)
        } else {
            follower_detail(assignment, request, ctx)
        };
        let Some(mut detail) = detail else { return };
        detail["shard"] = ctx.address().shard.into();
        let consumers = detail.get("consumer_detail").and_then(Value::as_array).map_or(0, Vec::len);
        ctx.streams
            .core
            .spend_work_nanos((1 + consumers as u64) * ringmesh_base::work::DESCRIPTION);
        if request.raft && ctx.is_clustered() {
            view::add_group_names(&mut detail, assignment);
        }
        details.streams.insert(name.clone(), detail);
    }
}

/// Adds the state of the Raft group and the result of the health check, if they are requested.
fn add_status(
    report: &mut JetStreamReport,
    request: &JetStreamRequest,
    assignment: &Assignment,
    replicas: &Replicas,
    ctx: &Context,
) {
    let (group, account, name) = (assignment.group, &assignment.namespace, &assignment.name);
    if request.raft
        && assignment.replicas.len() > 1
        && let Some(status) = ctx.node.status(group)
    {
        let groups = report.raft_groups.entry(account.clone()).or_default();
        groups.insert(view::group_name(assignment), view::raft_group(&status, ctx));
    }
    if request.health
        && (request.stream.is_empty() || request.stream == *name)
        && report.problems.len() < PROBLEMS_MAX
        && let Some(problem) = stream_problem(assignment, request, replicas, ctx)
    {
        let error = format!("JetStream stream {assignment} {problem}");
        report
            .problems
            .push(JetStreamProblem { stream: Some((account.clone(), name.clone())), error });
    }
}

/// Describes the requested streams that wait for a server, or have only one copy.
fn waits(request: &JetStreamRequest, ctx: &Context) -> Vec<String> {
    let requested = ctx.node.waits().filter(|(assignment, _)| {
        (request.account.is_empty() || request.account == assignment.namespace)
            && (request.stream.is_empty() || request.stream == assignment.name)
    });
    let texts = requested.map(|(assignment, wait)| format!("JetStream stream {assignment} {wait}"));
    texts.take(PROBLEMS_MAX).collect()
}

/// The names of the consumers in a partition's table.
fn consumer_names(partition: &Partition) -> Vec<String> {
    let mut names = Vec::new();
    partition.for_each(&Key::Consumer("").encode(), &mut |key, _| {
        if let Some(Key::Consumer(name)) = Key::decode(key) {
            names.push(name.to_owned());
        }
    });
    names
}

/// The state of a stream according to a replica that does not lead.
pub(super) fn replica_state(partition: &Partition, storage: Storage) -> StreamState {
    let messages = Messages::new(partition.clone(), storage, Rc::default());
    StreamState::new(&messages, consumer_names(partition).len())
}

/// What a follower can report from its partition alone.
fn follower_detail(
    assignment: &Assignment,
    request: &JetStreamRequest,
    ctx: &mut Context,
) -> Option<Value> {
    let definition = index::decode(assignment).filter(|definition| !definition.is_restoring)?;
    let partition = ctx.node.partition(assignment.group)?;
    let cluster = view::cluster_info(assignment.group, None, ctx);
    let messages = Messages::new(partition.clone(), definition.config.storage, Rc::default());
    let names = consumer_names(partition);
    let state = StreamState::new(&messages, names.len());
    let mut detail =
        json!({ "name": assignment.name, "created": Stamp(definition.created), "state": state });
    if request.config {
        detail["config"] = json!(definition.config);
    }
    if request.consumers {
        let describe = |name: &String| {
            let mut info =
                Consumer::inspect(&mut ctx.streams.core, &messages, &assignment.name, name)?;
            info["cluster"] = cluster.clone();
            Some(info)
        };
        detail["consumer_detail"] = names.iter().filter_map(describe).collect();
    }
    detail["cluster"] = cluster;
    Some(detail)
}

/// Why this server's disk or its membership of the cluster is unhealthy.
fn server_problem(ctx: &mut Context) -> Option<String> {
    match ctx.node.store().health() {
        Health::Full => return Some("JetStream storage is full".into()),
        Health::Failed(error) => return Some(format!("JetStream storage has failed: {error}")),
        Health::Ok | Health::Congested if ctx.node.store().is_stalled() => {
            return Some("JetStream storage is stalled: the disk does not complete writes".into());
        }
        Health::Ok | Health::Congested => {}
    }
    Some(match ctx.node.health().err()? {
        Unhealthy::NoMetadataLeader => {
            "JetStream has not established contact with a meta leader".into()
        }
        Unhealthy::MetadataBehind => "JetStream is not current with the meta leader".into(),
        other => format!("JetStream is unavailable: {other}"),
    })
}

/// Why a replica is unhealthy, as text that follows the stream's name.
///
/// A request without an account asks about the server, and a probe takes a server that fails it out
/// of service. So only a request that names an account fails for the condition of a stream.
fn stream_problem(
    assignment: &Assignment,
    request: &JetStreamRequest,
    replicas: &Replicas,
    ctx: &Context,
) -> Option<String> {
    let group = assignment.group;
    if let Some(error) = replicas.error_of(group) {
        return Some(format!("is offline: {error}"));
    }
    if request.account.is_empty() {
        return match ctx.node.replica_health(group) {
            Ok(()) => own_conflict(assignment, ctx),
            Err(problem @ Unhealthy::LastCopy) => Some(problem.to_string()),
            Err(problem) => Some(format!("is not current: {problem}")),
        };
    }
    let data = || data_problem(assignment, ctx);
    match ctx.node.group_health(group) {
        Ok(()) => data(),
        // The replica serves, and may have been left alone by the recovery that has lost messages.
        Err(Unhealthy::Waits(wait)) if matches!(wait.cause, WaitCause::OnlyCopy(_)) => {
            Some(data().map_or_else(|| wait.to_string(), |data| format!("{data}. It {wait}")))
        }
        Err(Unhealthy::Waits(wait)) => Some(format!("is not current: it {wait}")),
        Err(problem @ Unhealthy::LastCopy) => Some(problem.to_string()),
        Err(problem) => Some(format!("is not current: {problem}")),
    }
}

/// The problem of a server that has had the stream's other history.
fn own_conflict(assignment: &Assignment, ctx: &Context) -> Option<String> {
    // A server that has started on another store has another node id, but the same name.
    let record = assignment.conflicts().find(|record| {
        record.member.node == ctx.address().node || record.server == ctx.options().server_name
    })?;
    Some(Unhealthy::TwoHistories(record.server.clone()).to_string())
}

/// What the stream may have lost, or has twice, as text that follows its name. A loss is permanent,
/// so a server that failed its own probes for it would be restarted forever.
fn data_problem(assignment: &Assignment, ctx: &Context) -> Option<String> {
    if let Some(record) = assignment.conflicts().next() {
        return Some(Unhealthy::TwoHistories(record.server.clone()).to_string());
    }
    match (assignment.data_loss, ctx.node.partition(assignment.group)?.lost().first()) {
        (_, Some(lost)) => Some(format!("has lost messages {} to {}", lost.first, lost.last)),
        (Some(DataLoss::Emptied), None) => {
            Some("has lost all its replicas, and restarted empty".into())
        }
        (Some(DataLoss::Forced), None) => {
            Some("was recovered without replicas that it needed, and may have lost messages".into())
        }
        (Some(DataLoss::Diverged), None) => Some(
            "had a divergent replica, and may lack messages that its abandoned data has".into(),
        ),
        (None, None) => None,
    }
}

/// Which of the requested account, stream and consumer this shard does not have, if any. A server
/// without a replica knows nothing of a stream's health, so it must not vouch for the stream.
fn missing_asset(request: &JetStreamRequest, ctx: &Context) -> Option<MissingAsset> {
    let JetStreamRequest { account, stream, consumer, .. } = request;
    if account.is_empty() {
        return None;
    }
    if !ctx.has_jetstream(account) {
        return Some(MissingAsset::Account);
    }
    if stream.is_empty() {
        return None;
    }
    let mut hosted = ctx.node.hosted_groups();
    let found = hosted.find(|hosted| hosted.namespace == *account && hosted.name == *stream);
    let Some(group) = found.map(|assignment| assignment.group) else {
        return Some(MissingAsset::Stream);
    };
    if consumer.is_empty() {
        return None;
    }
    let is_running = ctx
        .streams
        .stream(group)
        .is_some_and(|stream| stream.consumers.slot_of(consumer).is_some());
    let is_stored = ctx.node.partition(group)?.value(&Key::Consumer(consumer).encode()).is_some();
    (!is_running && !is_stored).then_some(MissingAsset::Consumer)
}
