//! Administrative requests: moving streams, removing servers and peers, and leader step-downs.
//!
//! The metadata leader decides most of them, in `decide`, by changing the catalog. The step-down of
//! a stream or consumer goes to the stream's own leader, in `step_down`.

use ringmesh_base::api::{JsOp, Object};
use ringmesh_base::ids::AccountId;
use ringmesh_replication::{Error, GroupId, NodeId, Server};
use ringmesh_routing::router::Delivered;
use serde::Deserialize;
use serde_json::{Value, json};

use super::context::Context;
use super::definitions::{self, Request, api_error};
use super::gather::Query;
use super::metadata::Decision;
use super::operations::Parsed;
use super::view::peer_id;
use crate::api::{ApiResult, json_response, originates_in, success};
use crate::error::{
    ApiError, BAD_REQUEST, CONSUMER_NOT_FOUND, NOT_CLUSTERED, NOT_EMPTY, NOT_MEMBER, PEER_REMAP,
    SERVER_NOT_MEMBER, STREAM_NOT_FOUND,
};
use crate::json;
use crate::stream::config::Placement;

#[derive(Default, Deserialize)]
#[serde(default)]
struct PeerRequest {
    /// A server name or a peer id.
    peer: String,
    peer_id: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct MoveRequest {
    server: String,
    /// If set, the server must be in this cluster and this domain.
    cluster: String,
    domain: String,
    tags: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StepDownRequest {
    placement: Placement,
}

/// Decides a request on the metadata leader.
///
/// Requests are dispatched by what [`JsOp::changes`] says they may change. The handler of a request
/// for one stream is given only that stream's group, so permission to use the request's subject
/// does not let a client change other streams or the cluster.
pub(super) fn decide(request: Request<'_>, ctx: &mut Context) -> Result<Decision, ApiError> {
    let Parsed { op, names: [name, _], body } = request.parsed;
    match op.changes() {
        Some(Object::Cluster) => {
            check_owner(op, request.account, ctx)?;
            change_cluster(request.parsed, ctx)
        }
        Some(Object::Stream) => {
            let (group, _) = definitions::find(ctx.account_name(request.account), name, ctx)?;
            change_replicas(op, group, body, ctx)
        }
        // A consumer has no placement of its own, so the only way to obey would be to move its
        // stream.
        Some(Object::Consumer) => {
            let text = "a consumer has the replicas of its stream: move the stream instead";
            Err(ApiError::new(400, 10003, text))
        }
        None => Err(NOT_CLUSTERED),
    }
}

/// Refuses a request that changes the whole cluster, unless it comes from the system account or the
/// server has no accounts configured.
///
/// The table of API subjects offers such requests only to the system account and the global
/// account, so in practice this check refuses the global account.
///
/// Both the client's server and the metadata leader check, because their accounts may differ.
pub(super) fn check_owner(op: JsOp, account: AccountId, ctx: &Context) -> Result<(), ApiError> {
    let is_owner = account == AccountId::SYSTEM || ctx.options().is_single_tenant;
    if op.changes() == Some(Object::Cluster) && !is_owner {
        let text = "accounts are configured: send this request as a user of the system account";
        return Err(ApiError::new(403, 10003, text));
    }
    Ok(())
}

fn change_replicas(
    op: JsOp,
    group: GroupId,
    body: &[u8],
    ctx: &mut Context,
) -> Result<Decision, ApiError> {
    match op {
        JsOp::StreamPeerRemove => Ok(Decision::Respond(replace_peer(group, body, true, ctx))),
        JsOp::StreamPeerEvacuate => Ok(Decision::Respond(replace_peer(group, body, false, ctx))),
        JsOp::StreamCancelMove => cancel_move(group, ctx),
        _ => Err(NOT_CLUSTERED),
    }
}

fn change_cluster(request: Parsed<'_>, ctx: &mut Context) -> Result<Decision, ApiError> {
    let Parsed { op, names: [first, second], body } = request;
    let find =
        |account: &str, name: &str| definitions::find(account, name, ctx).map(|(group, _)| group);
    let result = match op {
        JsOp::AccountPurge => purge(first, ctx),
        JsOp::MetaFinalize => finalize_upgrade(body, ctx),
        JsOp::MetaStepDown => step_down_metadata(body, ctx),
        JsOp::ServerRemove => return remove_server(body, ctx),
        JsOp::ServerEvacuate => {
            let server =
                find_server(&json::read(body, ctx.options())?, ctx).ok_or(SERVER_NOT_MEMBER)?.id;
            ctx.node.evacuate_server(server).map_err(api_error).and_then(|_| success())
        }
        JsOp::AccountStreamCancelMove => return cancel_move(find(first, second)?, ctx),
        JsOp::AccountStreamMove => return move_stream(find(first, second)?, body, ctx),
        _ => Err(NOT_CLUSTERED),
    };
    Ok(Decision::Respond(result))
}

/// Deletes the streams of an account, which need not exist any more.
fn purge(account: &str, ctx: &mut Context) -> ApiResult {
    let groups: Vec<_> =
        ctx.node.catalog().list(account).map(|assignment| assignment.group).collect();
    ctx.node.purge(account).map_err(api_error)?;
    groups.into_iter().for_each(|group| ctx.index.refresh(group, ctx.node.catalog()));
    json_response(&json!({ "initiated": true }))
}

/// Lets the servers use the newest formats that they support, which rules out a downgrade.
fn finalize_upgrade(body: &[u8], ctx: &mut Context) -> ApiResult {
    // Reject any body. It may be an option of a later version, such as a dry run, and must not be
    // ignored.
    if !json::is_empty(body) {
        return Err(NOT_EMPTY);
    }
    let previous = ctx.node.catalog().format_level();
    ctx.node.finalize_upgrade().map_err(api_error)?;
    let level = ctx.node.catalog().format_level();
    json_response(&json!({ "success": true, "previous_level": previous, "level": level }))
}

fn find_server<'a>(request: &PeerRequest, ctx: &'a Context) -> Option<&'a Server> {
    let is_named = |name: &str| match &*request.peer_id {
        "" => name == request.peer || peer_id(name) == request.peer,
        id => peer_id(name) == id,
    };
    let catalog = ctx.node.catalog();
    // A server that was removed while online is no longer a member, but keeps its replicas until
    // they have moved. If it stops with a stream's only copy, the operator removes it again to give
    // that copy up.
    catalog.servers().chain(catalog.leaving_servers()).find(|server| is_named(&server.profile.name))
}

fn remove_server(body: &[u8], ctx: &mut Context) -> Result<Decision, ApiError> {
    let server =
        find_server(&json::read(body, ctx.options())?, ctx).ok_or(SERVER_NOT_MEMBER)?.clone();
    ctx.node.remove_server(server.id).map_err(api_error)?;
    let name = &server.profile.name;
    let fields =
        json!({ "server": name, "server_id": peer_id(name), "cluster": server.profile.cluster });
    Ok(Decision::ServerRemoved(fields))
}

/// Moves a stream's replica off the named server. An evacuation keeps the replica until its
/// successor has caught up. A removal sets `may_give_up`: if the server is offline, the stream
/// continues without that replica, which can lose messages that no other replica has.
fn replace_peer(group: GroupId, body: &[u8], may_give_up: bool, ctx: &mut Context) -> ApiResult {
    let request: PeerRequest = json::read(body, ctx.options())?;
    if request.peer.is_empty() {
        return Err(BAD_REQUEST);
    }
    // The stream may have continued without the named peer, so that each now has messages that the
    // other lacks. The operator must then choose between the two histories, and removing the peer
    // chooses the history that is being served.
    let has_other_history = ctx.node.catalog().get(group).is_some_and(|assignment| {
        assignment.conflicts().any(|record| record.server == request.peer)
    });
    if may_give_up && has_other_history {
        return ctx.node.keep_current(group).map_err(api_error).and_then(|_| success());
    }
    // Search the stream's replicas, not the cluster's members: a removed server can still be a
    // peer.
    let replicas =
        ctx.node.catalog().get(group).into_iter().flat_map(|assignment| &assignment.replicas);
    let is_named = |node: &NodeId| {
        ctx.node
            .server_name(*node)
            .is_some_and(|name| name == request.peer || peer_id(name) == request.peer)
    };
    let peer = replicas.map(|replica| replica.member.node).find(is_named).ok_or(NOT_MEMBER)?;
    let result = if may_give_up {
        ctx.node.remove_peer(group, peer)
    } else {
        ctx.node.evacuate_peer(group, peer)
    };
    match result {
        Ok(_) => success(),
        Err(Error::Placement(_)) => Err(PEER_REMAP),
        Err(error) => Err(api_error(error)),
    }
}

/// Moves one replica of a stream off the server that the request names. Without a name, it moves
/// the first replica that is not leaving already. The response is the stream's info.
fn move_stream(group: GroupId, body: &[u8], ctx: &mut Context) -> Result<Decision, ApiError> {
    let request: MoveRequest = json::read(body, ctx.options())?;
    let catalog = ctx.node.catalog();
    let from = if request.server.is_empty() {
        catalog
            .get(group)
            .and_then(|assignment| assignment.target().next())
            .ok_or(STREAM_NOT_FOUND)?
            .member
            .node
    } else {
        let is_match = |wanted: &str, actual: &str| wanted.is_empty() || wanted == actual;
        let server = catalog.server_named(&request.server).filter(|server| {
            is_match(&request.cluster, &server.profile.cluster)
                && is_match(&request.domain, &ctx.options().domain)
        });
        server.ok_or(SERVER_NOT_MEMBER)?.id
    };
    ctx.node.move_replica(group, from, &request.tags).map_err(api_error)?;
    Ok(Decision::Gather(Query::Info(group)))
}

/// Cancels a move or a scaling, and resets the placement and replica count in the stream's
/// configuration to the values that now apply again.
fn cancel_move(group: GroupId, ctx: &mut Context) -> Result<Decision, ApiError> {
    ctx.node.cancel_move(group).map_err(api_error)?;
    let spec = ctx.node.catalog().get(group).ok_or(STREAM_NOT_FOUND)?.spec.clone();
    let mut definition = ctx.index.get(group).ok_or(STREAM_NOT_FOUND)?.clone();
    let placement = Placement {
        cluster: spec.cluster.unwrap_or_default(),
        tags: spec.tags,
        ..Placement::default()
    };
    definition.config.placement =
        Some(placement).filter(|placement| *placement != Placement::default());
    definition.config.num_replicas = i64::try_from(spec.replicas).unwrap_or(1);
    definitions::replace(group, &definition, ctx)?;
    Ok(Decision::Gather(Query::Info(group)))
}

fn step_down_metadata(body: &[u8], ctx: &mut Context) -> ApiResult {
    let voters: Vec<_> = ctx
        .node
        .servers()
        .iter()
        .filter(|peer| peer.voter && peer.online)
        .map(|peer| peer.server.id)
        .collect();
    let successor = choose_successor(body, &voters, &candidates(body, ctx), ctx)?;
    ctx.node.step_down_metadata(successor).map_err(api_error)?;
    success()
}

/// Handles the step-down of a stream, or of a consumer, which shares its stream's leader.
///
/// `candidates` is the result of [`candidates`], as JSON. It is forwarded with the request, because
/// only shard 0 has the catalog, and the stream's leader may be on any shard.
pub(super) fn step_down(
    group: GroupId,
    message: &Delivered,
    request: Parsed<'_>,
    candidates: Value,
    ctx: &mut Context,
) -> ApiResult {
    let stream = ctx.streams.stream(group).ok_or(STREAM_NOT_FOUND)?;
    let is_consumer = request.op == JsOp::ConsumerStepDown;
    if is_consumer && !stream.consumers.contains(&stream.log, request.names[1]) {
        return Err(CONSUMER_NOT_FOUND);
    }
    // A consumer's step-down interrupts its whole stream. An account that has only imported the
    // consumer API must not be able to do that.
    if is_consumer && !is_own_request(message, ctx) {
        let text = "a consumer has the leader of its stream, which only the stream's account moves";
        return Err(ApiError::new(400, 10003, text));
    }
    let moves_others =
        is_consumer && stream.consumers.len().max(stream.consumers.visible(&stream.log)) > 1;
    let members = ctx.node.status(group).map(|status| status.members).unwrap_or_default();
    let voters: Vec<_> =
        members.iter().filter(|peer| peer.voter).map(|voter| voter.member.node).collect();
    // With a single voter nobody could take over, so the request succeeds without effect.
    if voters.len() > 1 {
        if moves_others {
            reject_preferred_leader(request.body, ctx)?;
        }
        let candidates: Vec<NodeId> = serde_json::from_value(candidates).unwrap_or_default();
        let successor = choose_successor(request.body, &voters, &candidates, ctx)?;
        ctx.node.step_down(group, successor).map_err(api_error)?;
    }
    success()
}

/// Rejects a consumer step-down that names a preferred leader. All consumers of a stream share its
/// leader, so if such requests succeeded, a balancing tool would move the stream once per consumer.
fn reject_preferred_leader(body: &[u8], ctx: &Context) -> Result<(), ApiError> {
    if json::read_optional::<StepDownRequest>(body, ctx.options())?.placement.preferred.is_empty() {
        return Ok(());
    }
    let text = "consumers share the leader of their stream: step down or balance streams instead";
    Err(ApiError::new(400, 10005, text))
}

/// The servers that have the cluster and the tags of a step-down request.
pub(super) fn candidates(body: &[u8], ctx: &Context) -> Vec<NodeId> {
    let placement =
        json::read_optional_lenient::<StepDownRequest>(body).unwrap_or_default().placement;
    let is_match = |server: &&Server| {
        let has =
            |tag: &String| server.profile.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
        (placement.cluster.is_empty() || placement.cluster == server.profile.cluster)
            && placement.tags.iter().all(has)
    };
    ctx.node.catalog().servers().filter(is_match).map(|server| server.id).collect()
}

/// The voter that a step-down request selects; `None` if any will do.
fn choose_successor(
    body: &[u8],
    voters: &[NodeId],
    candidates: &[NodeId],
    ctx: &Context,
) -> Result<Option<NodeId>, ApiError> {
    let Placement { cluster, tags, preferred } =
        json::read_optional::<StepDownRequest>(body, ctx.options())?.placement;
    let rejected = |text: String| ApiError::new(400, 10005, text);
    if preferred == ctx.options().server_name {
        return Err(rejected(format!("preferred server {preferred:?} is already leader")));
    }
    let mut others = voters.iter().copied().filter(|voter| *voter != ctx.address().node);
    if !preferred.is_empty() {
        let found = others.find(|node| ctx.node.server_name(*node) == Some(&preferred));
        return found
            .map(Some)
            .ok_or_else(|| rejected(format!("preferred server {preferred:?} not known")));
    }
    if cluster.is_empty() && tags.is_empty() {
        return Ok(None);
    }
    others
        .find(|node| candidates.contains(node))
        .map(Some)
        .ok_or_else(|| rejected("no replacement peer connected".into()))
}

/// Whether a request was published in its account rather than imported into it.
pub(super) fn is_own_request(message: &Delivered, ctx: &Context) -> bool {
    originates_in(&message.body[..message.header_len as usize], ctx.account_name(message.account))
}
