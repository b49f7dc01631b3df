//! Confirms the update of a stream that has lost its quorum.
//!
//! An update is decided when the catalog commits it, and the stream's leader merely reports the
//! result. A stream without a quorum has no leader, but its next leader will apply the update all
//! the same. So any replica that is *stranded*, without a leader for 5 seconds, reports the success
//! instead, with the state of its own copy.

use ringmesh_base::api::JsOp;
use ringmesh_replication::{GroupId, Role};
use ringmesh_routing::router::Delivered;
use serde_json::json;

use super::context::Context;
use super::operations::Parsed;
use super::report::replica_state;
use super::{index, view};
use crate::api::{ApiResult, json_response};
use crate::json::Stamp;

/// Whether this shard has a stranded replica, and at least this version of its definition.
pub(super) fn has_update(group: GroupId, version: u64, ctx: &Context) -> bool {
    ctx.node.hosted(group).is_some_and(|hosted| hosted.version >= version)
        && ctx.node.status(group).is_some_and(|status| {
            status.leader.is_none() && status.has_lost_quorum && status.role != Role::Joining
        })
}

/// The response to a request, if it is an update that a stranded replica can confirm.
pub(super) fn confirm_update(
    group: GroupId,
    message: &Delivered,
    ctx: &Context,
) -> Option<ApiResult> {
    if Parsed::new(message)?.op != JsOp::StreamUpdate || !has_update(group, 0, ctx) {
        return None;
    }
    let definition = index::decode(ctx.node.hosted(group)?)?;
    let state = replica_state(ctx.node.partition(group)?, definition.config.storage);
    Some(json_response(&json!({
        "config": definition.config.with_server_metadata(),
        "created": Stamp(definition.created),
        "state": state,
        "cluster": view::cluster_info(group, None, ctx),
        "ts": Stamp(ctx.streams.core.date()),
    })))
}
