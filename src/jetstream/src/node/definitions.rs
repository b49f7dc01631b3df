//! Creates, updates and restores streams in the catalog, on the metadata leader.
//!
//! This module validates a request against the account's limits and other streams, and proposes the
//! change. The caller sends the response only after the change has committed.

use std::collections::BTreeSet;

use ringmesh_base::ids::AccountId;
use ringmesh_replication::{Create, Error, GroupId, Spec};
use serde::Deserialize;

use super::context::Context;
use super::index::{self, Tier};
use super::operations::Parsed;
use super::view;
use crate::backup::archive::StoredState;
use crate::error::{
    ACCOUNT_MAX, ApiError, BAD_REQUEST, CONSUMERS_MAX, Cause, MAX_BYTES_MISSING, MEMORY_MAX,
    MIRROR_CHANGED, NAME_TAKEN_FOR_RESTORE, NOT_MEMBER, NOT_RECONFIGURING, RECONFIGURING, REPLICAS,
    STORAGE_MAX, STREAM_BYTES_MAX, STREAM_NAME_IN_USE, STREAM_NAME_MISMATCH, STREAM_NOT_FOUND,
    STREAM_OFFLINE, STREAMS_MAX, SUBJECTS_OVERLAP, TOO_MANY_REQUESTS, UNAVAILABLE,
};
use crate::json;
use crate::ledger::{bytes_max, replicas};
use crate::mirror::config::Lookup;
use crate::quotas::{Resource, metadata_size};
use crate::refusals;
use crate::stream::config::{Discard, REQUIRED_LEVEL, Storage, StreamConfig};
use crate::stream::filters::Budget;
use crate::stream::table::Definition;

/// A request about one stream of an account.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) account: AccountId,
    /// The cluster of the client's server.
    pub(super) cluster: &'a str,
    pub(super) parsed: Parsed<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RestoreRequest {
    config: StreamConfig,
    state: StoredState,
}

/// Handles `STREAM.CREATE`. It also succeeds if a stream with the same name and configuration
/// exists.
pub(super) fn create(request: Request<'_>, ctx: &mut Context) -> Result<GroupId, ApiError> {
    let (config, pedantic) = read_config(request.parsed.body, ctx)?;
    check_name(request, &config)?;
    if config.mirror_direct && config.mirror.is_none() {
        return Err(ApiError::config("stream has no mirror but does have mirror direct"));
    }
    let config = check_config(config, pedantic, &|name| origin(request.account, name, ctx), ctx)?;
    if config.sealed {
        return Err(ApiError::config("stream configuration for create can not be sealed"));
    }
    check_replicas(request.account, &config, ctx)?;
    if let Some(existing) = ctx.node.catalog().find(ctx.account_name(request.account), &config.name)
    {
        let is_equal = ctx.index.get(existing.group).is_some_and(|existing| {
            !existing.is_restoring && existing.config.is_equivalent(&config)
        });
        return if is_equal { Ok(existing.group) } else { Err(STREAM_NAME_IN_USE) };
    }
    insert(request, config, false, ctx)
}

/// Handles `STREAM.RESTORE`. The stream stays hidden until its leader reports that the backup has
/// been uploaded.
pub(super) fn restore(request: Request<'_>, ctx: &mut Context) -> Result<GroupId, ApiError> {
    if json::is_empty(request.parsed.body) {
        return Err(BAD_REQUEST);
    }
    let RestoreRequest { mut config, state } = json::read(request.parsed.body, ctx.options())?;
    if config.name.is_empty() {
        request.parsed.names[0].clone_into(&mut config.name);
    }
    check_name(request, &config)?;
    // Validation adds the required API level to the metadata. A backup from before API levels has
    // no such entry, and keeps its metadata as it was.
    let has_level = config.metadata.contains_key(REQUIRED_LEVEL);
    // Sealing sets `discard: new`, which validation forbids beside counters and schedules.
    if config.sealed && (config.allow_msg_counter || config.allow_msg_schedules) {
        config.discard = Discard::Old;
    }
    // Delete markers enable TTLs, but only after the check that a counter stream has none.
    config.allow_msg_ttl &= config.subject_delete_marker_ttl == 0;
    // The stream's origins may have changed since its creation, for example to a higher
    // `max_msg_size`. They prevent the restore only if messages would then be copied in a circle.
    let mut config = check_config(config, false, &|_| None, ctx)?;
    config.check_cycles(&|name| origin(request.account, name, ctx), |name| name == config.name)?;
    // As in nats-server, a restored mirror serves direct gets for its origin if the origin does.
    if let Some(mirror) = config.mirror.as_ref().filter(|mirror| mirror.external.is_none())
        && let Some(origin) = origin(request.account, &mirror.name, ctx)
    {
        config.mirror_direct = origin.allow_direct;
    }
    if config.sealed {
        config.seal();
    }
    config.metadata.retain(|key, _| has_level || key != REQUIRED_LEVEL);
    check_replicas(request.account, &config, ctx)?;
    let name = ctx.account_name(request.account);
    if ctx.node.catalog().find(name, &config.name).is_some() {
        return Err(NAME_TAKEN_FOR_RESTORE);
    }
    if !state.is_valid() {
        return Err(ApiError::new(500, 10062, "restore failed: invalid stream state"));
    }
    let (core, restores) = (&ctx.streams.core, Resource::Restores);
    let restores_max = core.quotas.limit(request.account, restores);
    if ctx.index.account(name).is_some_and(|streams| streams.restores >= restores_max) {
        return Err(refusals::refuse(core, request.account, restores, &TOO_MANY_REQUESTS));
    }
    insert(request, config, true, ctx)
}

fn insert(
    request: Request<'_>,
    config: StreamConfig,
    is_restoring: bool,
    ctx: &mut Context,
) -> Result<GroupId, ApiError> {
    check_resources(request.account, &config, None, ctx)?;
    let account = ctx.account_name(request.account);
    let (name, spec) = (config.name.clone(), spec_of(&config, ctx.is_clustered()));
    let definition = Definition {
        account: account.into(),
        config,
        created: ctx.streams.core.date(),
        version: 1,
        is_restoring,
        consumers: String::new(),
        lineage: None,
        restored_epoch: None,
    };
    let create = Create {
        namespace: account.into(),
        name,
        definition: index::encode(&definition),
        spec,
        preferred_cluster: Some(request.cluster.to_owned()).filter(|cluster| !cluster.is_empty()),
    };
    let (group, _) = ctx.node.create(create).map_err(api_error)?;
    ctx.index.refresh(group, ctx.node.catalog());
    Ok(group)
}

/// Validates `STREAM.UPDATE` as far as the catalog can, and returns the new definition.
pub(super) fn check_update(
    request: Request<'_>,
    ctx: &Context,
) -> Result<(GroupId, Definition), ApiError> {
    let (config, pedantic) = read_config(request.parsed.body, ctx)?;
    let mut config =
        check_config(config, pedantic, &|name| origin(request.account, name, ctx), ctx)?;
    check_name(request, &config)?;
    let (group, old) = find(ctx.account_name(request.account), &config.name, ctx)?;
    if view::is_offline(group, ctx) {
        return Err(STREAM_OFFLINE);
    }
    check_replicas(request.account, &config, ctx)?;
    // Removing `mirror` is allowed: it promotes the mirror to an ordinary stream.
    if config.mirror.is_some() && config.mirror != old.config.mirror {
        return Err(MIRROR_CHANGED);
    }
    config.check_update(&old.config)?;
    check_resources(request.account, &config, Some(group), ctx)?;
    // While the disk is full, definitions may grow only by a small amount in total.
    ctx.streams.core.margin.resize(metadata_size(&old.config), metadata_size(&config))?;
    let (account, consumers) = (old.account.clone(), old.consumers.clone());
    Ok((group, Definition { account, config, consumers, ..*old }))
}

/// Replaces a stream's definition, which may scale or move it.
pub(super) fn replace(
    group: GroupId,
    definition: &Definition,
    ctx: &mut Context,
) -> Result<(), ApiError> {
    let spec = spec_of(&definition.config, ctx.is_clustered());
    let leader = ctx.calls.leader(group);
    ctx.node.update(group, index::encode(definition), spec, leader).map_err(api_error)?;
    ctx.index.refresh(group, ctx.node.catalog());
    Ok(())
}

/// Finds a stream by name. A stream that is being restored is hidden, and counts as not found.
pub(super) fn find<'a>(
    account: &str,
    name: &str,
    ctx: &'a Context,
) -> Result<(GroupId, &'a Definition), ApiError> {
    let group = ctx.node.catalog().find(account, name).ok_or(STREAM_NOT_FOUND)?.group;
    Ok((group, ctx.index.get(group).filter(|stream| !stream.is_restoring).ok_or(STREAM_NOT_FOUND)?))
}

/// The placement requirements of a stream. As in nats-server, a standalone server ignores
/// `placement`.
pub(crate) fn spec_of(config: &StreamConfig, is_clustered: bool) -> Spec {
    let placement = if is_clustered { config.placement.clone() } else { None };
    let placement = placement.unwrap_or_default();
    Spec {
        replicas: replicas(config),
        durable: config.storage == Storage::File,
        reserved_bytes: config.reserved(),
        cluster: Some(placement.cluster).filter(|cluster| !cluster.is_empty()),
        tags: placement.tags,
    }
}

/// Decodes a stream configuration and the `pedantic` flag.
fn read_config(body: &[u8], ctx: &Context) -> Result<(StreamConfig, bool), ApiError> {
    if body.trim_ascii().is_empty() {
        return Err(STREAM_NAME_MISMATCH);
    }
    let mut value = json::parse(body)?;
    let pedantic = value.as_object_mut().and_then(|fields| fields.remove("pedantic"));
    Ok((json::decode(value, ctx.options())?, pedantic.is_some_and(|value| value == true)))
}

/// Checks that the subject and the body name the same stream.
fn check_name(request: Request<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    if config.name == request.parsed.names[0] { Ok(()) } else { Err(STREAM_NAME_MISMATCH) }
}

/// Looks up the origin of a mirror or source for a validation.
fn origin<'a>(account: AccountId, name: &str, ctx: &'a Context) -> Option<&'a StreamConfig> {
    let (_, definition) = find(ctx.account_name(account), name, ctx).ok()?;
    let config = &definition.config;
    // The validation will walk this stream's sources and subjects.
    ctx.streams.core.spend_work((1 + config.sources.len()) * (1 + config.subjects.len()));
    Some(config)
}

fn check_config(
    config: StreamConfig,
    pedantic: bool,
    origins: Lookup<'_>,
    ctx: &Context,
) -> Result<StreamConfig, ApiError> {
    let config = config.check(pedantic, ctx.options().stream_limits.duplicate_window, origins)?;
    if config.placement.as_ref().is_some_and(|placement| !placement.preferred.is_empty()) {
        return Err(ApiError::config("preferred server not permitted in placement"));
    }
    Ok(config)
}

/// Checks that a stream may have this many replicas. An account with separate limits per replica
/// count must have limits for this count, and more than one replica needs a cluster.
fn check_replicas(
    account: AccountId,
    config: &StreamConfig,
    ctx: &Context,
) -> Result<(), ApiError> {
    ctx.streams.core.ledger.limits_of(account, config)?;
    if config.num_replicas > 1 && !ctx.is_clustered() { Err(REPLICAS) } else { Ok(()) }
}

/// Checks the account's limits, subject overlap, and whether the server has room for `max_bytes`.
/// `own` is the stream being updated.
fn check_resources(
    account: AccountId,
    config: &StreamConfig,
    own: Option<GroupId>,
    ctx: &Context,
) -> Result<(), ApiError> {
    check_account_limits(account, config, own, ctx)?;
    check_memory(account, config, own, ctx)?;
    if let Some(streams) = ctx.index.account(ctx.account_name(account)) {
        // Comparing wildcard subjects can take long. The budget fails a search that takes too many
        // steps.
        let budget = Budget::new();
        let old = own.and_then(|group| ctx.index.get(group));
        let kept: BTreeSet<_> = old.iter().flat_map(|old| &old.config.subjects).collect();
        let mut added = config.subjects.iter().filter(|subject| !kept.contains(subject));
        let checked = added.try_for_each(|subject| {
            let found = streams.overlapping(subject.as_bytes(), &budget)?;
            if found.iter().all(|group| Some(*group) == own) {
                Ok(())
            } else {
                Err(SUBJECTS_OVERLAP)
            }
        });
        ctx.streams.core.spend_work(budget.visits());
        checked?;
    }
    // In a cluster, the room on each server is checked when the stream's servers are chosen.
    if ctx.is_clustered() { Ok(()) } else { check_reservation(config, own, ctx) }
}

/// Checks that a standalone server has room for the growth of a stream's `max_bytes`. If the
/// server's limit for the storage type is 0, it refuses every stream of that type.
fn check_reservation(
    config: &StreamConfig,
    own: Option<GroupId>,
    ctx: &Context,
) -> Result<(), ApiError> {
    let (load, options) = (ctx.node.catalog().load(ctx.address().node), ctx.options());
    let (reserved, max, error) = match config.storage {
        Storage::Memory => (load.memory_bytes, options.max_memory, MEMORY_MAX),
        Storage::File => (load.store_bytes, options.max_storage, STORAGE_MAX),
    };
    let before = own.and_then(|group| ctx.index.get(group)).map_or(0, |old| old.config.reserved());
    let growth = config.reserved().saturating_sub(before);
    if max == 0 || (growth > 0 && reserved.saturating_add(growth) > max) {
        Err(error)
    } else {
        Ok(())
    }
}

/// Checks that the account has memory for a new or larger definition. This server stands in for the
/// servers that will hold the stream, which do not check.
fn check_memory(
    account: AccountId,
    config: &StreamConfig,
    own: Option<GroupId>,
    ctx: &Context,
) -> Result<(), ApiError> {
    let (core, resource) = (&ctx.streams.core, Resource::MetadataBytes);
    let before = own.and_then(|group| ctx.index.get(group)).map(|old| old.config.memory_size());
    let growth = config.memory_size().saturating_sub(before.unwrap_or(0));
    // The catalog also has the streams of other servers, and the streams that have yet to start.
    let streams = ctx.index.account(ctx.account_name(account));
    let in_catalog = streams.map_or(0, |streams| streams.metadata_bytes);
    let free = core.quotas.memory().catalog_limit().saturating_sub(in_catalog);
    if growth > free.min(core.quotas.free(account, resource)) {
        return Err(refusals::refuse(core, account, resource, &ACCOUNT_MAX));
    }
    Ok(())
}

fn check_account_limits(
    account: AccountId,
    config: &StreamConfig,
    own: Option<GroupId>,
    ctx: &Context,
) -> Result<(), ApiError> {
    let ledger = &ctx.streams.core.ledger;
    let limits = ledger.limits_of(account, config)?;
    let streams = ctx.index.account(ctx.account_name(account));
    // The account's streams and reserved bytes, indexed by replica count. For an update, take out
    // the stream's old configuration, because `demand` adds the new configuration.
    let mut tiers = streams.map(|streams| streams.tiers).unwrap_or_default();
    if let Some(old) = own.and_then(|group| ctx.index.get(group)) {
        let tier = &mut tiers[replicas(&old.config)];
        tier.streams -= 1;
        tier.reserved[old.config.storage as usize] -= u128::from(old.config.reserved());
    }
    let is_tiered = ledger.tiers(account).is_some();
    let (count, reserved) = demand(&tiers, config, is_tiered);
    if usize::try_from(limits.max_streams).is_ok_and(|max| max > 0 && count > max) {
        return Err(STREAMS_MAX);
    }
    if limits.max_consumers > 0 && config.max_consumers > limits.max_consumers {
        return Err(CONSUMERS_MAX);
    }
    if limits.max_bytes_required && config.max_bytes <= 0 {
        return Err(MAX_BYTES_MISSING);
    }
    let (stream_bytes_max, full) = match config.storage {
        Storage::Memory => (limits.memory_max_stream_bytes, MEMORY_MAX),
        Storage::File => (limits.storage_max_stream_bytes, STORAGE_MAX),
    };
    let is_full =
        u128::try_from(bytes_max(&limits, config.storage)).is_ok_and(|max| reserved > max);
    let is_too_large = stream_bytes_max > 0 && config.max_bytes > stream_bytes_max;
    // If both limits are exceeded, report the same error as nats-server. It checks the reservation
    // first only for a new stream on a standalone server.
    if is_full && (!is_too_large || (own.is_none() && !ctx.is_clustered())) {
        return Err(full);
    }
    if is_too_large { Err(STREAM_BYTES_MAX) } else { Ok(()) }
}

/// The streams and reserved bytes that count towards the limits of a stream, itself included.
///
/// In an account with tiers, only the streams with the same replica count are added up. Without
/// tiers, all streams share one limit and every replica counts: a stream with three replicas and a
/// `max_bytes` of 1 GB reserves 3 GB.
fn demand(tiers: &[Tier], config: &StreamConfig, is_tiered: bool) -> (usize, u128) {
    let storage = config.storage as usize;
    // An unlimited stream needs at least one unreserved byte.
    let own = u128::from(config.reserved().max(1));
    if is_tiered {
        let tier = tiers[replicas(config)];
        return (tier.streams + 1, tier.reserved[storage] + own);
    }
    let reserved: u128 =
        (0..).zip(tiers).map(|(copies, tier)| copies * tier.reserved[storage]).sum();
    let streams: usize = tiers.iter().map(|tier| tier.streams).sum();
    // Cap the amount, so that as in nats-server an account with the highest possible limit can
    // create one stream of any size.
    let own = (own * replicas(config) as u128).min(i64::MAX.unsigned_abs().into());
    (streams + 1, reserved + own)
}

/// The API's form of a refusal by the replication layer.
pub(super) fn api_error(error: Error) -> ApiError {
    match error {
        Error::NotLeader => UNAVAILABLE,
        Error::Exists => STREAM_NAME_IN_USE,
        Error::NotFound => STREAM_NOT_FOUND,
        Error::NotMember => NOT_MEMBER,
        Error::Reconfiguring => RECONFIGURING,
        Error::NotReconfiguring => NOT_RECONFIGURING,
        Error::Storage => STORAGE_MAX,
        Error::Placement(reasons) => Cause::Placement(reasons).into(),
        Error::NoSuccessor | Error::NoQuorum | Error::HasLeader | Error::Behind(_) => {
            ApiError::new(500, 10041, error.to_string())
        }
        Error::Offline(_) | Error::NotUpgraded(_) => {
            ApiError::new(400, 10003, format!("the upgrade cannot be finalized: {error}"))
        }
        Error::Invalid(text) => ApiError::new(400, 10003, format!("bad request: {text}")),
    }
}
