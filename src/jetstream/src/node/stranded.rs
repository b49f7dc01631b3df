//! The requests that a replica answers for a stream that has lost its quorum.
//!
//! An update is decided when the catalog commits it, and the stream's leader merely reports the
//! result. A stream without a quorum has no leader, but its next leader will apply the update all
//! the same. So any replica that is *stranded*, without a leader for 5 seconds, reports the success
//! instead, with the state of its own copy.
//!
//! Clients ask for a stream's info when they bind a bucket. So one of two replicas that is known to
//! be current answers that too, or only clients that had bound earlier could read.

use ringmesh_base::api::JsOp;
use ringmesh_replication::{GroupId, Role};
use ringmesh_routing::router::Delivered;
use serde_json::json;

use super::context::Context;
use super::operations::Parsed;
use super::report::replica_state;
use super::{index, view};
use crate::api::streams::needs_listing;
use crate::api::{ApiResult, json_response};
use crate::json::Stamp;

/// Whether this shard's replica answers `op` in place of a leader, with at least this version of
/// the stream's definition.
pub(super) fn answers(op: JsOp, group: GroupId, version: u64, ctx: &Context) -> bool {
    let status = || ctx.node.status(group);
    let is_able = if op == JsOp::StreamUpdate {
        status().is_some_and(|status| {
            status.leader.is_none() && status.has_lost_quorum && status.role != Role::Joining
        })
    } else {
        // While the partner is within reach, an election is short, and the info should name its
        // winner.
        op == JsOp::StreamInfo
            && ctx.node.is_current_alone(group, ctx.now)
            && status().is_some_and(|status| !status.serving && !status.reaches_quorum)
    };
    is_able && ctx.node.hosted(group).is_some_and(|hosted| hosted.version >= version)
}

/// The response to a request, if this shard's replica [`answers`] it.
pub(super) fn respond(group: GroupId, message: &Delivered, ctx: &Context) -> Option<ApiResult> {
    let Parsed { op, body, .. } = Parsed::new(message)?;
    if !answers(op, group, 0, ctx) || (op == JsOp::StreamInfo && needs_listing(body)) {
        return None;
    }
    let definition =
        index::decode(ctx.node.hosted(group)?).filter(|stream| !stream.is_restoring)?;
    let state = replica_state(ctx.node.partition(group)?, definition.config.storage);
    let mut info = json!({
        "config": definition.config.with_server_metadata(),
        "created": Stamp(definition.created),
        "state": state,
        "cluster": view::cluster_info(group, None, ctx),
        "ts": Stamp(ctx.streams.core.date()),
    });
    if !ctx.options().domain.is_empty() {
        info["domain"] = json!(ctx.options().domain);
    }
    Some(json_response(&info))
}
