//! Authentication and admission of inbound leaf nodes.
//!
//! `on_connect` passes the credentials to `src/shard/src/auth/login.rs`, which all listeners share.
//! If they are accepted, possibly in a later turn, the shard calls `on_authenticated`.

use auth::Identity;
use base::close::{CloseReason, ErrorText};
use base::ids::ConnSlot;
use base::subject::Name;
use proto::client::ParseError;
use proto::connect::Connect;
use proto::leaf_handshake::{LeafConnect, Version};
use proto::route_info::MESSAGE_TRACES;
use routing::outbound::{LeafLink, LinkKind};
use routing::router::UNNAMED;

use super::context::LeafContext;
use super::extension;
use super::info::{login_info, write_info};
use super::interest::register;
use super::permissions::{link_rules, set_jetstream_scope};
use super::registry::LimitExceeded;
use super::session::Leaf;
use crate::Disconnect;
use crate::peer::{lift_decompression_limit, reject};

/// The error for a cluster name that would break a control line.
pub(super) const CLUSTER_NAME_HAS_SPACES: &str = "cluster name cannot contain spaces";

/// Why an authenticated peer is not admitted.
struct Rejection {
    reason: CloseReason,
    /// The text of the `-ERR`.
    text: &'static str,
}

/// Parses the CONNECT of an inbound leaf node and authenticates it.
pub(super) fn on_connect(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    json: &[u8],
) -> Result<(), Disconnect> {
    let read = (LeafConnect::parse(json), Connect::parse(json));
    let (Some(mut leaf_connect), Ok(mut connect)) = read else {
        ctx.log_error(slot, "CONNECT cannot be read");
        return Err(ParseError::BadArguments.into());
    };
    leaf_connect.isolate |= ctx.options().leafnodes.as_ref().is_some_and(|it| it.are_isolated);
    (connect.verbose, connect.pedantic, connect.echo) = (false, false, false);
    (connect.no_responders, connect.protocol) = (false, 0);
    let headers = connect.headers && ctx.options().headers;
    let parts = ctx.parts();
    let Some(session) = parts.sessions.get_mut(slot) else { return Ok(()) };
    session.state.init_leaf().connect = leaf_connect;
    session.describe(&mut connect);
    session.connect(&connect, headers, parts.now);
    if let Some(link) = parts.links.at_mut(slot) {
        link.headers = headers;
    }
    ctx.authenticate(slot, connect)
}

/// Binds an identity to the listener's account, if one is configured.
pub fn bind_account(ctx: &impl LeafContext, identity: Identity) -> Identity {
    let account = ctx.options().leafnodes.as_ref().and_then(|rules| rules.account);
    match account {
        Some(account) => Identity { account, ..identity },
        None => identity,
    }
}

/// Admits an authenticated leaf node: sends its account and permissions, and starts its interest
/// sync.
pub fn on_authenticated(ctx: &mut impl LeafContext, slot: ConnSlot) {
    if let Err(Rejection { reason, text }) = validate_connect(ctx, slot) {
        ctx.log_error(slot, text);
        return close_with_error(ctx, slot, reason, text);
    }
    let Some(session) = ctx.sessions().get(slot) else { return };
    let (account, permissions) = (session.account, session.permissions.clone());
    if admit(ctx, slot).is_err() {
        return ctx.close(slot, CloseReason::MaxAccountConnectionsExceeded.into());
    }
    let parts = ctx.parts();
    let session = parts.sessions.get_mut(slot);
    let Some(leaf) = session.and_then(|session| session.state.leaf_mut()) else { return };
    let cluster = Name::parse(leaf.connect.cluster.as_bytes()).unwrap_or(UNNAMED);
    leaf.cluster = parts.router.origins.acquire((!leaf.connect.is_hub).then_some(cluster));
    leaf.has_joined = true;
    set_jetstream_scope(leaf, parts.options, account);
    let name = parts.router.origins.cluster_name(leaf.cluster);
    let supports_trace_only = leaf.connect.protocol >= MESSAGE_TRACES;
    let rules = LeafLink { supports_trace_only, ..link_rules(leaf, parts.options, account, name) };
    if let Some(link) = parts.links.at_mut(slot) {
        link.kind = LinkKind::Leaf(Box::new(rules));
    }
    lift_decompression_limit(ctx, slot);
    let mut joined = login_info(ctx, account, permissions.as_deref());
    joined.ringmesh_extension = extension::on_request(ctx, slot);
    write_info(ctx, slot, |info| info.joined = Some(joined));
    if let Some(min) = unmet_min_version(ctx, slot) {
        let text = format!("connection rejected since minimum version required is \"{min}\"");
        ctx.log_error(slot, &text);
        return close_with_error(ctx, slot, CloseReason::MinimumVersionRequired, &text);
    }
    register(ctx, slot, account);
}

/// Validates the CONNECT of an authenticated leaf node.
fn validate_connect(ctx: &impl LeafContext, slot: ConnSlot) -> Result<(), Rejection> {
    let Some(session) = ctx.sessions().get(slot) else { return Ok(()) };
    let Some(Leaf { connect, .. }) = session.state.leaf() else { return Ok(()) };
    if !connect.lang.is_empty() {
        return Err(Rejection {
            reason: CloseReason::IncorrectPort,
            text: ErrorText::LeafNodePort.as_str(),
        });
    }
    // The name becomes an argument of route control lines.
    if connect.cluster.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err(Rejection {
            reason: CloseReason::ProtocolViolation,
            text: CLUSTER_NAME_HAS_SPACES,
        });
    }
    if !connect.cluster.is_empty() && Name::parse(connect.cluster.as_bytes()).is_err() {
        return Err(Rejection {
            reason: CloseReason::ProtocolViolation,
            text: "cluster name is too long",
        });
    }
    if !connect.cluster.is_empty() && *connect.cluster == *ctx.options().cluster_name {
        let text = "remote leafnode has same cluster name";
        return Err(Rejection { reason: CloseReason::ClusterNamesIdentical, text });
    }
    if !connect.gateway.is_empty() {
        let text = "Rejecting connection from gateway on the leafnode port";
        return Err(Rejection { reason: CloseReason::WrongGateway, text });
    }
    Ok(())
}

/// The required minimum version, if the leaf node is older.
fn unmet_min_version(ctx: &impl LeafContext, slot: ConnSlot) -> Option<Version> {
    let min = ctx.options().leafnodes.as_ref()?.min_version?;
    let leaf = ctx.sessions().get(slot)?.state.leaf()?;
    (Version::parse(&leaf.connect.version) < Some(min)).then_some(min)
}

/// Enters a leaf node in the registry, and evicts its previous connection if it has reconnected.
fn admit(ctx: &mut impl LeafContext, slot: ConnSlot) -> Result<(), LimitExceeded> {
    let Some(session) = ctx.sessions().get(slot) else { return Ok(()) };
    let Some(Leaf { connect, .. }) = session.state.leaf() else { return Ok(()) };
    let (conn, account) = (ctx.conn_id(slot), ctx.options().accounts.get(session.account));
    let max = account.leafs_max.map(|max| max.saturating_sub(account.connections.remote_leafs()));
    let earlier = ctx.leaf_registry().of(session.account).add_inbound(conn, connect, max)?;
    if let Some(earlier) = earlier {
        tracing::warn!("{} - Replacing connection from same server", ctx.label(session));
        ctx.evict(earlier);
    }
    Ok(())
}

/// Closes the previous connection of a leaf node that has reconnected.
pub fn close_duplicate(ctx: &mut impl LeafContext, slot: ConnSlot) {
    let reason = CloseReason::DuplicateRemoteLeafNodeConnection;
    close_with_error(ctx, slot, reason, reason.as_str());
}

/// Sends `-ERR` and closes the connection.
fn close_with_error(ctx: &mut impl LeafContext, slot: ConnSlot, reason: CloseReason, text: &str) {
    let end = reject(ctx, slot, reason, text);
    ctx.close(slot, end);
}
