//! `META.RESCUE`: makes the catalog of one server authoritative after the loss of a majority.
//!
//! Without a majority the catalog cannot change, so an operator can make one server continue alone.
//!
//! Only one server applies the request. If two did, each would continue with its own catalog. Every
//! server also receives a copy of the request through a second subscription. As in nats-server,
//! each of them responds with an error if the request is invalid or unnecessary.

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::AccountId;
use ringmesh_routing::router::Delivered;
use serde::Deserialize;
use serde_json::{Value, json};

use super::admin;
use super::context::Context;
use super::operations::Parsed;
use crate::api::json_response;
use crate::bus::MessageBus;
use crate::error::{ApiError, BAD_REQUEST};
use crate::json;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RescueRequest {
    /// Only validated. A rescue always leaves one voter, so the new quorum is 1.
    quorum_needed: i64,
}

/// Handles a request on the one server that may apply it.
pub(super) fn handle(message: &Delivered, ctx: &mut Context, bus: &mut dyn MessageBus) {
    let (mut fields, quorum) = (identity(ctx), quorum(ctx));
    if let Err(error) = check(message, ctx).and_then(|()| ctx.node.rescue().map_err(refused)) {
        return refuse(message, &error, ctx, bus);
    }
    (fields["prev_quorum"], fields["new_quorum"]) = (json!(quorum), json!(1));
    ctx.respond(message, json_response(&fields), bus);
    fields["cluster"] = json!(ctx.cluster);
    ctx.send_advisory((AccountId::SYSTEM, "SERVER.META_RESCUE"), "meta_rescue", &fields, bus);
}

/// Handles the copy of a request that every server receives. It can refuse the request, but never
/// applies it.
pub(super) fn observe(message: &Delivered, ctx: &mut Context, bus: &mut dyn MessageBus) {
    // `Principal::Server` means that the copy came from another server. The client's own server
    // ignores its copy, because it responds in `handle`. A request that another account has sent
    // through an import is ignored too.
    if message.principal == Principal::Server
        && admin::is_own_request(message, ctx)
        && let Err(error) = check(message, ctx)
    {
        refuse(message, &error, ctx, bus);
    }
}

fn check(message: &Delivered, ctx: &Context) -> Result<(), ApiError> {
    let body = Parsed::new(message).map(|parsed| parsed.body).filter(|body| !json::is_empty(body));
    let RescueRequest { quorum_needed } = json::read(body.ok_or(BAD_REQUEST)?, ctx.options())?;
    if !usize::try_from(quorum_needed).is_ok_and(|needed| (1..=quorum(ctx)).contains(&needed)) {
        Err(refused("raft: rescue quorum must be between 1 and current quorum"))
    } else if ctx.node.metadata_leader().is_some() {
        Err(refused("raft: leader is known"))
    } else {
        Ok(())
    }
}

/// Responds with an error that names this server.
fn refuse(message: &Delivered, error: &ApiError, ctx: &mut Context, bus: &mut dyn MessageBus) {
    let mut fields = identity(ctx);
    fields["error"] = json!(error);
    ctx.respond(message, json_response(&fields), bus);
}

fn refused(reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(400, 10224, format!("JetStream system rescue not applied: {reason}"))
}

fn identity(ctx: &Context) -> Value {
    json!({ "server": ctx.options().server_name, "server_id": ctx.options().server_id })
}

fn quorum(ctx: &Context) -> usize {
    let status = ctx.node.metadata_status();
    status.map_or(0, |status| status.members.iter().filter(|member| member.voter).count()) / 2 + 1
}
